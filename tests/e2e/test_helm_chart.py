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
from tests.e2e.kubernetes.cluster import FakeKubernetes
from tests.e2e.kubernetes.image import IMAGE_NAME, Container
from tests.e2e.kubernetes.pods import Object
from tests.helm.rendering import CHART, find_one, render
from tests.robustness.chaos.network import unavailable_reason
from tests.support.server_process import ROOT, clean_environment

pytestmark = pytest.mark.nightly(part="containers")

RELEASE = "durable-streams"
"""With this release name, the Service links that Kubernetes injects look like ``DURABLE_STREAMS_*`` settings."""
SETTINGS = {
    "image.repository": IMAGE_NAME.rpartition(":")[0],
    "image.tag": IMAGE_NAME.rpartition(":")[2],
    "auth.allowUnauthenticated": "true",
    "nodes.minReadySeconds": "3",
}


def render_chart(**nodes: str) -> list[Object]:
    """Render the chart. Keyword arguments set values under ``nodes``."""
    return list(render(settings=SETTINGS | {f"nodes.{key}": value for key, value in nodes.items()}, release=RELEASE))


@pytest.fixture(scope="module")
def root() -> Iterator[Path]:
    """Yield the image's root file system."""
    assert not unavailable_reason(), unavailable_reason()
    container = Container()
    try:
        yield container.root
    finally:
        container.remove()


@contextlib.asynccontextmanager
async def under_load(kubernetes: FakeKubernetes, name: str) -> AsyncIterator[dict[str, object]]:
    """Run the load generator on streams under ``name``. The yielded dict receives its report on exit."""
    services = kubernetes.cluster_ips
    child = await asyncio.create_subprocess_exec(
        *await kubernetes.add_client_namespace(),
        *(sys.executable, "-m", "tests.e2e.kubernetes.load", name),
        f"http://{services[f'{RELEASE}-gateway']}",
        *(f"{services[RELEASE]}:4438", f"http://{services[RELEASE]}:4437"),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        cwd=ROOT,
        env=clean_environment() | {"PYTHONPATH": f"{ROOT}:{clean_environment()['PYTHONPATH']}"},
    )
    assert child.stdout is not None
    report: dict[str, object] = {}
    try:
        line = await child.stdout.readline()
        assert line == b"ready\n", f"the load generator exited early with code {await child.wait()}"
        yield report
        output, _ = await child.communicate(b"")
        assert child.returncode == 0, f"the load generator exited with code {child.returncode}"
        report |= json.loads(output)
    finally:
        if child.returncode is None:
            child.kill()
            await child.wait()


def parse_members(text: str) -> dict[str, Mapping[str, str]]:
    """Parse ``admin status -o json`` into members by node name."""
    return {member["node"]: member for member in json.loads(text)["members"]}


def test_chart_survives_rollout_scaling_and_failures(root: Path, tmp_path: Path) -> None:
    asyncio.run(run_lifecycle(root, tmp_path))


async def run_lifecycle(root: Path, directory: Path) -> None:
    async with FakeKubernetes(root, directory) as kubernetes:
        kubernetes.objects = render_chart()
        nodes, gateways = kubernetes.pod_names("node"), kubernetes.pod_names("gateway")
        await kubernetes.start("node", *nodes)
        await kubernetes.start("gateway", *gateways)
        await kubernetes.wait_ready(*nodes, *gateways)
        for name in (*nodes, *gateways):
            assert "ignored unknown environment" not in kubernetes.read_log(name)

        code, output = await kubernetes.run_test(find_one(kubernetes.objects, "Pod"))
        assert (code, output.splitlines()[-1]) == (0, "read: through the gateway, and to the nodes"), output

        async with under_load(kubernetes, "planned") as report:
            await roll_pods(kubernetes)
            await scale_up_and_down(kubernetes)
        print(json.dumps(report))
        assert (report["mismatches"], report["failed"]) == ([], {})
        assert int(str(report["acknowledged"])) > 1_000

        async with under_load(kubernetes, "lost") as report:
            await lose_volume(kubernetes)
        print(json.dumps(report))
        assert report["mismatches"] == []  # Failed requests are expected, because connections to the killed node break.

        await lose_quorum(kubernetes)
        assert kubernetes.restarts == []


def test_chart_starts_with_tls_and_auth_from_readme(root: Path, tmp_path: Path) -> None:
    asyncio.run(run_secured(root, tmp_path))


async def run_secured(root: Path, directory: Path) -> None:
    settings = {
        **SETTINGS,
        "auth.allowUnauthenticated": "false",
        "auth.existingSecret": "streams-auth",
        "tls.existingSecret": "streams-tls",
        "gateway.tls": "true",
    }
    async with FakeKubernetes(root, directory) as kubernetes:
        kubernetes.objects = [*render(settings=settings, release=RELEASE), *readme_secrets(directory)]
        nodes, gateways = kubernetes.pod_names("node"), kubernetes.pod_names("gateway")
        await kubernetes.start("node", *nodes)
        await kubernetes.start("gateway", *gateways)
        await kubernetes.wait_ready(*nodes, *gateways)
        code, output = await kubernetes.run_test(find_one(kubernetes.objects, "Pod"))
        assert (code, output.splitlines()[-1]) == (0, "read: through the gateway, and to the nodes"), output
        assert set(
            parse_members(await kubernetes.execute(nodes[1], "durable-streams", "admin", "status", "-o", "json"))
        ) == {*nodes}
        script = "import sys, httpx; print(httpx.get(sys.argv[1], verify=False).text)"
        for name, port in ((nodes[0], 4437), (gateways[0], 4537)):
            output = await kubernetes.execute(name, "python", "-c", script, f"https://127.0.0.1:{port}/v1/stream/a")
            assert "authentication required" in output
        assert kubernetes.restarts == []


def readme_secrets(directory: Path) -> Iterator[Object]:
    """Yield the Secrets that the commands in the chart's README create, adapted to this release's names."""
    _, _, text = (CHART / "README.md").read_text().partition("## Who may do what")
    commands = text.partition("```sh\n")[2].partition("```")[0].replace("\\\n", " ")
    commands = commands.replace("streams-durable-streams", RELEASE).replace(".streams.svc", ".ns.svc")
    secure, *creates, _ = map(shlex.split, commands.splitlines())
    assert secure[:3] == ["durable-streams", "secure", "keys"]
    assert main.main(["secure", str(directory / "keys"), *secure[3:]]) == 0
    for create in creates:
        assert create[:7] == ["kubectl", "-n", "streams", "create", "secret", "generic", create[6]]
        files = [argument.removeprefix("--from-file=").rpartition("=") for argument in create[7:]]
        data = {name or Path(file).name: (directory / file).read_text() for name, _, file in files}
        yield {"kind": "Secret", "metadata": {"name": create[6]}, "stringData": data}


async def roll_pods(kubernetes: FakeKubernetes) -> None:
    """Change a value and roll all pods."""
    kubernetes.objects = render_chart(drainSeconds="9")
    await kubernetes.rolling_restart("node")
    await kubernetes.rolling_restart("gateway")


async def scale_up_and_down(kubernetes: FakeKubernetes) -> None:
    """Scale from three nodes to five and back, following the chart's NOTES."""
    before = set(kubernetes.pods)
    kubernetes.objects = render_chart(replicas="5", drainSeconds="9")
    names = kubernetes.pod_names("node")
    new_nodes = [name for name in names if name not in before]
    assert len(new_nodes) == 2
    await kubernetes.start("node", *new_nodes)
    await kubernetes.wait_ready(*new_nodes)
    await wait_for_voters(kubernetes, names)
    for name in reversed(new_nodes):
        await kubernetes.execute(names[0], "durable-streams", "admin", "remove", name)
    await wait_for_voters(kubernetes, names[:3])
    kubernetes.objects = render_chart(drainSeconds="9")
    for name in reversed(new_nodes):
        await kubernetes.stop(name)


async def lose_volume(kubernetes: FakeKubernetes) -> None:
    """Kill a node, delete its volume, and wait until its replacement is a voter."""
    names = kubernetes.pod_names("node")
    await kubernetes.kill(names[1])
    shutil.rmtree(kubernetes.volume_path(names[1]))
    await kubernetes.start("node", names[1])
    await kubernetes.wait_ready(names[1])
    await wait_for_voters(kubernetes, names)


async def wait_for_voters(kubernetes: FakeKubernetes, names: list[str]) -> None:
    """Wait until the members are exactly ``names`` and all of them are voters."""
    for _ in range(200):
        output = await kubernetes.execute(names[0], "durable-streams", "admin", "status", "-o", "json")
        rows = parse_members(output)
        if set(rows) == set(names) and all(row["voter"] for row in rows.values()):
            return
        await asyncio.sleep(0.3)
    raise AssertionError(f"expected the voters {names}: {output}")


async def lose_quorum(kubernetes: FakeKubernetes) -> None:
    """Kill two nodes. The remaining pods must fail readiness but not liveness, so that none is restarted."""
    names, gateways = kubernetes.pod_names("node"), kubernetes.pod_names("gateway")
    for name in names[:2]:
        await kubernetes.kill(name)
    survivors = (names[2], *gateways)
    await kubernetes.wait_until(lambda: not any(kubernetes.pods[name].is_ready for name in survivors), "no pod ready")
    for name in survivors:
        code, text = await kubernetes.probe(name, "/readyz?verbose")
        assert code == 503
        assert re.search(r"^\[-\](leader|cluster): .", text, re.MULTILINE), text
        assert (await kubernetes.probe(name, "/livez"))[0] == 200
    await kubernetes.start("node", *names[:2])
    await kubernetes.wait_ready(*names, *gateways)
