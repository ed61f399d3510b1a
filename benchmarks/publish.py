"""Redraw the README's chart from chat_results.json, and update every figure in the pages that derives from it."""

import hashlib
import json
import math
import re
import string
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from benchmarks.loadgen.tokens import BACKEND_TOKENS_PER_S
from benchmarks.suite.capacity import Capacity, Rounds, find_capacity, select_points
from benchmarks.suite.chart import draw_chart
from benchmarks.suite.token_rows import BACKEND_SYSTEMS, PINNED_SYSTEMS
from tests.support.server_process import ROOT

RESULTS = Path(__file__).with_name("chat_results.json")
CHART = ROOT / "docs" / "assets" / "benchmark.svg"
EXAMPLE_CHATS = 1_000
"""The peak load in the sizing guide's example."""
SHARDING_OVERHEAD = 1.6
"""The sizing guide's factor for a deployment with several shards."""


def _table_row(title: str, systems: Iterable[str], figure: str) -> str:
    cells = [f"{{{system}/{figure}}}" for system in systems]
    return f"| {title} | {' | '.join(cells)} |"


CONCLUSION = (
    "one node sustains {helper/chats} chats, three nodes {helper-cluster/chats} and Redis Streams {redis/chats},",
    "one node needs {helper/cpu_ratio} times its server CPU time per token, and three nodes {helper-cluster/cpu_ratio}",
)
PASSAGES = {
    "README.md": CONCLUSION,
    "docs/benchmarks.md": (
        *CONCLUSION,
        "sustains {pinned/chats} chats alone, and {pinned-cluster/chats} as the leader",
        "Measured on {date} with `make bench-chart`, on {cores} cores with Python {python} and an fsync of {fsync_ms} ",
        _table_row("Chats sustained with a p99 under 150 ms", BACKEND_SYSTEMS, "chats"),
        _table_row("p99 at that load, ms", BACKEND_SYSTEMS, "p99_ms"),
        _table_row("Backend CPU at that load, cores", BACKEND_SYSTEMS, "backend_cores"),
        _table_row("Server CPU at that load, cores", BACKEND_SYSTEMS, "server_cores"),
        _table_row("p99 with {light_chats} chats, ms", BACKEND_SYSTEMS, "light_p99_ms"),
        _table_row("Server CPU time per token with {light_chats} chats, µs", BACKEND_SYSTEMS, "server_us"),
        _table_row("Chats sustained with a p99 under 100 ms", PINNED_SYSTEMS, "chats"),
        _table_row("p99 from append to reader, ms", PINNED_SYSTEMS, "p99_ms"),
        _table_row("Appends delivered per second", PINNED_SYSTEMS, "appends_per_s"),
        _table_row("Leader CPU, cores", PINNED_SYSTEMS, "server_1_cores"),
        "| Follower CPU, cores | | {pinned-cluster/server_2_cores} and {pinned-cluster/server_3_cores} |",
        _table_row("Generator CPU, cores", PINNED_SYSTEMS, "client_cores"),
    ),
    "docs/operations/sizing.md": (
        "| One node | {pinned/chats} | {pinned/planned_chats} |",
        "| Three nodes | {pinned-cluster/chats} | {pinned-cluster/planned_chats} |",
        f"{EXAMPLE_CHATS:,} chats on three nodes need {EXAMPLE_CHATS:,} / {{pinned-cluster/planned_chats}} "
        f"\N{MULTIPLICATION SIGN} {SHARDING_OVERHEAD}, which rounds up to {{example_shards}} shards",
    ),
}
"""The passages of each page that contain figures. A field is a key of the result of ``compute_figures``."""


def compute_figures(results: Mapping[str, Any]) -> dict[str, str]:
    """Return the formatted figures, by field name, for the contents of a ``results.json``."""
    rounds = results["rounds"]
    figures = {name: str(value) for name, value in results["machine"].items()}
    redis = select_points(rounds, "curve", "redis")[0]
    figures["light_chats"] = str(redis.chats)
    for system in BACKEND_SYSTEMS:
        figures |= _format_capacity(system, _require_capacity(rounds, "curve", system))
        light = select_points(rounds, "curve", system)[0]
        cores = light.median("server_cores")
        figures[f"{system}/light_p99_ms"] = f"{light.median('p99_ms'):.0f}"
        figures[f"{system}/server_us"] = f"{1e6 * cores / (light.chats * BACKEND_TOKENS_PER_S):.0f}"
        figures[f"{system}/cpu_ratio"] = f"{cores / redis.median('server_cores'):.1f}"
    planned_chats = {}
    for system in PINNED_SYSTEMS:
        capacity = _require_capacity(rounds, "sizing", system)
        planned_chats[system] = math.ceil(capacity.point.chats / 2)
        figures |= _format_capacity(system, capacity)
        figures[f"{system}/planned_chats"] = str(planned_chats[system])
    figures["example_shards"] = str(math.ceil(EXAMPLE_CHATS * SHARDING_OVERHEAD / planned_chats["pinned-cluster"]))
    return figures


def _require_capacity(rounds: Rounds, series: str, system: str) -> Capacity:
    capacity = find_capacity(rounds, series, system)
    if capacity is None:
        raise ValueError(f"{system} did not sustain the smallest {series} row; measure again on an idle machine")
    return capacity


def _format_capacity(system: str, capacity: Capacity) -> dict[str, str]:
    figures = {}
    for key in capacity.point.trials[0]:
        decimals = 2 if key.endswith("_cores") else 0
        figures[f"{system}/{key}"] = f"{capacity.point.median(key):,.{decimals}f}"
    figures[f"{system}/chats"] = str(capacity)
    return figures


def update_passage(text: str, passage: str, figures: Mapping[str, str]) -> str:
    """Replace the figures in a passage of ``text``, and keep its line breaks.

    Raises:
        ValueError: The text does not contain the passage exactly once.
    """
    pattern = ""
    fields = []
    for literal, field, _, _ in string.Formatter().parse(passage):
        pattern += r"\s+".join(map(re.escape, literal.split(" ")))
        if field:
            pattern += r"(\S*[\w+])"
            fields.append(field)
    matches = list(re.finditer(pattern, text))
    if len(matches) != 1:
        raise ValueError(f"found {len(matches)} passages like {passage!r}; update PASSAGES in benchmarks/publish.py")
    for group in range(len(fields), 0, -1):
        start, end = matches[0].span(group)
        text = text[:start] + figures[fields[group - 1]] + text[end:]
    return text


def render_page(page: str) -> str:
    """Return the text of a page with the figures of the committed results."""
    figures = compute_figures(json.loads(RESULTS.read_text()))
    text = (ROOT / page).read_text()
    for passage in PASSAGES[page]:
        text = update_passage(text, passage, figures)
    return text


def hash_results() -> str:
    """Return the identifier that ties the chart to the results from which it was drawn."""
    return hashlib.sha256(RESULTS.read_bytes()).hexdigest()


def main() -> None:
    for page in PASSAGES:
        (ROOT / page).write_text(render_page(page))
    draw_chart(json.loads(RESULTS.read_text())["rounds"], CHART, hash_results())
    print(f"updated {', '.join(PASSAGES)} and {CHART.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
