"""After a power loss or corruption, the store either recovers every synced batch or refuses to open."""

import logging
import os
import shutil
from pathlib import Path

import pytest
from rocksdict import Options, Rdict

from durable_streams_cluster.common.errors import CorruptData, StorageError
from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.storage.rocksdb.wal_recovery import BLOCK_BYTES, SyncedBatchFile, find_unsafe_record
from tests.cluster.storage.crashes import (
    DATA,
    LOG,
    MIB,
    PAGE,
    ManualClock,
    assert_open_rejected,
    batch_key,
    crash,
    flip_bit,
    flush_and_wait,
    header_offsets,
    list_wals,
    overwrite,
    reopen,
    set_recyclable_type,
    stored_seqs,
    truncate,
    wal_size,
    write,
    write_and_persist,
    zero_page_after,
)
from tests.support.kv import has_key

pytestmark = pytest.mark.real_disk

# --- Crashes


@pytest.mark.parametrize("flushes", [0, 1, 2])
def test_crash_loses_no_synced_batch(kv: RocksKv, tmp_path: Path, flushes: int) -> None:
    for _ in range(flushes):
        write(kv, 100)
        flush_and_wait(kv)
    write(kv, 30)
    synced = kv.sync()
    size = list_wals(tmp_path / "kv")[-1].stat().st_size
    write(kv, 30)
    path = crash(tmp_path / "kv")
    truncate(list_wals(path)[-1], size)
    store = reopen(path)
    assert stored_seqs(store) == list(range(1, synced + 1))
    assert store.last_seq == store.sync() == synced
    store.close()


@pytest.mark.parametrize("lost", [1, 7, 1000, 1500, 5000])
def test_truncates_torn_wal_tail(kv: RocksKv, tmp_path: Path, clock: ManualClock, lost: int) -> None:
    write(kv, 20)
    clock.now = 1000
    kv.sync()
    write(kv, 20)
    path = crash(tmp_path / "kv")
    wal = list_wals(path)[-1]
    truncate(wal, wal.stat().st_size - lost)
    store = reopen(path)
    last_seq = store.last_seq
    assert 20 <= last_seq < 40
    assert stored_seqs(store) == list(range(1, last_seq + 1))
    write(store, 5)
    store.close()
    store = reopen(path)
    assert stored_seqs(store) == list(range(1, last_seq + 6))
    store.close()


def test_truncates_zero_page_in_unsynced_tail(
    kv: RocksKv, tmp_path: Path, clock: ManualClock, caplog: pytest.LogCaptureFixture
) -> None:
    write(kv, 20)
    clock.now = 1000
    kv.sync()
    synced = wal_size(kv)
    write(kv, 20)
    path = crash(tmp_path / "kv")
    corrupt_wal = list_wals(path)[-1]
    zero_page_after(corrupt_wal, synced)
    with caplog.at_level(logging.WARNING):
        store = reopen(path)
    last_seq = store.last_seq
    assert 20 <= last_seq < 40
    assert stored_seqs(store) == list(range(1, last_seq + 1))
    assert "discarding a corrupt unsynced tail" in caplog.records[-1].message
    fields = vars(caplog.records[-1])["fields"]
    assert f"{corrupt_wal} is corrupt" in fields["detail"]
    assert fields["recovered_batch"] == last_seq
    # New writes must not be appended after the corruption: open retires the old WAL before it returns.
    write(store, 20)
    store.sync()
    second_image = crash(path)
    store.close()
    caplog.clear()
    store = reopen(second_image)
    assert stored_seqs(store) == list(range(1, last_seq + 21))
    assert not caplog.records
    store.close()


def fill_block(kv: RocksKv, wal: Path) -> None:
    """Write two batches, the second of which ends exactly at a WAL block boundary."""

    def put(size: int) -> int:
        before = wal.stat().st_size
        batch = WriteBatch()
        batch.put(DATA, b"\xff", b"x" * size)
        kv.write(batch)
        return wal.stat().st_size - before

    overhead = put(1000) - 1000
    put(-wal.stat().st_size % BLOCK_BYTES - overhead)
    assert wal.stat().st_size % BLOCK_BYTES == 0


@pytest.mark.parametrize("synced", [False, True])
def test_hole_before_a_record_is_truncated_only_if_unsynced(kv: RocksKv, tmp_path: Path, synced: bool) -> None:
    """RocksDB silently skips such a hole, so a power loss would look like lost writes in the middle of the log."""
    wal = list_wals(tmp_path / "kv")[-1]
    while (
        not 5_000 < -wal.stat().st_size % BLOCK_BYTES < 15_000
    ):  # Keeps both length varints of fill_block at two bytes.
        write(kv)
    kv.sync()
    offset = wal.stat().st_size
    last = kv.last_seq
    fill_block(kv, wal)
    write(kv)
    if synced:
        kv.sync()
    crashed = crash(tmp_path / "kv")
    overwrite(list_wals(crashed)[-1], offset, bytes(-offset % BLOCK_BYTES))
    if synced:
        assert_open_rejected(crashed, f"batch {last + 3} was synced, but the store ends at batch {last}\\.")
    else:
        recovered = reopen(crashed)
        assert stored_seqs(recovered) == list(range(1, last + 1))
        recovered.close()


def test_truncates_tail_of_zeros_or_garbage(kv: RocksKv, tmp_path: Path) -> None:
    write(kv, 20)
    kv.sync()
    for tail in (bytes(9000), bytes(range(256)) * 40):
        path = crash(tmp_path / "kv")
        with list_wals(path)[-1].open("ab") as file:
            file.write(tail)
        store = reopen(path)
        assert stored_seqs(store) == list(range(1, 21))
        store.close()


# --- Corruption of synced data


@pytest.mark.parametrize("fraction", [0.1, 0.5, 0.95])
def test_rejects_bit_flip_in_synced_wal(kv: RocksKv, tmp_path: Path, clock: ManualClock, fraction: float) -> None:
    write_and_persist(kv, clock, 40)
    size = wal_size(kv)
    write(kv, 10)
    path = crash(tmp_path / "kv")
    wal = list_wals(path)[-1]
    flip_bit(wal, int(size * fraction))
    assert_open_rejected(path, rf"{wal} is corrupt .*batch 40 was synced, but the store ends at batch \d+")


def test_rejects_wal_truncated_within_synced_data(kv: RocksKv, tmp_path: Path, clock: ManualClock) -> None:
    write_and_persist(kv, clock, 40)
    path = crash(tmp_path / "kv")
    truncate(list_wals(path)[-1], wal_size(kv) - 1)
    assert_open_rejected(
        path, r"is missing or truncated \(found: \d+\.log\), .*: batch 40 was synced, but the store ends at batch 39"
    )


def test_rejects_missing_wal(kv: RocksKv, tmp_path: Path, clock: ManualClock) -> None:
    write_and_persist(kv, clock, 40)
    path = crash(tmp_path / "kv")
    list_wals(path)[-1].unlink()
    assert_open_rejected(path, "batch 40 was synced, but the store ends at batch 0")


def test_rejects_missing_database(kv: RocksKv, tmp_path: Path, clock: ManualClock) -> None:
    write_and_persist(kv, clock, 40)
    path = crash(tmp_path / "kv")
    shutil.rmtree(path / "db")
    with pytest.raises(CorruptData, match="contains no database although batch 40 was synced"):
        reopen(path)
    assert not (path / "db").exists()


def test_recreates_partially_created_database(tmp_path: Path) -> None:
    """The process died after creating the first column family, before the second one and before any key."""
    path = tmp_path / "kv"
    reopen(path).close()
    shutil.rmtree(path / "db")
    options = Options(raw_mode=True)
    options.create_missing_column_families(True)
    Rdict(str(path / "db"), options, {"log": Options(raw_mode=True)}).close()
    assert not list((path / "db").glob("*.sst"))
    kv = reopen(path)
    write(kv, 3)
    kv.close()
    kv = reopen(path)
    assert stored_seqs(kv) == [1, 2, 3]
    kv.close()


def test_every_open_syncs_data_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[Path] = []
    fsync = os.fsync

    def record_fsync(fd: int) -> None:
        path = Path(os.readlink(f"/proc/self/fd/{fd}"))
        if (tmp_path / "kv" / "db" / "CURRENT").exists():
            synced.append(path)
        fsync(fd)

    monkeypatch.setattr(os, "fsync", record_fsync)
    for _ in range(2):
        synced.clear()
        reopen(tmp_path / "kv").close()
        assert tmp_path / "kv" in synced


def test_corrupt_sst_block_raises_instead_of_ending_scan(tmp_path: Path) -> None:
    kv = reopen(tmp_path / "kv")
    write(kv, 400)
    kv.close()
    largest = max((tmp_path / "kv" / "db").glob("*.sst"), key=lambda entry: entry.stat().st_size)
    flip_bit(largest, largest.stat().st_size // 2)
    for reverse in (False, True):
        kv = reopen(tmp_path / "kv")
        with pytest.raises(CorruptData, match="scan failed"):
            list(kv.scan(DATA, b"", b"\xff", reverse=reverse))
        with pytest.raises(StorageError, match="is unusable"):
            kv.get(LOG, b"k")
        kv.close()
    for call, operation in ((RocksKv.get, "get"), (has_key, "seek")):
        kv = reopen(tmp_path / "kv")
        with pytest.raises(CorruptData, match=f"{operation} failed"):  # noqa: PT012 - any key may be in the corrupt block
            for seq in range(1, 401):
                call(kv, DATA, batch_key(seq))
        with pytest.raises(StorageError, match="is unusable"):
            has_key(kv, LOG, b"k")
        kv.close()


# --- Recyclable record types: without ``find_unsafe_record``, RocksDB hangs in each of these tests


def test_truncates_recyclable_record_in_unsynced_tail(
    kv: RocksKv, tmp_path: Path, clock: ManualClock, caplog: pytest.LogCaptureFixture
) -> None:
    write_and_persist(kv, clock, 40)
    size = wal_size(kv)
    write(kv, 40)
    path = crash(tmp_path / "kv")
    wal = list_wals(path)[-1]
    offset = next(entry for entry in header_offsets(wal)[60:] if entry >= size)
    set_recyclable_type(wal, offset)
    store = reopen(path)
    assert [vars(synced_file)["fields"]["detail"] for synced_file in caplog.records] == [
        f"{wal} is corrupt at byte {offset}"
    ]
    last_seq = store.last_seq
    assert 40 <= last_seq < 80
    assert stored_seqs(store) == list(range(1, last_seq + 1))
    write(store, 5)
    store.close()
    store = reopen(path)
    assert stored_seqs(store) == list(range(1, last_seq + 6))
    store.close()
    assert sorted(entry.name for entry in path.iterdir()) == ["db", "format", "lock", "synced-batch"]


def test_rejects_recyclable_record_in_synced_data(kv: RocksKv, tmp_path: Path, clock: ManualClock) -> None:
    write_and_persist(kv, clock, 40)
    path = crash(tmp_path / "kv")
    wal = list_wals(path)[-1]
    set_recyclable_type(wal, header_offsets(wal)[20])
    assert_open_rejected(path, rf"{wal} is corrupt at byte \d+: batch 40 was synced, but the store ends at batch \d+")


def test_earlier_bit_flip_decides_outcome_of_recyclable_record(kv: RocksKv, tmp_path: Path, clock: ManualClock) -> None:
    write_and_persist(kv, clock, 20)
    size = wal_size(kv)
    write(kv, 60)
    for first, is_recoverable in ((size + 2000, True), (size - 2000, False)):
        path = crash(tmp_path / "kv")
        wal = list_wals(path)[-1]
        flip_bit(wal, first)
        set_recyclable_type(wal, header_offsets(wal)[-5])
        if is_recoverable:
            store = reopen(path)
            assert stored_seqs(store) == list(range(1, store.last_seq + 1))
            assert 20 <= store.last_seq < 25
            store.close()
        else:
            assert_open_rejected(path, rf"{wal} is corrupt at byte \d+: batch 20 was synced")


def test_rejects_recyclable_record_in_manifest(kv: RocksKv, tmp_path: Path) -> None:
    write(kv, 40)
    path = crash(tmp_path / "kv")
    manifest = next((path / "db").glob("MANIFEST-*"))
    set_recyclable_type(manifest, header_offsets(manifest)[1])
    assert_open_rejected(path, rf"{manifest} is corrupt at byte \d+")


def test_intact_wal_has_no_unsafe_record(kv: RocksKv, tmp_path: Path) -> None:
    """Covers records that end at the last bytes of a block and records that span several blocks."""
    for length in (1, 7, 100, 32_000, 32_768, 100_000, 300_000):
        for extra in range(12):
            batch = WriteBatch()
            batch.put(DATA, b"k", b"\5" * (length + extra))
            kv.write(batch)
    wal = list_wals(tmp_path / "kv")[-1]
    assert wal.stat().st_size > 5 * MIB
    assert find_unsafe_record(wal) is None
    content = wal.read_bytes()
    assert {content[offset + 6] for offset in header_offsets(wal)} == {1, 2, 3, 4}, (
        "expected full, first, middle and last records"
    )


# --- Two live WAL files


@pytest.fixture
def two_wals(kv: RocksKv, tmp_path: Path) -> tuple[Path, int]:
    """A crash image with batches 1 to 100 in one live WAL and 101 to 200 in the next, and a persisted sequence of 0.

    A WAL stays live until every column family is flushed. Only LOG is flushed here.
    """
    write(kv, 100)
    kv.sync()
    kv._families[LOG].flush(True)
    write(kv, 100)
    path = crash(tmp_path / "kv")
    assert len(list_wals(path)) == 2
    assert SyncedBatchFile.open(path / "synced-batch", path).persisted_seq == 0
    return path, list_wals(path)[0].stat().st_size


def test_replays_two_live_wals_in_order(two_wals: tuple[Path, int]) -> None:
    store = reopen(two_wals[0])
    assert stored_seqs(store) == list(range(1, 201))
    store.close()


@pytest.mark.parametrize("lost", [1, 20_000, 100_000, None])
def test_rejects_gap_between_wals(two_wals: tuple[Path, int], lost: int | None) -> None:
    """Only the older WAL loses data. RocksDB opens it and leaves a gap, of 100 batches if the file is missing."""
    path, size = two_wals
    if lost is None:
        list_wals(path)[0].unlink()
    else:
        truncate(list_wals(path)[0], size - lost)
    assert_open_rejected(path, "has a gap in its writes")


def test_rejects_corrupt_older_wal_recorded_as_synced(two_wals: tuple[Path, int]) -> None:
    path, size = two_wals
    synced_file = SyncedBatchFile.open(path / "synced-batch", path)
    synced_file.persist(100)  # flush() does this before it switches the WAL.
    synced_file.close()
    old = list_wals(path)[0]
    flip_bit(old, size - 10)
    assert_open_rejected(path, rf"{old} or .* is corrupt \(.*SST file is ahead of WALs")


def test_rejects_recyclable_record_in_older_wal(two_wals: tuple[Path, int]) -> None:
    old = list_wals(two_wals[0])[0]
    set_recyclable_type(old, header_offsets(old)[-1])
    assert_open_rejected(two_wals[0], rf"{old} is corrupt at byte \d+ and is not the newest WAL")


def test_truncates_zero_page_in_newer_wal(two_wals: tuple[Path, int]) -> None:
    path, _ = two_wals
    zero_page_after(list_wals(path)[1], 3 * PAGE)
    store = reopen(path)
    assert 100 < store.last_seq < 200
    assert stored_seqs(store) == list(range(1, store.last_seq + 1))
    store.close()


def test_flush_persists_synced_seq(kv: RocksKv, tmp_path: Path) -> None:
    write(kv, 5)
    kv.flush()  # The clock has not advanced, and sync() was never called.
    assert kv.sync_count == 1
    assert SyncedBatchFile.open(tmp_path / "kv" / "synced-batch", tmp_path).persisted_seq == 5


@pytest.mark.parametrize("content", [b"", bytes(8192), b"x" * 8192])
def test_rejects_synced_batch_file_without_valid_record(tmp_path: Path, content: bytes) -> None:
    reopen(tmp_path).close()
    (tmp_path / "synced-batch").write_bytes(content)
    assert_open_rejected(tmp_path, "synced-batch is corrupt: both of its records are invalid")
