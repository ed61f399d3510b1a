"""Results of the scale tests: table rows with their measurements and targets."""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from benchmarks.suite.cases import Figures, Row


class Line(NamedTuple):
    """A table row and its measurements by system name. Targets apply to the system ``ours``."""

    row: Row
    found: Mapping[str, Figures]


Lines = Iterator[Line]


def line(number: str, title: str, unit: str, figures: Figures | float, *, most: float | None = None) -> Line:
    """Return a result with an optional upper limit. A plain number stands for the measurement's ``rate``."""
    return Line(Row(number, title, unit, {}, most=most), {"ours": _figures(figures)})


def compared(
    number: str, title: str, unit: str, ours: Figures | float, other: str, theirs: Figures | float, least: float
) -> Line:
    """Return a result whose target is at least ``least`` times the value of the baseline named ``other``."""
    return Line(Row(number, title, unit, {}, {other: least}), {"ours": _figures(ours), other: _figures(theirs)})


def _figures(value: Figures | float) -> Figures:
    return value if isinstance(value, dict) else {"rate": value}
