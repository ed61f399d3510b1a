"""Retention of wake streams.

The leader of a wake stream's shard discards the oldest events once the stream exceeds its limit. No work is lost,
because an unclaimed wake is announced again. Any other message stops the trim: naming a stream as a wake stream does
not require the right to delete its data.
"""

from collections.abc import Collection

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.api.page_budget import release_page
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.subscriptions import schemas
from durable_streams_cluster.features.subscriptions.index import SubscriptionIndex
from durable_streams_cluster.features.subscriptions.pacer import Pacer
from durable_streams_cluster.service.compaction_queue import CompactionQueue
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.streams.commands import Trim
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef

TRIM_TASK = "wake-stream-trim"
MAX_WAKE_STREAM_BYTES = 256 * KIB
QUOTA_DIVISOR = 4
"""A wake stream is also limited to this part of its owner's storage quota, because other owners cause its events."""


class WakeStreamTrimmer:
    """Background task that trims this shard's wake streams while this node is the leader."""

    def __init__(
        self,
        group: GroupHandle,
        streams: LocalStreamService,
        index: SubscriptionIndex,
        authenticator: Authenticator | None,
        pacer: Pacer,
    ) -> None:
        self._group = group
        self._streams = streams
        self._index = index
        self._authenticator = authenticator
        self._pacer = pacer
        self.queue = CompactionQueue(TRIM_TASK, group, self._trim)
        group.notifier.subscribe(self._on_changes)

    def _on_changes(self, paths: Collection[str], _: object) -> None:
        if not self._index.wake_streams or not self._group.is_writable_leader:
            return
        for path in paths:
            if path in self._index.wake_streams:
                self.queue.add(path)

    def _find_limit(self, owner: str | None) -> int:
        """Return the size in bytes above which a wake stream of ``owner`` is trimmed."""
        if self._authenticator is None or owner is None:
            return MAX_WAKE_STREAM_BYTES
        quota_bytes = self._authenticator.limits_for(owner).stored_bytes
        if quota_bytes is None:
            return MAX_WAKE_STREAM_BYTES
        return min(MAX_WAKE_STREAM_BYTES, quota_bytes // QUOTA_DIVISOR)

    async def _trim(self, path: str, ref: StreamRef, meta: StreamMeta) -> None:
        """Discard about half of the limit, if the stream exceeds the limit and starts with wake events."""
        limit_bytes = self._find_limit(meta.owner)
        if meta.tail - meta.head <= limit_bytes or not self._group.is_writable_leader:
            return
        page = await self._streams.read(path, OffsetSentinel.START, max(1, limit_bytes // 2), linearizable=False)
        release_page()  # The page is decoded at once, and the task runs for long.
        if not isinstance(page, Page):
            return
        end = page.next
        size_bytes = page.size
        # Keep the newest event, which the workers may not have read yet.
        if not page.up_to_date and all(map(schemas.is_wake_event, page.bodies)):
            await self._streams.submit(Trim(path, None, end.position, end.generation, max_stream_id=ref.id))
            if end.position > meta.head:
                self.queue.add(path)
        await self._pacer.acquire(TRIM_TASK, min(size_bytes, limit_bytes) // KIB)
