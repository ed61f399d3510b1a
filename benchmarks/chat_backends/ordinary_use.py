"""Measure the latencies, the refused requests and the node's CPU time in ordinary use, with the real page adapters.

A request is refused if it gets status 413, 429 or 503, even if the page then retries it. With ``--baseline``, each row
alternates between the two checkouts.
"""

import argparse
import asyncio
import contextlib
import json
import statistics
from collections import Counter, defaultdict
from dataclasses import dataclass, field

from benchmarks.chat_backends.deployment import (
    BASELINE,
    CURRENT,
    Deployment,
    create_parser,
    running_deployment,
    select_checkouts,
)
from durable_streams_client import Client, Tls, tokens
from durable_streams_client.ai import AiSdkChats, TanStackChats
from tests.support.server_process import LOOPBACK, cpu_s

SIDEBAR_ROWS = ("one-sidebar", "sidebars")
ROWS = ("photos", "tabs", "visitors", "tenant", *SIDEBAR_ROWS)
ROW_TIMEOUT_S = 600
SIDEBAR_TENANT = "organization"
LISTED_CHAT_COUNT = 2000
CREATION_BATCH_SIZE = 50
REFUSAL_STATUSES = ("413", "429", "503")


@dataclass
class Result:
    """The samples of one row for one backend and checkout, from all runs."""

    latencies_ms: defaultdict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    failures: Counter[str] = field(default_factory=Counter)
    node_cpu_s: float = 0.0

    @property
    def refusal_count(self) -> int:
        return sum(self.failures[status] for status in REFUSAL_STATUSES)


async def create_listed_chats(deployment: Deployment, tenant: str) -> None:
    """Fill a tenant's list. A listing does not read the chats, so they have no real messages."""
    token = tokens.mint(tokens.signing_key(deployment.secure_dir / "auth.toml"), all="*", subject=tenant)
    tls = Tls(str(deployment.secure_dir / "ca.crt"))
    async with Client(f"https://{LOOPBACK}:{deployment.node.ports['http']}", token=token, tls=tls) as client:
        chats = AiSdkChats(client) if deployment.name.endswith("ai-sdk") else TanStackChats(client)

        async def create(index: int) -> None:
            stream = client.stream(chats.stream_path(f"chat-{index}", tenant=tenant), content_type="application/json")
            await stream.create(metadata={"title": f"Question {index}"})
            await stream.append({})

        for start in range(0, LISTED_CHAT_COUNT, CREATION_BATCH_SIZE):
            await asyncio.gather(*map(create, range(start, start + CREATION_BATCH_SIZE)))


def run_row(row: str, deployment: Deployment, sample_count: int, result: Result) -> None:
    settings = {"row": row, "sampleCount": sample_count, "sidebarTenant": SIDEBAR_TENANT}
    node = deployment.node.process
    assert node is not None
    cpu_before_s = cpu_s(node.pid)
    with deployment.running_load("ordinary_use.mjs", settings) as load:
        report = json.loads(load.wait_line(r"\{", ROW_TIMEOUT_S))
        result.node_cpu_s += cpu_s(node.pid) - cpu_before_s
    for latency, samples_ms in report["latenciesMs"].items():
        result.latencies_ms[latency] += samples_ms
    result.failures.update(report["failures"])


def run_backend(name: str, options: argparse.Namespace) -> list[str]:
    """Run the rows that apply to a backend, and return their lines of the table."""
    lines = []
    with contextlib.ExitStack() as stack:
        deployments = {
            label: stack.enter_context(running_deployment(name, checkout))
            for label, checkout in select_checkouts(options).items()
        }
        if any(row in SIDEBAR_ROWS for row in options.rows):
            for deployment in deployments.values():
                asyncio.run(create_listed_chats(deployment, SIDEBAR_TENANT))
        order = list(deployments)
        for row in options.rows:
            # Only the TypeScript handlers have routes for sharing.
            if row == "visitors" and not name.startswith("typescript"):
                continue
            results = {label: Result() for label in deployments}
            for _ in range(options.runs):
                for label in order:
                    run_row(row, deployments[label], options.samples, results[label])
                order.reverse()
            for label, result in results.items():
                print_details(f"{name}, {row}, {label}", result)
            lines += format_row(name, row, results)
    return lines


def print_details(title: str, result: Result) -> None:
    print(f"{title}: failures {dict(result.failures)}")
    for latency, samples_ms in result.latencies_ms.items():
        spread = " / ".join(f"{select(samples_ms):.0f}" for select in (min, statistics.median, max))
        print(f"  {latency}: {len(samples_ms)} samples, minimum / median / maximum {spread} ms", flush=True)


def format_row(name: str, row: str, results: dict[str, Result]) -> list[str]:
    refusals = " → ".join(f"{result.refusal_count:,}" for result in results.values())
    timeouts = " → ".join(f"{result.failures['timeout']:,}" for result in results.values())
    node_cpu = " → ".join(f"{result.node_cpu_s:.1f}" for result in results.values())
    lines = []
    for latency in results[CURRENT].latencies_ms:
        medians_ms = {label: statistics.median(result.latencies_ms[latency]) for label, result in results.items()}
        medians = " → ".join(f"{median_ms:,.0f}" for median_ms in medians_ms.values())
        ratio = f"{medians_ms[CURRENT] / medians_ms[BASELINE]:.2f}" if BASELINE in results else ""
        lines.append(f"| {name} | {row} | {refusals} | {timeouts} | {node_cpu} | {latency} | {medians} | {ratio} |")
    return lines


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS, help="default: all")
    parser.add_argument("--samples", type=int, default=5, help="repetitions of a row's actions in a run (default: 5)")
    parser.add_argument("--runs", type=int, default=1, help="runs of each row for each checkout (default: 1)")
    options = parser.parse_args()
    lines = [line for name in options.backends for line in run_backend(name, options)]
    print(f"\nFigures: {' → '.join(select_checkouts(options))}\n")
    print("| Backend | Row | Refused in the row | Timeouts in the row | Node CPU, s | Latency | Median, ms | Ratio |")
    print("|---|---|--:|--:|--:|---|--:|--:|")
    print(*lines, sep="\n")


if __name__ == "__main__":
    main()
