"""Parallel execution of many seeds, and their coverage report."""

import gc
import logging
import multiprocessing
import os
from collections import Counter
from collections.abc import Iterable, Iterator

from tests.simulation.world import Result, run

COLLECT_EVERY = 8
"""Number of seeds per garbage collection."""
REQUIRED_COVERAGE = (
    *("kill", "power cut", "power cut all nodes", "terminate", "pause", "wall clock jump"),
    *("partition", "one way partition", "pair partition", "reset connections", "clog link"),
    *("unstable leaders", "figure eight", "contested elections", "voter crash in split vote"),
    *("graceful leadership transfers", "shutdown transfer", "leader change"),
    *("slow disk", "stalled disk", "write stall", "write rejections", "disk error", "unsynced writes lost", "flush"),
    *("message lost", "message duplicated", "message reordered", "log truncation", "log compaction"),
    *("snapshot sent", "snapshot installed", "snapshot interrupted", "stepped down: quorum", "stepped down: disk"),
    *("SDK reply lost", "leased writer died", "paused writer fenced"),
    *("node added", "node removed", "replace node", "node replaced", "new address"),
    *("wiped disk", "corrupt disk", "corruption detected", "store repaired", "cluster upgraded", "node downgraded"),
    *("state stream compacted", "state read restarted", "tombstones dropped", "Yjs document compacted"),
    *("wake claimed", "ack rejected", "worker crashed", "webhook failed", "subscription log compacted"),
    *("request rejected", "unknown outcome", "stream expired", "duplicate proposal", "live read reconnected"),
)
"""Events that must each occur in a minimum share of the seeds, to prove that the simulation exercises them."""
MIN_SHARE, MIN_SHARE_SMALL_SAMPLE = 0.05, 0.01
"""The minimum share for at least 1,000 seeds, and for smaller samples, which vary more."""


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

    def __init__(self) -> None:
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
        return [label for label in REQUIRED_COVERAGE if self.coverage[label] < self.seeds * share]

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
