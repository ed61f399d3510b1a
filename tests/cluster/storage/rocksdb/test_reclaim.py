"""The reclaim policy: selection of deleted ranges for compaction, and its timing."""

from collections import deque
from collections.abc import Iterator
from typing import Any

import pytest

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.storage.rocksdb.reclaim import (
    ACTIVE_INTERVAL_MS,
    FLUSH_DELAY_MS,
    FLUSH_THRESHOLD_BYTES,
    FLUSH_THRESHOLD_RANGES,
    IDLE_INTERVAL_MS,
    MAX_PENDING_RANGES,
    MAX_UPDATES_PER_WRITE,
    URGENT_BUDGET_BYTES,
    URGENT_FLUSH_BYTES,
    URGENT_FLUSH_DELAY_MS,
    DeletedRange,
    MarkerUpdate,
    ReclaimQueue,
    SstFile,
    decode_marker,
    inclusive_end,
    limit_ranges,
    marker_key,
    marker_value,
    merge_adjacent,
    select_ranges,
)

pytestmark = pytest.mark.slow

# --- Selection


def test_selects_range_when_a_fifth_of_its_files_is_dead() -> None:
    files = [SstFile(6, 100, b"a", b"f"), SstFile(6, 100, b"g", b"m"), SstFile(6, 100, b"n", b"z")]
    assert select_ranges([DeletedRange(b"b", b"c", 19)], files) == []
    assert select_ranges([DeletedRange(b"b", b"c", 20)], files) == [DeletedRange(b"b", b"c", 20)]
    assert select_ranges([DeletedRange(b"e", b"h", 39)], files) == []
    assert select_ranges([DeletedRange(b"e", b"h", 40)], files) == [DeletedRange(b"e", b"h", 40)]


def test_sums_ranges_in_same_file() -> None:
    files = [SstFile(6, 100, b"a", b"z")]
    ranges = [DeletedRange(bytes([letter]), bytes([letter]) + b"x", 7) for letter in b"bcd"]
    assert select_ranges(ranges[:2], files) == []
    assert select_ranges(ranges, files) == ranges


def test_uses_deepest_overlapping_level() -> None:
    files = [SstFile(0, 5, b"a", b"z"), SstFile(0, 5, b"b", b"c"), SstFile(6, 100, b"a", b"f")]
    assert select_ranges([DeletedRange(b"b", b"c", 10)], files) == []
    assert select_ranges([DeletedRange(b"x", b"y", 1)], files) == [DeletedRange(b"x", b"y", 1)]


def test_selects_range_without_overlapping_files() -> None:
    assert select_ranges([DeletedRange(b"b", b"c", 1)], []) == [DeletedRange(b"b", b"c", 1)]
    assert select_ranges([DeletedRange(b"b", b"c", 1)], [SstFile(6, 9, b"c", b"d")]) == [DeletedRange(b"b", b"c", 1)]


def test_merges_adjacent_ranges() -> None:
    ranges = [
        DeletedRange(b"c", b"d", 3),
        DeletedRange(b"a", b"b", 1),
        DeletedRange(b"b", b"c", 2),
        DeletedRange(b"x", b"y", 4),
    ]
    assert merge_adjacent(ranges) == [DeletedRange(b"a", b"d", 6), DeletedRange(b"x", b"y", 4)]


def test_inclusive_end() -> None:
    for end in (b"S\0\1", b"S\1\0", b"S\1\0\0", bytes(range(1, 25))):
        number = int.from_bytes(end, "big")
        assert (number - 1).to_bytes(len(end), "big") < inclusive_end(end) < end
    assert inclusive_end(b"\0") == b"\0", "no key of the schema is smaller"


def test_marker_round_trip() -> None:
    deleted_range = DeletedRange(b"S\0\1", b"S\0\2", 2**40)
    assert decode_marker(marker_key(deleted_range), marker_value(deleted_range)) == deleted_range
    with pytest.raises(CorruptData):
        decode_marker(marker_key(deleted_range), marker_value(deleted_range)[:7])


# --- Timing


def test_range_waits_for_flush_and_next_check() -> None:
    queue = ReclaimQueue([], 0)
    deleted_range = DeletedRange(b"a", b"b", 1)
    assert not queue.is_due(10**9)
    queue.on_write([deleted_range], [], 1_000)
    assert not queue.is_due(10**9), "the deletion is still in the memtable"
    assert not queue.needs_flush(1_000 + FLUSH_DELAY_MS - 1)
    assert queue.needs_flush(1_000 + FLUSH_DELAY_MS)
    queue.on_flush()
    assert not queue.needs_flush(10**9)
    assert queue.is_due(2_000)
    files = [SstFile(6, 100, b"a", b"z")]
    assert queue.dequeue(queue.eligible_ranges(), files, 2_000) == []
    assert not queue.is_due(2_000 + IDLE_INTERVAL_MS - 1)
    assert queue.is_due(2_000 + IDLE_INTERVAL_MS)
    assert queue.dequeue(queue.eligible_ranges(), [], 100_000) == [deleted_range]
    assert queue.pending_bytes == 0
    queue.on_write([deleted_range], [], 100_000)
    queue.on_flush()
    assert not queue.is_due(100_000 + ACTIVE_INTERVAL_MS - 1)
    assert queue.is_due(100_000 + ACTIVE_INTERVAL_MS)


def test_large_deletion_triggers_immediate_flush() -> None:
    queue = ReclaimQueue([], 0)
    queue.on_write([DeletedRange(b"a", b"b", FLUSH_THRESHOLD_BYTES - 1)], [], 0)
    assert not queue.needs_flush(1)
    queue.on_write([DeletedRange(b"b", b"c", 1)], [], 0)
    assert queue.needs_flush(1)


def test_many_small_deletions_trigger_immediate_flush() -> None:
    queue = ReclaimQueue([], 0)
    for number in range(FLUSH_THRESHOLD_RANGES):
        assert not queue.needs_flush(1)
        queue.on_write([DeletedRange(b"%04d" % number, b"%04dx" % number, 1)], [], 0)
    assert queue.needs_flush(1)


def test_small_deletions_on_full_disk_cause_bounded_compaction() -> None:
    """A client deletes 1 kB per second, each time in a different SST file."""
    file_bytes = 10 * MIB
    files = [SstFile(6, file_bytes, b"%04d" % number, b"%04dz" % number) for number in range(1000)]
    queue = ReclaimQueue([], 0)
    queue.is_urgent = True
    flushes = compacted_bytes = 0
    for second in range(1, 1000):
        now_ms = second * 1000
        queue.on_write([DeletedRange(b"%04d" % second, b"%04dx" % second, 1000)], [], now_ms)
        if queue.needs_flush(now_ms):
            flushes += 1
            queue.on_flush()
        if queue.is_due(now_ms):
            compacted_bytes += file_bytes * len(queue.dequeue(queue.eligible_ranges(), files, now_ms))
    assert 100 <= flushes <= 200
    assert 1000 * MIB <= compacted_bytes <= 1000 * URGENT_BUDGET_BYTES / (IDLE_INTERVAL_MS / 1000)


def test_urgent_budget_prefers_highest_dead_ratio() -> None:
    files = [SstFile(6, 20 * MIB, b"%d" % number, b"%dz" % number) for number in range(6)]
    ranges = [DeletedRange(b"%d" % number, b"%dx" % number, number * 1000) for number in range(6)]
    assert select_ranges(ranges, files) == []
    assert select_ranges(ranges, files, 64 * MIB) == ranges[3:]
    assert select_ranges(ranges, files, 1) == [ranges[5]], "at least one range is selected"
    same_file = DeletedRange(b"5y", b"5z", 1)
    assert select_ranges([*ranges, same_file], files, 21 * MIB) == [ranges[5], same_file], (
        "its file is compacted anyway"
    )


def test_urgent_mode_shortens_delays() -> None:
    queue = ReclaimQueue([], 0)
    queue.is_urgent = True
    queue.on_write([DeletedRange(b"a", b"b", URGENT_FLUSH_BYTES - 1)], [], 1_000)
    assert not queue.needs_flush(1_000 + ACTIVE_INTERVAL_MS - 1)
    assert queue.needs_flush(1_000 + ACTIVE_INTERVAL_MS)
    queue.on_write([DeletedRange(b"b", b"c", 1)], [], 1_000)
    assert not queue.needs_flush(1_000 + URGENT_FLUSH_DELAY_MS - 1)
    assert queue.needs_flush(1_000 + URGENT_FLUSH_DELAY_MS)
    queue.on_flush()
    files = [SstFile(0, 10 * MIB, b"a", b"z")]
    assert queue.is_due(2_000)
    queue.is_urgent = False
    assert queue.dequeue(queue.eligible_ranges(), files, 2_000) == []
    assert not queue.is_due(2_000 + ACTIVE_INTERVAL_MS)
    queue.is_urgent = True
    assert queue.is_due(2_000 + ACTIVE_INTERVAL_MS)
    assert len(queue.dequeue(queue.eligible_ranges(), files, 2_000 + ACTIVE_INTERVAL_MS)) == 2


def test_marker_updates_are_batched_and_kept_until_written() -> None:
    queue = ReclaimQueue([], 0)
    ranges = [DeletedRange(b"%04d" % number, b"%04dx" % number, 1) for number in range(MAX_UPDATES_PER_WRITE + 2)]
    removals = [MarkerUpdate(deleted_range, keep=False) for deleted_range in ranges]
    queue.on_compaction_end(ranges, succeeded=True)
    assert queue.marker_updates() == removals[:MAX_UPDATES_PER_WRITE]
    assert queue.marker_updates() == removals[:MAX_UPDATES_PER_WRITE], "updates stay queued until a write succeeds"
    queue.on_write([], removals[:MAX_UPDATES_PER_WRITE], 0)
    assert queue.marker_updates() == removals[MAX_UPDATES_PER_WRITE:]


def test_limit_ranges_preserves_total_bytes() -> None:
    """Regression: after a million small streams were deleted, every range was kept in memory."""
    ranges = [
        DeletedRange(b"%06d" % number, b"%06dx" % number, number + 1) for number in range(4 * MAX_PENDING_RANGES + 3)
    ]
    remaining, updates = limit_ranges(ranges)
    assert MAX_PENDING_RANGES / 2 <= len(remaining) <= MAX_PENDING_RANGES
    assert sum(deleted_range.reclaim_bytes for deleted_range in remaining) == sum(
        deleted_range.reclaim_bytes for deleted_range in ranges
    )
    persisted = {deleted_range.start: deleted_range for deleted_range in ranges}
    for deleted_range, keep in updates:
        if keep:
            persisted[deleted_range.start] = deleted_range
        else:
            del persisted[deleted_range.start]
    assert sorted(persisted.values()) == sorted(remaining)
    assert limit_ranges(remaining) == (remaining, [])


def test_limits_pending_ranges_at_startup_and_dequeue() -> None:
    ranges = [DeletedRange(b"%06d" % number, b"%06dx" % number, 10) for number in range(MAX_PENDING_RANGES + 2)]
    files = [SstFile(6, 100 * MIB, b"0", b"9")]
    for queue in (ReclaimQueue(ranges, 0), ReclaimQueue([], 0)):
        queue.on_write(ranges, [], 0)
        queue.on_flush()
        assert queue.dequeue(queue.eligible_ranges(), files, 0) == []
        assert len(queue.eligible_ranges()) <= MAX_PENDING_RANGES
        assert queue.marker_updates()


def test_marker_updates_tolerate_concurrent_append() -> None:
    """Regression: this race between the writer and the reclaim thread crashed a node after an hour of load."""

    class RacingDeque(deque[MarkerUpdate]):
        """A deque that simulates a concurrent append during every read."""

        def __len__(self) -> int:
            self.append(first)
            return super().__len__() - 1

        def __getitem__(self, index: Any) -> Any:
            self.append(first)
            return super().__getitem__(index)

        def __iter__(self) -> Iterator[MarkerUpdate]:
            iterator = super().__iter__()
            self.append(first)
            return iterator

    queue = ReclaimQueue([], 0)
    first = MarkerUpdate(DeletedRange(b"a", b"b", 1), keep=False)
    queue._marker_updates = RacingDeque([first])
    assert queue.marker_updates() == [first]
