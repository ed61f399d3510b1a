"""A single node without threads or sockets, whose virtual time jumps to the next timer whenever it is idle."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar
from unittest.mock import patch

from durable_streams_cluster.api.interface import OffsetSentinel, Page, StreamInfo
from durable_streams_cluster.api.shards import SingleShardCalls
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.prefix_policies import Policies
from durable_streams_cluster.driver import driver as driver_module
from durable_streams_cluster.driver.admission import NodeReplica
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.service.background import BackgroundTasks
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.storage.kv import Kv, SpaceReport, WriteBatch, WriteStalled
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.streams.commands import Append, Create, Fork
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.transport.interface import NullTransport
from tests.cluster.replica.harness import make_single_replica
from tests.support.event_loops import VirtualTimeLoop
from tests.support.http_stack import http_app

T = TypeVar("T")
WALL_START_MS = 1_750_000_000_000
"""2025-06-15T15:06:40Z."""
DoneCallback = Callable[[BaseException | None], None]


def simulate(main: Callable[[], Coroutine[Any, Any, T]]) -> T:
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

    def __init__(self, kv: "StallingKv", loop: asyncio.AbstractEventLoop) -> None:
        self._kv, self._loop = kv, loop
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
        self.hold, held, self._held = False, self._held, []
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
    """Return a driver without peers or tracing, unless ``overrides`` supplies them."""
    defaults: dict[str, Any] = {
        "limits": Limits(),
        "metrics": Metrics(),
        "transport": NullTransport(),
        "span_factory": None,
        "data_dir": "/somewhere",
        "on_fatal": lambda _: None,
    }
    return Driver(replica=replica, kv=kv, clock=clock, **defaults | overrides)


async def start_driver(driver: Driver) -> LocalStreamService:
    """Start a driver with the default limits and no policies, and return its stream service."""
    streams = LocalStreamService(
        driver.group, Limits(), policies=Policies({}), authenticator=None, validators=(), shards=SingleShardCalls()
    )
    await driver.start(streams.expiry)
    return streams


class World:
    """One node on a store, from the driver up to the HTTP application."""

    def __init__(self, kv: StallingKv, limits: Limits, clock: SimulatedClock, **overrides: Any) -> None:
        self.kv, self.limits, self.clock = kv, limits, clock
        self.metrics = Metrics(clock)
        self.fatal: list[BaseException] = []
        replica = make_single_replica(kv, Now(clock.monotonic_ms(), clock.wall_ms()))
        with patch.object(driver_module, "Disk", SimulatedDisk):
            self.driver = new_driver(
                replica, kv, clock, limits=limits, metrics=self.metrics, on_fatal=self.fatal.append, **overrides
            )
        self.disk: SimulatedDisk = self.driver._disk  # type: ignore[assignment]
        self.streams = LocalStreamService(
            self.driver.group,
            limits,
            policies=Policies({}),
            authenticator=None,
            validators=(),
            shards=SingleShardCalls(),
        )
        self.app = http_app(self.streams, limits, clock, self.metrics)

    def replace_streams(self, streams: LocalStreamService) -> None:
        """Switch the running node to a differently configured stream service."""
        self.streams = streams
        self.driver._ready_loop.start(streams.expiry)


async def start_node(
    kv: StallingKv | None = None, limits: Limits | None = None, origin_ms: int = 5_000, **overrides: Any
) -> World:
    """Return a serving node; ``overrides`` are arguments of its driver."""
    world = World(kv or StallingKv(), limits or Limits(), SimulatedClock(origin_ms), **overrides)
    await world.driver.start(world.streams.expiry)
    return world


def background_tasks(world: World) -> BackgroundTasks:
    """Return the node's background task runner, without feature tasks."""
    return BackgroundTasks(
        world.driver.group,
        world.streams,
        end_live_reads=world.app.live.end,
        tasks={"driver": world.driver.run_maintenance},
        leader_tasks={},
    )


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
