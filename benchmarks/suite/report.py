"""Rendering of benchmark results as a Markdown table and as plots."""

import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.suite.cases import Measurement, Row, Verdict

Rounds = Mapping[str, Mapping[str, Sequence[Measurement]]]
"""The measurements of all rounds, by row number and system name."""
TITLES = {
    "ours": "ours",
    "memory": "reference, in memory",
    "files": "reference, file-backed",
    "redis": "Redis, appendfsync always",
    "etcd": "etcd, 3 nodes",
    "nats": "NATS R3, no fsync",
    "to the leader": "ours, to the leader",
    "one worker": "one worker",
    "healthy": "healthy cluster",
}


def medians(rounds: Mapping[str, Sequence[Measurement]]) -> dict[str, Measurement]:
    """Return the median of each value across the rounds, by system name."""
    return {
        name: {
            key: statistics.median(measurement[key] for measurement in measurements if key in measurement)
            for key in measurements[0]
        }
        for name, measurements in rounds.items()
    }


def format_number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.2f}"


def render_markdown(rows: Sequence[Row], results: Rounds, verdicts: Mapping[str, Sequence[Verdict]]) -> str:
    """Render one line per row, with our result, the other systems' results, and the verdict on each target."""
    lines = ["| row | workload | ours | others | target: result |", "|---|---|---|---|---|"]
    for row in rows:
        if row.number not in results:
            continue
        row_medians = medians(results[row.number])
        ours = _format_cell(row, row_medians.get("ours"))
        others = "; ".join(
            f"{TITLES[name]} {format_number(values['rate'])}" for name, values in row_medians.items() if name != "ours"
        )
        targets = "; ".join(_format_verdict(verdict) for verdict in verdicts[row.number]) or "-"
        lines.append(f"| {row.number} | {row.title} | {ours} {row.unit} | {others or '-'} | {targets} |")
    return "\n".join(lines)


def _format_cell(row: Row, ours: Measurement | None) -> str:
    if ours is None:
        return "-"
    details = []
    if "p99_ms" in ours and row.unit != "ms":
        details.append(f"p50 {ours['p50_ms']:.1f} ms, p99 {ours['p99_ms']:.1f} ms")
    if "appends_per_sync" in ours:
        details.append(f"{ours['appends_per_sync']:.1f} per fsync")
    if "growth_mib" in ours:
        details.append(f"+{ours['growth_mib']:.0f} MiB")
    return format_number(ours["rate"]) + (f" ({', '.join(details)})" if details else "")


def _format_verdict(verdict: Verdict) -> str:
    status = "met" if verdict.met else ("missed" if verdict.within_2x else "missed by more than 2x")
    return f"{verdict.target}: {format_number(verdict.actual)}, {status}"


def write_plots(rows: Sequence[Row], results: Rounds, output_dir: Path) -> list[Path]:
    """Write one bar chart per unit and return the paths. Return no paths if matplotlib is not installed."""
    try:
        import matplotlib

        matplotlib.use("Agg")
        from matplotlib import pyplot
    except ImportError:
        return []
    paths = []
    for unit in dict.fromkeys(row.unit for row in rows):
        unit_rows = [row for row in rows if row.unit == unit and row.number in results]
        names = list(dict.fromkeys(name for row in unit_rows for name in results[row.number]))
        if not unit_rows:
            continue
        figure, axes = pyplot.subplots(figsize=(2 + 1.6 * len(unit_rows), 4))
        _draw_bars(axes, unit_rows, names, results)
        axes.set_ylabel(unit)
        figure.tight_layout()
        paths.append(output_dir / f"{unit.replace('/', '-').replace('%', 'percent')}.svg")
        figure.savefig(paths[-1])
        pyplot.close(figure)
    return paths


def _draw_bars(axes: Any, rows: Sequence[Row], names: Sequence[str], results: Rounds) -> None:
    width = 0.8 / len(names)
    for position, name in enumerate(names):
        row_indexes = [index for index, row in enumerate(rows) if name in results[row.number]]
        rates = [medians(results[rows[index].number])[name]["rate"] for index in row_indexes]
        axes.bar([index + position * width for index in row_indexes], rates, width, label=TITLES[name])
    axes.set_xticks([index + 0.4 - width / 2 for index in range(len(rows))])
    axes.set_xticklabels([f"{row.number}\n{row.title[:24]}" for row in rows], fontsize=7)
    axes.legend(fontsize=7)
