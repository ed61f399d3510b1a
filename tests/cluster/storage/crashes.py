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
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.storage.rocksdb.wal_recovery import INITIAL_SEQS, SEQ_WINDOW, seq_key
from tests.support.server_process import wait_until

MIB = 1024 * 1024
LOG = ColumnFamily.LOG
DATA = ColumnFamily.DATA
PAGE = 4096


class ManualClock:
    """A clock that advances only when the test sets ``now``."""

    def __init__(self) -> None:
        self.now = 0

    def monotonic_ms(self) -> int:
        return self.now

    def monotonic_ns(self) -> int:
        return self.now * 1_000_000

    def wall_ms(self) -> int:
        return self.now


def reopen(path: Path, clock: ManualClock | None = None, flush_bytes: int = 4 * MIB) -> RocksKv:
    return RocksKv.open(path, memory_budget=16 * MIB, flush_bytes=flush_bytes, clock=clock or ManualClock())


def batch_key(seq: int) -> bytes:
    return seq.to_bytes(8, "big")


def batch_value(seq: int) -> bytes:
    """Return a 1,200-byte value that identifies its batch. A few of them fill a page of the WAL."""
    return b"%08d" % seq * 150


def write(kv: RocksKv, count: int = 1) -> None:
    """Write ``count`` batches, each with one key in both column families."""
    for _ in range(count):
        seq = kv.last_seq + 1
        batch = WriteBatch()
        batch.put(LOG, batch_key(seq), b"")
        batch.put(DATA, batch_key(seq), batch_value(seq))
        kv.write(batch)


def stored_seqs(kv: RocksKv) -> list[int]:
    """Return the sequence numbers of the stored batches, and assert that each batch is complete."""
    rows = [(int.from_bytes(key, "big"), value) for key, value in kv.scan(DATA, b"", b"\xff")]
    assert all(value == batch_value(seq) for seq, value in rows)
    assert [key for key, _ in kv.scan(LOG, b"", b"\xff")] == [batch_key(seq) for seq, _ in rows]
    return [seq for seq, _ in rows]


def wait_for_flush(kv: RocksKv) -> None:
    """Wait until the flush in progress has finished."""
    while kv._disk_guard.is_flushing():
        os.sched_yield()


def flush_and_wait(kv: RocksKv) -> None:
    """Flush all data to SST files, and wait until RocksDB has deleted the obsolete WALs.

    RocksDB deletes them after it has reported the flush as finished. Until then, recovery does not need the SST files.
    """
    kv.flush()
    for family in (*kv._families, kv._database):
        family.flush(True)
    database = Path(kv._database.path())
    wait_until(lambda: len(list_wals(database.parent)) == 1, "an obsolete WAL was not deleted")


def list_wals(path: Path) -> list[Path]:
    """Return the WAL files, oldest first."""
    return sorted((path / "db").glob("*.log"))


def wal_size(kv: RocksKv) -> int:
    return kv.properties()["wal_bytes"]


def crash(path: Path) -> Path:
    """Return a crash image of the directory. Retry if a background flush or compaction changes it during the copy."""
    while True:
        before = _sst_state(path)
        copy = _copy_directory(path)
        if _sst_state(path) == before:
            return copy


def _sst_state(path: Path) -> set[str]:
    """Return the SST file names and MANIFEST sizes, which change with every flush or compaction."""
    sst_names = {file.name for file in (path / "db").glob("*.sst")}
    return sst_names | {f"{file.name} {file.stat().st_size}" for file in (path / "db").glob("MANIFEST-*")}


def _copy_directory(path: Path) -> Path:
    copy = path.with_name(f"{path.name}-crashed")
    shutil.rmtree(copy, ignore_errors=True)

    def copy_file(source: str, target: str) -> None:
        with contextlib.suppress(FileNotFoundError):  # RocksDB deletes obsolete WALs in the background.
            shutil.copy2(source, target)

    return Path(shutil.copytree(path, copy, copy_function=copy_file))


def overwrite(path: Path, start: int, content: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(start)
        file.write(content)


def flip_bit(path: Path, offset: int) -> None:
    overwrite(path, offset, bytes([path.read_bytes()[offset] ^ 1]))


def truncate(path: Path, size: int) -> None:
    with path.open("r+b") as file:
        file.truncate(size)


def zero_page_after(path: Path, start: int) -> None:
    """Zero the first page after ``start``, as if a power loss had lost it but kept later pages."""
    page = (start + PAGE - 1) // PAGE * PAGE
    assert page + PAGE < path.stat().st_size
    overwrite(path, page, bytes(PAGE))


def read_data_files(path: Path) -> dict[Path, bytes]:
    """Return the content of all data files, excluding the info log, locks and files that every open rewrites."""
    paths = (path / "db").glob("*")
    skipped = ("LOG", "LOCK", "rocksdict-config")
    files = {file: file.read_bytes() for file in paths if not file.name.startswith(skipped)}
    return files | {path / file_name: (path / file_name).read_bytes() for file_name in ("format", "synced-batch")}


def assert_open_rejected(path: Path, match: str) -> None:
    """Assert that opening the store fails repeatedly with ``CorruptData`` and modifies nothing."""
    before = read_data_files(path)
    for _ in range(2):
        with pytest.raises(CorruptData, match=match) as rejection:
            reopen(path)
        assert "Next step: " in str(rejection.value)
    assert read_data_files(path) == before


def write_and_persist(kv: RocksKv, clock: ManualClock, count: int) -> None:
    write(kv, count)
    clock.now += 1000
    kv.sync()


def header_offsets(path: Path) -> list[int]:
    """Return the offsets of the record headers in a WAL or MANIFEST."""
    content = path.read_bytes()
    offsets = []
    offset = 0
    while offset + 7 <= len(content):
        offsets.append(offset)
        offset += 7 + int.from_bytes(content[offset + 4 : offset + 6], "little")
        remaining = -offset % 32768
        offset += remaining if remaining < 7 else 0  # A header never spans two blocks.
    return offsets


def set_recyclable_type(path: Path, header: int) -> None:
    """Change a record's type to a recyclable type (such as 1 to 5), on which RocksDB's reader hangs."""
    flipped = {1: 5, 2: 6, 3: 7, 4: 5}
    overwrite(path, header + 6, bytes([flipped[path.read_bytes()[header + 6]]]))


def seq_keys_after_loss(lost: range, last_seq: int) -> list[bytes]:
    """Return the sequence keys of a store that ends at batch ``last_seq`` and has lost the batches ``lost``."""
    present = set(INITIAL_SEQS)
    for seq in range(1, last_seq + 1):
        if seq not in lost:
            present.add(seq)
            present.discard(seq - SEQ_WINDOW)
    return [seq_key(seq) for seq in sorted(present)]
