"""Installation of the JavaScript package from its tarball."""

import json
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

from tests.support import npm
from tests.support.server_process import ROOT

pytestmark = pytest.mark.nightly(part="packaging")

CONSUMER = """
import { toDurableStreamResponse } from "@durable-streams/aisdk-transport";
import { createStateSchema, type CollectionDefinition } from "@durable-streams/state";
import { toDurableChatSessionResponse } from "@durable-streams/tanstack-ai-transport";
import { connect } from "durable-streams-cluster";
import { Cluster, mint, protectAnswer, protectChatRun, tenantPrefix } from "durable-streams-cluster/server";
import { connectStreamDB } from "durable-streams-cluster/stream-db";

for await (const event of connect({ url: "/v1/stream/" }).follow("runs/")) {
  if (event.type === "data") event.offset satisfies string;
}
// @ts-expect-error The URL is required.
connect({});

declare const schema: CollectionDefinition<{ id: string }>["schema"];
const db = connectStreamDB({
  connection: connect({ url: "/v1/stream/" }),
  path: "rooms/1",
  state: createStateSchema({ users: { schema, type: "user", primaryKey: "id" } }),
  actions: ({ db }) => ({
    add: { onMutate: (id: string) => void db.collections.users.insert({ id }), mutationFn: async () => {} },
  }),
});
db.collections.users.get("ann")?.id satisfies string | undefined;
await db.actions.add("ann").isPersisted.promise;
// @ts-expect-error There is no such collection.
db.collections.todos;

const cluster = new Cluster({ url: "https://example.com/v1/stream/", signingKey: "key" });
// @ts-expect-error The method is internal.
cluster.send;
async function* generate(signal: AbortSignal) {}
await toDurableStreamResponse(await protectAnswer(cluster, "answers/1", generate));
await toDurableChatSessionResponse({ ...(await protectChatRun(cluster, "chats/1", generate)), newMessages: [] });
(await mint("key", { read: tenantPrefix("ann") })) satisfies string;
// @ts-expect-error There is no such operation.
await mint("key", { write: "chats/" });
"""


def run(directory: Path, *command: str) -> str:
    env = npm.environment()
    return subprocess.run(
        command, cwd=directory, env=env, stdout=subprocess.PIPE, text=True, timeout=60, check=True
    ).stdout


def test_tarball_installs_loads_and_has_types() -> None:
    node, npm_command = npm.commands()
    with npm.workspace(project=ROOT / "tests" / "interop" / "all_clients") as directory:
        installed = directory / "node_modules" / "durable-streams-cluster"
        shutil.rmtree(installed)
        (directory / "package.json").write_text("{}")
        tarball = run(directory, *npm_command, "pack", "--silent", str(npm.JS_PACKAGE)).strip()
        run(directory, *npm_command, "install", "--offline", "--no-audit", f"./{tarball}")

        manifest = json.loads((installed / "package.json").read_text())
        assert manifest["version"] == tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
        assert "private" not in manifest
        assert (installed / "LICENSE").read_text() == (ROOT / "LICENSE").read_text()
        assert (installed / "README.md").exists()
        assert not (installed / "test").exists()
        assert not (installed / "node_modules").exists()
        for entry_point, files in manifest["exports"].items():
            assert (installed / files["types"]).exists()
            run(directory, *node, "--eval", f"import('{manifest['name']}{entry_point.removeprefix('.')}')")

        (directory / "main.mts").write_text(CONSUMER)
        npm.run_tsc("--strict", "--noEmit", "--skipLibCheck", "--module", "nodenext", directory / "main.mts")


def test_tarball_has_exactly_the_public_declarations() -> None:
    node, npm_command = npm.commands()
    with npm.workspace() as directory:
        tarball = run(directory, *npm_command, "pack", "--silent", str(npm.JS_PACKAGE)).strip()
        run(directory, "tar", "--extract", "--file", tarball)
        package = directory / "package"
        published = set(package.rglob("*.d.ts"))
        assert [path for path in published if "@internal" in path.read_text()] == []

        # --skipLibCheck would hide the errors in our declarations. Without it, those of the peers have errors.
        entry_points = [files["types"] for files in npm.read_manifest(package)["exports"].values()]
        compiler = directory.parent / "node_modules" / "typescript" / "bin" / "tsc"
        options = ["--ignoreConfig", "--strict", "--noEmit", "--listFiles", "--module", "nodenext"]
        command = [*node, compiler, *options, *entry_points]
        lines = subprocess.run(
            command, cwd=package, env=npm.environment(), stdout=subprocess.PIPE, text=True, timeout=120, check=False
        ).stdout.splitlines()
        assert {Path(line) for line in lines if line.startswith(f"{package}/")} == published
        assert [line for line in lines if line.startswith("types/")] == []
