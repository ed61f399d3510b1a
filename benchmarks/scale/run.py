"""Run the scale tests, which produce the recovery times in docs/benchmarks.md.

They cover many streams, many readers, sustained load, degraded links and disks, and one large stream. Each row starts
its own nodes, on loopback or in network namespaces. A full run takes three hours; --share 0.1 reduces sizes and
durations to a tenth. The exit code is 1 if a target is missed.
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
from benchmarks.scale.results import RowResults
from benchmarks.suite.cases import Measurement, Row, misses_target
from benchmarks.suite.machine import calibrate_cpu_s, measure_fsync_ms, raise_file_limit
from benchmarks.suite.report import render_results, render_targets
from benchmarks.suite.run import CACHE

ScaleTest = Callable[[Path, Path, float], RowResults]
"""A scale test. Its arguments are a data directory, an output directory and a scale factor (1.0 is full size)."""
ROWS: dict[str, ScaleTest] = {
    "1": many_streams.measure,
    "2": idle_readers.measure,
    "3": fanout.measure,
    "4": sustained.measure_hour,
    "5": degraded.measure,
    "6": gateway_workers.measure,
    "7": large_stream.measure,
    "8": sustained.measure_large_appends,
    "9": sustained.measure_cluster,
}


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.scale", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rows", nargs="+", choices=list(ROWS), default=list(ROWS), help="rows to run (default all)")
    parser.add_argument("--share", type=float, default=1.0, help="scale factor for sizes and durations (default 1)")
    parser.add_argument("--out", type=Path, help="directory for results and plots (default .cache/bench/TIME-scale)")
    return parser.parse_args()


def main() -> int:
    options = parse_args()
    raise_file_limit()
    output_dir: Path = options.out or CACHE / f"{datetime.datetime.now(datetime.UTC):%Y%m%dT%H%M%SZ}-scale"
    output_dir.mkdir(parents=True, exist_ok=True)
    rows = list[Row]()
    results = dict[str, dict[str, Measurement]]()
    started = time.monotonic()
    for number in options.rows:
        with tempfile.TemporaryDirectory(prefix="data-", dir=output_dir) as scratch:
            fsync_ms = measure_fsync_ms(Path(scratch))
            cpu_s = calibrate_cpu_s()
            machine = f"{fsync_ms:.2f} ms per fsync, {cpu_s:.2f} s per million allocations and calls"
            print(f"row {number}: {machine}", file=sys.stderr, flush=True)
            for row, measurements in ROWS[number](Path(scratch), output_dir, options.share):
                rows.append(row)
                results[row.name] = dict(measurements)
                print(f"  {row.name}: {row.title}: {dict(measurements)} {row.unit}", file=sys.stderr, flush=True)
    (output_dir / "results.json").write_text(json.dumps(results, indent=1) + "\n")
    print(render_targets(rows, results), render_results(rows, results), sep="\n\n")
    print(f"\n{time.monotonic() - started:.0f} s; results and plots are in {output_dir}")
    return int(any(misses_target(row, results[row.name]) for row in rows))
