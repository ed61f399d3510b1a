"""Compaction of state streams (Durable State) that have the ``compact-state`` policy.

The leader yields frequently to other work while it compacts a stream. It first indexes the uncompacted events
that are at least a minute old, as far as the index fits in memory. It then rewrites the prefix of the stream up to that
point without the superseded events (``streams.compaction``).

A stream is compacted when its new data is at least as large as its compacted prefix, so each event is rewritten about
twice on average.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import AsyncIterator
from functools import partial

from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.config.prefix_policies import Policies
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.state.superseded import SupersededIndex
from durable_streams_cluster.service.cold_reader import ColdReader
from durable_streams_cluster.service.compaction_queue import CompactionQueue
from durable_streams_cluster.service.prefix_rewriter import PrefixRewriter
from durable_streams_cluster.service.scan import (
    PAUSE_S,
    OperationAborted,
    StreamScanner,
    is_stored_data_unchanged,
    read_unchanged,
    run_slices,
    scan_appends,
)
from durable_streams_cluster.storage.stream_reader import StreamReader, WholeExtentView
from durable_streams_cluster.streams import compaction, read, retention, seek
from durable_streams_cluster.streams.commands import CompactedRecord
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.view import RecordTime

MIN_EVENT_AGE_MS = 60_000
"""Minimum age of an event before it is compacted, so that a client that waits for its own write still sees it."""
MAX_INDEX_BYTES = 32 * MIB
"""Memory budget for the index of one compaction. It holds on the order of 100,000 rows."""
MAX_DEFERRED_STREAMS = 10_000
YIELD_EVERY = 50
"""Number of streams to check before yielding to the event loop."""

log = logging.getLogger(__name__)


def _is_compactable(meta: StreamMeta) -> bool:
    """Return whether a stream is eligible: it holds JSON data, is not a fork and has no forks."""
    return meta.is_json and not meta.forks and meta.parent is None and meta.head < meta.tail


def _uncompacted_bytes(meta: StreamMeta, upto: int) -> int:
    """Return the number of bytes before position ``upto`` that have not been compacted yet."""
    return upto - max(meta.head, meta.own_start)


def _compacted_bytes(meta: StreamMeta) -> int:
    """Return the size of the prefix that the previous compaction produced."""
    return meta.compacted_prefix.size if meta.compacted_prefix is not None else 0


class _PrefixBuilder:
    """Computation of the compacted prefix of one stream."""

    def __init__(self, view: StreamReader, cold: ColdReader, ref: StreamRef, meta: StreamMeta) -> None:
        self._view, self._cold, self._ref, self._meta = view, cold, ref, meta
        self._uncompacted_start = max(meta.head, meta.own_start)
        """Byte position at which the uncompacted data starts."""
        self._index = SupersededIndex()
        self._can_move_records = True
        """Whether the records of the current pass can safely move to later positions.

        A reader between the old and the new position of a record reads it twice. That is harmless for change events,
        but not for other messages.
        """

    async def build_index(self, upto: int) -> int:
        """Index the uncompacted events up to byte position ``upto``. Return the position reached within the budget."""
        async for end, body in scan_appends(
            self._view, self._ref, self._meta, self._uncompacted_start, upto, self._cold
        ):
            for _ in self._index.add(body):
                await asyncio.sleep(PAUSE_S)
            if self._index.size_bytes >= MAX_INDEX_BYTES:
                return end
        return upto

    async def choose_head(self, expired_upto: int, upto: int) -> int:
        """Decide whether the deletions before byte position ``expired_upto`` can be dropped.

        Returns:
            The value for ``Compact.head``: ``expired_upto`` if deletions are dropped and the stream now starts there, 0
            if they must be kept, or -1 if there are none.
        """
        if not expired_upto:
            return 0
        async for record in self.surviving_records(expired_upto, upto):
            if record.end > upto or not self._can_move_records:
                return 0
        return expired_upto if self._index.has_dropped_deletion else -1

    async def surviving_records(self, head: int, upto: int) -> AsyncIterator[CompactedRecord]:
        """Yield the surviving messages of each append up to byte position ``upto``.

        If ``head`` is not 0, deletions before it are dropped and the surviving records are placed after it.
        """
        self._index.start_pass(head)
        self._can_move_records = True
        new_end = head
        record: RecordTime | None = None
        async for end, body in scan_appends(self._view, self._ref, self._meta, self._meta.head, upto, self._cold):
            surviving: bytes | None = None
            for surviving in self._index.filter_append(end, body, is_indexed=end > self._uncompacted_start):
                if surviving is None:
                    await asyncio.sleep(PAUSE_S)
            if surviving:
                new_end = max(end, new_end + len(surviving))
                self._can_move_records = self._can_move_records and (new_end == end or not self._index.has_non_event)
                if record is None or record.end < end:  # The appends of one record have the same time.
                    record = await self._find_record(end)
                yield CompactedRecord(new_end, surviving, record.wall_ms)

    async def _find_record(self, end: int) -> RecordTime:
        """Return the record that holds the append which ends at byte position ``end``."""
        view, ref, meta = self._view, self._ref, self._meta

        def find() -> RecordTime:
            return seek.find_record_after(view, read.segments(view, ref, meta), end - 1)[1]

        return await read_unchanged(view, self._cold, ref, meta, find)


class StateCompactor:
    """Leader task that compacts state streams."""

    def __init__(self, group: GroupHandle, policies: Policies, cold: ColdReader) -> None:
        self._group = group
        self._cold = cold
        self._policies = policies
        self._view = self._group.view
        self._rewriter = PrefixRewriter(group)
        self._scanner = StreamScanner(self._view, policies.compaction_prefixes)
        self._min_tails: OrderedDict[StreamRef, int] = OrderedDict()
        """Streams to skip until their tail reaches a position, in bytes."""
        self.queue = CompactionQueue("state-compaction", group, self._compact_if_due)

    async def scan(self) -> None:
        """Check the next batch of streams and queue those that are due."""
        for count, path in enumerate(self._scanner.next_batch(), 1):
            ref = self._view.find(path)
            meta = self._view.meta(ref) if ref is not None else None
            if ref is not None and meta is not None and (meta.draft is not None or self._is_due(path, ref, meta)):
                self.queue.add(path)
            if count % YIELD_EVERY == 0:
                await asyncio.sleep(0)

    def _min_bytes(self, path: str, meta: StreamMeta) -> int:
        """Return the amount of uncompacted data that triggers a compaction."""
        return max(self._policies.for_path(path).compact_state or 0, _compacted_bytes(meta))

    def _is_due(self, path: str, ref: StreamRef, meta: StreamMeta) -> bool:
        return (
            self._policies.for_path(path).compact_state is not None
            and _is_compactable(meta)
            and meta.tail >= self._min_tails.get(ref, 0)
            and _uncompacted_bytes(meta, meta.tail) >= self._min_bytes(path, meta)
        )

    async def _compact_if_due(self, path: str, ref: StreamRef, meta: StreamMeta) -> None:
        if self._is_due(path, ref, meta):
            before_ms = self._group.cluster_time_ms() - MIN_EVENT_AGE_MS
            await self._compact(path, ref, meta, self._min_bytes(path, meta), before_ms)
        else:
            self._rewriter.abort(path, ref)  # Discard the unfinished compaction of an earlier leader.

    def _defer(self, ref: StreamRef, min_tail: int) -> None:
        self._min_tails.pop(ref, None)
        if len(self._min_tails) >= MAX_DEFERRED_STREAMS:
            self._min_tails.popitem(last=False)
        self._min_tails[ref] = min_tail

    async def _find_age_cutoff(self, ref: StreamRef, meta: StreamMeta, before_ms: int) -> int:
        """Return the end position of the appends that were stored before ``before_ms``. It may be the tail."""
        search = retention.trim_position_by_age(WholeExtentView(self._view), ref, meta, before_ms)
        position = await run_slices(search, lambda: is_stored_data_unchanged(self._view, ref, meta))
        if position is None:
            raise OperationAborted("stream was deleted or trimmed")
        return position

    async def _compact(self, path: str, ref: StreamRef, meta: StreamMeta, min_bytes: int, before_ms: int) -> None:
        """Compact a stream if at least ``min_bytes`` of its uncompacted data were stored before ``before_ms``."""
        age_cutoff = upto = await self._find_age_cutoff(ref, meta, before_ms)
        if upto == meta.tail:
            find_last = partial(retention.last_append_start, self._view, ref, meta)  # It is never compacted.
            upto = await read_unchanged(self._view, self._cold, ref, meta, find_last)
        if _uncompacted_bytes(meta, upto) < min_bytes:
            if age_cutoff == meta.tail:
                self._defer(ref, meta.tail + 1)  # Checking again is pointless until the stream grows.
            return
        builder = _PrefixBuilder(self._view, self._cold, ref, meta)
        upto = await builder.build_index(upto)
        if _uncompacted_bytes(meta, upto) < _compacted_bytes(meta):
            log.warning(
                "stream has too many rows to compact; see compact-state in docs/guides/state.md",
                extra={"fields": {"path": path}},
            )
            self._defer(ref, meta.tail + _compacted_bytes(meta))
            return
        head = await builder.choose_head(
            compaction.tombstone_horizon(meta.compacted_prefix, before_ms + MIN_EVENT_AGE_MS), upto
        )
        size = await self._rewriter.rewrite(
            path, ref, meta, builder.surviving_records(max(head, 0), upto), upto, before_ms, head
        )
        log.info(
            "compacted state stream",
            extra={"fields": {"path": path, "bytes_before": upto - meta.head, "bytes_after": size}},
        )
