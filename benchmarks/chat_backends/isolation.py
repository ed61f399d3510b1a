"""Measure one user's time to first token next to idle tabs, hostile users and an anonymous client.

Each backend gets a new node with the settings that ``durable-streams secure`` writes. The benchmark fails if a first
token takes more than two seconds, or if an answer of that user or a poll of an idle tab fails. A first token that
does not arrive within 30 seconds counts as infinitely late in the median.
"""

import argparse
import json
import math
import re
import ssl
import statistics
import sys
import time
import urllib.request
from pathlib import Path
from typing import NamedTuple

from benchmarks.chat_backends.deployment import (
    BASELINE,
    CURRENT,
    Deployment,
    create_parser,
    running_deployment,
    select_checkouts,
)
from tests.support.server_process import LOOPBACK, Process, Server, cpu_s, peak_resident_mb

MAX_FIRST_TOKEN_MS = 2000
SETUP_TIMEOUT_S = 900
SCRAPE_INTERVAL_S = 5


class Result(NamedTuple):
    """The figures of one backend, in the order of the table's columns."""

    first_tokens: int
    median_ms: float
    max_ms: float
    failed_answers: int
    failed_polls: int
    max_live_reads: int
    backend_peak_mb: float

    @property
    def meets_target(self) -> bool:
        return self.max_ms <= MAX_FIRST_TOKEN_MS and self.failed_answers == 0 and self.failed_polls == 0


def count_live_reads(node: Server, secure_dir: Path) -> int:
    url = f"https://{LOOPBACK}:{node.ports['ops']}/metrics"
    context = ssl.create_default_context(cafile=secure_dir / "ca.crt")
    with urllib.request.urlopen(url, timeout=30, context=context) as response:
        samples = re.findall(r"^durable_streams_live_readers\S* (\S+)$", response.read().decode(), re.MULTILINE)
    return int(sum(map(float, samples)))


def count_failures(outcomes: dict[str, int]) -> int:
    return sum(count for outcome, count in outcomes.items() if outcome != "ok")


def measure(deployment: Deployment, load: Process, seconds: int) -> Result:
    """Observe the running load, and print the details that the table omits."""
    node = deployment.node
    backend = deployment.backend
    assert node.process is not None
    pids = {"node": node.process.pid, "backend": backend.pid, "load generator": load.pid}
    cpu_before_s = {name: cpu_s(pid) for name, pid in pids.items()}
    started_at = time.monotonic()
    live_reads = [count_live_reads(node, deployment.secure_dir)]
    while time.monotonic() + SCRAPE_INTERVAL_S < started_at + seconds:
        time.sleep(SCRAPE_INTERVAL_S)
        live_reads.append(count_live_reads(node, deployment.secure_dir))
    report = json.loads(load.wait_line(r"\{"))
    elapsed_s = time.monotonic() - started_at

    outcomes = report["outcomes"]
    failed_answers = count_failures(outcomes["measured user: answers"])
    samples_ms = report["firstTokensMs"] + [math.inf] * failed_answers
    for activity, counts in outcomes.items():
        print(f"  {activity}: {counts}")
    for name, pid in pids.items():
        print(f"  {name}: {(cpu_s(pid) - cpu_before_s[name]) / elapsed_s:.2f} cores")
    print("  live reads:", *live_reads)
    print("  times to first token, ms:", *(f"{sample:.0f}" for sample in samples_ms))
    return Result(
        first_tokens=len(report["firstTokensMs"]),
        median_ms=statistics.median(samples_ms),
        max_ms=max(samples_ms),
        failed_answers=failed_answers,
        failed_polls=count_failures(outcomes.get("idle tabs: polls", {})),
        max_live_reads=max(live_reads),
        backend_peak_mb=peak_resident_mb(backend.pid),
    )


def run_backend(name: str, checkout: Path, options: argparse.Namespace) -> Result:
    print(f"{name} in {checkout}", flush=True)
    settings = {
        "tabCount": options.tabs,
        "seconds": options.seconds,
        "accountCount": options.accounts,
        "attackPattern": options.attacks,
        "attackRate": options.attack_rate,
        "hasChatLists": options.chat_lists,
    }
    with running_deployment(name, checkout) as deployment, deployment.running_load("isolation.mjs", settings) as load:
        started_at = time.monotonic()
        load.wait_ready(SETUP_TIMEOUT_S)
        print(f"  opened {options.tabs:,} tabs in {time.monotonic() - started_at:.0f} s", flush=True)
        return measure(deployment, load, options.seconds)


def print_table(results: dict[tuple[str, str], Result]) -> None:
    print(
        "\n| Backend | Checkout | First tokens | Median, ms | Maximum, ms | Failed answers | Failed idle polls "
        "| Live reads | Memory, MiB |"
    )
    print("|---|---|--:|--:|--:|--:|--:|--:|--:|")
    for (name, label), result in results.items():
        cells = [f"{value:,.0f}" for value in result]
        print(f"| {name} | {label} | {' | '.join(cells)} |")
    print()
    for (name, label), result in results.items():
        if label == BASELINE:
            print(f"{name}: the median is {results[name, CURRENT].median_ms / result.median_ms:.2f} of the baseline's")


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("--accounts", type=int, default=1, help="hostile users, who each run every attack (default: 1)")
    parser.add_argument("--tabs", type=int, default=2000, help="idle tabs, each of another user (default: 2,000)")
    parser.add_argument("--chat-lists", action="store_true", help="each tab also polls its chat list; TypeScript only")
    parser.add_argument(
        "--seconds", type=int, default=65, help="the duration (default: 65, so that every SSE read reconnects)"
    )
    parser.add_argument(
        "--attack-rate", type=float, default=1, help="requests per second on each attacking connection (default: 1)"
    )
    parser.add_argument("--attacks", default="", metavar="REGEX", help="run only the attacks whose names match")
    options = parser.parse_args()
    results = {
        (name, label): run_backend(name, checkout, options)
        for name in options.backends
        for label, checkout in select_checkouts(options).items()
    }
    print_table(results)
    if missed := [name for name in options.backends if not results[name, CURRENT].meets_target]:
        sys.exit(f"a request failed, or a first token took more than {MAX_FIRST_TOKEN_MS} ms: {', '.join(missed)}")


if __name__ == "__main__":
    main()
