"""Tests of the benchmarks' pure logic: target evaluation, row selection and report rendering."""

import pytest

from benchmarks.loadgen.wrk import LoadError
from benchmarks.scale.sustained import percent_per_hour
from benchmarks.suite.cases import Bound, Measurement, Row, Target, Verdict, evaluate, misses_target
from benchmarks.suite.report import medians, render_results, render_targets
from benchmarks.suite.run import Failure, parse_args, run_row

RATE_TARGET = Target(Bound(1.0, "files"), Bound(0.8, "disk"))
AMPLIFICATION_TARGET = Target(Bound(4), is_upper_bound=True, key="write_amplification", title="Amplification")
ROW = Row("large", "Appends", "MB/s", {}, [RATE_TARGET, AMPLIFICATION_TARGET])


@pytest.mark.parametrize(("baseline", "verdict"), [(100.0, Verdict(1.0, True)), (200.0, Verdict(0.5, False))])
def test_bound_with_baseline_applies_to_the_ratio(baseline: float, verdict: Verdict) -> None:
    results = {"ours": {"rate": 100.0}, "files": {"rate": baseline}}
    assert evaluate(ROW, RATE_TARGET, RATE_TARGET.required, results) == verdict


@pytest.mark.parametrize("system", ["ours", "files"])
def test_bound_needs_both_systems(system: str) -> None:
    assert evaluate(ROW, RATE_TARGET, RATE_TARGET.required, {system: {"rate": 1.0}}) is None


@pytest.mark.parametrize(("amplification", "is_missed"), [(4.0, False), (4.1, True)])
def test_upper_bound_is_missed_by_a_larger_value(amplification: float, is_missed: bool) -> None:
    assert misses_target(ROW, {"ours": {"rate": 1.0, "write_amplification": amplification}}) == is_missed


def test_tables_show_medians_and_verdicts() -> None:
    ours = [{"rate": rate, "write_amplification": 3.0} for rate in (1.0, 2000.0, 100.0)]
    results = {"large": medians({"ours": ours, "files": [{"rate": 200.0}]})}
    assert render_targets([ROW], results).replace("\N{MULTIPLICATION SIGN}", "x").splitlines()[2:] == [
        "| Appends | 100 MB/s | ≥ 1 x Reference file-backed (200): 0.50, **missed** | "
        "≥ 0.8 x Synced disk writes: not measured |",
        "| Amplification | 3 | ≤ 4: 3, met | - |",
    ]
    assert render_results([ROW], results).splitlines()[2] == (
        "| large | Appends | This server | 100 MB/s | 3.00 bytes written per byte |"
    )


@pytest.mark.parametrize(
    ("peer", "details"),
    [
        ({"jetstream": {"rate": 200.0}}, ["0.50 x nats-py on JetStream, client CPU 15.00 µs per message", ""]),
        ({}, ["client CPU 15.00 µs per message"]),
    ],
)
def test_results_show_the_ratio_to_a_measured_baseline(peer: dict[str, Measurement], details: list[str]) -> None:
    row = Row("sdk", "Writers", "messages/s", {}, baseline="jetstream")
    table = render_results([row], {"sdk": {"sdk-http": {"rate": 100.0, "client_us": 15.0}, **peer}})
    lines = table.replace("\N{MULTIPLICATION SIGN}", "x").splitlines()[2:]
    assert [line.split("|")[-2].strip() for line in lines] == details


def test_system_that_fails_one_round_has_no_result() -> None:
    remaining = [{"rate": 1.0}]

    def fail_in_second_round() -> Measurement:
        if not remaining:
            raise LoadError("lost a token")
        return remaining.pop()

    row = Row("row", "", "", {"ours": fail_in_second_round, "memory": lambda: {"rate": 2.0}})
    failures: list[Failure] = []
    assert run_row(row, 3, failures) == {"memory": [{"rate": 2.0}] * 3}
    assert failures == [Failure("row", "ours", "lost a token")]


def test_targets_selects_its_groups_once() -> None:
    rows = parse_args(["--rows", "curve", "targets", "large"]).rows
    assert rows == ["throughput", "latency", "large", "small", "curve"]


def test_growth_rate_ignores_outliers() -> None:
    minutes = [float(minute) for minute in range(60)]
    flat = [100.0 + minute % 3 for minute in range(60)]
    assert abs(percent_per_hour(minutes, flat)) < 1
    assert percent_per_hour(minutes, [100 + minute for minute in minutes]) == pytest.approx(60 * 100 / 129.5)
    assert abs(percent_per_hour(minutes, [*flat[:-3], 900.0, 950.0, 1000.0])) < 3
