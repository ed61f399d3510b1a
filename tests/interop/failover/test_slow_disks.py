"""A hundred official producers while disks are slow or hang, or while another client uploads in bulk.

The official ``IdempotentProducer`` never resends a batch, so one rejection loses all its later events. The nodes and
gateways run with their default limits. Each test waits for evidence that its fault has taken effect.
"""

import asyncio
import contextlib
import itertools
import os
import re
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from durable_streams_cluster.common.limits import KIB, MIB, MemoryShares
from tests.interop.failover.clients import PACED_PRODUCER
from tests.interop.failover.deployment import Deployment, running_deployment
from tests.interop.failover.uploader import running_uploader
from tests.interop.failover.workload import Cell, Workload, running_workload
from tests.robustness.chaos.cluster import Node
from tests.robustness.power_loss.shim import HANG, CallKind, Rule, Shim
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import READY_TIMEOUT_S, Server, wait_until

pytestmark = pytest.mark.nightly(part="failover")

PRODUCERS = 100
GATEWAYS = 2
NODE_SHARES = MemoryShares.from_budget(512 * MIB)
GATEWAY_SHARES = MemoryShares.from_budget(256 * MIB)
"""The shares of the default memory budgets."""

MESSAGES_DURING_HANG = 15
"""At one message per second, a hang outlasts the timeout of a write."""
UNEVEN_SYNCS = ((0, 30), (100, 5), (400, 6), (0, 30), (50, 5), (800, 3), (0, 30), (200, 3), (600, 4))
"""The phases of an uneven disk, as the delay in milliseconds and the number of fsyncs."""
OLD_STREAMS = 10
BULK_APPEND_BYTES = GATEWAY_SHARES.inflight_bytes // 2 - 16 * KIB
"""Two such appends leave room for only a few events on a gateway, and four do so on a node."""
BULK_CONNECTIONS = 5
BULK_BYTES = 128 * MIB
BYTE_LIMITS = ("request_body_bytes", "write_bytes")
METRICS_INTERVAL_S = 0.25


@dataclass(frozen=True)
class Servers:
    """The servers of a test. ``leader`` leads when the fault begins."""

    deployment: Deployment
    gateways: Sequence[GatewayServer]
    leader: Node

    def select(self, role: str) -> list[Node]:
        """Return the leader, one follower, or all nodes."""
        followers = self.deployment.other_members(self.leader)
        return {"leader": [self.leader], "follower": followers[:1], "all": self.deployment.nodes}[role]

    def routes(self, *, without: Node | None = None) -> list[Server]:
        """Return the servers to which clients connect."""
        return [*self.gateways, *(node for node in self.deployment.nodes if node is not without)]


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    with running_deployment(tmp_path, disk_faults=True) as deployment:
        yield deployment


def start_gateways(deployment: Deployment) -> Servers:
    return Servers(deployment, deployment.start_gateways(GATEWAYS, deployment.nodes), deployment.leader(0))


@contextlib.contextmanager
def running_producers(servers: Servers, routes: Sequence[Server]) -> Iterator[Workload]:
    """Spread the producers over the routes. After the block, check that they continue and have lost no event."""
    cells = [
        Cell(PACED_PRODUCER, f"{number} through {route.folder.name}", route.url, route.url)
        for number, route in zip(range(PRODUCERS), itertools.cycle(routes))
    ]
    with running_workload(servers.deployment, cells) as workload:
        workload.allow_messages()
        workload.wait_for_progress(1)
        servers.deployment.make_leader(servers.leader)
        assert not any(status.has_failed for status in workload.poll().values()), "a client failed before the fault"
        yield workload
        workload.wait_for_progress(1)
        workload.check()


@dataclass(frozen=True)
class Hang:
    """The rules that block calls on one disk."""

    disk: Shim
    rules: Sequence[int]

    def has_blocked_call(self) -> bool:
        return any(self.disk.counts(rule)[1] for rule in self.rules)


@contextlib.contextmanager
def hanging(deployment: Deployment, node: Node, kind: CallKind, *patterns: str) -> Iterator[Hang]:
    """Block a node's calls on the matching files. After the block, release them and wait until the node serves."""
    disk = deployment.disks[node]
    try:
        yield Hang(disk, [disk.add_rule(Rule({kind}, pattern, delay_ms=HANG)) for pattern in patterns])
    finally:
        disk.clear()
    deployment.wait_until_serving(node)


def delay_syncs(disks: Sequence[Shim], delay_ms: float, count: int) -> None:
    """Delay the fsyncs of the WAL until each disk has started ``count`` of them."""
    rules = {disk: disk.add_rule(Rule({CallKind.SYNC}, "*.log", delay_ms=delay_ms)) for disk in disks}
    wait_until(lambda: all(disk.counts(rule)[1] >= count for disk, rule in rules.items()), "a node stopped syncing")
    for disk in disks:
        disk.clear()


@pytest.mark.parametrize("role", ["leader", "follower", "all"])
def test_producers_survive_uneven_fsyncs(deployment: Deployment, role: str) -> None:
    """A node with such a disk is still healthy, so it has clients too."""
    servers = start_gateways(deployment)
    disks = [deployment.disks[node] for node in servers.select(role)]
    with running_producers(servers, servers.routes()):
        for delay_ms, count in UNEVEN_SYNCS:
            delay_syncs(disks, delay_ms, count)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_producers_survive_hung_fsync(deployment: Deployment, role: str) -> None:
    servers = start_gateways(deployment)
    (victim,) = servers.select(role)
    with (
        running_producers(servers, servers.routes(without=victim)) as workload,
        hanging(deployment, victim, CallKind.SYNC, "*") as hang,
    ):
        wait_until(hang.has_blocked_call, "no fsync hung")
        workload.wait_for_progress(MESSAGES_DURING_HANG)


def store_old_streams(deployment: Deployment) -> None:
    """Write streams, and restart the nodes so that the streams are in SST files and in no cache."""
    with httpx.Client(headers={"Content-Type": "text/plain"}, timeout=READY_TIMEOUT_S, trust_env=False) as http:
        for number in range(OLD_STREAMS):
            url = deployment.nodes[0].stream(f"old/{number}")
            http.put(url).raise_for_status()
            for _ in range(8):
                http.post(url, content=os.urandom(3 * KIB).hex()).raise_for_status()
    with ThreadPoolExecutor() as threads:
        assert not any(threads.map(Node.stop, deployment.nodes))
    asyncio.run(deployment.cluster.start())


@pytest.mark.parametrize(("role", "method"), [("leader", "DELETE"), ("follower", "DELETE"), ("leader", "GET")])
def test_producers_survive_stuck_read(deployment: Deployment, role: str, method: str) -> None:
    """One request needs an old stream from the disk. A healthy node forwards the DELETE; the victim serves the GET."""
    store_old_streams(deployment)
    servers = start_gateways(deployment)
    (victim,) = servers.select(role)
    entry_node = victim if method == "GET" else deployment.other_members(victim)[0]
    url = entry_node.stream(f"old/{OLD_STREAMS // 2}")
    with (
        ThreadPoolExecutor() as threads,
        running_producers(servers, servers.routes(without=victim)) as workload,
        hanging(deployment, victim, CallKind.READ, "*.sst", "*.blob") as hang,
    ):
        request = threads.submit(httpx.request, method, url, timeout=READY_TIMEOUT_S, trust_env=False)
        wait_until(hang.has_blocked_call, "no read hung")
        workload.wait_for_progress(MESSAGES_DURING_HANG)
    if entry_node is not victim:
        request.result().raise_for_status()


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_producers_survive_stalled_flush(deployment: Deployment, role: str) -> None:
    """The victim cannot write SST and blob files, and a client uploads more than its memtables can hold."""
    servers = start_gateways(deployment)
    (victim,) = servers.select(role)
    memtable_bytes = 4 * NODE_SHARES.flush_bytes
    with (
        running_producers(servers, servers.routes(without=victim)) as workload,
        hanging(deployment, victim, CallKind.WRITE, "*.sst", "*.blob") as hang,
    ):
        with running_uploader(servers.gateways[:1], connections=1, append_bytes=2 * MIB) as uploader:
            wait_until(
                lambda: bool(uploader.errors) or uploader.acknowledged_bytes > memtable_bytes, "the upload stopped"
            )
        assert hang.has_blocked_call(), "no flush hung"
        workload.wait_for_progress()
    uploader.check()


def has_reached_byte_limit(http: httpx.Client, server: Server) -> bool:
    """Return whether a limit on bytes in flight has no room for another bulk append, or has rejected a request."""
    metrics = http.get(f"{server.ops_url}/metrics").text
    for limit in BYTE_LIMITS:
        pattern = rf'^durable_streams_limit_(\w+)\{{limit="{limit}"\}} (\S+)$'
        samples = {name: float(value) for name, value in re.findall(pattern, metrics, re.MULTILINE)}
        if samples["used"] + BULK_APPEND_BYTES > samples["capacity"] or samples.get("rejections_total"):
            return True
    return False


def wait_for_byte_limits(servers: Sequence[Server]) -> None:
    """Wait until each server has reached a limit on bytes in flight once."""
    deadline = time.monotonic() + READY_TIMEOUT_S
    with httpx.Client(timeout=READY_TIMEOUT_S, trust_env=False) as http:
        while servers := [server for server in servers if not has_reached_byte_limit(http, server)]:
            assert time.monotonic() < deadline, f"{[server.folder.name for server in servers]} did not reach the limit"
            time.sleep(METRICS_INTERVAL_S)


@pytest.mark.parametrize("sync_delay_ms", [0, 400], ids=["fast disks", "slow disks"])
def test_producers_survive_bulk_uploader(deployment: Deployment, sync_delay_ms: int) -> None:
    """The uploader sends more than fits in flight to every gateway and node at once."""
    servers = start_gateways(deployment)
    routes = servers.routes()
    disks = deployment.disks.values()
    with running_producers(servers, routes):
        with running_uploader(routes, connections=BULK_CONNECTIONS, append_bytes=BULK_APPEND_BYTES) as uploader:
            rules = {disk: disk.add_rule(Rule({CallKind.SYNC}, "*.log", delay_ms=sync_delay_ms)) for disk in disks}
            wait_for_byte_limits(routes)
            wait_until(lambda: bool(uploader.errors) or uploader.acknowledged_bytes > BULK_BYTES, "the upload stopped")
        for disk, rule in rules.items():
            assert disk.counts(rule)[1], "no fsync was delayed"
            disk.clear()
    uploader.check()
