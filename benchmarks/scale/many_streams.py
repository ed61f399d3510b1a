"""Row 1: memory per stream, restarts, append latency and the join of a second node with a million streams."""

import asyncio
import random
import statistics
import time
from pathlib import Path

from benchmarks.loadgen import pipelined
from benchmarks.loadgen.wrk import LoadError
from benchmarks.scale.ab_latency import beside
from benchmarks.scale.results import Lines, line
from benchmarks.scenarios.soak import disk_mib
from benchmarks.suite.cases import Figures
from tests.robustness.crash.wire import Connection
from tests.support.server_process import LOOPBACK, Server, running, running_server

STREAMS = 1_000_000
BODY = b"x" * 100
READS = 500
CONNECTIONS = 64
JOIN_LIMIT = 1800.0


def path(number: int) -> str:
    return f"/v1/stream/many/{number % 1000:03d}/{number:07d}"


async def first_reads(port: int, streams: int) -> Figures:
    """Measure the latency of the first read of randomly chosen streams, in milliseconds."""
    connection = Connection(LOOPBACK, port)
    taken = []
    for number in random.Random(1).sample(range(streams), min(READS, streams)):
        begun = time.perf_counter()
        answer = await connection.request("GET", f"{path(number)}?offset=-1")
        taken.append((time.perf_counter() - begun) * 1000)
        if answer.body != BODY:
            raise LoadError(f"stream {number} has unexpected content: {answer.body[:200]!r}")
    connection.close()
    return {
        "rate": statistics.median(taken),
        "p50_ms": statistics.median(taken),
        "p99_ms": sorted(taken)[len(taken) * 99 // 100],
    }


def restarted_s(server: Server) -> float:
    """Return the longer of the times to become ready after SIGKILL and after SIGTERM, in seconds."""
    taken = []
    for end in (server.kill, server.stop):
        end()
        begun = time.perf_counter()
        server.start()
        taken.append(time.perf_counter() - begun)
    return max(taken)


def joined_s(server: Server, folder: Path) -> float:
    """Return the seconds that a second node needs to join and catch up."""
    other = Server(folder, ["--node", "n2", "--join", f"{LOOPBACK}:{server.ports['peer']}"])
    begun = time.perf_counter()
    other.start(JOIN_LIMIT)
    taken = time.perf_counter() - begun
    other.kill()
    return taken


def measure(folder: Path, _: Path, share: float) -> Lines:
    """Create the streams, then measure their cost."""
    count = int(STREAMS * share)
    with running_server(folder=folder / "empty") as empty, running(Server(folder / "full")) as full:
        normal = full.resident_mb()
        requests = (pipelined.request("PUT", path(number), "text/plain", BODY) for number in range(count))
        begun = time.perf_counter()
        asyncio.run(pipelined.send(full.ports["http"], requests, CONNECTIONS, pipelined.Progress()))
        yield line("1", f"creation rate of {count:,} streams", "/s", count / (time.perf_counter() - begun))
        yield line("1, created", "memory per stream after creation", "bytes", each_bytes(full, normal, count), most=300)
        yield line("1, disk", "disk usage per stream", "bytes", disk_bytes(full) / count)
        yield line("1, restart", "restart time", "s", restarted_s(full), most=10)
        yield line("1, reads", "first read of a stream", "ms", asyncio.run(first_reads(full.ports["http"], count)))
        yield line(
            "1, memory", "memory per stream after restart and reads", "bytes", each_bytes(full, normal, count), most=300
        )
        yield line("1, append", "append latency relative to an empty node", "x", beside(full, empty), most=1.2)
        yield line("1, snapshot", "time for a second node to catch up", "s", joined_s(full, folder / "n2"), most=60)
        full.kill()  # A graceful stop could not transfer leadership, because the other member is down.


def disk_bytes(server: Server) -> float:
    """Return the size of the node's data directory, excluding the ballast file."""
    data = server.folder / "data"
    return disk_mib(data)["disk"] * 2**20 - (data / "ballast").stat().st_size


def each_bytes(server: Server, normal_mib: float, count: int) -> Figures:
    """Return the growth in resident memory per stream, in bytes."""
    return {
        "rate": (server.resident_mb() - normal_mib) * 2**20 / count,
        "growth_mib": server.resident_mb() - normal_mib,
    }
