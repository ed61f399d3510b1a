"""Row 7: random reads, restarts and the join of a second node with one 20 GB stream."""

import asyncio
import random
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.loadgen.wrk import LoadError
from benchmarks.scale.many_streams import disk_bytes, joined_s, restarted_s
from benchmarks.scale.results import Lines, line
from benchmarks.suite.cases import Figures
from tests.robustness.crash.wire import Connection
from tests.support.server_process import LOOPBACK, Server, running

GIGABYTES = 20
APPEND_BYTES, CONNECTIONS = 65_536, 16
READS = 1000
TARGET = "/v1/stream/large"
KIND = {"content-type": "application/octet-stream"}


async def fill(port: int, appends: int) -> list[str]:
    """Append incompressible data and return the offset after each append."""
    left, offsets = iter(range(appends)), list[str]()

    async def client(left: Iterator[int]) -> None:
        connection = Connection(LOOPBACK, port)
        for number in left:
            answer = await connection.request("POST", TARGET, KIND, random.Random(number).randbytes(APPEND_BYTES))
            if answer.status != 204:
                raise LoadError(f"append failed with HTTP {answer.status}: {answer.body[:200]!r}")
            offsets.append(answer.offset)
        connection.close()

    maker = Connection(LOOPBACK, port)
    await maker.request("PUT", TARGET, KIND)
    maker.close()
    await asyncio.gather(*(client(left) for _ in range(CONNECTIONS)))
    return offsets


async def reads(port: int, offsets: list[str]) -> Figures:
    """Measure the time to read a complete page at random offsets, in milliseconds."""
    connection, taken, size = Connection(LOOPBACK, port), list[float](), 0
    for offset in random.Random(1).choices(offsets[:-1], k=READS):
        begun = time.perf_counter()
        answer = await connection.request("GET", f"{TARGET}?offset={offset}")
        taken.append((time.perf_counter() - begun) * 1000)
        if answer.status != 200 or len(answer.body) < APPEND_BYTES:
            raise LoadError(
                f"unexpected response to a read at {offset}: HTTP {answer.status}, {len(answer.body)} bytes"
            )
        size += len(answer.body)
    connection.close()
    taken.sort()
    return {"rate": taken[READS * 99 // 100], "p50_ms": taken[READS // 2], "page_kib": size / READS / 1024}


def measure(folder: Path, _: Path, share: float) -> Lines:
    """Fill the stream, then measure disk usage, restart time, read latency and join time."""
    appends = int(GIGABYTES * share * 1e9 / APPEND_BYTES)
    with running(Server(folder / "node")) as server:
        begun = time.monotonic()
        offsets = asyncio.run(fill(server.ports["http"], appends))
        rate = appends * APPEND_BYTES / 1e6 / (time.monotonic() - begun)
        yield line("7", f"one stream of {GIGABYTES * share:g} GB, in appends of 64 KiB", "MB/s", rate)
        stored = disk_bytes(server) / (appends * APPEND_BYTES)
        yield line("7, disk", "disk usage relative to the incompressible data", "x", stored)
        yield line("7, restart", "restart time", "s", restarted_s(server))
        yield line(
            "7, reads",
            "page read at a random offset, p99",
            "ms",
            asyncio.run(reads(server.ports["http"], offsets)),
            most=10,
        )
        yield line("7, snapshot", "time for a second node to catch up", "s", joined_s(server, folder / "n2"))
        server.kill()
