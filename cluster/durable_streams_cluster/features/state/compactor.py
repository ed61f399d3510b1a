"""Compaction of state streams (Durable State) that have the ``compact-state`` policy or metadata key.

The leader yields frequently to other work while it compacts a stream. It first indexes the uncompacted events
that are at least a minute old, as far as the index fits in memory. It then rewrites the prefix of the stream up to that
point without the superseded events (``streams.compaction``). See docs/design/storage.md#state-compaction.
"""

import asyncio
import logging
import secrets
from collections.abc import AsyncIterator
from functools import partial

from durable_streams_cluster.common.limits import RESERVED_PREFIX
from durable_streams_cluster.config.prefix_policies import Policies
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.state.superseded import SupersededIndex
from durable_streams_cluster.service.cold_reader import ColdReader
from durable_streams_cluster.service.compaction_queue import CompactionQueue, data_bytes_before
from durable_streams_cluster.service.compaction_rule import CompactionRule, find_compaction_rule
from durable_streams_cluster.service.prefix_rewriter import PrefixRewriter
from durable_streams_cluster.service.scan import (
    PAUSE_S,
    OperationAborted,
    StreamScanner,
    TaskScanner,
    is_stored_data_unchanged,
    read_unchanged,
    run_slices,
    scan_appends,
)
from durable_streams_cluster.storage.prefetch import plan_stream
from durable_streams_cluster.storage.stream_reader import WholeExtentView
from durable_streams_cluster.streams import compaction, read, retention, seek
from durable_streams_cluster.streams.commands import CompactedRecord
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.task_index import TaskIndex
from durable_streams_cluster.streams.user_metadata import parse_compaction_request
from durable_streams_cluster.streams.view import RecordTime

MIN_EVENT_AGE_MS = 60_000
"""Minimum age of an event before it is compacted, so that a client that waits for its own write still sees it."""
ACTIVE_GROWTH = 0.5
IDLE_GROWTH = 0.1
"""The new data that triggers a compaction, relative to the compacted prefix, for an active and for an idle stream."""
YIELD_EVERY = 50
"""Number of streams to check before yielding to the event loop."""

log = logging.getLogger(__name__)


def _is_compactable(meta: StreamMeta) -> bool:
    """Return whether a stream is eligible: it holds JSON data, is not a fork and has no forks."""
    return meta.is_json and not meta.forks and meta.parent is None and meta.head < meta.tail


def _uncompacted_start(meta: StreamMeta) -> int:
    """Return the byte position at which the uncompacted data starts."""
    return max(meta.head, meta.own_start)


class _PrefixBuilder:
    """Computation of the compacted prefix of one stream."""

    def __init__(self, group: GroupHandle, cold: ColdReader, ref: StreamRef, meta: StreamMeta) -> None:
        self._group = group
        self._view = group.view
        self._cold = cold
        self._ref = ref
        self._meta = meta
        self._uncompacted_start = _uncompacted_start(meta)
        self._index = SupersededIndex(secrets.token_bytes(16))

    async def build_index(self, upto: int, max_bytes: int) -> int:
        """Index the uncompacted events up to byte ``upto``, within ``max_bytes``. Return the position reached."""
        async for end, body in scan_appends(
            self._group, self._ref, self._meta, self._uncompacted_start, upto, self._cold
        ):
            for _ in self._index.add(body):
                await asyncio.sleep(PAUSE_S)
            if self._index.size_bytes >= max_bytes:
                return end
        return upto

    async def choose_head(self, expired_upto: int, upto: int) -> int:
        """Decide which of the deletions before byte position ``expired_upto`` can be dropped.

        Returns:
            The value for ``Compact.head``: the position up to which deletions are dropped and at which the stream now
            starts, 0 if none has expired, or -1 if none can be dropped.
        """
        if not expired_upto:
            return 0
        count = 0
        limit = upto
        first_deletion_end = upto
        async for record in self.surviving_records(0, upto):
            count += 1
            if self._index.has_deletion:
                first_deletion_end = min(first_deletion_end, record.end)
            if self._index.has_non_event:
                # A reader between the old and the new position of a record reads it twice, which is harmless only for
                # events. The message may also be a change that is too large to decode, so later deletions must stay.
                limit = record.end
                break
        head = min(expired_upto, limit - count)  # Each record needs its own position after the head.
        return head if first_deletion_end <= head else -1

    async def surviving_records(self, head: int, upto: int) -> AsyncIterator[CompactedRecord]:
        """Yield the surviving messages of each append up to byte position ``upto``.

        If ``head`` is not 0, deletions before it are dropped and the surviving records are placed after it.
        """
        self._index.start_pass(head)
        new_end = head
        record: RecordTime | None = None
        async for end, body in scan_appends(self._group, self._ref, self._meta, self._meta.head, upto, self._cold):
            surviving: bytes | None = None
            for surviving in self._index.filter_append(end, body, is_indexed=end > self._uncompacted_start):
                if surviving is None:
                    await asyncio.sleep(PAUSE_S)
            if surviving:
                new_end = max(end, new_end + 1)
                if record is None or record.end < end:  # The appends of one record have the same time.
                    record = await self._find_record(end)
                yield CompactedRecord(new_end, surviving, record.wall_ms)

    async def _find_record(self, end: int) -> RecordTime:
        """Return the record that holds the append which ends at byte position ``end``."""
        view = self._view
        ref = self._ref
        meta = self._meta

        def find() -> RecordTime:
            return seek.find_record_after(view, read.segments(view, ref, meta), end - 1)[1]

        return await read_unchanged(view, self._cold, ref, meta, find)


class StateCompactor:
    """Leader task that compacts state streams."""

    def __init__(self, group: GroupHandle, policies: Policies, cold: ColdReader, max_index_bytes: int) -> None:
        self._group = group
        self._max_index_bytes = max_index_bytes
        self._cold = cold
        self._policies = policies
        self._view = self._group.view
        self._rewriter = PrefixRewriter(group)
        self._scanners = (
            StreamScanner(group, policies.compaction_prefixes),
            TaskScanner(group, TaskIndex.STATE),
            TaskScanner(group, TaskIndex.DRAFT),
        )
        self.queue = CompactionQueue("state-compaction", group, self._compact_if_due)
        group.notifier.subscribe_to_metadata(self._on_metadata)

    def _on_metadata(self, path: str, user_metadata: str) -> None:
        if self._group.is_leader and parse_compaction_request(user_metadata) is not None:
            self.queue.add(path)

    async def scan(self) -> None:
        """Check the next streams that a policy or a task index selects, and queue those that are due."""
        paths = dict.fromkeys([path for scanner in self._scanners for path in await scanner.next_batch()])
        await self._group.prefetcher.load_all(plan_stream(self._view, path) for path in paths)
        for count, path in enumerate(paths, 1):
            self._check(path)
            if count % YIELD_EVERY == 0:
                await asyncio.sleep(0)

    def _check(self, path: str) -> None:
        """Queue a stream if it is due or has an unfinished compaction."""
        ref = self._view.find(path)
        meta = self._view.meta(ref) if ref is not None else None
        # The draft of an internal stream belongs to the compactor of another feature.
        if ref is None or meta is None or path.startswith(RESERVED_PREFIX):
            return
        rule = find_compaction_rule(self._view, self._policies, ref, meta)
        if meta.draft is not None or (rule is not None and self._is_due(meta, rule, meta.tail)):
            self.queue.add(path)

    def _is_due(self, meta: StreamMeta, rule: CompactionRule, upto: int) -> bool:
        """Return whether the stream should be compacted, if that is possible up to byte position ``upto``."""
        if not _is_compactable(meta):
            return False
        prefix = meta.compacted_prefix
        start = _uncompacted_start(meta)
        if start < rule.requested_upto or compaction.tombstone_horizon(prefix, self._group.cluster_time_ms()):
            return True
        is_idle = self._group.wall_ms() - meta.appended_wall_ms > MIN_EVENT_AGE_MS
        growth = IDLE_GROWTH if is_idle else ACTIVE_GROWTH
        return upto - start >= max(1, rule.min_bytes, growth * prefix.size if prefix is not None else 0)

    async def _compact_if_due(self, path: str, ref: StreamRef, meta: StreamMeta) -> None:
        rule = find_compaction_rule(self._view, self._policies, ref, meta)
        if rule is not None and self._is_due(meta, rule, meta.tail):
            stored_ms = self._group.cluster_time_ms() - MIN_EVENT_AGE_MS
            upto = max(_uncompacted_start(meta), await self._find_age_cutoff(ref, meta, stored_ms))
            if upto < rule.requested_upto:
                upto = await self._round_up(ref, meta, rule.requested_upto)
                stored_ms = stored_ms + MIN_EVENT_AGE_MS
            if self._is_due(meta, rule, upto):
                await self._compact(path, ref, meta, upto, stored_ms)
                return
        self._rewriter.abort(path, ref)  # Discard the unfinished compaction of an earlier leader.

    async def _find_age_cutoff(self, ref: StreamRef, meta: StreamMeta, before_ms: int) -> int:
        """Return the end position of the appends that were stored before ``before_ms``. It may be the tail."""
        search = retention.trim_position_by_age(WholeExtentView(self._view), ref, meta, before_ms)
        position = await run_slices(search, lambda: is_stored_data_unchanged(self._view, ref, meta))
        if position is None:
            raise OperationAborted("stream was deleted or trimmed")
        return position

    async def _round_up(self, ref: StreamRef, meta: StreamMeta, position: int) -> int:
        """Return the first append boundary at or after the uncompacted byte ``position``."""
        find_end = partial(self._view.end_and_time, ref, position - 1)
        end_and_time = await read_unchanged(self._view, self._cold, ref, meta, find_end)
        assert end_and_time is not None, "the records must reach the tail"
        return end_and_time[0]

    async def _compact(self, path: str, ref: StreamRef, meta: StreamMeta, upto: int, stored_ms: int) -> None:
        """Compact a stream up to byte position ``upto``, or as far as the index fits in memory."""
        builder = _PrefixBuilder(self._group, self._cold, ref, meta)
        upto = await builder.build_index(upto, self._max_index_bytes)
        expired_upto = compaction.tombstone_horizon(meta.compacted_prefix, self._group.cluster_time_ms())
        head = await builder.choose_head(expired_upto, upto)
        size = await self._rewriter.rewrite(
            path, ref, meta, builder.surviving_records(max(head, 0), upto), upto, stored_ms, head
        )
        log.info(
            "compacted state stream",
            extra={"fields": {"path": path, "bytes_before": data_bytes_before(meta, upto), "bytes_after": size}},
        )
