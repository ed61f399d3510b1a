"""The policy that selects deleted key ranges for manual compaction, to reclaim their disk space.

A deletion only hides data until its SST files are compacted. RocksDB compacts a level only when later writes push it
over its size limit, so a deleted 1 GB stream could stay on disk for days. Compacting immediately would cost more than
it frees if most of a file is still live. Ranges therefore wait until a fifth of the data in their overlapping files is
deleted (``select_ranges``). Each pending range is persisted as a marker key in the same batch as its deletion, so it
survives a restart.
"""

import threading
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from struct import Struct
from typing import Final, NamedTuple

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.limits import MIB

FLUSH_THRESHOLD_BYTES: Final = 64 * MIB
"""Flush immediately if the memtable holds deletions of this many bytes, and otherwise after ``FLUSH_DELAY_MS``."""
FLUSH_DELAY_MS: Final = 20_000
FLUSH_THRESHOLD_RANGES: Final = 2_000
"""Also flush at this many ranges. The first read after a range deletion sorts all in the memtable, at 0.7 µs each."""
URGENT_FLUSH_BYTES: Final = MIB
URGENT_FLUSH_DELAY_MS: Final = 1_000
"""On a nearly full disk, the delay before flushing deletions of at least ``URGENT_FLUSH_BYTES``.

Smaller deletions are flushed after ``ACTIVE_INTERVAL_MS``. Shorter delays would be wasteful: the disk can stay
nearly full for hours while a client keeps deleting small amounts, and each flush leads to a compaction.
"""
URGENT_BUDGET_BYTES: Final = 64 * MIB
"""Compaction budget per ``IDLE_INTERVAL_MS`` for files below ``MIN_DEAD_RATIO``. Used only on a nearly full disk.

Only the deepest level is counted; the levels above it add about the same amount. Without a budget, deleting one 20 kB
stream per second caused 50 MB/s of compaction.
"""
ACTIVE_INTERVAL_MS: Final = 5_000
IDLE_INTERVAL_MS: Final = 30_000
"""The delay after a check that selected nothing, because the result rarely changes soon."""
MIN_DEAD_RATIO: Final = 0.2
"""The fraction of dead data at which a file is compacted. On average, dead data stays below 25 % of live data."""

MAX_PENDING_RANGES: Final = 20_000
"""Maximum pending ranges, to bound memory. Above it, neighbouring ranges, which share a file, are coalesced."""
MAX_UPDATES_PER_WRITE: Final = 500
"""Maximum marker updates per write, because a write blocks the event loop."""

MARKER_PREFIX: Final = b"\1"
"""The prefix of marker keys. The batch sequence keys in the same column family start with a zero byte."""
_MARKER_SIZE: Final = Struct(">Q")


class DeletedRange(NamedTuple):
    """A deleted key range ``[start, end)`` and the estimated size of its data in bytes."""

    start: bytes
    end: bytes
    reclaim_bytes: int


class MarkerUpdate(NamedTuple):
    """A pending change to the marker of a range: overwrite it if ``keep`` is true, and otherwise delete it."""

    deleted_range: DeletedRange
    keep: bool


class SstFile(NamedTuple):
    """An SST file: its level, its size in bytes, and its first and last key."""

    level: int
    size: int
    first_key: bytes
    last_key: bytes


def marker_key(deleted_range: DeletedRange) -> bytes:
    """Return the key of the marker that persists a pending range."""
    return MARKER_PREFIX + deleted_range.start


def marker_value(deleted_range: DeletedRange) -> bytes:
    """Return the value of the marker that persists a pending range."""
    return _MARKER_SIZE.pack(deleted_range.reclaim_bytes) + deleted_range.end


def decode_marker(key: bytes, value: bytes) -> DeletedRange:
    """Decode a marker into its range, or raise ``CorruptData``."""
    if len(value) < _MARKER_SIZE.size:
        raise CorruptData(f"reclaim marker has {len(value)} bytes, expected at least {_MARKER_SIZE.size}")
    return DeletedRange(key[len(MARKER_PREFIX) :], value[_MARKER_SIZE.size :], int(_MARKER_SIZE.unpack_from(value)[0]))


def select_ranges(
    pending: Sequence[DeletedRange], files: Iterable[SstFile], budget_bytes: int = 0
) -> list[DeletedRange]:
    """Return the ranges whose SST files contain at least ``MIN_DEAD_RATIO`` dead data. This function is pure.

    Only the deepest level that overlaps a range counts. The levels above it hold little data and are compacted with it.

    Args:
        pending: The pending ranges.
        files: All live SST files.
        budget_bytes: The budget in bytes for also compacting files below the threshold, in order of decreasing dead
            fraction. If it is nonzero, at least one range is selected.
    """
    sst_index = _SstIndex(files)
    overlaps = [sst_index.find_overlapping(deleted_range) for deleted_range in pending]
    dead_bytes: dict[SstFile, float] = {}
    for deleted_range, overlapping in zip(pending, overlaps, strict=True):
        for file in overlapping:
            dead_bytes[file] = dead_bytes.get(file, 0.0) + deleted_range.reclaim_bytes / len(overlapping)
    ratios = [_dead_ratio(overlapping, dead_bytes) for overlapping in overlaps]
    selected = {index for index, ratio in enumerate(ratios) if ratio >= MIN_DEAD_RATIO}
    selected_files = {file for index in selected for file in overlaps[index]}
    if budget_bytes:
        remaining = set(range(len(pending))) - selected
        for index in sorted(remaining, key=lambda index: -ratios[index]):
            extra_files = set(overlaps[index]) - selected_files
            budget_bytes -= sum(file.size for file in extra_files)
            if budget_bytes < 0 and selected:
                break
            selected.add(index)
            selected_files |= extra_files
    return [deleted_range for index, deleted_range in enumerate(pending) if index in selected]


def _dead_ratio(overlapping: Sequence[SstFile], dead_bytes: Mapping[SstFile, float]) -> float:
    """Return the dead fraction of the files, or 1.0 if there are none, so that the range's marker is removed."""
    return (
        sum(dead_bytes[file] for file in overlapping) / sum(file.size for file in overlapping) if overlapping else 1.0
    )


def limit_ranges(pending: Sequence[DeletedRange]) -> tuple[list[DeletedRange], list[MarkerUpdate]]:
    """Coalesce ranges until at most ``MAX_PENDING_RANGES`` remain, and return them with the marker updates.

    In each pair of neighbours, the larger range is kept and takes over the size of the other. This function is pure.
    """
    remaining = list(pending)
    updates = list[MarkerUpdate]()
    while len(remaining) > MAX_PENDING_RANGES:
        ordered = sorted(remaining)
        remaining = [ordered.pop()] if len(ordered) % 2 else []
        for pair in zip(ordered[::2], ordered[1::2], strict=True):
            dropped, kept = sorted(pair, key=lambda deleted_range: deleted_range.reclaim_bytes)
            kept = kept._replace(reclaim_bytes=dropped.reclaim_bytes + kept.reclaim_bytes)
            remaining.append(kept)
            updates += [MarkerUpdate(dropped, keep=False), MarkerUpdate(kept, keep=True)]
    return remaining, updates


class _SstIndex:
    """An index of SST files by level, for overlap queries. Files in the same level are disjoint, except in level 0."""

    def __init__(self, files: Iterable[SstFile]) -> None:
        levels: dict[int, list[SstFile]] = {}
        for file in sorted(files, key=lambda sst: sst.first_key):
            levels.setdefault(file.level, []).append(file)
        self._levels = [
            (levels[level], [file.last_key for file in levels[level]]) for level in sorted(levels, reverse=True)
        ]

    def find_overlapping(self, deleted_range: DeletedRange) -> list[SstFile]:
        for files, last_keys in self._levels:
            begin = bisect_left(last_keys, deleted_range.start) if files[0].level else 0
            overlapping = []
            for file in islice(files, begin, None):
                if file.first_key >= deleted_range.end:
                    break
                if file.last_key >= deleted_range.start:
                    overlapping.append(file)
            if overlapping:
                return overlapping
        return []


class ReclaimQueue:
    """The thread-safe queue of deleted ranges awaiting compaction. The store reports its writes and flushes to it."""

    def __init__(self, persisted: Iterable[DeletedRange], now_ms: int) -> None:
        self._lock = threading.Lock()
        self._eligible, updates = limit_ranges(list(persisted))
        """Ranges deleted before the last flush, which are no longer in the active memtable."""
        self._unflushed: list[DeletedRange] = []
        self._unflushed_since_ms = now_ms
        # Keep running totals, because they are read after every write.
        self._eligible_bytes = _total_bytes(self._eligible)
        self._unflushed_bytes = 0
        self._next_check_ms = now_ms
        self._last_check_ms = now_ms - ACTIVE_INTERVAL_MS
        self._next_budget_ms = now_ms
        """The earliest time at which the ``URGENT_BUDGET_BYTES`` budget is available again."""
        self._marker_updates = deque(updates)
        """Marker updates in order. The reclaim thread appends to the queue, and the writer consumes from the front."""
        self.is_urgent = False
        """Whether the disk is nearly full. If so, even small deletions are reclaimed soon, within a budget."""

    @property
    def pending_bytes(self) -> int:
        """The estimated size of the data that is deleted but not yet reclaimed."""
        return self._eligible_bytes + self._unflushed_bytes

    def marker_updates(self) -> list[MarkerUpdate]:
        """Return the marker updates to include in the next write."""
        updates = self._marker_updates
        if not (count := len(updates)):
            return []
        # Use indexing: a deque iterator fails if the reclaim thread appends concurrently.
        return [updates[index] for index in range(min(count, MAX_UPDATES_PER_WRITE))]

    def on_write(
        self, deleted_ranges: Iterable[DeletedRange], applied_updates: Sequence[MarkerUpdate], now_ms: int
    ) -> None:
        """Record a completed write that deleted ``deleted_ranges`` and included ``applied_updates``."""
        for _ in applied_updates:
            self._marker_updates.popleft()
        with self._lock:
            for deleted_range in deleted_ranges:
                if not self._unflushed:
                    self._unflushed_since_ms = now_ms
                self._unflushed.append(deleted_range)
                self._unflushed_bytes += deleted_range.reclaim_bytes

    @property
    def has_unflushed(self) -> bool:
        """Whether the active memtable has deletions to reclaim."""
        return bool(self._unflushed)

    def needs_flush(self, now_ms: int) -> bool:
        """Return whether the deletions in the active memtable justify an early flush."""
        if not self._unflushed:
            return False
        if len(self._unflushed) >= FLUSH_THRESHOLD_RANGES:
            return True
        delay_ms = FLUSH_DELAY_MS
        if self.is_urgent:
            delay_ms = URGENT_FLUSH_DELAY_MS if self._unflushed_bytes >= URGENT_FLUSH_BYTES else ACTIVE_INTERVAL_MS
        return now_ms - self._unflushed_since_ms >= delay_ms or self._unflushed_bytes >= FLUSH_THRESHOLD_BYTES

    def on_flush(self) -> None:
        """Record a memtable switch, after which the ranges deleted so far are eligible for compaction."""
        with self._lock:
            self._eligible += self._unflushed
            self._eligible_bytes += self._unflushed_bytes
            self._unflushed = []
            self._unflushed_bytes = 0

    def is_due(self, now_ms: int) -> bool:
        """Return whether it is time to call ``dequeue``."""
        check_ms = (
            min(self._next_check_ms, self._last_check_ms + ACTIVE_INTERVAL_MS)
            if self.is_urgent
            else self._next_check_ms
        )
        return bool(self._eligible) and now_ms >= check_ms

    def eligible_ranges(self) -> tuple[DeletedRange, ...]:
        """Return the ranges deleted before the last flush. Call this before checking for immutable memtables."""
        with self._lock:
            return tuple(self._eligible)

    def dequeue(self, eligible: Sequence[DeletedRange], files: Iterable[SstFile], now_ms: int) -> list[DeletedRange]:
        """Select the ranges of ``eligible`` that are worth compacting now, and remove them from the queue."""
        budget_bytes = URGENT_BUDGET_BYTES if self.is_urgent and now_ms >= self._next_budget_ms else 0
        if budget_bytes:
            self._next_budget_ms = now_ms + IDLE_INTERVAL_MS
        selected = dict.fromkeys(select_ranges(eligible, files, budget_bytes))
        with self._lock:
            pending = self._eligible
            self._eligible = []
        # Do the slow part without the lock, which the event loop thread may be waiting for.
        remaining, updates = limit_ranges([deleted_range for deleted_range in pending if deleted_range not in selected])
        self._marker_updates.extend(updates)
        with self._lock:
            self._eligible += remaining
            self._eligible_bytes = _total_bytes(self._eligible)
            self._last_check_ms = now_ms
            self._next_check_ms = now_ms + (ACTIVE_INTERVAL_MS if selected else IDLE_INTERVAL_MS)
        return list(selected)

    def on_compaction_end(self, ranges: Sequence[DeletedRange], *, succeeded: bool) -> None:
        """Schedule the removal of the markers of ``ranges``, or requeue the ranges if the compaction failed."""
        if succeeded:
            self._marker_updates.extend(MarkerUpdate(deleted_range, keep=False) for deleted_range in ranges)
            return
        with self._lock:
            self._eligible += ranges
            self._eligible_bytes = _total_bytes(self._eligible)


def _total_bytes(ranges: Iterable[DeletedRange]) -> int:
    return sum(deleted_range.reclaim_bytes for deleted_range in ranges)


def inclusive_end(end: bytes) -> bytes:
    """Return an inclusive upper bound for the keys below ``end``, because ``compact_range`` includes its end key.

    The result sorts before ``end`` and after every smaller key of the schema. Passing ``end`` itself would flush a
    memtable that holds the next trim of the same stream, which starts at that key.
    """
    body = end.rstrip(b"\0")
    return body[:-1] + bytes((body[-1] - 1,)) + b"\xff" * 16 if body else end


def merge_adjacent(ranges: Iterable[DeletedRange]) -> list[DeletedRange]:
    """Sort the ranges and merge adjacent ones, so that a stream trimmed in several steps is compacted only once."""
    merged: list[DeletedRange] = []
    for deleted_range in sorted(ranges):
        if merged and merged[-1].end == deleted_range.start:
            last = merged.pop()
            merged.append(DeletedRange(last.start, deleted_range.end, last.reclaim_bytes + deleted_range.reclaim_bytes))
        else:
            merged.append(deleted_range)
    return merged
