"""Access to the segments that a fork inherits from streams on other shards (``StreamMeta.inherited``).

The fork's node sends a query for one segment to the shard that stores it (``segment_server``). Searches run there, so
only the records of a page cross the network. A pinned segment is immutable, so cached answers never become stale.

Every method that waits for another shard raises ``Unavailable`` if the shard does not answer, and ``SegmentLost`` if it
no longer has the segment. The fork may be trimmed or deleted during the wait.
"""

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import NamedTuple

from durable_streams_cluster.api.shards import ShardCalls
from durable_streams_cluster.common.errors import ClusterError, DataLoss, Overloaded, Unavailable
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.common.named_limits import Limit, Usage
from durable_streams_cluster.common.single_flight import SingleFlight
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.service.scan import is_stored_data_unchanged
from durable_streams_cluster.service.segment_server import (
    QUERY_SEGMENT,
    Answer,
    FindBoundary,
    FindByCount,
    FindByTime,
    FindForkPoint,
    FindTimes,
    Operation,
    Query,
    ReadRecords,
)
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams import forks, read
from durable_streams_cluster.streams.commands import Fork, ResolvedFork
from durable_streams_cluster.streams.metadata import InheritedSegment, StreamMeta, StreamRef
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.records import Record, estimate_memory, truncate_record
from durable_streams_cluster.streams.seek import CountResult

QUERY_TIMEOUT_S = 5.0
"""Time limit of a query, including its time in the queue."""
MAX_QUERIES = 4
"""Maximum number of queries in flight per shard and size class. A shard that is down delays no other."""
CACHE_BYTES = 16 * MIB
_ANSWER_OVERHEAD_BYTES = 1_024
_TIME_BYTES = 80
"""The memory of one time in a cached answer, and of its position in the query."""


class SegmentLost(Exception):
    """An inherited segment no longer exists: the fork was deleted, or an unsafe recovery lost the ancestor's data.

    Attributes:
        end: The fork's offset at the end of the segment.
    """

    def __init__(self, end: Offset) -> None:
        super().__init__(f"inherited data before offset {end} no longer exists")
        self.end = end


class InheritedRecords(NamedTuple):
    """The fetched records with which a page starts."""

    records: list[Record]
    is_complete: bool
    """Whether no inherited record follows them, so that the page can continue with local records."""


NO_INHERITED_RECORDS = InheritedRecords([], is_complete=True)


class InheritedReader:
    """The client side of segment queries, with a cache of their answers."""

    def __init__(self, view: StreamReader, shards: ShardCalls, max_loaded_bytes: int) -> None:
        """Create the reader. ``max_loaded_bytes`` limits the fetched records of all unfinished pages."""
        self._view = view
        self._shards = shards
        self._queues: defaultdict[int, WorkQueue] = defaultdict(partial(WorkQueue, MAX_QUERIES))
        self._in_flight = SingleFlight[Query, Answer]()
        self._cache: OrderedDict[Query, tuple[Answer, int]] = OrderedDict()
        self._cache_bytes = 0
        self._loaded_bytes = 0
        self._max_loaded_bytes = max_loaded_bytes

    async def classify_offset(self, ref: StreamRef, meta: StreamMeta, offset: Offset) -> read.OffsetStatus:
        """Classify an offset of any local stream. Only an offset inside an inherited segment needs a query.

        An offset inside a lost segment is ``GONE``.
        """
        if not read.is_boundary_remote(meta, offset.position):
            return read.classify_offset(self._view, ref, meta, offset)
        if (status := read.classify_by_metadata(self._view, meta, offset)) is not None:
            return status
        try:
            boundary = await self.last_boundary(meta, offset.position)
        except SegmentLost:
            return read.OffsetStatus.GONE
        return read.OffsetStatus.BOUNDARY if boundary == offset.position else read.OffsetStatus.INSIDE_APPEND

    async def last_boundary(self, meta: StreamMeta, position: int) -> int:
        """Return the last append boundary at or before ``position``, a retained byte before ``meta.remote_upto``."""
        return (await self._query(meta, meta.inherited_at(position), FindBoundary(position))).position

    async def append_end(self, ref: StreamRef, meta: StreamMeta, position: int) -> int:
        """Return the end of the append that holds the retained byte ``position`` of any local stream, or the tail."""
        if position >= meta.remote_upto:
            record = next(read.records(self._view, ref, meta, position), None)
            return meta.tail if record is None else truncate_record(record, 0).end
        segment = meta.inherited_at(position)
        size = (await self._query(meta, segment, ReadRecords(position, segment.hi, 0, 1))).size
        if segment.compacted_prefix is None:
            return position + size
        # Compaction leaves gaps between appends, so only the record itself tells where the next one ends.
        if records := (await self._query(meta, segment, ReadRecords(position, segment.hi, size, 1))).records:
            return records[0].end
        if not is_stored_data_unchanged(self._view, ref, meta, segment.hi):
            return segment.hi  # The caller detects the change too, and starts over.
        return await self.append_end(ref, meta, segment.hi)

    def measure(self) -> Usage:
        """Return the memory of the records that unfinished pages have fetched."""
        return Usage(self._loaded_bytes, self._max_loaded_bytes)

    async def byte_at(self, meta: StreamMeta, position: int) -> bytes:
        """Return the byte at ``position``, which is retained, before ``meta.remote_upto`` and not compacted."""
        answer = await self._query(meta, meta.inherited_at(position), ReadRecords(position, position + 1, 1, 1))
        return answer.records[0].body if answer.records else b""

    @asynccontextmanager
    async def load_records(
        self, meta: StreamMeta, start: int, end: int, *, max_bytes: int, max_appends: int
    ) -> AsyncIterator[InheritedRecords]:
        """Fetch the inherited records that a page from byte ``start`` to at most ``end`` can hold.

        They count towards ``max_loaded_bytes`` until the context ends. Only a single append can exceed ``max_bytes``.

        Raises:
            Overloaded: Other pages hold too much memory.
        """
        records: list[Record] = []
        loaded_bytes = 0
        is_complete = True
        try:
            for segment, low, high in _overlapping(meta, start, end):
                if max_bytes <= 0 or max_appends <= 0:
                    is_complete = False
                    break
                answer = await self._query(meta, segment, ReadRecords(low, high, max_bytes, max_appends))
                if answer.size > max_bytes and not records:  # The page consists of one large append.
                    answer = await self._query(meta, segment, ReadRecords(low, high, answer.size, 1))
                if self._loaded_bytes - loaded_bytes > self._max_loaded_bytes:
                    raise Overloaded(Limit.INHERITED_BYTES)
                size = _memory_bytes(answer)
                loaded_bytes += size
                self._loaded_bytes += size
                records += answer.records
                if answer.position < high:
                    is_complete = False
                    break
                max_bytes -= answer.size
                max_appends -= answer.count
            yield InheritedRecords(records, is_complete)
        finally:
            self._loaded_bytes -= loaded_bytes

    async def find_by_count(self, meta: StreamMeta, local: CountResult, *, end: int, max_bytes: int) -> int:
        """Continue ``seek.find_by_count`` in the inherited segments, given its result for the local ones."""
        count = local.remaining
        size = local.size
        for segment, low, high in reversed(list(_overlapping(meta, meta.head, end))):
            answer = await self._query(meta, segment, FindByCount(high, count, max_bytes, size))
            count = answer.count
            size = answer.size
            if answer.position > low or count <= 0:
                return answer.position
        return meta.head

    async def find_by_time(self, meta: StreamMeta, unix_ms: int) -> int:
        """Continue ``seek.find_by_time`` in the inherited segments, if no local append is older than ``unix_ms``."""
        for segment, low, _ in reversed(list(_overlapping(meta, meta.head, meta.tail))):
            position = (await self._query(meta, segment, FindByTime(unix_ms))).position
            if position > low:
                return position
        return meta.head

    async def find_times(self, meta: StreamMeta, positions: Sequence[int]) -> list[int]:
        """Run ``seek.find_times`` for those of the ascending ``positions`` that are in inherited segments."""
        times_ms: list[int] = []
        for segment in meta.inherited:
            if inside := tuple(position for position in positions if segment.lo <= position < segment.hi):
                times_ms += (await self._query(meta, segment, FindTimes(inside))).times_ms
        return times_ms

    async def resolve_fork_point(self, fork: Fork) -> ResolvedFork | None:
        """Resolve a fork point in a segment that the source inherits. Return None if it needs no such segment."""
        located = forks.locate_fork_offset(self._view, fork)
        if located is None:
            return None
        ref, source, start = located
        if not forks.is_fork_point_remote(source, start, fork.sub_offset):
            return None
        try:
            answer = await self._query(source, source.inherited_at(start), FindForkPoint(start, fork.sub_offset))
        except SegmentLost:
            return ResolvedFork(ref.id, forks.NOT_RETAINED)
        return ResolvedFork(ref.id, answer.position)

    async def _query(self, meta: StreamMeta, segment: InheritedSegment, operation: Operation) -> Answer:
        """Return the answer from the cache or from the segment's shard. Concurrent callers share one query."""
        end = meta.offset_at(segment.hi)
        query = Query(segment, max(segment.lo, meta.head), end.generation, operation)
        if (cached := self._cache.get(query)) is not None:
            self._cache.move_to_end(query)
            return cached[0]
        answer = await self._in_flight.run(query, partial(self._send, query))
        if answer.is_missing:
            raise SegmentLost(end)
        return answer

    async def _send(self, query: Query) -> Answer:
        shard = self._shards.slots.shard_of_slot(query.segment.ref.slot)
        try:
            async with asyncio.timeout(QUERY_TIMEOUT_S), self._queues[shard].permit(query.work_bytes):
                answer = await self._shards.call(shard, QUERY_SEGMENT, query, timeout_s=QUERY_TIMEOUT_S)
        except DataLoss:
            raise
        except (ClusterError, TimeoutError) as error:  # A query stores nothing, so its outcome is never unknown.
            cause = str(error) or f"no answer within {QUERY_TIMEOUT_S:g} s"
            raise Unavailable(f"cannot read data that a fork inherits from shard {shard}: {cause}") from error
        self._cache_answer(query, answer)
        return answer

    def _cache_answer(self, query: Query, answer: Answer) -> None:
        """Cache the answer, evicting the least recently used ones, unless it would take over half of the cache."""
        size = _memory_bytes(answer)
        if answer.is_missing or size > CACHE_BYTES // 2:
            return
        while self._cache_bytes + size > CACHE_BYTES:
            self._cache_bytes -= self._cache.popitem(last=False)[1][1]
        self._cache[query] = answer, size
        self._cache_bytes += size


def _overlapping(meta: StreamMeta, start: int, end: int) -> Iterator[tuple[InheritedSegment, int, int]]:
    """Yield each inherited segment that overlaps the byte range from ``start`` to ``end``, with the overlap."""
    for segment in meta.inherited:
        low = max(segment.lo, start)
        high = min(segment.hi, end)
        if low < high:
            yield segment, low, high


def _memory_bytes(answer: Answer) -> int:
    return _ANSWER_OVERHEAD_BYTES + estimate_memory(answer.records) + _TIME_BYTES * len(answer.times_ms)
