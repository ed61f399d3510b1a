"""Large incompressible appends, the bytes that a server writes to disk for them, and the disk's own write rate."""

import contextlib
import os
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.loadgen.workloads import MEGABYTE
from benchmarks.loadgen.wrk import LoadError
from benchmarks.suite.cases import Measurement
from benchmarks.systems.base import SystemUnderTest

APPEND_BYTES = 256 * 1024
STREAMS = 8
CONTENT_TYPE = "application/octet-stream"
POOL_BYTES = 16 * 1024 * 1024
QUIET_S = 2.0
SETTLE_TIMEOUT_S = 120.0


def _random_blocks(size: int, count: int) -> Iterator[memoryview]:
    """Return slices of a random pool. Generating each block would take more CPU time than sending it."""
    pool = memoryview(os.urandom(POOL_BYTES))
    return (pool[start : start + size] for start in random.choices(range(POOL_BYTES - size), k=count))


def append_large(system: SystemUnderTest, megabytes: int) -> Measurement:
    """Append to ``STREAMS`` streams, with one append in flight on each. Measure MB/s and the write amplification."""
    count = megabytes * MEGABYTE // APPEND_BYTES // STREAMS
    bodies = {f"large/{index}": _random_blocks(APPEND_BYTES, count) for index in range(STREAMS)}

    def write(path: str) -> None:
        with contextlib.closing(system.connect()) as connection:
            for body in bodies[path]:
                connection.request("POST", f"/v1/stream/{path}", body, {"content-type": CONTENT_TYPE})
                response = connection.getresponse()
                response.read()
                if response.status != 204:
                    raise LoadError(f"{system.name}: append failed with HTTP {response.status}")

    for path in bodies:
        system.create(path, CONTENT_TYPE)
    written_before = _written_bytes(system.pid)
    started = time.perf_counter()
    with ThreadPoolExecutor(STREAMS) as threads:
        list(threads.map(write, bodies))
    seconds = time.perf_counter() - started
    if any(system.tail_position(path) < count * APPEND_BYTES for path in bodies):
        raise LoadError(f"{system.name}: fewer bytes were stored than acknowledged")
    stored = STREAMS * count * APPEND_BYTES
    return {
        "mb_per_s": stored / seconds / MEGABYTE,
        "write_amplification": (_settled_written_bytes(system.pid) - written_before) / stored,
    }


def _written_bytes(pid: int) -> int:
    """Return the bytes that a process has written to files, including those that it deleted before writeback."""
    counters = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(counters["write_bytes"])


def _settled_written_bytes(pid: int) -> int:
    """Wait until flushes and compactions have stopped, and return the bytes written."""
    deadline = time.monotonic() + SETTLE_TIMEOUT_S
    written = _written_bytes(pid)
    while time.monotonic() < deadline:
        time.sleep(QUIET_S)
        previous = written
        written = _written_bytes(pid)
        if written - previous < MEGABYTE:
            return written
    raise LoadError(f"the server is still writing {SETTLE_TIMEOUT_S:.0f} s after the last append")


def write_to_disk(directory: Path, megabytes: int) -> Measurement:
    """Measure the MB/s of sequential writes to one file, with an fdatasync after every ``STREAMS`` appends."""
    size = STREAMS * APPEND_BYTES
    blocks = _random_blocks(size, max(1, megabytes * MEGABYTE // size))
    written = 0
    started = time.perf_counter()
    with (directory / "sequential").open("wb", buffering=0) as file:
        for block in blocks:
            written += file.write(block)
            os.fdatasync(file.fileno())
    return {"mb_per_s": written / (time.perf_counter() - started) / MEGABYTE}
