"""Rows 4, 8 and 9: memory, disk use and latency must stay bounded under sustained appends with retention.

Each row writes its time series to the output directory.
"""

import asyncio
import contextlib
import itertools
import json
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.loadgen import pipelined
from benchmarks.loadgen.wrk import LoadError, wrk
from benchmarks.scale.results import RowResults, absolute_result
from benchmarks.suite.cases import Measurement
from benchmarks.suite.machine import calibrate_cpu_s, disk_mib
from tests.robustness.chaos import members
from tests.robustness.chaos.cluster import START_TIMEOUT_S, Cluster
from tests.robustness.chaos.environments import Environment
from tests.support import npm
from tests.support.server_process import Server, running_server

MINUTES = 60
WARMUP_MINUTES = 10
STREAMS = 1000
RETAIN_KIB = 64
CONNECTIONS = 128
WINDOW_S = 10.0
MAX_PAUSE_S = 2.0
CONTROL_EVERY = 10
"""One in this many windows goes to the control node."""
CONTROL_WARMUP_WINDOWS = 8
"""Number of windows that fill the control node's streams before the measurement."""
PREFIX = "/v1/stream/small/"
POLICY = f"small/ retain-bytes={RETAIN_KIB}KiB"
CHECKED_METRICS = {"resident_mib": "memory", "disk_mib": "disk", "p99_ms": "p99 of appends"}
MAX_GROWTH_PERCENT = 10.0
"""Maximum growth per hour of each checked metric."""
LARGE_TOTAL_MB = 10_000
LARGE_MB_PER_S = 15
LARGE_POLICY = "ttl/ ttl=60s, size/ retain-bytes=256MiB"
CLUSTER_APPENDS = 10_000_000
CLUSTER_CONNECTIONS_PER_NODE = 128
MAX_RESTART_S = 5.0
MAX_LOG_MIB = 64.0
MAX_DISK_MIB = 2048.0
"""Limits per node in row 9: the restart time, the size of the Raft log (twice the retained size), and the disk use."""
METRICS = {
    "resident_mib": ("memory", "MiB"),
    "disk_mib": ("disk use", "MiB"),
    "info_log_mib": ("size of the RocksDB info logs", "MiB"),
    "manifest_mib": ("size of the RocksDB manifests", "MiB"),
    "wal_mib": ("size of the WAL", "MiB"),
    "log_mib": ("size of the Raft log", "MiB"),
    "p50_ms": ("p50 of appends", "ms"),
    "p99_ms": ("p99 of appends", "ms"),
}
"""The label and the unit of each metric that rows 8 and 9 summarize."""


class Series:
    """A time series that is printed and saved as it grows."""

    def __init__(self, name: str, output_dir: Path) -> None:
        self._name = name
        self._path = output_dir / f"{name}.json"
        self._started = time.monotonic()
        self.samples: list[Measurement] = []

    @property
    def minute(self) -> float:
        """The time since the series began, in minutes."""
        return (time.monotonic() - self._started) / 60

    def add(self, sample: Measurement) -> None:
        self.samples.append({"minute": self.minute, **sample})
        self._path.write_text(json.dumps(self.samples, indent=1))
        summary = " ".join(f"{key}={value:.1f}" for key, value in self.samples[-1].items())
        print(f"{self._name}: {summary}", file=sys.stderr, flush=True)

    def summarize(self, row: str, limits: Measurement) -> RowResults:
        """Yield the peak of each metric, with its medians in the first (warm-up), second and last fifths of the run."""
        fifth = max(1, len(self.samples) // 5)
        for name, (label, unit) in METRICS.items():
            if values := [sample[name] for sample in self.samples if name in sample]:
                parts = {
                    "warmup": values[:fifth],
                    "first": values[fifth : 2 * fifth] or values,
                    "last": values[-fifth:],
                }
                measurement = {"rate": max(values)} | {key: statistics.median(part) for key, part in parts.items()}
                number = f"{row}, {name.rpartition('_')[0]}"
                yield absolute_result(number, f"peak {label}", unit, measurement, max_value=limits.get(name))


def resource_usage(server: Server) -> Measurement:
    """Return a node's memory and disk use, in MiB."""
    return {"resident_mib": server.resident_mb(), **disk_mib(server.folder / "data")}


async def create_streams(port: int) -> None:
    creates = [pipelined.encode_request("PUT", f"{PREFIX}{index}", "text/plain", b"") for index in range(STREAMS)]
    await pipelined.send(port, creates, 16, pipelined.Progress())


# --- Row 4


def measure_window(server: Server) -> Measurement | None:
    """Measure one window of appends. Return None if the whole machine paused during it.

    A virtual machine can pause during a live migration, and wrk then counts all in-flight requests as failed.
    """
    pause_s = 0.0
    last = time.time()
    with ThreadPoolExecutor(1) as pool:
        wrk_future = pool.submit(wrk, [server.url], "append.lua", [PREFIX, str(STREAMS)], CONNECTIONS, WINDOW_S)
        while not wrk_future.done():
            time.sleep(0.05)
            now = time.time()
            pause_s = max(pause_s, now - last)
            last = now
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
        **resource_usage(server),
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
    with running_server(folder=data_dir, prefixes=POLICY) as server:
        asyncio.run(create_streams(server.ports["http"]))
        yield server


def measure_hour(data_dir: Path, output_dir: Path, scale: float) -> RowResults:
    """Append to one node at full rate for an hour, and plot the results.

    An identical control node receives every tenth window of load. A trend that appears on both nodes is caused by the
    machine, not by the accumulated load.
    """
    with prepared_node(data_dir / "node") as server, prepared_node(data_dir / "control") as control_server:
        for _ in range(CONTROL_WARMUP_WINDOWS):
            measure_window(control_server)
        hour = Series("hour", output_dir)
        control = Series("control", output_dir)
        for index in itertools.count(1):
            if hour.minute >= MINUTES * scale:
                break
            series, node = (control, control_server) if index % CONTROL_EVERY == 0 else (hour, server)
            if (sample := measure_window(node)) is not None:
                series.add(sample)
        plot(hour.samples, control.samples, output_dir / "hour.svg")
    main_rows, control_rows = (
        [row for row in series.samples if row["minute"] >= WARMUP_MINUTES * scale] for series in (hour, control)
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


# --- Row 8


def measure_large_appends(data_dir: Path, output_dir: Path, scale: float) -> RowResults:
    """Write 10 GB to one node with the official npm client.

    Half of the data goes to streams that expire after 60 s, and half to one stream that retains 256 MiB. The first
    fifth of a full run covers one TTL and the time to reclaim its disk space. Nothing should grow after that.
    """
    script = Path(__file__).with_name("large_appends.mjs")
    with running_server(folder=data_dir, prefixes=LARGE_POLICY) as server, npm.workspace(script) as directory:
        arguments = map(str, (directory / script.name, server.url, LARGE_MB_PER_S, LARGE_TOTAL_MB * scale))
        series = Series("large", output_dir)
        with subprocess.Popen(
            [*npm.commands()[0], *arguments], stdout=subprocess.PIPE, env=npm.environment()
        ) as client:
            assert client.stdout is not None
            for line in client.stdout:
                series.add(json.loads(line) | resource_usage(server))
    if client.returncode:
        raise LoadError(f"{script.name} exited with code {client.returncode}")
    last = series.samples[-1]
    yield absolute_result("8", f"failed appends in {last['sent_mb']:,.0f} MB", "appends", last["failed"])
    yield from series.summarize("8", {})


# --- Row 9


async def sample_cluster(cluster: Cluster, progress: pipelined.Progress) -> Measurement:
    """Return the progress so far, and the maximum of each size over all nodes."""
    status = await members.get_status(cluster)
    reports = [member.report for member in status.members if member.reachable] if status is not None else []
    usages = [await asyncio.to_thread(resource_usage, node) for node in cluster.nodes]
    # Nodes report only entry counts, so estimate the log's payload bytes from the average entry size.
    retained = [(report.last_index - report.first_index + 1) / max(1, report.last_index) for report in reports]
    return {
        "appends": progress.acked,
        "rejected": progress.rejected,
        "log_mib": max(retained, default=0.0) * progress.acked * 100 / 2**20,
        **{name: max(usage[name] for usage in usages) for name in usages[0]},
    }


async def time_restarts(cluster: Cluster) -> dict[signal.Signals, float]:
    """Restart every node after each signal, and return the longest time to become ready, in seconds."""
    longest_s = dict.fromkeys((signal.SIGTERM, signal.SIGKILL), 0.0)
    for node, signum in itertools.product(cluster.nodes, longest_s):
        node.signal(signum)
        assert node.process is not None
        await asyncio.to_thread(node.process.wait)
        started = time.monotonic()
        await asyncio.to_thread(node.start, START_TIMEOUT_S)
        longest_s[signum] = max(longest_s[signum], time.monotonic() - started)
        await members.wait_healthy(cluster)
    return longest_s


async def load_and_restart(data_dir: Path, output_dir: Path, count: int) -> tuple[Series, dict[signal.Signals, float]]:
    """Send ``count`` appends of 100 bytes, round-robin across the nodes and streams. Then restart the nodes."""
    nodes = Environment(data_dir, 3).nodes
    for node in nodes:
        node.extra_env = {"DURABLE_STREAMS_PREFIXES": POLICY}
    cluster = Cluster(nodes, time.monotonic)
    progress = pipelined.Progress()
    appends = [
        pipelined.encode_request("POST", f"{PREFIX}{index}", "text/plain", b"x" * 100) for index in range(STREAMS)
    ]
    try:
        await cluster.start()
        await create_streams((await cluster.leader()).ports["http"])
        series = Series("cluster", output_dir)
        clients = []
        for index, node in enumerate(nodes):
            share = itertools.islice(itertools.cycle(appends), (count + index) // len(nodes))
            clients.append(pipelined.send(node.ports["http"], share, CLUSTER_CONNECTIONS_PER_NODE, progress))
        load = asyncio.gather(*clients)
        while not load.done():
            await asyncio.wait([load], timeout=WINDOW_S)
            series.add(await sample_cluster(cluster, progress))
        await load
        series.add(await sample_cluster(cluster, progress))
        return series, await time_restarts(cluster)
    finally:
        cluster.kill_all()


def measure_cluster(data_dir: Path, output_dir: Path, scale: float) -> RowResults:
    """Send ten million appends to three nodes. Their logs and disk use must stay bounded, and restarts fast."""
    series, restarts_s = asyncio.run(load_and_restart(data_dir, output_dir, round(CLUSTER_APPENDS * scale)))
    last = series.samples[-1]
    yield absolute_result(
        "9", f"{last['appends']:,.0f} appends to three nodes", "appends/s", last["appends"] / last["minute"] / 60
    )
    yield from series.summarize("9", {"log_mib": MAX_LOG_MIB, "disk_mib": MAX_DISK_MIB})
    for signum, seconds in restarts_s.items():
        yield absolute_result(
            f"9, {signum.name}", f"restart after {signum.name}", "s", seconds, max_value=MAX_RESTART_S
        )
