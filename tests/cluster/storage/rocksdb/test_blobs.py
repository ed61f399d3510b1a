"""Large values in blob files: compactions do not rewrite them, deletions free them, and damage is detected."""

import os
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.limits import MIB, DiskPlan
from durable_streams_cluster.storage.ballast import DiskStats
from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.storage.rocksdb.blobs import GC_WINDOW_FILES, MIN_BLOB_BYTES
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from tests.cluster.storage.crashes import (
    DATA,
    ManualClock,
    assert_open_rejected,
    flip_bit,
    list_wals,
    reopen,
    truncate,
    wait_for_flush,
)

pytestmark = pytest.mark.slow

STREAMS = 8


def value_of(key: bytes) -> bytes:
    return Random(key).randbytes(MIN_BLOB_BYTES)


def flush(kv: RocksKv) -> None:
    kv.flush()
    wait_for_flush(kv)


def fill(kv: RocksKv, records: int) -> None:
    """Write ``records`` blob files of 1 MiB, each with one record of every stream."""
    for number in range(records):
        batch = WriteBatch()
        for stream in range(STREAMS):
            batch.put(DATA, bytes([stream, number]), value_of(bytes([stream, number])))
        kv.write(batch)
        flush(kv)


def delete_streams(kv: RocksKv, count: int) -> None:
    """Delete the first ``count`` streams and compact their keys away."""
    batch = WriteBatch()
    batch.delete_range(DATA, b"\0\0", bytes([count, 0]), reclaim_bytes=count * MIB)
    kv.write(batch)
    flush(kv)
    kv.reclaim()


def collect_garbage(kv: RocksKv) -> None:
    """Run health checks until they stop the garbage collection."""
    kv.check_health()
    while kv._blob_collector._age_cutoff:
        os.sched_yield()
        kv.check_health()


def blob_files(path: Path) -> list[Path]:
    return sorted((path / "db").glob("*.blob"))


def assert_has_streams(kv: RocksKv, streams: range, records: int) -> None:
    keys = [bytes([stream, number]) for stream in streams for number in range(records)]
    assert list(kv.scan(DATA, b"", b"\xff")) == [(key, value_of(key)) for key in keys]


def test_compaction_does_not_rewrite_large_values(kv: RocksKv, tmp_path: Path) -> None:
    fill(kv, 3)
    before = blob_files(tmp_path / "kv")
    delete_streams(kv, 1)
    collect_garbage(kv)
    assert blob_files(tmp_path / "kv") == before, "an eighth is too little garbage to collect"
    assert kv.properties()["blob_garbage_bytes"] >= 3 * MIN_BLOB_BYTES
    assert_has_streams(kv, range(1, STREAMS), 3)


def test_files_without_live_values_are_removed_without_collection(kv: RocksKv) -> None:
    fill(kv, 3)
    delete_streams(kv, STREAMS)
    assert kv.properties()["blob_bytes"] == 0


def test_collection_frees_interleaved_streams_without_switching_wal(kv: RocksKv, tmp_path: Path) -> None:
    records = 3 * GC_WINDOW_FILES
    fill(kv, records)
    delete_streams(kv, 4)
    assert kv.properties()["blob_bytes"] > records * MIB
    wal = list_wals(tmp_path / "kv")[-1]
    unsynced = WriteBatch()
    unsynced.delete(DATA, bytes([5, 255]))
    kv.write(unsynced)
    collect_garbage(kv)
    assert kv._families[DATA].property_int_value("rocksdb.live-blob-file-size") < 0.6 * records * MIB
    assert list_wals(tmp_path / "kv")[-1] == wal, "RocksDB must not switch the WAL on its own"
    assert_has_streams(kv, range(4, STREAMS), records)


def test_collects_small_share_of_garbage_only_on_low_disk(tmp_path: Path) -> None:
    free_bytes = 1024 * MIB
    plan = DiskPlan(reserve=64 * MIB, flush_bytes=MIB, inflight_bytes=MIB, ballast=0)
    kv = RocksKv.open(
        tmp_path,
        memory_budget=16 * MIB,
        flush_bytes=4 * MIB,
        clock=ManualClock(),
        plan=plan,
        stat_disk=lambda _: DiskStats(free_bytes, 2048 * MIB),
    )
    fill(kv, 34)
    delete_streams(kv, 1)
    collect_garbage(kv)
    assert kv.properties()["blob_garbage_bytes"] > 4 * MIB
    free_bytes = plan.reserve
    kv.check_health()
    collect_garbage(kv)
    assert kv.properties()["blob_garbage_bytes"] < 3 * MIB
    kv.close()


@pytest.mark.parametrize("problem", ["is missing", "is corrupt"])
def test_rejects_missing_or_truncated_blob_file(kv: RocksKv, tmp_path: Path, problem: str) -> None:
    fill(kv, 2)
    kv.close()
    file = blob_files(tmp_path / "kv")[-1]
    if problem == "is missing":
        file.unlink()
    else:
        truncate(file, file.stat().st_size - 1)
    assert_open_rejected(tmp_path / "kv", f"{file} {problem}")


@pytest.mark.parametrize(
    "read", [lambda kv: kv.get(DATA, b"\1\0"), lambda kv: list(kv.scan(DATA, b"", b"\xff"))], ids=["get", "scan"]
)
def test_read_detects_flipped_bit_in_blob(kv: RocksKv, tmp_path: Path, read: Callable[[RocksKv], object]) -> None:
    fill(kv, 1)
    kv.close()
    flip_bit(blob_files(tmp_path / "kv")[0], MIN_BLOB_BYTES * 3 // 2)
    store = reopen(tmp_path / "kv")
    with pytest.raises(CorruptData, match="Blob CRC mismatch"):
        read(store)
    store.close()
