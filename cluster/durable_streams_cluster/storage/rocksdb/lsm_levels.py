"""Sizing of the LSM levels, and flush pacing that keeps them balanced under sustained heavy writes.

Flushes write SST files to level 0. RocksDB compacts all of level 0 together with the entire base level (the first
non-empty level below it), and prefers that to compacting the base level. Under heavy writes the base level therefore
grows, each compaction takes longer, and more files accumulate in level 0. Eventually flushes stall, and appends with
them. Measured at 25 MiB/s, the first stall came after 5 GiB and lasted 16 s, and each later one was longer.

Two measures prevent this. Level 0 compactions are deferred while the base level is too large, and flushes are spaced
further apart as level 0 gains files.
"""

from collections.abc import Sequence
from typing import Final

from rocksdict import Rdict

from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.storage import io_errors

FANOUT: Final = 11
"""Files in a typical compaction: one input file and about ten overlapping files of the next level."""
L0_COMPACTION_TRIGGER: Final = 4
"""The number of level 0 files that normally triggers a compaction."""
_L0_DEFERRED_TRIGGER: Final = 20
"""The trigger while the base level is too large.

It must be below ``_L0_FLUSH_LIMIT``. Otherwise, many small files would never be compacted, and flushes would stop
permanently.
"""
L0_SLOWDOWN_TRIGGER: Final = 40
"""The number of level 0 files at which RocksDB stalls writes."""

_L0_FLUSH_LIMIT: Final = 36
"""The number of level 0 files at which a flush may block on a compaction."""
_L0_PACING_THRESHOLD: Final = 12
_DELAY_PER_FILE_MS: Final = 100
"""The delay between flushes for each level 0 file beyond ``_L0_PACING_THRESHOLD``."""
_BASE_HIGH_WATERMARK = 4
_BASE_LOW_WATERMARK = 2
"""Base level sizes at which level 0 compactions are deferred and resumed, as multiples of ``flush_bytes``.

The target size of the base level is twice ``flush_bytes``.
"""


def target_file_bytes(flush_bytes: int) -> int:
    """Return the target size of an SST file below level 0, in bytes."""
    return max(flush_bytes // 4, MIB)


def set_option(family: Rdict, option: str, value: str) -> None:
    """Set a column family option on an open store. RocksDB errors other than a full disk propagate."""
    try:
        family.set_options({option: value})
    except Exception as error:
        if not io_errors.is_disk_full(error):  # On a full disk the option takes effect; only the OPTIONS file is stale.
            raise


def level_sizes(family: Rdict) -> dict[int, int]:
    """Return the size in bytes of each non-empty level, with a resolution of 1 MiB."""
    return parse_level_stats(str(family.property_value("rocksdb.levelstats")))


def parse_level_stats(level_stats: str) -> dict[int, int]:
    """Parse ``rocksdb.levelstats`` (columns: level, files, MiB) into the size in bytes of each non-empty level."""
    rows = [tuple(map(int, row.split())) for row in level_stats.splitlines()[2:]]
    return {level: mib * MIB for level, files, mib in rows if files}


def max_compaction_bytes(sizes: dict[int, int], file_bytes: int) -> int:
    """Return an upper bound on the bytes of one compaction, given the level sizes and the target SST file size."""
    lower_levels = [sizes[level] for level in sorted(sizes) if level]
    # A compaction covers either all of level 0 and the base level, or one file and its overlap in the next level.
    l0_compaction = sizes[0] + sum(lower_levels[:1]) + MIB if 0 in sizes else 0
    return max(l0_compaction, min(FANOUT * file_bytes, sum(lower_levels)) if len(lower_levels) > 1 else 0)


def choose_l0_trigger(sizes: dict[int, int], flush_bytes: int, current: int) -> int:
    """Return the level 0 compaction trigger to use. Between the two thresholds, keep the current one."""
    base = next((sizes[level] for level in sorted(sizes) if level), 0)
    if base > _BASE_HIGH_WATERMARK * flush_bytes:
        return _L0_DEFERRED_TRIGGER
    return L0_COMPACTION_TRIGGER if base <= _BASE_LOW_WATERMARK * flush_bytes else current


class LevelBalancer:
    """The level 0 compaction and flush throttle of an open store."""

    def __init__(self, families: tuple[Rdict, ...], data: Rdict, flush_bytes: int) -> None:
        """Initialize the throttle. ``data`` is the member of ``families`` that holds long-lived data."""
        self._families = families
        self._data = data
        self._flush_bytes = flush_bytes
        self._trigger = L0_COMPACTION_TRIGGER

    def balance(self) -> None:
        """Defer or resume level 0 compactions, depending on the size of the base level."""
        trigger = choose_l0_trigger(level_sizes(self._data), self._flush_bytes, self._trigger)
        if trigger != self._trigger:
            set_option(self._data, "level0_file_num_compaction_trigger", str(trigger))
            self._trigger = trigger

    def flush_interval_ms(self, compaction_enabled: Sequence[bool]) -> int | None:
        """Return the minimum interval between flushes, or None if a flush would block and delay every sync.

        Args:
            compaction_enabled: Whether compactions are enabled in each column family. Like RocksDB, this method
                ignores column families with compactions disabled, because their level 0 cannot shrink.
        """
        l0_counts = [
            family.property_int_value("rocksdb.num-files-at-level0") or 0
            for family, is_enabled in zip(self._families, compaction_enabled, strict=True)
            if is_enabled
        ]
        files = max(l0_counts, default=0)
        return None if files >= _L0_FLUSH_LIMIT else _DELAY_PER_FILE_MS * max(0, files - _L0_PACING_THRESHOLD)
