"""Row 4: an hour of appends at full rate to streams with size-based retention.

An identical control node receives every tenth window of load. A trend that appears on both nodes is caused by the
machine, not by the accumulated load.
"""

import asyncio
import contextlib
import itertools
import json
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.loadgen import pipelined
from benchmarks.loadgen.wrk import LoadError, wrk
from benchmarks.scale.results import RowResults, absolute_result
from benchmarks.scenarios.soak import disk_mib
from benchmarks.suite.cases import Measurement
from benchmarks.suite.machine import calibrate_cpu_s
from tests.support.server_process import Server, running_server

MINUTES, WARMUP_MINUTES = 60, 10
STREAMS, RETAIN_KIB, CONNECTIONS = 1000, 64, 128
WINDOW_S, MAX_PAUSE_S = 10.0, 2.0
CONTROL_EVERY = 10
"""One in this many windows goes to the control node."""
CONTROL_WARMUP_WINDOWS = 8
"""Number of windows that fill the control node's streams before the measurement."""
PREFIX = "/v1/stream/hour/"
CHECKED_METRICS = {"resident_mib": "memory", "disk_mib": "disk", "p99_ms": "p99 of appends"}
MAX_GROWTH_PERCENT = 10.0
"""Maximum growth per hour of each checked metric."""


def measure_window(server: Server) -> Measurement | None:
    """Measure one window of appends. Return None if the whole machine paused during it.

    A virtual machine can pause during a live migration, and wrk then counts all in-flight requests as failed.
    """
    pause_s, last = 0.0, time.time()
    with ThreadPoolExecutor(1) as pool:
        wrk_future = pool.submit(wrk, [server.url], "append.lua", [PREFIX, str(STREAMS)], CONNECTIONS, WINDOW_S)
        while not wrk_future.done():
            time.sleep(0.05)
            now = time.time()
            pause_s, last = max(pause_s, now - last), now
    result = wrk_future.result()
    if pause_s > MAX_PAUSE_S:
        print(f"machine paused for {pause_s:.0f} s; discarding this window", file=sys.stderr, flush=True)
        return None
    if result["failed"]:
        raise LoadError(f"{result['failed']:.0f} appends failed:\n{server.process and server.process.stderr[-2000:]}")
    return {
        "rate": result["rate"],
        "p50_ms": result["p50_ms"],
        "p99_ms": result["p99_ms"],
        "resident_mib": server.resident_mb(),
        "disk_mib": disk_mib(server.folder / "data")["disk"],
        "calls_s": calibrate_cpu_s(),
    }


def percent_per_hour(minutes: Sequence[float], values: Sequence[float]) -> float:
    """Return the growth per hour as a percentage of the median, using the outlier-resistant Theil-Sen estimator."""
    pairs = itertools.combinations(zip(minutes, values, strict=True), 2)
    slope = statistics.median(
        (later_value - value) / (later_minute - minute) for (minute, value), (later_minute, later_value) in pairs
    )
    return 60 * 100 * slope / statistics.median(values)


def metric_growth(rows: Sequence[Measurement], name: str) -> float:
    """Return the hourly growth of one metric, in percent."""
    return percent_per_hour([row["minute"] for row in rows], [row[name] for row in rows])


def plot(rows: Sequence[Measurement], control_rows: Sequence[Measurement], path: Path) -> None:
    """Plot each metric over time, with the control node's values as dots. Do nothing without matplotlib."""
    try:
        from matplotlib import pyplot
    except ImportError:
        return
    units = {"rate": "appends/s", "p99_ms": "p99, ms", "resident_mib": "memory, MiB", "disk_mib": "disk, MiB"}
    figure, all_axes = pyplot.subplots(len(units), sharex=True, figsize=(8, 7))
    for axes, (name, unit) in zip(all_axes, units.items(), strict=True):
        axes.plot([row["minute"] for row in rows], [row[name] for row in rows], linewidth=0.8)
        axes.plot(
            [row["minute"] for row in control_rows],
            [row[name] for row in control_rows],
            ".",
            color="gray",
            markersize=4,
        )
        axes.set_ylabel(unit)
        axes.set_ylim(bottom=0)
    all_axes[-1].set_xlabel("minutes")
    figure.tight_layout()
    figure.savefig(path)
    pyplot.close(figure)


@contextlib.contextmanager
def prepared_node(data_dir: Path) -> Iterator[Server]:
    """Run a node that has the benchmark's streams."""
    with running_server(folder=data_dir, prefixes=f"hour/ retain-bytes={RETAIN_KIB}KiB") as server:
        creates = [pipelined.encode_request("PUT", f"{PREFIX}{index}", "text/plain", b"") for index in range(STREAMS)]
        asyncio.run(pipelined.send(server.ports["http"], creates, 16, pipelined.Progress()))
        yield server


def measure(data_dir: Path, output_dir: Path, scale: float) -> RowResults:
    """Run the test, and write its time series and plot to ``output_dir``."""
    series: dict[str, list[Measurement]] = {"hour": [], "control": []}
    with prepared_node(data_dir / "node") as server, prepared_node(data_dir / "control") as control:
        for _ in range(CONTROL_WARMUP_WINDOWS):
            measure_window(control)
        started = time.monotonic()
        for index in itertools.count(1):
            if (minute := (time.monotonic() - started) / 60) >= MINUTES * scale:
                break
            name, sample = (
                ("control", measure_window(control)) if index % CONTROL_EVERY == 0 else ("hour", measure_window(server))
            )
            if sample is None:
                continue
            series[name].append({"minute": minute, **sample})
            (output_dir / f"{name}.json").write_text(json.dumps(series[name], indent=1))
            summary = " ".join(f"{key}={value:.1f}" for key, value in series[name][-1].items())
            print(f"{name}: {summary}", file=sys.stderr, flush=True)
        plot(series["hour"], series["control"], output_dir / "hour.svg")
    main_rows, control_rows = (
        [row for row in rows if row["minute"] >= WARMUP_MINUTES * scale] for rows in series.values()
    )
    median_rate = statistics.median(row["rate"] for row in main_rows)
    title = f"{STREAMS:,} streams that retain {RETAIN_KIB} KiB, {CONNECTIONS} connections"
    yield absolute_result("4", title, "appends/s", median_rate)
    yield absolute_result(
        "4, machine", "hourly growth of the CPU calibration time", "%", metric_growth(main_rows, "calls_s")
    )
    yield absolute_result(
        "4, control",
        "hourly growth of p99 on a node with a tenth of the load",
        "%",
        metric_growth(control_rows, "p99_ms"),
    )
    for name, label in CHECKED_METRICS.items():
        measurement = {"rate": metric_growth(main_rows, name), "first": main_rows[0][name], "last": main_rows[-1][name]}
        yield absolute_result(
            f"4, {name.partition('_')[0]}", f"hourly growth of {label}", "%", measurement, max_value=MAX_GROWTH_PERCENT
        )
