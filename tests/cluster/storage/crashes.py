"""Helpers for on-disk store tests: self-identifying batches, simulated crashes and file corruption.

A crash is simulated by copying the directory while the store is open, so the copy contains all writes, synced or not.
Tests then modify the unsynced bytes of the copy to simulate a power loss.
"""

import contextlib
import os
import shutil
from pathlib import Path

import pytest

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.storage.kv import Family, WriteBatch
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.storage.rocksdb.wal_recovery import FIRST_TURNS, SEQ_WINDOW, turn_key

MIB = 1024 * 1024
LOG, DATA = Family.LOG, Family.DATA
PAGE = 4096


class ManualClock:
    """A clock that advances only when the test sets ``now``."""

    def __init__(self) -> None:
        self.now = 0

    def steady_ms(self) -> int:
        return self.now

    def steady_ns(self) -> int:
        return self.now * 1_000_000

    def wall_ms(self) -> int:
        return self.now


def reopen(path: Path, clock: ManualClock | None = None, flush_bytes: int = 4 * MIB) -> RocksKv:
    return RocksKv.open(path, memory_budget=16 * MIB, flush_bytes=flush_bytes, clock=clock or ManualClock())


def name(turn: int) -> bytes:
    return turn.to_bytes(8, "big")


def row(turn: int) -> bytes:
    """Return a 1,200-byte value that identifies its batch. A few of them fill a page of the WAL."""
    return b"%08d" % turn * 150


def write(kv: RocksKv, count: int = 1) -> None:
    """Write ``count`` batches, each with one key in both column families."""
    for _ in range(count):
        turn = kv.last_seq + 1
        batch = WriteBatch()
        batch.put(LOG, name(turn), b"")
        batch.put(DATA, name(turn), row(turn))
        kv.write(batch)


def turns(kv: RocksKv) -> list[int]:
    """Return the sequence numbers of the stored batches, and assert that each batch is complete."""
    found = [(int.from_bytes(key, "big"), value) for key, value in kv.scan(DATA, b"", b"\xff")]
    assert all(value == row(turn) for turn, value in found)
    assert [key for key, _ in kv.scan(LOG, b"", b"\xff")] == [name(turn) for turn, _ in found]
    return [turn for turn, _ in found]


def written_out(kv: RocksKv) -> None:
    """Wait until the flush in progress has finished."""
    while kv._room.writing_out():
        os.sched_yield()


def wals(path: Path) -> list[Path]:
    """Return the WAL files, oldest first."""
    return sorted((path / "db").glob("*.log"))


def wal_size(kv: RocksKv) -> int:
    return kv.properties()["wal_bytes"]


def crash(path: Path) -> Path:
    """Return a crash image of the directory. Retry if a background flush or compaction changes it during the copy."""
    while True:
        before = _tables(path)
        copy = _copied(path)
        if _tables(path) == before:
            return copy


def _tables(path: Path) -> set[str]:
    """Return the SST file names and MANIFEST sizes, which change with every flush or compaction."""
    found = {each.name for each in (path / "db").glob("*.sst")}
    return found | {f"{each.name} {each.stat().st_size}" for each in (path / "db").glob("MANIFEST-*")}


def _copied(path: Path) -> Path:
    copy = path.with_name(f"{path.name}-crashed")
    shutil.rmtree(copy, ignore_errors=True)

    def copy_file(source: str, target: str) -> None:
        with contextlib.suppress(FileNotFoundError):  # RocksDB deletes obsolete WALs in the background.
            shutil.copy2(source, target)

    return Path(shutil.copytree(path, copy, copy_function=copy_file))


def damage(path: Path, start: int, content: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(start)
        file.write(content)


def flip(path: Path, at: int) -> None:
    damage(path, at, bytes([path.read_bytes()[at] ^ 1]))


def cut(path: Path, size: int) -> None:
    with path.open("r+b") as file:
        file.truncate(size)


def zero_page_after(path: Path, start: int) -> None:
    """Zero the first page after ``start``, as if a power loss had lost it but kept later pages."""
    page = (start + PAGE - 1) // PAGE * PAGE
    assert page + PAGE < path.stat().st_size
    damage(path, page, bytes(PAGE))


def contents(path: Path) -> dict[Path, bytes]:
    """Return the content of all data files, excluding the info log, locks and files that every open rewrites."""
    names = (path / "db").glob("*")
    skipped = ("LOG", "LOCK", "rocksdict-config")
    found = {each: each.read_bytes() for each in names if not each.name.startswith(skipped)}
    return found | {path / name: (path / name).read_bytes() for name in ("format", "synced-batch")}


def assert_refused(path: Path, match: str) -> None:
    """Assert that opening the store fails repeatedly with ``CorruptData`` and modifies nothing."""
    before = contents(path)
    for _ in range(2):
        with pytest.raises(CorruptData, match=match) as refused:
            reopen(path)
        assert "Next step: " in str(refused.value)
    assert contents(path) == before


def synced_and_recorded(kv: RocksKv, clock: ManualClock, count: int) -> None:
    write(kv, count)
    clock.now += 1000
    kv.sync()


def headers(path: Path) -> list[int]:
    """Return the offsets of the record headers in a WAL or MANIFEST."""
    content, found, at = path.read_bytes(), [], 0
    while at + 7 <= len(content):
        found.append(at)
        at += 7 + int.from_bytes(content[at + 4 : at + 6], "little")
        left = -at % 32768
        at += left if left < 7 else 0  # A header never spans two blocks.
    return found


def make_endless(path: Path, header: int) -> None:
    """Change a record's type to a recyclable type (such as 1 to 5), on which RocksDB's reader hangs."""
    flipped = {1: 5, 2: 6, 3: 7, 4: 5}
    damage(path, header + 6, bytes([flipped[path.read_bytes()[header + 6]]]))


def after(lost: range, newest: int) -> list[bytes]:
    """Return the sequence keys of a store that ends at batch ``newest`` and has lost the batches ``lost``."""
    present = set(FIRST_TURNS)
    for turn in range(1, newest + 1):
        if turn not in lost:
            present.add(turn)
            present.discard(turn - SEQ_WINDOW)
    return [turn_key(turn) for turn in sorted(present)]
