"""Tests that run the rendered Helm chart, with each pod in its own network namespace and as the image's user."""

import asyncio
import contextlib
import json
import re
import shlex
import shutil
import sys
from collections.abc import AsyncIterator, Iterator, Mapping
from pathlib import Path

import pytest

from durable_streams_client.cli import main
from tests.e2e.kubernetes.cluster import Kubernetes
from tests.e2e.kubernetes.image import NAME, Container
from tests.e2e.kubernetes.pods import Object
from tests.helm.rendering import CHART, one, render
from tests.robustness.chaos.network import missing
from tests.support.server_process import ROOT, clean_environment

pytestmark = pytest.mark.nightly(part="containers")

RELEASE = "durable-streams"
"""With this release name, the Service links that Kubernetes injects look like ``DURABLE_STREAMS_*`` settings."""
SETTINGS = {
    "image.repository": NAME.rpartition(":")[0],
    "image.tag": NAME.rpartition(":")[2],
    "auth.allowUnauthenticated": "true",
    "nodes.minReadySeconds": "3",
}


def rendered(**nodes: str) -> list[Object]:
    """Render the chart. Keyword arguments set values under ``nodes``."""
    return list(render(settings=SETTINGS | {f"nodes.{key}": value for key, value in nodes.items()}, release=RELEASE))


@pytest.fixture(scope="module")
def root() -> Iterator[Path]:
    """Yield the image's root file system."""
    assert not missing(), missing()
    container = Container()
    try:
        yield container.root
    finally:
        container.remove()


@contextlib.asynccontextmanager
async def loaded(kubernetes: Kubernetes, name: str) -> AsyncIterator[dict[str, object]]:
    """Run the load generator on streams under ``name``. The yielded dict receives its report on exit."""
    services = kubernetes.services
    child = await asyncio.create_subprocess_exec(
        *await kubernetes.outside(),
        *(sys.executable, "-m", "tests.e2e.kubernetes.load", name),
        f"http://{services[f'{RELEASE}-gateway']}",
        *(f"{services[RELEASE]}:4438", f"http://{services[RELEASE]}:4437"),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        cwd=ROOT,
        env=clean_environment() | {"PYTHONPATH": f"{ROOT}:{clean_environment()['PYTHONPATH']}"},
    )
    assert child.stdout is not None
    told: dict[str, object] = {}
    try:
        line = await child.stdout.readline()
        assert line == b"ready\n", f"the load generator exited early with code {await child.wait()}"
        yield told
        said, _ = await child.communicate(b"")
        assert child.returncode == 0, f"the load generator exited with code {child.returncode}"
        told |= json.loads(said)
    finally:
        if child.returncode is None:
            child.kill()
            await child.wait()


def status(text: str) -> dict[str, Mapping[str, str]]:
    """Parse ``admin status -o json`` into members by node name."""
    return {each["node"]: each for each in json.loads(text)["members"]}


def test_it_boots_restarts_scales_and_survives(root: Path, tmp_path: Path) -> None:
    asyncio.run(play(root, tmp_path))


async def play(root: Path, folder: Path) -> None:
    async with Kubernetes(root, folder) as kubernetes:
        kubernetes.objects = rendered()
        nodes, gateways = kubernetes.names("node"), kubernetes.names("gateway")
        await kubernetes.start("node", *nodes)
        await kubernetes.start("gateway", *gateways)
        await kubernetes.ready(*nodes, *gateways)
        for name in (*nodes, *gateways):
            assert "ignored unknown environment" not in kubernetes.log(name)

        code, said = await kubernetes.run_test(one(kubernetes.objects, "Pod"))
        assert (code, said.splitlines()[-1]) == (0, "read: through the gateway, and to the nodes"), said

        async with loaded(kubernetes, "planned") as told:
            await restart(kubernetes)
            await scale(kubernetes)
        print(json.dumps(told))
        assert (told["mismatches"], told["failed"]) == ([], {})
        assert int(str(told["acknowledged"])) > 1_000

        async with loaded(kubernetes, "lost") as told:
            await lose_a_volume(kubernetes)
        print(json.dumps(told))
        assert told["mismatches"] == []  # Failed requests are expected, because connections to the killed node break.

        await without_a_majority(kubernetes)
        assert kubernetes.restarts == []


def test_it_boots_with_all_that_its_readme_makes_to_keep_others_out(root: Path, tmp_path: Path) -> None:
    asyncio.run(secured(root, tmp_path))


async def secured(root: Path, folder: Path) -> None:
    settings = {
        **SETTINGS,
        "auth.allowUnauthenticated": "false",
        "auth.existingSecret": "streams-auth",
        "tls.existingSecret": "streams-tls",
        "gateway.tls": "true",
    }
    async with Kubernetes(root, folder) as kubernetes:
        kubernetes.objects = [*render(settings=settings, release=RELEASE), *secrets(folder)]
        nodes, gateways = kubernetes.names("node"), kubernetes.names("gateway")
        await kubernetes.start("node", *nodes)
        await kubernetes.start("gateway", *gateways)
        await kubernetes.ready(*nodes, *gateways)
        code, said = await kubernetes.run_test(one(kubernetes.objects, "Pod"))
        assert (code, said.splitlines()[-1]) == (0, "read: through the gateway, and to the nodes"), said
        assert set(status(await kubernetes.execute(nodes[1], "durable-streams", "admin", "status", "-o", "json"))) == {
            *nodes
        }
        ask = "import sys, httpx; print(httpx.get(sys.argv[1], verify=False).text)"
        for name, port in ((nodes[0], 4437), (gateways[0], 4537)):
            said = await kubernetes.execute(name, "python", "-c", ask, f"https://127.0.0.1:{port}/v1/stream/a")
            assert "authentication required" in said
        assert kubernetes.restarts == []


def secrets(folder: Path) -> Iterator[Object]:
    """Yield the Secrets that the commands in the chart's README create, adapted to this release's names."""
    _, _, text = (CHART / "README.md").read_text().partition("## Who may do what")
    commands = text.partition("```sh\n")[2].partition("```")[0].replace("\\\n", " ")
    commands = commands.replace("streams-durable-streams", RELEASE).replace(".streams.svc", ".ns.svc")
    secure, *creates, _ = map(shlex.split, commands.splitlines())
    assert secure[:3] == ["durable-streams", "secure", "keys"]
    assert main.main(["secure", str(folder / "keys"), *secure[3:]]) == 0
    for create in creates:
        assert create[:7] == ["kubectl", "-n", "streams", "create", "secret", "generic", create[6]]
        files = [word.removeprefix("--from-file=").rpartition("=") for word in create[7:]]
        data = {name or Path(file).name: (folder / file).read_text() for name, _, file in files}
        yield {"kind": "Secret", "metadata": {"name": create[6]}, "stringData": data}


async def restart(kubernetes: Kubernetes) -> None:
    """Change a value and roll all pods."""
    kubernetes.objects = rendered(drainSeconds="9")
    await kubernetes.rolling_restart("node")
    await kubernetes.rolling_restart("gateway")


async def scale(kubernetes: Kubernetes) -> None:
    """Scale from three nodes to five and back, following the chart's NOTES."""
    before = set(kubernetes.places)
    kubernetes.objects = rendered(replicas="5", drainSeconds="9")
    names = kubernetes.names("node")
    new = [name for name in names if name not in before]
    assert len(new) == 2
    await kubernetes.start("node", *new)
    await kubernetes.ready(*new)
    await voters(kubernetes, names)
    for name in reversed(new):
        await kubernetes.execute(names[0], "durable-streams", "admin", "remove", name)
    await voters(kubernetes, names[:3])
    kubernetes.objects = rendered(drainSeconds="9")
    for name in reversed(new):
        await kubernetes.stop(name)


async def lose_a_volume(kubernetes: Kubernetes) -> None:
    """Kill a node, delete its volume, and wait until its replacement is a voter."""
    names = kubernetes.names("node")
    await kubernetes.kill(names[1])
    shutil.rmtree(kubernetes.claim(names[1]))
    await kubernetes.start("node", names[1])
    await kubernetes.ready(names[1])
    await voters(kubernetes, names)


async def voters(kubernetes: Kubernetes, names: list[str]) -> None:
    """Wait until the members are exactly ``names`` and all of them are voters."""
    for _ in range(200):
        said = await kubernetes.execute(names[0], "durable-streams", "admin", "status", "-o", "json")
        rows = status(said)
        if set(rows) == set(names) and all(row["voter"] for row in rows.values()):
            return
        await asyncio.sleep(0.3)
    raise AssertionError(f"expected the voters {names}: {said}")


async def without_a_majority(kubernetes: Kubernetes) -> None:
    """Kill two nodes. The remaining pods must fail readiness but not liveness, so that none is restarted."""
    names, gateways = kubernetes.names("node"), kubernetes.names("gateway")
    for name in names[:2]:
        await kubernetes.kill(name)
    everyone = (names[2], *gateways)
    await kubernetes.until(lambda: not any(kubernetes.places[name].ready for name in everyone), "no pod ready")
    for name in everyone:
        code, text = await kubernetes.probe(name, "/readyz?verbose")
        assert code == 503
        assert re.search(r"^\[-\](leader|cluster): .", text, re.MULTILINE), text
        assert (await kubernetes.probe(name, "/livez"))[0] == 200
    await kubernetes.start("node", *names[:2])
    await kubernetes.ready(*names, *gateways)
