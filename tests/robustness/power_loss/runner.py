"""The power loss runner: it runs rounds on a series of data directories and aggregates the statistics."""

import collections
import dataclasses
import random
import shutil
from collections.abc import Callable
from pathlib import Path

from tests.robustness.power_loss.cut import Loss
from tests.robustness.power_loss.rounds import PowerRounds, PowerServer
from tests.support.server_process import ROOT

LONGEST_LIFE = 8
"""Maximum number of rounds per data directory. Some bugs affect only new directories, so they are created often."""


@dataclasses.dataclass(slots=True)
class Figures:
    """Totals over all data directories."""

    rounds: int = 0
    lives: int = 0
    restarts: int = 0
    cuts: int = 0
    probes: int = 0
    suspicious: int = 0
    streams: int = 0
    duplicates: int = 0
    sent_again: int = 0
    loss: Loss = dataclasses.field(default_factory=Loss)
    kills: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    acknowledged: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    unknown: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    wrong: list[str] = dataclasses.field(default_factory=list)

    def __str__(self) -> str:
        return "\n".join(
            [
                f"{self.rounds} rounds on {self.lives} data directories: {self.cuts} power cuts, {self.probes} other "
                f"outcomes opened ({self.suspicious} suspicious crash points), {self.restarts} starts, "
                f"{self.streams} streams checked",
                f"acknowledged: {sum(self.acknowledged.values())} {dict(self.acknowledged)}",
                f"interrupted, outcome unknown: {dict(self.unknown)}",
                f"retried: {self.duplicates} acknowledged batches (deduplicated), {self.sent_again} unknown",
                f"killed: {dict(self.kills)}",
                str(self.loss),
                f"violations: {len(self.wrong)}",
            ]
        )


def attack(
    rounds: int, seed: str, folder: Path, *, sources: Path = ROOT, say: Callable[[str], None] = print
) -> Figures:
    """Run ``rounds`` rounds on a series of data directories, stopping at the first violation."""
    figures, chance = Figures(), random.Random(f"lives/{seed}")
    while figures.rounds < rounds and not figures.wrong:
        planned = min(chance.randint(1, LONGEST_LIFE), rounds - figures.rounds)
        place = folder / f"run-{figures.lives}"
        say(f"data directory {figures.lives}")
        life = PowerRounds(PowerServer(place, sources), f"{seed}/{figures.lives}")
        report = life.run_all(planned, say)
        figures.lives += 1
        figures.rounds += report.rounds
        figures.restarts += report.restarts
        figures.cuts += life.cuts
        figures.probes += life.probes
        figures.suspicious += life.suspicious
        figures.streams += report.streams
        figures.duplicates += report.duplicates
        figures.sent_again += report.sent_again
        figures.loss.add(life.loss)
        figures.kills.update(life.kills)
        figures.acknowledged.update(report.acknowledged)
        figures.unknown.update(report.unknown)
        figures.wrong += report.wrong
        if not figures.wrong:
            shutil.rmtree(place)
    return figures
