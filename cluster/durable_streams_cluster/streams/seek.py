"""Searches for the position at which a read starts, by message count or by time, and the counting of messages.

The searches are generators that yield after about two milliseconds of work. The caller must not resume a search if the
stream has been trimmed, compacted or deleted in the meantime. They read only the local store, so the head must not be
before ``StreamMeta.remote_upto``.
"""

from collections.abc import Generator, Iterator, Sequence
from typing import NamedTuple

from durable_streams_cluster.common.limits import KIB, RECORD_CHUNK_BYTES
from durable_streams_cluster.streams import json_mode, read
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.records import ChunkedRecord, Record, StoredRecord
from durable_streams_cluster.streams.view import RecordTime, SeekView

SLICE_COST = 2_048 * KIB
"""The work between two yields. The unit of all costs is the work of reading one byte from the store."""
_APPEND_COST = 8 * KIB
_LOOKUP_COST = 32 * KIB
_JSON_BYTE_COST = SLICE_COST // json_mode.BATCH_BYTES
_MAX_INTERPOLATIONS = 8
_NEVER_MS = 2**64


class MessageCounter:
    """A counter of the messages that a read still needs. Outside JSON mode, each append counts as one message."""

    def __init__(self, count: int, *, is_json: bool) -> None:
        self.remaining = count
        """The number of messages that are still wanted. Zero or less means that the count is reached."""
        self._is_json = is_json
        self._cost = 0

    def count(self, append: StoredRecord) -> Iterator[None]:
        """Count the messages of one append, and yield after each slice of work. Load it only if necessary."""
        if type(append) is ChunkedRecord:
            self._cost += max(append.size, RECORD_CHUNK_BYTES)
        if self._cost >= SLICE_COST:
            self._cost = 0
            yield
        body = append.load().body if self._is_json and self.remaining != 1 else b""
        if b"," not in body:
            self.remaining -= 1
            self._cost += _APPEND_COST + append.size
            return
        self._cost += _APPEND_COST + _JSON_BYTE_COST * len(body)
        for batch in json_mode.iter_message_batches(body):
            self.remaining -= len(batch)
            if self.remaining <= 0:
                return
            if len(body) > json_mode.BATCH_BYTES:
                yield

    def take(self, record: Record) -> Generator[None, None, Record]:
        """Count the record's appends, and return the record up to the append that reaches the count."""
        wanted = self.remaining
        append_count = len(record.boundaries) + 1
        # Only the last record of a page is cut, so first count the record as a whole.
        if append_count < wanted and not self._is_json:
            self.remaining -= append_count
            return record
        if 1 < append_count < wanted:
            yield from self.count(Record(record.end, b",".join(record.appends)))
            if self.remaining > 0:
                return record
            self.remaining = wanted
        for append in split_record(record):
            yield from self.count(append)
            if self.remaining <= 0:
                return record.between(record.start, append.end)
        return record


def split_record(record: StoredRecord) -> Sequence[StoredRecord]:
    """Return a record for each append. A record of several appends is loaded; it has at most ``MAX_ENTRY_BYTES``."""
    if not record.boundaries:
        return (record,)
    loaded = record.load()
    return list(map(Record, loaded.ends, loaded.appends, strict=True))


class CountResult(NamedTuple):
    """The result of ``find_by_count``, from which a search of older segments can continue."""

    position: int
    remaining: int
    """The number of messages that are still wanted. Zero or less means that the count is reached."""
    size: int
    """The size of the appends after ``position``, in bytes."""


def find_by_count(
    view: SeekView, ref: StreamRef, meta: StreamMeta, *, end: int, count: int, max_bytes: int, size: int = 0
) -> Generator[None, None, CountResult]:
    """Find the byte position at which the last ``count`` messages before the append boundary ``end`` start.

    The position is rounded down to an append boundary. If the appends exceed ``max_bytes``, the result covers the
    newest ones that fit, but at least one. ``size`` is the part of ``max_bytes`` that newer segments have used.
    """
    if not count:
        return CountResult(end, 0, size)
    counter = MessageCounter(count, is_json=meta.is_json)
    for append, is_compacted in _appends_before(view, ref, meta, end):
        if size and (counter.remaining <= 0 or size + append.size > max_bytes):
            return CountResult(append.end, counter.remaining, size)
        size += append.size
        if size < max_bytes:
            yield from counter.count(append)
        else:  # No other append fits, and counting the messages of a huge one takes seconds.
            counter.remaining = 0
        # A compacted append is shorter than its range, so only the end of the previous one tells where it starts.
        if counter.remaining <= 0 and not is_compacted:
            return CountResult(append.start, counter.remaining, size)
    return CountResult(meta.head, counter.remaining, size)


def _appends_before(view: SeekView, ref: StreamRef, meta: StreamMeta, end: int) -> Iterator[tuple[StoredRecord, bool]]:
    """Yield the retained appends up to byte ``end``, newest first, as ``(append, is in a compacted prefix)``."""
    for segment in reversed(read.segments(view, ref, meta)):
        low = max(segment.lo, meta.head)
        high = min(segment.hi, end)
        if low >= high:
            continue
        for record in view.records_before(segment.ref, high):
            if segment.compacted_prefix is not None:
                if record.end <= low:
                    break
                if record.end <= high:
                    yield record, True
                continue
            for append in reversed(split_record(record.between(low, high))):
                yield append, False
            if record.start <= low:
                break  # Another step would make the store skip over the tombstones of the trimmed records.


def find_by_time(view: SeekView, ref: StreamRef, meta: StreamMeta, unix_ms: int) -> Generator[None, None, int]:
    """Return the byte position of the first retained append whose wall time is at least ``unix_ms``, or the tail.

    Wall times never decrease within a stream, so the search narrows a range of byte positions. It reads the first
    record, then interpolates, which needs few lookups if the appends came at a steady rate, and then bisects.
    """
    if unix_ms > meta.appended_wall_ms:
        return meta.tail
    segments = read.segments(view, ref, meta)
    low = meta.head
    high = meta.tail
    # After the first lookup, low_ms < unix_ms <= high_ms.
    low_ms = 0
    high_ms = meta.appended_wall_ms
    lookups = cost = 0
    while low < high:
        if cost >= SLICE_COST:
            cost = 0
            yield
        if not lookups:
            middle = low
        elif lookups <= _MAX_INTERPOLATIONS:
            # Aim half a millisecond early: the goal is the first of the records that share a time.
            middle = low + (high - low) * (2 * (unix_ms - low_ms) - 1) // (2 * (high_ms - low_ms))
        else:
            middle = (low + high) // 2
        start, record = find_record_after(view, segments, middle, unix_ms)
        if record.wall_ms < unix_ms:
            low = record.end
            low_ms = record.wall_ms
        else:
            high = start
            high_ms = record.wall_ms
        lookups += 1
        cost += _LOOKUP_COST + record.size
    return low


def find_times(
    view: SeekView, ref: StreamRef, meta: StreamMeta, positions: Sequence[int]
) -> Generator[None, None, list[int]]:
    """Return the wall time of the append that holds each of the retained bytes at the ascending ``positions``."""
    segments = read.segments(view, ref, meta)
    times_ms = []
    record = None
    cost = 0
    for position in positions:
        if cost >= SLICE_COST:
            cost = 0
            yield
        if record is None or record.end <= position:
            _, record = find_record_after(view, segments, position)
            cost += _LOOKUP_COST + record.size
        times_ms.append(record.wall_ms)
    return times_ms


def find_record_after(
    view: SeekView, segments: Sequence[read.Segment], position: int, unix_ms: int | None = None
) -> tuple[int, RecordTime]:
    """Return ``(start, record)`` for the first record that ends after byte ``position``.

    A read from any position between ``start`` and ``position`` begins with that record. For ``unix_ms``, see
    ``SeekView.record_time_after``.
    """
    for segment in segments:
        if position >= segment.hi:
            continue
        record = view.record_time_after(segment.ref, max(position, segment.lo), unix_ms)
        if record is None:  # Compaction has removed all records from here to the end of the prefix.
            continue
        record_start = max(segment.lo, record.end - record.size)  # A compacted prefix may end inside a record.
        start = position if segment.compacted_prefix is not None else min(position, record_start)
        return start, record if record.end <= segment.hi else record._replace(end=segment.hi)
    # Only a fork at the end of its source's compacted prefix has no record after such a range.
    return position, RecordTime(segments[-1].hi, 0, _NEVER_MS)
