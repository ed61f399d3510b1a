"""Protection against a full disk: sizes the ballast, and pauses compactions and releases it when free space is low.

On a full disk, the ballast pays for two things:

* Opening the store, which flushes the WAL to SST files. The ballast must exceed the WAL by ``_OPEN_OVERHEAD_BYTES`` at
  all times, so it grows before a write, not after it. ``RocksKv.write`` rejects a batch that the ballast does not cover
  with ``BallastTooSmall``, and the next sync grows the file on the disk thread. This applies to every write, including
  replicated entries and snapshot chunks.
* Compacting deleted data, which in a small store can mean rewriting all of it.

The target size is therefore 16 MiB plus twice the size of the store, up to ``DiskPlan.ballast``. Appends cannot use the
space into which the ballast may still grow. If another process has taken that space, writes proceed without cover,
because deletions must still work.
"""

import contextlib
import logging
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from rocksdict import Rdict

from durable_streams_cluster.common.limits import MIB, DiskPlan
from durable_streams_cluster.storage import io_errors
from durable_streams_cluster.storage.ballast import DiskBudget, stat_disk
from durable_streams_cluster.storage.kv import BallastTooSmall, ColumnFamily, SpaceReport
from durable_streams_cluster.storage.rocksdb.lsm_levels import (
    level_sizes,
    max_compaction_bytes,
    set_option,
    target_file_bytes,
)

_log: Final = logging.getLogger(__name__)

_AMPLE_RESERVE_FACTOR: Final = 4
"""If free space is at least this multiple of the reserve, compaction sizes are not estimated."""
_MIN_STABLE_CHECKS: Final = 5
"""Consecutive checks without a drop in free space that are required before the ballast is released."""
_COOLDOWN_CHECKS: Final = 10
"""Number of ``DiskGuard.check`` calls (about one per second) for which compactions pause after one runs out of space.

RocksDB itself polls free space every 5 seconds.
"""
_OPEN_OVERHEAD_BYTES: Final = 8 * MIB
"""Space needed to open the store, excluding the memtable flush: a new MANIFEST, OPTIONS file and info log."""
_UNLIMITED_BYTES: Final = 1 << 62

_PROPERTIES: Final = {
    "memtable_bytes": "rocksdb.cur-size-all-mem-tables",
    "sst_bytes": "rocksdb.total-sst-files-size",
    "blob_bytes": "rocksdb.total-blob-file-size",
    "blob_garbage_bytes": "rocksdb.live-blob-file-garbage-size",
    "immutable_memtables": "rocksdb.num-immutable-mem-table",
    "pending_compaction_bytes": "rocksdb.estimate-pending-compaction-bytes",
}


def free_space_for_open(database: Path, budget: DiskBudget) -> bool:
    """Shrink the ballast if the store would otherwise lack the disk space to open.

    Returns:
        Whether there is enough free space to open the store with compactions enabled.

    Raises:
        OSError: The disk cannot be measured or the ballast cannot be truncated.
    """
    stats = budget.stat_disk(database)
    if stats.free_bytes < _OPEN_OVERHEAD_BYTES + wal_bytes(database) and not stats.is_out_of_inodes:
        _release_ballast(database, budget, stats.free_bytes)
    return stats.free_bytes >= 2 * budget.plan.reserve


def free_quota_for_open(database: Path, budget: DiskBudget) -> bool:
    """Shrink the ballast after an open failed for lack of space, if the cause is an exhausted quota.

    The cause is assumed to be a quota if the file system reports enough free space.

    Returns:
        Whether any space was released.

    Raises:
        OSError: The disk cannot be measured or the ballast cannot be truncated.
    """
    has_free_space = budget.stat_disk(database).free_bytes >= _OPEN_OVERHEAD_BYTES + wal_bytes(database)
    return has_free_space and _release_ballast(database, budget, 0)


def _release_ballast(database: Path, budget: DiskBudget, free_bytes: int) -> bool:
    needed = _OPEN_OVERHEAD_BYTES + wal_bytes(database)
    # Release only what is needed: another process may be filling the disk, and reclaiming deleted data needs space too.
    released = budget.ballast.release(needed - free_bytes)
    if released:
        _log.warning(
            "disk is full; shrank the ballast file to open the store",
            extra={
                "fields": {
                    "free_mib": free_bytes // MIB,
                    "required_mib": needed // MIB,
                    "released_mib": released // MIB,
                }
            },
        )
    return released > 0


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


class DiskGuard:
    """The disk space monitor of an open store. ``check`` runs on the disk thread; any thread can query the state."""

    def __init__(
        self,
        database: Rdict,
        families: tuple[Rdict, ...],
        path: Path,
        budget: DiskBudget | None,
        *,
        compaction_enabled: bool,
    ) -> None:
        """Initialize the monitor.

        Args:
            database: The default column family.
            families: The other column families, in the order of ``ColumnFamily``.
            path: The RocksDB directory.
            budget: The disk space budget, or None to disable monitoring.
            compaction_enabled: Whether the store was opened with compactions enabled.
        """
        self._all_families = (*families, database)
        self._families = families
        self._path = path
        self._budget = budget
        self._compaction_enabled = [compaction_enabled] * len(families)
        """Whether each column family may compact. The default column family is tiny and always may."""
        self._has_logged_state = False
        self._last_free_bytes = 0
        """Free bytes at the last check."""
        self._stable_checks = 0
        """Consecutive checks at which free space has not dropped."""
        self._handled_errors = 0
        """The number of RocksDB background errors that were already handled."""
        self._is_awaiting_info_log = False
        """Whether the last error was missing from the info log. RocksDB counts an error before it logs it."""
        self._cooldown_checks = 0
        """Remaining checks until compactions may resume."""
        self._requested_bytes = 0
        """The WAL size that the ballast must cover, including the most recent batch even if it was rejected."""
        self._is_write_waiting = False
        """Whether the most recent batch was rejected and will be retried."""
        self._covered_bytes = _UNLIMITED_BYTES
        """The WAL size up to which writes are accepted. Unlimited if the ballast cannot grow."""
        self.is_low = False
        """Whether free space is so low that reclaiming it takes priority."""
        if not compaction_enabled:
            _set_auto_compaction(database, enabled=True)

    @property
    def compaction_enabled(self) -> Sequence[bool]:
        """Whether each column family may compact, in the order of ``ColumnFamily``, followed by the default one."""
        return (*self._compaction_enabled, True)

    @property
    def can_compact_data(self) -> bool:
        """Whether the DATA column family may compact."""
        return self._compaction_enabled[ColumnFamily.DATA]

    def is_flushing(self) -> bool:
        """Return whether a memtable flush is in progress."""
        return any(family.property_int_value("rocksdb.num-immutable-mem-table") for family in self._all_families)

    def require_ballast(self, wal_size_bytes: int) -> None:
        """Check that the ballast covers a WAL of this size. This does no I/O.

        Raises:
            BallastTooSmall: ``grow_ballast`` must run first.
        """
        # Publish the request before reading the limit. ``_resize_ballast`` does the opposite before it shrinks the
        # file, so at least one of the two threads sees the change that the other made.
        self._requested_bytes = wal_size_bytes
        self._is_write_waiting = wal_size_bytes > self._covered_bytes
        if self._is_write_waiting:
            raise BallastTooSmall(f"the ballast does not cover a WAL of {wal_size_bytes} bytes")

    def grow_ballast(self) -> None:
        """Grow the ballast if it does not cover the last request. Runs on the disk thread.

        Raises:
            OSError: The disk cannot be measured or the ballast cannot be resized.
        """
        if self._budget is not None and self._requested_bytes > self._covered_bytes:
            self._resize_ballast(self._budget, self._requested_bytes, self._budget.plan.reserve)

    def _resize_ballast(self, budget: DiskBudget, wal_size_bytes: int, reserve_bytes: int) -> None:
        """Move the ballast to its target size. If free space is low, grow it only as far as the next open requires."""
        ballast = budget.ballast
        required = _OPEN_OVERHEAD_BYTES * (wal_size_bytes // _OPEN_OVERHEAD_BYTES + 2)
        target = 2 * _OPEN_OVERHEAD_BYTES + 2 * (self._stored_bytes() + wal_size_bytes) // MIB * MIB
        current = ballast.current_bytes()
        if current > target + target // 4:
            self._covered_bytes = target - _OPEN_OVERHEAD_BYTES
            if self._requested_bytes <= self._covered_bytes:
                ballast.release(current - target)
        else:
            max_bytes = current + ballast.missing_bytes()
            free_bytes = budget.stat_disk(self._path).free_bytes
            # Even the required size must leave enough space to write the batch and to flush the memtables.
            for size, keep_free in ((target, reserve_bytes * 5 // 4), (required, required + wal_size_bytes)):
                if 0 < min(size, max_bytes) - current <= free_bytes - keep_free:
                    ballast.allocate(min(size, max_bytes))
                    break
        current = ballast.current_bytes()
        is_exhausted = current < required or not ballast.missing_bytes()
        self._covered_bytes = _UNLIMITED_BYTES if is_exhausted else current - _OPEN_OVERHEAD_BYTES

    def _stored_bytes(self) -> int:
        return self._total("sst_bytes") + self._total("blob_bytes")

    def _total(self, statistic: str) -> int:
        return sum(family.property_int_value(_PROPERTIES[statistic]) or 0 for family in self._all_families)

    def has_recent_failure(self) -> bool:
        """Return whether a compaction may have failed recently."""
        return self._cooldown_checks > 0 or self._background_error_count() > self._handled_errors

    def poll_background_error(self) -> tuple[str, Exception] | None:
        """Return the name and error of a fatally failed background job, or None.

        Without this check, an error would surface only at the next write, and some errors never would.

        One compaction that runs out of space is not fatal: the data is unchanged and RocksDB continues. But after a
        second such failure, RocksDB flushes its memtables when it finds free space again, and so switches the WAL on
        its own. Compactions are therefore paused after the first failure, and a second one is fatal.

        RocksDB defers the compactions that were pending at the first failure (``io_errors.is_compaction_deferred``).
        It counts the deferral as one background error per column family, and this method ignores those errors. Several
        errors can occur between two checks, so they are classified from the info log.

        Raises:
            OSError: The disk cannot be measured.
        """
        error_count = self._background_error_count()
        if error_count == self._handled_errors:
            return None
        new_errors = io_errors.read_background_errors(
            self._path / "LOG", stat_disk(self._path).free_bytes, self._handled_errors, error_count
        )
        if not self._is_awaiting_info_log and any(job == io_errors.UNKNOWN_JOB for job, _ in new_errors):
            self._is_awaiting_info_log = True
            return None
        self._handled_errors = error_count
        self._is_awaiting_info_log = False
        failed = [entry for entry in new_errors if not io_errors.is_compaction_deferred(entry[1])]
        tolerated = (
            next((entry for entry in failed if self._is_compaction_no_space(*entry)), None)
            if not self._cooldown_checks
            else None
        )
        if fatal := [entry for entry in failed if entry is not tolerated]:
            return fatal[-1]
        if tolerated is not None:
            _log.warning("compaction ran out of disk space; will retry", extra={"fields": {"error": str(tolerated[1])}})
        self._cooldown_checks = _COOLDOWN_CHECKS
        return None

    def _is_compaction_no_space(self, job: str, error: Exception) -> bool:
        return self._budget is not None and job == "compaction" and io_errors.is_no_space(error)

    def _background_error_count(self) -> int:
        return self._all_families[-1].property_int_value("rocksdb.background-errors") or 0

    def check(self, memtable_bytes: int, *, has_deleted_data: bool, blob_gc_bytes: int) -> SpaceReport | None:
        """Measure free space, pause or resume compactions, and resize the ballast.

        Only a compaction frees the space of deleted data. If there is too little space to run one, the ballast is
        shrunk, under two conditions: nothing else is filling the disk, and the memtables are so small that the
        remaining ballast suffices for the next open.

        Args:
            memtable_bytes: The size of the memtables, in bytes.
            has_deleted_data: Whether deleted data is waiting to be reclaimed.
            blob_gc_bytes: The space that blob garbage collection adds to a compaction, or 0 if it is not due.

        Returns:
            The disk space, or None if monitoring is disabled.

        Raises:
            OSError: The disk cannot be measured or the ballast cannot be resized.
            Exception: A RocksDB call failed.
        """
        if self._budget is None:
            return None
        plan, ballast, _ = self._budget
        free_bytes, total_bytes, is_out_of_inodes = self._budget.stat_disk(self._path)
        compaction_sizes = (
            self._max_compaction_sizes(plan)
            if free_bytes < _AMPLE_RESERVE_FACTOR * plan.reserve
            else [0] * len(self._families)
        )
        compaction_sizes[ColumnFamily.DATA] += blob_gc_bytes
        # Leave space for the memtable flushes that happen during a compaction. A small store leaves less, so that its
        # small ballast can pay for the compaction. Appends are rejected long before free space is this low.
        flush_bytes = min(plan.flush_bytes, max(MIB, self._stored_bytes() // 4))
        needed = [
            compaction_bytes + max((1 if enabled else 2) * flush_bytes, memtable_bytes)
            for compaction_bytes, enabled in zip(compaction_sizes, self._compaction_enabled, strict=True)
        ]
        self._stable_checks = (
            self._stable_checks + 1 if free_bytes >= self._last_free_bytes - MIB and not is_out_of_inodes else 0
        )
        is_worth_compacting = {
            ColumnFamily.DATA: has_deleted_data or blob_gc_bytes > 0,
            # A backlog of the Raft log consists mostly of deleted entries, and it raises the reserve. A follower would
            # then stay full forever, because it rejects the very entries that delete or offload its data.
            ColumnFamily.LOG: needed[ColumnFamily.LOG] > plan.reserve,
        }
        shortfalls = [needed[family] - free_bytes for family, is_worth in is_worth_compacting.items() if is_worth]
        shortfall = min((size for size in shortfalls if size > 0), default=0)
        if shortfall and memtable_bytes <= _OPEN_OVERHEAD_BYTES and self._stable_checks >= _MIN_STABLE_CHECKS:
            if released := ballast.release(shortfall, keep_bytes=2 * _OPEN_OVERHEAD_BYTES, all_or_nothing=True):
                _log.warning(
                    "shrank the ballast file to compact deleted data",
                    extra={"fields": {"released_mib": released // MIB}},
                )
            free_bytes = self._budget.stat_disk(self._path).free_bytes
        self._last_free_bytes = free_bytes
        self._cooldown_checks = max(0, self._cooldown_checks - 1)
        self._set_compaction_enabled(
            [free_bytes >= required and not self._cooldown_checks for required in needed],
            free_bytes,
            compaction_sizes[ColumnFamily.DATA],
        )
        reserve_bytes = max(plan.reserve, max(compaction_sizes) + 2 * plan.flush_bytes)
        wal_size_bytes = self._requested_bytes if self._is_write_waiting else memtable_bytes
        self._resize_ballast(self._budget, wal_size_bytes, reserve_bytes)
        free_bytes = self._budget.stat_disk(self._path).free_bytes
        reserve_bytes += ballast.missing_bytes()  # Appends must not use the space into which the ballast may grow.
        self.is_low = free_bytes < reserve_bytes + reserve_bytes // 4
        return SpaceReport(
            free_bytes, total_bytes, reserve_bytes, memtable_bytes, min(4 * plan.flush_bytes, plan.reserve // 2)
        )

    def statistics(self) -> dict[str, int]:
        """Return storage statistics: sizes in bytes and the number of immutable memtables."""
        return {"wal_bytes": wal_bytes(self._path), **{name: self._total(name) for name in _PROPERTIES}}

    def _set_compaction_enabled(self, enabled: list[bool], free_bytes: int, compaction_bytes: int) -> None:
        """Enable or disable compactions per column family. ``free_bytes`` and ``compaction_bytes`` are only logged."""
        if enabled[ColumnFamily.DATA] != self.can_compact_data or not (
            enabled[ColumnFamily.DATA] or self._has_logged_state
        ):
            self._has_logged_state = True
            fields = {"free_mib": free_bytes // MIB, "max_compaction_mib": compaction_bytes // MIB}
            if enabled[ColumnFamily.DATA]:
                _log.info("disk space available; resuming compactions", extra={"fields": fields})
            else:
                _log.warning(
                    "low disk space; pausing compactions, so deletions will not free space", extra={"fields": fields}
                )
        for family, was_enabled, is_enabled in zip(self._families, self._compaction_enabled, enabled, strict=True):
            if was_enabled != is_enabled:
                _set_auto_compaction(family, enabled=is_enabled)
        self._compaction_enabled = enabled

    def _max_compaction_sizes(self, plan: DiskPlan) -> list[int]:
        """Return an upper bound on the size of a single compaction in each column family, in bytes."""
        file_bytes = target_file_bytes(plan.flush_bytes)
        return [max_compaction_bytes(level_sizes(family), file_bytes) for family in self._families]


def _set_auto_compaction(family: Rdict, *, enabled: bool) -> None:
    set_option(family, "disable_auto_compactions", str(not enabled).lower())
