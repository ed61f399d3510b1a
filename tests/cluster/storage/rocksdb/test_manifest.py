"""MANIFEST corruption: an unsynced tail left by a power loss is truncated, and no data is lost as a result."""

import random
from pathlib import Path

import pytest

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.storage.rocksdb.wal_recovery import BLOCK_BYTES, find_corrupt_record
from tests.cluster.storage.crashes import (
    DATA,
    ManualClock,
    assert_open_rejected,
    crash,
    flip_bit,
    flush_and_wait,
    header_offsets,
    list_wals,
    reopen,
    stored_seqs,
    write,
)


def find_manifest(path: Path) -> Path:
    return next((path / "db").glob("MANIFEST-*"))


@pytest.fixture
def crash_image(kv: RocksKv, tmp_path: Path) -> Path:
    """A crash image taken after two flushes and five more batches."""
    for _ in range(2):
        write(kv, 70)
        flush_and_wait(kv)
    write(kv, 5)
    kv.sync()
    return crash(tmp_path / "kv")


TAILS = {
    "garbage": random.Random(1).randbytes(300),
    "zeros": bytes(300),
    "first page only": b"\x11\x22\x33\x44\x10\x00\x01" + bytes(300),
    "recyclable record": bytes(6) + b"\x05" + bytes(300),
    "torn record": bytes(4) + b"\xff\x00\x01torn",
}


@pytest.mark.parametrize("tail", TAILS)
def test_truncates_unsynced_tail(crash_image: Path, tail: str) -> None:
    with find_manifest(crash_image).open("ab") as file:
        file.write(TAILS[tail])
    kv = reopen(crash_image)
    assert stored_seqs(kv) == list(range(1, 146))
    write(kv, 5)
    kv.close()
    kv = reopen(crash_image)
    assert stored_seqs(kv) == list(range(1, 151))
    kv.close()
    assert sorted(entry.name for entry in crash_image.iterdir()) == ["db", "format", "lock", "synced-batch"]


def test_truncates_unsynced_hole_before_valid_record(crash_image: Path) -> None:
    """RocksDB would silently skip the hole."""
    content = find_manifest(crash_image).read_bytes()
    last = content[header_offsets(find_manifest(crash_image))[-1] :]
    find_manifest(crash_image).write_bytes(content + bytes(-len(content) % BLOCK_BYTES) + last)
    kv = reopen(crash_image)
    assert stored_seqs(kv) == list(range(1, 146))
    kv.close()


@pytest.mark.slow
def test_bit_flip_never_loses_data(crash_image: Path, tmp_path: Path) -> None:
    """Either the open fails, names the file and changes nothing, or all data is recovered without the record."""
    file = find_manifest(crash_image)
    rejections = []
    for offset in (*header_offsets(file), *range(3, file.stat().st_size, 41)):
        path = crash(crash_image)
        flip_bit(find_manifest(path), offset)
        try:
            kv = reopen(path)
        except CorruptData as error:
            rejections.append(str(error))
            assert_open_rejected(path, f"{find_manifest(path)} is corrupt")
            continue
        try:
            assert stored_seqs(kv) == list(range(1, 146)), offset
        finally:
            kv.close()
    assert len(rejections) > 20


def test_rejects_corrupt_record_of_synced_flush(crash_image: Path) -> None:
    """The WAL of the last flush is deleted, so the synced-batch file reveals the loss of its MANIFEST records.

    The flush writes one record for each of the three column families, each followed by one for the obsolete WALs.
    """
    for header in header_offsets(find_manifest(crash_image))[-6:-1]:
        path = crash(crash_image)
        flip_bit(find_manifest(path), header + 8)
        assert_open_rejected(path, f"{find_manifest(path).name}")


def test_truncates_corrupt_manifest_and_wal_tails_together(crash_image: Path) -> None:
    kv = reopen(crash_image)
    write(kv, 5)
    path = crash(crash_image)
    kv.close()
    for file in (find_manifest(path), list_wals(path)[-1]):
        with file.open("ab") as stream:
            stream.write(TAILS["garbage"] + TAILS["recyclable record"])
    kv = reopen(path)
    assert stored_seqs(kv) == list(range(1, 151))
    kv.close()


@pytest.mark.slow
def test_locates_corrupt_record(kv: RocksKv, tmp_path: Path) -> None:
    """Covers records that end at a block boundary and records that span blocks. A WAL has the MANIFEST's format."""
    for length in (1, 7, 100, 32_000, 32_768, 100_000):
        for extra in range(6):
            batch = WriteBatch()
            batch.put(DATA, b"k", b"\5" * (length + extra))
            kv.write(batch)
    kv.sync()
    path = crash(tmp_path / "kv")
    wal = list_wals(path)[-1]
    assert find_corrupt_record(wal) is None
    assert find_corrupt_record(find_manifest(path)) is None
    offsets = header_offsets(wal)
    content = wal.read_bytes()
    rng = random.Random(0)
    for number in rng.sample(range(len(offsets)), 30):
        offset = offsets[number]
        record_start = max(entry for entry in offsets[: number + 1] if content[entry + 6] in {1, 2})
        flip_offset = offset + rng.choice([0, 4, 6, 7])
        flip_bit(wal, flip_offset)
        reported = find_corrupt_record(wal)
        flip_bit(wal, flip_offset)
        assert reported is not None
        assert record_start <= reported <= offset + 7, (
            f"bit flip at {flip_offset} reported at {reported}; its record starts at {record_start}"
        )


def test_torn_header_is_not_reported_as_corrupt(tmp_path: Path) -> None:
    kv = RocksKv.open(tmp_path / "kv", memory_budget=1 << 24, clock=ManualClock())
    write(kv, 3)
    kv.close()
    file = find_manifest(tmp_path / "kv")
    with file.open("ab") as stream:
        stream.write(b"\x00" * 6)
    assert find_corrupt_record(file) is None
