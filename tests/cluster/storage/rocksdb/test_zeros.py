"""Zeros ahead in the write-ahead log: they spare it from growing, and every recovery finds what it found without."""

import errno
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.storage.rocksdb.wal_recovery import BLOCK
from durable_streams_cluster.storage.rocksdb.zeros import STEP
from tests.cluster.storage.crashes import (
    DATA,
    LOG,
    assert_refused,
    crash,
    cut,
    damage,
    reopen,
    turns,
    used,
    wals,
    write,
)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "kv"


@pytest.fixture
def kv(path: Path) -> Iterator[RocksKv]:
    opened = reopen(path)
    yield opened
    opened.close()


def synced(kv: RocksKv, times: int, each: int = 5) -> None:
    for _ in range(times):
        write(kv, each)
        kv.sync()


def ahead(wal: Path) -> int:
    return wal.stat().st_size - used(wal)


def recovered(path: Path) -> int:
    opened = reopen(path)
    try:
        assert turns(opened) == list(range(1, opened.last_write + 1))
        return opened.last_write
    finally:
        opened.close()


def test_a_log_that_is_synced_often_seldom_grows(kv: RocksKv, path: Path) -> None:
    synced(kv, 50)
    sizes = set()
    for _ in range(200):
        synced(kv, 1)
        sizes.add(wals(path)[-1].stat().st_size)
    assert len(sizes) < 15
    assert 0 < ahead(wals(path)[-1]) < STEP + BLOCK
    assert recovered(crash(path)) == 1250


def test_large_syncs_are_not_written_twice(kv: RocksKv, path: Path) -> None:
    synced(kv, 10, each=50)
    assert not ahead(wals(path)[-1])


@pytest.mark.parametrize("copies", [False, True])
def test_they_go_on_in_the_next_file(kv: RocksKv, path: Path, copies: bool) -> None:
    synced(kv, 50)
    old = wals(path)[-1]
    if copies:
        (path / "identity").touch()
        kv.copy(path.with_name("copy"))
        assert recovered(path.with_name("copy")) == 250
    else:
        kv.flush()
    synced(kv, 50)
    assert wals(path)[-1] != old
    assert ahead(wals(path)[-1])
    assert recovered(crash(path)) == 500


@pytest.mark.parametrize("left", [1, 6, 7, 100_000])
@pytest.mark.parametrize("torn", [0, 100])
def test_what_is_left_of_them_in_an_older_file_hides_no_newer_one(
    kv: RocksKv, path: Path, left: int, torn: int
) -> None:
    synced(kv, 50)
    kv._families[LOG].flush(True)  # The old file stays for the other families.
    synced(kv, 2)
    write(kv)
    crashed = crash(path)
    old, new = wals(crashed)
    cut(old, used(old) + left)
    damage(new, used(new) - torn, bytes(1000))
    assert recovered(crashed) == (260 if torn else 261)


def test_they_end_with_a_block(kv: RocksKv, path: Path) -> None:
    """Else one to six may be left: for RocksDB a torn header, at which it gives up a store whose next file is torn."""
    for _ in range(3):
        synced(kv, 50)
        wal = wals(path)[-1]
        assert ahead(wal)
        assert wal.stat().st_size % BLOCK == 0


def test_zeros_in_the_place_of_what_was_synced_are_refused(kv: RocksKv, path: Path) -> None:
    synced(kv, 50)
    at = used(wals(path)[-1])
    synced(kv, 1)
    crashed = crash(path)
    damage(wals(crashed)[-1], at, bytes(BLOCK))
    assert_refused(crashed, "turn 255 was synced, but only 250 is there")


def fill_block(kv: RocksKv, wal: Path) -> None:
    """Two turns, of which the second ends where a block of the file does."""

    def put(size: int) -> int:
        before, batch = used(wal), WriteBatch()
        batch.put(DATA, b"\xff", b"x" * size)
        kv.write(batch)
        return used(wal) - before

    around = put(1000) - 1000
    put(-used(wal) % BLOCK - around)
    assert used(wal) % BLOCK == 0


@pytest.mark.parametrize("was_synced", [False, True])
def test_a_hole_that_ends_where_a_record_begins(kv: RocksKv, path: Path, was_synced: bool) -> None:
    """RocksDB steps over it without a word: after a power cut the store seemed to have lost writes in the middle."""
    synced(kv, 50)
    wal = wals(path)[-1]
    while not 5_000 < -used(wal) % BLOCK < 15_000:
        synced(kv, 1)
    at, before = used(wal), kv.last_write
    fill_block(kv, wal)
    write(kv)
    if was_synced:
        kv.sync()
    crashed = crash(path)
    damage(wals(crashed)[-1], at, bytes(-at % BLOCK))
    if was_synced:
        assert_refused(crashed, f"turn {before + 3} was synced, but only {before} is there")
    else:
        assert recovered(crashed) == before


def test_the_store_does_without(kv: RocksKv, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(*_: object) -> int:
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patched:
        patched.setattr(os, "open", refused)
        synced(kv, 50)
    assert not ahead(wals(path)[-1])
    synced(kv, 50)
    assert ahead(wals(path)[-1])
    assert recovered(crash(path)) == 500
