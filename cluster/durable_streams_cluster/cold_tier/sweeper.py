"""The sweep, which rewrites the blocks that must move and deletes garbage (docs/design/cold-tier.md#the-sweep).

Only the newest object can gain references. An older object without a live block therefore stays garbage, however stale
the view is in which the sweep finds that.
"""

import asyncio
import logging
from typing import NamedTuple

from durable_streams_cluster.cold_tier.losses import LossMonitor
from durable_streams_cluster.cold_tier.ownership import DELETING_FILE, PrefixOwner
from durable_streams_cluster.cold_tier.rows import find_live_extents, scan_rows
from durable_streams_cluster.cold_tier.uploader import BlockSource, Uploader, parse_object_number
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.cold_reader import ColdReader, group_nearby
from durable_streams_cluster.service.packer import Pacer
from durable_streams_cluster.storage.bucket import Bucket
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


class _Garbage(NamedTuple):
    """The objects that a sweep may delete, and the numbers of the rows that it may forget."""

    rows: list[ObjectRow]
    forgotten: list[int]
    is_announced: bool
    """Whether the prefix has the file ``DELETING_FILE``."""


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
        losses: LossMonitor,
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
        self._losses = losses
        self._pacer = pacer
        self._deletion_delay_ms = round(1000 * deletion_delay_s)
        self.interval_s = deletion_delay_s / 2
        self._retry_at_s = 0.0
        self._check_at_s = 0.0
        self.is_failing = False
        """Whether the last attempt of ``sweep_if_due`` has failed."""

    @property
    def age_s(self) -> float:
        """The time since the start of the last complete sweep."""
        # A sweep that ran while the clock was far ahead must not postpone the next one.
        return abs(self._group.wall_ms() - self._view.bucket_state().swept_wall_ms) / 1000

    def request_check(self) -> None:
        """Look for missing objects soon, without waiting for the next sweep."""
        self._check_at_s = 0.0

    async def sweep_if_due(self) -> None:
        """Run a sweep if one is due. Otherwise, add a heartbeat and look for missing objects if that is due.

        The latter replaces the sweep on a read-only shard. It also runs on a new leader, whose predecessor may have
        promised a heartbeat after a shorter interval.
        """
        loop = asyncio.get_running_loop()
        if loop.time() < self._retry_at_s:
            return
        if self._view.group_state().is_recovering:
            return  # The shard would reject the sweep's commands. That rejection is not a bucket failure.
        is_writable = self._group.is_writable_leader
        try:
            if is_writable and (self.age_s >= self.interval_s or self._losses.needs_sweep or self.is_failing):
                await self.sweep()
            elif loop.time() >= self._check_at_s or self.is_failing:
                await self._check()
        except Exception:
            was_interrupted = not self._group.is_active_leader or is_writable != self._group.is_writable_leader
            self.is_failing = not was_interrupted
            self._retry_at_s = loop.time() + min(MAX_RETRY_DELAY_S, self.interval_s)
            raise
        self.is_failing = False

    async def sweep(self) -> None:
        """Rewrite cut blocks and those of sparse, lost and inherited objects. Then remove the garbage.

        Raises:
            ClusterError: The sweep is incomplete. An object that cannot be downloaded does not affect the others.
        """
        started_wall_ms = self._group.wall_ms()
        self._losses.needs_sweep = False
        newest = await self._add_heartbeat()  # This may claim a new prefix.
        was_inheriting = self._view.bucket_state().inherited_objects > 0
        prefix = self._view.bucket_state().claim.prefix
        candidates = []
        is_complete = True
        has_moved_blocks = False
        cut: list[ColdExtent] = []
        async for row in scan_rows(self._view, newest):
            if row.retired_ms is None:
                live = await self._find_live_extents(row)
                must_move = row.is_lost or row.prefix != prefix or 2 * sum(extent.size for extent in live) < row.size
                moving = [extent for extent in live if must_move or extent.is_cut]
                is_complete &= await self._rewrite(moving)
                has_moved_blocks |= bool(moving)
                cut += (extent for extent in moving if extent.is_cut)
                if len(moving) == len(live):
                    candidates.append(row)
        if has_moved_blocks:
            await self._uploader.flush()
        for row in candidates:
            if not await self._find_live_extents(row):
                await self._group.propose(RetireObject(row.number))
        if await self._find_unrewritten(cut) is None:
            await self._group.propose(FinishSweep(rewritten_wall_ms=started_wall_ms))
        await self._losses.mark_missing()
        has_prefix = await self._delete_garbage()
        if not is_complete:
            raise Unavailable("cannot finish the sweep: some objects cannot be downloaded")
        if has_prefix:
            await self._group.propose(FinishSweep(started_wall_ms=started_wall_ms))
        if was_inheriting and not self._view.bucket_state().inherited_objects:
            log.info("this shard no longer needs any other bucket prefix", extra={"fields": {"prefix": prefix}})

    async def finish_purge(self) -> None:
        """Rewrite all cut blocks if a purge has been requested. Without cut blocks, this does not need the bucket."""
        purge = self._view.group_state().last_purge
        state = self._view.bucket_state()
        if purge <= state.rewritten_purge:
            return
        started_wall_ms = self._group.wall_ms()
        cut: list[ColdExtent] = []
        async for row in scan_rows(self._view):  # A sweep can move a cut block to an object that is added meanwhile.
            extents = [extent for extent in await self._find_live_extents(row) if extent.is_cut]
            await self._rewrite(extents)
            cut += extents
        if cut:
            await self._uploader.flush()
        if (old := await self._find_unrewritten(cut)) is not None:
            await asyncio.sleep(PURGE_RETRY_DELAY_S)
            raise Unavailable(f"cannot finish the purge: a block of object {old.object_number} was not rewritten")
        await self._group.propose(FinishSweep(purge=purge, rewritten_wall_ms=started_wall_ms))

    async def _find_unrewritten(self, cut: list[ColdExtent]) -> ColdExtent | None:
        """Return one of the given cut extents whose deleted bytes can still be decrypted, if there is one."""
        for old in cut:
            current = offloading.find_extents(self._view, BlockId(old.block.ref, old.start, old.end))
            if any(extent.block.start < old.start or old.end < extent.block.end for extent in current):
                return old
            await asyncio.sleep(0)
        return None

    async def _check(self) -> None:
        """Look for missing objects. First add a heartbeat, unless all objects are inherited, which no copy deletes."""
        await self._owner.confirm()
        state = self._view.bucket_state()
        if state.live_objects > state.inherited_objects or self._group.is_writable_leader:
            await self._add_heartbeat()
        else:
            self._check_at_s = asyncio.get_running_loop().time() + self.interval_s
        await self._losses.mark_missing()

    async def _add_heartbeat(self) -> int:
        started_s = asyncio.get_running_loop().time()
        number = await self._uploader.add_heartbeat(self._deletion_delay_ms)
        self._check_at_s = started_s + self.interval_s
        return number

    async def _find_live_extents(self, row: ObjectRow) -> list[ColdExtent]:
        return await find_live_extents(self._group, self._pacer, row)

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
                    await self._reader.report_lost(extent)
                else:
                    await self._uploader.add(_decode_live_part(extent, block))
        return True

    async def _delete_garbage(self) -> bool:
        """Delete the objects whose delay has passed. Return False if the prefix is replaced meanwhile."""
        prefix = await self._owner.confirm()
        garbage = await self._find_garbage(prefix)
        if garbage is not None and any(row.is_used for row in garbage.rows):
            await self._bucket.put(f"{prefix}/{DELETING_FILE}", b"")
            garbage = await self._find_garbage(prefix)  # A restore may have begun since the first listing.
        if garbage is None:
            return False
        for row in garbage.rows:
            await self._bucket.delete(row.path)
        if garbage.is_announced:
            await self._bucket.delete(f"{prefix}/{DELETING_FILE}")
        for number in garbage.forgotten:
            await self._group.propose(ForgetObject(number))
        return True

    async def _find_garbage(self, prefix: str) -> _Garbage | None:
        """List the prefix, and return its garbage, or None if the shard no longer claims it.

        If another cluster uses the prefix, claim a new one.
        """
        unknown = set(await self._bucket.list_paths(prefix))
        await self._group.read_barrier()  # Every listed object of this cluster now has a row.
        if self._view.bucket_state().claim.prefix != prefix:
            return None
        now_ms = self._group.cluster_time_ms()
        garbage = []
        forgotten = []
        forget_delay_ms = max(MIN_FORGET_DELAY_MS, FORGET_DELAY_FACTOR * self._deletion_delay_ms)
        async for row in scan_rows(self._view):
            age_ms = now_ms - row.retired_ms if row.retired_ms is not None else -1
            if row.path in unknown and age_ms >= self._deletion_delay_ms and now_ms >= row.keep_until_ms:
                garbage.append(row)
            elif row.path not in unknown and age_ms >= forget_delay_ms:
                forgotten.append(row.number)
            unknown.discard(row.path)
        if foreign := min(filter(parse_object_number, unknown), default=None):
            await self._owner.replace_prefix(f"a copy of this cluster wrote {foreign}")
            return None
        return _Garbage(garbage, forgotten, is_announced=f"{prefix}/{DELETING_FILE}" in unknown)


def _decode_live_part(extent: ColdExtent, encoded: bytes) -> BlockSource:
    block = decode_block(encoded)
    yield
    return extent.block.ref, block.between(extent.start, extent.end) if extent.is_cut else block
