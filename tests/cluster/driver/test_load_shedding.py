"""Load shedding, with a model of a node that commits writes in rounds."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from durable_streams_cluster.driver.load_shedding import RECOVERY_MS, LoadShedder

CLIENT_TIMEOUT_MS = 2_000


@dataclass
class Result:
    rejected: int = 0
    acknowledged_in_time: int = 0


def run(
    shedder: LoadShedder, arrivals: Callable[[int], int], *, round_ms: Callable[[int], int], writes_per_round: int
) -> Result:
    """Run for a minute. A round commits the oldest writes that were queued when it began."""
    result = Result()
    queue = deque[int]()
    round_end_ms = batch_size = 0
    for now_ms in range(60_000):
        shedder.expire(now_ms)
        for _ in range(arrivals(now_ms)):
            if shedder.queue_limit is not None and len(queue) >= shedder.queue_limit:
                result.rejected += 1
            else:
                queue.append(now_ms)
        if now_ms >= round_end_ms:
            for _ in range(batch_size):
                result.acknowledged_in_time += now_ms - queue.popleft() < CLIENT_TIMEOUT_MS
            if batch_size:
                shedder.on_round(now_ms, batch_size, len(queue))
            batch_size = min(len(queue), writes_per_round)
            round_end_ms = now_ms + round_ms(now_ms)
    return result


@pytest.mark.parametrize("load_factor", [2, 3, 10])
@pytest.mark.parametrize("round_ms", [5, 60, 250])
def test_overload_keeps_most_of_the_capacity(load_factor: int, round_ms: int) -> None:
    result = run(LoadShedder(), lambda _: load_factor, round_ms=lambda _: round_ms, writes_per_round=round_ms)
    assert result.acknowledged_in_time > 0.7 * 60_000


def test_slow_disk_rejects_nothing() -> None:
    assert run(LoadShedder(), lambda _: 1, round_ms=lambda _: 1_500, writes_per_round=10_000).rejected == 0


def test_election_rejects_nothing() -> None:
    def round_ms(now_ms: int) -> int:
        return 4_000 if now_ms == 10_000 else 5

    assert run(LoadShedder(), lambda _: 1, round_ms=round_ms, writes_per_round=100).rejected == 0


def test_burst_that_drains_in_time_rejects_nothing() -> None:
    def arrivals(now_ms: int) -> int:
        return 5_000 if now_ms % 10_000 == 0 else 1

    assert run(LoadShedder(), arrivals, round_ms=lambda _: 10, writes_per_round=100).rejected == 0


def test_limit_ends_after_the_overload() -> None:
    def arrivals(now_ms: int) -> int:
        return 3 if now_ms < 55_000 - RECOVERY_MS else 0

    shedder = LoadShedder()
    assert run(shedder, arrivals, round_ms=lambda _: 10, writes_per_round=10).rejected > 0
    assert shedder.queue_limit is None
