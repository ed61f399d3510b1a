"""The detection of lost objects, and of their return (docs/design/cold-tier.md#lost-objects).

The marks are replicated, so that every member reports the same objects, also after a restart.
"""

import asyncio
import hashlib
import logging
from collections.abc import AsyncIterator

from durable_streams_cluster.cold_tier.rows import find_live_extents, scan_rows, select_live_extents
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.cold_reader import ColdReader
from durable_streams_cluster.service.packer import Pacer
from durable_streams_cluster.storage.bucket import Bucket, decrypt_block
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.commands import MarkObject
from durable_streams_cluster.streams.objects import ColdExtent, ObjectRow

log = logging.getLogger(__name__)

MIN_RECHECK_PAUSE_S = 2.0
RECHECK_PAUSE_FACTOR = 10
"""The pause between two checks of the lost objects, as a multiple of the duration of the first."""


async def find_missing_objects(view: StreamReader, bucket: Bucket) -> AsyncIterator[ObjectRow]:
    """Yield the live objects that the bucket lacks, except those that are marked as lost. Raises Unavailable."""
    listings: dict[str, set[str]] = {}
    async for row in scan_rows(view):
        if not row.is_live or row.is_lost:
            continue
        if row.prefix not in listings:
            listings[row.prefix] = set(await bucket.list_paths(row.prefix))
        # The object may have been uploaded after the listing.
        if row.path not in listings[row.prefix] and not await bucket.get(row.path, 0, 1):
            yield row


class LossMonitor:
    """The keeper of the marks on lost objects.

    Attributes:
        needs_sweep: Whether a sweep should run early, because it may move blocks out of a lost object or retire it.
    """

    def __init__(self, group: GroupHandle, bucket: Bucket, reader: ColdReader, pacer: Pacer) -> None:
        self._group = group
        self._view = group.view
        self._bucket = bucket
        self._reader = reader
        self._pacer = pacer
        self._unreadable: dict[int, ColdExtent] = {}
        """One unreadable block of each lost object, by its number. Polling that is cheaper than a whole download."""
        self._recheck_at_s = 0.0
        self.needs_sweep = False

    async def mark_missing(self) -> None:
        """Mark the live objects that the bucket lacks. Any member may call this. Raises ClusterError."""
        async for row in find_missing_objects(self._view, self._bucket):
            await self._group.propose(MarkObject(row.number))
            marked = self._view.object_row(row.number)
            if marked is not None and marked.is_lost:  # Otherwise, the object was retired in the meantime.
                log.error("object is missing from the bucket", extra={"fields": {"object": row.path}})

    async def recheck_if_due(self) -> None:
        """Remove the mark from each lost object that is intact again. Raises ClusterError."""
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        if not self._view.bucket_state().lost_objects:
            self._unreadable.clear()
        elif started_s >= self._recheck_at_s:
            async for row in scan_rows(self._view):
                if row.is_lost and not await self._is_unchanged(row):
                    await self._recheck(row)
            pause_s = max(MIN_RECHECK_PAUSE_S, RECHECK_PAUSE_FACTOR * (loop.time() - started_s))
            self._recheck_at_s = loop.time() + pause_s

    async def _is_unchanged(self, row: ObjectRow) -> bool:
        """Return whether the block that was unreadable at the last check is still needed and still unreadable."""
        extent = self._unreadable.get(row.number)
        if extent is None or not any(select_live_extents(self._view, row, [extent.block])):
            return False
        return await self._reader.download([extent]) == [None]

    async def _recheck(self, row: ObjectRow) -> None:
        self._unreadable.pop(row.number, None)
        content = await self._bucket.get(row.path, 0, row.size)
        if hashlib.sha256(content).digest() == row.sha256:
            await self._group.propose(MarkObject(row.number, is_lost=False))
            log.info("lost object is intact again", extra={"fields": {"object": row.path}})
            return
        self.needs_sweep = True
        for extent in await find_live_extents(self._group, self._pacer, row):
            if decrypt_block(extent, content) is None:
                self._unreadable[row.number] = extent
                return
