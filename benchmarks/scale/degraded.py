"""Row 5: three nodes with lossy links and one slow disk. Like the chaos tests, it requires root."""

import asyncio
import time
from pathlib import Path

from benchmarks.loadgen.wrk import LoadError, wrk
from benchmarks.scale.results import RowResults, absolute_result, relative_result
from tests.robustness.chaos.cluster import Cluster, Node
from tests.robustness.chaos.environments import NetworkEnvironment
from tests.robustness.power_loss.shim import CallKind, Rule, Shim
from tests.support.raw_http import Connection
from tests.support.server_process import ROOT

LOSS_PERCENT = 5
FSYNC_DELAY_MS = 20.0
"""Packet loss between nodes, and the extra latency of each fsync on the slow disk, typical of a spinning disk."""
ROUNDS = 5
SECONDS = 10.0
CONNECTIONS = 128
TARGET = "/v1/stream/degraded"


class DegradedWorld(NetworkEnvironment):
    """Nodes in separate network namespaces, with injectable packet loss and disk latency."""

    def set_up(self) -> None:
        super().set_up()
        self.shims = [Shim(node.folder / "disk", node.folder / "aside", journal=False) for node in self.nodes]
        for node, shim in zip(self.nodes, self.shims, strict=True):
            node.data_dir = shim.root / "data"
            node.extra_env = shim.environment() | {"PYTHONPATH": f"{node.environment()['PYTHONPATH']}:{ROOT}"}

    def degrade(self, slow_node: Node) -> None:
        """Start dropping packets on all links and delaying the given node's fsyncs."""
        count = len(self.nodes)
        for index in range(count):
            self.net.drop(index, [other for other in range(count) if other != index], LOSS_PERCENT)
        self.shims[self.nodes.index(slow_node)].add_rule(Rule({CallKind.SYNC}, "*.log", delay_ms=FSYNC_DELAY_MS))

    def restore(self) -> None:
        """Remove all injected faults."""
        self.net.heal()
        for shim in self.shims:
            shim.clear()


async def run_rounds(world: DegradedWorld, seconds: float) -> tuple[list[tuple[float, float]], int]:
    """Return the (degraded, healthy) appends per second of each round, and the number of elections."""
    cluster = Cluster(world.nodes, time.monotonic)
    await cluster.start()
    leader = await cluster.leader()
    connection = Connection(leader.host, leader.ports["http"])
    await connection.request("PUT", f"{TARGET}0", {"content-type": "text/plain"})
    connection.close()

    async def measure_rate() -> float:
        url = f"http://{leader.host}:{leader.ports['http']}"
        result = await asyncio.to_thread(wrk, [url], "append.lua", [TARGET, "1"], CONNECTIONS, seconds)
        if result["failed"]:
            raise LoadError(f"{result['failed']:.0f} appends failed")
        return result["rate"]

    rates = []
    term_changes = 0
    for _ in range(ROUNDS):
        healthy_rate = await measure_rate()
        term_before = cluster.latest_term
        world.degrade(await cluster.follower(lambda nodes: nodes[0]))
        rates.append((await measure_rate(), healthy_rate))
        await cluster.leader()
        term_changes += cluster.latest_term - term_before
        world.restore()
        leader = await cluster.leader()
    return rates, term_changes


def measure(data_dir: Path, _: Path, scale: float) -> RowResults:
    """Alternate between healthy and degraded conditions, and report the round with the median ratio."""
    if missing := DegradedWorld.unavailable_reason():
        raise SystemExit(f"row 5 requires network namespaces: {missing}")
    world = DegradedWorld(data_dir, 3)
    world.set_up()
    try:
        rates, elections = asyncio.run(run_rounds(world, max(2.0, SECONDS * scale)))
    finally:
        for node in world.nodes:
            if node.running:
                node.kill()
        world.tear_down()
    degraded_rate, healthy_rate = sorted(rates, key=lambda pair: pair[0] / pair[1])[ROUNDS // 2]
    title = f"{LOSS_PERCENT} % packet loss between nodes, {FSYNC_DELAY_MS:.0f} ms extra fsync latency on one disk"
    yield relative_result("5", title, "appends/s", degraded_rate, "healthy", healthy_rate, 0.6)
    yield absolute_result("5, elections", f"elections in {ROUNDS} rounds", "elections", elections, max_value=1)
