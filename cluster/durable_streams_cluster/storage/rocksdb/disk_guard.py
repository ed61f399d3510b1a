"""Protection against a full disk: pauses compactions and releases the ballast when free space is low."""

import contextlib
import logging
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from rocksdict import Rdict

from durable_streams_cluster.common.limits import MIB, DiskPlan
from durable_streams_cluster.storage import io_errors
from durable_streams_cluster.storage.ballast import Share, measure
from durable_streams_cluster.storage.kv import Family, Space
from durable_streams_cluster.storage.rocksdb.lsm_levels import change, largest_rewrite, level_sizes, table_bytes

_log: Final = logging.getLogger(__name__)

_CALM: Final = 4
"""If free space is at least this multiple of the reserve, compaction sizes are not estimated."""
_STEADY: Final = 5
"""Consecutive checks without a drop in free space that are required before the ballast is released."""
_REST: Final = 10
"""Checks to pause compactions for after one ran out of space. RocksDB polls for free space every five seconds."""
_OPENING: Final = 8 * MIB
"""Space needed to open the store, excluding the memtable flush: a new MANIFEST, OPTIONS file and info log."""

_PROPERTIES: Final = {
    "memtable_bytes": "rocksdb.cur-size-all-mem-tables",
    "sst_bytes": "rocksdb.total-sst-files-size",
    "blob_bytes": "rocksdb.total-blob-file-size",
    "immutable_memtables": "rocksdb.num-immutable-mem-table",
    "pending_compaction_bytes": "rocksdb.estimate-pending-compaction-bytes",
}


def make_room(database: Path, share: Share) -> bool:
    """Shrink the ballast if the store would otherwise lack the disk space to open.

    Returns:
        Whether there is enough free space to open the store with compactions enabled.

    Raises:
        OSError: The disk cannot be measured or the ballast cannot be truncated.
    """
    found = share.measure(database)
    if found.free < _OPENING + wal_bytes(database) and not found.few_files:
        _give_room(database, share, found.free)
    return found.free >= 2 * share.plan.reserve


def make_hidden_room(database: Path, share: Share) -> bool:
    """Shrink the ballast after an open failed for lack of space, if the cause is an exhausted quota.

    A quota is assumed if the file system reports enough free space.

    Returns:
        Whether any space was released.

    Raises:
        OSError: The disk cannot be measured or the ballast cannot be truncated.
    """
    enough = share.measure(database).free >= _OPENING + wal_bytes(database)
    return enough and _give_room(database, share, 0)


def _give_room(database: Path, share: Share, free: int) -> bool:
    needed = _OPENING + wal_bytes(database)
    # Release only what is needed: another process may be filling the disk, and reclaiming deleted data needs space too.
    given = share.ballast.give(needed - free)
    if given:
        _log.warning(
            "disk is full; shrank the ballast file to open the store",
            extra={"fields": {"free_mib": free // MIB, "required_mib": needed // MIB, "released_mib": given // MIB}},
        )
    return given > 0


def wal_bytes(database: Path) -> int:
    """Return the total size of the WAL files, in bytes."""
    if not database.exists():
        return 0
    total = 0
    with os.scandir(database) as files:
        for file in files:
            if file.name.endswith(".log"):
                with contextlib.suppress(FileNotFoundError):  # RocksDB has just deleted it after a flush.
                    total += file.stat().st_size
    return total


class Room:
    """The disk space monitor of an open store. ``look`` runs on the disk thread; any thread can query the state."""

    def __init__(
        self, database: Rdict, families: tuple[Rdict, ...], path: Path, share: Share | None, *, compacting: bool
    ) -> None:
        """Initialize the monitor.

        Args:
            database: The default column family.
            families: The other column families, in the order of ``Family``.
            path: The RocksDB directory.
            share: The disk space budget, or None to disable monitoring.
            compacting: Whether the store was opened with compactions enabled.
        """
        self._all = (*families, database)
        self._families = families
        self._path = path
        self._share = share
        self._allowed = [compacting] * len(families)
        """Whether each column family may compact. The default column family is tiny and always may."""
        self._said = False
        self._free = 0
        """Free bytes at the last check."""
        self._steady = 0
        """Consecutive checks at which free space has not dropped."""
        self._errors = 0
        """The number of RocksDB background errors that were already handled."""
        self._untold = False
        """Whether the last error was missing from the info log. RocksDB counts an error before it logs it."""
        self._rest = 0
        """Remaining checks until compactions may resume."""
        self.low = False
        """Whether free space is so low that reclaiming it takes priority."""
        if not compacting:
            _let_rewrite(database, on=True)

    @property
    def rewritten(self) -> Sequence[bool]:
        """Whether each column family may compact, in the order of ``Family``, followed by the default one."""
        return (*self._allowed, True)

    @property
    def compacting(self) -> bool:
        """Whether the DATA column family may compact."""
        return self._allowed[Family.DATA]

    def writing_out(self) -> bool:
        """Return whether a memtable flush is in progress."""
        return any(family.property_int_value("rocksdb.num-immutable-mem-table") for family in self._all)

    def lacked(self) -> bool:
        """Return whether a compaction may have failed recently."""
        return self._rest > 0 or self._failures() > self._errors

    def background_failure(self) -> tuple[str, Exception] | None:
        """Return the name and error of a fatally failed background job, or None.

        Without this check, an error would surface only at the next write, and some errors never would.

        One compaction that runs out of space is not fatal: the data is unchanged and RocksDB continues. But after a
        second such failure, RocksDB flushes its memtables when it finds free space again, and so switches the WAL on
        its own. Compactions are therefore paused after the first failure, and a second one is fatal.

        RocksDB defers the compactions that were pending at the first failure (``io_errors.is_put_off``). It counts one
        error per column family for that, which is ignored. Several errors can occur between two checks, so they are
        classified from the info log.

        Raises:
            OSError: The disk cannot be measured.
        """
        failures = self._failures()
        if failures == self._errors:
            return None
        found = io_errors.background_errors(self._path / "LOG", measure(self._path).free, self._errors, failures)
        if not self._untold and any(work == io_errors.UNTOLD for work, _ in found):
            self._untold = True
            return None
        self._errors, self._untold = failures, False
        failed = [each for each in found if not io_errors.is_put_off(each[1])]
        first = next((each for each in failed if self._is_shortage(*each)), None) if not self._rest else None
        if rest := [each for each in failed if each is not first]:
            return rest[-1]
        if first is not None:
            _log.warning("compaction ran out of disk space; will retry", extra={"fields": {"error": str(first[1])}})
        self._rest = _REST
        return None

    def _is_shortage(self, work: str, error: Exception) -> bool:
        return self._share is not None and work == "compaction" and io_errors.is_short(error)

    def _failures(self) -> int:
        return self._all[-1].property_int_value("rocksdb.background-errors") or 0

    def look(self, unwritten: int, *, deleted: bool) -> Space | None:
        """Measure free space, pause or resume compactions, and shrink or regrow the ballast.

        Only a compaction frees the space of deleted data. If there is too little space to run one, the ballast is
        shrunk, under two conditions: nothing else is filling the disk, and the memtables are so small that the
        remaining ballast suffices for the next open.

        Args:
            unwritten: The size of the memtables, in bytes.
            deleted: Whether deleted data is waiting to be reclaimed.

        Returns:
            The disk space, or None if monitoring is disabled.

        Raises:
            OSError: The disk cannot be measured or the ballast cannot be resized.
            Exception: A RocksDB call failed.
        """
        if self._share is None:
            return None
        plan, ballast, _ = self._share
        free, size, few_files = self._share.measure(self._path)
        rewrites = self._largest_rewrites(plan) if free < _CALM * plan.reserve else [0] * len(self._families)
        # Leave space for the memtable flushes that happen during a compaction.
        needed = [
            rewrite + max((1 if allowed else 2) * plan.flush_bytes, unwritten)
            for rewrite, allowed in zip(rewrites, self._allowed, strict=True)
        ]
        self._steady = self._steady + 1 if free >= self._free - MIB and not few_files else 0
        missing = needed[Family.DATA] - free
        if missing > 0 and deleted and unwritten <= _OPENING and self._steady >= _STEADY:
            if given := ballast.give(missing, keep=2 * _OPENING, enough=True):
                _log.warning(
                    "shrank the ballast file to compact deleted data", extra={"fields": {"released_mib": given // MIB}}
                )
            free = self._share.measure(self._path).free
        self._free = free
        self._rest = max(0, self._rest - 1)
        self._allow([free >= each and not self._rest for each in needed], free, rewrites[Family.DATA])
        wanted = max(plan.reserve, max(rewrites) + 2 * plan.flush_bytes)
        if 0 < ballast.missing() <= free - wanted - wanted // 4:
            ballast.make()
            free = self._share.measure(self._path).free
        wanted += ballast.missing()  # Appends must not use the space that the ballast released.
        self.low = free < wanted + wanted // 4
        return Space(free, size, wanted, unwritten, min(4 * plan.flush_bytes, plan.reserve // 2))

    def sizes(self) -> dict[str, int]:
        """Return storage statistics: sizes in bytes and the number of immutable memtables."""
        found = {
            name: sum(family.property_int_value(source) or 0 for family in self._all)
            for name, source in _PROPERTIES.items()
        }
        return {"wal_bytes": wal_bytes(self._path), **found}

    def _allow(self, allowed: list[bool], free: int, rewrite: int) -> None:
        """Enable or disable compactions per column family. ``free`` and ``rewrite`` are only logged."""
        if allowed[Family.DATA] != self.compacting or not (allowed[Family.DATA] or self._said):
            self._said = True
            fields = {"free_mib": free // MIB, "max_compaction_mib": rewrite // MIB}
            if allowed[Family.DATA]:
                _log.info("disk space available; resuming compactions", extra={"fields": fields})
            else:
                _log.warning(
                    "low disk space; pausing compactions, so deletions will not free space", extra={"fields": fields}
                )
        for family, before, now in zip(self._families, self._allowed, allowed, strict=True):
            if before != now:
                _let_rewrite(family, on=now)
        self._allowed = allowed

    def _largest_rewrites(self, plan: DiskPlan) -> list[int]:
        """Return an upper bound on the size of a single compaction in each column family, in bytes."""
        table = table_bytes(plan.flush_bytes)
        return [largest_rewrite(level_sizes(family), table) for family in self._families]


def _let_rewrite(family: Rdict, *, on: bool) -> None:
    change(family, "disable_auto_compactions", str(not on).lower())
