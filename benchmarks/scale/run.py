"""Run the scale tests, which produce the second table in benchmarks/README.md.

They cover many streams, many readers, sustained load, degraded links and disks, and one large stream. Each row starts
its own nodes, on loopback or in network namespaces. A full run takes two hours; --share 0.1 reduces sizes and durations
to a tenth. The exit code is 1 if a target is missed.
"""

import argparse
import datetime
import json
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.scale import degraded, fanout, gateway_workers, idle_readers, large_stream, many_streams, sustained
from benchmarks.scale.results import Lines
from benchmarks.suite.cases import Figures, Row, verdicts
from benchmarks.suite.report import markdown
from benchmarks.suite.run import CACHE, allow_files, calls_s, sync_ms

Measure = Callable[[Path, Path, float], Lines]
"""A scale test. Its arguments are a data directory, an output directory and a scale factor (1.0 is full size)."""
ROWS: dict[str, Measure] = {
    "1": many_streams.measure,
    "2": idle_readers.measure,
    "3": fanout.measure,
    "4": sustained.measure,
    "5": degraded.measure,
    "6": gateway_workers.measure,
    "7": large_stream.measure,
}


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.scale", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rows", nargs="+", choices=list(ROWS), default=list(ROWS), help="rows to run (default all)")
    parser.add_argument("--share", type=float, default=1.0, help="scale factor for sizes and durations (default 1)")
    parser.add_argument("--out", type=Path, help="directory for results and plots (default .cache/bench/TIME-scale)")
    return parser.parse_args()


def main() -> int:
    options = arguments()
    allow_files()
    place: Path = options.out or CACHE / f"{datetime.datetime.now(datetime.UTC):%Y%m%dT%H%M%SZ}-scale"
    place.mkdir(parents=True, exist_ok=True)
    rows, found, judged = list[Row](), dict[str, dict[str, list[Figures]]](), {}
    begun = time.monotonic()
    for number in options.rows:
        with tempfile.TemporaryDirectory(prefix="data-", dir=place) as scratch:
            machine = f"{sync_ms(Path(scratch)):.2f} ms per fsync, {calls_s():.2f} s per million allocations and calls"
            print(f"row {number}: {machine}", file=sys.stderr, flush=True)
            for row, figures in ROWS[number](Path(scratch), place, options.share):
                rows.append(row)
                found[row.number] = {name: [measurement] for name, measurement in figures.items()}
                judged[row.number] = verdicts(row, figures)
                print(f"  {row.number}: {row.title}: {dict(figures)} {row.unit}", file=sys.stderr, flush=True)
    (place / "results.json").write_text(json.dumps(found, indent=1) + "\n")
    print(markdown(rows, found, judged))
    print(f"\n{time.monotonic() - begun:.0f} s; results and plots are in {place}")
    return int(any(not verdict.met for row_verdicts in judged.values() for verdict in row_verdicts))
