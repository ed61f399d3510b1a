"""Results of the scale tests: table rows with their measurements and targets."""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from benchmarks.suite.cases import Bound, Measurement, Row, Target


class RowResult(NamedTuple):
    """A table row and its measurements by system name. Targets apply to the system ``ours``."""

    row: Row
    measurements: Mapping[str, Measurement]


RowResults = Iterator[RowResult]


def absolute_result(
    number: str, title: str, unit: str, measurement: Measurement | float, *, max_value: float | None = None
) -> RowResult:
    """Return a result with an optional upper limit. A plain number stands for the measurement's ``rate``."""
    targets = [] if max_value is None else [Target(Bound(max_value), is_upper_bound=True)]
    return RowResult(Row(number, title, unit, {}, targets), {"ours": _to_measurement(measurement)})


def relative_result(
    number: str,
    title: str,
    unit: str,
    ours: Measurement | float,
    baseline_name: str,
    baseline: Measurement | float,
    min_ratio: float,
) -> RowResult:
    """Return a result whose target is at least ``min_ratio`` times the value of baseline ``baseline_name``."""
    return RowResult(
        Row(number, title, unit, {}, [Target(Bound(min_ratio, baseline_name))]),
        {"ours": _to_measurement(ours), baseline_name: _to_measurement(baseline)},
    )


def _to_measurement(value: Measurement | float) -> Measurement:
    return value if isinstance(value, dict) else {"rate": value}
