"""The table in docs/operations/data-directory-mistakes.md, on nodes with real stores and sockets.

``tests/simulation/test_copies.py`` covers copies of several members, ``tests/e2e/test_stale_data_dir.py`` an older
copy, and the simulation's ``wipe`` fault the loss of one member's directory.
"""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from pathlib import Path
from random import Random

import httpx
import pytest

from durable_streams_client import BadRequestError, Client
from durable_streams_cluster.admin import offline
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.server import preflight
from durable_streams_cluster.server.gateway import run_gateway
from durable_streams_cluster.server.node import run_node
from durable_streams_cluster.streams.recovery import RestorePoint
from durable_streams_cluster.transport import dialer
from durable_streams_proto.slots import SlotMap
from tests.support.server_process import LISTENERS, LOOPBACK, free_ports

pytestmark = [pytest.mark.integration, pytest.mark.loop("uvloop", timeout_s=120, tasks_end_within_s=20)]

PATHS = [next(str(n) for n in count() if SlotMap.even(2).shard_of(str(n)) == shard) for shard in (0, 1)]
"""One path on each of two shards."""


class Node:
    """A node in this process, with fixed ports."""

    def __init__(self, path: Path, **settings: str) -> None:
        self.path = path
        self.addresses = {name: f"{LOOPBACK}:{port}" for name, port in zip(LISTENERS, free_ports(4), strict=True)}
        self.peer = self.addresses["peer"]
        self.settings = settings
        self._stopping = asyncio.Event()
        self.ready = asyncio.Event()
        self.running: asyncio.Task[None]

    def launch(self) -> None:
        config = Config.load({"data-dir": str(self.path), **self.addresses, **self.settings}, {}, None)
        self._stopping = asyncio.Event()
        self.ready = asyncio.Event()
        self.running = asyncio.create_task(run_node(config, self._stopping, lambda _: self.ready.set()))

    async def stop(self) -> None:
        self._stopping.set()
        await asyncio.gather(self.running, return_exceptions=True)

    async def expect_exit(self, message: str) -> None:
        """Start the node, and check the error with which it exits."""
        self.launch()
        with pytest.raises(ConfigError, match=message):
            await self.running

    def copy(self, path: Path, **settings: str) -> Node:
        """Return a node on other ports with a copy of this stopped node's directory."""
        shutil.copytree(self.path, path, ignore=shutil.ignore_patterns("ballast"))
        return Node(path, **(self.settings | settings))

    def recover(self, restore_point: RestorePoint | None = None) -> None:
        offline.recover(offline.inspect_data_dir(self.path), Random(1).randrange, restore_point=restore_point)

    def lose_directory(self, mistake: str) -> None:
        if mistake == "missing":
            shutil.rmtree(self.path)
        else:
            (self.path / "directory").unlink(missing_ok=True)
            self.recover(RestorePoint("backup", 0))

    async def request(self, method: str, path: str, listener: str = "http") -> httpx.Response:
        url = f"http://{self.addresses[listener]}{'/v1/stream' if listener == 'http' else ''}/{path}"
        async with httpx.AsyncClient(timeout=60, verify=False) as client:  # Loading the CAs is slow.
            return await client.request(method, url)

    async def wait_for_text(self, page: str, text: str) -> None:
        while text not in (await self.request("GET", page, "ops")).text:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@asynccontextmanager
async def running(*nodes: Node) -> AsyncIterator[None]:
    async with AsyncExitStack() as stack:
        for node in nodes:
            node.launch()
            stack.push_async_callback(node.stop)
        for node in nodes:
            await node.ready.wait()
        yield


def three_members(root: Path, **settings: str) -> list[Node]:
    nodes = [Node(root / name, node=name, **settings) for name in ("n1", "n2", "n3")]
    for node in nodes:
        node.settings["initial-cluster"] = ",".join(f"{each.path.name}={each.peer}" for each in nodes)
    return nodes


async def create_two_shards(root: Path) -> list[Node]:
    """Return the stopped nodes of a deployment with one stream on each shard, in the layout of ``serve --shards``."""
    first = Node(root / "shard-0-of-2", shards="2", shard="0")
    nodes = [first, Node(root / "shard-1-of-2", shards="2", shard="1", directory=first.peer)]
    async with running(*nodes):
        for node, path in zip(nodes, PATHS, strict=True):
            assert (await node.request("PUT", path)).status_code == 201
    return nodes


def check_host(root: Path, **settings: str) -> None:
    preflight.check_files(Config.load({"data-dir": str(root), "shards": "2", **settings}, {}, None))


# --- One shard.


async def test_copy_of_a_single_node_is_independent(tmp_path: Path) -> None:
    original = Node(tmp_path / "original")
    async with running(original):
        await original.request("PUT", "s")
    copy = original.copy(tmp_path / "copy")
    async with running(original, copy):
        assert (await copy.request("DELETE", "s")).status_code == 204
        assert (await original.request("HEAD", "s")).status_code == 200


async def test_copy_of_a_running_member_and_swapped_members_exit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = three_members(tmp_path)
    async with running(*nodes):
        pass
    copy = nodes[2].copy(tmp_path / "copy")
    await Node(nodes[0].path, node="n2").expect_exit("belongs to node n1, but this node is n2")
    async with running(*nodes):
        for peer in ("n1", "n2"):
            await nodes[2].wait_for_text("metrics", f'peer_connected{{lane="raft",peer="{peer}"}} 1')
        monkeypatch.setattr(dialer, "DUPLICATE_GRACE_S", 0.0)
        await copy.expect_exit("another process of n3 is connected")
        assert (await nodes[2].request("PUT", "s")).status_code == 201


@pytest.mark.parametrize("mistake", ["missing", "restored"])
async def test_clients_and_gateway_refuse_a_new_cluster(tmp_path: Path, mistake: str) -> None:
    node = Node(tmp_path)
    stopping = asyncio.Event()
    proxy = Node(tmp_path)
    ready = asyncio.Event()
    settings = {"target": node.addresses["grpc"], "http": proxy.addresses["http"], "ops": proxy.addresses["ops"]}
    config = GatewayConfig.load(settings, {}, None)
    gateway = asyncio.create_task(run_gateway(config, stopping, lambda *_: ready.set()))
    async with Client(node.addresses["grpc"]) as grpc, Client(f"http://{node.addresses['http']}") as http:
        async with running(node):
            await ready.wait()
            for client in (grpc, http):
                await client.stream("s").create()
        node.lose_directory(mistake)
        async with running(node):
            for client in (grpc, http):
                for request in (client.stream("s").head, client.stream("new").create):
                    with pytest.raises(BadRequestError, match="this server belongs to deployment"):
                        await request()
            await proxy.wait_for_text("readyz?verbose", "this server belongs to deployment")
            assert (await node.request("HEAD", "new")).status_code == 404
    stopping.set()
    await gateway


# --- Several shards.


async def test_copies_and_swapped_shards_exit(tmp_path: Path) -> None:
    nodes = await create_two_shards(tmp_path)
    await Node(nodes[1].path, **nodes[0].settings).expect_exit("created as shard 1 of 2")
    copies = [node.copy(tmp_path / f"copy{shard}") for shard, node in enumerate(nodes)]
    async with running(*nodes):
        for node, copy in zip(nodes, copies, strict=True):
            await copy.expect_exit(f"last ran at {node.peer}, so it was moved or copied")
            copy.settings["moved-from"] = node.peer
            await copy.expect_exit("still runs at that address")


@pytest.mark.parametrize("shard", [0, 1])
async def test_recovered_copy_does_not_replace_a_running_shard(tmp_path: Path, shard: int) -> None:
    nodes = await create_two_shards(tmp_path)
    copy = nodes[shard].copy(tmp_path / "copy")
    copy.recover()
    async with running(*nodes):
        await copy.expect_exit("moved or copied")
        copy.settings["moved-from"] = nodes[shard].peer
        await copy.expect_exit(f"as shard {shard}: it still runs at {nodes[shard].peer}")
        assert (await nodes[1 - shard].request("HEAD", PATHS[shard])).status_code == 200


async def test_old_directory_of_a_moved_shard_exits(tmp_path: Path) -> None:
    first, old = await create_two_shards(tmp_path)
    moved = old.copy(tmp_path / "moved", **{"moved-from": old.peer})
    async with running(first, moved):
        assert (await first.request("HEAD", PATHS[1])).status_code == 200
        await old.expect_exit(f"that cluster is registered at {moved.peer}")
        assert not old.ready.is_set()


@pytest.mark.parametrize("mistake", ["missing", "restored"])
async def test_replaced_shard_0_does_not_serve(tmp_path: Path, mistake: str) -> None:
    first, second = await create_two_shards(tmp_path)
    first.lose_directory(mistake)
    with pytest.raises(ConfigError, match="shard-0-of-2 is missing, empty or restored alone"):
        check_host(tmp_path)
    check_host(tmp_path, join="other:1")
    (second.path / "directory").unlink()  # The shard's own state must be enough to keep it out of the new deployment.
    async with running(first, second):
        await first.wait_for_text("readyz?verbose", "have not registered in the new deployment: 1")
        for method in ("GET", "PUT"):
            assert (await first.request(method, PATHS[0])).status_code == 503
        assert (await second.request("HEAD", PATHS[1])).status_code == 200


@pytest.mark.parametrize("mistake", ["missing", "restored"])
async def test_replaced_shard_1_exits(tmp_path: Path, mistake: str) -> None:
    first, second = await create_two_shards(tmp_path)
    second.lose_directory(mistake)
    with pytest.raises(ConfigError, match="shard-1-of-2 is missing, empty or restored alone"):
        check_host(tmp_path)
    async with running(first):
        await second.expect_exit("cannot register cluster")


async def test_host_refuses_shards_of_different_deployments(tmp_path: Path) -> None:
    ours, theirs = await asyncio.gather(create_two_shards(tmp_path / "a"), create_two_shards(tmp_path / "b"))
    check_host(tmp_path / "a")
    shutil.rmtree(ours[1].path)
    theirs[1].path.rename(ours[1].path)
    with pytest.raises(ConfigError, match="belong to different deployments"):
        check_host(tmp_path / "a")
