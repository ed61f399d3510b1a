"""A simulated node: its disk, its clocks, and the successive processes that run production code on them."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from random import Random
from typing import TYPE_CHECKING, Any, TypeVar

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.write_once import Deferred
from durable_streams_cluster.config.schema import Address, parse_address
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.features.state.compactor import Compaction
from durable_streams_cluster.features.subscriptions.routes import JsonHandler
from durable_streams_cluster.features.subscriptions.wiring import Subscribing
from durable_streams_cluster.features.yjs.compactor import Documents
from durable_streams_cluster.http_api.app import GatewayApp
from durable_streams_cluster.membership.endpoint import PeerEndpoint
from durable_streams_cluster.membership.join import JoinResult
from durable_streams_cluster.membership.manager import MembershipManager
from durable_streams_cluster.raft import FEATURE_LEVEL, RaftCore, Role
from durable_streams_cluster.replica.bootstrap import Said
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.feature_level import LevelApplied
from durable_streams_cluster.replica.identity import ReplicaIdentity
from durable_streams_cluster.replica.replica import Replica
from durable_streams_cluster.service.background import Jobs
from durable_streams_cluster.service.local import LocalStreams
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.transport.rpc_codec import Asked
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse, NodeStatusResponse
from tests.cluster.features.yjs.inline_merger import Here
from tests.simulation.disk import NodeDisk
from tests.simulation.knobs import MERGED_AFTER, POLICIES
from tests.simulation.loop import context_of
from tests.simulation.network import Port
from tests.simulation.webhooks import Hooks
from tests.support.http_stack import http_app

if TYPE_CHECKING:
    from tests.simulation.world import World

WALL_START_MS = 1_750_000_000_000
LIMITS = Limits(proposal_timeout_s=6.0, drain_timeout_s=3.0)
NEXT_LEVEL = FEATURE_LEVEL + 1
"""The feature level of a hypothetical next build, to which simulated nodes are upgraded."""
UPGRADED = 0.5
"""Probability that a node on the older build is upgraded when it restarts."""
BACK = 0.8
"""Probability that a node is otherwise downgraded, if the older build can still open its data directory."""
CHECKS_RESTS = 4
"""One in this many seeds also runs every step that a node skips, and asserts that it has no effect."""
SPINS = 2000
"""Number of steps in 100 ms that indicates a busy loop. A loaded node takes about 40."""
INTRODUCE_S, CHANGE_S = 2.0, 20.0
"""The timeouts of ``transport.rpc_client``."""
T = TypeVar("T")


class BrokenConnection(Exception):
    """The node died or timed out before it responded."""


class Clock:
    """The clocks of one process. The monotonic clock has an arbitrary origin and may drift."""

    def __init__(self, node: "Node", begun_ms: int) -> None:
        self._node, self._begun_ms = node, begun_ms

    def steady_ns(self) -> int:
        return self._begun_ms * 1_000_000 + round(self._node.world.loop.now_s * self._node.rate * 1e9)

    def steady_ms(self) -> int:
        return self.steady_ns() // 1_000_000

    def wall_ms(self) -> int:
        return WALL_START_MS + round(self._node.world.loop.now_s * 1000) + self._node.wall_skew_ms


class Contacts:
    """Replacement for ``PeerRpcClient`` that calls the peer's endpoint over the simulated network."""

    def __init__(self, life: "Life") -> None:
        self._life = life

    async def introduce(self, address: str, said: Said) -> Said:
        async def ask(there: PeerEndpoint) -> Said:
            return there.introduced(said)

        return await self._ask(address, ask, INTRODUCE_S)

    async def change(self, address: str, wish: Asked, cluster: str, *, handed_on: bool = False) -> MemberChangeResponse:
        return await self._ask(address, lambda peer: peer.change(wish, cluster, handed_on=handed_on), CHANGE_S)

    async def _ask(self, address: str, what: Callable[[PeerEndpoint], Awaitable[T]], within_s: float) -> T:
        node, network = self._life.node, self._life.node.world.network
        place, delay_s = parse_address(address), node.random.uniform(0.0005, 0.005)
        await asyncio.sleep(delay_s)
        there = network.at(place, node.name)
        if there is None:
            raise ConnectionError(f"cannot connect to {address}")
        life = there.life
        try:
            async with asyncio.timeout(within_s):
                answer: T = await life.ask(lambda: what(life.endpoint), 0.0, delay_s)
        except (BrokenConnection, TimeoutError) as error:
            raise ConnectionError(f"no response from {address}") from error
        if network.at(place, node.name) is not there:
            raise ConnectionError(f"lost connection to {address}")
        return answer


class Life:
    """One run of a node's process, from its start until it exits or is killed."""

    def __init__(self, node: "Node") -> None:
        self.node = node
        self.ended = self.paused = self.stopping = self.draining = False
        self.rate = node.rate
        self.kept: list[asyncio.Handle] = []
        self.context = context_of(self)
        self.requests: dict[asyncio.Future[Any], None] = {}
        """Futures of the client requests in flight, as an ordered set."""
        self._turns = (0, 0)
        """The current 100 ms interval and its step count."""
        self.metrics = Metrics()
        self._clock = Clock(node, node.random.randrange(10**6))
        self._former = node.identity if node.marked else None
        self._membership = Deferred[MembershipManager]()
        self.endpoint = PeerEndpoint(
            stored=node.new_identity() if node.marked else node.own_identity(),
            advertise_host=node.name,
            persist=self._keep,
            rpc=Contacts(self),
            create_transport=lambda identity, handlers: Port(self, parse_address(node.address), identity, handlers),
            manager=self._membership,
        )
        self.serves = False
        """Whether the node has joined a cluster and serves clients. The attributes below exist only then."""
        self.replica: Replica
        self.driver: Driver
        self.streams: LocalStreams
        self.subscriptions: JsonHandler
        self.app: GatewayApp

    async def _keep(self, stored: StoredIdentity) -> None:
        await asyncio.sleep(self.node.random.uniform(0.0005, 0.01))
        self.node.identity = stored

    async def run(self) -> None:
        """Start the node, mirroring ``server.node.Node.start``."""
        node = self.node
        await self.endpoint.transport.start()
        if self._former is None:
            joined = await self.endpoint.bootstrap_or_join(node.initial, node.join)
        else:
            others = [address for name, address in node.initial.items() if name != node.name]
            asked = dict.fromkeys([*others, *node.join, *(address for _, address in self._former.others)])
            joined = await self.endpoint.bootstrap_or_join({}, list(asked), self._former.cluster)
            await asyncio.sleep(node.random.uniform(0.0, 0.02))
            node.set_aside()
        try:
            self._serve(joined)
        except CorruptData as damage:
            node.world.node_failed(self, damage)
            return
        await self.driver.start(self.streams.lifetimes)
        self.serves = True
        await self._jobs.run()

    def _serve(self, joined: JoinResult) -> None:
        node, clock, stored = self.node, self._clock, joined.stored
        node.world.observer.starts(node)
        kv = node.disk.open()
        number = node.random.getrandbits(62) + 1
        identity = ReplicaIdentity(
            node=node.name,
            initial_membership=stored.first_membership,
            run_id=number,
            instance_id=stored.incarnation,
            max_feature_level=node.level,
        )
        now = Now(clock.steady_ms(), clock.wall_ms())
        self.replica = Replica(identity, kv, now, random=node.dice, settings=node.world.settings)
        self.driver = Driver(
            replica=self.replica,
            kv=kv,
            clock=clock,
            limits=LIMITS,
            metrics=self.metrics,
            transport=self.endpoint.transport,
            traces=None,
            data_dir="/simulated",
            on_fatal=self._fatal,
        )
        self.driver.subscribe(node.know_level)
        self.streams = LocalStreams(self.driver.group, LIMITS, policies=POLICIES, guard=None, validators=())
        self.app = http_app(self.streams, LIMITS, clock, self.metrics)
        self.compactor = Compaction(self.driver.group, POLICIES)
        merger = Here(lambda: node.random.uniform(0.001, 0.1))
        documents = Documents(self.driver.group, merger, MERGED_AFTER, 1 << 20)
        rng = Random(node.random.getrandbits(62))
        subscribing = Subscribing(self.driver.group, self.streams, Hooks(self), LIMITS, clock, rng, self.metrics)
        self.subscriptions = JsonHandler(subscribing.api, LIMITS.max_path_bytes)
        self._jobs = Jobs(
            self.driver.group,
            self.streams,
            end_live_reads=lambda: None,
            tasks=[self.driver.run_maintenance, documents.run, documents.calm, *subscribing.chores],
            leader_tasks=[self.compactor.round],
        )
        self._turn, self.replica.step = self.replica.step, self._watched_turn  # type: ignore[method-assign]
        if node.world.seed % CHECKS_RESTS == 0:
            self._rests, self.replica.idle_ms = self.replica.idle_ms, self._checked_rests  # type: ignore[method-assign]
        sessions = self.replica._applier.sessions
        self._is_new, sessions.is_new = sessions.is_new, self._watched_is_new  # type: ignore[method-assign]
        membership = MembershipManager(
            joined=joined,
            driver=self.driver,
            transport=self.endpoint.transport,
            rpc=self.endpoint.rpc,
            persist=self._keep,
            client_address="",
            on_payload=self.driver.deliver,
            local_status=NodeStatusResponse,
        )
        self._membership.resolve(membership)
        membership.start()

    def _watched_turn(self, now: Now, **arguments: Any) -> Effects:
        tenth, (at, count) = int(self.node.world.loop.now_s * 10), self._turns
        self._turns = (tenth, count + 1 if tenth == at else 1)
        assert self._turns[1] < SPINS, f"busy loop: {SPINS} steps in 100 ms"
        effects = self._turn(now, **arguments)
        if effects.events:
            self.node.world.observer.events(self, effects.events)
        self.node.world.observer.sent(self.node, effects.outbox)
        return effects

    def _checked_rests(self, now: Now, *, syncing: bool) -> int | None:
        """Call ``idle_ms``. If the step may be skipped, run it anyway and assert that it has no effect."""
        rest_ms = self._rests(now, syncing=syncing)
        if rest_ms is not None:
            released = list(self.replica._gate._released)
            effects = self._turn(
                now, admission=self.driver.admission, prepare=self.streams.lifetimes.prepare, syncing=syncing
            )
            assert not effects.batch, "a skipped step would have written to the store"
            nothing = Effects(effects.batch, outbox=released, held_ms=rest_ms)
            assert effects == nothing, f"a skipped step would have had effects: {effects}"
            self.replica._gate._released = released
        return rest_ms

    def _watched_is_new(self, origin: int, number: int) -> bool:
        new = self._is_new(origin, number)
        self.node.world.marks["duplicate proposal"] += not new
        return new

    def _fatal(self, error: BaseException) -> None:
        self.node.world.node_failed(self, error)

    # ------------------------------------------------------------------------------------------------------ requests

    def ask(self, what: Callable[[], Awaitable[Any]], there_s: float, back_s: float) -> asyncio.Future[Any]:
        """Run a client's request in this process, with the given latency in each direction.

        The returned future has the request's result or exception, or ``BrokenConnection`` if the process dies first.
        """
        loop = self.node.world.loop
        answer: asyncio.Future[Any] = loop.create_future()
        if self.ended:
            answer.set_exception(BrokenConnection())
            return answer
        self.requests[answer] = None

        async def run() -> Any:
            return await what()

        def begin() -> None:
            loop.create_task(run()).add_done_callback(
                lambda done: loop.call_later(back_s, self._answered, answer, done, context=self.node.world.outside)
            )

        loop.call_later(there_s, begin, context=self.context)
        return answer

    def _answered(self, answer: asyncio.Future[Any], done: "asyncio.Task[Any]") -> None:
        self.requests.pop(answer, None)
        error = asyncio.CancelledError() if done.cancelled() else done.exception()
        if answer.done():
            return
        if error is not None:
            answer.set_exception(BrokenConnection() if isinstance(error, asyncio.CancelledError) else error)
        else:
            answer.set_result(done.result())

    def end(self) -> None:
        """Kill the process and fail its requests in flight."""
        self.ended = True
        self.kept = []
        self.node.world.network.leave(self.node.name)
        for answer in self.requests:
            if not answer.done():
                answer.set_exception(BrokenConnection())
        self.requests.clear()
        self.node.life = None

    async def stop(self) -> None:
        """Handle SIGTERM, mirroring ``Node.stop``. Ignore it if a pause delayed it until after healing."""
        if self.node.world.faults.stopped or not self.serves:
            return
        self.stopping = True
        led = self.replica.core.role is Role.LEADER
        await self.driver.transfer_leadership()
        self.node.world.marks["shutdown transfer"] += led and self.replica.core.role is not Role.LEADER
        self.app.drain()
        self.draining = True
        if self.driver.failure is None:
            await self.driver.drain()


class Node:
    """A simulated machine, with the state that survives restarts of its process."""

    def __init__(self, world: "World", name: NodeId, random: Random) -> None:
        self.world, self.name, self.random = world, name, random
        self.address = str(Address(name, 1))
        """Address of the peer listener."""
        self.initial: Mapping[NodeId, str] = {}
        self.join: Sequence[str] = ()
        """Addresses to join through at startup."""
        self.identity: StoredIdentity | None = None
        """The identity stored in the data directory."""
        self.marked = False
        """Whether the data directory is marked as needing repair."""
        self.level = NEXT_LEVEL
        """Highest feature level of the installed build."""
        self.oldest = FEATURE_LEVEL
        """Feature level of the oldest build that can still open the data directory."""
        self.rate = 1.0
        self.hesitates = 0
        """Number of ticks added to the election timeout."""
        self.wall_skew_ms = 0
        self.life: Life | None = None
        self.disk = NodeDisk(Random(random.getrandbits(62)), lambda number, batch: world.observer.written(self, batch))

    @property
    def serving(self) -> Life | None:
        """The node's process if it serves clients, otherwise None."""
        return self.life if self.life is not None and self.life.serves else None

    @property
    def core(self) -> RaftCore | None:
        """The Raft core if the node is serving, otherwise None."""
        return self.life.replica.core if self.life is not None and self.life.serves else None

    def dice(self, below: int) -> int:
        """Return a random number less than ``below`` for the election timeout. Low jitter provokes split votes."""
        return min(below - 1, self.hesitates + self.random.randrange(min(below, self.world.spread)))

    def know_level(self, event: object) -> None:
        """Record the minimum feature level of the data directory, as ``NodeServices`` does."""
        if isinstance(event, LevelApplied):
            self.oldest = max(self.oldest, event.level)

    def start(self) -> None:
        """Start a process on the current disk contents, possibly with an upgraded or downgraded build."""
        assert self.life is None
        is_known = self.identity is not None
        if is_known and (self.world.faults.stopped or self.oldest == NEXT_LEVEL or self.random.random() < UPGRADED):
            self.level = NEXT_LEVEL
        elif is_known and self.world.mixed and self.random.random() < BACK:
            self.world.marks["node downgraded"] += self.level != FEATURE_LEVEL
            self.level = FEATURE_LEVEL
        loop = self.world.loop
        life = self.life = Life(self)
        loop.call_soon(lambda: loop.create_task(life.run()), context=life.context)

    # ----------------------------------------------------------------------------------------------------- directory

    def own_identity(self) -> StoredIdentity:
        """Return the data directory's identity, creating one if the directory is new."""
        if self.identity is None:
            self.identity = self.new_identity()
        return self.identity

    def new_identity(self) -> StoredIdentity:
        """Return an identity with a new instance ID, as for an empty data directory."""
        return StoredIdentity(self.name, self.random.getrandbits(62) + 1)

    def wipe(self) -> None:
        """Erase the data directory while no process is running."""
        assert self.life is None
        self.world.observer.lost(self)
        self.disk.wipe()
        self.identity, self.marked = None, False

    def set_aside(self) -> None:
        """Replace the corrupt store with an empty one."""
        self.world.observer.lost(self)
        self.disk.wipe()
        self.marked = False
        self.world.marks["store repaired"] += 1
