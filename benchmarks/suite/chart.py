"""The chart of token latency and CPU use against the number of chats."""

from pathlib import Path
from typing import Any

from benchmarks.suite.capacity import MAX_P99_MS, Rounds, find_capacity, select_points

STYLES = {
    "helper": ("One node", "#0072b2", "o"),
    "helper-cluster": ("Three nodes", "#009e73", "s"),
    "redis": ("Redis Streams", "#d55e00", "^"),
    "redis-replicated": ("Redis with two replicas", "#cc79a7", "v"),
}
"""The label, color and marker of each system. The colors remain distinct with color blindness."""
PANELS = {"p99_ms": "p99 token latency, ms", "server_cores": "Server CPU, cores", "backend_cores": "Backend CPU, cores"}
MAX_SHOWN_MS = 400
"""The top of the latency axis. An overloaded system reaches seconds, which would flatten the other curves."""


def draw_chart(rounds: Rounds, path: Path, identifier: str) -> None:
    """Draw the median and the range of the rounds of the ``curve`` rows. Store ``identifier`` in the SVG's metadata."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    # The background is opaque, so that the chart is also legible on a dark page.
    figure = Figure(figsize=(9, 3.9), layout="constrained", facecolor="white")
    panels = figure.subplots(ncols=len(PANELS), width_ratios=(1.7, 1, 1))
    for axes, (key, title) in zip(panels, PANELS.items(), strict=True):
        for system in STYLES:
            _draw_system(axes, rounds, system, key)
        axes.set_title(title, loc="left", fontsize=11, fontweight="bold")
        axes.set_xlabel("Concurrent chats")
        axes.set_xlim(0)
        axes.set_ylim(0)
        axes.grid(color="#e5e7eb")
        axes.spines[["top", "right"]].set_visible(False)
    latency = panels[0]
    figure.legend(*latency.get_legend_handles_labels(), loc="outside upper center", ncols=2, frameon=False)
    latency.set_ylim(0, MAX_SHOWN_MS)
    latency.axhline(MAX_P99_MS, color="black", linestyle="--", linewidth=1)
    latency.annotate(f"{MAX_P99_MS} ms limit", (0, MAX_P99_MS), xytext=(4, 4), textcoords="offset points")
    caption = "Lines show the median of the rounds, and bands their range. All processes share one machine."
    figure.supxlabel(caption, fontsize=10, color="#444444")
    with mpl.rc_context({"svg.hashsalt": identifier}):  # The same results then produce the same file.
        figure.savefig(path, bbox_inches="tight", pad_inches=0.2, metadata={"Date": None, "Identifier": identifier})


def _draw_system(axes: Any, rounds: Rounds, system: str, key: str) -> None:
    name, color, marker = STYLES[system]
    points = select_points(rounds, system)
    chats = [point.chats for point in points]
    lowest = [min(point.values(key)) for point in points]
    highest = [max(point.values(key)) for point in points]
    medians = [point.median(key) for point in points]
    label = f"{name}: sustains {find_capacity(rounds, system)} chats"
    axes.fill_between(chats, lowest, highest, color=color, alpha=0.16, linewidth=0)
    axes.plot(chats, medians, color=color, marker=marker, markersize=4, label=label)
