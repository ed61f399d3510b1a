"""Row 5: three nodes with lossy links and one slow disk. Like the chaos tests, it requires root."""

import asyncio
import time
from pathlib import Path

from benchmarks.loadgen.wrk import LoadError, wrk
from benchmarks.scale.results import Lines, compared, line
from tests.robustness.chaos.cluster import Cluster, Node
from tests.robustness.chaos.environments import Networks
from tests.robustness.crash.wire import Connection
from tests.robustness.power_loss.shim import Kind, Rule, Shim
from tests.support.server_process import ROOT

LOSS_PERCENT, SYNC_MS = 5, 20.0
"""Packet loss between nodes, and the extra latency of each fsync on the slow disk, typical of a spinning disk."""
ROUNDS, SECONDS, CONNECTIONS = 5, 10.0, 128
TARGET = "/v1/stream/degraded"


class Rough(Networks):
    """Nodes in separate network namespaces, with injectable packet loss and disk latency."""

    def make(self) -> None:
        super().make()
        self.shims = [Shim(node.folder / "disk", node.folder / "aside", journal=False) for node in self.nodes]
        for node, shim in zip(self.nodes, self.shims, strict=True):
            node.data = shim.root / "data"
            node.extra = shim.environment() | {"PYTHONPATH": f"{node.environment()['PYTHONPATH']}:{ROOT}"}

    def worsen(self, slow: Node) -> None:
        """Start dropping packets on all links and delaying the given node's fsyncs."""
        count = len(self.nodes)
        for at in range(count):
            self.net.drop(at, [other for other in range(count) if other != at], LOSS_PERCENT)
        self.shims[self.nodes.index(slow)].rule(Rule({Kind.SYNC}, "*.log", delay_ms=SYNC_MS))

    def mend(self) -> None:
        """Remove all injected faults."""
        self.net.heal()
        for shim in self.shims:
            shim.clear()


async def rounds(world: Rough, seconds: float) -> tuple[list[tuple[float, float]], int]:
    """Return the (degraded, healthy) appends per second of each round, and the number of elections."""
    cluster = Cluster(world.nodes, time.monotonic)
    await cluster.start()
    leader = await cluster.leader()
    connection = Connection(leader.host, leader.ports["http"])
    await connection.request("PUT", f"{TARGET}0", {"content-type": "text/plain"})
    connection.close()

    async def rate() -> float:
        url = f"http://{leader.host}:{leader.ports['http']}"
        found = await asyncio.to_thread(wrk, [url], "append.lua", [TARGET, "1"], CONNECTIONS, seconds)
        if found["failed"]:
            raise LoadError(f"{found['failed']:.0f} appends failed")
        return found["rate"]

    taken, changed = [], 0
    for _ in range(ROUNDS):
        well, before = await rate(), max(cluster.terms)
        world.worsen(await cluster.follower(lambda nodes: nodes[0]))
        taken.append((await rate(), well))
        await cluster.leader()
        changed += max(cluster.terms) - before
        world.mend()
        leader = await cluster.leader()
    return taken, changed


def measure(folder: Path, _: Path, share: float) -> Lines:
    """Alternate between healthy and degraded conditions, and report the round with the median ratio."""
    if missing := Rough.missing():
        raise SystemExit(f"row 5 requires network namespaces: {missing}")
    world = Rough(folder, 3)
    world.make()
    try:
        taken, elections = asyncio.run(rounds(world, max(2.0, SECONDS * share)))
    finally:
        for node in world.nodes:
            if node.running:
                node.kill()
        world.remove()
    ours, well = sorted(taken, key=lambda pair: pair[0] / pair[1])[ROUNDS // 2]
    title = f"{LOSS_PERCENT} % packet loss between nodes, {SYNC_MS:.0f} ms extra fsync latency on one disk"
    yield compared("5", title, "appends/s", ours, "healthy", well, 0.6)
    yield line("5, elections", f"elections in {ROUNDS} rounds", "elections", elections, most=1)
