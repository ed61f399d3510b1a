"""LSM levels under heavy writes: compaction order and flush pacing."""

from pathlib import Path
from random import Random
from typing import Any, cast

import pytest

from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.storage.rocksdb.lsm_levels import Levels, largest_rewrite, level_sizes, read_sizes
from tests.cluster.storage.crashes import DATA, ManualClock, reopen, write, written_out
from tests.support.server_process import until

TRIGGER = "level0_file_num_compaction_trigger"
MANY = 500_000


class Family:
    """A fake of the column family methods that ``Levels`` uses."""

    def __init__(self) -> None:
        self.files = 0
        self.sizes: dict[int, int] = {}
        self.options: list[dict[str, str]] = []

    def property_int_value(self, _: str) -> int:
        return self.files

    def property_value(self, _: str) -> str:
        return listed(self.sizes)

    def set_options(self, options: dict[str, str]) -> None:
        self.options.append(options)


def listed(sizes: dict[int, int]) -> str:
    """Format level sizes, given in MiB, like ``rocksdb.levelstats``."""
    rows = (f"  {each}        {int(each in sizes)}      {sizes.get(each, 0)}\n" for each in range(7))
    return "Level Files Size(MB)\n--------------------\n" + "".join(rows)


@pytest.mark.parametrize(
    ("sizes", "expected_mib"),
    [
        ({}, 0),
        ({0: 5}, 6),
        ({6: 900}, 0),
        ({0: 5, 6: 900}, 906),
        ({0: 5, 4: 30, 5: 70, 6: 900}, 44),
        ({0: 50, 4: 30, 5: 70, 6: 900}, 81),
        ({5: 7, 6: 8}, 15),
    ],
)
def test_the_largest_rewrite(sizes: dict[int, int], expected_mib: int) -> None:
    assert largest_rewrite(read_sizes(listed(sizes)), 4 * MIB) == expected_mib * MIB


def test_level_0_waits_while_the_level_below_it_is_too_large() -> None:
    family = Family()
    data = cast("Any", family)
    levels = Levels((data,), data, flush_bytes=10 * MIB)
    seen = []
    for base in (0, 40, 41, 90, 21, 20, 40):
        family.sizes, family.options = {0: 500, 4: base, 5: 1000}, []
        levels.balance()
        seen.append(family.options)
    assert seen == [[], [], [{TRIGGER: "20"}], [], [], [{TRIGGER: "4"}], []]


def test_flushes_pause_the_longer_the_more_files_wait_in_level_0() -> None:
    log, data = Family(), Family()
    levels = Levels((cast("Any", log), cast("Any", data)), cast("Any", data), flush_bytes=MIB)
    pauses = []
    for log.files, data.files in ((0, 12), (0, 13), (20, 13), (0, 35), (36, 0)):
        pauses.append(levels.pause_ms((True, True)))
    assert pauses == [0, 100, 800, 2300, None]
    data.files = 50
    assert levels.pause_ms((True, True)) is None
    log.files = 0
    assert levels.pause_ms((True, False)) == 0, "a column family with paused compactions must not delay flushes"


def test_a_store_is_not_due_before_its_pause_is_over(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = ManualClock()
    kv = reopen(tmp_path, clock, flush_bytes=1000)
    monkeypatch.setattr(Levels, "pause_ms", lambda *_: 500)
    write(kv)
    clock.now += 500
    assert kv.flush_due()
    kv.flush()
    written_out(kv)
    write(kv)
    clock.now += 499
    assert not kv.flush_due()
    clock.now += 1
    assert kv.flush_due()
    kv.close()


def test_small_flushes_beside_a_large_base_never_end_all_flushing(tmp_path: Path) -> None:
    kv = reopen(tmp_path, flush_bytes=MIB)
    batch = WriteBatch()
    for number in range(12):
        batch.put(DATA, b"%d" % number, Random(number).randbytes(MIB))
    kv.write(batch)
    kv.flush()
    data = kv._families[DATA]
    until(lambda: any(level_sizes(data)) and 0 not in level_sizes(data), "level 0 was not compacted")
    kv.tend()
    assert kv._levels._trigger > 4
    for _ in range(50):
        until(lambda: kv._levels.pause_ms(kv._room.rewritten) is not None, "flushes stopped")
        write(kv)
        kv.flush()
        written_out(kv)
    kv.close()


def test_a_small_cache_is_enough_to_know_what_is_not_there(tmp_path: Path) -> None:
    """Unpartitioned, the filter of an SST file with many small keys would exceed a cache shard and be reread."""
    kv = reopen(tmp_path, flush_bytes=64 * MIB)
    try:
        for first in range(0, MANY, 50_000):
            batch = WriteBatch()
            for number in range(first, first + 50_000):
                batch.put(DATA, b"%08d" % (2 * number), b"")
            kv.write(batch)
        kv.flush()
        kv._families[DATA].compact_range(None, None)
    finally:
        kv.close()
    # Reopen, because the filter of a file that was in level 0 stays pinned regardless of its size.
    kv = reopen(tmp_path)
    try:
        begun = _read_bytes()
        assert not any(kv.get(DATA, b"%08d" % (2 * number + 1)) for number in range(0, MANY, MANY // 1000))
        assert _read_bytes() - begun < 50 * MIB
    finally:
        kv.close()


def _read_bytes() -> int:
    """Return the number of bytes that this process has requested in read system calls."""
    return int(Path("/proc/self/io").read_text().split()[1])
