"""Redraw the README's chart, and update every figure in the pages that derives from the committed results."""

import hashlib
import json
import math
import re
import string
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from benchmarks.loadgen.tokens import BACKEND_TOKENS_PER_S
from benchmarks.suite.capacity import Capacity, Point, Rounds, find_capacity, select_points
from benchmarks.suite.chart import draw_chart
from benchmarks.suite.token_rows import APPENDS_PER_CHAT_S, BACKEND_SYSTEMS, SIZING_SYSTEMS
from tests.support.server_process import ROOT

RESULTS = Path(__file__).with_name("chat_results.json")
SIZING_RESULTS = Path(__file__).with_name("sizing_results.json")
CHART = ROOT / "docs" / "assets" / "benchmark.svg"
EXAMPLE_CHATS = (1_000, 10_000)
"""The peak loads in the sizing guide's examples."""
PLANNED_CORES = 0.5
"""The planned load of a process, as a share of what one core can handle."""
SHARDING_OVERHEAD = 1.6
"""The sizing guide's factor for a deployment with several shards."""
LONG_FLUSH_INTERVAL_S = 0.2
"""The flush interval with which the sizing guide trades latency for fewer shards."""
SIZING_COLUMNS = ("light/helper-gateway", *(f"heavy/{system}" for system in SIZING_SYSTEMS["heavy"]))


def _table_row(title: str, systems: Iterable[str], figure: str) -> str:
    cells = [f"{{{system}/{figure}}}" for system in systems]
    return f"| {title} | {' | '.join(cells)} |"


def _example_row(title: str, figure: str) -> str:
    return _table_row(title, map(str, EXAMPLE_CHATS), figure)


CONCLUSION = (
    "one node sustains {helper/chats} chats, three nodes {helper-cluster/chats} and Redis Streams {redis/chats},",
    "one node needs {helper/cpu_ratio} times its server CPU time per token, and three nodes {helper-cluster/cpu_ratio}",
)
PASSAGES = {
    "README.md": CONCLUSION,
    "docs/benchmarks.md": (
        *CONCLUSION,
        "the leader of three nodes needs {leader/cost_us} µs of CPU time",
        "Measured on {date} with `make bench-chart`, on {cores} cores with Python {python} and an fsync of {fsync_ms} ",
        _table_row("Chats sustained with a p99 under 150 ms", BACKEND_SYSTEMS, "chats"),
        _table_row("p99 at that load, ms", BACKEND_SYSTEMS, "p99_ms"),
        _table_row("Backend CPU at that load, cores", BACKEND_SYSTEMS, "backend_cores"),
        _table_row("Server CPU at that load, cores", BACKEND_SYSTEMS, "server_cores"),
        _table_row("p99 with {light_chats} chats, ms", BACKEND_SYSTEMS, "light_p99_ms"),
        _table_row("Server CPU time per token with {light_chats} chats, µs", BACKEND_SYSTEMS, "server_us"),
        "Measured on {sizing/date} with `make bench-sizing`, on {sizing/cores} cores with Python {sizing/python}. ",
        _table_row("Chats", SIZING_COLUMNS, "chats"),
        _table_row("Leader, µs", SIZING_COLUMNS, "leader_us"),
        _table_row("Leader, range of the rounds", SIZING_COLUMNS, "leader_range"),
        _table_row("First follower, µs", SIZING_COLUMNS, "first_follower_us"),
        _table_row("Second follower, µs", SIZING_COLUMNS, "second_follower_us"),
        _table_row("Gateway, µs", SIZING_COLUMNS[:2], "gateway_us"),
        _table_row("Backend, µs", SIZING_COLUMNS[:4], "backend_us"),
        _table_row("Appends delivered per second", SIZING_COLUMNS, "appends_per_s"),
        _table_row("p99 token latency, ms", SIZING_COLUMNS, "p99_ms"),
    ),
    "docs/operations/sizing.md": (
        "| Shard leader | {leader/cost_us} µs | {leader/planned_chats} chats |",
        "| Gateway worker | {gateway/cost_us} µs | {gateway/planned_chats} chats |",
        "| Python backend, 100 tokens per second | {backend/cost_us} µs | {backend/planned_chats} chats |",
        f"multiply the shards and gateway workers by {SHARDING_OVERHEAD} ",
        "and {follower/relative_cost} for each shard that it follows",
        _example_row("Shards", "shards"),
        _example_row("Cores on each of three nodes", "node_cores"),
        _example_row("Gateway workers", "gateways"),
        _example_row("Backend processes", "backends"),
        _example_row("Total cores", "cores"),
        _example_row(f"Shards with `flush_interval_s={LONG_FLUSH_INTERVAL_S}`", "long_interval_shards"),
    ),
}
"""The passages of each page that contain figures. A field is a key of the result of ``load_figures``."""


def load_figures() -> dict[str, str]:
    """Return the formatted figures of the committed results, by field name."""
    return _curve_figures(json.loads(RESULTS.read_text())) | _sizing_figures(json.loads(SIZING_RESULTS.read_text()))


def _curve_figures(results: Mapping[str, Any]) -> dict[str, str]:
    rounds = results["rounds"]
    figures = {name: str(value) for name, value in results["machine"].items()}
    redis = select_points(rounds, "redis")[0]
    figures["light_chats"] = str(redis.chats)
    for system in BACKEND_SYSTEMS:
        figures |= _format_capacity(system, _require_capacity(rounds, system))
        light = select_points(rounds, system)[0]
        cores = light.median("server_cores")
        figures[f"{system}/light_p99_ms"] = f"{light.median('p99_ms'):.0f}"
        figures[f"{system}/server_us"] = f"{1e6 * cores / (light.chats * BACKEND_TOKENS_PER_S):.0f}"
        figures[f"{system}/cpu_ratio"] = f"{cores / redis.median('server_cores'):.1f}"
    return figures


def _sizing_figures(results: Mapping[str, Any]) -> dict[str, str]:
    figures = {f"sizing/{name}": str(value) for name, value in results["machine"].items()}
    points = {}
    for load, systems in SIZING_SYSTEMS.items():
        for system in systems:
            points[f"{load}/{system}"] = Point(results["rounds"][f"sizing, {load}"][system])
    for column, point in points.items():
        figures |= _format_medians(column, point)
        leader_us = point.values("leader_us")
        figures[f"{column}/leader_range"] = f"{min(leader_us):.0f}\N{EN DASH}{max(leader_us):.0f}"
    heavy = points["heavy/helper-gateway"]
    costs_us = {
        "leader": heavy.median("leader_us"),
        "follower": heavy.median("second_follower_us"),
        "gateway": heavy.median("gateway_us"),
        "backend": points["light/helper-gateway"].median("backend_us"),  # Only this load has a realistic token rate.
    }
    for role, cost_us in costs_us.items():
        figures[f"{role}/cost_us"] = f"{cost_us:.0f}"
        figures[f"{role}/planned_chats"] = f"{_plan_chats(cost_us):,}"
    figures["follower/relative_cost"] = f"{_relative_follower_cost(costs_us):.1f}"
    for chats in EXAMPLE_CHATS:
        for name, count in plan_deployment(chats, costs_us).items():
            figures[f"{chats}/{name}"] = f"{count:,}"
        equivalent_chats = round(chats / LONG_FLUSH_INTERVAL_S / APPENDS_PER_CHAT_S)
        figures[f"{chats}/long_interval_shards"] = str(plan_deployment(equivalent_chats, costs_us)["shards"])
    return figures


def _plan_chats(cost_us: float) -> int:
    """Return the planned load of a process that needs ``cost_us`` per append, rounded to ten chats."""
    return round(round(1e6 * PLANNED_CORES / (cost_us * APPENDS_PER_CHAT_S)), -1)


def _relative_follower_cost(costs_us: Mapping[str, float]) -> float:
    return round(costs_us["follower"] / costs_us["leader"], 1)


def plan_deployment(chats: int, costs_us: Mapping[str, float]) -> dict[str, int]:
    """Return the processes and cores for a peak load, by the rules of the sizing guide.

    ``costs_us`` is the CPU time per append of a ``leader``, a ``follower``, a ``gateway`` and a ``backend``.
    """
    chats_per_shard = _plan_chats(costs_us["leader"])
    overhead = SHARDING_OVERHEAD if chats > chats_per_shard else 1
    shards = math.ceil(chats * overhead / chats_per_shard)
    gateways = math.ceil(chats * overhead / _plan_chats(costs_us["gateway"]))
    backends = math.ceil(chats / _plan_chats(costs_us["backend"]))
    led_shards = math.ceil(shards / 2)  # While one of the three nodes is down.
    node_cores = math.ceil(led_shards + (shards - led_shards) * _relative_follower_cost(costs_us))
    cores = 3 * node_cores + gateways + backends
    return {"shards": shards, "node_cores": node_cores, "gateways": gateways, "backends": backends, "cores": cores}


def _require_capacity(rounds: Rounds, system: str) -> Capacity:
    capacity = find_capacity(rounds, system)
    if capacity is None:
        raise ValueError(f"{system} did not sustain the smallest curve row; measure again on an idle machine")
    return capacity


def _format_capacity(system: str, capacity: Capacity) -> dict[str, str]:
    return _format_medians(system, capacity.point) | {f"{system}/chats": str(capacity)}


def _format_medians(prefix: str, point: Point) -> dict[str, str]:
    figures = {}
    for key in point.trials[0]:
        decimals = 2 if key.endswith("_cores") else 0
        figures[f"{prefix}/{key}"] = f"{point.median(key):,.{decimals}f}"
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
    figures = load_figures()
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
