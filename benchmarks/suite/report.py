"""Rendering of benchmark results as Markdown tables."""

import statistics
from collections.abc import Iterable, Mapping, Sequence

from benchmarks.suite.capacity import MAX_P99_MS, Rounds, find_capacity, select_rows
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
    "python": "Python backend, three nodes, readers at a gateway",
    "typescript": "TypeScript backend, three nodes, readers at a gateway",
    "cluster": "This server, three nodes",
    "many-streams": "This server, three nodes, one stream per connection",
    "all-nodes": "This server, writers at all three nodes",
    "gateway": "This server, writers and readers at a gateway",
    "read-gateway": "This server, readers at a gateway",
    "memory": "Reference in memory",
    "files": "Reference file-backed",
    "disk": "Synced disk writes",
    "redis": "Redis Streams",
    "redis-replicated": "Redis Streams with two replicas",
    "etcd": "etcd's JSON gateway",
    "etcd-grpc": "etcd's gRPC API",
    "jetstream": "nats-py on JetStream",
    "sdk-grpc": "SDK, asyncio over gRPC",
    "sdk-http": "SDK, asyncio over HTTP",
    "sdk-blocking": "SDK, blocking over gRPC",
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
    "client_us": "client CPU {:,.2f} µs per message",
    "leader_cores": "leader {:.2f} cores",
    "follower_cores": "follower {:.2f} cores",
    "gateway_cores": "gateway {:.2f} cores",
    "appends_per_chat_s": "{:.1f} appends/s per chat",
    "commit_ms": "mean commit {:,.1f} ms",
    "delivery_ms": "mean delivery {:,.1f} ms",
    "lag_ms": "generator lag {:.2f} ms",
    "retries": "{:,.0f} retries",
    "appends_per_sync": "{:.1f} appends per fsync",
    "write_amplification": "{:.2f} bytes written per byte",
    "peak_mib": "peak {:,.0f} MiB",
    "growth_mib": "{:+,.0f} MiB",
}
"""The format of each secondary value that the table shows unless it is zero."""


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
            if row.baseline and row.baseline != system and row.baseline in results[row.name]:
                ratio = values[row.key] / results[row.name][row.baseline][row.key]
                details.insert(0, f"{ratio:.2f} \N{MULTIPLICATION SIGN} {TITLES[row.baseline]}")
            result = f"{format_number(values[row.key])} {row.unit}"
            lines.append([row.name, row.title, TITLES[system], result, ", ".join(details)])
    return _render_table(["Row", "Workload", "System", "Result", "Details"], lines)


def render_capacities(rounds: Rounds) -> str:
    """Render the number of chats that each system sustains."""
    systems = dict.fromkeys(system for row in select_rows(rounds) for system in row)
    lines = [[TITLES[system], f"{MAX_P99_MS} ms", str(find_capacity(rounds, system) or 0)] for system in systems]
    return _render_table(["System", "p99 limit", "Chats sustained"], lines)
