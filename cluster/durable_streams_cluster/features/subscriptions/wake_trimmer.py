"""Removal of old events from wake streams.

The leader of a wake stream's shard discards the oldest events once they exceed a limit. No work is lost, because an
unclaimed wake is announced again. Other messages are kept, because naming a stream as a wake stream does not require
the right to delete its data. A stream that has such messages is therefore compacted instead of trimmed.
"""

from collections.abc import AsyncIterator, Collection
from functools import partial

from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.subscriptions import schemas
from durable_streams_cluster.features.subscriptions.pacer import Pacer
from durable_streams_cluster.replica.notifier import AppendedRecords
from durable_streams_cluster.service.cold_reader import ColdReader
from durable_streams_cluster.service.compaction_queue import CompactionQueue, data_bytes_before
from durable_streams_cluster.service.prefix_rewriter import PrefixRewriter
from durable_streams_cluster.service.scan import read_unchanged, scan_appends
from durable_streams_cluster.storage.stream_reader import WholeExtentView
from durable_streams_cluster.streams import read, retention, seek, usage
from durable_streams_cluster.streams.commands import CompactedRecord, Trim
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef

TRIM_TASK = "wake-stream-trim"
MAX_EVENT_BYTES = 256 * KIB
"""The size of a stream's wake events above which the oldest are discarded. The newest half is kept."""


def _find_limit(meta: StreamMeta) -> int:
    """Return ``MAX_EVENT_BYTES``, or less if the events would otherwise reach the stream's own size limit."""
    return min(MAX_EVENT_BYTES, retention.size_limit(meta) // 4)


def _is_due(meta: StreamMeta) -> bool:
    if meta.wake_events is None or meta.wake_events.end < meta.tail:
        return False
    if meta.parent is not None and meta.head < meta.own_start:
        return False  # Inherited data can be neither discarded nor rewritten.
    other_bytes = usage.charged_data_bytes(meta)
    event_bytes = data_bytes_before(meta, meta.tail) - other_bytes
    # A compaction copies the other messages, so it waits for at least as many bytes of events.
    return event_bytes > max(_find_limit(meta), other_bytes)


class WakeStreamTrimmer:
    """Background task that bounds this shard's wake streams while this node is the leader."""

    def __init__(self, group: GroupHandle, cold: ColdReader, pacer: Pacer) -> None:
        self._group = group
        self._view = group.view
        self._cold = cold
        self._pacer = pacer
        self.queue = CompactionQueue(TRIM_TASK, group, self._discard_events)
        group.notifier.subscribe(self._on_changes)

    def _on_changes(self, _paths: Collection[str], appended: AppendedRecords) -> None:
        if not self._group.is_writable_leader:
            return
        for ref, records in appended.items():
            # This runs for every append, so it reads the metadata only if the data looks like an event.
            if records and records[-1].body.startswith(schemas.WAKE_EVENT_PREFIX):
                meta = self._view.meta(ref)
                if meta is not None and _is_due(meta):
                    self.queue.add(meta.path)

    async def _discard_events(self, path: str, ref: StreamRef, meta: StreamMeta) -> None:
        if not (_is_due(meta) and self._group.is_writable_leader):
            return
        can_compact = not meta.forks and meta.parent is None
        upto = meta.head
        messages: list[tuple[int, bytes]] = []
        keep_from = meta.tail - _find_limit(meta) // 2 - 1
        async for end, body in scan_appends(self._group, ref, meta, meta.head, keep_from, self._cold):
            await self._pacer.acquire(TRIM_TASK)
            if not schemas.is_wake_event(body):
                if not can_compact:
                    break
                messages.append((end, body))
            upto = end
        if upto <= max(meta.head, meta.own_start):
            return
        if messages:
            await self._compact(ref, meta, messages, upto)
        else:
            await self._group.propose(Trim(path, ref.id, upto))

    async def _compact(self, ref: StreamRef, meta: StreamMeta, messages: list[tuple[int, bytes]], upto: int) -> None:
        """Replace the data before ``upto`` with ``messages``, which keep their end positions and their times."""
        view = self._view

        def find_wall_ms(end: int) -> int:
            _, record = seek.find_record_after(view, read.segments(view, ref, meta), end - 1)
            return record.wall_ms

        async def records() -> AsyncIterator[CompactedRecord]:
            for end, body in messages:
                await self._pacer.acquire(TRIM_TASK)
                wall_ms = await read_unchanged(view, self._cold, ref, meta, partial(find_wall_ms, end))
                yield CompactedRecord(end, body, wall_ms)

        last_end, _ = messages[-1]
        find_stored_ms = partial(retention.append_time_ms, WholeExtentView(view), ref, meta, last_end)
        stored_ms = await read_unchanged(view, self._cold, ref, meta, find_stored_ms)
        await PrefixRewriter(self._group).rewrite(meta.path, ref, meta, records(), upto, stored_ms)
