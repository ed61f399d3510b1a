"""Run the benchmarks for the main tables in docs/benchmarks.md.

Each group of rows starts its own servers, and each server is idle while another is measured. The order of the systems
rotates between rounds. Without --peers, only this server is measured. The exit code is 1 if a trial of this server
fails, but not if a target is missed.
"""

import argparse
import dataclasses
import datetime
import json
import os
import platform
import re
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from benchmarks.loadgen import tokens, workloads
from benchmarks.loadgen.wrk import LoadError
from benchmarks.suite import append_rows, machine, memory_rows, read_rows, report, sdk_rows, seek_rows, token_rows
from benchmarks.suite.capacity import Rounds
from benchmarks.suite.cases import Measurement, Row
from benchmarks.suite.testbed import PEERS, Settings, Testbed, open_testbed
from benchmarks.systems.base import find_program

CACHE = workloads.ROOT / ".cache" / "bench"
PEER_PROGRAMS = {
    "redis": "redis-server",
    "redis-replicated": "redis-server",
    "etcd": "etcd",
    "etcd-grpc": "h2load",
    "jetstream": "nats-server",
}
"""The executable that each peer system requires."""
GROUPS: dict[str, Callable[[Testbed], Iterator[Row]]] = {
    "throughput": token_rows.throughput,
    "latency": token_rows.latency,
    "large": append_rows.large,
    "small": append_rows.small,
    "variations": token_rows.variations,
    "sizing": token_rows.sizing,
    "curve": token_rows.curve,
    "memory": memory_rows.memory,
    "forwarding": append_rows.forwarding,
    "batches": append_rows.batches,
    "reads": read_rows.reads,
    "seek": seek_rows.seek,
    "fan-out": read_rows.fan_out,
    "sdk": sdk_rows.sdk,
    "worker": sdk_rows.worker,
}
TARGET_GROUPS = ("throughput", "latency", "large", "small")
"""The groups that ``--rows targets`` selects."""


def parse_args(argv: Sequence[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument(
        "--peers", nargs="+", choices=[*PEERS, "all"], default=[], help="other systems to compare with (default none)"
    )
    parser.add_argument(
        "--rows",
        nargs="+",
        choices=["targets", *GROUPS],
        default=list(GROUPS),
        metavar="NAME",
        help=f"rows to run (default all): {', '.join(GROUPS)}; `targets` stands for {', '.join(TARGET_GROUPS)}",
    )
    parser.add_argument("--rounds", type=int, help="rounds, whose median counts (default 3; 1 for memory)")
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of each timed trial (default 2)")
    parser.add_argument("--quick", action="store_true", help="run one round of short, small trials as a smoke test")
    parser.add_argument("--out", type=Path, help="directory for the results (default .cache/bench/TIME)")
    options = parser.parse_args(argv)
    if "all" in options.peers:
        options.peers = list(PEERS)
    selected = {*options.rows, *(TARGET_GROUPS if "targets" in options.rows else ())}
    options.rows = [name for name in GROUPS if name in selected]
    if options.quick:
        options.rounds = 1
        options.seconds = 0.25
    return options


def require_programs(peers: Sequence[str]) -> None:
    """Exit before any measurement if a required program is not installed."""
    programs = ["cc", "wrk", *(PEER_PROGRAMS[peer] for peer in peers if peer in PEER_PROGRAMS)]
    missing = [name for name in programs if find_program(name) is None]
    if missing:
        raise SystemExit(f"missing programs: {', '.join(missing)}; install them with `make bench PEERS=all`")


@dataclasses.dataclass(frozen=True, slots=True)
class Failure:
    """A trial that produced no valid measurement."""

    row: str
    system: str
    reason: str


def run_row(row: Row, rounds: int, failures: list[Failure]) -> dict[str, list[Measurement]]:
    """Return each system's measurements. A system that fails in any round is added to ``failures`` instead."""
    names = list(row.trials)
    measurements: dict[str, list[Measurement]] = {name: [] for name in names}
    for round_index in range(rounds):
        first = round_index % len(names)
        for name in filter(measurements.__contains__, names[first:] + names[:first]):
            try:
                measurements[name].append(row.trials[name]())
                outcome = f"{measurements[name][-1][row.key]:12,.2f} {row.unit}"
            except LoadError as error:
                del measurements[name]
                failures.append(Failure(row.name, name, str(error)))
                outcome = f"failed: {error}"
            print(f"  {row.name:30} {name:16} {outcome}", file=sys.stderr, flush=True)
    return measurements


def describe_machine(output_dir: Path) -> dict[str, str]:
    with tempfile.TemporaryDirectory(prefix="data-", dir=output_dir) as scratch:
        fsync_ms = machine.measure_fsync_ms(Path(scratch))
    return {
        "date": f"{datetime.datetime.now(datetime.UTC):%Y-%m-%d}",
        "cores": str(os.cpu_count()),
        "python": platform.python_version(),
        "fsync_ms": f"{fsync_ms:.2f}",
    }


def format_results(description: dict[str, str], rounds: Rounds) -> str:
    """Return the contents of ``results.json``, with one line per trial."""
    text = json.dumps({"machine": description, "rounds": rounds}, indent=1)
    return re.sub(r"\{[^{}]*\}", lambda innermost: " ".join(innermost[0].split()), text) + "\n"


def main() -> int:
    options = parse_args()
    require_programs(options.peers)
    machine.raise_file_limit()
    tokens.build_generator()
    started = time.monotonic()
    output_dir = (options.out or CACHE / f"{datetime.datetime.now(datetime.UTC):%Y%m%dT%H%M%SZ}").resolve()
    output_dir.mkdir(parents=True, exist_ok=True)
    warm_up_s, scale = (0.1, 0.01) if options.quick else (1.0, 1.0)
    settings = Settings(options.peers, options.seconds, warm_up_s, scale)
    description = describe_machine(output_dir)
    preamble = (
        f"{description['date']}. Servers and load generator share {description['cores']} cores. "
        f"An fsync takes {description['fsync_ms']} ms. Timed trials last {settings.seconds:g} s.\n"
        f"Python {description['python']} needs {machine.calibrate_cpu_s():.2f} s for a million allocations and "
        f"method calls. wrk reaches {machine.measure_load_ceiling(1):,.0f} requests/s against a no-op server."
    )
    rows: list[Row] = []
    rounds: dict[str, dict[str, list[Measurement]]] = {}
    failures: list[Failure] = []
    for group in options.rows:
        with open_testbed(output_dir, settings) as testbed:
            for row in GROUPS[group](testbed):
                rounds[row.name] = run_row(row, options.rounds or row.rounds, failures)
                rows.append(row)
        # Save after each group, so that an interrupted run keeps its results.
        results = {name: report.medians(measurements) for name, measurements in rounds.items()}
        sections = [preamble, report.render_targets(rows, results), report.render_results(rows, results)]
        if "curve" in options.rows:
            sections.append(report.render_capacities(rounds))
        sections += [f"Failed: {failure.row}, {failure.system}: {failure.reason}" for failure in failures]
        (output_dir / "report.md").write_text("\n\n".join(sections) + "\n")
        (output_dir / "results.json").write_text(format_results(description, rounds))
    print((output_dir / "report.md").read_text())
    print(f"{time.monotonic() - started:.0f} s; the results are in {os.path.relpath(output_dir)}")
    return int(any(failure.system not in PEERS for failure in failures))
