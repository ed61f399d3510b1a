"""The sweep, which rewrites the blocks that must move and deletes garbage (docs/design/cold-tier.md#the-sweep).

Only the newest object can gain references. An older object without a live block therefore stays garbage, however stale
the view is in which the sweep finds that.
"""

import asyncio
import logging
import math
from collections.abc import AsyncIterator
from itertools import islice

from durable_streams_cluster.cold_tier.ownership import PrefixOwner
from durable_streams_cluster.cold_tier.uploader import BlockSource, Uploader, parse_object_number
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.cold_reader import ColdReader, group_nearby
from durable_streams_cluster.service.packer import Pacer
from durable_streams_cluster.storage.bucket import Bucket
from durable_streams_cluster.storage.prefetch import plan_meta_and_range
from durable_streams_cluster.streams import offloading
from durable_streams_cluster.streams.blocks import decode_block
from durable_streams_cluster.streams.commands import FinishSweep, ForgetObject, RetireObject
from durable_streams_cluster.streams.objects import BlockId, ColdExtent, ObjectRow

log = logging.getLogger(__name__)

MAX_RETRY_DELAY_S = 60.0
"""Upper limit on the pause after a sweep has failed."""
PURGE_RETRY_DELAY_S = 5.0
MIN_FORGET_DELAY_MS = 3_600_000
FORGET_DELAY_FACTOR = 30
"""A retired row is kept for this many deletion delays, so that a delayed upload is not mistaken for that of a copy."""
_SLICE_ITEMS = 32


class Sweeper:
    """The leader's tasks that maintain the objects."""

    def __init__(
        self,
        *,
        group: GroupHandle,
        bucket: Bucket,
        owner: PrefixOwner,
        uploader: Uploader,
        reader: ColdReader,
        pacer: Pacer,
        deletion_delay_s: float,
    ) -> None:
        """Create the sweeper. It deletes a retired object after ``deletion_delay_s``, and sweeps twice in that time."""
        self._group = group
        self._view = group.view
        self._bucket = bucket
        self._owner = owner
        self._uploader = uploader
        self._reader = reader
        self._pacer = pacer
        self._deletion_delay_ms = round(1000 * deletion_delay_s)
        self.interval_s = deletion_delay_s / 2
        self._retry_at_s = 0.0

    @property
    def age_s(self) -> float:
        """The time since the start of the last complete sweep."""
        # A sweep that ran while the clock was far ahead must not postpone the next one.
        return abs(self._group.wall_ms() - self._view.bucket_state().swept_wall_ms) / 1000

    async def sweep_if_due(self) -> None:
        """Run a sweep if the last one is older than the interval."""
        loop = asyncio.get_running_loop()
        if self.age_s >= self.interval_s and loop.time() >= self._retry_at_s:
            try:
                await self.sweep()
            except Exception:
                self._retry_at_s = loop.time() + min(MAX_RETRY_DELAY_S, self.interval_s)
                raise

    async def sweep(self) -> None:
        """Rewrite cut blocks and those of sparse, damaged and inherited objects. Then remove the garbage.

        Raises:
            ClusterError: The sweep is incomplete. An object that cannot be downloaded does not affect the others.
        """
        started_wall_ms = self._group.wall_ms()
        newest = await self._uploader.add_heartbeat()  # This may claim a new prefix.
        was_inheriting = self._view.bucket_state().inherited_objects > 0
        prefix, candidates = self._view.bucket_state().claim.prefix, []
        is_complete = True
        async for row in self._scan_rows(newest):
            if row.retired_ms is None:
                live = await self._find_live_extents(row)
                must_move = row.is_damaged or row.prefix != prefix or 2 * sum(extent.size for extent in live) < row.size
                moving = [extent for extent in live if must_move or extent.is_cut]
                is_complete &= await self._rewrite(moving)
                if len(moving) == len(live):
                    candidates.append(row)
        await self._uploader.flush()
        for row in candidates:
            if not await self._find_live_extents(row):
                await self._group.propose(RetireObject(row.number))
        has_prefix = await self._delete_garbage()
        if not is_complete:
            raise Unavailable("cannot finish the sweep: some objects cannot be downloaded")
        if has_prefix:
            await self._group.propose(FinishSweep(started_wall_ms=started_wall_ms))
        if was_inheriting and not self._view.bucket_state().inherited_objects:
            log.info("this shard no longer needs any other bucket prefix", extra={"fields": {"prefix": prefix}})

    async def finish_purge(self) -> None:
        """Rewrite all cut blocks if a purge has been requested. Without cut blocks, this does not need the bucket."""
        purge, state = self._view.group_state().last_purge, self._view.bucket_state()
        if purge <= state.rewritten_purge:
            return
        cut: list[ColdExtent] = []
        async for row in self._scan_rows():  # A sweep can move a cut block to an object that is added meanwhile.
            extents = [extent for extent in await self._find_live_extents(row) if extent.is_cut]
            await self._rewrite(extents)
            cut += extents
        if cut:
            await self._uploader.flush()
        for old in cut:
            current = offloading.find_extents(self._view, BlockId(old.block.ref, old.start, old.end))
            if any(extent.block.start < old.start or old.end < extent.block.end for extent in current):
                await asyncio.sleep(PURGE_RETRY_DELAY_S)
                raise Unavailable(f"cannot finish the purge: a block of object {old.object_number} was not rewritten")
            await asyncio.sleep(0)
        await self._group.propose(FinishSweep(purge=purge))

    async def _scan_rows(self, before: float = math.inf) -> AsyncIterator[ObjectRow]:
        """Yield the rows whose numbers are below ``before``. No iterator of the store stays open meanwhile."""
        number = 0
        while rows := [row for row in islice(self._view.object_rows(number), _SLICE_ITEMS) if row.number < before]:
            for row in rows:
                yield row
            number = rows[-1].number + 1
            await asyncio.sleep(0)

    async def _find_live_extents(self, row: ObjectRow) -> list[ColdExtent]:
        live: list[ColdExtent] = []
        blocks = self._view.object_blocks(row.number)
        for first in range(0, len(blocks), _SLICE_ITEMS):
            batch = blocks[first : first + _SLICE_ITEMS]
            started_ns = self._group.metrics.monotonic_ns()
            plans = (plan_meta_and_range(self._view, block.ref, block.start, block.end) for block in batch)
            await self._group.prefetcher.load_all(plans)
            for block in batch:
                extents = offloading.find_extents(self._view, block)
                live += (extent for extent in extents if extent.object_number == row.number and extent.block == block)
            # The wait for the disk counts too, so that a sweep leaves most of the disk's capacity to clients.
            await self._pacer.charge((self._group.metrics.monotonic_ns() - started_ns) / 1e9)
        return live

    async def _rewrite(self, extents: list[ColdExtent]) -> bool:
        """Add the live part of each block that is not lost to the pending object. Return False if a download fails."""
        for nearby in group_nearby(extents):
            try:
                blocks = await self._reader.download(nearby)
                if None in blocks:  # The damage may have occurred in transit.
                    retried = await self._reader.download(nearby)
                    blocks = [first or second for first, second in zip(blocks, retried, strict=True)]
            except Unavailable as error:
                self._group.supervisor.report("bucket-download", error)
                return False
            for extent, block in zip(nearby, blocks, strict=True):
                if block is None:
                    self._reader.report_lost(extent)
                else:
                    await self._uploader.add(_decode_live_part(extent, block))
        return True

    async def _delete_garbage(self) -> bool:
        """Delete the objects whose delay has passed. Return False if another cluster turns out to use the prefix."""
        prefix = await self._owner.confirm()
        unknown = set(await self._bucket.list_paths(prefix))
        await self._group.read_barrier()  # Every listed object of this cluster now has a row.
        now_ms, garbage, forgotten = self._group.cluster_time_ms(), [], []
        forget_delay_ms = max(MIN_FORGET_DELAY_MS, FORGET_DELAY_FACTOR * self._deletion_delay_ms)
        async for row in self._scan_rows():
            age_ms = now_ms - row.retired_ms if row.retired_ms is not None else -1
            if row.path in unknown and age_ms >= self._deletion_delay_ms:
                garbage.append(row.path)
            elif row.path not in unknown and age_ms >= forget_delay_ms:
                forgotten.append(row.number)
            unknown.discard(row.path)
        if foreign := min(filter(parse_object_number, unknown), default=None):
            await self._owner.replace_prefix(f"a copy of this cluster wrote {foreign}")
            return False
        for path in garbage:
            await self._bucket.delete(path)
        for number in forgotten:
            await self._group.propose(ForgetObject(number))
        return True


def _decode_live_part(extent: ColdExtent, encoded: bytes) -> BlockSource:
    block = decode_block(encoded)
    yield
    return extent.block.ref, block.between(extent.start, extent.end) if extent.is_cut else block
