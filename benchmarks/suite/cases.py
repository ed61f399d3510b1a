"""Definitions of benchmark table rows, and the evaluation of their targets."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

Measurement = dict[str, float]
"""The values from one trial, by key."""
Trial = Callable[[], Measurement]
"""A function that measures one system once."""


@dataclass(frozen=True, slots=True)
class Bound:
    """A limit on a result: a multiple of the result of the system ``baseline``, or else an absolute value."""

    value: float
    baseline: str | None = None


@dataclass(frozen=True, slots=True)
class Target:
    """A required bound on one system's result, and optionally a more ambitious goal."""

    required: Bound
    goal: Bound | None = None
    is_upper_bound: bool = False
    system: str = "ours"
    key: str | None = None
    """The measured value to which the bounds apply. The default is the row's."""
    title: str | None = None
    """The default is the row's title."""


@dataclass(frozen=True, slots=True)
class Row:
    """A workload, the systems that run it, and its targets."""

    name: str
    title: str
    unit: str
    trials: Mapping[str, Trial]
    """The trial of each system, by name."""
    targets: Sequence[Target] = ()
    key: str = "rate"
    """The key of the main result, which is measured in ``unit``."""
    rounds: int = 3
    baseline: str | None = None
    """The system to which the table of results relates every other system's main result."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The comparison of a result with a bound. ``actual`` is a ratio if the bound has a baseline."""

    actual: float
    is_met: bool


def evaluate(row: Row, target: Target, bound: Bound, medians: Mapping[str, Measurement]) -> Verdict | None:
    """Evaluate one bound of a target. Return None if the system was not measured, or the baseline has no result."""
    key = target.key or row.key
    baseline = medians.get(bound.baseline, {}).get(key) if bound.baseline else 1.0
    if target.system not in medians or not baseline:
        return None
    actual = medians[target.system][key] / baseline
    return Verdict(actual, actual <= bound.value if target.is_upper_bound else actual >= bound.value)


def misses_target(row: Row, medians: Mapping[str, Measurement]) -> bool:
    """Return whether a result violates a required bound."""
    verdicts = (evaluate(row, target, target.required, medians) for target in row.targets)
    return any(verdict is not None and not verdict.is_met for verdict in verdicts)
