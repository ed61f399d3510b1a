"""The durable ``Kv`` on RocksDB. Every WAL sync and WAL switch of a node happens in this module.

In rocksdict 0.3.29, ``write`` and reads hold the GIL, while ``flush_wal``, ``flush`` and ``close`` release it
(measured).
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
from durable_streams_cluster.storage.ballast import Ballast, Measure, Share, measure
from durable_streams_cluster.storage.data_dir import SMALL_FILES, DataDir, make_directory, sync_directory
from durable_streams_cluster.storage.kv import Delete, Deleted, Family, Put, Space, WriteBatch, WriteStalled
from durable_streams_cluster.storage.rocksdb import reclaim
from durable_streams_cluster.storage.rocksdb.disk_guard import Room, make_hidden_room, make_room
from durable_streams_cluster.storage.rocksdb.lsm_levels import Levels
from durable_streams_cluster.storage.rocksdb.open import FAMILIES, WRITE_BUFFER, Setup, open_checked, write_options
from durable_streams_cluster.storage.rocksdb.reader import RocksReader
from durable_streams_cluster.storage.rocksdb.reclaim import MARK, Range, Waiting, read_mark
from durable_streams_cluster.storage.rocksdb.wal_recovery import FAMILY_TURN, SEQ_WINDOW, DurableTurn, turn_key

_RECORD_EVERY_MS: Final = 1000
"""The minimum interval between periodic fsyncs of the ``synced-batch`` file."""

_OP_OVERHEAD: Final = 64
"""Memtable bytes per entry in addition to its key and value, rounded up (measured: 35)."""

_OWN_OPS: Final = 4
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
        durable: DurableTurn,
        database: Rdict,
        turn: int,
        setup: Setup,
        share: Share | None,
        clock: Clock,
    ) -> None:
        families = tuple(database.get_column_family(FAMILIES[family]) for family in Family)
        super().__init__(directory.path, families)
        self._directory = directory
        self._durable = durable
        self._clock = clock
        self._database = database
        self._handles = tuple(database.get_column_family_handle(FAMILIES[family]) for family in Family)
        database.set_write_options(write_options())
        self._turn = turn
        self._synced = turn
        self._recorded_ms = clock.steady_ms()
        self._unflushed = 0
        self._moved = 0
        """Bytes in the memtables of the flush in progress, or 0 once it has finished."""
        self._flush_bytes = setup.flush_bytes
        self._flushed_ms = 0
        self._room = Room(database, families, directory.db, share, compacting=setup.compacting)
        self._levels = Levels((*families, database), families[Family.DATA], setup.flush_bytes)
        self._closed = False
        self._disk = threading.Lock()
        """Held during a sync, flush or close."""
        self._gate = threading.Lock()
        """Held during a write, and during a flush including the sync that precedes it."""
        self._waiting = Waiting(_marks(database), clock.steady_ms())
        self._reclaiming = threading.Lock()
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
        measure: Measure = measure,
    ) -> Self:
        """Open the store in a data directory, and create it if it does not exist.

        Args:
            path: The data directory.
            memory_budget: The total memory budget in bytes, which ``MemoryShares`` divides.
            flush_bytes: The memtable size at which a flush is due. Writes stall at twice this size. By default, it is
                derived from the memory budget.
            clock: The clock that paces flushes, reclamation and fsyncs of the ``synced-batch`` file.
            plan: The disk space plan. None disables the ballast and disk space monitoring.
            measure: The function that measures free disk space.

        Raises:
            DataDirLocked: Another process has locked the directory.
            CorruptData: Synced data is missing or corrupt. Nothing was changed.
            StorageError: The directory or the database cannot be used.
        """
        shares = MemoryShares.of(memory_budget)
        flush_bytes = flush_bytes or shares.flush_bytes
        assert 0 < flush_bytes * 8 <= WRITE_BUFFER, "flush_bytes must stay far below RocksDB's own flush threshold"
        directory = DataDir.open(path)
        durable = None
        share = Share(plan, Ballast(directory.ballast, plan.ballast), measure) if plan is not None else None
        try:
            setup = Setup(shares.cache_bytes, flush_bytes, compacting=share is None or make_room(directory.db, share))
            durable = DurableTurn.open(directory.durable_turn, directory.db)
            try:
                database, turn = open_checked(directory.db, setup, durable.expected)
            except StorageError as error:
                if share is None or not (io_errors.is_full(error) and make_hidden_room(directory.db, share)):
                    raise
                database, turn = open_checked(directory.db, setup, durable.expected)
            # RocksDB syncs the contents of ``db`` but not its entry in the data directory. Sync at every open, because
            # an earlier process may have died between creating an entry and syncing it.
            sync_directory(path)
            if turn != durable.turn:
                durable.record(turn)  # Recovery has flushed these batches to SST files.
            opened = cls(
                directory=directory,
                durable=durable,
                database=database,
                turn=turn,
                setup=setup,
                share=share,
                clock=clock or SystemClock(),
            )
        except OSError as error:
            _release(directory, durable)
            advice = io_errors.NO_ROOM if io_errors.is_full(error) else io_errors.UNREADABLE
            raise StorageError(f"cannot use the data directory {path}: {error}. {advice}") from error
        except BaseException:
            _release(directory, durable)
            raise
        try:
            opened.tend()
        except StorageError:
            opened.close()
            raise
        return opened

    @property
    def last_seq(self) -> int:
        """The sequence number of the last batch, or 0 if the store has never been written to."""
        return self._turn

    def write(self, batch: WriteBatch) -> None:
        """Apply ``batch`` with the next sequence number, without syncing it.

        Raises:
            WriteStalled: Nothing was written, because RocksDB stalled or a flush is in progress or overdue.
            StorageError: The outcome is unknown, or the store has already failed or is closed.
        """
        if self._fault is not None:
            self._refuse()
        if self._unflushed >= 2 * self._flush_bytes:
            raise WriteStalled(f"flush is overdue: {self._unflushed} bytes in memtables")
        # Never wait for the lock: a flush can block, and this is the event loop thread.
        if not self._gate.acquire(blocking=False):
            raise WriteStalled("flush in progress")
        try:
            turn = self._turn + 1
            cost = batch.size + _OP_OVERHEAD * (len(batch.ops) + _OWN_OPS)
            assert cost <= WRITE_BUFFER // 4, f"batch of {batch.size} bytes is too large"
            rows = RocksBatch(True)
            handles = self._handles
            dead: list[Range] = []
            for op in batch.ops:
                if isinstance(op, Put):
                    rows.put(op.key, op.value, handles[op.family])
                elif isinstance(op, Delete):
                    rows.delete(op.key, handles[op.family])
                elif isinstance(op, Deleted):
                    dead.append(Range(op.start, op.end, op.frees))
                elif op.start < op.end:  # RocksDB rejects an inverted range.
                    rows.delete_range(op.start, op.end, handles[op.family])
                    if op.frees:
                        dead.append(Range(op.start, op.end, op.frees))
            rows.put(turn_key(turn), b"")
            rows.delete(turn_key(turn - SEQ_WINDOW))
            for handle in handles:
                rows.put(FAMILY_TURN, turn.to_bytes(8, "big"), handle)
            for each in dead:
                rows.put(reclaim.mark_key(each), reclaim.mark_value(each))
            corrections = self._waiting.corrections()
            for each, stays in corrections:
                if stays:
                    rows.put(reclaim.mark_key(each), reclaim.mark_value(each))
                else:
                    rows.delete(reclaim.mark_key(each))
            self._database.write(rows)
            if dead or corrections:
                self._waiting.written(dead, corrections, self._clock.steady_ms())
            # Publish the sequence number last, so that a concurrent sync does not count an unfinished write.
            self._turn = turn
            self._unflushed += cost
        except BaseException as error:
            message = str(error)
            if message.startswith("Result incomplete") and "stall" in message:
                raise WriteStalled(message) from None
            raise self._fail("write", error) from error
        finally:
            self._gate.release()

    def sync(self) -> int:
        """Make every completed write durable. Blocks until the WAL is synced.

        Returns:
            The sequence number of the last durable batch.

        Raises:
            StorageError: The durable state is unknown, or the store has already failed or is closed.
        """
        with self._disk:
            return self._sync(record=False)

    def flush_due(self) -> bool:
        """Return whether the memtables have reached the flush threshold or hold deletions that should be reclaimed.

        Return False while a flush would block in RocksDB and delay every sync, and while ``Levels`` paces flushes
        because compaction cannot keep up with writes.
        """
        # On a nearly full disk, keep the memtables small so that the next open needs little space.
        most = self._flush_bytes // 8 if self._room.low else self._flush_bytes
        # Flush deletions early only if they can be compacted. Otherwise, each flush would just add a file.
        reclaims = self._room.compacting and self._waiting.needs_flush(self._clock.steady_ms())
        due = self._unflushed >= most or reclaims
        if not due or self._fault is not None or self._room.writing_out():
            return False
        pause_ms = self._levels.pause_ms(self._room.rewritten)
        return pause_ms is not None and self._clock.steady_ms() - self._flushed_ms >= pause_ms

    def flush(self) -> None:
        """Switch to new memtables and a new WAL file, and start flushing the old memtables.

        All earlier writes are synced first, so the new WAL never becomes durable before the old one. Their sequence
        number is persisted in ``synced-batch``, so that corruption anywhere in the old WAL is detected as a loss of
        synced data. Concurrent writes raise ``WriteStalled``. The call blocks if RocksDB has a backlog of flushes or
        compactions.

        Raises:
            StorageError: The durable state is unknown, or the store has already failed or is closed.
        """
        with self._disk, self._gate:
            self._sync(record=True)
            unwritten = self._unwritten()
            try:
                # The first flush starts a new WAL. The others find it empty and keep it.
                for family in (*self._families, self._database):
                    family.flush(False)
            except BaseException as error:
                raise self._fail("flush", error) from error
            self._moved, self._unflushed, self._flushed_ms = unwritten, 0, self._clock.steady_ms()
            self._waiting.flushed()

    def copy(self, place: Path) -> None:
        """Create a checkpoint: a data directory at ``place`` that contains all writes so far.

        SST files are hard-linked, so ``place`` must be on the same file system. Writes stall until the memtables are
        flushed, so call ``flush`` shortly before to keep that stall short.

        Raises:
            OSError: The checkpoint cannot be created. The store is unaffected.
            StorageError: The durable state is unknown, or the store has already failed or is closed.
        """
        with self._disk, self._gate:
            self._sync(record=True)
            make_directory(place)
            for name in SMALL_FILES:
                shutil.copyfile(self._directory.path / name, place / name)
            try:
                # Flush explicitly. Otherwise, create_checkpoint flushes while it holds the GIL.
                for family in (*self._families, self._database):
                    family.flush(True)
                Checkpoint(self._database).create_checkpoint(str(place / self._directory.db.name))
            except Exception as error:
                raise OSError(f"RocksDB checkpoint failed: {error}") from error
            self._moved = self._unflushed = 0
            self._waiting.flushed()

    def is_writing_out(self) -> bool:
        """Return whether a memtable flush is in progress."""
        return self._room.writing_out()

    def reclaim_due(self) -> bool:
        """Return whether flushed deletions are pending and it is time to consider compacting them."""
        return self._fault is None and self._room.compacting and self._waiting.due(self._clock.steady_ms())

    def tend(self) -> Space | None:
        """Check for background errors, measure free disk space and adjust compactions.

        Returns:
            The disk space, or None if the store has no disk space plan.

        Raises:
            CorruptData: A compaction found corrupt data.
            StorageError: A background job or the disk check failed, or the store has already failed.
        """
        with self._disk:
            if self._fault is not None:
                self._refuse()
            try:
                failed = self._room.background_failure()
                deleted = self._waiting.waiting_bytes > 0
                space = self._room.look(self._unwritten(), deleted=deleted) if failed is None else None
                if failed is None:
                    self._levels.balance()
            except Exception as error:
                raise self._fail("disk check", error) from error
            if failed is not None:
                raise self._fail(*failed)
            self._waiting.urgent = self._room.low
            return space

    def reclaim(self) -> None:
        """Compact the SST files that overlap deleted ranges, where enough space would be freed.

        If a memtable holds a key in the compacted range or at its end, RocksDB flushes it and so switches the WAL on
        its own. Three rules prevent that. A range is compacted only after its deletion is completely flushed. The range
        is never written again (``kv.DeleteRange``). The end key passed to RocksDB is below the end of the range
        (``last_before``).

        Raises:
            StorageError: The compaction failed. The error is fatal.
        """
        with self._reclaiming:
            data = self._families[Family.DATA]
            try:
                # Read the ranges before checking for immutable memtables. A flush can start at any time and add ranges
                # whose deletions are not yet in an SST file.
                ready = self._waiting.ready()
                if self._closed or data.property_int_value("rocksdb.num-immutable-mem-table"):
                    return
                files = [
                    reclaim.File(each["level"], each["size"], each["start_key"], each["end_key"])
                    for each in self._database.live_files()
                ]
                taken = self._waiting.take(ready, files, self._clock.steady_ms())
                for dead in reclaim.joined(taken):
                    if self._closed:
                        return
                    if self._room.lacked():  # ``compact_range`` does not report failures.
                        break
                    options = CompactOptions()
                    options.set_exclusive_manual_compaction(False)
                    data.compact_range(dead.start, reclaim.last_before(dead.end), options)
                self._waiting.ended(taken, done=not self._room.lacked())
            except Exception as error:
                if not self._closed:
                    raise self._fail("reclaim", error) from error

    def close(self) -> None:
        """Sync, close the database and unlock the directory. This method is idempotent.

        It waits for a running ``sync`` and cancels a running ``reclaim``. An unfinished scan that is still referenced
        keeps RocksDB's files open.

        Raises:
            StorageError: The final sync failed. The store is closed nevertheless.
        """
        with self._disk, self._gate:
            if self._closed:
                return
            self._closed = True
            try:
                if self._fault is None:
                    self._sync(record=True)
            finally:
                self._fault = self._fault or "the store is closed"
                # RocksDB closes when the last reference is dropped. Closing a column family also flushes it. That fails
                # after a fault, with an error that adds no information.
                self._handles = ()
                if self._reclaiming.locked():
                    self._database.cancel_all_background(False)  # With wait=True, the call would hold the GIL.
                with self._reclaiming:
                    pass
                for family in (*self._families, self._database):
                    with contextlib.suppress(Exception):
                        family.close()
                _release(self._directory, self._durable)

    def properties(self) -> dict[str, int]:
        """Return storage statistics for metrics: sizes in bytes and the number of immutable memtables.

        Raises:
            StorageError: The store has failed or is closed.
        """
        if self._fault is not None:
            self._refuse()
        return {"unflushed_bytes": self._unflushed, "dead_bytes": self._waiting.waiting_bytes, **self._room.sizes()}

    def _sync(self, *, record: bool) -> int:
        if self._fault is not None:
            self._refuse()
        turn = self._turn
        try:
            if turn != self._synced:
                self._database.flush_wal(True)
                self.sync_count += 1
                self._synced = turn
                self._durable.note(turn)
            now = self._clock.steady_ms()
            if turn != self._durable.turn and (record or now - self._recorded_ms >= _RECORD_EVERY_MS):
                self._durable.record(turn)
                self._recorded_ms = now
        except BaseException as error:
            raise self._fail("sync", error) from error
        return turn

    def _unwritten(self) -> int:
        """Return the bytes in all memtables, including those being flushed."""
        if self._moved and not self._room.writing_out():
            self._moved = 0
        return self._unflushed + self._moved


def _marks(database: Rdict) -> list[Range]:
    """Return the persisted ranges that are deleted but not yet reclaimed."""
    cursor = database.iter(ReadOptions())
    cursor.seek(MARK)
    found = []
    while cursor.valid():
        found.append(read_mark(cursor.key(), cursor.value()))
        cursor.next()
    cursor.status()
    return found


def _release(directory: DataDir, durable: DurableTurn | None) -> None:
    if durable is not None:
        durable.close()
    directory.close()
