"""The durable ``Kv`` on RocksDB. Every WAL sync and WAL switch of a node happens in this module.

In rocksdict 0.3.29, ``write``, iterators and ``get`` of one key hold the GIL, while ``get`` of a list, ``flush_wal``,
``flush`` and ``close`` release it (measured).
"""

import contextlib
import shutil
import threading
from pathlib import Path
from typing import Final, Self

from rocksdict import Checkpoint, CompactOptions, Rdict, ReadOptions
from rocksdict import WriteBatch as RocksBatch

from durable_streams_cluster.common.clock import Clock, SystemClock
from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.common.limits import DiskPlan, MemoryShares
from durable_streams_cluster.storage import io_errors
from durable_streams_cluster.storage.ballast import Ballast, DiskBudget, StatDisk, stat_disk
from durable_streams_cluster.storage.data_dir import METADATA_FILES, DataDir, make_directory, sync_directory
from durable_streams_cluster.storage.kv import (
    BallastTooSmall,
    ColumnFamily,
    Delete,
    Put,
    ReclaimHint,
    SpaceReport,
    WriteBatch,
    WriteStalled,
)
from durable_streams_cluster.storage.rocksdb import reclaim
from durable_streams_cluster.storage.rocksdb.blobs import BlobCollector
from durable_streams_cluster.storage.rocksdb.disk_guard import DiskGuard, free_quota_for_open, free_space_for_open
from durable_streams_cluster.storage.rocksdb.erasure import FileErasure
from durable_streams_cluster.storage.rocksdb.lsm_levels import LevelBalancer, target_file_bytes
from durable_streams_cluster.storage.rocksdb.open import (
    FAMILY_NAMES,
    WRITE_BUFFER_BYTES,
    RocksConfig,
    open_verified,
    write_options,
)
from durable_streams_cluster.storage.rocksdb.reader import RocksReader
from durable_streams_cluster.storage.rocksdb.reclaim import MARKER_PREFIX, DeletedRange, ReclaimQueue, decode_marker
from durable_streams_cluster.storage.rocksdb.wal_recovery import FAMILY_SEQ_KEY, SEQ_WINDOW, SyncedBatchFile, seq_key

_PERSIST_INTERVAL_MS: Final = 1000
"""The minimum interval between periodic fsyncs of the ``synced-batch`` file."""

_OP_OVERHEAD_BYTES: Final = 64
"""Memtable bytes per entry in addition to its key and value, rounded up (measured: 35)."""

_INTERNAL_OPS: Final = 4
"""Operations that ``write`` adds to every batch: two on sequence keys, and one per column family."""


class RocksKv(RocksReader):
    """A ``Kv`` in a data directory, which stays locked until ``close`` is called.

    Reads and ``write`` run on the event loop thread; ``sync`` and ``flush`` run on the disk thread. After any failure
    other than ``WriteStalled``, every call raises ``StorageError``, because the state on disk is unknown until the next
    open recovers it.
    """

    def __init__(
        self,
        *,
        directory: DataDir,
        synced_file: SyncedBatchFile,
        database: Rdict,
        seq: int,
        config: RocksConfig,
        disk_budget: DiskBudget | None,
        clock: Clock,
    ) -> None:
        families = tuple(database.get_column_family(FAMILY_NAMES[family]) for family in ColumnFamily)
        super().__init__(directory.path, families)
        self._directory = directory
        self._synced_file = synced_file
        self._clock = clock
        self._database = database
        self._handles = tuple(database.get_column_family_handle(FAMILY_NAMES[family]) for family in ColumnFamily)
        database.set_write_options(write_options())
        self._last_seq = seq
        self._synced_seq = seq
        self._persisted_ms = clock.monotonic_ms()
        self._fsync_latency_ms = 0
        self._unflushed_bytes = 0
        self._flushing_bytes = 0
        """Bytes in the memtables of the flush in progress, or 0 once it has finished."""
        self._flush_bytes = config.flush_bytes
        self._flushed_ms = 0
        self._disk_guard = DiskGuard(
            database, families, directory.db, disk_budget, compaction_enabled=config.compaction_enabled
        )
        self._level_balancer = LevelBalancer((*families, database), families[ColumnFamily.DATA], config.flush_bytes)
        self._blob_collector = BlobCollector(families[ColumnFamily.DATA], target_file_bytes(config.flush_bytes))
        self._erasure: FileErasure | None = None
        self._closed = False
        self._sync_lock = threading.Lock()
        """Held during a sync, flush or close."""
        self._write_lock = threading.Lock()
        """Held during a write, and during a flush including the sync that precedes it."""
        self._reclaim_queue = ReclaimQueue(_read_markers(database), clock.monotonic_ms())
        self._reclaim_lock = threading.Lock()
        """Held during ``reclaim``."""
        self.sync_count = 0
        """The number of WAL fsyncs actually performed."""

    @classmethod
    def open(
        cls,
        path: Path,
        *,
        memory_budget: int,
        flush_bytes: int | None = None,
        clock: Clock | None = None,
        plan: DiskPlan | None = None,
        stat_disk: StatDisk = stat_disk,
    ) -> Self:
        """Open the store in a data directory, and create it if it does not exist.

        Args:
            path: The data directory.
            memory_budget: The total memory budget in bytes, which ``MemoryShares`` divides.
            flush_bytes: The memtable size at which a flush is due. Writes stall at twice this size. By default, it is
                derived from the memory budget.
            clock: The clock that paces flushes, reclamation and fsyncs of the ``synced-batch`` file.
            plan: The disk space plan. None disables the ballast and disk space monitoring.
            stat_disk: The function that measures free disk space.

        Raises:
            DataDirLocked: Another process has locked the directory.
            CorruptData: Synced data is missing or corrupt. Nothing was changed.
            StorageError: The directory or the database cannot be used.
        """
        shares = MemoryShares.from_budget(memory_budget)
        flush_bytes = flush_bytes or shares.flush_bytes
        assert 0 < flush_bytes * 8 <= WRITE_BUFFER_BYTES, (
            "flush_bytes must stay far below RocksDB's own flush threshold"
        )
        directory = DataDir.open(path)
        synced_file = None
        disk_budget = (
            DiskBudget(plan, Ballast(directory.ballast, plan.ballast), stat_disk) if plan is not None else None
        )
        try:
            config = RocksConfig(
                shares.cache_bytes,
                flush_bytes,
                compaction_enabled=disk_budget is None or free_space_for_open(directory.db, disk_budget),
            )
            synced_file = SyncedBatchFile.open(directory.synced_batch, directory.db)
            try:
                database, seq = open_verified(directory.db, config, synced_file.expected_seq)
            except StorageError as error:
                if disk_budget is None or not (
                    io_errors.is_disk_full(error) and free_quota_for_open(directory.db, disk_budget)
                ):
                    raise
                database, seq = open_verified(directory.db, config, synced_file.expected_seq)
            # RocksDB syncs the contents of ``db`` but not its entry in the data directory. Sync at every open, because
            # an earlier process may have died between creating an entry and syncing it.
            sync_directory(path)
            if seq != synced_file.persisted_seq:
                synced_file.persist(seq)  # Recovery has flushed these batches to SST files.
            store = cls(
                directory=directory,
                synced_file=synced_file,
                database=database,
                seq=seq,
                config=config,
                disk_budget=disk_budget,
                clock=clock or SystemClock(),
            )
        except OSError as error:
            _release(directory, synced_file)
            advice = io_errors.FREE_SPACE_ADVICE if io_errors.is_disk_full(error) else io_errors.ACCESS_ADVICE
            raise StorageError(f"cannot use the data directory {path}: {error}. {advice}") from error
        except BaseException:
            _release(directory, synced_file)
            raise
        try:
            store.check_health()
        except StorageError:
            store.close()
            raise
        return store

    @property
    def last_seq(self) -> int:
        """The sequence number of the last batch, or 0 if the store has never been written to."""
        return self._last_seq

    def write(self, batch: WriteBatch) -> None:
        """Apply ``batch`` with the next sequence number, without syncing it.

        Raises:
            WriteStalled: Nothing was written, because RocksDB stalled or a flush is in progress or overdue.
            BallastTooSmall: Nothing was written. Call ``sync``, which grows the ballast, and retry.
            StorageError: The outcome is unknown, or the store has already failed or is closed.
        """
        if self._fault is not None:
            self._raise_fault()
        if self._unflushed_bytes >= 2 * self._flush_bytes:
            raise WriteStalled(f"flush is overdue: {self._unflushed_bytes} bytes in memtables")
        # Never wait for the lock: a flush can block, and this is the event loop thread.
        if not self._write_lock.acquire(blocking=False):
            raise WriteStalled("flush in progress")
        try:
            seq = self._last_seq + 1
            cost = batch.size + _OP_OVERHEAD_BYTES * (len(batch.ops) + _INTERNAL_OPS)
            self._disk_guard.require_ballast(self._flushing_bytes + self._unflushed_bytes + cost)
            assert cost <= WRITE_BUFFER_BYTES // 4, f"batch of {batch.size} bytes is too large"
            rocks_batch = RocksBatch(True)
            put = rocks_batch.put
            handles = self._handles
            deleted_ranges: list[DeletedRange] = []
            for op in batch.ops:
                if isinstance(op, Put):
                    put(op.key, op.value, handles[op.family])
                elif isinstance(op, Delete):
                    rocks_batch.delete(op.key, handles[op.family])
                elif isinstance(op, ReclaimHint):
                    deleted_ranges.append(DeletedRange(op.start, op.end, op.reclaim_bytes))
                elif op.start < op.end:  # RocksDB rejects an inverted range.
                    rocks_batch.delete_range(op.start, op.end, handles[op.family])
                    if op.reclaim_bytes:
                        deleted_ranges.append(DeletedRange(op.start, op.end, op.reclaim_bytes))
            encoded_seq = seq.to_bytes(8, "big")
            for handle in handles:
                put(FAMILY_SEQ_KEY, encoded_seq, handle)
            # These come last: ``FileErasure`` cannot have a file rewritten that holds the very latest operation.
            put(seq_key(seq), b"")
            rocks_batch.delete(seq_key(seq - SEQ_WINDOW))
            for deleted_range in deleted_ranges:
                put(reclaim.marker_key(deleted_range), reclaim.marker_value(deleted_range))
            marker_updates = self._reclaim_queue.marker_updates()
            for deleted_range, keep in marker_updates:
                if keep:
                    put(reclaim.marker_key(deleted_range), reclaim.marker_value(deleted_range))
                else:
                    rocks_batch.delete(reclaim.marker_key(deleted_range))
            self._database.write(rocks_batch)
            if deleted_ranges or marker_updates:
                self._reclaim_queue.on_write(deleted_ranges, marker_updates, self._clock.monotonic_ms())
            # Publish the sequence number last, so that a concurrent sync does not count an unfinished write.
            self._last_seq = seq
            self._unflushed_bytes += cost
        except BallastTooSmall:
            raise
        except BaseException as error:
            message = str(error)
            if message.startswith("Result incomplete") and "stall" in message:
                raise WriteStalled(message) from None
            raise self._record_fault("write", error) from error
        finally:
            self._write_lock.release()

    def sync(self) -> int:
        """Make every completed write durable. Blocks until the WAL is synced and, if needed, the ballast has grown.

        Returns:
            The sequence number of the last durable batch.

        Raises:
            StorageError: The durable state is unknown, or the store has already failed or is closed.
        """
        with self._sync_lock:
            seq = self._sync(force_persist=False)
            try:
                self._disk_guard.grow_ballast()
            except Exception as error:
                raise self._record_fault("ballast allocation", error) from error
            return seq

    def fsync_latency_ms(self) -> int:
        """Return the duration of the last fsync of ``synced-batch``, which runs once per second during writes."""
        return self._fsync_latency_ms

    def flush_due(self) -> bool:
        """Return whether the memtables have reached the flush threshold or hold deletions that should be reclaimed.

        Return False while a flush would block in RocksDB and delay every sync, and while ``LevelBalancer`` paces
        flushes because compaction cannot keep up with writes.
        """
        # On a nearly full disk, keep the memtables small so that the next open needs little space.
        low_disk_bytes = self._flush_bytes // 8
        if self._unflushed_bytes < low_disk_bytes and self._erasure is None and not self._reclaim_queue.has_unflushed:
            return False  # Every step asks, so this common case comes first.
        threshold_bytes = low_disk_bytes if self._disk_guard.is_low else self._flush_bytes
        # Flush deletions early only if they can be compacted. Otherwise, each flush would just add a file.
        should_reclaim = (
            self._reclaim_queue.needs_flush(self._clock.monotonic_ms()) or self._erasure_batch() is not None
        ) and self._disk_guard.can_compact_data
        due = self._unflushed_bytes >= threshold_bytes or should_reclaim
        if not due or self._fault is not None or self._disk_guard.is_flushing():
            return False
        interval_ms = self._level_balancer.flush_interval_ms(self._disk_guard.compaction_enabled)
        return interval_ms is not None and self._clock.monotonic_ms() - self._flushed_ms >= interval_ms

    def flush(self) -> None:
        """Switch to new memtables and a new WAL file, and start flushing the old memtables.

        All earlier writes are synced first, so the new WAL never becomes durable before the old one. Their sequence
        number is persisted in ``synced-batch``, so that corruption anywhere in the old WAL is detected as a loss of
        synced data. Concurrent writes raise ``WriteStalled``. The call blocks if RocksDB has a backlog of flushes or
        compactions.

        Raises:
            StorageError: The durable state is unknown, or the store has already failed or is closed.
        """
        if self._erasure is not None and (batch := self._erasure_batch()) is not None:
            with contextlib.suppress(WriteStalled):  # The next flush tries again.
                self.write(batch)
                self._erasure.batch_to_flush = None
        with self._sync_lock, self._write_lock:
            self._sync(force_persist=True)
            memtable_bytes = self._memtable_bytes()
            try:
                # The first flush starts a new WAL. The others find it empty and keep it.
                for family in (*self._families, self._database):
                    family.flush(False)
            except BaseException as error:
                raise self._record_fault("flush", error) from error
            self._flushing_bytes = memtable_bytes
            self._unflushed_bytes = 0
            self._flushed_ms = self._clock.monotonic_ms()
            self._reclaim_queue.on_flush()

    def create_checkpoint(self, destination: Path) -> None:
        """Create a checkpoint: a data directory at ``destination`` that contains all writes so far.

        SST and blob files are hard-linked, so ``destination`` must be on the same file system. Writes stall until the
        memtables are flushed, so call ``flush`` shortly before to keep that stall short.

        Raises:
            OSError: The checkpoint cannot be created. The store is unaffected.
            StorageError: The durable state is unknown, or the store has already failed or is closed.
        """
        with self._sync_lock, self._write_lock:
            self._sync(force_persist=True)
            make_directory(destination)
            for name in METADATA_FILES:
                shutil.copyfile(self._directory.path / name, destination / name)
            try:
                # Flush explicitly. Otherwise, create_checkpoint flushes while it holds the GIL.
                for family in (*self._families, self._database):
                    family.flush(True)
                Checkpoint(self._database).create_checkpoint(str(destination / self._directory.db.name))
            except Exception as error:
                raise OSError(f"RocksDB checkpoint failed: {error}") from error
            self._flushing_bytes = self._unflushed_bytes = 0
            self._reclaim_queue.on_flush()

    def start_erasure(self) -> FileErasure:
        """Start to erase all deleted data from the files. Calls to ``check_health`` and ``flush`` do the work."""
        self._erasure = FileErasure(self._directory, self._database, self._families, self._clock)
        return self._erasure

    def _erasure_batch(self) -> WriteBatch | None:
        """Return the batch that the erasure waits for. On a nearly full disk, its flushes have to wait."""
        return None if self._erasure is None or self._disk_guard.is_low else self._erasure.batch_to_flush

    def is_flushing(self) -> bool:
        """Return whether a memtable flush is in progress."""
        return self._disk_guard.is_flushing()

    def reclaim_due(self) -> bool:
        """Return whether flushed deletions are pending and it is time to consider compacting them."""
        return (
            self._fault is None
            and self._disk_guard.can_compact_data
            and self._reclaim_queue.is_due(self._clock.monotonic_ms())
        )

    def check_health(self) -> SpaceReport | None:
        """Check for background errors, measure free disk space and adjust compactions.

        Returns:
            The disk space, or None if the store has no disk space plan.

        Raises:
            CorruptData: A compaction found corrupt data.
            StorageError: A background job or the disk check failed, or the store has already failed.
        """
        with self._sync_lock:
            if self._fault is not None:
                self._raise_fault()
            try:
                background_error = self._disk_guard.poll_background_error()
                space = self._adjust_compactions() if background_error is None else None
            except Exception as error:
                raise self._record_fault("disk check", error) from error
            if background_error is not None:
                raise self._record_fault(*background_error)
            self._reclaim_queue.is_urgent = self._disk_guard.is_low
            return space

    def _adjust_compactions(self) -> SpaceReport | None:
        if (erasure := self._erasure) is not None:
            erasure.advance()
        blob_gc_bytes = self._blob_collector.required_bytes(
            is_urgent=self._disk_guard.is_low, is_forced=erasure is not None and erasure.needs_blob_gc
        )
        space = self._disk_guard.check(
            self._memtable_bytes(), has_deleted_data=self._reclaim_queue.pending_bytes > 0, blob_gc_bytes=blob_gc_bytes
        )
        self._blob_collector.set_enabled(enabled=blob_gc_bytes > 0)
        self._level_balancer.balance()
        return space

    def reclaim(self) -> None:
        """Compact the SST files that overlap deleted ranges, where enough space would be freed.

        If a memtable holds a key in the compacted range or at its end, RocksDB flushes it and so switches the WAL on
        its own. Three rules prevent that. A range is compacted only after its deletion is completely flushed. The range
        is never written again (``kv.DeleteRange``). The end key passed to RocksDB is below the end of the range
        (``inclusive_end``).

        Raises:
            StorageError: The compaction failed. The error is fatal.
        """
        with self._reclaim_lock:
            data = self._families[ColumnFamily.DATA]
            try:
                # Read the ranges before checking for immutable memtables. A flush can start at any time and add ranges
                # whose deletions are not yet in an SST file.
                eligible = self._reclaim_queue.eligible_ranges()
                if self._closed or data.property_int_value("rocksdb.num-immutable-mem-table"):
                    return
                files = [
                    reclaim.SstFile(info["level"], info["size"], info["start_key"], info["end_key"])
                    for info in self._database.live_files()
                ]
                selected = self._reclaim_queue.dequeue(eligible, files, self._clock.monotonic_ms())
                for deleted_range in reclaim.merge_adjacent(selected):
                    if self._closed:
                        return
                    if self._disk_guard.has_recent_failure():  # ``compact_range`` does not report failures.
                        break
                    options = CompactOptions()
                    options.set_exclusive_manual_compaction(False)
                    data.compact_range(deleted_range.start, reclaim.inclusive_end(deleted_range.end), options)
                self._reclaim_queue.on_compaction_end(selected, succeeded=not self._disk_guard.has_recent_failure())
            except Exception as error:
                if not self._closed:
                    raise self._record_fault("reclaim", error) from error

    def close(self) -> None:
        """Sync, close the database and unlock the directory. This method is idempotent.

        It waits for a running ``sync`` and cancels a running ``reclaim``. An unfinished scan that is still referenced
        keeps RocksDB's files open.

        Raises:
            StorageError: The final sync failed. The store is closed nevertheless.
        """
        with self._sync_lock, self._write_lock:
            if self._closed:
                return
            self._closed = True
            try:
                if self._fault is None:
                    self._sync(force_persist=True)
            finally:
                self._fault = self._fault or "the store is closed"
                # RocksDB closes when the last reference is dropped. Closing a column family also flushes it. That fails
                # after a fault, with an error that adds no information.
                self._handles = ()
                if self._reclaim_lock.locked():
                    self._database.cancel_all_background(False)  # With wait=True, the call would hold the GIL.
                with self._reclaim_lock:
                    pass
                for family in (*self._families, self._database):
                    with contextlib.suppress(Exception):
                        family.close()
                _release(self._directory, self._synced_file)

    def properties(self) -> dict[str, int]:
        """Return storage statistics for metrics: sizes in bytes and the number of immutable memtables.

        Raises:
            StorageError: The store has failed or is closed.
        """
        if self._fault is not None:
            self._raise_fault()
        return {
            "unflushed_bytes": self._unflushed_bytes,
            "dead_bytes": self._reclaim_queue.pending_bytes,
            **self._disk_guard.statistics(),
        }

    def _sync(self, *, force_persist: bool) -> int:
        if self._fault is not None:
            self._raise_fault()
        seq = self._last_seq
        try:
            if seq != self._synced_seq:
                self._database.flush_wal(True)
                self.sync_count += 1
                self._synced_seq = seq
                self._synced_file.write_hint(seq)
            now = self._clock.monotonic_ms()
            if seq != self._synced_file.persisted_seq and (
                force_persist or now - self._persisted_ms >= _PERSIST_INTERVAL_MS
            ):
                self._synced_file.persist(seq)
                self._persisted_ms = now
                self._fsync_latency_ms = self._clock.monotonic_ms() - now
        except BaseException as error:
            raise self._record_fault("sync", error) from error
        return seq

    def _memtable_bytes(self) -> int:
        """Return the bytes in all memtables, including those being flushed."""
        if self._flushing_bytes and not self._disk_guard.is_flushing():
            self._flushing_bytes = 0
        return self._unflushed_bytes + self._flushing_bytes


def _read_markers(database: Rdict) -> list[DeletedRange]:
    """Return the persisted ranges that are deleted but not yet reclaimed."""
    cursor = database.iter(ReadOptions())
    cursor.seek(MARKER_PREFIX)
    ranges = []
    while cursor.valid():
        ranges.append(decode_marker(cursor.key(), cursor.value()))
        cursor.next()
    cursor.status()
    return ranges


def _release(directory: DataDir, synced_file: SyncedBatchFile | None) -> None:
    if synced_file is not None:
        synced_file.close()
    directory.close()
