"""Answers to the queries of other shards about segments that their forks inherit from this shard (see ``inherited``).

A query names its stream by ID, because the stream may have been deleted or trimmed since the fork was created. Any
replica that has the segment answers without a read barrier, because committed records never change.
"""

from collections.abc import Awaitable, Callable, Generator
from functools import partial
from typing import assert_never

from msgspec.structs import replace

from durable_streams_cluster.api.shards import Method
from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.driver.admission import refusal_to_error
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.cold_reader import ColdReader
from durable_streams_cluster.service.scan import run_slices
from durable_streams_cluster.storage.prefetch import SEARCH_PREFETCH_BYTES, Plan, plan_meta_and_range
from durable_streams_cluster.streams import forks, ownership, read, retention, seek
from durable_streams_cluster.streams.metadata import InheritedSegment, StreamMeta, StreamRef
from durable_streams_cluster.streams.records import ChunkedRecord, Record, limit_records

SLICE_RECORDS = 250
"""Number of records that a query reads before it yields to the event loop; about two milliseconds of work."""
MAX_RUNNING = 2
"""Maximum number of queries per size class that run at the same time."""


class ReadRecords(EncodedStruct, frozen=True, array_like=True, tag=1):
    """Read from byte ``start`` to ``end``, or until a limit is reached.

    If the first append exceeds ``max_bytes``, the answer has no records, and its ``size`` is that of the append.
    """

    start: int
    end: int
    max_bytes: int
    max_appends: int


class FindBoundary(EncodedStruct, frozen=True, array_like=True, tag=2):
    """Find the last append boundary at or before byte ``position``."""

    position: int


class FindByCount(EncodedStruct, frozen=True, array_like=True, tag=3):
    """Run ``seek.find_by_count``."""

    end: int
    count: int
    max_bytes: int
    size: int


class FindByTime(EncodedStruct, frozen=True, array_like=True, tag=4):
    """Run ``seek.find_by_time``."""

    unix_ms: int


class FindForkPoint(EncodedStruct, frozen=True, array_like=True, tag=5):
    """Run ``forks.find_fork_point``."""

    start: int
    sub_offset: int


class FindTimes(EncodedStruct, frozen=True, array_like=True, tag=6):
    """Run ``seek.find_times``."""

    positions: tuple[int, ...]


Operation = ReadRecords | FindBoundary | FindByCount | FindByTime | FindForkPoint | FindTimes


class Query(EncodedStruct, frozen=True, array_like=True):
    """An operation on one inherited segment."""

    segment: InheritedSegment
    head: int
    """The first byte position of the segment that the fork retains. Earlier records may be gone."""
    generation: int
    """The generation of the segment's last byte. After an unsafe recovery, other data may be at the same position."""
    operation: Operation

    @property
    def work_bytes(self) -> int:
        """An estimate of the data that the operation reads."""
        match self.operation:
            case ReadRecords(start=start, end=end, max_bytes=max_bytes):
                return min(end - start, max_bytes)
            case FindByCount(end=end, max_bytes=max_bytes):
                return min(end - self.head, max_bytes)
            case FindForkPoint(start=start, sub_offset=sub_offset) if sub_offset:
                return self.segment.hi - start
            case _:
                return 0


class Answer(EncodedStruct, frozen=True, array_like=True):
    """The result of a query."""

    position: int = 0
    """The byte position that a search found, or up to which ``records`` cover the segment."""
    count: int = 0
    """The number of appends in ``records``, or ``CountResult.remaining``."""
    size: int = 0
    """The size of ``records`` in bytes, or ``CountResult.size``."""
    records: tuple[Record, ...] = ()
    is_missing: bool = False
    """Whether the shard does not have the segment, even after a read barrier."""
    times_ms: tuple[int, ...] = ()
    """The result of ``FindTimes``."""


_MISSING = Answer(is_missing=True)

QUERY_SEGMENT = Method("service.query_segment", Query, Answer)


class SegmentServer:
    """The handler of ``QUERY_SEGMENT``."""

    def __init__(self, group: GroupHandle, cold: ColdReader, read_barrier: Callable[[], Awaitable[None]]) -> None:
        self._group = group
        self._view = group.view
        self._cold = cold
        self._read_barrier = read_barrier
        self._queue = WorkQueue(MAX_RUNNING)
        self._scans = forks.ScanCache()

    async def answer(self, query: Query) -> Answer:
        """Run a query in slices, between which other tasks run.

        Raises:
            Unavailable: This replica lacks the segment and cannot confirm that it is up to date.
            WrongShard: The segment belongs to another shard.
            ClusterError: See ``ColdReader.run``.
        """
        try:
            await self._group.prefetcher.load(self._plan(query))
            if self._find_segment(query) is None:
                await self._read_barrier()
            window_bytes = query.work_bytes if isinstance(query.operation, ReadRecords) else 0
            return await self._cold.run(partial(self._answer_in_slices, query), window_bytes)
        except StorageError as error:
            raise self._group.fail(error) from error

    def _plan(self, query: Query) -> Plan:
        """Plan the lookup of the segment, and the read of the data at which the operation starts."""
        match query.operation:
            case ReadRecords(start=start):
                end = start + query.work_bytes
            case FindBoundary(position=start) | FindForkPoint(start=start):
                end = start + 1
            case FindByCount(end=end):
                start = end - SEARCH_PREFETCH_BYTES
            case _:
                end = query.segment.hi
                start = end - SEARCH_PREFETCH_BYTES
        return plan_meta_and_range(self._view, query.segment.ref, max(start, query.head), end)

    async def _answer_in_slices(self, query: Query) -> Answer:
        async with self._queue.permit(query.work_bytes):
            if (meta := self._find_segment(query)) is None:
                return _MISSING
            slices = self._run(query.segment.ref, meta, query.operation)
            # Check before every slice: if the fork is deleted, its pin no longer protects the records.
            return await run_slices(slices, lambda: self._find_segment(query) is not None) or _MISSING

    def _find_segment(self, query: Query) -> StreamMeta | None:
        """Return the ancestor's metadata with head and tail narrowed to the segment, or None if records are missing."""
        segment = query.segment
        head = query.head
        if (rejection := ownership.check_slot(self._view.group_state(), segment.ref.slot)) is not None:
            raise refusal_to_error(rejection)
        meta = self._view.meta(segment.ref)
        if meta is None or meta.tail < segment.hi or meta.offset_at(segment.hi).generation != query.generation:
            return None
        if segment.compacted_prefix is not None:
            is_stored = meta.compacted_prefix_id == segment.compacted_prefix.id
        else:
            has_gap = any(gap.after < segment.hi and head < gap.upto for gap in meta.gaps)
            is_stored = meta.dropped_upto <= head and not has_gap
        return replace(meta, head=head, tail=segment.hi) if is_stored else None

    def _run(self, ref: StreamRef, meta: StreamMeta, operation: Operation) -> Generator[None, None, Answer]:
        view = self._view
        match operation:
            case ReadRecords():
                return (yield from self._read_records(ref, meta, operation))
            case FindBoundary(position=position):
                return Answer(retention.last_boundary(view, ref, meta, position))
            case FindByCount(end=end, count=count, max_bytes=max_bytes, size=size):
                found = yield from seek.find_by_count(
                    view, ref, meta, end=end, count=count, max_bytes=max_bytes, size=size
                )
                return Answer(found.position, found.remaining, found.size)
            case FindByTime(unix_ms=unix_ms):
                # The fork has an append that is new enough, even if the ancestor has none.
                meta = replace(meta, appended_wall_ms=max(meta.appended_wall_ms, unix_ms))
                return Answer((yield from seek.find_by_time(view, ref, meta, unix_ms)))
            case FindForkPoint(start=start, sub_offset=sub_offset):
                point = yield from forks.find_fork_point(view, ref, meta, start, sub_offset, self._scans)
                return Answer(point.position)
            case FindTimes(positions=positions):
                return Answer(times_ms=tuple((yield from seek.find_times(view, ref, meta, positions))))
            case _:
                assert_never(operation)

    def _read_records(self, ref: StreamRef, meta: StreamMeta, request: ReadRecords) -> Generator[None, None, Answer]:
        records: list[Record] = []
        position = request.start
        count = 0
        size = 0
        for record in limit_records(read.records(self._view, ref, meta, position, request.end), request.max_bytes):
            if record.size > request.max_bytes:
                return Answer(position, size=record.size)
            records.append(record.load())
            position = record.end
            count = count + len(record.boundaries) + 1
            size = size + record.size
            if count >= request.max_appends:
                break
            if type(record) is ChunkedRecord or len(records) % SLICE_RECORDS == 0:
                yield
        # Compaction may have removed all records between the last one and the end of the range.
        may_be_empty = position < request.end <= meta.own_start
        if may_be_empty and next(read.records(self._view, ref, meta, position, request.end), None) is None:
            position = request.end
        return Answer(position, count, size, tuple(records))
