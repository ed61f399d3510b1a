"""Reclaiming deleted ranges frees disk space and never makes RocksDB switch the WAL on its own."""

import contextlib
import os
import threading
from pathlib import Path

import pytest

from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.storage.rocksdb import reclaim
from durable_streams_cluster.storage.rocksdb.reclaim import PATIENCE_MS, Range, Waiting
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from tests.cluster.storage.crashes import DATA, ManualClock, crash, reopen, wals

KIB = 1024


def filled(kv: RocksKv, streams: int = 4, each: int = 40) -> None:
    """Write streams of 2.5 MB each, numbered from 0, and flush them to SST files."""
    for stream in range(streams):
        for number in range(each):
            batch = WriteBatch()
            batch.put(DATA, bytes([stream, number]), os.urandom(64 * KIB))
            kv.write(batch)
        kv.sync()
        flushed(kv)


def flushed(kv: RocksKv) -> None:
    kv.flush()
    for family in (*kv._families, kv._database):
        family.flush(True)  # Wait for the flush to finish.


def drop(kv: RocksKv, stream: int, start: int = 0, end: int = 255) -> None:
    batch = WriteBatch()
    batch.delete_range(DATA, bytes([stream, start]), bytes([stream, end]), frees=(end - start) * 64 * KIB)
    kv.write(batch)


def on_disk(path: Path) -> int:
    size = 0
    for each in (path / "db").glob("*.sst"):
        with contextlib.suppress(FileNotFoundError):  # RocksDB deletes compacted files in the background.
            size += each.stat().st_size
    return size


def found(kv: RocksKv) -> list[bytes]:
    return [key for key, _ in kv.scan(DATA, b"", b"\xff")]


def test_a_deleted_range_leaves_the_disk_and_the_wal_stays(kv: RocksKv, tmp_path: Path, clock: ManualClock) -> None:
    filled(kv)
    before = on_disk(tmp_path / "kv")
    drop(kv, 1)
    drop(kv, 3, 0, 20)
    drop(kv, 3, 20, 40)
    assert not kv.reclaim_due(), "the deletions are still in the memtable"
    clock.now += PATIENCE_MS
    assert kv.flush_due()
    kv.sync()
    flushed(kv)
    assert kv.reclaim_due()
    wal = wals(tmp_path / "kv")[-1]
    unsynced = WriteBatch()
    unsynced.put(DATA, b"\7", b"not synced")
    kv.write(unsynced)
    kv.reclaim()
    assert wals(tmp_path / "kv")[-1] == wal, "RocksDB must not switch the WAL on its own"
    assert on_disk(tmp_path / "kv") < before * 0.55
    assert found(kv) == [bytes([stream, number]) for stream in (0, 2) for number in range(40)] + [b"\7"]
    assert kv.properties()["dead_bytes"] == 0


def waiting_drop(kv: RocksKv, clock: ManualClock) -> None:
    """Delete records 0 to 38 of stream 1 and flush, so that the range is eligible for reclaiming."""
    filled(kv)
    drop(kv, 1, 0, 39)
    clock.now += PATIENCE_MS
    kv.sync()
    flushed(kv)


@pytest.mark.parametrize(
    "neighbour", ["put at the end", "delete at the end", "range from the end", "range to the start"]
)
def test_neighbours_in_the_memtable_switch_no_wal(
    kv: RocksKv, tmp_path: Path, clock: ManualClock, neighbour: str
) -> None:
    """``compact_range`` includes its end key, which is exactly where the next trim of the stream starts."""
    waiting_drop(kv, clock)
    wal = wals(tmp_path / "kv")[-1]
    batch = WriteBatch()
    match neighbour:
        case "put at the end":
            batch.put(DATA, bytes([1, 39]), b"a one-byte append directly after the trimmed range")
        case "delete at the end":
            batch.delete(DATA, bytes([1, 39]))
        case "range from the end":
            batch.delete_range(DATA, bytes([1, 39]), bytes([1, 45]), frees=1)
        case _:
            batch.delete_range(DATA, bytes([0, 39]), bytes([1, 0]), frees=1)
    kv.write(batch)
    kv.reclaim()
    assert wals(tmp_path / "kv")[-1] == wal, "RocksDB must not switch the WAL on its own"
    assert kv.properties()["dead_bytes"] < 39 * 64 * KIB, "the range must be reclaimed"


def test_a_flush_between_two_steps_of_a_reclaim_switches_no_wal(
    kv: RocksKv, tmp_path: Path, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A range whose memtable is still being flushed waits for the next reclaim."""
    waiting_drop(kv, clock)
    database = kv._database

    class Database:
        """A database proxy that deletes another stream and starts a flush during ``live_files``."""

        def __getattr__(self, name: str) -> object:
            return getattr(database, name)

        def live_files(self) -> object:
            drop(kv, 2)
            kv.sync()
            kv.flush()
            return database.live_files()

    monkeypatch.setattr(kv, "_database", Database())
    taken: list[Range] = []
    monkeypatch.setattr(reclaim, "joined", lambda ranges: taken.extend(ranges) or taken)
    kv.reclaim()
    assert [dead.start for dead in taken] == [bytes([1, 0])]


def test_what_is_deleted_key_by_key_leaves_the_disk_too(kv: RocksKv, tmp_path: Path, clock: ManualClock) -> None:
    filled(kv)
    before = on_disk(tmp_path / "kv")
    batch = WriteBatch()
    for number in range(40):
        batch.delete(DATA, bytes([1, number]))
    batch.deleted(DATA, bytes([1, 0]), bytes([1, 40]), 40 * 64 * KIB)
    kv.write(batch)
    clock.now += PATIENCE_MS
    assert kv.flush_due()
    kv.sync()
    flushed(kv)
    kv.reclaim()
    assert on_disk(tmp_path / "kv") < before * 0.8
    assert kv.properties()["dead_bytes"] == 0


def test_what_waits_is_known_after_a_restart(kv: RocksKv, tmp_path: Path) -> None:
    filled(kv)
    drop(kv, 1)
    kv.sync()
    path = crash(tmp_path / "kv")
    before = on_disk(path)
    opened = reopen(path)
    assert opened.properties()["dead_bytes"] == 255 * 64 * KIB
    assert opened.reclaim_due(), "recovery flushes all memtables"
    opened.reclaim()
    assert on_disk(path) < before * 0.8
    # The next write deletes the marker.
    batch = WriteBatch()
    batch.put(DATA, b"k", b"v")
    opened.write(batch)
    opened.close()
    opened = reopen(path)
    assert opened.properties()["dead_bytes"] == 0
    assert not opened.reclaim_due()
    opened.close()


def test_a_little_in_a_large_file_waits(kv: RocksKv, tmp_path: Path, clock: ManualClock) -> None:
    filled(kv)
    drop(kv, 1, 0, 2)
    clock.now += PATIENCE_MS
    kv.sync()
    flushed(kv)
    kv.reclaim()
    assert on_disk(tmp_path / "kv") >= 4 * 40 * 64 * KIB
    assert kv.properties()["dead_bytes"] == 2 * 64 * KIB
    assert not kv.reclaim_due()


def test_what_was_reclaimed_is_on_record_until_the_next_write(kv: RocksKv, tmp_path: Path, clock: ManualClock) -> None:
    filled(kv)
    drop(kv, 1)
    clock.now += PATIENCE_MS
    kv.sync()
    flushed(kv)
    kv.reclaim()
    kv.close()
    opened = reopen(tmp_path / "kv")
    assert opened.properties()["dead_bytes"] == 255 * 64 * KIB, "the marker remains, which is harmless"
    opened.reclaim()
    assert opened.properties()["dead_bytes"] == 0
    opened.close()


def test_close_ends_a_reclaim(kv: RocksKv, tmp_path: Path, clock: ManualClock, monkeypatch: pytest.MonkeyPatch) -> None:
    filled(kv)
    drop(kv, 1)
    clock.now += PATIENCE_MS
    kv.sync()
    flushed(kv)
    begun, closing = threading.Event(), threading.Event()
    take, cancel = Waiting.take, kv._database.cancel_all_background

    def slowly(self: Waiting, *args: object) -> list[Range]:
        begun.set()
        assert closing.wait(30)
        return take(self, *args)  # type: ignore[arg-type]

    class Database:
        """A database proxy that signals when background work is cancelled."""

        def __getattr__(self, name: str) -> object:
            return getattr(database, name)

        def cancel_all_background(self, wait: bool) -> None:
            cancel(wait)
            closing.set()

    database = kv._database
    monkeypatch.setattr(Waiting, "take", slowly)
    monkeypatch.setattr(kv, "_database", Database())
    reclaiming = threading.Thread(target=kv.reclaim)
    reclaiming.start()
    assert begun.wait(30)
    kv.close()
    reclaiming.join(30)
    monkeypatch.undo()
    opened = reopen(tmp_path / "kv")
    assert found(opened) == [bytes([stream, number]) for stream in (0, 2, 3) for number in range(40)]
    assert opened.properties()["dead_bytes"] == 255 * 64 * KIB
    opened.close()


def test_while_a_memtable_is_written_out_nothing_is_compacted(kv: RocksKv, clock: ManualClock) -> None:
    """RocksDB would flush the active memtable too."""
    filled(kv)
    drop(kv, 1)
    clock.now += PATIENCE_MS
    kv.sync()
    flushed(kv)

    class Busy:
        def property_int_value(self, name: str) -> int:
            return int(name == "rocksdb.num-immutable-mem-table")

    families = kv._families
    kv._families = (families[0], Busy())  # type: ignore[assignment]
    kv.reclaim()
    kv._families = families
    assert kv.properties()["dead_bytes"] == 255 * 64 * KIB
    kv.reclaim()
    assert kv.properties()["dead_bytes"] == 0
