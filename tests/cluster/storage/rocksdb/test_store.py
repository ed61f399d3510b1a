"""``RocksKv`` in normal operation and on immediate disk errors. See ``test_crash_recovery.py`` for recovery."""

import os
import shutil
from collections.abc import Callable
from contextlib import closing
from itertools import batched
from pathlib import Path
from typing import Any

import pytest

from durable_streams_cluster.common.errors import CorruptData, DataDirLocked, StorageError
from durable_streams_cluster.storage.kv import WriteBatch, WriteStalled
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.storage.rocksdb.wal_recovery import SyncedBatchFile, seq_key
from tests.cluster.storage.crashes import (
    DATA,
    LOG,
    MIB,
    ManualClock,
    assert_open_rejected,
    batch_value,
    crash,
    list_wals,
    reopen,
    seq_keys_after_loss,
    stored_seqs,
    wait_for_flush,
    wal_size,
    write,
    write_and_persist,
)
from tests.support.heap import heap_bytes, requires_mallinfo

# --- Reopening


def test_data_survives_close_and_reopen(tmp_path: Path) -> None:
    for cycle in range(3):
        kv = reopen(tmp_path)
        assert kv.last_seq == kv.sync() == cycle * 100
        assert stored_seqs(kv) == list(range(1, cycle * 100 + 1))
        write(kv, 100)
        kv.close()


def test_close_syncs(kv: RocksKv, tmp_path: Path) -> None:
    write(kv, 3)
    kv.close()
    assert kv.sync_count == 1
    assert SyncedBatchFile.open(tmp_path / "kv" / "synced-batch", tmp_path).persisted_seq == 3


def test_open_store_locks_directory(kv: RocksKv, tmp_path: Path) -> None:
    with pytest.raises(DataDirLocked, match="is in use by another process"):
        reopen(tmp_path / "kv")
    write(kv)
    kv.close()
    reopen(tmp_path / "kv").close()


def test_rejects_data_files_without_current(kv: RocksKv, tmp_path: Path) -> None:
    """RocksDB would create a new database and ignore the existing files."""
    write(kv)
    path = crash(tmp_path / "kv")
    (path / "db" / "CURRENT").unlink()
    assert_open_rejected(path, "CURRENT is missing although data files exist")


def test_failed_open_unlocks_directory(tmp_path: Path) -> None:
    reopen(tmp_path).close()
    (tmp_path / "synced-batch").rename(tmp_path / "aside")
    for _ in range(2):  # The second attempt must not raise DataDirLocked.
        with pytest.raises(CorruptData, match=r"synced-batch is missing although .*db exists"):
            reopen(tmp_path)
    (tmp_path / "aside").rename(tmp_path / "synced-batch")
    reopen(tmp_path).close()


def test_rejects_newer_format(tmp_path: Path) -> None:
    reopen(tmp_path).close()
    (tmp_path / "format").write_text('{"format": 5}')
    with pytest.raises(StorageError, match="data format 5"):
        reopen(tmp_path)


def test_opens_after_crash_before_initial_keys(tmp_path: Path) -> None:
    """Power was lost after RocksDB created its directory and before the initial keys were written."""
    kv = reopen(tmp_path / "kv")
    path = crash(tmp_path / "kv")
    kv.close()
    for file in [*list_wals(path), *(path / "db").glob("*.sst")]:
        file.unlink()
    shutil.rmtree(path / "db")
    (path / "db").mkdir()
    store = reopen(path)
    write(store, 70)
    store.close()
    store = reopen(path)
    assert store.last_seq == 70
    store.close()


# --- Only the store switches the WAL


def mixed_batch(count: int, value: bytes) -> WriteBatch:
    batch = WriteBatch()
    batch.put(LOG, b"%d" % count, value)
    batch.put(DATA, b"%d" % (count // 2), value)
    batch.delete_range(DATA, b"%d" % (count - 9), b"%d" % (count - 5))
    batch.delete(LOG, b"%d" % (count - 5))
    return batch


def test_rocksdb_never_switches_wal_on_its_own(kv: RocksKv, tmp_path: Path) -> None:
    """The WAL file stays the same between flushes, even when the memtables grow until writes stall."""
    seen_wals = [list_wals(tmp_path / "kv")[-1]]
    for _ in range(3):
        for count in range(10_000):
            try:
                kv.write(mixed_batch(count, bytes(range(256)) * 64))
            except WriteStalled as stalled:
                assert "flush is overdue" in str(stalled)  # noqa: PT017 - the number of writes does not matter
                break
            assert list_wals(tmp_path / "kv")[-1] == seen_wals[-1]
        else:
            pytest.fail("writes never stalled")
        assert kv.flush_due()
        kv.sync()
        kv.flush()
        assert not kv.flush_due()
        wait_for_flush(kv)
        new = [file for file in list_wals(tmp_path / "kv") if file > seen_wals[-1]]
        assert len(new) == 1, "flushing three column families must create one WAL"
        seen_wals += new


def test_flush_is_due_at_threshold(tmp_path: Path) -> None:
    kv = reopen(tmp_path, flush_bytes=100_000)
    assert not kv.flush_due()
    size = 0
    while not kv.flush_due():
        batch = WriteBatch()
        batch.put(DATA, b"k", bytes(1000))
        kv.write(batch)
        size += batch.size
    assert 50_000 < size <= 100_000
    kv.close()


@pytest.mark.parametrize("length", [0, 10, 100, 1000])
def test_memtable_size_is_not_underestimated(tmp_path: Path, length: int) -> None:
    kv = reopen(tmp_path)
    for seq in range(4 * MIB // (600 + 2 * length)):
        batch = WriteBatch()
        batch.put(LOG, b"%08d" % seq, bytes(length))
        batch.put(DATA, b"%08d" % seq, bytes(length))
        batch.delete(LOG, b"%08d" % (seq - 9))
        kv.write(batch)
    result = kv.properties()
    # RocksDB allocates memory in 1 MiB blocks, so it overcounts by up to one block for each of three column families.
    assert result["memtable_bytes"] - 3 * MIB < result["unflushed_bytes"] < 4 * MIB
    kv.close()


def test_write_stalls_during_flush(kv: RocksKv) -> None:
    """Such a write would remain unsynced in the old WAL when the new WAL is synced."""
    write(kv)
    stalls = []
    families = kv._families

    class WritingFamily:
        def flush(self, wait: bool) -> None:
            with pytest.raises(WriteStalled, match="flush in progress") as stalled:
                write(kv)
            stalls.append(stalled)
            assert not wait

    kv._families = (WritingFamily(), *families[1:])  # type: ignore[arg-type]
    kv.flush()
    kv._families = families
    assert len(stalls) == 1
    assert kv.last_seq == 1
    write(kv)
    assert kv.sync() == 2


# --- Write stalls and disk errors


def test_stalled_write_has_no_effect_and_can_be_retried(kv: RocksKv, tmp_path: Path) -> None:
    data: Any = kv._families[DATA]
    triggers = ("level0_slowdown_writes_trigger", "level0_stop_writes_trigger")
    data.set_options({"level0_file_num_compaction_trigger": "50"})
    for _ in range(2):
        write(kv)
        kv.sync()
        data.flush(True)
    data.set_options(dict.fromkeys(triggers, "2"))
    size = wal_size(kv)
    for _ in range(3):
        with pytest.raises(WriteStalled, match="Write stall"):
            write(kv)
    assert wal_size(kv) == size
    assert kv.last_seq == kv.sync() == 2
    assert stored_seqs(kv) == [1, 2]
    data.set_options(dict.fromkeys(triggers, "50"))
    write(kv)
    assert kv.sync() == 3
    kv.close()
    store = reopen(tmp_path / "kv")
    assert stored_seqs(store) == [1, 2, 3]
    store.close()


class FailingDatabase:
    """A database proxy whose method ``call`` fails with a disk error."""

    def __init__(self, real: Any, call: str) -> None:
        self._real = real
        self._call = call
        self.calls = 0

    def __getattr__(self, name: str) -> Any:
        if name != self._call:
            return getattr(self._real, name)
        self.calls += 1

        def fail(*_: object) -> None:
            raise Exception("IO error: No space left on device: While appending to file: /x/000004.log")  # noqa: TRY002

        return fail


@pytest.mark.parametrize(
    ("broken", "call"), [("write", write), ("flush_wal", RocksKv.sync), ("flush_wal", RocksKv.flush)]
)
def test_disk_error_is_permanent_and_not_retried(kv: RocksKv, broken: str, call: Callable[[RocksKv], object]) -> None:
    write(kv, 2)
    disk: Any = FailingDatabase(kv._database, broken)
    kv._database = disk
    with pytest.raises(StorageError, match=r"failed in .*No space left on device"):
        call(kv)
    for later_call in (write, RocksKv.sync, RocksKv.flush, RocksKv.properties, lambda kv: kv.get(LOG, b"")):
        with pytest.raises(StorageError, match=r"the store is unusable: .*No space left on device"):
            later_call(kv)
    kv.close()
    assert disk.calls == 1


def test_synced_batch_file_error_is_permanent(kv: RocksKv, clock: ManualClock, monkeypatch: pytest.MonkeyPatch) -> None:
    write(kv)
    clock.now = 1000

    def fail(*_: object) -> None:
        raise OSError(5, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr("os.fdatasync", fail)
        with pytest.raises(StorageError, match=r"Input/output error: '.*/synced-batch'"):
            kv.sync()
    with pytest.raises(StorageError, match="is unusable"):
        kv.sync()


def test_sync_excludes_concurrent_writes(kv: RocksKv) -> None:
    write(kv, 3)
    real: Any = kv._database

    class RacingDatabase:
        def __getattr__(self, name: str) -> Any:
            return getattr(real, name)

        def flush_wal(self, sync: bool) -> None:
            real.flush_wal(sync)
            write(kv, 2)  # Simulates writes on the event loop thread during the fdatasync.

    kv._database = RacingDatabase()  # type: ignore[assignment]
    assert kv.sync() == 3
    kv._database = real
    assert kv.sync() == 5
    assert kv.sync_count == 2


# --- Other behaviour


def test_sync_without_new_writes_skips_fsync(kv: RocksKv) -> None:
    write(kv)
    for _ in range(3):
        assert kv.sync() == 1
    assert kv.sync_count == 1


def test_reports_latency_of_small_fsync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = ManualClock()
    persist = SyncedBatchFile.persist

    def persist_slowly(file: SyncedBatchFile, seq: int) -> None:
        clock.now += 400
        persist(file, seq)

    with closing(reopen(tmp_path, clock=clock)) as kv:
        with monkeypatch.context() as patch:
            patch.setattr(SyncedBatchFile, "persist", persist_slowly)
            write_and_persist(kv, clock, 1)
        assert kv.fsync_latency_ms() == 400
        write_and_persist(kv, clock, 1)
        assert kv.fsync_latency_ms() == 0


def test_properties_are_integers(kv: RocksKv) -> None:
    write(kv, 100)
    kv.sync()
    result = kv.properties()
    assert result["wal_bytes"] > 100 * len(batch_value(0))
    assert result["memtable_bytes"] > 100 * len(batch_value(0))
    assert result["sst_bytes"] > 0  # The initial keys.
    assert all(type(value) is int for value in result.values())


def test_scan_outlives_close(kv: RocksKv) -> None:
    write(kv, 10)
    result = kv.scan(LOG, b"", b"\xff")
    kv.close()
    assert len(list(result)) == 10


def test_persists_synced_seq_at_most_once_per_second(kv: RocksKv, clock: ManualClock, tmp_path: Path) -> None:
    persisted = []
    for now in (0, 500, 999, 1000, 1500, 1999, 2000, 2001):
        clock.now = now
        write(kv)
        kv.sync()
        persisted.append(SyncedBatchFile.open(tmp_path / "kv" / "synced-batch", tmp_path).persisted_seq)
    assert persisted == [0, 0, 0, 4, 4, 4, 7, 7]


def test_idle_sync_persists_last_seq(kv: RocksKv, clock: ManualClock, tmp_path: Path) -> None:
    write(kv)
    kv.sync()
    clock.now = 1000
    assert kv.sync() == 1
    assert kv.sync_count == 1
    assert SyncedBatchFile.open(tmp_path / "kv" / "synced-batch", tmp_path).persisted_seq == 1


def test_keeps_seq_keys_of_recent_batches(kv: RocksKv) -> None:
    write(kv, 200)
    keys = [key for key, _ in kv._database.items()]
    assert keys == [seq_key(seq) for seq in range(137, 201)] == seq_keys_after_loss(range(0), 200)


# --- Block cache


def test_key_is_not_cached_if_its_index_block_is_not(tmp_path: Path) -> None:
    stored = [b"key%04d" % number for number in range(3000)]
    with closing(RocksKv.open(tmp_path, memory_budget=16 * MIB)) as kv:
        for keys in batched(stored, 500, strict=True):
            batch = WriteBatch()
            for key in keys:
                batch.put(DATA, key, os.urandom(4000))
            kv.write(batch)
            kv.flush()
            wait_for_flush(kv)
        kv._families[DATA].compact_range(None, None)  # The index blocks of level 0 are always cached.
    with closing(RocksKv.open(tmp_path, memory_budget=16 * MIB)) as kv:
        assert not any(kv.is_cached(DATA, key) for key in stored[100:-100])
        kv.load(DATA, [stored[1000]])
        assert kv.is_cached(DATA, stored[1000])


@requires_mallinfo
def test_cache_check_of_missing_key_does_not_leak(kv: RocksKv) -> None:
    kv.load(DATA, [b"missing"])
    checks = 20_000
    growth_bytes = []
    for _ in range(3):  # Other threads share the heap, so one round can include their allocations.
        before = heap_bytes()
        assert all(kv.is_cached(DATA, b"missing") for _ in range(checks))
        growth_bytes.append(heap_bytes() - before)
    assert min(growth_bytes) < 8 * checks  # The smallest allocation takes 32 bytes.
