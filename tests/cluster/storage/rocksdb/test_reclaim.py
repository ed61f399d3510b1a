"""The reclaim policy: selection of deleted ranges for compaction, and its timing."""

from collections import deque
from collections.abc import Iterator
from typing import Any

import pytest

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.storage.rocksdb.reclaim import (
    AGAIN_MS,
    CORRECTED,
    LATER_MS,
    MOST,
    PATIENCE_MS,
    SPARE_BYTES,
    URGENT_BYTES,
    URGENT_MS,
    WORTH_BYTES,
    Correction,
    File,
    Range,
    Waiting,
    choose,
    joined,
    last_before,
    mark_key,
    mark_value,
    read_mark,
    thinned,
)

# --- Selection


def test_a_range_is_worth_it_when_a_fifth_of_its_files_is_dead() -> None:
    files = [File(6, 100, b"a", b"f"), File(6, 100, b"g", b"m"), File(6, 100, b"n", b"z")]
    assert choose([Range(b"b", b"c", 19)], files) == []
    assert choose([Range(b"b", b"c", 20)], files) == [Range(b"b", b"c", 20)]
    assert choose([Range(b"e", b"h", 39)], files) == []
    assert choose([Range(b"e", b"h", 40)], files) == [Range(b"e", b"h", 40)]


def test_ranges_in_one_file_count_together() -> None:
    files = [File(6, 100, b"a", b"z")]
    ranges = [Range(bytes([each]), bytes([each]) + b"x", 7) for each in b"bcd"]
    assert choose(ranges[:2], files) == []
    assert choose(ranges, files) == ranges


def test_the_deepest_level_counts_and_above_it_files_overlap() -> None:
    files = [File(0, 5, b"a", b"z"), File(0, 5, b"b", b"c"), File(6, 100, b"a", b"f")]
    assert choose([Range(b"b", b"c", 10)], files) == []
    assert choose([Range(b"x", b"y", 1)], files) == [Range(b"x", b"y", 1)]


def test_a_range_with_no_file_is_done() -> None:
    assert choose([Range(b"b", b"c", 1)], []) == [Range(b"b", b"c", 1)]
    assert choose([Range(b"b", b"c", 1)], [File(6, 9, b"c", b"d")]) == [Range(b"b", b"c", 1)]


def test_neighbours_are_joined() -> None:
    ranges = [Range(b"c", b"d", 3), Range(b"a", b"b", 1), Range(b"b", b"c", 2), Range(b"x", b"y", 4)]
    assert joined(ranges) == [Range(b"a", b"d", 6), Range(b"x", b"y", 4)]


def test_the_last_key_before_an_end() -> None:
    for end in (b"S\0\1", b"S\1\0", b"S\1\0\0", bytes(range(1, 25))):
        number = int.from_bytes(end, "big")
        assert (number - 1).to_bytes(len(end), "big") < last_before(end) < end
    assert last_before(b"\0") == b"\0", "no key of the schema is smaller"


def test_a_mark_comes_back() -> None:
    dead = Range(b"S\0\1", b"S\0\2", 2**40)
    assert read_mark(mark_key(dead), mark_value(dead)) == dead
    with pytest.raises(CorruptData):
        read_mark(mark_key(dead), mark_value(dead)[:7])


# --- Timing


def test_a_deletion_waits_for_a_flush_then_for_a_look() -> None:
    waiting = Waiting([], 0)
    dead = Range(b"a", b"b", 1)
    assert not waiting.due(10**9)
    waiting.written([dead], [], 1_000)
    assert not waiting.due(10**9), "the deletion is still in the memtable"
    assert not waiting.needs_flush(1_000 + PATIENCE_MS - 1)
    assert waiting.needs_flush(1_000 + PATIENCE_MS)
    waiting.flushed()
    assert not waiting.needs_flush(10**9)
    assert waiting.due(2_000)
    files = [File(6, 100, b"a", b"z")]
    assert waiting.take(waiting.ready(), files, 2_000) == []
    assert not waiting.due(2_000 + LATER_MS - 1)
    assert waiting.due(2_000 + LATER_MS)
    assert waiting.take(waiting.ready(), [], 100_000) == [dead]
    assert waiting.waiting_bytes == 0
    waiting.written([dead], [], 100_000)
    waiting.flushed()
    assert not waiting.due(100_000 + AGAIN_MS - 1)
    assert waiting.due(100_000 + AGAIN_MS)


def test_much_is_flushed_at_once() -> None:
    waiting = Waiting([], 0)
    waiting.written([Range(b"a", b"b", WORTH_BYTES - 1)], [], 0)
    assert not waiting.needs_flush(1)
    waiting.written([Range(b"b", b"c", 1)], [], 0)
    assert waiting.needs_flush(1)


def test_a_full_disk_is_not_worn_out_by_somebody_who_deletes_a_little() -> None:
    """A client deletes 1 kB per second, each time in a different SST file."""
    table = 10 * MIB
    files = [File(6, table, b"%04d" % number, b"%04dz" % number) for number in range(1000)]
    waiting = Waiting([], 0)
    waiting.urgent = True
    flushes = rewritten = 0
    for second in range(1, 1000):
        now_ms = second * 1000
        waiting.written([Range(b"%04d" % second, b"%04dx" % second, 1000)], [], now_ms)
        if waiting.needs_flush(now_ms):
            flushes += 1
            waiting.flushed()
        if waiting.due(now_ms):
            rewritten += table * len(waiting.take(waiting.ready(), files, now_ms))
    assert 100 <= flushes <= 200
    assert 1000 * MIB <= rewritten <= 1000 * SPARE_BYTES / (LATER_MS / 1000)


def test_on_a_full_disk_what_frees_most_comes_first() -> None:
    files = [File(6, 20 * MIB, b"%d" % number, b"%dz" % number) for number in range(6)]
    ranges = [Range(b"%d" % number, b"%dx" % number, number * 1000) for number in range(6)]
    assert choose(ranges, files) == []
    assert choose(ranges, files, 64 * MIB) == ranges[3:]
    assert choose(ranges, files, 1) == [ranges[5]], "at least one range is selected"
    more = Range(b"5y", b"5z", 1)
    assert choose([*ranges, more], files, 21 * MIB) == [ranges[5], more], "its file is compacted anyway"


def test_on_a_full_disk_deletions_do_not_wait_long() -> None:
    waiting = Waiting([], 0)
    waiting.urgent = True
    waiting.written([Range(b"a", b"b", URGENT_BYTES - 1)], [], 1_000)
    assert not waiting.needs_flush(1_000 + AGAIN_MS - 1)
    assert waiting.needs_flush(1_000 + AGAIN_MS)
    waiting.written([Range(b"b", b"c", 1)], [], 1_000)
    assert not waiting.needs_flush(1_000 + URGENT_MS - 1)
    assert waiting.needs_flush(1_000 + URGENT_MS)
    waiting.flushed()
    files = [File(0, 10 * MIB, b"a", b"z")]
    assert waiting.due(2_000)
    waiting.urgent = False
    assert waiting.take(waiting.ready(), files, 2_000) == []
    assert not waiting.due(2_000 + AGAIN_MS)
    waiting.urgent = True
    assert waiting.due(2_000 + AGAIN_MS)
    assert len(waiting.take(waiting.ready(), files, 2_000 + AGAIN_MS)) == 2


def test_the_record_is_corrected_a_part_at_a_time_and_by_writes_that_took_place() -> None:
    waiting = Waiting([], 0)
    ranges = [Range(b"%04d" % number, b"%04dx" % number, 1) for number in range(CORRECTED + 2)]
    gone = [Correction(dead, stays=False) for dead in ranges]
    waiting.ended(ranges, done=True)
    assert waiting.corrections() == gone[:CORRECTED]
    assert waiting.corrections() == gone[:CORRECTED], "updates stay queued until a write succeeds"
    waiting.written([], gone[:CORRECTED], 0)
    assert waiting.corrections() == gone[CORRECTED:]


def test_of_many_ranges_some_stand_for_all() -> None:
    """Regression: after a million small streams were deleted, every range was kept in memory."""
    ranges = [Range(b"%06d" % number, b"%06dx" % number, number + 1) for number in range(4 * MOST + 3)]
    left, corrections = thinned(ranges)
    assert MOST / 2 <= len(left) <= MOST
    assert sum(dead.frees for dead in left) == sum(dead.frees for dead in ranges)
    on_record = {dead.start: dead for dead in ranges}
    for dead, stays in corrections:
        if stays:
            on_record[dead.start] = dead
        else:
            del on_record[dead.start]
    assert sorted(on_record.values()) == sorted(left)
    assert thinned(left) == (left, [])


def test_what_waits_is_thinned_at_a_look_and_at_a_start() -> None:
    ranges = [Range(b"%06d" % number, b"%06dx" % number, 10) for number in range(MOST + 2)]
    files = [File(6, 100 * MIB, b"0", b"9")]
    for waiting in (Waiting(ranges, 0), Waiting([], 0)):
        waiting.written(ranges, [], 0)
        waiting.flushed()
        assert waiting.take(waiting.ready(), files, 0) == []
        assert len(waiting.ready()) <= MOST
        assert waiting.corrections()


def test_more_may_be_reclaimed_while_a_write_looks_at_the_record() -> None:
    """Regression: this race between the writer and the reclaim thread crashed a node after an hour of load."""

    class Shared(deque[Correction]):
        """A deque that simulates a concurrent append during every read."""

        def __len__(self) -> int:
            self.append(first)
            return super().__len__() - 1

        def __getitem__(self, place: Any) -> Any:
            self.append(first)
            return super().__getitem__(place)

        def __iter__(self) -> Iterator[Correction]:
            found = super().__iter__()
            self.append(first)
            return found

    waiting, first = Waiting([], 0), Correction(Range(b"a", b"b", 1), stays=False)
    waiting._corrections = Shared([first])
    assert waiting.corrections() == [first]
