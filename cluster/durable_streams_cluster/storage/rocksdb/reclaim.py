"""The policy that selects deleted key ranges for manual compaction, to reclaim their disk space.

A deletion only hides data until its SST files are compacted. RocksDB compacts a level only when later writes push it
over its size limit, so a deleted 1 GB stream could stay on disk for days. Compacting immediately would cost more than
it frees if most of a file is still live. Ranges therefore wait until a fifth of their overlapping files is dead
(``choose``). Each pending range is persisted as a marker key in the same batch as its deletion, so it survives a
restart.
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

WORTH_BYTES: Final = 64 * MIB
"""Flush immediately if the memtable holds deletions of this many bytes, and otherwise after ``PATIENCE_MS``."""
PATIENCE_MS: Final = 20_000
URGENT_BYTES: Final = MIB
URGENT_MS: Final = 1_000
"""On a nearly full disk, the delay before flushing deletions of at least ``URGENT_BYTES``.

Smaller deletions are flushed after ``AGAIN_MS``. Shorter delays would be wasteful: the disk can stay nearly full for
hours while a client keeps deleting small amounts, and each flush leads to a compaction.
"""
SPARE_BYTES: Final = 64 * MIB
"""On a nearly full disk, the budget per ``LATER_MS`` for compacting files with less than ``DEAD_SHARE`` dead data.

The levels above add about the same amount. Without a budget, deleting one 20 kB stream per second caused 50 MB/s of
compaction.
"""
AGAIN_MS: Final = 5_000
LATER_MS: Final = 30_000
"""The delay after a check that selected nothing, because the result rarely changes soon."""
DEAD_SHARE: Final = 0.2
"""The fraction of dead data at which a file is compacted. On average, dead data stays below 25 % of live data."""

MOST: Final = 20_000
"""Maximum pending ranges, to bound memory. Above it, neighbouring ranges, which share a file, are coalesced."""
CORRECTED: Final = 500
"""Maximum marker updates per write, because a write blocks the event loop."""

MARK: Final = b"\1"
"""The prefix of marker keys. The batch sequence keys in the same column family start with a zero byte."""
_VALUE: Final = Struct(">Q")


class Range(NamedTuple):
    """A deleted key range ``[start, end)`` and the estimated size of its data in bytes."""

    start: bytes
    end: bytes
    frees: int


class Correction(NamedTuple):
    """A pending change to the marker of a range: overwrite it if ``stays`` is true, and otherwise delete it."""

    dead: Range
    stays: bool


class File(NamedTuple):
    """An SST file: its level, its size in bytes, and its first and last key."""

    level: int
    size: int
    first: bytes
    last: bytes


def mark_key(dead: Range) -> bytes:
    """Return the key of the marker that persists a pending range."""
    return MARK + dead.start


def mark_value(dead: Range) -> bytes:
    """Return the value of the marker that persists a pending range."""
    return _VALUE.pack(dead.frees) + dead.end


def read_mark(key: bytes, value: bytes) -> Range:
    """Decode a marker into its range, or raise ``CorruptData``."""
    if len(value) < _VALUE.size:
        raise CorruptData(f"reclaim marker has {len(value)} bytes, expected at least {_VALUE.size}")
    return Range(key[len(MARK) :], value[_VALUE.size :], int(_VALUE.unpack_from(value)[0]))


def choose(waiting: Sequence[Range], files: Iterable[File], spare: int = 0) -> list[Range]:
    """Return the ranges whose SST files contain at least ``DEAD_SHARE`` dead data. This function is pure.

    Only the deepest level that overlaps a range counts. The levels above it hold little data and are compacted with it.

    Args:
        waiting: The pending ranges.
        files: All live SST files.
        spare: The budget in bytes for also compacting files below the threshold, in order of decreasing dead fraction.
            If it is nonzero, at least one range is selected.
    """
    tables = _Tables(files)
    around = [tables.around(dead) for dead in waiting]
    dead_in: dict[File, float] = {}
    for dead, touched in zip(waiting, around, strict=True):
        for file in touched:
            dead_in[file] = dead_in.get(file, 0.0) + dead.frees / len(touched)
    shares = [_share(touched, dead_in) for touched in around]
    chosen = {place for place, share in enumerate(shares) if share >= DEAD_SHARE}
    rewritten = {file for place in chosen for file in around[place]}
    for place in sorted(set(range(len(waiting))) - chosen, key=lambda place: -shares[place]) if spare else ():
        more = set(around[place]) - rewritten
        spare -= sum(file.size for file in more)
        if spare < 0 and chosen:
            break
        chosen.add(place)
        rewritten |= more
    return [dead for place, dead in enumerate(waiting) if place in chosen]


def _share(touched: Sequence[File], dead_in: Mapping[File, float]) -> float:
    """Return the dead fraction of the files, or 1.0 if there are none, so that the range's marker is removed."""
    return sum(dead_in[file] for file in touched) / sum(file.size for file in touched) if touched else 1.0


def thinned(waiting: Sequence[Range]) -> tuple[list[Range], list[Correction]]:
    """Coalesce ranges until at most ``MOST`` remain. Return them with the marker updates. This function is pure.

    Of each pair of neighbours, the larger range is kept and takes over the size of the other.
    """
    left, corrections = list(waiting), list[Correction]()
    while len(left) > MOST:
        ordered = sorted(left)
        left = [ordered.pop()] if len(ordered) % 2 else []
        for pair in zip(ordered[::2], ordered[1::2], strict=True):
            goes, stays = sorted(pair, key=lambda dead: dead.frees)
            stays = stays._replace(frees=goes.frees + stays.frees)
            left.append(stays)
            corrections += [Correction(goes, stays=False), Correction(stays, stays=True)]
    return left, corrections


class _Tables:
    """An index of SST files by level, for overlap queries. Files in the same level are disjoint, except in level 0."""

    def __init__(self, files: Iterable[File]) -> None:
        levels: dict[int, list[File]] = {}
        for file in sorted(files, key=lambda each: each.first):
            levels.setdefault(file.level, []).append(file)
        self._levels = [
            (levels[level], [file.last for file in levels[level]]) for level in sorted(levels, reverse=True)
        ]

    def around(self, dead: Range) -> list[File]:
        for files, lasts in self._levels:
            begin = bisect_left(lasts, dead.start) if files[0].level else 0
            touched = []
            for file in islice(files, begin, None):
                if file.first >= dead.end:
                    break
                if file.last >= dead.start:
                    touched.append(file)
            if touched:
                return touched
        return []


class Waiting:
    """The thread-safe queue of deleted ranges awaiting compaction. The store reports its writes and flushes to it."""

    def __init__(self, found: Iterable[Range], now_ms: int) -> None:
        self._lock = threading.Lock()
        self._ready, corrections = thinned(list(found))
        """Ranges deleted before the last flush, which are no longer in the active memtable."""
        self._fresh: list[Range] = []
        self._fresh_since_ms = now_ms
        # Keep running totals, because they are read after every write.
        self._ready_bytes = _frees(self._ready)
        self._fresh_bytes = 0
        self._look_ms = now_ms
        """The time of the next check."""
        self._looked_ms = now_ms - AGAIN_MS
        self._spare_ms = now_ms
        """The earliest time at which the ``SPARE_BYTES`` budget is available again."""
        self._corrections = deque(corrections)
        """Marker updates in order. The reclaim thread appends to the queue, and the writer consumes from the front."""
        self.urgent = False
        """Whether the disk is nearly full. If so, even small deletions are reclaimed soon, within a budget."""

    @property
    def waiting_bytes(self) -> int:
        """The estimated size of the data that is deleted but not yet reclaimed."""
        return self._ready_bytes + self._fresh_bytes

    def corrections(self) -> list[Correction]:
        """Return the marker updates to include in the next write."""
        due = self._corrections
        # Use indexing: a deque iterator fails if the reclaim thread appends concurrently.
        return [due[place] for place in range(min(len(due), CORRECTED))]

    def written(self, dead: Iterable[Range], corrected: Sequence[Correction], now_ms: int) -> None:
        """Record a completed write that deleted the ranges ``dead`` and applied the marker updates ``corrected``."""
        for _ in corrected:
            self._corrections.popleft()
        with self._lock:
            for each in dead:
                if not self._fresh:
                    self._fresh_since_ms = now_ms
                self._fresh.append(each)
                self._fresh_bytes += each.frees

    def needs_flush(self, now_ms: int) -> bool:
        """Return whether the deletions in the active memtable justify an early flush."""
        if not self._fresh:
            return False
        patience_ms = PATIENCE_MS
        if self.urgent:
            patience_ms = URGENT_MS if self._fresh_bytes >= URGENT_BYTES else AGAIN_MS
        return now_ms - self._fresh_since_ms >= patience_ms or self._fresh_bytes >= WORTH_BYTES

    def flushed(self) -> None:
        """Record a memtable switch, after which the ranges deleted so far are eligible for compaction."""
        with self._lock:
            self._ready += self._fresh
            self._ready_bytes += self._fresh_bytes
            self._fresh, self._fresh_bytes = [], 0

    def due(self, now_ms: int) -> bool:
        """Return whether it is time to call ``take``."""
        look_ms = min(self._look_ms, self._looked_ms + AGAIN_MS) if self.urgent else self._look_ms
        return bool(self._ready) and now_ms >= look_ms

    def ready(self) -> tuple[Range, ...]:
        """Return the ranges deleted before the last flush. Call this before checking for immutable memtables."""
        with self._lock:
            return tuple(self._ready)

    def take(self, ready: Sequence[Range], files: Iterable[File], now_ms: int) -> list[Range]:
        """Select the ranges of ``ready`` that are worth compacting now, and remove them from the queue."""
        spare = SPARE_BYTES if self.urgent and now_ms >= self._spare_ms else 0
        if spare:
            self._spare_ms = now_ms + LATER_MS
        chosen = dict.fromkeys(choose(ready, files, spare))
        with self._lock:
            waiting, self._ready = self._ready, []
        # Do the slow part without the lock, which the event loop thread may be waiting for.
        left, corrections = thinned([dead for dead in waiting if dead not in chosen])
        self._corrections.extend(corrections)
        with self._lock:
            self._ready += left
            self._ready_bytes = _frees(self._ready)
            self._looked_ms, self._look_ms = now_ms, now_ms + (AGAIN_MS if chosen else LATER_MS)
        return list(chosen)

    def ended(self, taken: Sequence[Range], *, done: bool) -> None:
        """Schedule the removal of the markers of ``taken`` if ``done`` is true, and otherwise requeue the ranges."""
        if done:
            self._corrections.extend(Correction(dead, stays=False) for dead in taken)
            return
        with self._lock:
            self._ready += taken
            self._ready_bytes = _frees(self._ready)


def _frees(ranges: Iterable[Range]) -> int:
    return sum(dead.frees for dead in ranges)


def last_before(end: bytes) -> bytes:
    """Return an inclusive upper bound for the keys below ``end``, because ``compact_range`` includes its end key.

    The result sorts before ``end`` and after every smaller key of the schema. Passing ``end`` itself would flush a
    memtable that holds the next trim of the same stream, which starts at that key.
    """
    body = end.rstrip(b"\0")
    return body[:-1] + bytes((body[-1] - 1,)) + b"\xff" * 16 if body else end


def joined(ranges: Iterable[Range]) -> list[Range]:
    """Sort the ranges and merge adjacent ones, so that a stream trimmed in several steps is compacted only once."""
    found: list[Range] = []
    for dead in sorted(ranges):
        if found and found[-1].end == dead.start:
            last = found.pop()
            found.append(Range(last.start, dead.end, last.frees + dead.frees))
        else:
            found.append(dead)
    return found
