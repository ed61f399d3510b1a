"""The documented replacement of the CA fails no request on three nodes, a gateway and running SDK clients."""

import asyncio
import os
import shutil
import ssl
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import pytest

from durable_streams_client import Client, Tls, tokens
from durable_streams_client.admin.client import Admin
from durable_streams_client.cli import main as cli
from durable_streams_client.errors import UnavailableError
from tests.e2e.three_nodes import three_node_cluster
from tests.support import doc_blocks
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import READY_TIMEOUT_S, Server, clean_environment, running, wait_until

pytestmark = pytest.mark.nightly(part="e2e")

APPENDS_PER_STEP = 5


class Writer:
    """A client that appends consecutive numbers to its own stream, and is never recreated."""

    def __init__(self, client: Client, path: str) -> None:
        self.client = client
        self.stream = client.stream(path, content_type="text/plain")
        self.count = 0
        self.is_stopped = False
        self._appended = asyncio.Event()

    async def run(self) -> None:
        await self.stream.create()
        async with self.stream.producer("writer") as producer:
            while not self.is_stopped:
                await producer.append(f"{self.count}\n")
                await producer.flush()
                self.count += 1
                self._appended.set()
                await asyncio.sleep(0.05)  # Limits the load.

    async def wait_for_appends(self) -> None:
        for _ in range(APPENDS_PER_STEP):
            self._appended.clear()
            await self._appended.wait()


def count_reloads(server: Server) -> int:
    assert server.process is not None
    return server.process.stderr.count("reloaded TLS certificate")


def run_step(command: str, directory: Path, reloads: dict[Server, int]) -> None:
    """Run a documented command, and wait until each server has reloaded this many of its listeners."""
    expected = {server: count_reloads(server) + count for server, count in reloads.items()}
    env = clean_environment() | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    subprocess.run(["sh", "-c", command.replace("/etc/durable-streams", str(directory))], env=env, check=True)
    wait_until(lambda: all(count_reloads(server) >= expected[server] for server in expected), "no reload")


def restart(server: Server) -> None:
    assert server.stop() == 0
    server.start()


async def replace_ca(directory: Path, nodes: Sequence[Server], gateway: Server, writers: Sequence[Writer]) -> None:
    (block,) = doc_blocks.read_inputs("docs/operations/security.md", "replace-ca")
    add_ca, renew, remove_old_cas = block.code.strip().splitlines()
    peer_listeners = dict.fromkeys(nodes, 1)
    all_listeners = dict.fromkeys(nodes, 3) | {gateway: 2}
    # Restarts close the connections that were verified with the old CA. The gateway is last, to test its reload.
    steps = [
        partial(run_step, add_ca, directory, peer_listeners),
        partial(run_step, renew, directory, all_listeners),
        partial(restart, nodes[0]),
        partial(run_step, remove_old_cas, directory, peer_listeners),
        *(partial(restart, server) for server in (*nodes[1:], gateway)),
    ]
    for step in steps:
        async with asyncio.timeout(READY_TIMEOUT_S):
            for writer in writers:
                await writer.wait_for_appends()
        await asyncio.to_thread(step)
    for writer in writers:
        await writer.wait_for_appends()
        writer.is_stopped = True


async def test_replacing_the_ca_fails_no_append(tmp_path: Path) -> None:
    directory = tmp_path / "secure"
    assert cli.main(["secure", str(directory)]) == 0
    old_ca = shutil.copy(directory / "ca.crt", tmp_path / "old.crt")
    (directory / "ca.key").unlink()
    token = tokens.mint(tokens.signing_key(directory / "auth.toml"), all="*", allow=["admin"])
    tls = Tls(str(directory / "ca.crt"))
    with three_node_cluster(tmp_path, extra_args=["--config", str(directory / "node.toml")]) as servers:
        nodes = list(servers.values())
        targets = [f"localhost:{node.ports['grpc']}" for node in nodes]
        node_urls = [f"https://localhost:{node.ports['http']}" for node in nodes]
        admin = Admin(targets, READY_TIMEOUT_S, token, tls)
        arguments = ["--config", str(directory / "gateway.toml")]
        with running(GatewayServer(tmp_path / "gateway", targets, arguments)) as gateway:
            gateway_url = f"https://localhost:{gateway.ports['http']}"
            writers = [
                Writer(Client(target, token=token, tls=tls), name)
                for name, target in {"grpc": targets, "http": node_urls, "gateway": [gateway_url]}.items()
            ]
            async with asyncio.TaskGroup() as tasks:
                for writer in writers:
                    tasks.create_task(writer.run())
                await replace_ca(directory, nodes, gateway, writers)

            for writer in writers:
                page = await writer.stream.read_all()
                assert list(map(int, page.data.split())) == list(range(writer.count))
                await writer.client.aclose()
            assert (await admin.status()).leader_confirmed
            assert len(ssl.create_default_context(cafile=tls.ca).get_ca_certs()) == 1
            async with Client(gateway_url, token=token, tls=Tls(str(old_ca)), timeout_s=1) as outdated:
                with pytest.raises(UnavailableError, match="not trusted"):
                    await outdated.stream("grpc").read()
