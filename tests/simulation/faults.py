"""Fault injector and the basic process, network, disk and clock faults. Each seed enables a random subset."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from random import Random
from typing import TYPE_CHECKING

from tests.simulation.disk import USUAL_SYNC_S
from tests.simulation.network import Link
from tests.simulation.node import BrokenConnection, Node

if TYPE_CHECKING:
    from tests.simulation.world import World

Fault = Callable[["Faults"], Awaitable[None]]
KINDS: dict[str, tuple[Fault, int]] = {}
"""Each fault and its relative frequency, by name.

Faults are sampled in registration order and then sorted by name. Changing either order, for example by renaming a
fault or its module, changes the run of every seed.
"""


def fault(weight: int) -> Callable[[Fault], Fault]:
    def note(kind: Fault) -> Fault:
        KINDS[kind.__name__.replace("_", " ")] = kind, weight
        return kind

    return note


class Faults:
    """Injector that starts random, possibly overlapping faults until ``stop`` is called."""

    def __init__(self, world: "World", random: Random, kinds: dict[str, tuple[Fault, int]]) -> None:
        self.world, self.random = world, random
        self.rate_s = random.choice((0.5, 0.8, 1.2))
        self.silent = random.random() < 0.4
        """Whether partitions drop messages silently, without breaking connections."""
        names = list(kinds)
        self.kinds = sorted(random.sample(names, random.randint(3, len(names) // 2 + 2)))
        self.count = 0
        self.elections = False
        """Whether an election fault is in progress. The fault phase waits for it to finish."""
        self._ends: list[Callable[[], None]] = []
        self._running: list[asyncio.Task[None]] = []
        self.stopped = False

    async def run(self) -> None:
        weights = [KINDS[name][1] for name in self.kinds]
        while not self.stopped:
            await asyncio.sleep(self.random.expovariate(1 / self.rate_s))
            if self.stopped:
                return
            name = self.random.choices(self.kinds, weights)[0]
            self.count += 1
            self.world.marks[name] += 1
            self.world.note("fault", name)
            self._running.append(asyncio.ensure_future(KINDS[name][0](self)))

    def stop(self) -> None:
        """Stop injecting faults and undo the active ones."""
        self.stopped = True
        for task in self._running:
            task.cancel()
        for task in self._running:
            if task.done() and not task.cancelled() and task.exception() is not None:
                task.result()
        ends, self._ends = self._ends, []
        for end in ends:
            end()

    async def lasts(self, seconds: float, end: Callable[[], None]) -> None:
        """Wait for ``seconds``, then undo a fault. ``stop`` undoes it immediately."""
        self._ends.append(end)
        await asyncio.sleep(seconds)
        if end in self._ends:
            self._ends.remove(end)
            end()

    def until_called(self, end: Callable[[], None]) -> Callable[[], None]:
        """Return a function that undoes a fault at most once. ``stop`` also undoes it."""
        self._ends.append(end)

        def undo() -> None:
            if end in self._ends:
                self._ends.remove(end)
                end()

        return undo

    def later(self, seconds: float, end: Callable[[], None]) -> None:
        """Undo a fault after ``seconds``, without waiting."""
        self._running.append(asyncio.ensure_future(self.lasts(seconds, end)))

    def later_block(self, links: list[Link], seconds: float) -> None:
        network = self.world.network
        for link in links:
            network.block(link, silent=self.silent)
        self.later(seconds, lambda: [network.unblock(link, silent=self.silent) for link in links] and None)

    def slow(self, node: Node, sync_s: tuple[float, float], seconds: float) -> None:
        """Make the node's fsyncs take a time in the range ``sync_s`` for the next ``seconds``."""
        node.disk.sync_s = sync_s
        self.later(seconds, lambda: setattr(node.disk, "sync_s", USUAL_SYNC_S))

    def cut_off(self, node: Node, others: list[Node], seconds: float) -> None:
        links = [(node.name, other.name) for other in others]
        self.later_block(links + [(b, a) for a, b in links], seconds)

    def isolate(self, nodes: list[Node]) -> Callable[[], None]:
        """Cut all links of these nodes, including those between them. Return a function that restores the links."""
        network, names = self.world.network, [node.name for node in self.world.nodes]
        alone = {node.name for node in nodes}
        links = [(a, b) for a in names for b in names if a != b and alone & {a, b}]
        for link in links:
            network.block(link, silent=self.silent)
        return self.until_called(lambda: [network.unblock(link, silent=self.silent) for link in links] and None)

    async def elected(self) -> Node | None:
        """Wait for the next election and return the leader, or None after 5 seconds."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.world.observer.next_leader(), 5)
            return self.world.leader
        return None

    def long(self) -> float:
        return self.random.choice((0.3, 0.3, 1.0, 2.5, 4.0)) * self.random.uniform(0.5, 1.5)

    def node(self) -> Node:
        """Return the leader with probability 0.5, and otherwise a random node."""
        leader = self.world.leader
        return leader if leader is not None and self.random.random() < 0.5 else self.random.choice(self.world.nodes)

    def block(self, links: list[Link]) -> None:
        self.later_block(links, self.long())

    def others(self, node: Node) -> list[Node]:
        return [other for other in self.world.nodes if other is not node]


@fault(3)
async def kill(faults: Faults) -> None:
    """Kill a process with SIGKILL and restart it. Its unsynced writes survive in the page cache."""
    node = faults.node()
    faults.world.end(node)
    await faults.lasts(faults.random.uniform(0.01, 2), lambda: faults.world.start(node))


@fault(3)
async def power_cut(faults: Faults) -> None:
    node = faults.node()
    faults.world.end(node, power=True)
    await faults.lasts(faults.random.uniform(0.1, 3), lambda: faults.world.start(node))


@fault(1)
async def power_cut_all_nodes(faults: Faults) -> None:
    nodes = faults.world.nodes
    for node in nodes:
        faults.world.end(node, power=True)
    await asyncio.gather(
        *(faults.lasts(faults.random.uniform(0.1, 1), lambda node=node: faults.world.start(node)) for node in nodes)  # type: ignore[misc]
    )


@fault(3)
async def terminate(faults: Faults) -> None:
    """Stop a process with SIGTERM and restart it. A leader transfers leadership with many batches in flight."""
    node = faults.node()
    life = node.life
    if life is None or life.paused or not life.serves:
        return
    if node is faults.world.leader:
        faults.world.rush_until_s = faults.world.loop.now_s + 0.5
        await asyncio.sleep(faults.random.uniform(0.0, 0.1))
        if node.life is not life:
            return
    with contextlib.suppress(BrokenConnection, TimeoutError):
        await asyncio.wait_for(life.ask(life.stop, 0.0, 0.0), timeout=12)
    if node.life is life:
        faults.world.end(node)
        await faults.lasts(faults.random.uniform(0.05, 1), lambda: faults.world.start(node))


@fault(2)
async def pause(faults: Faults) -> None:
    life = faults.node().life
    if life is None or life.paused:
        return
    life.paused = True
    await faults.lasts(faults.long(), lambda: faults.world.loop.go_on(life))


@fault(3)
async def partition(faults: Faults) -> None:
    """Split the nodes into two groups that cannot communicate."""
    random, nodes = faults.random, faults.world.nodes
    side = {faults.node().name, *(node.name for node in nodes if random.random() < 0.3)}
    names = [node.name for node in nodes]
    faults.block([(a, b) for a in names for b in names if (a in side) != (b in side)])


@fault(3)
async def one_way_partition(faults: Faults) -> None:
    """Drop one node's outgoing or incoming messages."""
    node = faults.node()
    links = [(node.name, other.name) for other in faults.others(node)]
    if faults.random.random() < 0.5:
        links = [(b, a) for a, b in links]
    faults.block(links if faults.random.random() < 0.6 else links[:1])


@fault(2)
async def pair_partition(faults: Faults) -> None:
    node = faults.node()
    other = faults.random.choice(faults.others(node))
    faults.block([(node.name, other.name), (other.name, node.name)])


@fault(2)
async def reset_connections(faults: Faults) -> None:
    """Reset some of a node's connections."""
    node = faults.node()
    for other in faults.others(node):
        if faults.random.random() < 0.7:
            faults.world.network.break_off((node.name, other.name))
            faults.world.network.break_off((other.name, node.name))


@fault(2)
async def clog_link(faults: Faults) -> None:
    """Add latency to one link."""
    node = faults.node()
    other = faults.random.choice(faults.others(node))
    slow, link = faults.world.network.slow, (node.name, other.name)
    slow[link] = faults.random.choice((0.05, 0.3, 1.5))
    await faults.lasts(faults.long(), lambda: slow.pop(link, None) and None)


@fault(2)
async def slow_disk(faults: Faults) -> None:
    faults.slow(faults.node(), faults.random.choice(((0.01, 0.05), (0.1, 0.4))), faults.long())


@fault(2)
async def stalled_disk(faults: Faults) -> None:
    """Keep a node's fsyncs from completing, preferably the leader's."""
    disk = (faults.world.leader or faults.node()).disk
    disk.stalled += 1
    await faults.lasts(faults.random.choice((0.3, 1.5, 4.5, 4.5)), lambda: setattr(disk, "stalled", disk.stalled - 1))


@fault(2)
async def write_stall(faults: Faults) -> None:
    """Make a node's store reject all writes."""
    disk = faults.node().disk
    disk.refuses = True
    await faults.lasts(faults.long() / 2, lambda: setattr(disk, "refuses", False))


@fault(1)
async def write_rejections(faults: Faults) -> None:
    """Make a node's store reject half of the write attempts."""
    disk = faults.node().disk
    disk.refuses_some = 0.5
    await faults.lasts(faults.long(), lambda: setattr(disk, "refuses_some", 0.0))


@fault(1)
async def disk_error(faults: Faults) -> None:
    """Fail the next fsync. The process must exit, and its unsynced writes may be lost."""
    node = faults.node()
    if node.life is not None:
        node.disk.fails = True


@fault(1)
async def wall_clock_jump(faults: Faults) -> None:
    faults.node().wall_skew_ms += faults.random.choice((-3_600_000, -10_000, 10_000, 3_600_000))
