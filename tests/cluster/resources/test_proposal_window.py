"""The response of the proposal window to the commit time."""

import pytest

from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.resources.proposal_window import MIN_WINDOW_BYTES, ProposalWindow


def commit_full_windows(window: ProposalWindow, *, latency_ms: int, bytes_per_ms: int) -> float:
    """Commit five full windows, and return the throughput of the last one as a share of the bandwidth."""
    for write in range(5):
        transfer_ms = window.size_bytes // bytes_per_ms
        window.start_sample(write, window.size_bytes, 0)
        window.finish_sample(write, latency_ms + transfer_ms, is_committed=True)
    return transfer_ms / (latency_ms + transfer_ms)


@pytest.mark.parametrize(("latency_ms", "fsync_ms"), [(4, 2), (300, 0), (200, 50), (1600, 400)])
def test_latency_does_not_keep_window_small(latency_ms: int, fsync_ms: int) -> None:
    window = ProposalWindow(fsync_latency_ms=lambda: fsync_ms)
    assert commit_full_windows(window, latency_ms=latency_ms, bytes_per_ms=20_000) > 0.5
    assert not window.samples


@pytest.mark.parametrize(("fsync_ms", "commit_s"), [(0, 1), (400, 5)])
def test_shrinks_when_bandwidth_falls(fsync_ms: int, commit_s: int) -> None:
    window = ProposalWindow(fsync_latency_ms=lambda: fsync_ms)
    commit_full_windows(window, latency_ms=0, bytes_per_ms=100_000)
    commit_full_windows(window, latency_ms=0, bytes_per_ms=3_000)
    assert window.size_bytes == pytest.approx(3_000_000 * commit_s, rel=0.01)


def test_slow_disk_starts_with_larger_window() -> None:
    assert ProposalWindow(fsync_latency_ms=lambda: 400).size_bytes == 10 * MIB


def test_prompt_rejection_does_not_grow_window() -> None:
    window = ProposalWindow(fsync_latency_ms=lambda: 0)
    window.start_sample("write", 8 * MIB, 0)
    window.finish_sample("write", 1, is_committed=False)
    assert window.size_bytes == MIN_WINDOW_BYTES


def test_timeout_shrinks_window_to_minimum() -> None:
    window = ProposalWindow(fsync_latency_ms=lambda: 0)
    commit_full_windows(window, latency_ms=0, bytes_per_ms=100_000)
    window.start_sample("write", 8 * MIB, 0)
    window.finish_sample("write", 15_000, is_committed=False)
    assert window.size_bytes == MIN_WINDOW_BYTES
