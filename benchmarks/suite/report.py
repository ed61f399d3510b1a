"""Rendering of benchmark results as a Markdown table and as plots."""

import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.suite.cases import Figures, Row, Verdict

Rounds = Mapping[str, Mapping[str, Sequence[Figures]]]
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


def medians(rounds: Mapping[str, Sequence[Figures]]) -> dict[str, Figures]:
    """Return the median of each value across the rounds, by system name."""
    return {
        name: {key: statistics.median(each[key] for each in takes if key in each) for key in takes[0]}
        for name, takes in rounds.items()
    }


def shown(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.2f}"


def markdown(rows: Sequence[Row], found: Rounds, verdicts: Mapping[str, Sequence[Verdict]]) -> str:
    """Render one line per row, with our result, the other systems' results, and the verdict on each target."""
    lines = ["| row | workload | ours | others | target: result |", "|---|---|---|---|---|"]
    for row in rows:
        if row.number not in found:
            continue
        middle = medians(found[row.number])
        ours = _cell(row, middle.get("ours"))
        others = "; ".join(
            f"{TITLES[name]} {shown(values['rate'])}" for name, values in middle.items() if name != "ours"
        )
        reached = "; ".join(_verdict(verdict) for verdict in verdicts[row.number]) or "-"
        lines.append(f"| {row.number} | {row.title} | {ours} {row.unit} | {others or '-'} | {reached} |")
    return "\n".join(lines)


def _cell(row: Row, ours: Figures | None) -> str:
    if ours is None:
        return "-"
    more = []
    if "p99_ms" in ours and row.unit != "ms":
        more.append(f"p50 {ours['p50_ms']:.1f} ms, p99 {ours['p99_ms']:.1f} ms")
    if "appends_per_sync" in ours:
        more.append(f"{ours['appends_per_sync']:.1f} per fsync")
    if "growth_mib" in ours:
        more.append(f"+{ours['growth_mib']:.0f} MiB")
    return shown(ours["rate"]) + (f" ({', '.join(more)})" if more else "")


def _verdict(verdict: Verdict) -> str:
    mark = "met" if verdict.met else ("missed" if verdict.at_half else "missed by more than 2x")
    return f"{verdict.target}: {shown(verdict.reached)}, {mark}"


def plots(rows: Sequence[Row], found: Rounds, folder: Path) -> list[Path]:
    """Write one bar chart per unit and return the paths. Return no paths if matplotlib is not installed."""
    try:
        import matplotlib

        matplotlib.use("Agg")
        from matplotlib import pyplot
    except ImportError:
        return []
    made = []
    for unit in dict.fromkeys(row.unit for row in rows):
        kept = [row for row in rows if row.unit == unit and row.number in found]
        names = list(dict.fromkeys(name for row in kept for name in found[row.number]))
        if not kept:
            continue
        figure, axes = pyplot.subplots(figsize=(2 + 1.6 * len(kept), 4))
        _bars(axes, kept, names, found)
        axes.set_ylabel(unit)
        figure.tight_layout()
        made.append(folder / f"{unit.replace('/', '-').replace('%', 'percent')}.svg")
        figure.savefig(made[-1])
        pyplot.close(figure)
    return made


def _bars(axes: Any, rows: Sequence[Row], names: Sequence[str], found: Rounds) -> None:
    width = 0.8 / len(names)
    for place, name in enumerate(names):
        at = [number for number, row in enumerate(rows) if name in found[row.number]]
        rates = [medians(found[rows[number].number])[name]["rate"] for number in at]
        axes.bar([number + place * width for number in at], rates, width, label=TITLES[name])
    axes.set_xticks([number + 0.4 - width / 2 for number in range(len(rows))])
    axes.set_xticklabels([f"{row.number}\n{row.title[:24]}" for row in rows], fontsize=7)
    axes.legend(fontsize=7)
