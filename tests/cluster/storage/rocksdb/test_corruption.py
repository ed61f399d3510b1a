"""Corruption of files other than the WAL is either harmless or rejected with the file name and the next step."""

import os
import random
import shutil
from pathlib import Path

import pytest

from durable_streams_cluster.common.errors import CorruptData, StorageError
from durable_streams_cluster.storage.rocksdb.corruption import find_file
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.storage.rocksdb.wal_recovery import FAMILY_TURN, check_families
from tests.cluster.storage.crashes import (
    DATA,
    LOG,
    ManualClock,
    assert_refused,
    crash,
    cut,
    damage,
    headers,
    name,
    reopen,
    synced_and_recorded,
    turns,
    wals,
    write,
    written_out,
)
from tests.support.kv import has
from tests.support.server_process import until

ALL = list(range(1, 101))


@pytest.fixture
def crash_image(kv: RocksKv, tmp_path: Path, clock: ManualClock) -> Path:
    """A crash image with batches 1 to 50 in SST files and 51 to 100 in the WAL, all recorded as synced."""
    synced_and_recorded(kv, clock, 50)
    kv.flush()
    written_out(kv)
    synced_and_recorded(kv, clock, 50)
    return crash(tmp_path / "kv")


def manifest(path: Path) -> Path:
    return path / "db" / (path / "db" / "CURRENT").read_text().strip()


# --- CURRENT and MANIFEST


@pytest.mark.parametrize("content", [b"", b"MANIFEST-000005", b"MANIFEST-00000\n", b"nANIFEST-000005\n", b"\0" * 16])
def test_a_damaged_current_is_refused(crash_image: Path, content: bytes) -> None:
    (crash_image / "db" / "CURRENT").write_bytes(content)
    assert_refused(crash_image, rf"{crash_image}/db/CURRENT is corrupt: unexpected content b.*")


def test_a_current_that_names_nothing_is_refused(crash_image: Path) -> None:
    (crash_image / "db" / "CURRENT").write_bytes(b"MANIFEST-000004\n")
    assert_refused(crash_image, rf"{crash_image}/db/CURRENT points to MANIFEST-000004, which does not exist")


def test_a_current_that_names_an_older_manifest_is_refused(crash_image: Path) -> None:
    """The stale MANIFEST simulates one that RocksDB had not yet deleted."""
    old = crash_image / "db" / "MANIFEST-000004"
    old.write_bytes(manifest(crash_image).read_bytes())
    cut(old, headers(old)[-3])
    (crash_image / "db" / "CURRENT").write_bytes(b"MANIFEST-000004\n")
    assert_refused(crash_image, r"MANIFEST-000004")


@pytest.fixture
def recovered_image(crash_image: Path, clock: ManualClock) -> Path:
    """A second crash image, taken after recovery has flushed the WAL into one SST file per column family."""
    opened = reopen(crash_image, clock)
    # RocksDB deletes the recovered WAL in the background. While it exists, a truncated MANIFEST loses nothing.
    until(lambda: len(wals(crash_image)) == 1, "the recovered WAL was not deleted")
    again = crash(crash_image)
    opened.close()
    return again


@pytest.mark.parametrize("records", [1, 2, 3, 4])
def test_a_manifest_that_lost_its_end_is_refused(recovered_image: Path, records: int) -> None:
    """RocksDB accepts the truncated file. It then forgets the newest SST files, whose WAL is already deleted."""
    path = manifest(recovered_image)
    cut(path, headers(path)[-records] + 5)
    assert_refused(recovered_image, r"MANIFEST-\d+")


def test_one_flipped_bit_in_the_length_of_a_last_record_is_refused(recovered_image: Path) -> None:
    """The record then extends past the end of the file, so RocksDB treats it as a torn tail."""
    path = manifest(recovered_image)
    for header in headers(path)[-2:]:
        content = path.read_bytes()
        damage(path, header + 4, bytes([content[header + 4] | 0x80]))
        assert path.read_bytes() != content
        assert_refused(
            recovered_image, r"MANIFEST-\d+ is corrupt or truncated: the store ends at batch 100, but column"
        )
        path.write_bytes(content)


def test_every_family_knows_its_newest_turn(kv: RocksKv) -> None:
    for family in (LOG, DATA):
        assert kv.get(family, FAMILY_TURN) == (0).to_bytes(8, "big")
    write(kv, 3)
    for family in (LOG, DATA):
        assert kv.get(family, FAMILY_TURN) == (3).to_bytes(8, "big")


def test_families_may_lack_a_turn_only_before_the_first_write() -> None:
    check_families({"log": None, "data": None}, 0, Path("MANIFEST-000005"))
    with pytest.raises(CorruptData):
        check_families({"log": None, "data": None}, 7, Path("MANIFEST-000005"))
    check_families({"log": (7).to_bytes(8, "big"), "data": (7).to_bytes(8, "big")}, 7, Path("MANIFEST-000005"))
    with pytest.raises(CorruptData, match=r"MANIFEST-000005 .* at batch 7, but column family data ends at batch -1"):
        check_families({"log": (7).to_bytes(8, "big"), "data": None}, 7, Path("MANIFEST-000005"))


# --- Single bit flips


def flips(content: bytes, count: int, chance: random.Random) -> list[bytes]:
    """Return up to ``count`` copies of ``content``, each with a different bit flipped."""
    places = [(at, bit) for at in range(len(content)) for bit in range(8)]
    found = []
    for at, bit in places if len(places) <= count else chance.sample(places, count):
        flipped = bytearray(content)
        flipped[at] ^= 1 << bit
        found.append(bytes(flipped))
    return found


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
def test_one_flipped_bit_is_refused_or_harmless(crash_image: Path, pattern: str, harmless: bool | None) -> None:
    """``harmless=None`` allows both outcomes, because the bit may be in a comment or in the older record."""
    path = next(crash_image.glob(pattern))
    copy = crash_image.with_name("flipped")
    flipped = flips(path.read_bytes(), 40, random.Random(pattern))
    for content in (*flipped, b"", path.read_bytes()[:-1]):
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(crash_image, copy)
        (copy / path.relative_to(crash_image)).write_bytes(content)
        refused = ""
        try:
            opened = reopen(copy)
        except StorageError as error:
            refused = str(error)
        if refused:
            assert harmless is not True
            assert path.name in refused
            assert "Next step: " in refused
        else:
            assert harmless is not False or pattern == "db/MANIFEST-*", "only a trailing MANIFEST record may be a no-op"
            assert turns(opened) == ALL
            opened.close()


def test_one_flipped_bit_in_a_table_file_is_told_with_its_name(kv: RocksKv, tmp_path: Path) -> None:
    """The error may surface at open, or in ``has``, ``get`` or a scan in either direction."""
    write(kv, 50)
    kv.close()
    path = tmp_path / "kv"
    chance = random.Random(5)
    copy = tmp_path / "flipped"
    for table in sorted((path / "db").glob("*.sst")):
        for content in flips(table.read_bytes(), 25, chance):
            shutil.rmtree(copy, ignore_errors=True)
            shutil.copytree(path, copy)
            (copy / "db" / table.name).write_bytes(content)
            told = read_all(copy)
            assert told == "" or (table.name in told and "Next step: " in told), told


def read_all(path: Path) -> str:
    """Open a store of 50 batches and use every kind of read. Return the corruption error, or an empty string."""
    kv = None
    try:
        kv = reopen(path)
        assert turns(kv) == list(range(1, 51))
        assert len(list(kv.scan(DATA, b"", b"\xff", reverse=True))) == 50
        for turn in range(1, 51):
            assert has(kv, LOG, name(turn))
            assert kv.get(DATA, name(turn)) is not None
    except CorruptData as error:
        return str(error)
    finally:
        if kv is not None:
            kv.close()
    return ""


def test_damage_that_a_rewrite_meets_is_told_although_nobody_writes(tmp_path: Path) -> None:
    """RocksDB itself would report the background error only at the next write."""
    kv = reopen(tmp_path)
    for count in (400, 1):  # Two overlapping files force a merge instead of a trivial move.
        write(kv, count)
        kv.sync()
        kv.flush()
        written_out(kv)
    largest = max((tmp_path / "db").glob("*.sst"), key=lambda each: each.stat().st_size)
    damage(largest, largest.stat().st_size // 2, b"\xff\x00\xff")
    assert kv.tend() is None
    kv._families[DATA].set_options({"level0_file_num_compaction_trigger": "1"})
    while not kv._database.property_int_value("rocksdb.background-errors"):
        os.sched_yield()
    with pytest.raises(CorruptData, match=rf"compaction failed in {tmp_path}: .*{largest}.*Next step: preserve this"):
        kv.tend()
    with pytest.raises(StorageError, match="is unusable"):
        kv.sync()
    kv.close()


def test_a_missing_table_file_is_refused(crash_image: Path) -> None:
    largest = max((crash_image / "db").glob("*.sst"), key=lambda each: each.stat().st_size)
    largest.unlink()
    assert_refused(crash_image, rf"{largest} is corrupt \(.*No such file or directory")


# --- Corruption of the most recently synced bytes


def test_damage_right_before_a_kill_is_refused(kv: RocksKv, tmp_path: Path, clock: ManualClock) -> None:
    """The last sync is recorded only in the unsynced hint, which survives a process crash."""
    synced_and_recorded(kv, clock, 20)
    write(kv, 20)
    kv.sync()
    write(kv, 5)
    path = crash(tmp_path / "kv")
    wal = wals(path)[-1]
    damage(wal, headers(wal)[-6] + 20, b"\xff\x00\xff")
    assert_refused(path, rf"{wal} is corrupt .*: batch 40 was synced, but the store ends at batch \d\d\.")


def test_a_sync_that_does_not_say_its_file_is_of_the_newest_log(tmp_path: Path) -> None:
    for number in (7, 12, 9):
        (tmp_path / f"{number:06}.log").write_bytes(b"x")
    (tmp_path / "000013.log").touch()
    error = Exception("IO error: Writer has previous error.")
    assert find_file(tmp_path, "sync", error) == tmp_path / "000012.log"
    assert find_file(tmp_path, "get", error) is None
