"""Tests of the simulator itself: determinism, bug detection, and the simulated disk and event loop."""

import asyncio
import gc
import logging
import os
import subprocess
import sys
from random import Random

import pytest

from durable_streams_cluster.raft import leader
from durable_streams_cluster.replica.read_barrier import ReadBarrierQueue
from durable_streams_cluster.replica.sessions import Sessions
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch, WriteStalled
from tests.simulation import runner
from tests.simulation.disk import NodeDisk, SimDisk
from tests.simulation.loop import VirtualLoop, context_of
from tests.simulation.runner import FIRST_SHARDED_SEED, run
from tests.simulation.sdk_workload import SdkWorkload
from tests.simulation.world import MIN_FAULTS, SingleShardWorld, simulated_environment
from tests.support.kv import has_key


@pytest.mark.slow
@pytest.mark.parametrize("number", [11, 121, FIRST_SHARDED_SEED + 200])
def test_seed_passes_identically_in_two_processes(number: int) -> None:
    """The run must not depend on the iteration order of sets. Seed 121 has a bucket, and the last changes lifetimes."""
    outputs = [
        subprocess.run(
            [sys.executable, "-m", "tests.simulation", "--seed", str(number)],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=False,
        ).stdout
        for hash_seed in ("1", "2")
    ]
    assert "digest" in outputs[0]
    assert outputs[0].endswith("no violations\n"), f"python -m tests.simulation --seed {number}"
    assert outputs[0] == outputs[1]


@pytest.mark.nightly(part="simulation")
@pytest.mark.parametrize("number", [3, 4, 5, 28566074, 45736155, 63616152])
def test_seed_has_no_violations(number: int) -> None:
    """The setup of the last three seeds finishes only after it suspends message loss or restores election jitter."""
    result = run(number)
    assert result.violations == [], f"python -m tests.simulation --seed {number}"
    assert result.acked >= SingleShardWorld.min_acked
    assert result.faults >= MIN_FAULTS


@pytest.mark.nightly(part="simulation")
def test_slowest_world_reaches_minimum_writes() -> None:
    """This seed replicates one entry at a time over the slowest links. It needs more than ``PHASE_TIMEOUT_S``."""
    with simulated_environment() as loop:
        world = SingleShardWorld(7352, loop)
        assert world.slow_replication, "this seed's configuration changed; find another slow one"
        assert world.network.conditions.jitter_s == 0.06
    assert run(7352).violations == []


@pytest.mark.nightly(part="simulation")
def test_world_with_one_acknowledged_write_per_second_reaches_minimum_writes() -> None:
    """This seed replicates one entry at a time, and acknowledges 1.2 writes per second."""
    assert run(46555241).violations == []


@pytest.mark.nightly(part="simulation")
def test_client_with_timeout_below_commit_latency_finishes() -> None:
    """In this seed, commits take about 5 seconds, and the SDK workload abandons each attempt after 1 second."""
    assert run(51809106).violations == []


@pytest.mark.slow
def test_run_does_not_leak_world(caplog: pytest.LogCaptureFixture) -> None:
    """A world takes about 8 MB, and one process runs thousands of seeds."""
    caplog.set_level(logging.CRITICAL + 1)  # pytest keeps log records, whose tracebacks would reference the world.
    run(60)
    for _ in range(2):  # A coroutine's cleanup code can keep it alive for one more collection.
        gc.collect()
    assert not [obj for obj in gc.get_objects() if type(obj) is SingleShardWorld and obj.seed == 60]


# -------------------------------------------------------------------------------------------------------- bug detection


def finds_violation() -> bool:
    return any(run(seed).violations for seed in range(12))


@pytest.mark.slow
def test_detects_proposal_applied_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Sessions, "is_new", lambda self, origin, number: True)
    assert finds_violation()


@pytest.mark.slow
def test_detects_read_that_skips_barrier(monkeypatch: pytest.MonkeyPatch) -> None:
    def visible(self: ReadBarrierQueue, index: int) -> list[object]:
        reached = self._awaiting_apply
        self._awaiting_apply = []
        return [barrier.token for _, barriers in reached for barrier in barriers]

    monkeypatch.setattr(ReadBarrierQueue, "take_ready", visible)
    assert finds_violation()


@pytest.mark.nightly(part="simulation")
def test_reports_hung_client_as_only_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    """This seed has slow replication, so its clients get extra time to finish."""

    async def hang(self: SdkWorkload) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(SdkWorkload, "run", hang)
    assert run(7352).violations == ["client w203 (SdkWorkload) did not finish"]


@pytest.mark.slow
def test_detects_commit_without_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader.quorum, "committed_index", lambda match, voters: max(match.values()))
    assert finds_violation()


# ------------------------------------------------------------------------------------------------- simulated components


def batch(number: int) -> WriteBatch:
    result = WriteBatch()
    result.put(ColumnFamily.DATA, b"%d" % number, b"x")
    return result


def test_power_cut_drops_suffix_of_unsynced_writes() -> None:
    survivor_counts = set()
    for seed in range(40):
        disk = NodeDisk(Random(seed), lambda number, batch: None)
        kv = disk.open()
        for number in range(6):
            kv.write(batch(number))
        disk.durable = 3
        lost = disk.cut_power()
        reopened = disk.open()
        survivors = [number for number in range(6) if has_key(reopened, ColumnFamily.DATA, b"%d" % number)]
        assert survivors == list(range(6 - lost)), "the surviving writes must be a prefix"
        survivor_counts.add(len(survivors))
        with pytest.raises(AssertionError):
            kv.write(batch(7))
    assert min(survivor_counts) == 3, "synced writes must survive"
    assert max(survivor_counts) == 6


def test_sync_covers_only_earlier_writes() -> None:
    loop = VirtualLoop()

    async def main() -> None:
        disk = NodeDisk(Random(1), lambda number, batch: None)
        kv = disk.open()
        syncs = SimDisk(kv, loop)
        done: list[BaseException | None] = []
        kv.write(batch(1))
        syncs.sync(done.append)
        kv.write(batch(2))
        await asyncio.sleep(1)
        assert (disk.durable, done) == (1, [None])
        disk.stalled = 1
        syncs.sync(done.append)
        await asyncio.sleep(1)
        assert (disk.durable, len(done)) == (1, 1)
        disk.stalled = 0
        await asyncio.sleep(1)
        assert (disk.durable, len(done)) == (2, 2)
        disk.rejects_writes = True
        with pytest.raises(WriteStalled):
            kv.write(batch(3))

    loop.run_until_complete(main())
    loop.close()


class FakeProcess:
    def __init__(self, rate: float = 1.0) -> None:
        self.ended = self.paused = False
        self.rate = rate
        self.deferred: list[asyncio.Handle] = []


def test_timers_respect_clock_rate_pause_and_kill() -> None:
    loop = VirtualLoop()
    fired: list[tuple[str, float]] = []

    async def main() -> None:
        fast = FakeProcess(2.0)
        paused = FakeProcess()
        ended = FakeProcess()
        for name, process in (("fast", fast), ("paused", paused), ("ended", ended)):
            context = context_of(process)
            loop.call_soon(
                lambda name=name: loop.call_later(1, lambda: fired.append((name, loop.now_s))), context=context
            )
        await asyncio.sleep(0.1)
        paused.paused = ended.ended = True
        await asyncio.sleep(2)
        loop.resume(paused)
        await asyncio.sleep(1)

    loop.run_until_complete(main())
    loop.close()
    assert [(name, round(at, 3)) for name, at in fired] == [("fast", 0.5), ("paused", 2.1)]


def test_loop_detects_deadlock() -> None:
    loop = VirtualLoop()
    with pytest.raises(AssertionError, match="deadlock"):
        loop.run_until_complete(loop.create_future())
    loop.close()


@pytest.mark.slow
def test_summary_reports_missing_coverage() -> None:
    summary = runner.Summary(runner.REQUIRED_COVERAGE)
    result = run(3)
    for seed in range(100):
        summary.add(result._replace(seed=seed))
    assert set(summary.missing()) == {label for label in runner.REQUIRED_COVERAGE if not result.coverage[label]}
    assert "100 seeds" in summary.table()
