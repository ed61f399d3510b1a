"""Definitions of benchmark table rows, and the evaluation of their targets."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

Figures = dict[str, float]
"""The values from one trial, by name. ``rate`` is the primary value, to which targets apply."""
Take = Callable[[float], Figures]
"""A function that runs one trial for about the given number of seconds."""


@dataclass(frozen=True, slots=True)
class Row:
    """A row of the benchmark table: a workload, the systems that run it, and its targets."""

    number: str
    """The row's number in the README, with a suffix if several rows share that number."""
    title: str
    unit: str
    takes: Mapping[str, Take]
    """The trial of each system, by name. Targets apply to the system ``ours``."""
    ratios: Mapping[str, float] = field(default_factory=dict)
    """Minimum ratio of our result to another system's, by system name."""
    least: float | None = None
    """Minimum result, where higher is better."""
    most: float | None = None
    """Maximum result, where lower is better."""
    once: bool = False
    """Whether the row is so slow that it runs only in the first round."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The evaluation of one target."""

    target: str
    reached: float
    wanted: float
    met: bool
    at_half: bool
    """Whether the result meets the target or misses it by at most a factor of two."""


def verdicts(row: Row, medians: Mapping[str, Figures]) -> list[Verdict]:
    """Evaluate each of the row's targets for which the necessary systems were measured."""
    if "ours" not in medians:
        return []
    ours = medians["ours"]["rate"]
    found = []
    for name, wanted in row.ratios.items():
        if name in medians and medians[name]["rate"]:
            ratio = ours / medians[name]["rate"]
            found.append(Verdict(f">= {wanted:g} x {name}", ratio, wanted, ratio >= wanted, ratio >= wanted / 2))
    if row.least is not None:
        found.append(
            Verdict(f">= {row.least:,g} {row.unit}", ours, row.least, ours >= row.least, ours >= row.least / 2)
        )
    if row.most is not None:
        found.append(Verdict(f"<= {row.most:,g} {row.unit}", ours, row.most, ours <= row.most, ours <= row.most * 2))
    return found
