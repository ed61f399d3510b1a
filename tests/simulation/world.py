"""One simulation run: build a cluster from a seed, inject faults, heal them, and check the results."""

import asyncio
import contextlib
import warnings
from collections import Counter
from collections.abc import Iterator, Sequence
from random import Random
from typing import Any, NamedTuple
from zlib import crc32

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.common.errors import ClusterError, CorruptData, NewerBuildRequired
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.driver import driver
from durable_streams_cluster.raft import FEATURE_LEVEL, RaftConfig, Remove, Role
from durable_streams_cluster.raft.quorum import is_majority
from durable_streams_cluster.streams.commands import Append, Create
from tests.simulation.churn import FAULTS as CHURN_FAULTS
from tests.simulation.churn import request_conf_change
from tests.simulation.clients import (
    CLOSABLE_PATHS,
    PLAIN_PATHS,
    RECREATED_PATHS,
    TEXT,
    TTL_PATHS,
    BrokenConnection,
    Client,
    PipeliningClient,
)
from tests.simulation.disk import SimDisk
from tests.simulation.election_faults import FAULTS
from tests.simulation.faults import FaultInjector
from tests.simulation.knobs import KNOBS, randomize_knobs
from tests.simulation.lease_workload import LeaseWorkload
from tests.simulation.live_readers import LiveReader
from tests.simulation.loop import VirtualLoop, context_of
from tests.simulation.network import LinkConditions, Network
from tests.simulation.node import NEXT_LEVEL, Node, NodeProcess
from tests.simulation.observer import Observer
from tests.simulation.sdk_workload import SdkWorkload
from tests.simulation.state_workload import StateWorkload
from tests.simulation.subscription_workload import SubscriptionWorkload
from tests.simulation.yjs_workload import YjsWorkload
from tests.support.history.checker import ExpiryTolerance, check
from tests.support.history.records import Recorder, dump

MIN_ACKED, MIN_FAULTS = 500, 5
MIN_FAULT_PHASE_S, PHASE_TIMEOUT_S = 8.0, 60.0
SLOW_PHASE_TIMEOUT_S = 180.0
"""Replaces ``PHASE_TIMEOUT_S`` as the time to reach ``MIN_ACKED`` when entries are replicated one at a time.

With a round trip of 64 ms, only 15 entries commit per second. Fewer than half of them count as acknowledged writes,
because the others are not client writes or their client has timed out.
"""
MEMBERSHIP_TIMEOUT_S = 60.0
"""Deadline for every node to become a voter after the faults are healed."""
TARGET_WRITES_PER_S = 50.0
"""Target rate of acknowledged writes per second. Clients slow down when they exceed it."""
WRITABLE_TIMEOUT_S = 12.0
"""Deadline for every node to accept a write after the faults are healed."""
CONVERGENCE_TIMEOUT_S = 10.0


class Result(NamedTuple):
    """The outcome of one seed."""

    seed: int
    nodes: int
    violations: list[str]
    acked: int
    faults: int
    coverage: Counter[str]
    digest: int
    simulated_s: float
    trace: list[str]


class World:
    """The cluster, its environment and its clients. Every random choice derives from ``seed``."""

    def __init__(self, seed: int, loop: VirtualLoop, *, traces: bool = False) -> None:
        random = Random(seed)
        self.seed, self.loop = seed, loop
        self.external_context = context_of(None)
        self.trace: list[str] | None = [] if traces else None
        self.history = Recorder()
        self.violations: list[str] = []
        self.coverage: Counter[str] = Counter()
        self.observer = Observer()
        self.observer.coverage = self.coverage
        self.initial_member_count = random.choice((1, 3, 3, 3, 5, 5))
        """Number of initial members. Two more nodes join a single initial member."""
        slow_replication = self.slow_replication = random.random() < 0.4 and self.initial_member_count > 1
        """Whether entries are replicated one at a time, so that faults can occur between any two."""
        self.settings = RaftConfig(
            max_inflight_messages=1 if slow_replication else random.choice((2, 64)),
            max_message_bytes=1 if slow_replication else random.choice((400, 1 << 20)),
            cache_bytes=random.choice((0, 1 << 22)),
            stall_ticks=random.choice((10, 60)),
        )
        lossy = random.random() < 0.5
        self.network = Network(loop, Random(random.getrandbits(62)), LinkConditions(random, lossy=lossy))
        self.drift = random.choice((0.0, 0.0005, 0.02))
        self.flush_bytes = random.choice((20_000, 10**9))
        self._random = random
        self.all_nodes: list[Node] = []
        self.nodes: list[Node] = []
        """The nodes that have not been retired."""
        self.leaving: set[NodeId] = set()
        """Nodes whose removal was requested and may still take effect."""
        self.moving = False
        for _ in range(self.initial_member_count):
            self.add_node()
        for node in self.nodes:
            if self.initial_member_count > 1:
                node.initial = {peer.name: peer.address for peer in self.nodes}
        while len(self.nodes) < 3:
            self.add_node([self.nodes[0].address])
        self.mixed_versions = random.random() < 0.4
        """Whether some nodes start on the older build. Restarts then upgrade and downgrade nodes."""
        for node in self.nodes if self.mixed_versions else ():
            node.level = random.choice((FEATURE_LEVEL, FEATURE_LEVEL, NEXT_LEVEL))
        self.election_jitter_ticks = random.choice((1, 4, 30, 30))
        """Range of the random part of election timeouts, in ticks."""
        randomize_knobs(random)
        self.faults = FaultInjector(self, Random(random.getrandbits(62)), FAULTS | CHURN_FAULTS)
        self.clients = [Client(self, number, Random(random.getrandbits(62))) for number in range(random.randint(8, 14))]
        self.clients += [PipeliningClient(self, 100 + number, Random(random.getrandbits(62))) for number in range(3)]
        self.state_workload = StateWorkload(self, 200, Random(random.getrandbits(62)))
        self.yjs_workload = YjsWorkload(self, 201, Random(random.getrandbits(62)))
        self.subscription_workload = SubscriptionWorkload(self, 202, Random(random.getrandbits(62)))
        self.clients += [self.state_workload, self.yjs_workload, self.subscription_workload]
        self.clients.append(SdkWorkload(self, 203, Random(random.getrandbits(62))))
        self.lease_workload = LeaseWorkload(self, 204, Random(f"leases {seed}"))
        self.clients.append(self.lease_workload)
        self.pipeline_until_s = 0.0
        self.live_readers = [
            LiveReader(self, number, Random(random.getrandbits(62)), random.choice(PLAIN_PATHS + CLOSABLE_PATHS[:1]))
            for number in range(3)
        ]
        self.acked = self.closed_count = 0
        self.clients_stopped = False
        self.clients_enabled = asyncio.Event()
        """Cleared to pause the clients."""
        self.clients_enabled.set()
        self.forks: list[str] = []
        self.fork_offsets: dict[str, list[str]] = {}

    # --------------------------------------------------------------------------------------------------------- events

    def now(self) -> float:
        return self.history.now(self.loop.now_s)

    def throttle_factor(self) -> float:
        """Return the factor for the clients' pauses that keeps the write rate near ``TARGET_WRITES_PER_S``."""
        return 1.0 if self.acked < TARGET_WRITES_PER_S * self.loop.now_s or self.faults.stopped else 4.0

    def log_event(self, source: str, event: object) -> None:
        if self.trace is not None:
            self.trace.append(f"{self.loop.now_s:9.4f} {source}: {event}")

    @property
    def leader(self) -> Node | None:
        """The leader with the highest term, if any."""
        leaders = [node for node in self.nodes if node.core is not None and node.core.role is Role.LEADER]
        return max(leaders, key=lambda node: node.core.term if node.core else 0, default=None)

    def node_by_name(self, name: NodeId) -> Node:
        """Return the node with this name, even if it is retired."""
        return next(node for node in self.all_nodes if node.name == name)

    def add_node(self, join: Sequence[str] = ()) -> Node:
        """Create a node with an empty disk and a new name, without starting it."""
        random = self._random
        node = Node(self, NodeId(f"n{len(self.all_nodes) + 1}"), Random(random.getrandbits(62)))
        node.rate = 1 + random.uniform(-self.drift, self.drift)
        node.disk.flush_bytes = self.flush_bytes
        node.wall_skew_ms = random.randint(-2000, 2000)
        node.join = join
        self.all_nodes.append(node)
        self.nodes.append(node)
        return node

    def retire(self, node: Node) -> None:
        """Stop a removed node permanently."""
        if node in self.nodes:
            self.log_event(node.name, "retired")
            self.crash(node)
            self.nodes.remove(node)

    def can_lose(self, node: Node) -> bool:
        """Return whether a majority with intact disks remains without this node, in every membership still in use."""
        for membership in self.observer.memberships():
            intact = {member.node for member in membership.members if self.observer.is_intact(member)}
            intact -= {*self.leaving, node.name}
            # Count learners too, since they may be promoted at any moment.
            if not (is_majority(intact, membership.voters) and is_majority(intact, membership.nodes)):
                return False
        return True

    def crash(self, node: Node, *, power_loss: bool = False) -> None:
        """Kill the node's process. With ``power_loss``, unsynced writes may also be lost."""
        if node.process is None:
            return
        self.log_event(node.name, "power cut" if power_loss else "killed")
        node.process.kill()
        if power_loss:
            self.coverage["unsynced writes lost"] += node.disk.cut_power() > 0
        else:
            node.disk.kill()

    def start(self, node: Node) -> None:
        if node.process is None and node in self.nodes:
            self.log_event(node.name, "started")
            # The operator supplies the peers' current addresses.
            node.initial = {name: self.node_by_name(name).address for name in node.initial}
            others = [other.address for other in self.nodes if other is not node]
            if not set(node.initial.values()) & set(others):  # None of the other initial members is left.
                node.join = others
            node.start()

    def node_failed(self, process: NodeProcess, error: BaseException) -> None:
        """Handle a fatal error and restart the node. It is a violation unless an injected fault explains it."""
        node = process.node
        self.log_event(node.name, f"failed: {error}")
        if isinstance(error, CorruptData) and node.disk.corrupt_keys:
            assert node.identity is not None
            assert node.identity.peers, f"{node.name} is corrupt and has no peers to repair from"
            node.needs_repair = True
            self.coverage["corruption detected"] += 1
        elif isinstance(error, NewerBuildRequired) and node.level != NEXT_LEVEL:
            self.coverage["downgrade rejected"] += 1
            node.min_level = NEXT_LEVEL
        elif str(error) != "the disk failed":
            self.violations.append(f"{node.name} failed: {error}")
        self.loop.call_soon(
            lambda: node.process is process and self.crash(node, power_loss=True), context=self.external_context
        )
        self.loop.call_later(0.5, self.start, node, context=self.external_context)

    # --------------------------------------------------------------------------------------------------------- phases

    async def run(self) -> None:
        for node in self.nodes:
            node.start()
        await self._create_all()
        running = [asyncio.ensure_future(client.run()) for client in (*self.clients, *self.live_readers)]
        faults = self.faults
        if self.initial_member_count == 1:
            await self._wait_for_joiners()
        running.append(asyncio.ensure_future(faults.run()))
        await self._wait_until(
            lambda: faults.count >= MIN_FAULTS and not faults.in_election_fault, MIN_FAULT_PHASE_S, PHASE_TIMEOUT_S
        )
        self.log_event("world", "all faults healed")
        self.clients_enabled.clear()
        self._heal()
        await self._wait_for_membership()
        await self._check_writable()
        self.clients_enabled.set()
        await self._wait_until(
            lambda: self.acked >= MIN_ACKED, 1.0, SLOW_PHASE_TIMEOUT_S if self.slow_replication else PHASE_TIMEOUT_S
        )
        self.clients_stopped = True
        await asyncio.wait(running[: len(self.clients)], timeout=30)
        self._check_clients_finished(running)
        await self._read_all()
        if not self.violations:
            await self.state_workload.finish()
            await self.yjs_workload.finish()
            await self.subscription_workload.finish()
            await self.lease_workload.finish()
        await self._check_convergence()
        leader = self.leader
        if self.mixed_versions and leader is not None and leader.process is not None:
            self.coverage["cluster upgraded"] += leader.process.replica.levels.active == NEXT_LEVEL
        await asyncio.sleep(1)
        for reader in self.live_readers:
            reader.finish()
        self.coverage["flush"] += sum(node.disk.flushes for node in self.all_nodes)
        for task in running:
            task.cancel()

    async def _wait_until(self, condition: Any, min_s: float, max_s: float) -> None:
        start_s = self.loop.now_s
        while not self.violations and self.loop.now_s - start_s < max_s:
            if self.loop.now_s - start_s >= min_s and condition():
                return
            await asyncio.sleep(0.1)

    def _check_clients_finished(self, running: list["asyncio.Task[None]"]) -> None:
        for task in running[: len(self.clients)]:
            if not task.done():
                self.violations.append("a client did not finish")
            elif not task.cancelled() and task.exception() is not None:
                raise task.exception()  # type: ignore[misc]

    def _heal(self) -> None:
        self.faults.stop()
        self.election_jitter_ticks = 30
        conditions, network = self.network.conditions, self.network
        conditions.loss_rate = conditions.duplication_rate = conditions.reorder_rate = 0.0
        assert not network.blocked
        network.extra_latency_s.clear()
        for node in self.nodes:
            node.disk.fail_next_sync = False
            node.disk.corrupt_keys.clear()
            if node.process is not None and (node.process.stopping or node.level != NEXT_LEVEL):
                self.crash(node)
            self.start(node)

    async def _wait_for_joiners(self) -> None:
        """Let two nodes join over a reliable network. With 20% loss, a learner never stays caught up for long."""
        conditions = self.network.conditions
        saved = conditions.loss_rate, conditions.duplication_rate, conditions.reorder_rate
        conditions.loss_rate = conditions.duplication_rate = conditions.reorder_rate = 0.0
        await self._wait_for_membership()
        conditions.loss_rate, conditions.duplication_rate, conditions.reorder_rate = saved
        self.nodes[0].join = [node.address for node in self.nodes[1:]]

    async def _wait_for_membership(self) -> None:
        """Wait until all requested removals are complete and all remaining nodes are voters."""
        start_s = self.loop.now_s
        while self.loop.now_s - start_s < MEMBERSHIP_TIMEOUT_S and not self.violations:
            leader = self.leader
            if leader is not None and leader.core is not None and leader.core.may_propose:
                membership = leader.core.membership
                for node in list(self.nodes):  # A removal may have succeeded without a response.
                    is_removed = node.identity is not None and node.identity.instance_id in membership.removed
                    if is_removed and not node.needs_repair:
                        self.retire(node)
                leaving = self.leaving & {node.name for node in self.nodes}
                for name in sorted(leaving):
                    await request_conf_change(self, Remove(name))
                for name in sorted(set(membership.nodes) - {node.name for node in self.nodes}):
                    await request_conf_change(self, Remove(name))
                voters = [
                    member for member in membership.members if member.is_voter and self.observer.is_member(member)
                ]
                active = {node.name for node in self.nodes}
                if not leaving and active == {member.node for member in voters} == set(membership.nodes):
                    return
            await asyncio.sleep(0.1)
        self.violations.append(
            f"not all nodes are voters {MEMBERSHIP_TIMEOUT_S} s after healing: {self._describe_nodes()}"
        )

    async def _create_all(self) -> None:
        async def create(path: str) -> None:
            op = client.begin_op("create", path, ttl_s=TTL_PATHS.get(path))
            command = Create(path, TEXT, TTL_PATHS.get(path), None, False, b"", None, owner=path[:1])
            await client.execute(op, lambda streams: streams.create(command), retry=True)

        client = self.clients[0]
        await asyncio.gather(*map(create, (*PLAIN_PATHS, *RECREATED_PATHS, *TTL_PATHS, *CLOSABLE_PATHS)))

    async def _check_writable(self) -> None:
        """Check that every node accepts a write within ``WRITABLE_TIMEOUT_S``.

        First wait for the backlog of proposals, which may drain as slowly as 10 entries per second.
        """
        await self._wait_until(self._is_idle, 0.0, MEMBERSHIP_TIMEOUT_S)
        self.clients[0].timeout_s = 15.0
        start_s = self.loop.now_s
        for node in self.nodes:
            while True:
                op = self.clients[0].begin_op("append", "s0", body=self.clients[0].next_body())
                command = Append("s0", TEXT, op.body.encode(), False, None, None)
                try:
                    response = await self.clients[0].send_once(
                        lambda streams, command=command: streams.append(command), node.serving
                    )
                except (BrokenConnection, ClusterError, ConnectionRefusedError) as error:
                    op.completed_at = self.now()
                    op.outcome = (
                        "rejected" if isinstance(error, ClusterError) and not error.maybe_applied else "unknown"
                    )
                    op.reason = "unavailable" if op.outcome == "rejected" else ""
                else:
                    self.clients[0].record_response(op, response)
                    break
                if self.loop.now_s - start_s > WRITABLE_TIMEOUT_S:
                    self.violations.append(
                        f"{node.name} is not writable {WRITABLE_TIMEOUT_S} s after healing: {self._describe_nodes()}"
                    )
                    return
                await asyncio.sleep(0.1)

    def _is_idle(self) -> bool:
        processes, leader = [node.serving for node in self.nodes], self.leader
        if leader is None or leader.core is None or leader.core.status().committed < leader.core.log.last:
            return False
        return all(process is not None and process.replica.pending == 0 for process in processes)

    def _describe_nodes(self) -> str:
        return "; ".join(
            f"{node.name} {core.role.value} {core.status().committed} {', '.join(core.membership.voters)}"
            if (core := node.core) is not None
            else f"{node.name} {node.process.endpoint.wait_reason if node.process is not None else 'is down'}"
            for node in self.nodes
        )

    async def _read_all(self) -> None:
        """Read every stream without a TTL from every node."""
        client = self.clients[0]
        for node in self.nodes:
            for path in (*PLAIN_PATHS, *RECREATED_PATHS, *CLOSABLE_PATHS, *self.forks):
                op = client.begin_op("read", path, node=node.name)
                try:
                    page = await client.send_once(
                        lambda streams, path=path: streams.read(path, OffsetSentinel.START), node.serving
                    )
                except (BrokenConnection, ClusterError, ConnectionRefusedError) as error:
                    op.completed_at = self.now()
                    self.violations.append(f"{node.name} cannot serve reads after healing: {error!r}")
                    return
                client.record_response(op, page)
                assert not isinstance(page, Page) or page.up_to_date

    async def _check_convergence(self) -> None:
        """Check that all replicas converge on the same data."""
        start_s = self.loop.now_s
        while self.loop.now_s - start_s < CONVERGENCE_TIMEOUT_S and not self.violations:
            checksums = [node.disk.checksum() for node in self.nodes]
            if all(checksum == checksums[0] for checksum in checksums):
                return
            await asyncio.sleep(0.2)
        self.violations.append(f"replicas did not converge: {self._describe_nodes()}")


@contextlib.contextmanager
def simulated_environment() -> Iterator[VirtualLoop]:
    """Yield a virtual-time loop with the driver's disk replaced. Restore the disk and all knobs afterwards."""
    saved = [(module, name, getattr(module, name)) for module, name, _ in KNOBS]
    loop, disk = VirtualLoop(), driver.Disk
    driver.Disk = SimDisk  # type: ignore[misc, assignment]
    try:
        yield loop
    finally:
        driver.Disk = disk  # type: ignore[misc]
        for module, name, value in saved:
            setattr(module, name, value)
        loop.discard_pending()
        with contextlib.suppress(RuntimeError):
            loop.close()


def run(seed: int, *, traces: bool = False) -> Result:
    """Run one seed."""
    with simulated_environment() as loop:
        world = World(seed, loop, traces=traces)
        try:
            # A killed process leaves coroutines that were never started.
            warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
            loop.run_until_complete(world.run())
        except AssertionError as error:
            world.violations.append(f"{type(error).__name__}: {error}")
        world.violations += [f"{type(error).__name__}: {error}" for error in loop.failures]
        if not world.violations:
            world.violations += check(world.history.ops, ExpiryTolerance(early_fraction=0.03 + world.drift))
        if not world.violations and (world.acked < MIN_ACKED or world.faults.count < MIN_FAULTS):
            world.violations.append(
                f"too little progress: {world.acked} acknowledged writes, {world.faults.count} faults"
            )
    digest = crc32(dump(world.history.ops), world.network.digest)
    for label, count in world.network.counts.items():
        world.coverage[f"message {label}"] += count
    return Result(
        seed,
        len(world.all_nodes),
        world.violations,
        world.acked,
        world.faults.count,
        world.coverage,
        digest,
        loop.now_s,
        world.trace or [],
    )
