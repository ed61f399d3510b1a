"""Resolution of ``Tail`` and ``Since`` to offsets without blocking the event loop (see ``streams.seek``)."""

import asyncio
from collections.abc import Callable, Generator
from functools import partial
from typing import NamedTuple, cast

from msgspec.structs import replace

from durable_streams_cluster.api.interface import OffsetGone, ReadRejected, Since, Tail
from durable_streams_cluster.api.validation import MAX_TAIL_BYTES, BadRequest
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.service.expiry import LookupResult
from durable_streams_cluster.service.inherited import InheritedReader
from durable_streams_cluster.service.page_cache import PageBounds
from durable_streams_cluster.service.scan import is_stored_data_unchanged, run_slices
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams import read, seek
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.offsets import Offset

MAX_ATTEMPTS = 5
"""Number of times that a long search starts, if the stream is trimmed or compacted during each attempt."""
_TRIMMED = "cannot find the start of the read: the stream was trimmed during every attempt"


class SeekResult(NamedTuple):
    """The page to read, and the state of the stream in which it was found."""

    ref: StreamRef
    meta: StreamMeta
    start: Offset
    bounds: PageBounds


class _LocalResult(NamedTuple):
    """The result of searching the segments on this shard."""

    ref: StreamRef
    meta: StreamMeta
    found: seek.CountResult
    """For a search by time, ``remaining`` is 1 if the stream has an append that is new enough, and otherwise 0."""


class Seeker:
    """The scheduler of searches for the start of a read.

    A short search completes without yielding. Longer ones queue, and one of each size class runs at a time.
    """

    def __init__(
        self, view: StreamReader, inherited: InheritedReader, lookup_local: Callable[[str], LookupResult]
    ) -> None:
        self._view = view
        self._inherited = inherited
        self._lookup_local = lookup_local
        self._permits = WorkQueue()

    async def find(
        self, path: str, lookup: LookupResult, at: Tail | Since, bounds: PageBounds
    ) -> SeekResult | ReadRejected:
        """Find the page that a read from ``at`` returns. The result is valid until the caller's next ``await``.

        Raises:
            BadRequest: ``at.before`` is not an append boundary of the stream.
            Overloaded: The stream's records changed during every attempt.
            Unavailable, SegmentLost: The search needs a segment on another shard (see ``inherited``).
        """
        for _ in range(MAX_ATTEMPTS):
            local = await self._search_locally(path, lookup, at, bounds)
            if not isinstance(local, _LocalResult):
                return local
            ref, meta, found = local
            if not meta.inherited:
                return _build_result(ref, meta, found.position, at, bounds)
            result = await self._search_inherited(local, at, bounds)
            if is_stored_data_unchanged(self._view, ref, meta):
                return result
            lookup = self._lookup_local(path)
        raise Overloaded(Limit.READ_ATTEMPTS, _TRIMMED)

    async def _search_inherited(
        self, local: _LocalResult, at: Tail | Since, bounds: PageBounds
    ) -> SeekResult | OffsetGone:
        """Continue a search on other shards if necessary. It holds no permit, because they may be down."""
        ref, meta, found = local
        if isinstance(at, Tail) and at.before is not None:
            status = await self._inherited.classify_offset(ref, meta, at.before)
            if (gone := _check_before(meta, at, status)) is not None:
                return gone
        start = found.position
        if meta.head < start == meta.remote_upto and found.remaining > 0:
            if isinstance(at, Since):
                start = await self._inherited.find_by_time(meta, at.unix_ms)
            else:
                end = meta.tail if at.before is None else at.before.position
                start = await self._inherited.find_by_count(
                    meta, found, end=end, max_bytes=_max_search_bytes(at, bounds)
                )
        return _build_result(ref, meta, start, at, bounds)

    async def _search_locally(
        self, path: str, lookup: LookupResult, at: Tail | Since, bounds: PageBounds
    ) -> _LocalResult | ReadRejected:
        if not isinstance(lookup, tuple):
            return lookup
        try:
            # Discard a search that needs more than one slice, so that it holds no record while it waits for a permit.
            next(self._search(*lookup, at, bounds))
        except StopIteration as stop:
            return cast("_LocalResult | OffsetGone", stop.value)
        async with self._permits.permit(min(lookup[1].tail - lookup[1].head, _max_search_bytes(at, bounds))):
            for _ in range(MAX_ATTEMPTS):
                await asyncio.sleep(0)
                lookup = self._lookup_local(path)
                if not isinstance(lookup, tuple):
                    return lookup
                is_valid = partial(is_stored_data_unchanged, self._view, *lookup)
                if (result := await run_slices(self._search(*lookup, at, bounds), is_valid)) is not None:
                    return result
        raise Overloaded(Limit.READ_ATTEMPTS, _TRIMMED)

    def _search(
        self, ref: StreamRef, meta: StreamMeta, at: Tail | Since, bounds: PageBounds
    ) -> Generator[None, None, _LocalResult | OffsetGone]:
        local = replace(meta, head=meta.remote_upto) if meta.head < meta.remote_upto else meta
        if isinstance(at, Since):
            start = yield from seek.find_by_time(self._view, ref, local, at.unix_ms)
            return _LocalResult(ref, meta, seek.CountResult(start, int(at.unix_ms <= meta.appended_wall_ms), 0))
        count = at.count
        end = meta.tail
        if at.before is not None:
            # A backward page must reach ``before``, so the limit removes its oldest messages and not its newest.
            count = min(count, bounds.limit or count)
            end = at.before.position
            if not read.is_boundary_remote(meta, end):
                status = read.classify_offset(self._view, ref, meta, at.before)
                if (gone := _check_before(meta, at, status)) is not None:
                    return gone
        max_bytes = _max_search_bytes(at, bounds)
        found = yield from seek.find_by_count(self._view, ref, local, end=end, count=count, max_bytes=max_bytes)
        return _LocalResult(ref, meta, found)


def _check_before(meta: StreamMeta, at: Tail, status: read.OffsetStatus) -> OffsetGone | None:
    """Return the rejection if the offset ``before`` is gone. Raise ``BadRequest`` if it is otherwise invalid."""
    if status is read.OffsetStatus.GONE:
        return OffsetGone(meta.head_offset)
    if status is read.OffsetStatus.INSIDE_APPEND and _may_cut_appends(meta, at):
        return None
    if status is not read.OffsetStatus.BOUNDARY:
        raise BadRequest("before", "is not an offset of this stream; use one from an earlier response")
    return None


def _may_cut_appends(meta: StreamMeta, at: Tail) -> bool:
    """Return whether the page may start or end inside an append. JSON and compacted records are valid only whole."""
    return at.max_bytes is not None and not meta.is_json and meta.compacted_prefix is None


def _build_result(ref: StreamRef, meta: StreamMeta, start: int, at: Tail | Since, bounds: PageBounds) -> SeekResult:
    limit = bounds.limit
    end = None
    if isinstance(at, Tail) and at.before is not None:
        limit = None
        end = at.before.position
    if isinstance(at, Tail) and _may_cut_appends(meta, at):
        start = max(start, (meta.tail if end is None else end) - _max_search_bytes(at, bounds))
    return SeekResult(ref, meta, meta.offset_at(start), PageBounds(bounds.max_bytes, limit, end, start == meta.head))


def _max_search_bytes(at: Tail | Since, bounds: PageBounds) -> int:
    """Return the amount of data that a search may span."""
    if isinstance(at, Since):
        return bounds.max_bytes
    max_bytes = at.max_bytes or MAX_TAIL_BYTES
    return max_bytes if at.before is None else min(max_bytes, bounds.max_bytes)
