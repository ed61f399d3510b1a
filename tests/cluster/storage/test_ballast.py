"""The disk space plan, the ballast file and free space measurement."""

import errno
import os
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from durable_streams_cluster.common.limits import DEFAULT_MEMORY_BUDGET, MIB, DiskPlan, Limits, MemoryShares
from durable_streams_cluster.storage.ballast import Ballast, stat_disk

pytestmark = pytest.mark.real_disk

GIB = 1024 * MIB

# --- Disk plan


def test_large_disk_plan_matches_documentation() -> None:
    plan = DiskPlan.for_disk(Limits(), 100 * GIB)
    assert (plan.reserve, round(plan.ballast / MIB)) == (512 * MIB, 272)
    shares = MemoryShares.from_budget(DEFAULT_MEMORY_BUDGET)
    assert (plan.flush_bytes, plan.inflight_bytes) == (shares.flush_bytes, shares.inflight_bytes)


def test_small_disk_plan_leaves_most_space_for_data() -> None:
    plan = DiskPlan.for_disk(Limits(), 300 * MIB)
    assert plan.reserve == 300 * MIB // 8
    assert plan.reserve + plan.ballast < 110 * MIB


@given(
    size=st.integers(1, 2**45), reserve=st.integers(0, 2**40), append=st.integers(1, 64), budget=st.integers(64, 4096)
)
@settings(deadline=None, derandomize=True)
def test_disk_plan_invariants(size: int, reserve: int, append: int, budget: int) -> None:
    shares = MemoryShares.from_budget(budget * MIB)
    limits = Limits(
        max_append_bytes=min(append * MIB, shares.inflight_bytes),
        max_inflight_bytes=shares.inflight_bytes,
        memory_budget=budget * MIB,
        disk_reserve=reserve,
    )
    plan = DiskPlan.for_disk(limits, size)
    assert plan.inflight_bytes >= limits.max_append_bytes
    assert plan.flush_bytes <= shares.flush_bytes
    assert plan.reserve >= 8 * plan.flush_bytes or plan.flush_bytes == MIB
    if size >= 8 * GIB:
        assert plan.ballast >= 4 * plan.flush_bytes + 2 * plan.inflight_bytes + 16 * MIB


# --- Ballast


def test_allocates_and_releases_space(tmp_path: Path) -> None:
    ballast = Ballast(tmp_path / "ballast", 3 * MIB)
    assert (ballast.current_bytes(), ballast.missing_bytes(), ballast.release(MIB)) == (0, 3 * MIB, 0)
    ballast.allocate(3 * MIB)
    assert (ballast.current_bytes(), ballast.missing_bytes()) == (3 * MIB, 0)
    assert (tmp_path / "ballast").stat().st_blocks * 512 >= 3 * MIB
    assert ballast.release(3 * MIB, keep_bytes=MIB, all_or_nothing=True) == 0
    assert ballast.release(3 * MIB, keep_bytes=MIB) == 2 * MIB
    assert (ballast.current_bytes(), ballast.missing_bytes()) == (MIB, 2 * MIB)
    assert ballast.release(1, keep_bytes=MIB) == 0
    ballast.allocate(3 * MIB)
    assert ballast.release(MIB) == MIB
    assert ballast.release(5 * MIB) == 2 * MIB
    assert (tmp_path / "ballast").stat().st_blocks == 0


@pytest.mark.parametrize("error", [errno.ENOSPC, errno.EDQUOT, errno.EOPNOTSUPP])
def test_failed_allocation_warns_and_disables_ballast(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, error: int
) -> None:
    def fail(*_: object) -> None:
        raise OSError(error, os.strerror(error))

    monkeypatch.setattr(os, "posix_fallocate", fail)
    ballast = Ballast(tmp_path / "ballast", MIB)
    ballast.allocate(MIB)
    assert ballast.missing_bytes() == 0, "a disabled ballast must not reserve space"
    assert not (tmp_path / "ballast").exists()
    (warning,) = caplog.records
    assert "the node may fail to restart on a full disk" in warning.message
    assert vars(warning)["fields"]["required_mib"] == 1


def test_failed_regrowth_keeps_existing_part(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ballast = Ballast(tmp_path / "ballast", 3 * MIB)
    ballast.allocate(3 * MIB)
    ballast.release(MIB)
    fallocate = os.posix_fallocate

    def fill_up(fd: int, offset: int, _: int) -> None:
        fallocate(fd, offset, 5 * MIB // 2)
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "posix_fallocate", fill_up)
    ballast.allocate(3 * MIB)
    assert ballast.current_bytes() == 2 * MIB


def test_allocation_propagates_io_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="Input/output error"):
        Ballast(tmp_path / "ballast", MIB).allocate(MIB)


def test_measures_nearest_existing_directory(tmp_path: Path) -> None:
    stats = stat_disk(tmp_path / "not" / "there")
    assert stats.total_bytes == stat_disk(tmp_path).total_bytes
    assert 0 < stats.free_bytes <= stats.total_bytes


def test_disk_without_free_inodes_counts_as_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real = os.statvfs(tmp_path)
    stats = {name: getattr(real, name) for name in ("f_bavail", "f_frsize", "f_blocks")}

    class FewInodes:
        f_files = 1000
        f_favail = 63
        f_bavail = stats["f_bavail"]
        f_frsize = stats["f_frsize"]
        f_blocks = stats["f_blocks"]

    monkeypatch.setattr(os, "statvfs", lambda _: FewInodes)
    assert stat_disk(tmp_path).free_bytes == 0
    assert stat_disk(tmp_path).is_out_of_inodes
