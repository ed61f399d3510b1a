"""LSM levels under heavy writes: compaction order and flush pacing."""

from pathlib import Path
from random import Random
from typing import Any, cast

import pytest

from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.storage.rocksdb.lsm_levels import (
    LevelBalancer,
    level_sizes,
    max_compaction_bytes,
    parse_level_stats,
)
from tests.cluster.storage.crashes import DATA, ManualClock, reopen, wait_for_flush, write
from tests.support.server_process import wait_until

TRIGGER = "level0_file_num_compaction_trigger"
KEY_COUNT = 500_000


class FakeColumnFamily:
    """A fake of the column family methods that ``LevelBalancer`` uses."""

    def __init__(self) -> None:
        self.files = 0
        self.sizes: dict[int, int] = {}
        self.options: list[dict[str, str]] = []

    def property_int_value(self, _: str) -> int:
        return self.files

    def property_value(self, _: str) -> str:
        return format_level_stats(self.sizes)

    def set_options(self, options: dict[str, str]) -> None:
        self.options.append(options)


def format_level_stats(sizes: dict[int, int]) -> str:
    """Format level sizes, given in MiB, like ``rocksdb.levelstats``."""
    rows = (f"  {level}        {int(level in sizes)}      {sizes.get(level, 0)}\n" for level in range(7))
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
def test_max_compaction_bytes(sizes: dict[int, int], expected_mib: int) -> None:
    assert max_compaction_bytes(parse_level_stats(format_level_stats(sizes)), 4 * MIB) == expected_mib * MIB


def test_defers_l0_compaction_while_base_level_is_too_large() -> None:
    family = FakeColumnFamily()
    data = cast("Any", family)
    levels = LevelBalancer((data,), data, flush_bytes=10 * MIB)
    option_changes = []
    for base in (0, 40, 41, 90, 21, 20, 40):
        family.sizes = {0: 500, 4: base, 5: 1000}
        family.options = []
        levels.balance()
        option_changes.append(family.options)
    assert option_changes == [[], [], [{TRIGGER: "20"}], [], [], [{TRIGGER: "4"}], []]


def test_flush_interval_grows_with_l0_file_count() -> None:
    log = FakeColumnFamily()
    data = FakeColumnFamily()
    levels = LevelBalancer((cast("Any", log), cast("Any", data)), cast("Any", data), flush_bytes=MIB)
    pauses = []
    for log.files, data.files in ((0, 12), (0, 13), (20, 13), (0, 35), (36, 0)):
        pauses.append(levels.flush_interval_ms((True, True)))
    assert pauses == [0, 100, 800, 2300, None]
    data.files = 50
    assert levels.flush_interval_ms((True, True)) is None
    log.files = 0
    assert levels.flush_interval_ms((True, False)) == 0, (
        "a column family with paused compactions must not delay flushes"
    )


def test_flush_is_not_due_within_flush_interval(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = ManualClock()
    kv = reopen(tmp_path, clock, flush_bytes=1000)
    monkeypatch.setattr(LevelBalancer, "flush_interval_ms", lambda *_: 500)
    write(kv)
    clock.now += 500
    assert kv.flush_due()
    kv.flush()
    wait_for_flush(kv)
    write(kv)
    clock.now += 499
    assert not kv.flush_due()
    clock.now += 1
    assert kv.flush_due()
    kv.close()


def test_small_flushes_continue_with_large_base_level(tmp_path: Path) -> None:
    kv = reopen(tmp_path, flush_bytes=MIB)
    batch = WriteBatch()
    for number in range(12 * 16):
        batch.put(DATA, b"%d" % number, Random(number).randbytes(MIB // 16))  # Too small for a blob file.
    kv.write(batch)
    kv.flush()
    data = kv._families[DATA]
    wait_until(lambda: any(level_sizes(data)) and 0 not in level_sizes(data), "level 0 was not compacted")
    kv.check_health()
    assert kv._level_balancer._trigger > 4
    for _ in range(50):
        wait_until(
            lambda: kv._level_balancer.flush_interval_ms(kv._disk_guard.compaction_enabled) is not None,
            "flushes stopped",
        )
        write(kv)
        kv.flush()
        wait_for_flush(kv)
    kv.close()


def test_negative_lookups_are_cheap_with_small_block_cache(tmp_path: Path) -> None:
    """Unpartitioned, the filter of an SST file with many small keys would exceed a cache shard and be reread."""
    kv = reopen(tmp_path, flush_bytes=64 * MIB)
    try:
        for first in range(0, KEY_COUNT, 50_000):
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
        bytes_before = _read_bytes()
        assert not any(kv.get(DATA, b"%08d" % (2 * number + 1)) for number in range(0, KEY_COUNT, KEY_COUNT // 1000))
        assert _read_bytes() - bytes_before < 50 * MIB
    finally:
        kv.close()


def _read_bytes() -> int:
    """Return the number of bytes that this process has requested in read system calls."""
    return int(Path("/proc/self/io").read_text().split()[1])
