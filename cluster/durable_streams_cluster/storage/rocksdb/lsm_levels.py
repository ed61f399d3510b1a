"""RocksDB's levels of table files: how large they are, and how they keep their proportions under a flood of writes.

Level 0 takes what memtables held. RocksDB rewrites all of it at once, together with all of the level below (the base),
and does that before it empties the base. So under a flood the base grows, each rewriting takes longer, and more waits
in level 0 meanwhile, until flushes wait as well, and with them every append: after 5 GiB at 25 MiB/s for 16 s, and for
longer each time. Two things end that: level 0 waits while the base is too large, and flushes come less often the more
files are in level 0.
"""

from collections.abc import Sequence
from typing import Final

from rocksdict import Rdict

from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.storage import io_errors

FANOUT: Final = 11
"""One file is rewritten with about ten of the level below."""
REWRITTEN_WITH: Final = 4
"""Files in level 0 with which RocksDB wants to rewrite it."""
_WAITS_UNTIL: Final = 20
"""The same while the base is too large. Fewer than ``_MANY``: many small files would else never be rewritten, and
nothing flushed any more."""
REFUSES_WITH: Final = 40
"""Files there with which it takes no more writes."""

_MANY: Final = 36
"""Files there with which a flush may have to wait for their rewriting."""
_SOME: Final = 12
_PAUSE_MS: Final = 100
"""Between two flushes, for each file there beyond ``_SOME``."""
_HEAVY, _LIGHT = 4, 2
"""Flushes that the base holds when level 0 begins to wait, and when it need not any more; its own goal is two."""


def table_bytes(flush_bytes: int) -> int:
    """The size of a table file below level 0."""
    return max(flush_bytes // 4, MIB)


def change(family: Rdict, option: str, value: str) -> None:
    """Set one while the store is open. Raises what RocksDB says."""
    try:
        family.set_options({option: value})
    except Exception as error:
        if not io_errors.is_full(error):  # It is in force, but could not be put into RocksDB's file of options.
            raise


def level_sizes(family: Rdict) -> dict[int, int]:
    """Bytes, to a MiB, of each level that has files."""
    return read_sizes(str(family.property_value("rocksdb.levelstats")))


def read_sizes(levels: str) -> dict[int, int]:
    """The same, out of RocksDB's list of levels (number, files, MiB)."""
    rows = [tuple(map(int, row.split())) for row in levels.splitlines()[2:]]
    return {level: mib * MIB for level, files, mib in rows if files}


def largest_rewrite(sizes: dict[int, int], table: int) -> int:
    """Bytes that RocksDB could rewrite at once, at most; rather more than less. ``table``: those of a table file."""
    below = [sizes[level] for level in sorted(sizes) if level]
    # All of level 0 with the first level below it that has anything; or one file of a level with those of the next.
    first = sizes[0] + sum(below[:1]) + MIB if 0 in sizes else 0
    return max(first, min(FANOUT * table, sum(below)) if len(below) > 1 else 0)


def wanted_trigger(sizes: dict[int, int], flush_bytes: int, now: int) -> int:
    """With how many files level 0 is to be rewritten, when that was ``now`` until now."""
    base = next((sizes[level] for level in sorted(sizes) if level), 0)
    if base > _HEAVY * flush_bytes:
        return _WAITS_UNTIL
    return REWRITTEN_WITH if base <= _LIGHT * flush_bytes else now


class Levels:
    """Those of a store that is open."""

    def __init__(self, families: tuple[Rdict, ...], data: Rdict, flush_bytes: int) -> None:
        """``data`` is the one of ``families`` that keeps what it gets."""
        self._families = families
        self._data = data
        self._flush_bytes = flush_bytes
        self._trigger = REWRITTEN_WITH

    def balance(self) -> None:
        """Let the base be emptied before level 0 comes to it, or no more."""
        wanted = wanted_trigger(level_sizes(self._data), self._flush_bytes, self._trigger)
        if wanted != self._trigger:
            change(self._data, "level0_file_num_compaction_trigger", str(wanted))
            self._trigger = wanted

    def pause_ms(self, rewritten: Sequence[bool]) -> int | None:
        """How long after a flush the next one may begin; None: it would wait for RocksDB, and all syncing with it.

        ``rewritten`` tells of which families files may be rewritten. RocksDB waits for no others, and neither must we:
        their files would not become fewer.
        """
        found = [
            family.property_int_value("rocksdb.num-files-at-level0") or 0
            for family, each in zip(self._families, rewritten, strict=True)
            if each
        ]
        files = max(found, default=0)
        return None if files >= _MANY else _PAUSE_MS * max(0, files - _SOME)
