"""Row 5: three nodes whose links lose packets, one of them with a slow disk. It takes root, as chaos does."""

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
"""Of packets between two nodes; and what each sync of the slow disk takes more, as a disk that turns does."""
ROUNDS, SECONDS, CONNECTIONS = 5, 10.0, 128
TARGET = "/v1/stream/rough"


class Rough(Networks):
    """Nodes with networks of their own, whose disks can be slow."""

    def make(self) -> None:
        super().make()
        self.shims = [Shim(node.folder / "disk", node.folder / "aside", journal=False) for node in self.nodes]
        for node, shim in zip(self.nodes, self.shims, strict=True):
            node.data = shim.root / "data"
            node.extra = shim.environment() | {"PYTHONPATH": f"{node.environment()['PYTHONPATH']}:{ROOT}"}

    def worsen(self, slow: Node) -> None:
        """From now on links lose packets, and one disk is slow."""
        count = len(self.nodes)
        for at in range(count):
            self.net.drop(at, [other for other in range(count) if other != at], LOSS_PERCENT)
        self.shims[self.nodes.index(slow)].rule(Rule({Kind.SYNC}, "*.log", delay_ms=SYNC_MS))

    def mend(self) -> None:
        """All is well again."""
        self.net.heal()
        for shim in self.shims:
            shim.clear()


async def rounds(world: Rough, seconds: float) -> tuple[list[tuple[float, float]], int]:
    """Appends a second when it is rough, and when all is well, in turn; and how many terms began."""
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
    """Both in turn; the middle of the rounds."""
    if missing := Rough.missing():
        raise SystemExit(f"row 5 needs networks of its own: {missing}")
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
    title = f"{LOSS_PERCENT} % of packets between nodes lost, syncs of one disk {SYNC_MS:.0f} ms longer"
    yield compared("5", title, "appends/s", ours, "healthy", well, 0.6)
    yield line("5, elections", f"elections in {ROUNDS} rounds", "times", elections, most=1)
