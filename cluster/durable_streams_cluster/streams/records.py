"""Records, which are the unit in which appends are stored, and the functions that cut and measure them."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple

import msgspec

from durable_streams_cluster.common.formats import EncodedStruct

_RECORD_OVERHEAD_BYTES = 160
_BOUNDARY_BYTES = 40


class Record(EncodedStruct, frozen=True, array_like=True, gc=False):
    """One or more consecutive appends that are stored together and end at byte position ``end``."""

    end: int
    body: bytes
    boundaries: tuple[int, ...] = ()
    """Boundaries between the appends, as ascending indexes into ``body``. The end of the last append is implied."""

    @property
    def start(self) -> int:
        """The start position of the first append, in bytes."""
        return self.end - len(self.body)

    @property
    def size(self) -> int:
        """The size of the body in bytes."""
        return len(self.body)

    @property
    def appends(self) -> list[bytes]:
        """The body of each append."""
        if not self.boundaries:
            return [self.body]
        return [self.body[start:end] for start, end in pairwise((0, *self.boundaries, len(self.body)))]

    @property
    def ends(self) -> list[int]:
        """The end position of each append, in bytes."""
        return [*(self.start + boundary for boundary in self.boundaries), self.end]

    def ends_at(self, position: int) -> bool:
        """Return whether one of the appends ends at byte ``position``."""
        if position == self.end or not self.boundaries:
            return position == self.end
        index = bisect_left(self.boundaries, position - self.start)
        return index < len(self.boundaries) and self.boundaries[index] == position - self.start

    def between(self, low: int, high: int) -> Record:
        """Return the part of the record between the byte positions ``low`` and ``high``."""
        start = self.start
        if low <= start and self.end <= high:
            return self
        first = max(0, low - start)
        last = min(high, self.end) - start
        return Record(start + last, self.body[first:last], _cut_boundaries(self.boundaries, first, last))

    def load(self) -> Record:
        """Return this record, which is already in memory."""
        return self


class ChunkedRecord(msgspec.Struct, frozen=True):
    """A large record, or a part of it, whose body stays in the store until ``load`` is called."""

    start: int
    end: int
    boundaries: tuple[int, ...]
    """As in ``Record``."""
    read_body: Callable[[int, int], bytes]
    """Reads the body between two byte positions from the store."""

    @property
    def size(self) -> int:
        """The size of the body in bytes."""
        return self.end - self.start

    def between(self, low: int, high: int) -> ChunkedRecord:
        """Return the part of the record between the byte positions ``low`` and ``high``."""
        low = max(low, self.start)
        high = min(high, self.end)
        boundaries = _cut_boundaries(self.boundaries, low - self.start, high - self.start)
        return ChunkedRecord(low, high, boundaries, self.read_body)

    def load(self) -> Record:
        """Read the chunks that hold this part of the record. The store must still have the record."""
        return Record(self.end, self.read_body(self.start, self.end), self.boundaries)


StoredRecord = Record | ChunkedRecord
"""A record as a view returns it. Cut it to the part that is needed, and then call ``load``."""


class TimedRecord(NamedTuple):
    """A record with its cluster time and its wall time."""

    record: StoredRecord
    cluster_ms: int
    wall_ms: int


def _cut_boundaries(boundaries: tuple[int, ...], first: int, last: int) -> tuple[int, ...]:
    """Return the boundaries of the part of a body between the indexes ``first`` and ``last``."""
    inner = boundaries[bisect_right(boundaries, first) : bisect_left(boundaries, last)]
    return tuple(boundary - first for boundary in inner) if first else inner


def estimate_memory(records: Iterable[Record]) -> int:
    """Return the memory that the records take, in bytes. With tiny appends, that is a multiple of their size."""
    return sum(
        _RECORD_OVERHEAD_BYTES + len(record.body) + _BOUNDARY_BYTES * len(record.boundaries) for record in records
    )


def truncate_record(record: StoredRecord, max_bytes: int) -> StoredRecord:
    """Return the record's leading appends that fit into ``max_bytes``, but at least one."""
    if not record.boundaries or record.size <= max_bytes:
        return record
    count = bisect_right(record.boundaries, max_bytes)
    return record.between(record.start, record.start + record.boundaries[max(0, count - 1)])


def limit_records(records: Iterable[StoredRecord], max_bytes: int) -> Iterator[StoredRecord]:
    """Yield records up to a total of ``max_bytes``, cut at an append boundary. The first append is always included."""
    remaining = max_bytes
    for index, record in enumerate(records):
        truncated = truncate_record(record, remaining)
        remaining -= truncated.size
        if index and remaining < 0:
            return
        yield truncated
        if truncated is not record or remaining <= 0:
            return
