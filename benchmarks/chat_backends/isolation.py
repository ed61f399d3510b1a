"""Measure one user's time to first token next to idle tabs, a hostile user and an anonymous client.

Each backend gets a new node with the settings that ``durable-streams secure`` writes. The benchmark fails if a first
token takes more than two seconds, or if an answer of that user or a poll of an idle tab fails.
"""

import argparse
import contextlib
import json
import math
import re
import resource
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import NamedTuple

from durable_streams_client import tokens
from tests.support import npm
from tests.support.server_process import (
    LOOPBACK,
    ROOT,
    Process,
    Server,
    clean_environment,
    cpu_s,
    free_ports,
    peak_resident_mb,
    running_server,
)

HERE = Path(__file__).parent
BACKENDS = ("typescript-ai-sdk", "typescript-tanstack", "python-ai-sdk", "python-tanstack")
MAX_FIRST_TOKEN_MS = 2000
SETUP_TIMEOUT_S = 900
SCRAPE_INTERVAL_S = 5
LOG_TAIL_CHARACTERS = 2000


class Result(NamedTuple):
    """The figures of one backend, in the order of the table's columns."""

    median_ms: float
    max_ms: float
    failed_answers: int
    failed_polls: int
    max_live_reads: int
    backend_peak_mb: float

    @property
    def meets_target(self) -> bool:
        return self.max_ms <= MAX_FIRST_TOKEN_MS and self.failed_answers == 0 and self.failed_polls == 0


def launch_backend(name: str, port: int, node: Server, secure_dir: Path, workspace: Path) -> Process:
    language, _, frontend = name.partition("-")
    ca_file = str(secure_dir / "ca.crt")
    arguments = [frontend, str(port)]
    env = {"SIGNING_KEY": tokens.signing_key(secure_dir / "auth.toml")}
    log = workspace / "backend.log"
    if language == "typescript":
        command = [*npm.commands()[0], "backend.mjs", *arguments, f"https://{LOOPBACK}:{node.ports['http']}"]
        return Process(command, npm.environment() | env | {"NODE_EXTRA_CA_CERTS": ca_file}, workspace, log)
    grpc_target = f"{LOOPBACK}:{node.ports['grpc']}"
    command = [sys.executable, "-m", "benchmarks.chat_backends.backend", *arguments, grpc_target, ca_file]
    return Process(command, clean_environment() | env, ROOT, log)


def launch_load(name: str, port: int, workspace: Path, options: argparse.Namespace) -> Process:
    language, _, frontend = name.partition("-")
    settings = {
        "language": language,
        "frontend": frontend,
        "port": port,
        "tabCount": options.tabs,
        "seconds": options.seconds,
        "attackPattern": options.attacks,
        "attackRate": options.attack_rate,
        "hasChatLists": options.chat_lists,
    }
    command = [*npm.commands()[0], "isolation.mjs", json.dumps(settings)]
    return Process(command, npm.environment(), workspace, workspace / "load.log")


def count_live_reads(node: Server, secure_dir: Path) -> int:
    url = f"https://{LOOPBACK}:{node.ports['ops']}/metrics"
    context = ssl.create_default_context(cafile=secure_dir / "ca.crt")
    with urllib.request.urlopen(url, timeout=30, context=context) as response:
        samples = re.findall(r"^durable_streams_live_readers\S* (\S+)$", response.read().decode(), re.MULTILINE)
    return int(sum(map(float, samples)))


def count_failures(outcomes: dict[str, int]) -> int:
    return sum(count for outcome, count in outcomes.items() if outcome != "ok")


def measure(node: Server, secure_dir: Path, backend: Process, load: Process, seconds: int) -> Result:
    """Observe the running load, and print the details that the table omits."""
    assert node.process is not None
    pids = {"node": node.process.pid, "backend": backend.pid, "load generator": load.pid}
    cpu_before_s = {name: cpu_s(pid) for name, pid in pids.items()}
    started_at = time.monotonic()
    live_reads = [count_live_reads(node, secure_dir)]
    while time.monotonic() + SCRAPE_INTERVAL_S < started_at + seconds:
        time.sleep(SCRAPE_INTERVAL_S)
        live_reads.append(count_live_reads(node, secure_dir))
    report = json.loads(load.wait_line(r"\{"))
    elapsed_s = time.monotonic() - started_at
    if not backend.running:
        raise RuntimeError(f"the backend exited with code {backend.wait()}")

    outcomes = report["outcomes"]
    samples_ms = report["firstTokensMs"] or [math.inf]
    for activity, counts in outcomes.items():
        print(f"  {activity}: {counts}")
    for name, pid in pids.items():
        print(f"  {name}: {(cpu_s(pid) - cpu_before_s[name]) / elapsed_s:.2f} cores")
    print("  live reads:", *live_reads)
    print("  times to first token, ms:", *(f"{sample:.0f}" for sample in samples_ms))
    return Result(
        median_ms=statistics.median(samples_ms),
        max_ms=max(samples_ms),
        failed_answers=count_failures(outcomes["measured user: answers"]),
        failed_polls=count_failures(outcomes.get("idle tabs: polls", {})),
        max_live_reads=max(live_reads),
        backend_peak_mb=peak_resident_mb(backend.pid),
    )


def print_log(backend: Process) -> None:
    if log := backend.stderr:
        print(f"  end of the backend's log:\n{log[-LOG_TAIL_CHARACTERS:]}")


def run_backend(name: str, secure_dir: Path, options: argparse.Namespace) -> Result:
    print(name, flush=True)
    port = free_ports(1)[0]
    with (
        npm.workspace(*HERE.glob("*.mjs")) as workspace,
        running_server("--config", str(secure_dir / "node.toml")) as node,
        contextlib.ExitStack() as cleanup,
    ):
        backend = launch_backend(name, port, node, secure_dir, workspace)
        cleanup.callback(backend.kill)
        backend.wait_ready()
        started_at = time.monotonic()
        load = launch_load(name, port, workspace, options)
        cleanup.callback(load.kill)
        cleanup.callback(print_log, backend)
        load.wait_ready(SETUP_TIMEOUT_S)
        print(f"  opened {options.tabs:,} tabs in {time.monotonic() - started_at:.0f} s", flush=True)
        return measure(node, secure_dir, backend, load, options.seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--backends", nargs="+", choices=BACKENDS, default=BACKENDS, help="default: all")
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
    _, max_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_open_files, max_open_files))
    with tempfile.TemporaryDirectory(prefix="durable-streams-") as directory:
        secure_dir = Path(directory, "secure")
        command = [sys.executable, "-m", "durable_streams_client.cli", "secure", str(secure_dir)]
        subprocess.run(command, env=clean_environment(), stdout=subprocess.DEVNULL, check=True)
        results = {name: run_backend(name, secure_dir, options) for name in options.backends}

    print("\n| Backend | Median, ms | Maximum, ms | Failed answers | Failed idle polls | Live reads | Memory, MiB |")
    print("|---|--:|--:|--:|--:|--:|--:|")
    for name, result in results.items():
        cells = [f"{value:,.0f}" for value in result]
        print(f"| {name} | {' | '.join(cells)} |")
    if missed := [name for name, result in results.items() if not result.meets_target]:
        sys.exit(f"a request failed, or a first token took more than {MAX_FIRST_TOKEN_MS} ms: {', '.join(missed)}")


if __name__ == "__main__":
    main()
