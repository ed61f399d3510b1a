"""Rendering of benchmark results as Markdown tables and as a plot."""

import statistics
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from benchmarks.suite.cases import Bound, Measurement, Row, Target, evaluate

Results = Mapping[str, Mapping[str, Measurement]]
"""The medians of all rounds, by row name and system name."""
TITLES = {
    "ours": "This server",
    "json": "This server, JSON",
    "producer-headers": "This server, producer headers",
    "long-poll": "This server, long-poll readers",
    "helper": "AI helper, one node",
    "helper-cluster": "AI helper, three nodes",
    "cluster": "This server, three nodes",
    "all-nodes": "This server, writers at all three nodes",
    "gateway": "This server, writers and readers at a gateway",
    "read-gateway": "This server, readers at a gateway",
    "memory": "Reference in memory",
    "files": "Reference file-backed",
    "disk": "Synced disk writes",
    "redis": "Redis Streams",
    "etcd": "etcd",
    "short": "This server, 100 appends",
    "one worker": "One worker",
    "healthy": "Healthy cluster",
}
DETAILS = {
    "p50_ms": "p50 {:,.1f} ms",
    "p99_ms": "p99 {:,.1f} ms",
    "appends_per_s": "{:,.0f} appends/s",
    "server_cores": "servers {:.2f} cores",
    "backend_cores": "backend {:.2f} cores",
    "client_cores": "clients {:.2f} cores",
    "lag_ms": "generator lag {:.2f} ms",
    "retries": "{:,.0f} retries",
    "appends_per_sync": "{:.1f} appends per fsync",
    "write_amplification": "{:.2f} bytes written per byte",
    "peak_mib": "peak {:,.0f} MiB",
    "growth_mib": "{:+,.0f} MiB",
}
"""The format of each secondary value that the table shows unless it is zero."""
COLORS = {"helper": "#1f5fd6", "helper-cluster": "#14286e", "redis": "#c9484d"}
PANELS = {"p99_ms": "p99 token latency, ms", "backend_cores": "Backend CPU, cores", "server_cores": "Server CPU, cores"}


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
    return f"{value:,.0f}" if value >= 100 or value == int(value) else f"{value:.2f}"


def _render_table(header: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (header, ["---"] * len(header), *lines))


def render_targets(rows: Sequence[Row], results: Results) -> str:
    """Render one line per target, with the result and the verdicts on the required bound and the goal."""
    lines = []
    for row in rows:
        measured = results[row.name]
        for target in (target for target in row.targets if target.system in measured):
            unit = "" if target.key else f" {row.unit}"
            result = format_number(measured[target.system][target.key or row.key]) + unit
            verdicts = [_format_verdict(row, target, bound, measured) for bound in (target.required, target.goal)]
            lines.append([target.title or row.title, result, *verdicts])
    return _render_table(["Target", "This server", "Required", "Goal"], lines)


def _format_verdict(row: Row, target: Target, bound: Bound | None, measured: Mapping[str, Measurement]) -> str:
    if bound is None:
        return "-"
    limit = f"{'≤' if target.is_upper_bound else '≥'} {bound.value:,g}"
    if bound.baseline:
        limit += f" \N{MULTIPLICATION SIGN} {TITLES[bound.baseline]}"
    verdict = evaluate(row, target, bound, measured)
    if verdict is None:
        return f"{limit}: not measured"
    if bound.baseline:
        limit += f" ({format_number(measured[bound.baseline][target.key or row.key])})"
    return f"{limit}: {format_number(verdict.actual)}, {'met' if verdict.is_met else '**missed**'}"


def render_results(rows: Sequence[Row], results: Results) -> str:
    """Render one line per row and system."""
    lines = []
    for row in rows:
        for system, values in results[row.name].items():
            details = [text.format(values[key]) for key, text in DETAILS.items() if key != row.key and values.get(key)]
            result = f"{format_number(values[row.key])} {row.unit}"
            lines.append([row.name, row.title, TITLES[system], result, ", ".join(details)])
    return _render_table(["Row", "Workload", "System", "Result", "Details"], lines)


def plot_curve(points: Sequence[Mapping[str, Measurement]], path: Path, caption: str) -> bool:
    """Plot token latency and CPU use against the number of chats. Return False if matplotlib is not installed.

    Each point holds the measurements for one number of chats, by system name.
    """
    try:
        from matplotlib.figure import Figure
    except ImportError:
        return False
    figure = Figure(figsize=(9, 3.8), layout="constrained")
    panels = figure.subplots(ncols=len(PANELS))
    for axes, (key, title) in zip(panels, PANELS.items(), strict=True):
        for system, color in COLORS.items():
            if series := [point[system] for point in points if system in point]:
                chats = [values["chats"] for values in series]
                results = [values[key] for values in series]
                axes.plot(chats, results, "o-", color=color, markersize=3, label=TITLES[system])
        axes.set_title(title, loc="left", fontsize=10, fontweight="bold")
        axes.set_xlabel("Concurrent chats")
        axes.set_xlim(0)
        axes.set_ylim(0)
        axes.grid(color="#e5e7eb")
        axes.spines[["top", "right"]].set_visible(False)
    figure.legend(handles=panels[0].lines, loc="outside upper center", ncols=3, frameon=False, fontsize=9)
    figure.supxlabel(caption, fontsize=9, color="dimgray")
    figure.savefig(path, bbox_inches="tight", pad_inches=0.2, metadata={"Date": None})
    return True
