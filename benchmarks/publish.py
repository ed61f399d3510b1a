"""Redraw the benchmark chart, and update every figure in the pages that derives from the committed results."""

import hashlib
import json
import re
import string
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from benchmarks.loadgen.tokens import BACKEND_TOKENS_PER_S
from benchmarks.suite.capacity import Capacity, Point, Rounds, find_capacity, select_points
from benchmarks.suite.chart import draw_chart
from benchmarks.suite.token_rows import BACKEND_SYSTEMS, SIZING_LOADS, SIZING_SYSTEMS, name_sizing_row
from tests.support.server_process import ROOT

RESULTS = Path(__file__).with_name("chat_results.json")
SIZING_RESULTS = Path(__file__).with_name("sizing_results.json")
CHART = ROOT / "docs" / "assets" / "benchmark.svg"
LANGUAGES = {"python": "Python", "typescript": "TypeScript"}
SIZING_COLUMNS = (
    "p50_ms",
    "p99_ms",
    "p99_range",
    "appends_per_chat_s",
    "commit_ms",
    "delivery_ms",
    "backend_cores",
    "leader_cores",
    "follower_cores",
    "gateway_cores",
)


def _table_row(title: str, systems: Iterable[str], figure: str) -> str:
    cells = [f"{{{system}/{figure}}}" for system in systems]
    return f"| {title} | {' | '.join(cells)} |"


def _sizing_rows() -> Iterator[str]:
    for system in SIZING_SYSTEMS:
        for chats, tokens_per_s in SIZING_LOADS:
            cells = [f"{{{system}/{chats}/{tokens_per_s}/{column}}}" for column in SIZING_COLUMNS]
            yield f"| {LANGUAGES[system]} | {chats:,} | {tokens_per_s} | {' | '.join(cells)} |"


def _peer_rows(title: str, figure: str, ratio: str) -> str:
    """Return the rows of the first table that compare one node and three nodes with Redis."""
    one_node = f"{title} | 1 | {{helper/{figure}}} | Redis Streams: {{redis/{figure}}} | {{helper/{ratio}}} |"
    three_nodes = f"| | 3 | {{helper-cluster/{figure}}} | | {{helper-cluster/{ratio}}} |"
    peer = f"Redis with two replicas: {{redis-replicated/{figure}}}"
    return f"{one_node} {three_nodes} | | | | {peer} | {{replicated/{ratio}}} |"


PASSAGES = {
    "README.md": (
        "three nodes sustain {helper-cluster/chats} chats on those cores, against {redis/chats} for Redis",
        "without a replica and {redis-replicated/chats} with two",
        "one node needs {helper/cpu_ratio} times its server CPU time per token,",
        "and three nodes {helper-cluster/cpu_ratio} times",
    ),
    "docs/benchmarks.md": (
        _peer_rows("by one backend", "chats", "chats_ratio"),
        _peer_rows("Server CPU time per token with {light_chats} chats, µs", "server_us", "cpu_ratio"),
        _table_row("p99 at the sustained load, ms", BACKEND_SYSTEMS, "p99_ms"),
        _table_row("Backend CPU at that load, cores", BACKEND_SYSTEMS, "backend_cores"),
        _table_row("Server CPU at that load, cores", BACKEND_SYSTEMS, "server_cores"),
        _table_row("p99 with {light_chats} chats, ms", BACKEND_SYSTEMS, "light_p99_ms"),
        *_sizing_rows(),
    ),
}
"""The passages of each page that contain figures. A field is a key of the result of ``load_figures``."""


def load_figures() -> dict[str, str]:
    """Return the formatted figures of the committed results, by field name."""
    return _curve_figures(json.loads(RESULTS.read_text())) | sizing_figures(json.loads(SIZING_RESULTS.read_text()))


def _curve_figures(results: Mapping[str, Any]) -> dict[str, str]:
    rounds = results["rounds"]
    redis = select_points(rounds, "redis")[0]
    redis_chats = _require_capacity(rounds, "redis").point.chats
    figures = {"light_chats": str(redis.chats)}
    for system in BACKEND_SYSTEMS:
        capacity = _require_capacity(rounds, system)
        figures |= _format_capacity(system, capacity)
        figures[f"{system}/chats_ratio"] = f"{capacity.point.chats / redis_chats:.2f}"
        light = select_points(rounds, system)[0]
        cores = light.median("server_cores")
        figures[f"{system}/light_p99_ms"] = f"{light.median('p99_ms'):.0f}"
        figures[f"{system}/server_us"] = f"{1e6 * cores / (light.chats * BACKEND_TOKENS_PER_S):.0f}"
        figures[f"{system}/cpu_ratio"] = f"{cores / redis.median('server_cores'):.1f}"
    cluster_chats = _require_capacity(rounds, "helper-cluster").point.chats
    figures["replicated/chats_ratio"] = (
        f"{cluster_chats / _require_capacity(rounds, 'redis-replicated').point.chats:.2f}"
    )
    cluster_cores = select_points(rounds, "helper-cluster")[0].median("server_cores")
    replicated_cores = select_points(rounds, "redis-replicated")[0].median("server_cores")
    figures["replicated/cpu_ratio"] = f"{cluster_cores / replicated_cores:.1f}"
    return figures


def sizing_figures(results: Mapping[str, Any]) -> dict[str, str]:
    """Return the figures of the ``sizing`` rows. A load at which any trial failed is published as failed."""
    figures: dict[str, str] = {}
    for chats, tokens_per_s in SIZING_LOADS:
        row = results["rounds"][name_sizing_row(chats, tokens_per_s)]
        for system in SIZING_SYSTEMS:
            prefix = f"{system}/{chats}/{tokens_per_s}"
            if system not in row:
                figures |= {f"{prefix}/{column}": "failed" for column in SIZING_COLUMNS}
                continue
            point = Point(row[system])
            p99s_ms = point.values("p99_ms")
            figures |= _format_medians(prefix, point)
            figures[f"{prefix}/p99_range"] = f"{min(p99s_ms):,.0f}\N{EN DASH}{max(p99s_ms):,.0f}"
            figures[f"{prefix}/appends_per_chat_s"] = f"{point.median('appends_per_chat_s'):.1f}"
    return figures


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
