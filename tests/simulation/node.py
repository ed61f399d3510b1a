"""A simulated node: its disk, its clocks, and the successive processes that run production code on them."""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, NoReturn
from unittest.mock import AsyncMock

from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.api.shards import ShardCalls
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.auth.jwks import JwksCache
from durable_streams_cluster.common.errors import DataLoss, Unavailable
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.config.node import Config, InitialMember
from durable_streams_cluster.config.schema import Address, parse_address
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.features.interface import Contribution, Feature, NodeContext
from durable_streams_cluster.features.subscriptions import wiring as subscriptions
from durable_streams_cluster.features.subscriptions.routes import JsonHandler
from durable_streams_cluster.features.yjs import wiring as yjs
from durable_streams_cluster.grpc_api.server import SHUTDOWN_GRACE_S
from durable_streams_cluster.http_api.app import HttpApp
from durable_streams_cluster.http_api.mount import MountedApp, MountedFrontend
from durable_streams_cluster.membership.endpoint import PeerEndpoint
from durable_streams_cluster.membership.join import JoinResult
from durable_streams_cluster.membership.manager import MembershipManager
from durable_streams_cluster.raft import FEATURE_LEVEL, RaftCore, Role
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.feature_level import FeatureLevelApplied
from durable_streams_cluster.replica.identity import ReplicaIdentity
from durable_streams_cluster.replica.replica import Replica
from durable_streams_cluster.server.core import NodeCore
from durable_streams_cluster.server.environment import Environment
from durable_streams_cluster.server.features import FEATURES
from durable_streams_cluster.server.readiness import Readiness
from durable_streams_cluster.server.services import NodeServices
from durable_streams_cluster.server.sharding import Peering
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.storage.kv import Kv
from durable_streams_cluster.streams.objects import ColdExtent
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_cluster.transport.rpc_codec import MembershipRequest
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse, NodeStatusResponse
from tests.cluster.features.yjs.inline_merger import InlineMerger
from tests.simulation.access import AuthorizedStreams
from tests.simulation.cold_tier.bucket import SimBucket
from tests.simulation.disk import NodeDisk, SimDisk
from tests.simulation.knobs import POLICIES, YJS_COMPACTION_BYTES, is_cold_cache_seed
from tests.simulation.loop import context_of
from tests.simulation.network import SimTransport
from tests.simulation.webhooks import SimWebhookClient

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster

WALL_START_MS = 1_750_000_000_000
LIMITS = Limits(proposal_timeout_s=6.0, drain_timeout_s=3.0)
NEXT_LEVEL = FEATURE_LEVEL + 1
"""The feature level of a hypothetical next build, to which simulated nodes are upgraded."""
UPGRADE_PROBABILITY = 0.5
"""Probability that a node on the older build is upgraded when it restarts."""
DOWNGRADE_PROBABILITY = 0.8
"""Probability that a restart without an upgrade uses the older build, if that can still open the data directory."""
VERIFY_IDLE_EVERY = 4
"""One in this many seeds also runs every step that a node skips, and asserts that it has no effect."""
BUSY_LOOP_STEPS = 2000
"""Number of steps in 100 ms that indicates a busy loop. A loaded node takes about 40."""
BOOTSTRAP_TIMEOUT_S = 2.0
CONF_CHANGE_TIMEOUT_S = 20.0
"""The timeouts of ``transport.rpc_client``."""
CONFIG = replace(
    Config.from_arguments({"data-dir": "/simulated", "console": False}),  # The console reads its files at every start.
    limits=LIMITS,
    policies=POLICIES,
    yjs_compaction_threshold=YJS_COMPACTION_BYTES,
)
"""The settings that all simulated nodes share."""
STOP_TIMEOUT_S = 11
"""Deadline for a graceful stop: two leadership transfers, the drain timeout, and the grace period of gRPC."""


class BrokenConnection(Exception):
    """The node died or timed out before it responded."""


class _ForbiddenBlocks(OrderedDict[bytes, bytes]):
    """The cache of downloaded blocks during a step of the replica, which must not depend on it."""

    def get(self, *_: object) -> NoReturn:
        raise AssertionError("a command has read the cache of downloaded blocks")

    __getitem__ = __contains__ = get


_FORBIDDEN_BLOCKS = _ForbiddenBlocks()


class SimClock:
    """The clocks of one process. The monotonic clock has an arbitrary origin and may drift."""

    def __init__(self, node: Node, origin_ms: int) -> None:
        self._node = node
        self._origin_ms = origin_ms

    def monotonic_ns(self) -> int:
        return self._origin_ms * 1_000_000 + round(self._node.world.loop.now_s * self._node.rate * 1e9)

    def monotonic_ms(self) -> int:
        return self.monotonic_ns() // 1_000_000

    def wall_ms(self) -> int:
        return WALL_START_MS + round(self._node.world.loop.now_s * 1000) + self._node.wall_skew_ms


class SimRpcClient:
    """Replacement for ``PeerRpcClient`` that calls the peer's endpoint over the simulated network."""

    def __init__(self, process: NodeProcess) -> None:
        self._process = process

    async def exchange_bootstrap_info(self, address: str, info: BootstrapInfo) -> BootstrapInfo:
        async def call(peer: PeerEndpoint) -> BootstrapInfo:
            return peer.on_bootstrap_info(info)

        return await self._call(address, call, BOOTSTRAP_TIMEOUT_S)

    async def change_membership(
        self, address: str, request: MembershipRequest, cluster: str, *, forwarded: bool = False
    ) -> MemberChangeResponse:
        return await self._call(
            address, lambda peer: peer.change_membership(request, cluster, forwarded=forwarded), CONF_CHANGE_TIMEOUT_S
        )

    async def get_status(self, address: str, cluster: str) -> NodeStatusResponse:
        async def call(peer: PeerEndpoint) -> NodeStatusResponse:
            return peer.get_status(cluster)

        try:
            return await self._call(address, call, BOOTSTRAP_TIMEOUT_S)
        except Unavailable as error:
            raise ConnectionError(f"{address}: {error}") from error

    async def _call[T](self, address: str, call: Callable[[PeerEndpoint], Awaitable[T]], timeout_s: float) -> T:
        node = self._process.node
        network = self._process.node.world.network
        peer_address = parse_address(address)
        delay_s = node.random.uniform(0.0005, 0.005)
        await asyncio.sleep(delay_s)
        peer = network.find_listener(peer_address, node.name)
        if peer is None:
            raise ConnectionError(f"cannot connect to {address}")
        process = peer.process
        try:
            async with asyncio.timeout(timeout_s):
                response: T = await process.request(lambda: call(process.endpoint), 0.0, delay_s)
        except (BrokenConnection, TimeoutError) as error:
            raise ConnectionError(f"no response from {address}") from error
        if network.find_listener(peer_address, node.name) is not peer:
            raise ConnectionError(f"lost connection to {address}")
        return response


@dataclass(frozen=True, kw_only=True)
class SimFrontend(MountedFrontend):
    """The HTTP frontend of an embedded node, which needs no socket, with a callback for the moment when it opens."""

    on_start: Callable[[], None]

    async def start(self) -> None:
        await super().start()
        self.on_start()


class NodeProcess:
    """One run of a node's process, from its start until it exits or is killed.

    It takes the place of ``server.node.Node``, which adds sockets and files to the same ``NodeCore`` and
    ``NodeServices``.
    """

    def __init__(self, node: Node) -> None:
        self.node = node
        self.ended = self.paused = False
        self.rate = node.rate
        self.deferred: list[asyncio.Handle] = []
        self.context = context_of(self)
        self.requests: dict[asyncio.Future[Any], None] = {}
        """Futures of the client requests in flight, as an ordered set."""
        self._step_count = (0, 0)
        """The current 100 ms interval and its step count."""
        self.clock = SimClock(node, node.random.randrange(10**6))
        self.metrics = Metrics(self.clock)
        self._previous_identity = node.identity if node.needs_repair else None
        self._config = self._build_config()
        self.core = NodeCore(
            config=self._config,
            environment=Environment(
                clock=self.clock,
                rng=Random(node.random.getrandbits(62)),
                create_replica=self._create_replica,
                create_disk=SimDisk,  # type: ignore[arg-type]
                open_bucket=self._open_bucket,
                features=[self._simulate(feature) for feature in FEATURES],
            ),
            authenticator=self._build_authenticator(),
            metrics=self.metrics,
            readiness=Readiness({}),
            create_peers=self._create_endpoint,
        )
        self.endpoint: PeerEndpoint
        self.http = MountedApp(LIMITS, None)
        """The ASGI application behind the HTTP port."""
        self._starting: asyncio.Task[None]
        self._exit: asyncio.Future[None] | None = None
        self.is_serving = False
        """Whether the node has joined a cluster and serves clients. The attributes below exist only then."""
        self.services: NodeServices[SimFrontend]
        self.replica: Replica
        self.driver: Driver
        self.shards: ShardCalls
        self.streams: LocalStreamService
        self.router: StreamService
        """The streams of all shards."""
        self.subscriptions: JsonHandler

    # --------------------------------------------------------------------------------------------------- environment

    def _build_config(self) -> Config:
        node = self.node
        store = self.node.world.object_store
        return replace(
            CONFIG if store is None else replace(CONFIG, bucket="s3://simulated", erase_within_s=store.erase_within_s),
            node=node.name,
            pack_after_s=node.world.pack_after_s,
            initial_cluster=tuple(
                InitialMember(name, parse_address(address)) for name, address in node.initial.items()
            ),
            join=tuple(map(parse_address, node.join)),
            moved_from=tuple(map(parse_address, node.moved_from)),
        )

    def _build_authenticator(self) -> Authenticator | None:
        policy = self.node.world.access_policy
        no_keys = JwksCache(AsyncMock(), self.clock)  # The policy has only static tokens.
        return Authenticator(policy, no_keys, self.clock, Supervisor(self.metrics)) if policy is not None else None

    def _create_endpoint(self, manager: WriteOnce[MembershipManager]) -> PeerEndpoint:
        node = self.node
        self.endpoint = PeerEndpoint(
            stored_identity=node.new_identity() if node.needs_repair else node.load_identity(),
            advertise_host=node.name,
            persist=self._persist_identity,
            rpc=SimRpcClient(self),
            create_transport=partial(SimTransport, self, parse_address(node.address)),
            manager=manager,
        )
        return self.endpoint

    async def _persist_identity(self, stored_identity: StoredIdentity) -> None:
        await asyncio.sleep(self.node.random.uniform(0.0005, 0.01))
        self.node.identity = stored_identity

    def _build_peering(self, joined: JoinResult) -> Peering:
        unused: Any = None  # There are no other shards.
        return Peering(self.endpoint, joined, unused, unused)

    def _simulate(self, feature: Feature) -> Feature:
        """Return the feature with its subprocesses and its outgoing HTTP requests replaced."""
        if feature is yjs.FEATURE:
            create_pool = partial(InlineMerger, lambda: self.node.random.uniform(0.001, 0.1))
            return replace(feature, on_node=partial(yjs.build_on_node, create_pool=create_pool))
        return replace(feature, on_node=self._build_subscriptions) if feature is subscriptions.FEATURE else feature

    def _build_subscriptions(self, context: NodeContext) -> Contribution:
        components = subscriptions.SubscriptionComponents(context, SimWebhookClient(self))
        self.subscriptions = JsonHandler(components.api)
        return subscriptions.contribute(context, components)

    def _create_replica(self, identity: ReplicaIdentity, kv: Kv, now: Now) -> Replica:
        node = self.node
        identity = replace(identity, max_feature_level=node.level)
        self.replica = Replica(identity, kv, now, random=node.election_jitter, config=node.world.settings)
        return self.replica

    def _open_bucket(self, _url: str, _metrics: Metrics) -> SimBucket:
        store = self.node.world.object_store
        observer = self.node.cluster.cold_observer
        assert store is not None
        assert observer is not None
        self.node.disk.on_written = observer.on_written
        self._bucket = SimBucket(store, self, observer)
        return self._bucket

    def _create_frontend(self, app: HttpApp) -> SimFrontend:
        on_start = partial(setattr, self, "is_serving", True)
        return SimFrontend(mount=self.http, app=app, budget=app.budget, metrics=self.metrics, on_start=on_start)

    # ----------------------------------------------------------------------------------------------------- lifecycle

    def start(self) -> None:
        """Join a cluster and serve it. Call this in the process's context."""
        self._starting = asyncio.create_task(self._start())
        self._starting.add_done_callback(self._on_started)

    async def _start(self) -> None:
        node = self.node
        joined = await self.core.join(self._previous_identity)
        if self._previous_identity is not None:
            await asyncio.sleep(node.random.uniform(0.0, 0.02))
            node.quarantine_store()
        node.cluster.observer.on_start(node)
        services = self.services = NodeServices(
            core=self.core,
            config=self._config,
            kv=node.disk.open(),
            stored_identity=joined.stored_identity,
            peering=self._build_peering(joined),
            client_address="",
            http_extensions=[],
            create_frontend=self._create_frontend,
            streams_url=lambda _: "",
            on_fatal=self._on_fatal,
        )
        self.driver = services.driver
        self.shards = services.shards
        self.streams, self.router = services.local, services.streams
        self._install_hooks()
        await services.start()

    def _on_started(self, starting: asyncio.Task[None]) -> None:
        error = None if starting.cancelled() else starting.exception()
        if error is not None and not (hasattr(self, "driver") and self.driver.failure is not None):
            self._on_fatal(error)

    def _on_fatal(self, error: BaseException) -> None:
        self.node.cluster.node_failed(self, error)

    @property
    def stopping(self) -> bool:
        """Whether the process has received SIGTERM."""
        return self._exit is not None

    def terminate(self) -> asyncio.Future[None]:
        """Send SIGTERM to a serving process. The returned future is done when the process may exit, or has died."""
        if self._exit is None:
            self.node.world.log_event(self.node.name, "SIGTERM")
            self._exit = self.request(self._stop_in_time, 0.0, 0.0)
        return self._exit

    async def _stop_in_time(self) -> None:
        stopping = asyncio.create_task(self._stop())
        for _ in range(10 * STOP_TIMEOUT_S):  # Wait in small steps, so that a pause of the process does not count.
            await asyncio.wait([stopping], timeout=0.1)
            if stopping.done():
                stopping.result()
                return
        self.node.world.violations.append(f"{self.node.name} did not stop within {STOP_TIMEOUT_S} s")

    async def _stop(self) -> None:
        coverage = self.node.world.coverage
        was_leader = self.replica.core.role is Role.LEADER
        self._starting.cancel()
        await self.services.drain()
        coverage["shutdown transfer"] += was_leader and self.replica.core.role is not Role.LEADER
        if requests := [response for response in self.requests if response is not self._exit]:
            await asyncio.wait(requests, timeout=SHUTDOWN_GRACE_S)
        await self.endpoint.stop()
        self.driver.close()
        coverage["graceful stop"] += 1

    def kill(self) -> None:
        """Kill the process and fail its requests in flight."""
        self.ended = True
        self.deferred = []
        self.node.world.network.detach(self.node.name)
        for response in self.requests:
            if not response.done():
                response.set_exception(BrokenConnection())
        self.requests.clear()
        self.node.process = None

    # --------------------------------------------------------------------------------------------------------- hooks

    def _install_hooks(self) -> None:
        """Let the observer and the checks below see what the node does."""
        self.driver.supervisor.report = self._report_task_error  # type: ignore[method-assign]
        self.driver.subscribe(self.node.track_feature_level)
        self._step, self.replica.step = self.replica.step, self._observed_step  # type: ignore[method-assign]
        if self.node.world.seed % VERIFY_IDLE_EVERY == 0:
            self._idle_ms, self.replica.idle_ms = self.replica.idle_ms, self._verified_idle_ms  # type: ignore[method-assign]
        sessions = self.replica._applier.sessions
        self._is_new, sessions.is_new = sessions.is_new, self._observed_is_new  # type: ignore[method-assign]
        if (store := self.node.world.object_store) is not None:
            cold = self.streams.cold
            cold._max_bytes = store.cache_bytes
            self._report_lost, cold.report_lost = cold.report_lost, self._observed_report_lost  # type: ignore[method-assign]

    async def _observed_report_lost(self, extent: ColdExtent) -> DataLoss:
        """Treat a lost block as a violation, unless the bucket has returned damaged content of its object."""
        row = self.driver.group.view.object_row(extent.object_number)
        self.node.world.coverage["block reported as lost"] += 1
        if row is None or row.path not in self._bucket.damaged_paths:
            self.node.world.violations.append(f"{self.node.name} reported a lost block in the object {row}")
        return await self._report_lost(extent)

    def _observed_step(self, now: Now, **arguments: Any) -> Effects:
        interval = int(self.node.world.loop.now_s * 10)
        (previous_interval, count) = self._step_count
        self._step_count = (interval, count + 1 if interval == previous_interval else 1)
        assert self._step_count[1] < BUSY_LOOP_STEPS, f"busy loop: {BUSY_LOOP_STEPS} steps in 100 ms"
        view = self.driver.group.view
        cold_blocks = view.cold_blocks
        view.cold_blocks = _FORBIDDEN_BLOCKS
        try:
            effects = self._step(now, **arguments)
        finally:
            view.cold_blocks = cold_blocks
        if effects.events:
            self.node.cluster.observer.on_events(self, effects.events)
        self.node.cluster.observer.on_send(self.node, effects.outbox)
        return effects

    def _verified_idle_ms(self, monotonic_ms: int, *, syncing: bool) -> int | None:
        """Call ``idle_ms``. If the step may be skipped, run it anyway and assert that it has no effect."""
        idle_ms = self._idle_ms(monotonic_ms, syncing=syncing)
        if idle_ms is not None:
            now = Now(monotonic_ms, self.driver.clock.now().wall_ms)
            released = list(self.replica._gate._released)
            effects = self._step(
                now, admission=self.driver.admission, prepare=self.streams.leader_hooks.prepare, syncing=syncing
            )
            assert not effects.batch, "a skipped step would have written to the store"
            no_effects = Effects(effects.batch, outbox=released, batch_delay_ms=idle_ms)
            assert effects == no_effects, f"a skipped step would have had effects: {effects}"
            self.replica._gate._released = released
        return idle_ms

    def _observed_is_new(self, origin: int, number: int) -> bool:
        new = self._is_new(origin, number)
        self.node.world.coverage["duplicate proposal"] += not new
        return new

    def _report_task_error(self, name: str, error: BaseException, **fields: object) -> None:
        """Treat an unexpected error in a background task as a violation, although a real node would continue."""
        if isinstance(error, DataLoss):
            return  # ``_observed_report_lost`` has checked it.
        if isinstance(error.__context__, GeneratorExit):
            return  # The simulator is discarding the task, whose cleanup cannot run without an event loop.
        Supervisor.report(self.driver.supervisor, name, error, **fields)
        if self.metrics.background_task_errors.get((name, "failed")):
            self.node.world.violations.append(f"task {name} failed on {self.node.name}: {error!r}")

    # ------------------------------------------------------------------------------------------------------ requests

    def connect(self, token: str) -> AuthorizedStreams:
        """Return the streams of all shards, for a client with this token."""
        return AuthorizedStreams(self.core, self.router, token)

    def request(
        self, call: Callable[[], Awaitable[Any]], request_delay_s: float, response_delay_s: float
    ) -> asyncio.Future[Any]:
        """Run a client's request in this process, with the given latency in each direction.

        The returned future has the request's result or exception, or ``BrokenConnection`` if the process dies first.
        """
        loop = self.node.world.loop
        response: asyncio.Future[Any] = loop.create_future()
        if self.ended:
            response.set_exception(BrokenConnection())
            return response
        self.requests[response] = None

        async def run() -> Any:
            return await call()

        def begin() -> None:
            loop.create_task(run()).add_done_callback(
                lambda done: loop.call_later(
                    response_delay_s, self._respond, response, done, context=self.node.world.external_context
                )
            )

        loop.call_later(request_delay_s, begin, context=self.context)
        return response

    def _respond(self, response: asyncio.Future[Any], done: asyncio.Task[Any]) -> None:
        self.requests.pop(response, None)
        error = asyncio.CancelledError() if done.cancelled() else done.exception()
        if response.done():
            return
        if error is not None:
            response.set_exception(BrokenConnection() if isinstance(error, asyncio.CancelledError) else error)
        else:
            response.set_result(done.result())


class Node:
    """A simulated machine, with the state that survives restarts of its process."""

    def __init__(self, cluster: Cluster, name: NodeId, random: Random) -> None:
        self.world = cluster.world
        self.cluster = cluster
        self.name = name
        self.random = random
        self.address = str(Address(name, 1))
        """Address of the peer listener."""
        self.initial: Mapping[NodeId, str] = {}
        self.join: Sequence[str] = ()
        """Addresses to join through at startup."""
        self.moved_from: Sequence[str] = ()
        """Previous addresses that the operator passes to ``--moved-from``."""
        self.identity: StoredIdentity | None = None
        """The identity stored in the data directory."""
        self.needs_repair = False
        """Whether the data directory is marked as needing repair."""
        self.level = NEXT_LEVEL
        """Highest feature level of the installed build."""
        self.min_level = FEATURE_LEVEL
        """Feature level of the oldest build that can still open the data directory."""
        self.rate = 1.0
        self.election_delay_ticks = 0
        """Number of ticks added to the election timeout."""
        self.wall_skew_ms = 0
        self.process: NodeProcess | None = None
        self.disk = NodeDisk(
            Random(random.getrandbits(62)), lambda number, batch: cluster.observer.on_write(self, batch)
        )
        self.disk.has_cold_cache = is_cold_cache_seed(cluster.world.seed)

    @property
    def serving(self) -> NodeProcess | None:
        """The node's process if it serves clients, otherwise None."""
        return self.process if self.process is not None and self.process.is_serving else None

    @property
    def core(self) -> RaftCore | None:
        """The Raft core if the node is serving, otherwise None."""
        return self.process.replica.core if self.process is not None and self.process.is_serving else None

    def election_jitter(self, below: int) -> int:
        """Return a random number less than ``below`` for the election timeout. Low jitter provokes split votes."""
        return min(
            below - 1, self.election_delay_ticks + self.random.randrange(min(below, self.cluster.election_jitter_ticks))
        )

    def track_feature_level(self, event: object) -> None:
        """Record the minimum feature level of the data directory, as ``NodeServices`` does."""
        if isinstance(event, FeatureLevelApplied):
            self.min_level = max(self.min_level, event.level)

    def start(self) -> None:
        """Start a process on the current disk contents, possibly with an upgraded or downgraded build."""
        assert self.process is None
        is_restart = self.identity is not None
        if is_restart and (
            self.cluster.faults.stopped or self.min_level == NEXT_LEVEL or self.random.random() < UPGRADE_PROBABILITY
        ):
            self.level = NEXT_LEVEL
        elif is_restart and self.cluster.mixed_versions and self.random.random() < DOWNGRADE_PROBABILITY:
            self.world.coverage["node downgraded"] += self.level != FEATURE_LEVEL
            self.level = FEATURE_LEVEL
        process = self.process = self.world.create_process(self)
        self.world.loop.call_soon(process.start, context=process.context)

    # ----------------------------------------------------------------------------------------------------- directory

    def load_identity(self) -> StoredIdentity:
        """Return the data directory's identity, creating one if the directory is new."""
        if self.identity is None:
            self.identity = self.new_identity()
        return self.identity

    def new_identity(self) -> StoredIdentity:
        """Return an identity with a new instance ID, as for an empty data directory."""
        return StoredIdentity(self.name, self.random.getrandbits(62) + 1)

    def wipe(self) -> None:
        """Erase the data directory while no process is running."""
        assert self.process is None
        self.cluster.observer.on_wipe(self)
        self.disk.wipe()
        self.identity = None
        self.needs_repair = False

    def quarantine_store(self) -> None:
        """Replace the corrupt store with an empty one."""
        self.cluster.observer.on_wipe(self)
        self.disk.wipe()
        self.needs_repair = False
        self.world.coverage["store repaired"] += 1
