"""Row 7: random reads, restarts and the join of a second node with one 20 GB stream."""

import asyncio
import random
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.loadgen.wrk import LoadError
from benchmarks.scale.many_streams import disk_bytes, measure_join_s, measure_restart_s
from benchmarks.scale.results import RowResults, absolute_result
from benchmarks.suite.cases import Measurement
from tests.support.raw_http import Connection
from tests.support.server_process import LOOPBACK, Server, running

GIGABYTES = 20
APPEND_BYTES = 65_536
CONNECTIONS = 16
READS = 1000
TARGET = "/v1/stream/large"
HEADERS = {"content-type": "application/octet-stream"}


async def fill(port: int, appends: int) -> list[str]:
    """Append incompressible data and return the offset after each append."""
    remaining = iter(range(appends))
    offsets = list[str]()

    async def client(remaining: Iterator[int]) -> None:
        connection = Connection(LOOPBACK, port)
        for index in remaining:
            response = await connection.request("POST", TARGET, HEADERS, random.Random(index).randbytes(APPEND_BYTES))
            if response.status != 204:
                raise LoadError(f"append failed with HTTP {response.status}: {response.body[:200]!r}")
            offsets.append(response.offset)
        connection.close()

    setup_connection = Connection(LOOPBACK, port)
    await setup_connection.request("PUT", TARGET, HEADERS)
    setup_connection.close()
    await asyncio.gather(*(client(remaining) for _ in range(CONNECTIONS)))
    return offsets


async def measure_random_reads(port: int, offsets: list[str]) -> Measurement:
    """Measure the time to read a complete page at random offsets, in milliseconds."""
    connection = Connection(LOOPBACK, port)
    latencies_ms = list[float]()
    total_bytes = 0
    for offset in random.Random(1).choices(offsets[:-1], k=READS):
        started = time.perf_counter()
        response = await connection.request("GET", f"{TARGET}?offset={offset}&paged=true")
        latencies_ms.append((time.perf_counter() - started) * 1000)
        if response.status != 200 or len(response.body) < APPEND_BYTES:
            raise LoadError(
                f"unexpected response to a read at {offset}: HTTP {response.status}, {len(response.body)} bytes"
            )
        total_bytes += len(response.body)
    connection.close()
    latencies_ms.sort()
    return {
        "rate": latencies_ms[READS * 99 // 100],
        "p50_ms": latencies_ms[READS // 2],
        "page_kib": total_bytes / READS / 1024,
    }


def measure(data_dir: Path, _: Path, scale: float) -> RowResults:
    """Fill the stream, then measure disk usage, restart time, read latency and join time."""
    appends = int(GIGABYTES * scale * 1e9 / APPEND_BYTES)
    with running(Server(data_dir / "node")) as server:
        started = time.monotonic()
        offsets = asyncio.run(fill(server.ports["http"], appends))
        rate = appends * APPEND_BYTES / 1e6 / (time.monotonic() - started)
        yield absolute_result("7", f"one stream of {GIGABYTES * scale:g} GB, in appends of 64 KiB", "MB/s", rate)
        disk_ratio = disk_bytes(server) / (appends * APPEND_BYTES)
        yield absolute_result("7, disk", "disk usage relative to the incompressible data", "x", disk_ratio)
        yield absolute_result("7, restart", "restart time", "s", measure_restart_s(server))
        yield absolute_result(
            "7, reads",
            "page read at a random offset, p99",
            "ms",
            asyncio.run(measure_random_reads(server.ports["http"], offsets)),
            max_value=10,
        )
        yield absolute_result(
            "7, snapshot", "time for a second node to catch up", "s", measure_join_s(server, data_dir / "n2")
        )
        server.kill()
