"""One simulation run: build a cluster from a seed, inject faults, heal them, and check the results."""

import asyncio
import contextlib
import warnings
from collections import Counter
from collections.abc import Iterator, Sequence
from random import Random
from typing import Any, NamedTuple
from zlib import crc32

from durable_streams_cluster.api.interface import From, Page
from durable_streams_cluster.common.errors import ClusterError, CorruptData, FromNewerBuild
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.driver import driver
from durable_streams_cluster.raft import FEATURE_LEVEL, Remove, Role, Settings
from durable_streams_cluster.raft.quorum import is_majority
from durable_streams_cluster.streams.commands import Append, Create
from tests.simulation.churn import KINDS as CHURN_FAULTS
from tests.simulation.churn import ask_for
from tests.simulation.clients import AGAIN, CLOSING, PLAIN, TEXT, WINDOWS, BrokenConnection, Client, Rusher
from tests.simulation.disk import SimDisk
from tests.simulation.election_faults import KINDS
from tests.simulation.faults import Faults
from tests.simulation.knobs import BOUNDS, set_bounds
from tests.simulation.live_readers import Tail
from tests.simulation.loop import VirtualLoop, context_of
from tests.simulation.network import Network, Weather
from tests.simulation.node import NEXT_LEVEL, Life, Node
from tests.simulation.observer import Observer
from tests.simulation.state_workload import Scribe
from tests.simulation.subscription_workload import Workshop
from tests.simulation.yjs_workload import Editor
from tests.support.history.checker import Bounds, check
from tests.support.history.records import Recorder, dump

LEAST_ACKED, LEAST_FAULTS = 500, 5
SAFETY_S, AT_MOST_S = 8.0, 60.0
TRICKLED_S = 180.0
"""Replaces ``AT_MOST_S`` as the time to reach ``LEAST_ACKED`` when entries are replicated one at a time.

With a round trip of 64 ms, 15 entries commit per second, and fewer than half are writes whose client is still waiting.
"""
SETTLED_S = 60.0
"""Deadline for every node to become a voter after the faults are healed."""
PACE = 50.0
"""Target rate of acknowledged writes per second. Clients slow down when they exceed it."""
WRITABLE_S = 12.0
"""Deadline for every node to accept a write after the faults are healed."""
EQUAL_S = 10.0


class Result(NamedTuple):
    """The outcome of one seed."""

    seed: int
    nodes: int
    wrong: list[str]
    acked: int
    faults: int
    marks: Counter[str]
    digest: int
    simulated_s: float
    trace: list[str]


class World:
    """The cluster, its environment and its clients. Every random choice derives from ``seed``."""

    def __init__(self, seed: int, loop: VirtualLoop, *, traces: bool = False) -> None:
        draw = Random(seed)
        self.seed, self.loop = seed, loop
        self.outside = context_of(None)
        self.trace: list[str] | None = [] if traces else None
        self.history = Recorder()
        self.wrong: list[str] = []
        self.marks: Counter[str] = Counter()
        self.observer = Observer()
        self.observer.marks = self.marks
        self.first = draw.choice((1, 3, 3, 3, 5, 5))
        """Number of founding members. Two more nodes join a single founder."""
        trickles = self.trickles = draw.random() < 0.4 and self.first > 1
        """Whether entries are replicated one at a time, so that faults can occur between any two."""
        self.settings = Settings(
            window_messages=1 if trickles else draw.choice((2, 64)),
            message_bytes=1 if trickles else draw.choice((400, 1 << 20)),
            cache_bytes=draw.choice((0, 1 << 22)),
            stall_ticks=draw.choice((10, 60)),
        )
        wild = draw.random() < 0.5
        self.network = Network(loop, Random(draw.getrandbits(62)), Weather(draw, wild=wild))
        self.drift = draw.choice((0.0, 0.0005, 0.02))
        self.flush_bytes = draw.choice((20_000, 10**9))
        self._draw = draw
        self.ever: list[Node] = []
        self.nodes: list[Node] = []
        """The nodes that have not been retired."""
        self.leaving: set[NodeId] = set()
        """Nodes whose removal was requested and may still take effect."""
        self.moving = False
        for _ in range(self.first):
            self.add()
        for node in self.nodes:
            if self.first > 1:
                node.initial = {each.name: each.address for each in self.nodes}
        while len(self.nodes) < 3:
            self.add([self.nodes[0].address])
        self.mixed = draw.random() < 0.4
        """Whether some nodes start on the older build. Restarts then upgrade and downgrade nodes."""
        for node in self.nodes if self.mixed else ():
            node.level = draw.choice((FEATURE_LEVEL, FEATURE_LEVEL, NEXT_LEVEL))
        self.spread = draw.choice((1, 4, 30, 30))
        """Range of the random part of election timeouts, in ticks."""
        set_bounds(draw)
        self.faults = Faults(self, Random(draw.getrandbits(62)), KINDS | CHURN_FAULTS)
        self.clients = [Client(self, number, Random(draw.getrandbits(62))) for number in range(draw.randint(8, 14))]
        self.clients += [Rusher(self, 100 + number, Random(draw.getrandbits(62))) for number in range(3)]
        self.scribe = Scribe(self, 200, Random(draw.getrandbits(62)))
        self.editor = Editor(self, 201, Random(draw.getrandbits(62)))
        self.workshop = Workshop(self, 202, Random(draw.getrandbits(62)))
        self.clients += [self.scribe, self.editor, self.workshop]
        self.rush_until_s = 0.0
        self.tails = [
            Tail(self, number, Random(draw.getrandbits(62)), draw.choice(PLAIN + CLOSING[:1])) for number in range(3)
        ]
        self.acked = self.closed = 0
        self.resting = False
        self.goes_on = asyncio.Event()
        """Cleared to pause the clients."""
        self.goes_on.set()
        self.forks: list[str] = []
        self.ends: dict[str, list[str]] = {}

    # --------------------------------------------------------------------------------------------------------- events

    def now(self) -> float:
        return self.history.now(self.loop.now_s)

    def ahead(self) -> float:
        """Return the factor for the clients' pauses that keeps the write rate near ``PACE``."""
        return 1.0 if self.acked < PACE * self.loop.now_s or self.faults.stopped else 4.0

    def note(self, who: str, what: object) -> None:
        if self.trace is not None:
            self.trace.append(f"{self.loop.now_s:9.4f} {who}: {what}")

    @property
    def leader(self) -> Node | None:
        """The leader with the highest term, if any."""
        leading = [node for node in self.nodes if node.core is not None and node.core.role is Role.LEADER]
        return max(leading, key=lambda node: node.core.term if node.core else 0, default=None)

    def named(self, name: NodeId) -> Node:
        """Return the node with this name, even if it is retired."""
        return next(node for node in self.ever if node.name == name)

    def add(self, join: Sequence[str] = ()) -> Node:
        """Create a node with an empty disk and a new name, without starting it."""
        draw = self._draw
        node = Node(self, NodeId(f"n{len(self.ever) + 1}"), Random(draw.getrandbits(62)))
        node.rate = 1 + draw.uniform(-self.drift, self.drift)
        node.disk.flush_bytes = self.flush_bytes
        node.wall_skew_ms = draw.randint(-2000, 2000)
        node.join = join
        self.ever.append(node)
        self.nodes.append(node)
        return node

    def retire(self, node: Node) -> None:
        """Stop a removed node permanently."""
        if node in self.nodes:
            self.note(node.name, "retired")
            self.end(node)
            self.nodes.remove(node)

    def may_lose(self, node: Node) -> bool:
        """Return whether every possibly effective membership keeps an intact majority without this node."""
        for membership in self.observer.memberships():
            whole = {each.node for each in membership.members if self.observer.is_whole(each)}
            whole -= {*self.leaving, node.name}
            # Count learners too, since they may be promoted at any moment.
            if not (is_majority(whole, membership.voters) and is_majority(whole, membership.nodes)):
                return False
        return True

    def end(self, node: Node, *, power: bool = False) -> None:
        """Kill the node's process. With ``power``, unsynced writes may also be lost."""
        if node.life is None:
            return
        self.note(node.name, "power cut" if power else "killed")
        node.life.end()
        if power:
            self.marks["unsynced writes lost"] += node.disk.cut() > 0
        else:
            node.disk.kill()

    def start(self, node: Node) -> None:
        if node.life is None and node in self.nodes:
            self.note(node.name, "started")
            # The operator supplies the peers' current addresses.
            node.initial = {name: self.named(name).address for name in node.initial}
            others = [each.address for each in self.nodes if each is not node]
            if not set(node.initial.values()) & set(others):  # None of the other founding members is left.
                node.join = others
            node.start()

    def node_failed(self, life: Life, error: BaseException) -> None:
        """Handle a fatal error and restart the node. It is a violation unless an injected fault explains it."""
        node = life.node
        self.note(node.name, f"failed: {error}")
        if isinstance(error, CorruptData) and node.disk.bad:
            assert node.identity is not None
            assert node.identity.others, f"{node.name} is corrupt and has no peers to repair from"
            node.marked = True
            self.marks["corruption detected"] += 1
        elif isinstance(error, FromNewerBuild) and node.level != NEXT_LEVEL:
            self.marks["downgrade rejected"] += 1
            node.oldest = NEXT_LEVEL
        elif str(error) != "the disk failed":
            self.wrong.append(f"{node.name} failed: {error}")
        self.loop.call_soon(lambda: node.life is life and self.end(node, power=True), context=self.outside)
        self.loop.call_later(0.5, self.start, node, context=self.outside)

    # --------------------------------------------------------------------------------------------------------- phases

    async def run(self) -> None:
        for node in self.nodes:
            node.start()
        await self._create_all()
        running = [asyncio.ensure_future(each.run()) for each in (*self.clients, *self.tails)]
        faults = self.faults
        if self.first == 1:
            await self._grown()
        running.append(asyncio.ensure_future(faults.run()))
        await self._until(lambda: faults.count >= LEAST_FAULTS and not faults.elections, SAFETY_S, AT_MOST_S)
        self.note("world", "all faults healed")
        self.goes_on.clear()
        self._heal()
        await self._settled()
        await self._writable()
        self.goes_on.set()
        await self._until(lambda: self.acked >= LEAST_ACKED, 1.0, TRICKLED_S if self.trickles else AT_MOST_S)
        self.resting = True
        await asyncio.wait(running[: len(self.clients)], timeout=30)
        self._look_at(running)
        await self._read_all()
        if not self.wrong:
            await self.scribe.finish()
            await self.editor.finish()
            await self.workshop.finish()
        await self._equal()
        leader = self.leader
        if self.mixed and leader is not None and leader.life is not None:
            self.marks["cluster upgraded"] += leader.life.replica.levels.used == NEXT_LEVEL
        await asyncio.sleep(1)
        for tail in self.tails:
            tail.finish()
        self.marks["flush"] += sum(node.disk.flushes for node in self.ever)
        for task in running:
            task.cancel()

    async def _until(self, enough: Any, least_s: float, most_s: float) -> None:
        begun = self.loop.now_s
        while not self.wrong and self.loop.now_s - begun < most_s:
            if self.loop.now_s - begun >= least_s and enough():
                return
            await asyncio.sleep(0.1)

    def _look_at(self, running: list["asyncio.Task[None]"]) -> None:
        for task in running[: len(self.clients)]:
            if not task.done():
                self.wrong.append("a client did not finish")
            elif not task.cancelled() and task.exception() is not None:
                raise task.exception()  # type: ignore[misc]

    def _heal(self) -> None:
        self.faults.stop()
        self.spread = 30
        weather, network = self.network.weather, self.network
        weather.loses = weather.doubles = weather.reorders = 0.0
        assert not network.cut
        network.slow.clear()
        for node in self.nodes:
            node.disk.fails = False
            node.disk.bad.clear()
            if node.life is not None and (node.life.stopping or node.level != NEXT_LEVEL):
                self.end(node)
            self.start(node)

    async def _grown(self) -> None:
        """Let two nodes join over a reliable network. With 20% loss, a learner never stays caught up for long."""
        weather = self.network.weather
        usual = weather.loses, weather.doubles, weather.reorders
        weather.loses = weather.doubles = weather.reorders = 0.0
        await self._settled()
        weather.loses, weather.doubles, weather.reorders = usual
        self.nodes[0].join = [node.address for node in self.nodes[1:]]

    async def _settled(self) -> None:
        """Wait until all requested removals are complete and all remaining nodes are voters."""
        begun = self.loop.now_s
        while self.loop.now_s - begun < SETTLED_S and not self.wrong:
            leader = self.leader
            if leader is not None and leader.core is not None and leader.core.may_propose:
                membership = leader.core.membership
                for node in list(self.nodes):  # A removal may have succeeded without a response.
                    gone = node.identity is not None and node.identity.incarnation in membership.removed
                    if gone and not node.marked:
                        self.retire(node)
                going = self.leaving & {node.name for node in self.nodes}
                for name in sorted(going):
                    await ask_for(self, Remove(name))
                for name in sorted(set(membership.nodes) - {node.name for node in self.nodes}):
                    await ask_for(self, Remove(name))
                voters = [each for each in membership.members if each.voter and self.observer.is_member(each)]
                there = {node.name for node in self.nodes}
                if not going and there == {each.node for each in voters} == set(membership.nodes):
                    return
            await asyncio.sleep(0.1)
        self.wrong.append(f"not all nodes are voters {SETTLED_S} s after healing: {self._state()}")

    async def _create_all(self) -> None:
        async def create(path: str) -> None:
            op = client.op("create", path, ttl_s=WINDOWS.get(path))
            command = Create(path, TEXT, WINDOWS.get(path), None, False, b"", None, owner=path[:1])
            await client.do(op, lambda streams: streams.create(command), retried=True)

        client = self.clients[0]
        await asyncio.gather(*map(create, (*PLAIN, *AGAIN, *WINDOWS, *CLOSING)))

    async def _writable(self) -> None:
        """Check that every node accepts a write in time once the backlog has drained (at worst 10 entries/s)."""
        await self._until(self._is_idle, 0.0, SETTLED_S)
        self.clients[0].patience_s = 15.0
        begun = self.loop.now_s
        for node in self.nodes:
            while True:
                op = self.clients[0].op("append", "s0", body=self.clients[0].body())
                command = Append("s0", TEXT, op.body.encode(), False, None, None)
                try:
                    answer = await self.clients[0].once(
                        op, lambda streams, command=command: streams.append(command), node.serving
                    )
                except (BrokenConnection, ClusterError, ConnectionRefusedError) as error:
                    op.answered = self.now()
                    op.outcome = "refused" if isinstance(error, ClusterError) and not error.maybe_applied else "unknown"
                    op.why = "not now" if op.outcome == "refused" else ""
                else:
                    self.clients[0].settle(op, answer)
                    break
                if self.loop.now_s - begun > WRITABLE_S:
                    self.wrong.append(f"{node.name} is not writable {WRITABLE_S} s after healing: {self._state()}")
                    return
                await asyncio.sleep(0.1)

    def _is_idle(self) -> bool:
        lives, leader = [node.serving for node in self.nodes], self.leader
        if leader is None or leader.core is None or leader.core.status().committed < leader.core.log.last:
            return False
        return all(life is not None and life.replica.pending == 0 for life in lives)

    def _state(self) -> str:
        return "; ".join(
            f"{node.name} {core.role.value} {core.status().committed} {', '.join(core.membership.voters)}"
            if (core := node.core) is not None
            else f"{node.name} {node.life.endpoint.waits_for if node.life is not None else 'is down'}"
            for node in self.nodes
        )

    async def _read_all(self) -> None:
        """Read every stream without a TTL from every node."""
        client = self.clients[0]
        for node in self.nodes:
            for path in (*PLAIN, *AGAIN, *CLOSING, *self.forks):
                op = client.op("read", path, node=node.name)
                try:
                    found = await client.once(
                        op, lambda streams, path=path: streams.read(path, From.START), node.serving
                    )
                except (BrokenConnection, ClusterError, ConnectionRefusedError) as error:
                    op.answered = self.now()
                    self.wrong.append(f"{node.name} cannot serve reads after healing: {error!r}")
                    return
                client.settle(op, found)
                assert not isinstance(found, Page) or found.up_to_date

    async def _equal(self) -> None:
        """Check that all replicas converge on the same data."""
        begun = self.loop.now_s
        while self.loop.now_s - begun < EQUAL_S and not self.wrong:
            held = [node.disk.shown() for node in self.nodes]
            if all(each == held[0] for each in held):
                return
            await asyncio.sleep(0.2)
        self.wrong.append(f"replicas did not converge: {self._state()}")


@contextlib.contextmanager
def simulated() -> Iterator[VirtualLoop]:
    """Yield a virtual-time loop with the driver's disk replaced. Restore the disk and all knobs afterwards."""
    usual = [(module, name, getattr(module, name)) for module, name, _ in BOUNDS]
    loop, disk = VirtualLoop(), driver.Disk
    driver.Disk = SimDisk  # type: ignore[misc, assignment]
    try:
        yield loop
    finally:
        driver.Disk = disk  # type: ignore[misc]
        for module, name, value in usual:
            setattr(module, name, value)
        loop.drop()
        with contextlib.suppress(RuntimeError):
            loop.close()


def run(seed: int, *, traces: bool = False) -> Result:
    """Run one seed."""
    with simulated() as loop:
        world = World(seed, loop, traces=traces)
        try:
            # A killed process leaves coroutines that were never started.
            warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
            loop.run_until_complete(world.run())
        except AssertionError as error:
            world.wrong.append(f"{type(error).__name__}: {error}")
        world.wrong += [f"{type(error).__name__}: {error}" for error in loop.failures]
        if not world.wrong:
            world.wrong += check(world.history.ops, Bounds(early=0.03 + world.drift))
        if not world.wrong and (world.acked < LEAST_ACKED or world.faults.count < LEAST_FAULTS):
            world.wrong.append(f"too little progress: {world.acked} acknowledged writes, {world.faults.count} faults")
    digest = crc32(dump(world.history.ops), world.network.digest)
    for what, count in world.network.counts.items():
        world.marks[f"message {what}"] += count
    return Result(
        seed,
        len(world.ever),
        world.wrong,
        world.acked,
        world.faults.count,
        world.marks,
        digest,
        loop.now_s,
        world.trace or [],
    )
