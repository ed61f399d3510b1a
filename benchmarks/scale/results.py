"""A line of the table: what was measured, and what is wanted of it."""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from benchmarks.suite.cases import Figures, Row


class Line(NamedTuple):
    """One row with its figures, by who took part: ``ours`` is what is judged."""

    row: Row
    found: Mapping[str, Figures]


Lines = Iterator[Line]


def line(number: str, title: str, unit: str, figures: Figures | float, *, most: float | None = None) -> Line:
    """One that stands alone; ``figures`` may be the one that matters."""
    return Line(Row(number, title, unit, {}, most=most), {"ours": _figures(figures)})


def compared(
    number: str, title: str, unit: str, ours: Figures | float, other: str, theirs: Figures | float, least: float
) -> Line:
    """One that is wanted to be ``least`` times as much as the other."""
    return Line(Row(number, title, unit, {}, {other: least}), {"ours": _figures(ours), other: _figures(theirs)})


def _figures(value: Figures | float) -> Figures:
    return value if isinstance(value, dict) else {"rate": value}
