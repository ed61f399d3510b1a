"""The execution of one seed or of many in parallel, and their coverage report."""

import gc
import logging
import multiprocessing
import os
import warnings
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple
from zlib import crc32

from durable_streams_cluster.service.fork_protocol import ForkStep
from tests.simulation.copies import run_random_copy
from tests.simulation.lifetime_workload import count_cancelled_expiries
from tests.simulation.sharding.faults import SHARD_FAULTS
from tests.simulation.sharding.world import ShardedWorld
from tests.simulation.world import MIN_FAULTS, SingleShardWorld, simulated_environment
from tests.support.history.checker import ExpiryTolerance, check
from tests.support.history.records import dump

FIRST_SHARDED_SEED = 1_000_000_000
"""Seeds from this number on run several shards."""
COLLECT_EVERY = 8
"""Number of seeds per garbage collection."""
_PACKING_COVERAGE = (
    "packed by the leader",
    *(f"packed stream {event}" for event in ("trimmed", "forked", "deleted", "recreated")),
    *("offloaded by the leader", "stalled upload", "cut blocks purged", "object deleted", "bucket emptied"),
    *("bucket outage", "bucket request failed", "bucket request timed out", "late upload", "corrupt download"),
)
_LIFETIME_KINDS = ("TTL", "expiry time", "never")
_LIFETIME_COVERAGE = (
    *(f"lifetime changed from {old} to {new}" for old in _LIFETIME_KINDS for new in _LIFETIME_KINDS),
    *("change raced deadline", "Expire cancelled by a change", "changed lifetime ended", "shortened lifetime enforced"),
    *("change rejected by If-Match", "change with unknown outcome", "delayed change rejected"),
)
REQUIRED_COVERAGE = (
    *_PACKING_COVERAGE,
    *_LIFETIME_COVERAGE,
    *("kill", "power cut", "power cut all nodes", "terminate", "pause", "wall clock jump"),
    *("partition", "one way partition", "pair partition", "reset connections", "clog link"),
    *("unstable leaders", "figure eight", "contested elections", "voter crash in split vote"),
    *("graceful leadership transfers", "shutdown transfer", "graceful stop", "leader change"),
    *("slow disk", "stalled disk", "write stall", "write rejections", "disk error", "unsynced writes lost", "flush"),
    *("message lost", "message duplicated", "message reordered", "message late", "log truncation", "log compaction"),
    *("snapshot sent", "snapshot installed", "snapshot interrupted", "stepped down: quorum", "stepped down: storage"),
    *("SDK reply lost", "leased writer died", "paused writer fenced"),
    *("node added", "node removed", "replace node", "node replaced", "new address"),
    *("wiped disk", "corrupt disk", "corruption detected", "store repaired", "cluster upgraded", "node downgraded"),
    *("state stream compacted", "state read restarted", "tombstones dropped", "Yjs document compacted"),
    *("wake claimed", "ack rejected", "worker crashed", "webhook failed", "subscription log compacted"),
    *("rejected: invalid event", "rejected: unknown token", "rejected: missing scope", "access policy reloaded"),
    *("request rejected", "unknown outcome", "stream expired", "duplicate proposal", "live read reconnected"),
)
"""Events that must each occur in a minimum share of the seeds, to prove that the simulation exercises them."""
REQUIRED_SHARDED_COVERAGE = (
    *_PACKING_COVERAGE,
    *_LIFETIME_COVERAGE,
    *SHARD_FAULTS,
    *(f"crash after {step}" for step in ForkStep),
    *("leader change", "snapshot installed", "node removed", "unknown outcome", "live read reconnected"),
    *("fork across shards", "fork of a fork across shards", "stale fork offset rejected"),
    *("graceful stop", "rejected: missing scope"),
    *("session closed", "session closed after restart", "session closed after snapshot", "session evicted"),
    *("streams listed", "request misrouted", "write delayed", "wake claimed", "ack rejected"),
    *("backup completed", "backup restored", "checkpoint discarded"),
    *("backup coordinator crashed", "crash after backup step"),
)
"""The same for sharded seeds."""
COPY_EVERY = 4
"""One in this many seeds ends by starting copies of its data directories."""
MIN_SHARE = 0.05
MIN_SHARE_SMALL_SAMPLE = 0.01
"""The minimum share for at least 1,000 seeds, and for smaller samples, which vary more."""


class Result(NamedTuple):
    """The outcome of one seed."""

    seed: int
    nodes: int
    violations: list[str]
    acked: int
    faults: int
    coverage: Counter[str]
    digest: int
    simulated_s: float
    trace: list[str]


def run(seed: int, *, traces: bool = False) -> Result:
    """Run one seed."""
    with simulated_environment() as loop:
        world = (ShardedWorld if seed >= FIRST_SHARDED_SEED else SingleShardWorld)(seed, loop, traces=traces)
        try:
            # A killed process leaves coroutines that were never started.
            warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
            with count_cancelled_expiries(world.coverage):
                loop.run_until_complete(world.run())
            if seed % COPY_EVERY == 0 and not world.violations:
                loop.run_until_complete(run_random_copy(world))
            if world.cold_workload is not None and not world.violations:
                loop.run_until_complete(world.cold_workload.delete_all())
        except AssertionError as error:
            world.violations.append(f"{type(error).__name__}: {error}")
        world.violations += [f"{type(error).__name__}: {error}" for error in loop.failures]
        if not world.violations:
            world.violations += check(world.history.ops, ExpiryTolerance(early_fraction=world.early_expiry_fraction))
        if not world.violations and (world.acked < world.min_acked or world.fault_count < MIN_FAULTS):
            world.violations.append(
                f"too little progress: {world.acked} acknowledged writes, {world.fault_count} faults"
            )
    digest = crc32(dump(world.history.ops), world.network.digest)
    for label, count in world.network.counts.items():
        world.coverage[f"message {label}"] += count
    return Result(
        seed,
        sum(len(cluster.all_nodes) for cluster in world.clusters),
        world.violations,
        world.acked,
        world.fault_count,
        world.coverage,
        digest,
        loop.now_s,
        world.trace or [],
    )


def prepare() -> None:
    """Disable logging and automatic garbage collection, so that one seed's garbage is not scanned during another."""
    logging.disable(logging.CRITICAL)
    gc.disable()
    gc.collect()
    gc.freeze()


def run_seed(seed: int) -> Result:
    """Run one seed in a process that has called ``prepare``."""
    if seed % COLLECT_EVERY == 0:
        gc.collect()
    return run(seed)


def run_seeds(seeds: Iterable[int], processes: int | None = None) -> Iterator[Result]:
    """Run the seeds in parallel and yield their results in order of completion."""
    with multiprocessing.get_context("forkserver").Pool(processes or os.cpu_count(), prepare) as pool:
        yield from pool.imap_unordered(run_seed, seeds, chunksize=4)


class Summary:
    """Totals and coverage of many seeds."""

    def __init__(self, required_coverage: Sequence[str]) -> None:
        self._required_coverage = required_coverage
        self.seeds = self.acked = self.faults = 0
        self.simulated_s = 0.0
        self.coverage: Counter[str] = Counter()
        """Number of seeds in which each event occurred."""
        self.failures: list[Result] = []

    def add(self, result: Result) -> None:
        self.seeds += 1
        self.acked += result.acked
        self.faults += result.faults
        self.simulated_s += result.simulated_s
        self.coverage.update(label for label, count in result.coverage.items() if count)
        if result.violations:
            self.failures.append(result)

    def missing(self) -> list[str]:
        """Return the expected events that occurred in too few seeds."""
        share = MIN_SHARE if self.seeds >= 1000 else MIN_SHARE_SMALL_SAMPLE
        return [label for label in self._required_coverage if self.coverage[label] < self.seeds * share]

    def table(self) -> str:
        """Format the coverage and the totals as a table."""
        rows = [f"{'seeds':>13}  event"]
        rows += [f"{count / self.seeds:>13.1%}  {label}" for label, count in sorted(self.coverage.items())]
        rows += [f"{'too rare':>13}  {label}" for label in self.missing()]
        rows.append(
            f"{self.seeds} seeds, {self.acked} acknowledged writes, {self.faults} faults, "
            f"{self.simulated_s / 3600:.1f} simulated hours, {len(self.failures)} with violations"
        )
        return "\n".join(rows)
