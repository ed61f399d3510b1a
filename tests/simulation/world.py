"""The parts of a simulation run that do not depend on the number of shards: environment, clients and phases."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Iterator
from random import Random

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import RaftConfig
from durable_streams_cluster.streams.commands import Append, Create
from tests.simulation.access import ACCESS_POLICIES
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
from tests.simulation.cluster import MEMBERSHIP_TIMEOUT_S, Cluster
from tests.simulation.cold_tier.bucket import SimObjectStore
from tests.simulation.cold_tier.observer import ColdObserver
from tests.simulation.cold_tier.workload import ColdWorkload
from tests.simulation.election_faults import FAULTS
from tests.simulation.faults import FaultInjector
from tests.simulation.knobs import (
    BUCKET_KNOBS,
    BUSY_LEADER_KNOB,
    KNOBS,
    PACKING_KNOBS,
    SHARDING_KNOBS,
    is_bucket_seed,
    is_lifetime_seed,
    is_packing_seed,
    randomize_knobs,
)
from tests.simulation.lease_workload import LeaseWorkload
from tests.simulation.lifetime_workload import LifetimeWorkload
from tests.simulation.live_readers import LiveReader
from tests.simulation.loop import VirtualLoop, context_of
from tests.simulation.network import LinkConditions, Network
from tests.simulation.node import NEXT_LEVEL, Node, NodeProcess
from tests.simulation.packing_workload import PackingWorkload
from tests.simulation.rejected_workload import RejectedWorkload
from tests.simulation.sdk_workload import SdkWorkload
from tests.simulation.state_workload import StateWorkload
from tests.simulation.subscription_workload import SubscriptionWorkload
from tests.simulation.yjs_workload import YjsWorkload
from tests.support.history.records import Recorder

SETUP_ATTEMPTS = 3
LONG_REQUEST_TIMEOUT_S = 15.0
"""A client timeout that outlasts the server's proposal timeout, so that the client waits for every response."""
CLIENT_STOP_TIMEOUT_S = 30.0
MIN_FAULTS = 5
LEADER_STALL_EVERY = 5
"""One in this many single-shard seeds begins by stalling the leader's disk.

A stalled leader hands over only to a responsive voter, and the random faults rarely leave it one for long enough.
"""
LEADER_STALL_TIMEOUT_S = 5.0
PHASE_TIMEOUT_S = 60.0
SLOW_PHASE_TIMEOUT_S = 720.0
"""Replaces ``PHASE_TIMEOUT_S`` as the time to reach ``min_acked`` when entries are replicated one at a time.

With a round trip of 64 ms, only 15 entries commit per second. As few as one of them counts as an acknowledged write,
because the others are not client writes or their client has timed out.
"""
TARGET_WRITES_PER_S = 50.0
"""Target rate of acknowledged writes per second. Clients slow down when they exceed it."""
WRITABLE_TIMEOUT_S = 12.0
"""Deadline for every node to accept a write after the faults are healed."""


class World:
    """The Raft groups, their environment and their clients. Every random choice derives from ``seed``."""

    min_acked = 500
    """The number of acknowledged writes that a run must reach."""
    min_fault_phase_s = 8.0

    def __init__(self, seed: int, loop: VirtualLoop, random: Random, *, slow_replication: bool, traces: bool) -> None:
        """Create the environment, without groups or clients."""
        self.seed = seed
        self.loop = loop
        self.external_context = context_of(None)
        self.trace: list[str] | None = [] if traces else None
        self.history = Recorder()
        self.violations: list[str] = []
        self.coverage: Counter[str] = Counter()
        self.slow_replication = slow_replication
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
        self.early_expiry_fraction = 0.03 + self.drift
        """The fraction of its TTL by which a stream may expire early."""
        self.flush_bytes = random.choice((20_000, 10**9))
        self.access_policy = Random(f"access {seed}").choice(ACCESS_POLICIES)
        """The contents of every node's auth file, or None if authentication is disabled."""
        self.clusters: list[Cluster] = []
        """The Raft groups, by shard number."""
        self.clients: list[Client] = []
        self.live_readers: list[LiveReader] = []
        self.subscription_workload: SubscriptionWorkload | None = None
        self.pipeline_until_s = 0.0
        self.is_healed = False
        self.acked = self.closed_count = 0
        self.clients_stopped = False
        self.clients_enabled = asyncio.Event()
        """Cleared to pause the clients."""
        self.clients_enabled.set()
        self.forks: list[str] = []
        self.fork_offsets: dict[str, list[str]] = {}
        self.pack_after_s: float | None = None
        self.object_store: SimObjectStore | None = None
        self.cold_workload: ColdWorkload | None = None

    def configure_packing(self) -> None:
        """Enable the packer or the cold tier, and add its workload, if this seed packs."""
        if is_packing_seed(self.seed):
            random = Random(f"packing {self.seed}")
            self.pack_after_s = random.choice((0.001, 0.2, 1.0))
            for module, name, values in PACKING_KNOBS:
                setattr(module, name, random.choice(values))
            if is_bucket_seed(self.seed):
                for module, name, values in BUCKET_KNOBS:
                    setattr(module, name, random.choice(values))
                store = SimObjectStore(self, Random(f"bucket {self.seed}"))
                self.attach_bucket(store, is_copy=False)
                self.cold_workload = ColdWorkload(self, 700, random, store)
            self.clients.append(self.cold_workload or PackingWorkload(self, 700, random))

    def configure_lifetimes(self) -> None:
        """Add the clients that change lifetimes, if this seed has them."""
        if is_lifetime_seed(self.seed):
            for number in (900, 901):
                self.clients.append(LifetimeWorkload(self, number, Random(f"lifetimes {self.seed} {number}")))

    def attach_bucket(self, store: SimObjectStore, *, is_copy: bool) -> None:
        """Give all groups a bucket. Call this before their nodes start."""
        self.object_store = store
        for cluster in self.clusters:
            cluster.cold_observer = ColdObserver(store, is_copy=is_copy)

    # --------------------------------------------------------------------------------------------------------- events

    def now(self) -> float:
        return self.history.now(self.loop.now_s)

    def throttle_factor(self) -> float:
        """Return the factor for the clients' pauses that keeps the write rate near ``TARGET_WRITES_PER_S``."""
        return 1.0 if self.acked < TARGET_WRITES_PER_S * self.loop.now_s or self.is_healed else 4.0

    def log_event(self, source: str, event: object) -> None:
        if self.trace is not None:
            self.trace.append(f"{self.loop.now_s:9.4f} {source}: {event}")

    # ---------------------------------------------------------------------------------------------------------- nodes

    @property
    def nodes(self) -> list[Node]:
        """The nodes of all groups that have not been retired."""
        return [node for cluster in self.clusters for node in cluster.nodes]

    @property
    def fault_count(self) -> int:
        return sum(cluster.faults.count for cluster in self.clusters)

    def cluster_of(self, path: str) -> Cluster:
        """Return the group that stores the stream at ``path``."""
        return self.clusters[0]

    def node_name(self, shard: int, number: int) -> NodeId:
        """Return the name of a new node, which is also its host name."""
        return NodeId(f"n{number}")

    def create_process(self, node: Node) -> NodeProcess:
        return NodeProcess(node)

    # --------------------------------------------------------------------------------------------------------- phases

    async def run(self) -> None:
        """Run the clients under faults, heal the faults, run the clients again, and check the final state."""
        for node in self.nodes:
            node.start()
        await self._create_all()
        running = [asyncio.ensure_future(client.run()) for client in self.clients + self.live_readers]
        await self._prepare_faults()
        injectors = [cluster.faults for cluster in self.clusters]
        running += [asyncio.ensure_future(faults.run()) for faults in injectors]
        if self.object_store is not None:
            running.append(asyncio.ensure_future(self.object_store.inject_faults()))
        await self.wait_until(
            lambda: self.fault_count >= MIN_FAULTS and not any(faults.in_election_fault for faults in injectors),
            self.min_fault_phase_s,
            PHASE_TIMEOUT_S,
        )
        self.log_event("world", "all faults healed")
        self.clients_enabled.clear()
        self.heal()
        for cluster in self.clusters:
            await cluster.wait_for_membership()
        await self._check_writable()
        self.clients_enabled.set()
        await self.wait_until(
            lambda: self.acked >= self.min_acked,
            1.0,
            SLOW_PHASE_TIMEOUT_S if self.slow_replication else PHASE_TIMEOUT_S,
        )
        await self._stop_clients(running[: len(self.clients)])
        await self._read_all()
        if not self.violations:
            for client in self.clients:
                await client.finish()
        for cluster in self.clusters:
            await cluster.check_convergence()
            leader = cluster.leader
            if cluster.mixed_versions and leader is not None and leader.process is not None:
                self.coverage["cluster upgraded"] += leader.process.replica.levels.active == NEXT_LEVEL
            self.coverage["flush"] += sum(node.disk.flushes for node in cluster.all_nodes)
        await asyncio.sleep(1)
        for reader in self.live_readers:
            reader.finish()
        for task in running:
            task.cancel()

    async def _prepare_faults(self) -> None:
        """Wait until the faults may start."""

    async def wait_until(
        self, condition: Callable[[], object], min_s: float, max_s: float, *, interval_s: float = 0.1
    ) -> None:
        """Wait for at least ``min_s`` and until ``condition`` holds, but not beyond ``max_s`` or a violation."""
        start_s = self.loop.now_s
        while not self.violations and self.loop.now_s - start_s < max_s:
            if self.loop.now_s - start_s >= min_s and condition():
                return
            await asyncio.sleep(interval_s)

    async def _stop_clients(self, tasks: list[asyncio.Task[None]]) -> None:
        """Stop the clients, and check that each one finishes its current operation."""
        self.clients_stopped = True
        _, pending = await asyncio.wait(tasks, timeout=CLIENT_STOP_TIMEOUT_S)
        if pending and self.slow_replication:
            # The commit latency can exceed a client's timeout. Every attempt then times out and adds to the backlog.
            for client in self.clients:
                client.timeout_s = max(client.timeout_s, LONG_REQUEST_TIMEOUT_S)
            await asyncio.wait(tasks, timeout=CLIENT_STOP_TIMEOUT_S)
        for client, task in zip(self.clients, tasks, strict=True):
            if not task.done():
                self.violations.append(f"client {client.name} ({type(client).__name__}) did not finish")
            elif not task.cancelled() and task.exception() is not None:
                raise task.exception()  # type: ignore[misc]

    def heal(self) -> None:
        """Undo all faults, and start the nodes that are down."""
        self.is_healed = True
        for cluster in self.clusters:
            cluster.faults.stop()
        self.heal_network()
        for cluster in self.clusters:
            cluster.repair_nodes()

    def heal_network(self) -> None:
        """Stop losing, duplicating, reordering and delaying messages."""
        conditions = self.network.conditions
        network = self.network
        conditions.loss_rate = conditions.duplication_rate = conditions.reorder_rate = 0.0
        assert not network.blocked
        network.extra_latency_s.clear()

    async def _create_all(self) -> None:
        async def create(path: str) -> None:
            command = Create(path, TEXT, TTL_PATHS.get(path), None, False, b"", None, owner=path[:1])
            # The workloads assume that these streams exist. On a lossy network, startup can outlast the retry timeout.
            for _ in range(SETUP_ATTEMPTS):
                op = client.begin_op("create", path, ttl_s=TTL_PATHS.get(path))
                if await client.execute(op, lambda streams: streams.submit(command), retry=True) is not None:
                    return
                # A joiner may need a snapshot, whose tiny chunks rarely all arrive in order on a very lossy network.
                # Without election jitter, nodes that start together can split the vote in every term.
                # Raft does not guarantee liveness under these faults, so suspend them for the rest of the setup.
                conditions.loss_rate = conditions.reorder_rate = 0.0
                for cluster in self.clusters:
                    cluster.election_jitter_ticks = self.settings.election_ticks
            self.violations.append(f"failed to create {path} before the first fault")

        # With slow replication, a short timeout makes the retries arrive faster than the leader can commit them.
        client = self.clients[0]
        timeout_s = client.timeout_s
        client.timeout_s = LONG_REQUEST_TIMEOUT_S
        conditions = self.network.conditions
        rates = conditions.loss_rate, conditions.reorder_rate
        jitter_ticks = {cluster: cluster.election_jitter_ticks for cluster in self.clusters}
        await asyncio.gather(*map(create, (*PLAIN_PATHS, *RECREATED_PATHS, *TTL_PATHS, *CLOSABLE_PATHS)))
        conditions.loss_rate, conditions.reorder_rate = rates
        for cluster, ticks in jitter_ticks.items():
            cluster.election_jitter_ticks = ticks
        client.timeout_s = timeout_s

    async def _check_writable(self) -> None:
        """Check that every node accepts a write within ``WRITABLE_TIMEOUT_S``.

        First wait for the backlog of proposals, which may drain as slowly as 10 entries per second.
        """
        await self.wait_until(lambda: all(cluster.is_idle() for cluster in self.clusters), 0.0, MEMBERSHIP_TIMEOUT_S)
        self.clients[0].timeout_s = LONG_REQUEST_TIMEOUT_S
        start_s = self.loop.now_s
        for node in self.nodes:
            while True:
                op = self.clients[0].begin_op("append", "s0", body=self.clients[0].next_body())
                command = Append("s0", TEXT, op.body.encode(), False, None, None)
                try:
                    response = await self.clients[0].send_once(
                        lambda streams, command=command: streams.submit(command), node.serving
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
                    nodes = "; ".join(cluster.describe_nodes() for cluster in self.clusters)
                    self.violations.append(f"{node.name} is not writable {WRITABLE_TIMEOUT_S} s after healing: {nodes}")
                    return
                await asyncio.sleep(0.1)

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


@contextlib.contextmanager
def simulated_environment() -> Iterator[VirtualLoop]:
    """Yield a virtual-time loop, and restore all knobs afterwards."""
    knobs = (*KNOBS, *SHARDING_KNOBS, *PACKING_KNOBS, *BUCKET_KNOBS, BUSY_LEADER_KNOB)
    saved = [(module, name, getattr(module, name)) for module, name, _ in knobs]
    loop = VirtualLoop()
    try:
        yield loop
    finally:
        for module, name, value in saved:
            setattr(module, name, value)
        loop.discard_pending()
        with contextlib.suppress(RuntimeError):
            loop.close()


class SingleShardWorld(World):
    """One Raft group with the workloads of all features."""

    def __init__(self, seed: int, loop: VirtualLoop, *, traces: bool = False) -> None:
        random = Random(seed)
        members = self.initial_member_count = random.choice((1, 3, 3, 3, 5, 5))
        """Number of initial members. Two more nodes join a single initial member."""
        super().__init__(seed, loop, random, slow_replication=random.random() < 0.4 and members > 1, traces=traces)
        cluster = self.cluster = Cluster(self, random, members, joiners=2 if members == 1 else 0)
        randomize_knobs(seed, random)
        cluster.faults = FaultInjector(cluster, Random(random.getrandbits(62)))
        cluster.faults.enable_some(FAULTS, max_count=len(FAULTS) // 2 + 2)
        self.clients = [Client(self, number, Random(random.getrandbits(62))) for number in range(random.randint(8, 14))]
        self.clients += [PipeliningClient(self, 100 + number, Random(random.getrandbits(62))) for number in range(3)]
        self.clients.append(StateWorkload(self, 200, Random(random.getrandbits(62))))
        self.clients.append(YjsWorkload(self, 201, Random(random.getrandbits(62))))
        self.subscription_workload = SubscriptionWorkload(self, 202, Random(random.getrandbits(62)))
        self.clients.append(self.subscription_workload)
        self.clients.append(SdkWorkload(self, 203, Random(random.getrandbits(62))))
        self.clients.append(LeaseWorkload(self, 204, Random(f"leases {seed}")))
        self.clients.append(RejectedWorkload(self, 205, Random(f"rejected {seed}")))
        self.configure_lifetimes()
        self.configure_packing()
        self.live_readers = [
            LiveReader(self, number, Random(random.getrandbits(62)), random.choice(PLAIN_PATHS + CLOSABLE_PATHS[:1]))
            for number in range(3)
        ]

    async def _prepare_faults(self) -> None:
        if self.initial_member_count == 1:
            await self.cluster.wait_for_joiners()
        if (self.seed + 1) % LEADER_STALL_EVERY == 0:
            await self._stall_leader()

    async def _stall_leader(self) -> None:
        """Stall the leader's fsyncs until it hands over. The stall then continues into the random faults."""
        leader = self.cluster.leader
        if leader is None:
            return
        disk = leader.disk
        disk.stalled += 1
        self.log_event("fault", f"stalled disk of {leader.name}")
        await self.wait_until(lambda: self.cluster.leader is not leader, 0.0, LEADER_STALL_TIMEOUT_S)
        self.cluster.faults.schedule_undo(1.0, lambda: setattr(disk, "stalled", disk.stalled - 1))
