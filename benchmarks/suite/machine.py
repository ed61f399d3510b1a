"""Measurements of the machine itself, which put the results of different runs into perspective."""

import contextlib
import os
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.loadgen import workloads
from benchmarks.loadgen.wrk import wrk
from tests.support.server_process import LOOPBACK, free_ports

FSYNC_SAMPLES = 200


@contextlib.contextmanager
def noop_server() -> Iterator[str]:
    port = free_ports(1)[0]
    command = [sys.executable, "-m", "benchmarks.systems.noop", str(port)]
    with subprocess.Popen(command, cwd=workloads.ROOT, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as child:
        try:
            assert child.stdout is not None
            child.stdout.readline()
            yield f"http://{LOOPBACK}:{port}"
        finally:
            child.terminate()


def measure_load_ceiling(seconds: float) -> float:
    """Return wrk's maximum request rate, measured against a no-op server."""
    with noop_server() as url:
        return wrk([url], "append.lua", ["/v1/stream/x", "1"], 128, seconds)["rate"]


class _CalibrationObject:
    def __init__(self, number: int) -> None:
        self.number = number

    def add(self, number: int) -> int:
        return self.number + number


def calibrate_cpu_s() -> float:
    """Return the seconds needed for a million object allocations and method calls (best of five runs)."""

    def time_once() -> float:
        total = 0
        started = time.perf_counter()
        for round_index in range(100_000):
            total += _CalibrationObject(round_index).add(1)
        return 10 * (time.perf_counter() - started)

    return min(time_once() for _ in range(5))


def measure_fsync_ms(data_dir: Path) -> float:
    """Return the median latency of fdatasync after a small write, in milliseconds."""
    latencies_s = []
    with (data_dir / "syncs").open("wb", buffering=0) as file:
        for _ in range(FSYNC_SAMPLES):
            file.write(b"x" * workloads.RECORD_BYTES)
            started = time.perf_counter()
            os.fdatasync(file.fileno())
            latencies_s.append(time.perf_counter() - started)
    return sorted(latencies_s)[FSYNC_SAMPLES // 2] * 1e3


def raise_file_limit() -> None:
    """Raise the open file limit of this process and its children to 65,536, if the hard limit allows it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, max(soft, 65_536)), hard))


def disk_mib(directory: Path) -> dict[str, float]:
    """Return the MiB in a data directory: in total, and in RocksDB's info logs, manifests and write-ahead logs."""
    patterns = {"disk_mib": "*", "info_log_mib": "LOG*", "manifest_mib": "MANIFEST*", "wal_mib": "db/*.log"}
    sizes = {}
    for path in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            sizes[path] = path.stat().st_size if path.is_file() else 0
    return {
        name: sum(size for path, size in sizes.items() if path.match(glob)) / 2**20 for name, glob in patterns.items()
    }
