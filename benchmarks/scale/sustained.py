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
from benchmarks.scale.results import Lines, line
from benchmarks.scenarios.soak import disk_mib
from benchmarks.suite.cases import Figures
from benchmarks.suite.run import calls_s
from tests.support.server_process import Server, running_server

MINUTES, WARM_MINUTES = 60, 10
STREAMS, KEPT_KIB, CONNECTIONS = 1000, 64, 128
WINDOW_S, STILL_S = 10.0, 2.0
EVERY = 10
"""One in this many windows goes to the control node."""
FILLING = 8
"""Number of windows that fill the control node's streams before the measurement."""
PREFIX = "/v1/stream/hour/"
JUDGED = {"resident_mib": "memory", "disk_mib": "disk", "p99_ms": "p99 of appends"}
MOST_PERCENT = 10.0
"""Maximum growth per hour of each checked metric."""


def window(server: Server) -> Figures | None:
    """Measure one window of appends. Return None if the whole machine paused during it.

    A virtual machine can pause during a live migration, and wrk then counts all in-flight requests as failed.
    """
    still_s, last = 0.0, time.time()
    with ThreadPoolExecutor(1) as pool:
        taking = pool.submit(wrk, [server.url], "append.lua", [PREFIX, str(STREAMS)], CONNECTIONS, WINDOW_S)
        while not taking.done():
            time.sleep(0.05)
            now = time.time()
            still_s, last = max(still_s, now - last), now
    found = taking.result()
    if still_s > STILL_S:
        print(f"machine paused for {still_s:.0f} s; discarding this window", file=sys.stderr, flush=True)
        return None
    if found["failed"]:
        raise LoadError(f"{found['failed']:.0f} appends failed:\n{server.process and server.process.errors[-2000:]}")
    return {
        "rate": found["rate"],
        "p50_ms": found["p50_ms"],
        "p99_ms": found["p99_ms"],
        "resident_mib": server.resident_mb(),
        "disk_mib": disk_mib(server.folder / "data")["disk"],
        "calls_s": calls_s(),
    }


def percent_an_hour(minutes: Sequence[float], values: Sequence[float]) -> float:
    """Return the growth per hour as a percentage of the median, using the outlier-resistant Theil-Sen estimator."""
    pairs = itertools.combinations(zip(minutes, values, strict=True), 2)
    slope = statistics.median((later - value) / (at - before) for (before, value), (at, later) in pairs)
    return 60 * 100 * slope / statistics.median(values)


def grown(rows: Sequence[Figures], name: str) -> float:
    """Return the hourly growth of one metric, in percent."""
    return percent_an_hour([row["minute"] for row in rows], [row[name] for row in rows])


def plot(rows: Sequence[Figures], other: Sequence[Figures], place: Path) -> None:
    """Plot each metric over time, with the control node's values as dots. Do nothing without matplotlib."""
    try:
        from matplotlib import pyplot
    except ImportError:
        return
    units = {"rate": "appends/s", "p99_ms": "p99, ms", "resident_mib": "memory, MiB", "disk_mib": "disk, MiB"}
    figure, every = pyplot.subplots(len(units), sharex=True, figsize=(8, 7))
    for axes, (name, unit) in zip(every, units.items(), strict=True):
        axes.plot([row["minute"] for row in rows], [row[name] for row in rows], linewidth=0.8)
        axes.plot([row["minute"] for row in other], [row[name] for row in other], ".", color="gray", markersize=4)
        axes.set_ylabel(unit)
        axes.set_ylim(bottom=0)
    every[-1].set_xlabel("minutes")
    figure.tight_layout()
    figure.savefig(place)
    pyplot.close(figure)


@contextlib.contextmanager
def ready(folder: Path) -> Iterator[Server]:
    """Run a node that has the benchmark's streams."""
    with running_server(folder=folder, prefixes=f"hour/ retain-bytes={KEPT_KIB}KiB") as server:
        made = [pipelined.request("PUT", f"{PREFIX}{number}", "text/plain", b"") for number in range(STREAMS)]
        asyncio.run(pipelined.send(server.ports["http"], made, 16, pipelined.Progress()))
        yield server


def measure(folder: Path, out: Path, share: float) -> Lines:
    """Run the test, and write its time series and plot to ``out``."""
    found: dict[str, list[Figures]] = {"hour": [], "control": []}
    with ready(folder / "node") as server, ready(folder / "control") as other:
        for _ in range(FILLING):
            window(other)
        begun = time.monotonic()
        for number in itertools.count(1):
            if (minute := (time.monotonic() - begun) / 60) >= MINUTES * share:
                break
            name, taken = ("control", window(other)) if number % EVERY == 0 else ("hour", window(server))
            if taken is None:
                continue
            found[name].append({"minute": minute, **taken})
            (out / f"{name}.json").write_text(json.dumps(found[name], indent=1))
            said = " ".join(f"{key}={value:.1f}" for key, value in found[name][-1].items())
            print(f"{name}: {said}", file=sys.stderr, flush=True)
        plot(found["hour"], found["control"], out / "hour.svg")
    warm, beside = ([row for row in rows if row["minute"] >= WARM_MINUTES * share] for rows in found.values())
    appended = statistics.median(row["rate"] for row in warm)
    title = f"{STREAMS:,} streams that retain {KEPT_KIB} KiB, {CONNECTIONS} connections"
    yield line("4", title, "appends/s", appended)
    yield line("4, machine", "hourly growth of the CPU calibration time", "%", grown(warm, "calls_s"))
    yield line("4, control", "hourly growth of p99 on a node with a tenth of the load", "%", grown(beside, "p99_ms"))
    for name, what in JUDGED.items():
        figures = {"rate": grown(warm, name), "first": warm[0][name], "last": warm[-1][name]}
        yield line(f"4, {name.partition('_')[0]}", f"hourly growth of {what}", "%", figures, most=MOST_PERCENT)
