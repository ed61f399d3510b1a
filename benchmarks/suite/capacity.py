"""The number of chats that a system sustains, derived from the trials of the ``curve`` rows."""

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from benchmarks.suite.cases import Measurement

Rounds = Mapping[str, Mapping[str, Sequence[Measurement]]]
"""The trials of all rounds, by row name and system name. The ``curve`` rows have increasing numbers of chats."""
MAX_P99_MS = 150
"""The limit on the p99 token latency. Tokens first wait up to 50 ms for a flush."""


@dataclass(frozen=True, slots=True)
class Point:
    """The trials of one system at one number of chats."""

    trials: Sequence[Measurement]

    @property
    def chats(self) -> int:
        return int(self.trials[0]["chats"])

    def values(self, key: str) -> list[float]:
        return [trial[key] for trial in self.trials]

    def median(self, key: str) -> float:
        return statistics.median(self.values(key))


@dataclass(frozen=True, slots=True)
class Capacity:
    """The point with the most chats that a system sustains."""

    point: Point
    is_lower_bound: bool
    """Whether the system sustained every point."""

    def __str__(self) -> str:
        return f"{self.point.chats:,}{'+' if self.is_lower_bound else ''}"


def select_rows(rounds: Rounds) -> list[Mapping[str, Sequence[Measurement]]]:
    return [row for name, row in rounds.items() if name.startswith("curve,")]


def select_points(rounds: Rounds, system: str) -> list[Point]:
    """Return a system's points, except those at which a trial failed."""
    return [Point(row[system]) for row in select_rows(rounds) if system in row]


def find_capacity(rounds: Rounds, system: str) -> Capacity | None:
    """Return the last point before a trial fails or the median p99 reaches the limit, or None if there is none."""
    rows = select_rows(rounds)
    sustained: list[Point] = []
    for row in rows:
        if system not in row:
            break
        point = Point(row[system])
        if point.median("p99_ms") >= MAX_P99_MS:
            break
        sustained.append(point)
    if not sustained:
        return None
    return Capacity(sustained[-1], is_lower_bound=len(sustained) == len(rows))
