"""Corruption of files other than the WAL is either harmless or rejected with the file name and the next step."""

import os
import random
import shutil
from pathlib import Path

import pytest

from durable_streams_cluster.common.errors import CorruptData, StorageError
from durable_streams_cluster.storage.rocksdb.corruption import find_failed_file
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.storage.rocksdb.wal_recovery import FAMILY_SEQ_KEY, check_families
from tests.cluster.storage.crashes import (
    DATA,
    LOG,
    ManualClock,
    assert_open_rejected,
    batch_key,
    crash,
    flush_and_wait,
    header_offsets,
    list_wals,
    overwrite,
    reopen,
    stored_seqs,
    truncate,
    wait_for_flush,
    write,
    write_and_persist,
)
from tests.support.kv import has_key
from tests.support.server_process import wait_until

ALL_SEQS = list(range(1, 101))


@pytest.fixture
def crash_image(kv: RocksKv, tmp_path: Path, clock: ManualClock) -> Path:
    """A crash image with batches 1 to 50 in SST files and 51 to 100 in the WAL, all recorded as synced."""
    write_and_persist(kv, clock, 50)
    flush_and_wait(kv)
    write_and_persist(kv, clock, 50)
    return crash(tmp_path / "kv")


def current_manifest(path: Path) -> Path:
    return path / "db" / (path / "db" / "CURRENT").read_text().strip()


# --- CURRENT and MANIFEST


@pytest.mark.parametrize("content", [b"", b"MANIFEST-000005", b"MANIFEST-00000\n", b"nANIFEST-000005\n", b"\0" * 16])
def test_rejects_corrupt_current_file(crash_image: Path, content: bytes) -> None:
    (crash_image / "db" / "CURRENT").write_bytes(content)
    assert_open_rejected(crash_image, rf"{crash_image}/db/CURRENT is corrupt: unexpected content b.*")


def test_rejects_current_pointing_to_missing_manifest(crash_image: Path) -> None:
    (crash_image / "db" / "CURRENT").write_bytes(b"MANIFEST-000004\n")
    assert_open_rejected(crash_image, rf"{crash_image}/db/CURRENT points to MANIFEST-000004, which does not exist")


def test_rejects_current_pointing_to_stale_manifest(crash_image: Path) -> None:
    """The stale MANIFEST simulates one that RocksDB had not yet deleted."""
    old = crash_image / "db" / "MANIFEST-000004"
    old.write_bytes(current_manifest(crash_image).read_bytes())
    truncate(old, header_offsets(old)[-3])
    (crash_image / "db" / "CURRENT").write_bytes(b"MANIFEST-000004\n")
    assert_open_rejected(crash_image, r"MANIFEST-000004")


@pytest.fixture
def recovered_image(crash_image: Path, clock: ManualClock) -> Path:
    """A second crash image, taken after recovery has flushed the WAL into one SST file per column family."""
    store = reopen(crash_image, clock)
    # RocksDB deletes the recovered WAL in the background. While it exists, a truncated MANIFEST loses nothing.
    wait_until(lambda: len(list_wals(crash_image)) == 1, "the recovered WAL was not deleted")
    second_image = crash(crash_image)
    store.close()
    return second_image


@pytest.mark.parametrize("records", [1, 2, 3, 4])
def test_rejects_truncated_manifest(recovered_image: Path, records: int) -> None:
    """RocksDB accepts the truncated file. It then forgets the newest SST files, whose WAL is already deleted."""
    path = current_manifest(recovered_image)
    truncate(path, header_offsets(path)[-records] + 5)
    assert_open_rejected(recovered_image, r"MANIFEST-\d+")


def test_rejects_bit_flip_in_length_of_last_manifest_records(recovered_image: Path) -> None:
    """The record then extends past the end of the file, so RocksDB treats it as a torn tail."""
    path = current_manifest(recovered_image)
    for header in header_offsets(path)[-2:]:
        content = path.read_bytes()
        overwrite(path, header + 4, bytes([content[header + 4] | 0x80]))
        assert path.read_bytes() != content
        assert_open_rejected(
            recovered_image, r"MANIFEST-\d+ is corrupt or truncated: the store ends at batch 100, but column"
        )
        path.write_bytes(content)


def test_each_column_family_stores_last_seq(kv: RocksKv) -> None:
    for family in (LOG, DATA):
        assert kv.get(family, FAMILY_SEQ_KEY) == (0).to_bytes(8, "big")
    write(kv, 3)
    for family in (LOG, DATA):
        assert kv.get(family, FAMILY_SEQ_KEY) == (3).to_bytes(8, "big")


def test_column_family_seq_is_required_after_first_write() -> None:
    check_families({"log": None, "data": None}, 0, Path("MANIFEST-000005"))
    with pytest.raises(CorruptData):
        check_families({"log": None, "data": None}, 7, Path("MANIFEST-000005"))
    check_families({"log": (7).to_bytes(8, "big"), "data": (7).to_bytes(8, "big")}, 7, Path("MANIFEST-000005"))
    with pytest.raises(CorruptData, match=r"MANIFEST-000005 .* at batch 7, but column family data ends at batch -1"):
        check_families({"log": (7).to_bytes(8, "big"), "data": None}, 7, Path("MANIFEST-000005"))


# --- Single bit flips


def flipped_copies(content: bytes, count: int, rng: random.Random) -> list[bytes]:
    """Return up to ``count`` copies of ``content``, each with a different bit flipped."""
    bit_positions = [(offset, bit) for offset in range(len(content)) for bit in range(8)]
    copies = []
    for offset, bit in bit_positions if len(bit_positions) <= count else rng.sample(bit_positions, count):
        flipped = bytearray(content)
        flipped[offset] ^= 1 << bit
        copies.append(bytes(flipped))
    return copies


@pytest.mark.parametrize(
    ("pattern", "harmless"),
    [
        ("db/CURRENT", False),
        ("db/MANIFEST-*", False),
        ("db/OPTIONS-*", True),
        ("db/IDENTITY", True),
        ("db/rocksdict-config.json", True),
        ("db/LOG", True),
        ("format", None),
        ("synced-batch", None),
    ],
)
def test_bit_flip_is_rejected_or_harmless(
    crash_image: Path, pattern: str, harmless: bool | None, seed_count: int
) -> None:
    """``harmless=None`` allows both outcomes, because the bit may be in a comment or in the older record."""
    path = next(crash_image.glob(pattern))
    copy = crash_image.with_name("flipped")
    flipped = flipped_copies(path.read_bytes(), 2 * seed_count, random.Random(pattern))
    for content in (*flipped, b"", path.read_bytes()[:-1]):
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(crash_image, copy)
        (copy / path.relative_to(crash_image)).write_bytes(content)
        message = ""
        try:
            store = reopen(copy)
        except StorageError as error:
            message = str(error)
        if message:
            assert harmless is not True
            assert path.name in message
            assert "Next step: " in message
        else:
            assert harmless is not False or pattern == "db/MANIFEST-*", "only a trailing MANIFEST record may be a no-op"
            assert stored_seqs(store) == ALL_SEQS
            store.close()


@pytest.mark.slow
def test_bit_flip_in_sst_file_is_reported_with_file_name(kv: RocksKv, tmp_path: Path) -> None:
    """The error may surface at open, or in ``has_key``, ``get`` or a scan in either direction."""
    write(kv, 50)
    kv.close()
    path = tmp_path / "kv"
    rng = random.Random(5)
    copy = tmp_path / "flipped"
    for sst_file in sorted((path / "db").glob("*.sst")):
        for content in flipped_copies(sst_file.read_bytes(), 25, rng):
            shutil.rmtree(copy, ignore_errors=True)
            shutil.copytree(path, copy)
            (copy / "db" / sst_file.name).write_bytes(content)
            message = read_all(copy)
            assert message == "" or (sst_file.name in message and "Next step: " in message), message


def read_all(path: Path) -> str:
    """Open a store of 50 batches and use every kind of read. Return the corruption error, or an empty string."""
    kv = None
    try:
        kv = reopen(path)
        assert stored_seqs(kv) == list(range(1, 51))
        assert len(list(kv.scan(DATA, b"", b"\xff", reverse=True))) == 50
        for seq in range(1, 51):
            assert has_key(kv, LOG, batch_key(seq))
            assert kv.get(DATA, batch_key(seq)) is not None
    except CorruptData as error:
        return str(error)
    finally:
        if kv is not None:
            kv.close()
    return ""


def test_health_check_reports_corruption_found_by_compaction(tmp_path: Path) -> None:
    """RocksDB itself would report the background error only at the next write."""
    kv = reopen(tmp_path)
    for count in (400, 1):  # Two overlapping files force a merge instead of a trivial move.
        write(kv, count)
        kv.sync()
        kv.flush()
        wait_for_flush(kv)
    largest = max((tmp_path / "db").glob("*.sst"), key=lambda file: file.stat().st_size)
    overwrite(largest, largest.stat().st_size // 2, b"\xff\x00\xff")
    assert kv.check_health() is None
    kv._families[DATA].set_options({"level0_file_num_compaction_trigger": "1"})
    while not kv._database.property_int_value("rocksdb.background-errors"):
        os.sched_yield()
    with pytest.raises(CorruptData, match=rf"compaction failed in {tmp_path}: .*{largest}.*Next step: preserve this"):
        kv.check_health()
    with pytest.raises(StorageError, match="is unusable"):
        kv.sync()
    kv.close()


def test_rejects_missing_sst_file(crash_image: Path) -> None:
    largest = max((crash_image / "db").glob("*.sst"), key=lambda file: file.stat().st_size)
    largest.unlink()
    assert_open_rejected(crash_image, rf"{largest} is corrupt \(.*No such file or directory")


# --- Corruption of the most recently synced bytes


def test_rejects_corrupt_bytes_synced_just_before_crash(kv: RocksKv, tmp_path: Path, clock: ManualClock) -> None:
    """The last sync is recorded only in the unsynced hint, which survives a process crash."""
    write_and_persist(kv, clock, 20)
    write(kv, 20)
    kv.sync()
    write(kv, 5)
    path = crash(tmp_path / "kv")
    wal = list_wals(path)[-1]
    overwrite(wal, header_offsets(wal)[-6] + 20, b"\xff\x00\xff")
    assert_open_rejected(path, rf"{wal} is corrupt .*: batch 40 was synced, but the store ends at batch \d\d\.")


def test_sync_error_without_file_name_is_attributed_to_newest_wal(tmp_path: Path) -> None:
    for number in (7, 12, 9):
        (tmp_path / f"{number:06}.log").write_bytes(b"x")
    (tmp_path / "000013.log").touch()
    error = Exception("IO error: Writer has previous error.")
    assert find_failed_file(tmp_path, "sync", error) == tmp_path / "000012.log"
    assert find_failed_file(tmp_path, "get", error) is None
