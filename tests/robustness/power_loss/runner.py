"""The power loss runner: it runs rounds on a series of data directories and aggregates the statistics."""

import collections
import dataclasses
import random
import shutil
from collections.abc import Callable
from pathlib import Path

from tests.robustness.power_loss.cut import LossStats
from tests.robustness.power_loss.rounds import JournaledServer, PowerLossTest
from tests.support.server_process import ROOT

MAX_ROUNDS_PER_DIR = 8
"""Maximum number of rounds per data directory. Some bugs affect only new directories, so they are created often."""


@dataclasses.dataclass(slots=True)
class Statistics:
    """Totals over all data directories."""

    rounds: int = 0
    data_dirs: int = 0
    restarts: int = 0
    cuts: int = 0
    probes: int = 0
    suspicious: int = 0
    streams: int = 0
    duplicates: int = 0
    retried: int = 0
    loss: LossStats = dataclasses.field(default_factory=LossStats)
    kills: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    acknowledged: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    unknown: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    violations: list[str] = dataclasses.field(default_factory=list)

    def __str__(self) -> str:
        return "\n".join(
            [
                f"{self.rounds} rounds on {self.data_dirs} data directories: {self.cuts} power cuts, "
                f"{self.probes} other outcomes opened ({self.suspicious} suspicious crash points), "
                f"{self.restarts} starts, "
                f"{self.streams} streams checked",
                f"acknowledged: {sum(self.acknowledged.values())} {dict(self.acknowledged)}",
                f"interrupted, outcome unknown: {dict(self.unknown)}",
                f"retried: {self.duplicates} acknowledged batches (deduplicated), {self.retried} unknown",
                f"killed: {dict(self.kills)}",
                str(self.loss),
                f"violations: {len(self.violations)}",
            ]
        )


def run_power_loss(
    rounds: int, seed: str, folder: Path, *, sources: Path = ROOT, log: Callable[[str], None] = print
) -> Statistics:
    """Run ``rounds`` rounds on a series of data directories, stopping at the first violation."""
    stats = Statistics()
    rng = random.Random(f"lives/{seed}")
    while stats.rounds < rounds and not stats.violations:
        planned = min(rng.randint(1, MAX_ROUNDS_PER_DIR), rounds - stats.rounds)
        run_dir = folder / f"run-{stats.data_dirs}"
        log(f"data directory {stats.data_dirs}")
        test = PowerLossTest(JournaledServer(run_dir, sources), f"{seed}/{stats.data_dirs}")
        report = test.run_all(planned, log)
        stats.data_dirs += 1
        stats.rounds += report.rounds
        stats.restarts += report.restarts
        stats.cuts += test.cuts
        stats.probes += test.probes
        stats.suspicious += test.suspicious
        stats.streams += report.streams
        stats.duplicates += report.duplicates
        stats.retried += report.retried
        stats.loss.add(test.loss)
        stats.kills.update(test.kills)
        stats.acknowledged.update(report.acknowledged)
        stats.unknown.update(report.unknown)
        stats.violations += report.violations
        if not stats.violations:
            shutil.rmtree(run_dir)
    return stats
