"""MANIFEST corruption: an unsynced tail left by a power loss is truncated, and no data is lost as a result."""

import random
from pathlib import Path

import pytest

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.storage.rocksdb.wal_recovery import BLOCK, find_damage
from tests.cluster.storage.crashes import (
    DATA,
    ManualClock,
    assert_refused,
    crash,
    flip,
    headers,
    reopen,
    turns,
    wals,
    write,
)


def manifest(path: Path) -> Path:
    return next((path / "db").glob("MANIFEST-*"))


def flushed(kv: RocksKv) -> None:
    """Flush all data to SST files and wait, which makes the earlier WALs obsolete."""
    kv.sync()
    kv.flush()
    for family in (*kv._families, kv._database):
        family.flush(True)


@pytest.fixture
def crash_image(kv: RocksKv, tmp_path: Path) -> Path:
    """A crash image taken after two flushes and five more batches."""
    for _ in range(2):
        write(kv, 70)
        flushed(kv)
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
def test_an_unsynced_end_is_cut(crash_image: Path, tail: str) -> None:
    with manifest(crash_image).open("ab") as file:
        file.write(TAILS[tail])
    kv = reopen(crash_image)
    assert turns(kv) == list(range(1, 146))
    write(kv, 5)
    kv.close()
    kv = reopen(crash_image)
    assert turns(kv) == list(range(1, 151))
    kv.close()
    assert sorted(each.name for each in crash_image.iterdir()) == ["db", "format", "lock", "synced-batch"]


def test_an_unsynced_hole_before_a_whole_record_is_cut(crash_image: Path) -> None:
    """RocksDB would silently skip the hole."""
    content = manifest(crash_image).read_bytes()
    last = content[headers(manifest(crash_image))[-1] :]
    manifest(crash_image).write_bytes(content + bytes(-len(content) % BLOCK) + last)
    kv = reopen(crash_image)
    assert turns(kv) == list(range(1, 146))
    kv.close()


def test_a_flipped_bit_anywhere_loses_nothing(crash_image: Path, tmp_path: Path) -> None:
    """Either the open fails, names the file and changes nothing, or all data is recovered without the record."""
    file = manifest(crash_image)
    refused = []
    for at in (*headers(file), *range(3, file.stat().st_size, 41)):
        path = crash(crash_image)
        flip(manifest(path), at)
        try:
            kv = reopen(path)
        except CorruptData as error:
            refused.append(str(error))
            assert_refused(path, f"{manifest(path)} is corrupt")
            continue
        try:
            assert turns(kv) == list(range(1, 146)), at
        finally:
            kv.close()
    assert len(refused) > 20


def test_the_end_of_a_flush_is_missed_when_it_was_synced(crash_image: Path) -> None:
    """The WAL of the last flush is deleted, so the synced-batch file reveals the loss of its MANIFEST records.

    The flush writes one record for each of the three column families, each followed by one for the obsolete WALs.
    """
    for header in headers(manifest(crash_image))[-6:-1]:
        path = crash(crash_image)
        flip(manifest(path), header + 8)
        assert_refused(path, f"{manifest(path).name}")


def test_both_ends_may_be_damaged(crash_image: Path) -> None:
    kv = reopen(crash_image)
    write(kv, 5)
    path = crash(crash_image)
    kv.close()
    for file in (manifest(path), wals(path)[-1]):
        with file.open("ab") as end:
            end.write(TAILS["garbage"] + TAILS["recyclable record"])
    kv = reopen(path)
    assert turns(kv) == list(range(1, 151))
    kv.close()


def test_damage_is_found_where_it_is(kv: RocksKv, tmp_path: Path) -> None:
    """Covers records that end at a block boundary and records that span blocks. A WAL has the MANIFEST's format."""
    for length in (1, 7, 100, 32_000, 32_768, 100_000):
        for off in range(6):
            batch = WriteBatch()
            batch.put(DATA, b"k", b"\5" * (length + off))
            kv.write(batch)
    kv.sync()
    path = crash(tmp_path / "kv")
    wal = wals(path)[-1]
    assert find_damage(wal) is None
    assert find_damage(manifest(path)) is None
    parts = headers(wal)
    content = wal.read_bytes()
    chance = random.Random(0)
    for number in chance.sample(range(len(parts)), 30):
        at = parts[number]
        begun = max(each for each in parts[: number + 1] if content[each + 6] in {1, 2})
        place = at + chance.choice([0, 4, 6, 7])
        flip(wal, place)
        found = find_damage(wal)
        flip(wal, place)
        assert found is not None
        assert begun <= found <= at + 7, f"bit flip at {place} reported at {found}; its record starts at {begun}"


def test_a_torn_end_is_no_damage_unless_refused(tmp_path: Path) -> None:
    kv = RocksKv.open(tmp_path / "kv", memory_budget=1 << 24, clock=ManualClock())
    write(kv, 3)
    kv.close()
    file = manifest(tmp_path / "kv")
    with file.open("ab") as end:
        end.write(b"\x00" * 6)
    assert find_damage(file) is None
