"""An erasure leaves no deleted key or value in any file, and leaves every WAL switch to the store."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from random import Random
from shutil import rmtree

import pytest

from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.limits import MIB, DiskPlan
from durable_streams_cluster.storage.ballast import DiskStats
from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.storage.rocksdb.blobs import MIN_BLOB_BYTES
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from tests.cluster.storage.crashes import DATA, LOG, list_wals, wait_for_flush
from tests.support.forensics import find_markers
from tests.support.server_process import wait_until

GONE = {"a-first-key", "small-value", "large-value", "old-version", "log-entry", "z-only-tombstone"}
KEPT = {"kept-key", "kept-small", "kept-large", "new-version"}


def open_with_deletions(path: Path) -> RocksKv:
    kv = RocksKv.open(path, memory_budget=16 * MIB, flush_bytes=4 * MIB, clock=SystemClock())
    puts = WriteBatch()
    deletions = WriteBatch()
    puts.put(DATA, b"a-first-key", b"small-value" * 100)
    puts.put(DATA, b"b1", b"large-value" * MIN_BLOB_BYTES)
    puts.put(DATA, b"c", b"old-version")
    puts.put(DATA, b"kept-key", b"kept-small" * 100)
    puts.put(DATA, b"l", b"kept-large" + Random(0).randbytes(MIB))  # Too much for regular garbage collection.
    puts.put(LOG, b"E1", b"log-entry")
    kv.write(puts)
    kv.flush()
    wait_for_flush(kv)
    deletions.delete(DATA, b"a-first-key")
    deletions.delete_range(DATA, b"b", b"c")
    deletions.put(DATA, b"c", b"new-version")
    deletions.delete(DATA, b"z-only-tombstone")
    deletions.delete_range(LOG, b"E0", b"E2")
    kv.write(deletions)
    return kv


def drive(kv: RocksKv, path: Path, is_done: Callable[[], bool]) -> None:
    """Act as the driver of a node that receives writes."""
    wal = list_wals(path)[-1]

    def step() -> bool:
        nonlocal wal
        batch = WriteBatch()
        batch.put(DATA, b"d", b"concurrent")
        kv.write(batch)
        kv.check_health()
        assert list_wals(path)[-1] == wal, "RocksDB switched the WAL on its own"
        if kv.flush_due():
            kv.flush()
            wal = list_wals(path)[-1]
        return is_done()

    wait_until(step, "the erasure is stuck")


@pytest.mark.slow
def test_erases_deleted_keys_and_values(tmp_path: Path) -> None:
    with closing(open_with_deletions(tmp_path)) as kv:
        before = find_markers(tmp_path, GONE | KEPT)
        assert set(before) == GONE | KEPT
        assert any(name.startswith("MANIFEST") for name in before["a-first-key"])
        erasure = kv.start_erasure()
        drive(kv, tmp_path, lambda: not erasure.progress)
        assert set(find_markers(tmp_path, GONE | KEPT)) == KEPT


@pytest.mark.nightly(part="e2e")
@pytest.mark.parametrize("holder", ["iterator", "checkpoint"])
def test_waits_for_holder_of_obsolete_files(tmp_path: Path, holder: str) -> None:
    with closing(open_with_deletions(tmp_path)) as kv:
        iterators = []
        if holder == "iterator":
            iterators.append(kv.scan(DATA, b"", b"\xff"))
        else:
            (tmp_path / "identity").touch()
            kv.create_checkpoint(tmp_path / "checkpoint")
        erasure = kv.start_erasure()
        drive(kv, tmp_path, lambda: erasure.progress.startswith("waiting"))
        assert find_markers(tmp_path, {"large-value"})
        iterators.clear()
        rmtree(tmp_path / "checkpoint", ignore_errors=True)
        drive(kv, tmp_path, lambda: not erasure.progress)
        assert set(find_markers(tmp_path, GONE | KEPT)) == KEPT


def test_flushes_only_with_enough_disk_space(tmp_path: Path) -> None:
    stats = DiskStats(free_bytes=32 * MIB, total_bytes=2048 * MIB)
    plan = DiskPlan(reserve=64 * MIB, flush_bytes=MIB, inflight_bytes=MIB, ballast=0)
    with closing(RocksKv.open(tmp_path, memory_budget=16 * MIB, plan=plan, stat_disk=lambda _: stats)) as kv:
        kv.start_erasure()
        kv.check_health()
        assert not kv.flush_due()
        stats = stats._replace(free_bytes=1024 * MIB)
        kv.check_health()
        assert kv.flush_due()
