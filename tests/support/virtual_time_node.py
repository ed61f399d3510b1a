"""A single node without threads or sockets, whose virtual time jumps to the next timer whenever it is idle."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from random import Random
from typing import Any, cast
from unittest.mock import AsyncMock

from durable_streams_cluster.api.interface import OffsetSentinel, Page, StreamInfo
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.config.prefix_policies import Policies, parse_policies
from durable_streams_cluster.driver.admission import NodeReplica
from durable_streams_cluster.driver.disk_io import Disk
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.features.interface import Feature
from durable_streams_cluster.http_api.mount import MountedApp, MountedFrontend
from durable_streams_cluster.membership.endpoint import PeerEndpoint
from durable_streams_cluster.membership.join import JoinResult
from durable_streams_cluster.membership.manager import MembershipManager
from durable_streams_cluster.routing.calls import SingleShardCalls
from durable_streams_cluster.server.core import NodeCore
from durable_streams_cluster.server.environment import Environment
from durable_streams_cluster.server.readiness import Readiness
from durable_streams_cluster.server.services import NodeServices
from durable_streams_cluster.server.sharding import Peering
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.storage.kv import Kv, SpaceReport, WriteBatch, WriteStalled
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.streams.commands import Append, Create, Fork
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.transport.interface import NullTransport
from tests.cluster.replica.harness import make_single_replica
from tests.support.event_loops import VirtualTimeLoop

WALL_START_MS = 1_750_000_000_000
"""2025-06-15T15:06:40Z."""
CONFIG = Config.from_arguments({"data-dir": "/somewhere"})
DoneCallback = Callable[[BaseException | None], None]


def simulate[T](main: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run a coroutine function in virtual time."""
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(main())


class SimulatedClock:
    """A clock that follows the loop's time. ``wall_offset_ms`` shifts only the wall clock."""

    def __init__(self, origin_ms: int = 5_000) -> None:
        self._loop = asyncio.get_running_loop()
        self._origin_ms = origin_ms
        self.wall_offset_ms = 0

    def monotonic_ns(self) -> int:
        return round(self._loop.time() * 1e9) + self._origin_ms * 1_000_000

    def monotonic_ms(self) -> int:
        return (self.monotonic_ns() + 1_000) // 1_000_000

    def wall_ms(self) -> int:
        return WALL_START_MS + self.monotonic_ms() - self._origin_ms + self.wall_offset_ms


class SimulatedDisk:
    """Replacement for ``driver.disk_io.Disk`` without a thread. ``hold`` delays fsyncs; ``failure`` fails them."""

    def __init__(self, kv: StallingKv, loop: asyncio.AbstractEventLoop) -> None:
        self._kv = kv
        self._loop = loop
        self.hold = False
        self.failure: BaseException | None = None
        self.syncs = self.flushes = 0
        self._held: list[Callable[[], None]] = []

    def sync(self, done: DoneCallback, *, then_flush: bool = False, after: Callable[[], None] | None = None) -> None:
        if self.hold:
            self._held.append(lambda: self.sync(done, then_flush=then_flush, after=after))
            return
        self.syncs += 1
        self._kv.sync()
        self.flushes += then_flush
        if after is not None:
            after()
        self._loop.call_soon(done, self.failure)

    def check_health(self, done: Callable[[SpaceReport | None, BaseException | None], None]) -> None:
        self._loop.call_soon(lambda: done(self._kv.space, self.failure))

    def release(self) -> None:
        """Complete the held fsyncs and stop holding new ones."""
        self.hold = False
        held = self._held
        self._held = []
        for sync in held:
            sync()

    @property
    def waiting(self) -> int:
        return len(self._held)

    def close(self) -> None:
        pass


class StallingKv(MemoryKv):
    """A store that stalls the next ``stalls`` writes, and fails every write while ``broken`` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.stalls = 0
        self.broken = False
        self.flushable = False
        self.space: SpaceReport | None = None
        """The disk space report that a health check returns."""

    def flush_due(self) -> bool:
        return self.flushable

    def write(self, batch: WriteBatch) -> None:
        if self.broken:
            raise StorageError("no space left on device")
        if self.stalls:
            self.stalls -= 1
            raise WriteStalled
        super().write(batch)


def new_driver(replica: NodeReplica, kv: Kv, clock: Clock, **overrides: Any) -> Driver:
    """Return a driver without peers or tracing and with a disk thread, unless ``overrides`` replaces them."""
    defaults: dict[str, Any] = {
        "limits": Limits(),
        "metrics": Metrics(),
        "transport": NullTransport(),
        "span_factory": None,
        "data_dir": "/somewhere",
        "on_fatal": lambda _: None,
    }
    if "disk" not in overrides:
        defaults["disk"] = Disk(kv, asyncio.get_running_loop())
    return Driver(replica=replica, kv=kv, clock=clock, **defaults | overrides)


def build_streams(driver: Driver, limits: Limits, authenticator: Authenticator | None = None) -> LocalStreamService:
    return LocalStreamService(
        driver.group,
        limits,
        policies=Policies({}),
        authenticator=authenticator,
        validators=(),
        shards=SingleShardCalls(),
    )


async def start_driver(driver: Driver) -> LocalStreamService:
    """Start a driver with the default limits and no policies, and return its stream service."""
    streams = build_streams(driver, Limits())
    await driver.start(streams.leader_hooks)
    return streams


class NoPeers(NullTransport):
    """The peer transport of a node that is not connected to any other member. It records its broadcasts."""

    connected_peers = ()
    port = 1

    def __init__(self) -> None:
        self.addresses = self.advertised_addresses = self.client_addresses = dict[NodeId, Any]()
        self.broadcasts: list[bytes] = []

    def broadcast(self, payload: bytes) -> None:
        self.broadcasts.append(payload)

    def accept_links(self, on_link: object) -> None:
        pass

    def set_members(self, addresses: object) -> None:
        pass


class World:
    """One node with the production services and no listeners. The test starts the background tasks if it needs them.

    Args:
        kv: The store.
        limits: Replaces those of ``config``.
        clock: The source of time.
        config: The other settings.
        features: The features to serve.
        authenticator: None disables authentication.
        span_factory: None disables tracing.
        cluster: The cluster ID. It is also the host of the peer address.
        client_address: The advertised gRPC address.
        transport: None on a node that cannot have peers.
        create_dialer: See ``Peering``.
        directory_cache: See ``Peering``.
        probe: Replaces the status RPC to other nodes.
        bucket: The bucket that ``config.bucket`` names.
        seed: The seed of the node's random numbers. Nodes that share a bucket need different seeds.
    """

    def __init__(
        self,
        kv: StallingKv,
        limits: Limits,
        clock: SimulatedClock,
        *,
        config: Config = CONFIG,
        features: Sequence[Feature] = (),
        authenticator: Authenticator | None = None,
        span_factory: Any = None,
        cluster: str = "c-1",
        client_address: str = "",
        transport: Any = None,
        create_dialer: Any = None,
        directory_cache: Any = None,
        probe: Any = None,
        bucket: Any = None,
        seed: int = 1,
    ) -> None:
        self.kv = kv
        self.limits = limits
        self.clock = clock
        self.metrics = Metrics(clock)
        self.fatal: list[BaseException] = []
        self.disk = SimulatedDisk(kv, asyncio.get_running_loop())
        config = replace(config, limits=limits)
        identity = StoredIdentity(NodeId("n1"), 0, cluster, bootstrapped=True)

        def create_peers(manager: WriteOnce[MembershipManager]) -> PeerEndpoint:
            return PeerEndpoint(
                stored_identity=identity,
                advertise_host=cluster,
                persist=AsyncMock(),
                rpc=AsyncMock() if probe is None else AsyncMock(get_status=probe),
                create_transport=lambda *_: transport,
                manager=manager,
            )

        core = self.core = NodeCore(
            config=config,
            environment=Environment(
                clock=clock,
                rng=Random(seed),
                create_replica=lambda _identity, kv, now: make_single_replica(kv, now),
                create_disk=lambda *_: cast("Disk", self.disk),
                open_bucket=lambda *_: bucket,
                features=features,
            ),
            authenticator=authenticator,
            metrics=self.metrics,
            readiness=Readiness({}),
            span_factory=span_factory,
            create_peers=create_peers if transport is not None else None,
        )
        joined = JoinResult(stored_identity=identity, address=f"{cluster}:1", members={}, seeds=())
        self.services = NodeServices(
            core=core,
            config=config,
            kv=kv,
            stored_identity=identity,
            peering=Peering(core.peers, joined, create_dialer, directory_cache) if core.peers is not None else None,
            client_address=client_address,
            http_extensions=[],
            create_frontend=lambda app: MountedFrontend(
                mount=MountedApp(limits, None), app=app, budget=app.budget, metrics=self.metrics
            ),
            streams_url=lambda _: "",
            on_fatal=self.fatal.append,
        )
        self.driver = self.services.driver
        self.streams = self.services.local
        self.app = self.services.app

    def enforce_quotas(self, authenticator: Authenticator) -> None:
        """Switch the running node to a stream service with the quotas of an authenticator that was created later."""
        self.streams = build_streams(self.driver, self.limits, authenticator)
        self.driver._ready_loop.start(self.streams.leader_hooks)


async def start_node(
    kv: StallingKv | None = None,
    limits: Limits | None = None,
    origin_ms: int = 5_000,
    *,
    prefixes: str = "",
    **options: Any,
) -> World:
    """Return a serving node with the prefix policies ``prefixes``. ``options`` are arguments of ``World``."""
    config = replace(CONFIG, policies=parse_policies(prefixes))
    world = World(kv or StallingKv(), limits or Limits(), SimulatedClock(origin_ms), config=config, **options)
    await world.driver.start(world.streams.leader_hooks)
    return world


async def settle() -> None:
    """Run all callbacks that are ready, without advancing virtual time."""
    for _ in range(50):
        await asyncio.sleep(0)


def create(path: str, ttl_s: int | None = None, expires_at_ms: int | None = None, fork: Fork | None = None) -> Create:
    return Create(path, "text/plain", ttl_s, expires_at_ms, False, b"", fork)


def append(path: str, body: bytes = b"x") -> Append:
    return Append(path, "text/plain", body, False, None, None)


async def stream_exists(world: World, path: str) -> bool:
    return isinstance(await world.streams.head(path), StreamInfo)


async def content(world: World, path: str) -> bytes:
    page = await world.streams.read(path, OffsetSentinel.START)
    assert isinstance(page, Page)
    return b"".join(page.bodies)
