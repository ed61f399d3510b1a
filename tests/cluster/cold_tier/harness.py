"""A node in virtual time with an in-memory bucket, whose cold tier runs only when a test calls it."""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from random import Random

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.cold_tier.ownership import Placement
from durable_streams_cluster.cold_tier.tier import READ_ONLY_TASKS, ColdTier
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.prefix_policies import parse_policies
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.routing.calls import SingleShardCalls
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.streams.metadata import StreamMeta
from durable_streams_cluster.streams.objects import BucketState, ColdExtent
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended
from tests.cluster.replica.harness import make_single_replica
from tests.support.virtual_time_node import (
    CONFIG,
    SimulatedClock,
    SimulatedDisk,
    StallingKv,
    append,
    create,
    new_driver,
)

AGE_S = 10
DELAY_S = 100
"""The deletion delay."""
BODY = b"token " * 100
HOME = Placement("n1:4439", "/data", (), (), ())


class MemoryBucket:
    """A ``Bucket`` that counts its requests, and that a test can make fail, hang or damage data."""

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.requests = Counter[str]()
        self.is_down = False
        self.responding = asyncio.Event()
        self.responding.set()
        self.damaged_puts = self.damaged_gets = 0
        """The number of the next requests whose content is damaged."""

    async def _begin(self, operation: str) -> None:
        self.requests[operation] += 1
        await self.responding.wait()
        await asyncio.sleep(0.01)
        if self.is_down:
            raise Unavailable("the bucket at secret-host is down")

    async def put(self, path: str, content: bytes) -> None:
        await self._begin("put")
        self.objects[path] = bytes(len(content)) if self.damaged_puts > 0 else content
        self.damaged_puts -= 1

    async def get(self, path: str, start: int, end: int) -> bytes:
        await self._begin("get")
        self.damaged_gets -= 1
        return bytes(end - start) if self.damaged_gets >= 0 else self.objects.get(path, b"")[start:end]

    async def list_paths(self, prefix: str) -> list[str]:
        await self._begin("list")
        return [path for path in self.objects if path.startswith(f"{prefix}/")]

    async def delete(self, path: str) -> None:
        await self._begin("delete")
        self.objects.pop(path, None)

    @property
    def data_paths(self) -> set[str]:
        """The paths of all objects except heartbeats."""
        return {path for path, content in self.objects.items() if content}


class ColdNode:
    """A sole member with the stream service and the cold tier."""

    def __init__(
        self,
        bucket: MemoryBucket,
        kv: StallingKv,
        *,
        placement: Placement = HOME,
        cluster: str = "c-1",
        url: str = "s3://bucket",
        prefixes: str = "",
        limits: Limits | None = None,
        seed: int = 0,
        delay_s: float = DELAY_S,
    ) -> None:
        self.bucket = bucket
        self.kv = kv
        self.placement = placement
        clock = SimulatedClock()
        limits = limits or Limits()
        policies = parse_policies(prefixes)
        replica = make_single_replica(kv, Now(clock.monotonic_ms(), clock.wall_ms()))
        self.driver = new_driver(replica, kv, clock, limits=limits, disk=SimulatedDisk(kv, asyncio.get_running_loop()))
        self.group, self.view = self.driver.group, self.driver.group.view
        self.streams = LocalStreamService(
            self.group,
            limits,
            policies=policies,
            authenticator=None,
            validators=(),
            shards=SingleShardCalls(),
            bucket=bucket,
        )
        self.tier = ColdTier(
            config=replace(
                CONFIG, bucket=url, pack_after_s=AGE_S, erase_within_s=4 * delay_s, policies=policies, limits=limits
            ),
            group=self.group,
            bucket=bucket,
            reader=self.streams.cold,
            cluster=cluster,
            placement=lambda: self.placement,
            rng=Random(seed),
        )

    @property
    def state(self) -> BucketState:
        return self.view.bucket_state()

    def meta(self, path: str) -> StreamMeta:
        ref = self.view.find(path)
        assert ref is not None
        meta = self.view.meta(ref)
        assert meta is not None
        return meta

    def extents(self, path: str) -> list[ColdExtent]:
        ref = self.view.find(path)
        assert ref is not None
        return list(self.view.extents(ref, 0))

    async def write(self, path: str, count: int = 10, body: Callable[[], bytes] = lambda: BODY) -> list[Offset]:
        """Create a stream if necessary, append to it, and return the offset after each append."""
        await self.streams.submit(create(path))
        outcomes = [await self.streams.submit(append(path, body())) for _ in range(count)]
        return [outcome.next_offset for outcome in outcomes if isinstance(outcome, Appended)]

    async def collect(self) -> None:
        """Let all data become due, and add it to the pending object."""
        await asyncio.sleep(AGE_S + 1)
        await self.tier.leader_tasks["offloader"]()

    async def offload(self) -> None:
        """Move all data to the bucket."""
        await self.collect()
        await self.tier.uploader.flush()

    async def sweep(self, count: int = 1) -> None:
        """Run sweeps at their normal interval. Four suffice to delete the garbage."""
        for _ in range(count):
            await asyncio.sleep(DELAY_S / 2)
            await self.tier.sweeper.sweep()

    async def run_tasks(self, seconds: int) -> None:
        """Call the tasks that also run on a read-only shard once per second, as the active leader does."""
        for _ in range(seconds):
            await asyncio.sleep(1)
            for name in READ_ONLY_TASKS:
                await self.tier.leader_tasks[name]()

    async def content(self, path: str, start: Offset | OffsetSentinel = OffsetSentinel.START) -> bytes:
        """Read a stream to its tail."""
        parts: list[bytes] = []
        while True:
            page = await self.streams.read(path, start)
            assert isinstance(page, Page), page
            parts += page.bodies
            if page.up_to_date:
                return b"".join(parts)
            start = page.next

    async def copy(self, **options: object) -> ColdNode:
        """Start a node with empty caches on a copy of this node's store, and with the same bucket."""
        kv = StallingKv()
        batch = WriteBatch()
        for family in ColumnFamily:
            for key, value in self.kv.scan(family, b"", b"\xff"):
                batch.put(family, key, value)
        kv.write(batch)
        return await start_cold_node(**{"bucket": self.bucket, "kv": kv, "seed": 1, **options})


async def start_cold_node(
    bucket: MemoryBucket | None = None, kv: StallingKv | None = None, **options: object
) -> ColdNode:
    """Return a serving node. ``options`` are arguments of ``ColdNode``."""
    node = ColdNode(bucket or MemoryBucket(), kv or StallingKv(), **options)  # type: ignore[arg-type]
    await node.driver.start(node.streams.leader_hooks)
    return node
