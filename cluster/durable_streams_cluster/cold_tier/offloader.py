"""The leader's task that moves old data to the bucket. With a bucket, it takes the place of the packer."""

from durable_streams_cluster.cold_tier.ownership import PrefixOwner
from durable_streams_cluster.cold_tier.uploader import BlockSource, Uploader
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.raft import DiskPressure
from durable_streams_cluster.service.packer import StreamSelector
from durable_streams_cluster.streams import offloading, packing

MAX_WAIT_S = 3600.0
"""Upper limit on the time for which an object that is not full waits for more blocks."""
MAX_BLOCKS_PER_TURN = 64
"""Number of consecutive blocks of one stream after which the other streams get their turn."""


class Offloader:
    """The feeder of the uploader. It adds the due blocks of a stream together, so that one request can read them."""

    def __init__(self, group: GroupHandle, owner: PrefixOwner, selector: StreamSelector, uploader: Uploader) -> None:
        self._group = group
        self._owner = owner
        self._selector = selector
        self._uploader = uploader

    async def run_round(self) -> None:
        """Offload successive batches of streams, until a batch has nothing to offload or has a failure."""
        await self._owner.check_url()  # Do not build objects that cannot be uploaded.
        has_progress = True
        while has_progress and self._group.is_writable_leader:
            paths = await self._selector.next_batch()
            results = []
            for path in paths:
                with self._group.supervisor.report_errors("offloader", path=path):
                    results.append(await self._offload(path))
                if not self._group.is_writable_leader:
                    return
            is_disk_low = self._group.disk_pressure > DiskPressure.NORMAL
            await self._uploader.flush(0 if is_disk_low else min(MAX_WAIT_S, self._selector.min_age_ms / 1000))
            # A failed upload discards the blocks of other streams too, and the next batch would only rebuild them.
            has_progress = any(results) and len(results) == len(paths)

    async def _offload(self, path: str) -> bool:
        for count in range(MAX_BLOCKS_PER_TURN):
            may_be_due = await self._selector.prefetch(path, self._uploader.next_start)
            if not (may_be_due and await self._uploader.add(self._collect(path))):
                return count > 0
        self._selector.unfinished.append(path)
        return True

    def _collect(self, path: str) -> BlockSource:
        view = self._group.view
        ref = view.find(path)  # A soft-deleted stream counts too, because forks may keep its data for years.
        meta = view.meta(ref) if ref is not None else None
        if ref is None or meta is None:
            return None
        start = self._uploader.next_start(ref, meta)
        if meta.tail - start < packing.MIN_PACK_BYTES or not self._selector.is_eligible(ref, meta):
            return None
        before_ms, is_active = self._selector.check_age(ref, meta)
        min_bytes = None if is_active else packing.MIN_PACK_BYTES
        block = yield from offloading.collect_block(view, ref, meta, start, before_ms, min_bytes=min_bytes)
        return None if block is None else (ref, block)
