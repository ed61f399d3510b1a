"""Disk space handling in an open store: pausing compactions, releasing the ballast and background errors."""

import contextlib
import errno
import os
import re
from pathlib import Path
from random import Random

import pytest

from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.common.limits import MIB, DiskPlan, Limits
from durable_streams_cluster.storage.ballast import Ballast, DiskStats, StatDisk
from durable_streams_cluster.storage.kv import BallastTooSmall, SpaceReport, WriteBatch
from durable_streams_cluster.storage.rocksdb import disk_guard, store
from durable_streams_cluster.storage.rocksdb.open import open_verified
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from tests.cluster.storage.crashes import DATA, LOG, ManualClock, crash, stored_seqs, wait_for_flush, wal_size, write

pytestmark = pytest.mark.slow

GIB = 1024 * MIB

# --- A store on a fake disk whose free space the test controls

PLAN = DiskPlan(reserve=8 * MIB, flush_bytes=MIB, inflight_bytes=MIB, ballast=20 * MIB)


class FakeDisk:
    """A fake disk whose free space the test sets."""

    def __init__(self, free: int) -> None:
        self.free_bytes = free

    def stat_disk(self, _: Path) -> DiskStats:
        return DiskStats(self.free_bytes, GIB)


def open_store(path: Path, disk: FakeDisk) -> RocksKv:
    return RocksKv.open(
        path,
        memory_budget=16 * MIB,
        flush_bytes=PLAN.flush_bytes,
        clock=ManualClock(),
        plan=PLAN,
        stat_disk=disk.stat_disk,
    )


def ballast_bytes(path: Path) -> int:
    file = path / "ballast"
    return file.stat().st_size if file.exists() else 0


def write_batch(kv: RocksKv, batch: WriteBatch) -> None:
    """Write a batch as the driver does, which lets a sync grow the ballast if the store asks for that."""
    try:
        kv.write(batch)
    except BallastTooSmall:
        kv.sync()
        kv.write(batch)


def random_batch(key: bytes, size: int) -> WriteBatch:
    batch = WriteBatch()
    batch.put(DATA, key, Random(key).randbytes(size))
    return batch


def test_allocates_ballast_only_if_space_remains(tmp_path: Path) -> None:
    disk = FakeDisk(25 * MIB)
    kv = open_store(tmp_path, disk)
    assert ballast_bytes(tmp_path) == 0
    assert kv.check_health() == SpaceReport(25 * MIB, GIB, 28 * MIB, 0, 4 * MIB), (
        "the reserve includes the space into which the ballast may grow"
    )
    disk.free_bytes = 26 * MIB
    assert kv.check_health() == SpaceReport(26 * MIB, GIB, 12 * MIB, 0, 4 * MIB)
    assert ballast_bytes(tmp_path) == 16 * MIB
    kv.close()


def open_with_default_plan(path: Path, stat_disk: StatDisk) -> RocksKv:
    plan = DiskPlan.for_disk(Limits(), 100 * GIB)
    return RocksKv.open(
        path, memory_budget=16 * MIB, flush_bytes=plan.flush_bytes, clock=ManualClock(), plan=plan, stat_disk=stat_disk
    )


@pytest.mark.parametrize("free", [GIB, 200 * MIB], ids=["ample space", "below the reserve"])
def test_ballast_covers_wal_after_every_write_of_a_burst(tmp_path: Path, free: int) -> None:
    kv = open_with_default_plan(tmp_path, FakeDisk(free).stat_disk)
    with pytest.raises(BallastTooSmall):
        kv.write(random_batch(b"first", 9 * MIB))
    assert (kv.last_seq, ballast_bytes(tmp_path)) == (0, 16 * MIB), "write() must not allocate on the event loop"
    for number, mib in enumerate((1, 6, 2, 30, 1, 1, 16)):
        write_batch(kv, random_batch(b"%d" % number, mib * MIB))
        assert ballast_bytes(tmp_path) >= 8 * MIB + wal_size(kv)
    kv.close()


def test_accepts_writes_when_ballast_cannot_grow(tmp_path: Path) -> None:
    disk = FakeDisk(GIB)
    kv = open_with_default_plan(tmp_path, disk.stat_disk)
    disk.free_bytes = 30 * MIB
    write_batch(kv, random_batch(b"k", 10 * MIB))
    assert (kv.last_seq, ballast_bytes(tmp_path)) == (1, 16 * MIB)
    kv.close()


def test_small_store_reopens_and_frees_space_on_full_disk(tmp_path: Path) -> None:
    capacity = GIB

    def used_bytes() -> int:
        total = ballast_bytes(tmp_path)
        for file in [*tmp_path.glob("db/*.sst"), *tmp_path.glob("db/*.blob")]:
            with contextlib.suppress(FileNotFoundError):  # RocksDB deletes obsolete files in the background.
                total += file.stat().st_size
        return total

    def stat_disk(_: Path) -> DiskStats:
        return DiskStats(max(0, capacity - used_bytes()), GIB)

    kv = open_with_default_plan(tmp_path, stat_disk)
    write_batch(kv, random_batch(b"aa", 12 * MIB))
    kv.close()
    assert ballast_bytes(tmp_path) == 40 * MIB
    capacity = used_bytes()
    kv = open_with_default_plan(tmp_path, stat_disk)
    batch = WriteBatch()
    batch.delete_range(DATA, b"a", b"b", reclaim_bytes=12 * MIB)
    write_batch(kv, batch)
    for _ in range(7):
        kv.check_health()
    assert kv._disk_guard.can_compact_data
    kv.flush()
    wait_for_flush(kv)
    kv._clock.now += 5_000  # type: ignore[attr-defined]
    kv.reclaim()
    assert kv.properties()["sst_bytes"] + kv.properties()["blob_bytes"] < MIB
    kv.check_health()
    assert ballast_bytes(tmp_path) == 16 * MIB, "the ballast shrinks with the data"
    kv.close()


def test_releases_ballast_to_open_on_full_disk(tmp_path: Path) -> None:
    disk = FakeDisk(GIB)
    kv = open_store(tmp_path / "kv", disk)
    write(kv, 100)
    kv.sync()
    assert ballast_bytes(tmp_path / "kv") == 16 * MIB
    first = crash(tmp_path / "kv")
    copies = first, crash(first)
    needed = 8 * MIB + wal_size(kv)
    kv.close()
    for path, free, remaining in zip(copies, (needed, MIB), (16 * MIB, 17 * MIB - needed), strict=True):
        disk.free_bytes = free
        reopened = open_store(path, disk)
        assert stored_seqs(reopened) == list(range(1, 101))
        assert ballast_bytes(path) == remaining
        reopened.close()


def test_releases_ballast_to_open_with_exhausted_quota(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The free space that the file system reports does not reflect quotas."""
    disk = FakeDisk(GIB)
    kv = open_store(tmp_path, disk)
    write(kv, 100)
    kv.close()
    errors = [StorageError("Disk quota exceeded"), StorageError("Disk quota exceeded")]

    def fail(*arguments: object) -> object:
        if errors:
            raise errors.pop()
        return open_verified(*arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(store, "open_verified", fail)
    monkeypatch.setattr(Ballast, "allocate", lambda *_: None)
    with pytest.raises(StorageError, match="quota"):
        open_store(tmp_path, disk)
    remaining = ballast_bytes(tmp_path)
    assert 16 * MIB - remaining >= 8 * MIB
    errors.append(StorageError("Disk quota exceeded"))
    kv = open_store(tmp_path, disk)
    assert stored_seqs(kv) == list(range(1, 101))
    assert ballast_bytes(tmp_path) < remaining
    kv.close()


def test_keeps_ballast_when_out_of_inodes(tmp_path: Path) -> None:
    open_store(tmp_path, FakeDisk(GIB)).close()

    class NoInodesDisk(FakeDisk):
        def stat_disk(self, _: Path) -> DiskStats:
            return DiskStats(0, GIB, is_out_of_inodes=True)

    kv = open_store(tmp_path, NoInodesDisk(0))
    batch = WriteBatch()
    batch.delete_range(DATA, b"a", b"b", reclaim_bytes=MIB)
    kv.write(batch)
    for _ in range(10):
        kv.check_health()
    assert ballast_bytes(tmp_path) == 16 * MIB
    kv.close()


def test_pauses_compactions_on_low_disk_space(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    disk = FakeDisk(GIB)
    kv = open_store(tmp_path, disk)

    def auto_compaction_flags() -> str:
        """Return ``disable_auto_compactions`` of the default, LOG and DATA column families, from the OPTIONS file."""
        kv.check_health()
        options = max((tmp_path / "db").glob("OPTIONS-*")).read_text()
        return " ".join(re.findall("disable_auto_compactions=(true|false)", options))

    assert auto_compaction_flags() == "false false false"
    disk.free_bytes = MIB
    write(kv, 100)
    kv.sync()
    assert kv._disk_guard.can_compact_data
    kv.flush()
    wait_for_flush(kv)
    assert auto_compaction_flags() == "false true true"
    assert "low disk space; pausing compactions" in caplog.text
    assert not kv.reclaim_due()
    disk.free_bytes = GIB
    assert auto_compaction_flags() == "false false false"
    kv.close()


def test_releases_ballast_to_compact_deleted_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The reserve depends on the level of the flushed file, which RocksDB changes in the background.
    monkeypatch.setattr(disk_guard, "level_sizes", lambda _: {})
    monkeypatch.setattr(disk_guard, "_OPEN_OVERHEAD_BYTES", MIB)
    disk = FakeDisk(GIB)
    kv = open_store(tmp_path, disk)
    batch = WriteBatch()
    batch.put(LOG, b"grows the ballast", bytes(10 * MIB))
    write_batch(kv, batch)
    kv.flush()
    wait_for_flush(kv)
    kv.check_health()
    assert ballast_bytes(tmp_path) == 20 * MIB
    disk.free_bytes = MIB // 2
    for _ in range(3):
        kv.check_health()
        assert ballast_bytes(tmp_path) == 20 * MIB, "there is no deleted data"
    batch = WriteBatch()
    batch.delete_range(DATA, b"a", b"b", reclaim_bytes=MIB)
    kv.write(batch)
    for free in (8 * MIB, 4 * MIB, MIB // 2):
        disk.free_bytes = free
        kv.check_health()
        assert ballast_bytes(tmp_path) == 20 * MIB, "another process is filling the disk"
    for _ in range(5):
        assert ballast_bytes(tmp_path) == 20 * MIB, "free space has not been stable for long enough"
        kv.check_health()
    released = 20 * MIB - ballast_bytes(tmp_path)
    assert MIB <= released <= 4 * MIB
    disk.free_bytes = 8 * MIB
    space = kv.check_health()
    assert space is not None
    assert space.reserve_bytes == 8 * MIB + released
    assert kv._reclaim_queue.is_urgent
    kv.close()


@pytest.mark.parametrize(("backlog_mib", "is_released"), [(4, False), (12, True)])
def test_releases_ballast_to_compact_log_backlog_that_exceeds_the_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, backlog_mib: int, is_released: bool
) -> None:
    monkeypatch.setattr(disk_guard, "_OPEN_OVERHEAD_BYTES", MIB)
    monkeypatch.setattr(disk_guard.DiskGuard, "_max_compaction_sizes", lambda *_: [backlog_mib * MIB, 0])
    disk = FakeDisk(GIB)
    kv = open_store(tmp_path, disk)
    write_batch(kv, random_batch(b"grows the ballast", 10 * MIB))
    kv.flush()
    wait_for_flush(kv)
    kv.check_health()
    assert ballast_bytes(tmp_path) == 20 * MIB
    disk.free_bytes = 3 * MIB
    for _ in range(6):
        kv.check_health()
    assert ballast_bytes(tmp_path) == (9 if is_released else 20) * MIB
    kv.close()


def test_reserves_space_to_flush_memtables(tmp_path: Path) -> None:
    disk = FakeDisk(GIB)
    kv = open_store(tmp_path, disk)
    batch = WriteBatch()
    batch.put(DATA, b"k", bytes(10 * MIB))
    write_batch(kv, batch)
    for free, compacting in ((12 * MIB, True), (9 * MIB, False)):
        disk.free_bytes = free
        space = kv.check_health()
        assert space is not None
        assert 10 * MIB <= space.memtable_bytes <= 10 * MIB + 1000
        assert space.memtable_allowance_bytes == 4 * MIB
        assert kv._disk_guard.can_compact_data == compacting
    kv.close()


def test_finished_flushes_do_not_count_as_memtable_bytes(tmp_path: Path) -> None:
    kv = open_store(tmp_path, FakeDisk(GIB))
    for _ in range(5):
        batch = WriteBatch()
        batch.put(DATA, b"k", bytes(MIB))
        kv.write(batch)
        kv.flush()
        wait_for_flush(kv)
    batch = WriteBatch()
    batch.put(DATA, b"k", bytes(MIB))
    kv.write(batch)
    kv.flush()
    assert kv._flushing_bytes < 2 * MIB
    kv.close()


def test_keeps_ballast_needed_for_next_open(tmp_path: Path) -> None:
    disk = FakeDisk(GIB)
    kv = open_store(tmp_path, disk)
    batch = WriteBatch()
    batch.delete_range(DATA, b"a", b"b", reclaim_bytes=MIB)
    for number in range(20):
        batch.put(DATA, b"%d" % number, bytes(MIB // 2))
    write_batch(kv, batch)
    disk.free_bytes = 0
    for _ in range(10):
        kv.check_health()
    assert ballast_bytes(tmp_path) == 20 * MIB, "10 MiB are in memtables"
    kv.close()


def inject_background_errors(kv: RocksKv, monkeypatch: pytest.MonkeyPatch, *reasons: str) -> None:
    """Simulate failed background jobs: append them to the info log and raise RocksDB's error count."""
    line = "Waiting after background {} error: {}, Accumulated background error counts: {}\n"
    with (kv._disk_guard._path / "LOG").open("a") as log:
        for number, reason in enumerate(reasons, kv._disk_guard._handled_errors + 1):
            log.write(line.format(*reason.split(" ", 1), number))
    count = kv._disk_guard._handled_errors + len(reasons)
    monkeypatch.setattr(kv._disk_guard, "_background_error_count", lambda: count)


DEFERRED_COMPACTION = "compaction Compaction too large: "
COMPACTION_NO_SPACE = "compaction IO error: No space left on device: While appending to file: /d/000031.sst"
FLUSH_NO_SPACE = COMPACTION_NO_SPACE.replace("compaction", "flush")


def test_retries_compaction_that_ran_out_of_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    kv = open_store(tmp_path, FakeDisk(GIB))
    for _ in range(2):
        inject_background_errors(kv, monkeypatch, COMPACTION_NO_SPACE)
        assert kv._disk_guard.has_recent_failure()
        for _ in range(9):
            kv.check_health()
            assert not kv._disk_guard.can_compact_data
        assert caplog.records[-2].message == "compaction ran out of disk space; will retry"
        assert vars(caplog.records[-2])["fields"]["error"].startswith("IO error: No space left")
        kv.check_health()
        assert kv._disk_guard.can_compact_data
        assert not kv._disk_guard.has_recent_failure()
    write(kv, 1)
    kv.close()


@pytest.mark.parametrize(
    "reasons",
    [
        [COMPACTION_NO_SPACE, COMPACTION_NO_SPACE],
        [FLUSH_NO_SPACE],
        [COMPACTION_NO_SPACE.replace("No space left", "Quota")],
        *([FLUSH_NO_SPACE, reason] for reason in (COMPACTION_NO_SPACE, DEFERRED_COMPACTION)),
        *([reason, FLUSH_NO_SPACE, reason] for reason in (COMPACTION_NO_SPACE, DEFERRED_COMPACTION)),
    ],
)
def test_other_background_errors_are_fatal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reasons: list[str]) -> None:
    kv = open_store(tmp_path, FakeDisk(GIB))
    inject_background_errors(kv, monkeypatch, *reasons)
    with pytest.raises(StorageError, match=r"failed in .*000031.sst"):
        kv.check_health()
    kv.close()


def test_deferred_compaction_is_not_fatal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """RocksDB counts deferred compactions as errors. Regression: this stopped three nodes that shared a full disk."""
    kv = open_store(tmp_path, FakeDisk(GIB))
    for reasons in ([COMPACTION_NO_SPACE], [DEFERRED_COMPACTION], [DEFERRED_COMPACTION, DEFERRED_COMPACTION]):
        inject_background_errors(kv, monkeypatch, *reasons)
        kv.check_health()
        assert not kv._disk_guard.can_compact_data
    for _ in range(10):
        kv.check_health()
    assert kv._disk_guard.can_compact_data
    inject_background_errors(kv, monkeypatch, DEFERRED_COMPACTION, COMPACTION_NO_SPACE, DEFERRED_COMPACTION)
    kv.check_health()
    inject_background_errors(kv, monkeypatch, DEFERRED_COMPACTION, COMPACTION_NO_SPACE)
    with pytest.raises(StorageError, match="compaction failed"):
        kv.check_health()
    kv.close()


def test_second_compaction_out_of_space_is_fatal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Once space is available again, RocksDB would flush on its own and switch the WAL without syncing it."""
    kv = open_store(tmp_path, FakeDisk(GIB))
    inject_background_errors(kv, monkeypatch, COMPACTION_NO_SPACE)
    kv.check_health()
    inject_background_errors(kv, monkeypatch, COMPACTION_NO_SPACE)
    with pytest.raises(StorageError, match="compaction failed"):
        kv.check_health()
    kv.close()


def test_waits_one_check_for_error_to_reach_info_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    kv = open_store(tmp_path, FakeDisk(GIB))
    monkeypatch.setattr(kv._disk_guard, "_background_error_count", lambda: 1)
    kv.check_health()
    inject_background_errors(
        kv, monkeypatch, "flush IO error: While appending to file: /d/000031.sst: Input/output error"
    )
    with pytest.raises(StorageError, match=r"flush failed in .*000031.sst"):
        kv.check_health()
    kv.close()
    for count, logged in enumerate(((), (DEFERRED_COMPACTION,)), 1):  # The only error, or one of two, is never logged.
        kv = open_store(tmp_path, FakeDisk(GIB))
        inject_background_errors(kv, monkeypatch, *logged)
        monkeypatch.setattr(kv._disk_guard, "_background_error_count", lambda count=count: count)
        kv.check_health()
        with pytest.raises(StorageError, match="LOG for details"):
            kv.check_health()
        kv.close()


def test_requeues_range_after_failed_compaction(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    kv = open_store(tmp_path, FakeDisk(GIB))
    batch = WriteBatch()
    batch.put(DATA, b"aa", bytes(MIB))
    kv.write(batch)
    batch = WriteBatch()
    batch.delete_range(DATA, b"a", b"b", reclaim_bytes=MIB)
    kv.write(batch)
    kv.flush()
    wait_for_flush(kv)
    inject_background_errors(kv, monkeypatch, COMPACTION_NO_SPACE)
    kv.reclaim()
    assert kv._reclaim_queue.pending_bytes == MIB
    assert not kv._reclaim_queue.marker_updates()
    monkeypatch.undo()
    kv._clock.now += 5_000  # type: ignore[attr-defined]
    assert kv.reclaim_due()
    kv.reclaim()
    assert kv._reclaim_queue.pending_bytes == 0
    kv.close()


def test_flushes_early_on_low_disk_space(tmp_path: Path) -> None:
    disk = FakeDisk(GIB)
    kv = open_store(tmp_path, disk)
    write(kv, 100)
    assert not kv.flush_due()
    disk.free_bytes = 9 * MIB
    kv.check_health()
    assert kv.flush_due()
    kv.close()


def test_no_early_flush_of_deletions_while_compactions_are_paused(tmp_path: Path) -> None:
    disk = FakeDisk(GIB)
    clock = ManualClock()
    kv = RocksKv.open(
        tmp_path, memory_budget=16 * MIB, flush_bytes=MIB, clock=clock, plan=PLAN, stat_disk=disk.stat_disk
    )
    batch = WriteBatch()
    batch.delete_range(DATA, b"a", b"b", reclaim_bytes=MIB)
    kv.write(batch)
    assert not kv.flush_due()
    clock.now += 1000
    for free, due in ((GIB, False), (9 * MIB, True), (0, False), (9 * MIB, True)):
        disk.free_bytes = free
        kv.check_health()
        assert kv.flush_due() == due
    kv.close()


def test_reclaim_is_urgent_on_low_disk_space(tmp_path: Path) -> None:
    disk = FakeDisk(GIB)
    kv = open_store(tmp_path, disk)
    kv.check_health()
    assert not kv._reclaim_queue.is_urgent
    disk.free_bytes = 9 * MIB
    kv.check_health()
    assert kv._reclaim_queue.is_urgent
    kv.close()


def test_store_without_disk_plan_skips_monitoring(tmp_path: Path) -> None:
    kv = RocksKv.open(tmp_path, memory_budget=16 * MIB)
    assert kv.check_health() is None
    assert not (tmp_path / "ballast").exists()
    kv.close()


def test_failed_disk_check_is_fatal(tmp_path: Path) -> None:
    disk = FakeDisk(GIB)
    kv = open_store(tmp_path, disk)

    def fail(_: Path) -> DiskStats:
        raise OSError(errno.EIO, "Input/output error")

    kv._disk_guard._budget = kv._disk_guard._budget._replace(stat_disk=fail)  # type: ignore[union-attr]
    with pytest.raises(StorageError, match=r"disk check failed in .*Input/output error"):
        kv.check_health()
    with pytest.raises(StorageError, match="is unusable"):
        kv.get(DATA, b"k")
    kv.close()


def test_acquires_lock_on_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The PID in the lock file is only informational."""
    open_store(tmp_path, FakeDisk(GIB)).close()
    pwrite = os.pwrite

    def fail(fd: int, content: bytes, offset: int) -> int:
        if os.readlink(f"/proc/self/fd/{fd}").endswith("/lock"):
            raise OSError(errno.ENOSPC, "No space left on device")
        return pwrite(fd, content, offset)

    monkeypatch.setattr(os, "pwrite", fail)
    open_store(tmp_path, FakeDisk(GIB)).close()
