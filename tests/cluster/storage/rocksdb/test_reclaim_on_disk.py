"""Reclaiming deleted ranges frees disk space and never makes RocksDB switch the WAL on its own."""

import contextlib
import os
import threading
from pathlib import Path

import pytest

from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.storage.rocksdb import reclaim
from durable_streams_cluster.storage.rocksdb.reclaim import FLUSH_DELAY_MS, DeletedRange, ReclaimQueue
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from tests.cluster.storage.crashes import DATA, ManualClock, crash, flush_and_wait, list_wals, reopen

pytestmark = pytest.mark.slow

KIB = 1024


def fill_streams(kv: RocksKv, streams: int = 4, records: int = 40) -> None:
    """Write streams of 2.5 MB each, numbered from 0, and flush them to SST files."""
    for stream in range(streams):
        for number in range(records):
            batch = WriteBatch()
            batch.put(DATA, bytes([stream, number]), os.urandom(64 * KIB))
            kv.write(batch)
        kv.sync()
        flush_and_wait(kv)


def delete_records(kv: RocksKv, stream: int, start: int = 0, end: int = 255) -> None:
    batch = WriteBatch()
    batch.delete_range(DATA, bytes([stream, start]), bytes([stream, end]), reclaim_bytes=(end - start) * 64 * KIB)
    kv.write(batch)


def sst_bytes(path: Path) -> int:
    size = 0
    for file in (path / "db").glob("*.sst"):
        with contextlib.suppress(FileNotFoundError):  # RocksDB deletes compacted files in the background.
            size += file.stat().st_size
    return size


def stored_keys(kv: RocksKv) -> list[bytes]:
    return [key for key, _ in kv.scan(DATA, b"", b"\xff")]


def test_reclaim_frees_space_without_switching_wal(kv: RocksKv, tmp_path: Path, clock: ManualClock) -> None:
    fill_streams(kv)
    before = sst_bytes(tmp_path / "kv")
    delete_records(kv, 1)
    delete_records(kv, 3, 0, 20)
    delete_records(kv, 3, 20, 40)
    assert not kv.reclaim_due(), "the deletions are still in the memtable"
    clock.now += FLUSH_DELAY_MS
    assert kv.flush_due()
    kv.sync()
    flush_and_wait(kv)
    assert kv.reclaim_due()
    wal = list_wals(tmp_path / "kv")[-1]
    unsynced = WriteBatch()
    unsynced.put(DATA, b"\7", b"not synced")
    kv.write(unsynced)
    kv.reclaim()
    assert list_wals(tmp_path / "kv")[-1] == wal, "RocksDB must not switch the WAL on its own"
    assert sst_bytes(tmp_path / "kv") < before * 0.55
    assert stored_keys(kv) == [bytes([stream, number]) for stream in (0, 2) for number in range(40)] + [b"\7"]
    assert kv.properties()["dead_bytes"] == 0


def delete_and_flush(kv: RocksKv, clock: ManualClock) -> None:
    """Delete records 0 to 38 of stream 1 and flush, so that the range is eligible for reclaiming."""
    fill_streams(kv)
    delete_records(kv, 1, 0, 39)
    clock.now += FLUSH_DELAY_MS
    kv.sync()
    flush_and_wait(kv)


@pytest.mark.parametrize(
    "neighbour", ["put at the end", "delete at the end", "range from the end", "range to the start"]
)
def test_adjacent_memtable_keys_do_not_switch_wal(
    kv: RocksKv, tmp_path: Path, clock: ManualClock, neighbour: str
) -> None:
    """``compact_range`` includes its end key, which is exactly where the next trim of the stream starts."""
    delete_and_flush(kv, clock)
    wal = list_wals(tmp_path / "kv")[-1]
    batch = WriteBatch()
    match neighbour:
        case "put at the end":
            batch.put(DATA, bytes([1, 39]), b"a one-byte append directly after the trimmed range")
        case "delete at the end":
            batch.delete(DATA, bytes([1, 39]))
        case "range from the end":
            batch.delete_range(DATA, bytes([1, 39]), bytes([1, 45]), reclaim_bytes=1)
        case _:
            batch.delete_range(DATA, bytes([0, 39]), bytes([1, 0]), reclaim_bytes=1)
    kv.write(batch)
    kv.reclaim()
    assert list_wals(tmp_path / "kv")[-1] == wal, "RocksDB must not switch the WAL on its own"
    assert kv.properties()["dead_bytes"] < 39 * 64 * KIB, "the range must be reclaimed"


def test_reclaim_skips_ranges_of_concurrent_flush(
    kv: RocksKv, tmp_path: Path, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A range whose memtable is still being flushed waits for the next reclaim."""
    delete_and_flush(kv, clock)
    database = kv._database

    class DatabaseProxy:
        """A database proxy that deletes another stream and starts a flush during ``live_files``."""

        def __getattr__(self, name: str) -> object:
            return getattr(database, name)

        def live_files(self) -> object:
            delete_records(kv, 2)
            kv.sync()
            kv.flush()
            return database.live_files()

    monkeypatch.setattr(kv, "_database", DatabaseProxy())
    selected: list[DeletedRange] = []
    monkeypatch.setattr(reclaim, "merge_adjacent", lambda ranges: selected.extend(ranges) or selected)
    kv.reclaim()
    assert [deleted_range.start for deleted_range in selected] == [bytes([1, 0])]


def test_reclaims_range_deleted_key_by_key(kv: RocksKv, tmp_path: Path, clock: ManualClock) -> None:
    fill_streams(kv)
    before = sst_bytes(tmp_path / "kv")
    batch = WriteBatch()
    for number in range(40):
        batch.delete(DATA, bytes([1, number]))
    batch.add_reclaim_hint(DATA, bytes([1, 0]), bytes([1, 40]), 40 * 64 * KIB)
    kv.write(batch)
    clock.now += FLUSH_DELAY_MS
    assert kv.flush_due()
    kv.sync()
    flush_and_wait(kv)
    kv.reclaim()
    assert sst_bytes(tmp_path / "kv") < before * 0.8
    assert kv.properties()["dead_bytes"] == 0


def test_pending_ranges_survive_restart(kv: RocksKv, tmp_path: Path) -> None:
    fill_streams(kv)
    delete_records(kv, 1)
    kv.sync()
    path = crash(tmp_path / "kv")
    before = sst_bytes(path)
    store = reopen(path)
    assert store.properties()["dead_bytes"] == 255 * 64 * KIB
    assert store.reclaim_due(), "recovery flushes all memtables"
    store.reclaim()
    assert sst_bytes(path) < before * 0.8
    # The next write deletes the marker.
    batch = WriteBatch()
    batch.put(DATA, b"k", b"v")
    store.write(batch)
    store.close()
    store = reopen(path)
    assert store.properties()["dead_bytes"] == 0
    assert not store.reclaim_due()
    store.close()


def test_skips_small_range_in_large_file(kv: RocksKv, tmp_path: Path, clock: ManualClock) -> None:
    fill_streams(kv)
    delete_records(kv, 1, 0, 2)
    clock.now += FLUSH_DELAY_MS
    kv.sync()
    flush_and_wait(kv)
    kv.reclaim()
    assert sst_bytes(tmp_path / "kv") >= 4 * 40 * 64 * KIB
    assert kv.properties()["dead_bytes"] == 2 * 64 * KIB
    assert not kv.reclaim_due()


def test_marker_remains_until_next_write(kv: RocksKv, tmp_path: Path, clock: ManualClock) -> None:
    fill_streams(kv)
    delete_records(kv, 1)
    clock.now += FLUSH_DELAY_MS
    kv.sync()
    flush_and_wait(kv)
    kv.reclaim()
    kv.close()
    store = reopen(tmp_path / "kv")
    assert store.properties()["dead_bytes"] == 255 * 64 * KIB, "the marker remains, which is harmless"
    store.reclaim()
    assert store.properties()["dead_bytes"] == 0
    store.close()


def test_close_cancels_reclaim(
    kv: RocksKv, tmp_path: Path, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill_streams(kv)
    delete_records(kv, 1)
    clock.now += FLUSH_DELAY_MS
    kv.sync()
    flush_and_wait(kv)
    started = threading.Event()
    closing = threading.Event()
    dequeue = ReclaimQueue.dequeue
    cancel = kv._database.cancel_all_background

    def blocking_dequeue(self: ReclaimQueue, *args: object) -> list[DeletedRange]:
        started.set()
        assert closing.wait(30)
        return dequeue(self, *args)  # type: ignore[arg-type]

    class DatabaseProxy:
        """A database proxy that signals when background work is cancelled."""

        def __getattr__(self, name: str) -> object:
            return getattr(database, name)

        def cancel_all_background(self, wait: bool) -> None:
            cancel(wait)
            closing.set()

    database = kv._database
    monkeypatch.setattr(ReclaimQueue, "dequeue", blocking_dequeue)
    monkeypatch.setattr(kv, "_database", DatabaseProxy())
    reclaim_thread = threading.Thread(target=kv.reclaim)
    reclaim_thread.start()
    assert started.wait(30)
    kv.close()
    reclaim_thread.join(30)
    monkeypatch.undo()
    store = reopen(tmp_path / "kv")
    assert stored_keys(store) == [bytes([stream, number]) for stream in (0, 2, 3) for number in range(40)]
    assert store.properties()["dead_bytes"] == 255 * 64 * KIB
    store.close()


def test_does_not_compact_during_flush(kv: RocksKv, clock: ManualClock) -> None:
    """RocksDB would flush the active memtable too."""
    fill_streams(kv)
    delete_records(kv, 1)
    clock.now += FLUSH_DELAY_MS
    kv.sync()
    flush_and_wait(kv)

    class FlushingFamily:
        def property_int_value(self, name: str) -> int:
            return int(name == "rocksdb.num-immutable-mem-table")

    families = kv._families
    kv._families = (families[0], FlushingFamily())  # type: ignore[assignment]
    kv.reclaim()
    kv._families = families
    assert kv.properties()["dead_bytes"] == 255 * 64 * KIB
    kv.reclaim()
    assert kv.properties()["dead_bytes"] == 0
