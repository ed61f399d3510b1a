"""The load shedder, with a model of a node that commits writes in rounds."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

import pytest

from durable_streams_cluster.api.load_shedding import RECOVERY_MS, LoadShedder
from durable_streams_cluster.common.errors import Overloaded
from tests.support.virtual_time_node import append

CLIENT_TIMEOUT_MS = 2_000
DURATION_MS = 60_000
WRITE_BYTES = 1_000
MAX_QUEUED_WRITES = 20_000
COMMAND = append("s")


@dataclass
class Result:
    """The fate of the writes. At full capacity, the model commits one write per millisecond."""

    rejected: int = 0
    acknowledged_in_time: int = 0


def run(
    arrivals_per_ms: Callable[[int], float],
    *,
    latency_ms: Callable[[int], int] = lambda _: 2,
    max_round_writes: int = MAX_QUEUED_WRITES,
    shedder: LoadShedder | None = None,
) -> Result:
    """Run the model. A round commits the writes that were queued when it began, and takes 1 ms more for each."""
    shedder = shedder or LoadShedder()
    rng = Random(1)
    result = Result()
    queue = deque[int]()
    round_end_ms = round_writes = 0
    for now_ms in range(DURATION_MS):
        shedder.expire(now_ms, len(queue) * WRITE_BYTES)
        for _ in range(int(arrivals_per_ms(now_ms) + rng.random())):
            try:
                shedder.check(COMMAND, len(queue), len(queue) * WRITE_BYTES)
            except Overloaded:
                result.rejected += 1
            else:
                if len(queue) < MAX_QUEUED_WRITES:
                    queue.append(now_ms)
        if now_ms < round_end_ms:
            continue
        for _ in range(round_writes):
            result.acknowledged_in_time += now_ms - queue.popleft() < CLIENT_TIMEOUT_MS
        if round_writes:
            shedder.on_completed(now_ms, round_writes, round_writes * WRITE_BYTES, len(queue), len(queue) * WRITE_BYTES)
        round_writes = min(len(queue), max_round_writes)
        if round_writes:
            round_end_ms = now_ms + latency_ms(now_ms) + round_writes
    return result


def stall(start_ms: int, end_ms: int, usual_ms: int = 2) -> Callable[[int], int]:
    """Return the latency of rounds around an election."""
    return lambda now_ms: usual_ms + (end_ms - now_ms if start_ms <= now_ms < end_ms else 0)


@pytest.mark.slow
@pytest.mark.parametrize("load_factor", [1.2, 3, 6])
@pytest.mark.parametrize("latency_ms", [2, 50])
@pytest.mark.parametrize("max_round_writes", [500, MAX_QUEUED_WRITES])
def test_overload_keeps_most_of_the_capacity(load_factor: float, latency_ms: int, max_round_writes: int) -> None:
    def arrivals(now_ms: int) -> float:
        return 0.1 if now_ms < 1_000 else load_factor

    result = run(arrivals, latency_ms=lambda _: latency_ms, max_round_writes=max_round_writes)
    assert result.acknowledged_in_time > 0.7 * DURATION_MS


def test_overload_that_starts_with_a_full_queue_is_detected() -> None:
    result = run(lambda now_ms: 2 * MAX_QUEUED_WRITES if now_ms == 0 else 3, max_round_writes=500)
    assert result.rejected > 0


def test_shedding_continues_after_an_election_under_overload() -> None:
    assert run(lambda _: 3, latency_ms=stall(20_000, 23_000)).acknowledged_in_time > 0.7 * DURATION_MS


@pytest.mark.parametrize("load_factor", [0.01, 0.5, 0.9])
@pytest.mark.parametrize("election_ms", [1_000, 4_000])
@pytest.mark.parametrize("latency_ms", [2, 20])
@pytest.mark.parametrize("max_round_writes", [500, MAX_QUEUED_WRITES])
def test_election_rejects_nothing(load_factor: float, election_ms: int, latency_ms: int, max_round_writes: int) -> None:
    latency = stall(10_000, 10_000 + election_ms, latency_ms)
    assert run(lambda _: load_factor, latency_ms=latency, max_round_writes=max_round_writes).rejected == 0


def test_election_during_a_burst_rejects_nothing() -> None:
    def arrivals(now_ms: int) -> float:
        return 200 if now_ms == 9_990 else 0.3

    assert run(arrivals, latency_ms=stall(9_990, 11_200, usual_ms=20)).rejected == 0


@pytest.mark.parametrize("load_factor", [0.005, 0.3])
def test_disk_with_a_high_latency_rejects_nothing(load_factor: float) -> None:
    assert run(lambda _: load_factor, latency_ms=lambda now_ms: 2 if now_ms < 5_000 else 1_500).rejected == 0


def test_few_writers_on_a_host_with_erratic_pauses_are_not_rejected(seed: int) -> None:
    rng = Random(seed)
    assert run(lambda _: 0.03, latency_ms=lambda _: rng.choice([50, 150, 400, 1_000, 2_500])).rejected == 0


def test_limit_ends_if_a_shorter_queue_does_not_lower_the_delay() -> None:
    def arrivals(now_ms: int) -> float:
        return 3 if now_ms < 5_000 else 0.3

    shedder = LoadShedder()
    run(arrivals, latency_ms=lambda now_ms: 2 if now_ms < 5_000 else 1_500, shedder=shedder)
    assert shedder.limit_bytes is None


@pytest.mark.parametrize("max_round_writes", [100, MAX_QUEUED_WRITES])
def test_burst_that_drains_rejects_nothing(max_round_writes: int) -> None:
    result = run(lambda now_ms: 2_000 if now_ms % 10_000 == 5_000 else 0.2, max_round_writes=max_round_writes)
    assert result.rejected == 0


def test_limit_ends_after_the_overload() -> None:
    shedder = LoadShedder()
    assert run(lambda now_ms: 3 if now_ms < DURATION_MS - 2 * RECOVERY_MS else 0, shedder=shedder).rejected > 0
    assert shedder.limit_bytes is None
