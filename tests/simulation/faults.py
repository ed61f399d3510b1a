"""Fault injector and the basic process, network, disk and clock faults. Each seed enables a random subset."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from random import Random
from typing import TYPE_CHECKING

from tests.simulation.disk import NORMAL_SYNC_S
from tests.simulation.network import Link
from tests.simulation.node import BrokenConnection, Node

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster

Fault = Callable[["FaultInjector"], Awaitable[None]]
FAULTS: dict[str, tuple[Fault, int]] = {}
"""Each fault and its relative frequency, by name.

Faults are sampled in registration order and then sorted by name. Changing either order, for example by renaming a
fault or its module, changes the run of every seed.
"""


def fault(weight: int, registry: dict[str, tuple[Fault, int]] = FAULTS) -> Callable[[Fault], Fault]:
    def register(inject: Fault) -> Fault:
        registry[inject.__name__.replace("_", " ")] = inject, weight
        return inject

    return register


class FaultInjector:
    """Injector that starts random, possibly overlapping faults until ``stop`` is called."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self.cluster = cluster
        self.random = random
        self.mean_interval_s = random.choice((0.5, 0.8, 1.2))
        self.silent = random.random() < 0.4
        """Whether partitions drop messages silently, without breaking connections."""
        self._kinds: dict[str, tuple[Fault, int]] = {}
        self.count = 0
        self.in_election_fault = False
        """Whether an election fault is in progress. The fault phase waits for it to finish."""
        self._undos: list[Callable[[], None]] = []
        self._running: list[asyncio.Task[None]] = []
        self.stopped = False

    def enable_some(self, kinds: dict[str, tuple[Fault, int]], *, max_count: int) -> None:
        """Enable a random subset of ``kinds``, with at least three of them."""
        for name in sorted(self.random.sample(list(kinds), self.random.randint(3, max_count))):
            self._kinds[name] = kinds[name]

    async def run(self) -> None:
        weights = [weight for _, weight in self._kinds.values()]
        while not self.stopped:
            await asyncio.sleep(self.random.expovariate(1 / self.mean_interval_s))
            if self.stopped:
                return
            name = self.random.choices(list(self._kinds), weights)[0]
            self.count += 1
            self.cluster.coverage[name] += 1
            self.cluster.log_event("fault", f"{name} (shard {self.cluster.shard})")
            self._running.append(asyncio.ensure_future(self._kinds[name][0](self)))

    def stop(self) -> None:
        """Stop injecting faults and undo the active ones."""
        self.stopped = True
        for task in self._running:
            task.cancel()
        for task in self._running:
            if task.done() and not task.cancelled() and task.exception() is not None:
                task.result()
        undos = self._undos
        self._undos = []
        for undo in undos:
            undo()

    async def undo_after(self, seconds: float, undo: Callable[[], None]) -> None:
        """Wait for ``seconds``, then undo a fault. ``stop`` undoes it immediately."""
        self._undos.append(undo)
        await asyncio.sleep(seconds)
        if undo in self._undos:
            self._undos.remove(undo)
            undo()

    def register_undo(self, undo: Callable[[], None]) -> Callable[[], None]:
        """Return a function that undoes a fault at most once. ``stop`` also undoes it."""
        self._undos.append(undo)

        def undo_once() -> None:
            if undo in self._undos:
                self._undos.remove(undo)
                undo()

        return undo_once

    def schedule_undo(self, seconds: float, undo: Callable[[], None]) -> None:
        """Undo a fault after ``seconds``, without waiting."""
        self._running.append(asyncio.ensure_future(self.undo_after(seconds, undo)))

    def block_for(self, links: list[Link], seconds: float) -> None:
        network = self.cluster.network
        for link in links:
            network.block(link, silent=self.silent)
        self.schedule_undo(seconds, lambda: [network.unblock(link, silent=self.silent) for link in links] and None)

    def slow_disk_for(self, node: Node, sync_s: tuple[float, float], seconds: float) -> None:
        """Make the node's fsyncs take a time in the range ``sync_s`` for the next ``seconds``."""
        node.disk.sync_s = sync_s
        self.schedule_undo(seconds, lambda: setattr(node.disk, "sync_s", NORMAL_SYNC_S))

    def disconnect(self, node: Node, others: list[Node], seconds: float) -> None:
        links = [(node.name, other.name) for other in others]
        self.block_for(links + [(b, a) for a, b in links], seconds)

    def isolate(self, nodes: list[Node]) -> Callable[[], None]:
        """Cut all links of these nodes, including those between them. Return a function that restores the links."""
        names = [node.name for node in self.cluster.nodes]
        isolated = {node.name for node in nodes}
        return self.cut([(a, b) for a in names for b in names if a != b and isolated & {a, b}])

    def cut(self, links: list[Link]) -> Callable[[], None]:
        """Block the links, and return a function that restores them."""
        network = self.cluster.network
        for link in links:
            network.block(link, silent=self.silent)
        return self.register_undo(lambda: [network.unblock(link, silent=self.silent) for link in links] and None)

    async def wait_for_leader(self) -> Node | None:
        """Wait for the next election and return the leader, or None after 5 seconds."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.cluster.observer.next_leader(), 5)
            return self.cluster.leader
        return None

    def random_duration_s(self) -> float:
        return self.random.choice((0.3, 0.3, 1.0, 2.5, 4.0)) * self.random.uniform(0.5, 1.5)

    def pick_node(self) -> Node:
        """Return the leader with probability 0.5, and otherwise a random node."""
        leader = self.cluster.leader
        return leader if leader is not None and self.random.random() < 0.5 else self.random.choice(self.cluster.nodes)

    def block(self, links: list[Link]) -> None:
        self.block_for(links, self.random_duration_s())

    def others(self, node: Node) -> list[Node]:
        return [other for other in self.cluster.nodes if other is not node]


@fault(3)
async def kill(faults: FaultInjector) -> None:
    """Kill a process with SIGKILL and restart it. Its unsynced writes survive in the page cache."""
    node = faults.pick_node()
    faults.cluster.crash(node)
    await faults.undo_after(faults.random.uniform(0.01, 2), lambda: faults.cluster.start(node))


@fault(3)
async def power_cut(faults: FaultInjector) -> None:
    node = faults.pick_node()
    faults.cluster.crash(node, power_loss=True)
    await faults.undo_after(faults.random.uniform(0.1, 3), lambda: faults.cluster.start(node))


@fault(1)
async def power_cut_all_nodes(faults: FaultInjector) -> None:
    nodes = faults.cluster.nodes
    for node in nodes:
        faults.cluster.crash(node, power_loss=True)
    await asyncio.gather(
        *(
            faults.undo_after(faults.random.uniform(0.1, 1), lambda node=node: faults.cluster.start(node))
            for node in nodes
        )  # type: ignore[misc]
    )


@fault(3)
async def terminate(faults: FaultInjector) -> None:
    """Stop a process with SIGTERM and restart it.

    A leader transfers leadership with many batches in flight. Sometimes the node stops hearing from its peers, so that
    its requests outlast the drain timeout.
    """
    node = faults.pick_node()
    process = node.process
    if process is None or process.paused or not process.is_serving:
        return
    if node is faults.cluster.leader:
        faults.cluster.world.pipeline_until_s = faults.cluster.loop.now_s + 0.5
        await asyncio.sleep(faults.random.uniform(0.0, 0.1))
        if node.process is not process:
            return
    is_cut_off = node.random.random() < 0.5
    restore_links = faults.cut([(other.name, node.name) for other in faults.others(node) if is_cut_off])
    with contextlib.suppress(BrokenConnection):
        await asyncio.shield(process.terminate())
    restore_links()
    if node.process is process:
        faults.cluster.crash(node)
        await faults.undo_after(faults.random.uniform(0.05, 1), lambda: faults.cluster.start(node))


@fault(2)
async def pause(faults: FaultInjector) -> None:
    process = faults.pick_node().process
    if process is None or process.paused:
        return
    process.paused = True
    await faults.undo_after(faults.random_duration_s(), lambda: faults.cluster.loop.resume(process))


@fault(3)
async def partition(faults: FaultInjector) -> None:
    """Split the nodes into two groups that cannot communicate."""
    random = faults.random
    nodes = faults.cluster.nodes
    side = {faults.pick_node().name, *(node.name for node in nodes if random.random() < 0.3)}
    names = [node.name for node in nodes]
    faults.block([(a, b) for a in names for b in names if (a in side) != (b in side)])


@fault(3)
async def one_way_partition(faults: FaultInjector) -> None:
    """Drop one node's outgoing or incoming messages."""
    node = faults.pick_node()
    links = [(node.name, other.name) for other in faults.others(node)]
    if faults.random.random() < 0.5:
        links = [(b, a) for a, b in links]
    faults.block(links if faults.random.random() < 0.6 else links[:1])


@fault(2)
async def pair_partition(faults: FaultInjector) -> None:
    node = faults.pick_node()
    other = faults.random.choice(faults.others(node))
    faults.block([(node.name, other.name), (other.name, node.name)])


@fault(2)
async def reset_connections(faults: FaultInjector) -> None:
    """Reset some of a node's connections."""
    node = faults.pick_node()
    for other in faults.others(node):
        if faults.random.random() < 0.7:
            faults.cluster.network.reset((node.name, other.name))
            faults.cluster.network.reset((other.name, node.name))


@fault(2)
async def clog_link(faults: FaultInjector) -> None:
    """Add latency to one link."""
    node = faults.pick_node()
    other = faults.random.choice(faults.others(node))
    slow = faults.cluster.network.extra_latency_s
    link = (node.name, other.name)
    slow[link] = faults.random.choice((0.05, 0.3, 1.5))
    await faults.undo_after(faults.random_duration_s(), lambda: slow.pop(link, None) and None)


@fault(2)
async def late_messages(faults: FaultInjector) -> None:
    """Delay some messages from and to one node beyond every timeout. Later messages overtake them."""
    node = faults.pick_node()
    rates = faults.cluster.network.late_rate
    links = [link for other in faults.others(node) for link in ((node.name, other.name), (other.name, node.name))]
    rates.update(dict.fromkeys(links, faults.random.choice((0.05, 0.3, 1.0))))
    await faults.undo_after(faults.random_duration_s(), lambda: [rates.pop(link, None) for link in links] and None)


@fault(2)
async def slow_networks(faults: FaultInjector) -> None:
    """Limit the bandwidth between one node and all others. The rates are low because the appends are tiny."""
    node = faults.pick_node()
    rates = faults.cluster.network.bytes_per_s
    links = [link for other in faults.others(node) for link in ((node.name, other.name), (other.name, node.name))]
    rates.update(dict.fromkeys(links, faults.random.choice((2_000, 8_000, 30_000))))
    await faults.undo_after(2 * faults.random_duration_s(), lambda: [rates.pop(link, None) for link in links] and None)


@fault(2)
async def slow_disk(faults: FaultInjector) -> None:
    faults.slow_disk_for(
        faults.pick_node(), faults.random.choice(((0.01, 0.05), (0.1, 0.4))), faults.random_duration_s()
    )


@fault(2)
async def stalled_disk(faults: FaultInjector) -> None:
    """Keep a node's fsyncs from completing, preferably the leader's."""
    disk = (faults.cluster.leader or faults.pick_node()).disk
    disk.stalled += 1
    await faults.undo_after(
        faults.random.choice((0.3, 1.5, 4.5, 4.5)), lambda: setattr(disk, "stalled", disk.stalled - 1)
    )


@fault(2)
async def write_stall(faults: FaultInjector) -> None:
    """Make a node's store reject all writes."""
    disk = faults.pick_node().disk
    disk.rejects_writes = True
    await faults.undo_after(faults.random_duration_s() / 2, lambda: setattr(disk, "rejects_writes", False))


@fault(1)
async def write_rejections(faults: FaultInjector) -> None:
    """Make a node's store reject half of the write attempts."""
    disk = faults.pick_node().disk
    disk.write_rejection_rate = 0.5
    await faults.undo_after(faults.random_duration_s(), lambda: setattr(disk, "write_rejection_rate", 0.0))


@fault(1)
async def disk_error(faults: FaultInjector) -> None:
    """Fail the next fsync. The process must exit, and its unsynced writes may be lost."""
    node = faults.pick_node()
    if node.process is not None:
        node.disk.fail_next_sync = True


@fault(1)
async def wall_clock_jump(faults: FaultInjector) -> None:
    faults.pick_node().wall_skew_ms += faults.random.choice((-3_600_000, -10_000, 10_000, 3_600_000))
