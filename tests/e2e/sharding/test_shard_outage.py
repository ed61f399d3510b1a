"""A shard without a quorum: only its streams are unavailable, through every node and through a gateway."""

import asyncio
import contextlib
import hashlib
import itertools
import json
import socket
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from durable_streams_client import Client
from tests.support.cluster_process import LocalCluster, kill, running_interactively
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Process, running, wait_until

pytestmark = pytest.mark.nightly(part="sharding")

SHARDS = range(3)
TIMEOUT_S = 240
TOKEN = "a-static-token-for-the-outage-test-0123456789"
AUTH_FILE = f"""
[signing]
keys = ["{"5a" * 32}"]

[[token]]
name = "tester"
sha256 = "{hashlib.sha256(TOKEN.encode()).hexdigest()}"
allow = ["all:*"]
"""
HEADERS = {"authorization": f"Bearer {TOKEN}", "content-type": "application/json"}


@contextlib.contextmanager
def cluster_with_gateway(folder: Path) -> Iterator[tuple[LocalCluster, Process, list[str]]]:
    """Yield a cluster, its supervisor, and the URLs of its nodes and of a gateway."""
    auth_file = folder / "auth.toml"
    auth_file.write_text(AUTH_FILE)
    cluster = LocalCluster(folder, 3, shards=len(SHARDS), auth_file=str(auth_file))
    gateway = GatewayServer(folder / "gateway", cluster.targets, ["--auth-file", str(auth_file)])
    with running_interactively(cluster) as supervisor:
        with running(gateway):
            yield cluster, supervisor, [*cluster.urls, gateway.url]
        assert supervisor.terminate() == 0


class Traffic:
    """A writer and live readers of one stream. Nothing is retried over HTTP, so any error fails the test."""

    def __init__(self, http: httpx.AsyncClient, urls: list[str], path: str) -> None:
        self._http = http
        self._urls = [f"{url}/v1/stream/{path}" for url in urls]
        self.path = path
        self._count = 0
        self._appended = asyncio.Event()
        self.is_stopping = False

    async def run(self, client: Client) -> None:
        """Append through every endpoint in turn until stopped, and check that every reader received everything."""
        _, *received = await asyncio.gather(self._write(), self._follow(client), *map(self._long_poll, self._urls))
        assert received == [list(range(self._count))] * len(received)

    async def wait_for_round(self) -> None:
        """Wait until every endpoint has acknowledged another append."""
        target = self._count + len(self._urls)
        while self._count < target:
            self._appended.clear()
            await self._appended.wait()

    async def _write(self) -> None:
        for url in itertools.cycle(self._urls):
            if self.is_stopping:
                (await self._http.post(url, headers={"stream-closed": "true"})).raise_for_status()
                return
            (await self._http.post(url, content=json.dumps(self._count))).raise_for_status()
            self._count += 1
            self._appended.set()
            await asyncio.sleep(0.05)  # Paces the load.

    async def _long_poll(self, url: str) -> list[int]:
        messages: list[int] = []
        offset = "-1"
        while True:
            page = (await self._http.get(url, params={"offset": offset, "live": "long-poll"})).raise_for_status()
            messages += page.json() if page.content else []
            offset = page.headers["stream-next-offset"]
            if "stream-closed" in page.headers:
                return messages

    async def _follow(self, client: Client) -> list[int]:
        async with client.stream(self.path).consume() as pages:
            return [message async for page in pages for message in page.json()]


async def assert_unavailable(http: httpx.AsyncClient, urls: list[str], existing: str, missing: str) -> None:
    """Assert that every kind of request for the two paths, and a listing, gets 503 from every endpoint."""
    requests = [
        *((method, f"/v1/stream/{path}") for method in ("GET", "HEAD") for path in (existing, missing)),
        ("GET", f"/v1/stream/{existing}?offset=-1&live=long-poll"),
        ("GET", f"/v1/stream/{existing}?offset=-1&live=sse"),
        ("POST", f"/v1/stream/{missing}"),
        ("DELETE", f"/v1/stream/{missing}"),
        ("GET", "/v1/stream/"),
    ]
    responses = await asyncio.gather(
        *(
            http.request(method, url + target, content=b"1" if method == "POST" else None)
            for url in urls
            for method, target in requests
        )
    )
    unexpected = [
        f"{response.request.method} {response.url}: {response.status_code} {response.text}"
        for response in responses
        if response.status_code != 503 or "retry-after" not in response.headers
    ]
    assert not unexpected


def break_quorum(cluster: LocalCluster, supervisor: Process, shard: int, *, restart: bool) -> list[str]:
    """Kill a shard's leader and one follower, and return their names. ``restart`` also restarts the third member."""
    leader = cluster.leader(shard)
    survivor, follower = (name for name in cluster.names if name != leader)
    victims = [leader, follower]
    for name in cluster.names if restart else victims:
        kill(cluster.shard_pids(shard)[name])
        supervisor.wait_line("press Enter to restart")
    if restart:
        with contextlib.ExitStack() as stack:
            for name in victims:  # Enter restarts all three, so occupy a port of the two that must stay down.
                port = int(cluster.address(name, "ops", shard).rpartition(":")[2])
                stack.enter_context(socket.create_server((LOOPBACK, port)))
            supervisor.write_stdin("\n")
            for _ in victims:
                supervisor.wait_line("press Enter to restart")

    # Until the survivor notices that the leader is gone, it forwards writes, and their outcome is unknown.
    def reports_no_leader() -> bool:
        with contextlib.suppress(httpx.TransportError):
            return ", no leader" in httpx.get(f"http://{cluster.address(survivor, 'ops', shard)}/readyz?verbose").text
        return False

    wait_until(reports_no_leader, "the survivor still reports a leader")
    return victims


@pytest.mark.parametrize(("down", "restart_survivor"), [(0, True), (2, False)], ids=["directory-shard", "other-shard"])
async def test_only_streams_of_shard_without_quorum_are_unavailable(
    tmp_path: Path, down: int, restart_survivor: bool
) -> None:
    with cluster_with_gateway(tmp_path) as (cluster, supervisor, urls):
        existing = cluster.path_on(down, "existing")
        missing = cluster.path_on(down, "missing")
        # A connection per request spreads the requests over all processes behind a node's address.
        limits = httpx.Limits(max_keepalive_connections=0)
        async with (
            asyncio.timeout(TIMEOUT_S),
            httpx.AsyncClient(headers=HEADERS, limits=limits, timeout=TIMEOUT_S) as http,
            Client(cluster.targets, token=TOKEN) as client,
        ):
            healthy = [shard for shard in SHARDS if shard != down]
            through_gateway = [Traffic(http, urls[-1:], cluster.path_on(shard, "gateway")) for shard in healthy]
            through_nodes = [Traffic(http, urls[:-1], cluster.path_on(shard, "nodes")) for shard in healthy]
            traffic = [*through_gateway, *through_nodes]
            for path in (existing, *(load.path for load in traffic)):
                (await http.put(f"{urls[0]}/v1/stream/{path}")).raise_for_status()
            (await http.post(f"{urls[0]}/v1/stream/{existing}", content=b'"before"')).raise_for_status()

            async with asyncio.TaskGroup() as tasks:
                for load in through_gateway:
                    tasks.create_task(load.run(client))
                victims = await asyncio.to_thread(break_quorum, cluster, supervisor, down, restart=restart_survivor)
                # The kill breaks the connections that those processes accepted on their nodes' addresses, so this
                # traffic starts after it. The survivor has no quorum, but still receives its share of connections.
                for load in through_nodes:
                    tasks.create_task(load.run(client))
                await assert_unavailable(http, urls, existing, missing)
                await asyncio.gather(*(load.wait_for_round() for load in traffic))

                supervisor.write_stdin("\n")
                for _ in victims:
                    await asyncio.to_thread(supervisor.wait_line, rf"n\d/s{down} restarted")
                for url in urls:
                    while (page := await http.get(f"{url}/v1/stream/{existing}")).status_code == 503:
                        pass
                    assert page.json() == ["before"]
                for load in traffic:
                    load.is_stopping = True
