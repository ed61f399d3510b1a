"""Row 1: memory per stream, restarts, append latency and the join of a second node with a million streams."""

import asyncio
import random
import statistics
import time
from pathlib import Path

from benchmarks.loadgen import pipelined
from benchmarks.loadgen.wrk import LoadError
from benchmarks.scale.ab_latency import compare_append_latency
from benchmarks.scale.results import RowResults, absolute_result
from benchmarks.suite.cases import Measurement
from benchmarks.suite.machine import disk_mib
from tests.support.raw_http import Connection
from tests.support.server_process import LOOPBACK, Server, running, running_server

STREAMS = 1_000_000
BODY = b"x" * 100
READS = 500
CONNECTIONS = 64
JOIN_TIMEOUT_S = 1800.0


def stream_url_path(index: int) -> str:
    return f"/v1/stream/many/{index % 1000:03d}/{index:07d}"


async def measure_first_reads(port: int, streams: int) -> Measurement:
    """Measure the latency of the first read of randomly chosen streams, in milliseconds."""
    connection = Connection(LOOPBACK, port)
    latencies_ms = []
    for index in random.Random(1).sample(range(streams), min(READS, streams)):
        started = time.perf_counter()
        response = await connection.request("GET", f"{stream_url_path(index)}?offset=-1")
        latencies_ms.append((time.perf_counter() - started) * 1000)
        if response.body != BODY:
            raise LoadError(f"stream {index} has unexpected content: {response.body[:200]!r}")
    connection.close()
    return {
        "rate": statistics.median(latencies_ms),
        "p50_ms": statistics.median(latencies_ms),
        "p99_ms": sorted(latencies_ms)[len(latencies_ms) * 99 // 100],
    }


def measure_restart_s(server: Server) -> float:
    """Return the longer of the times to become ready after SIGKILL and after SIGTERM, in seconds."""
    durations_s = []
    for terminate in (server.kill, server.stop):
        terminate()
        started = time.perf_counter()
        server.start()
        durations_s.append(time.perf_counter() - started)
    return max(durations_s)


def measure_join_s(server: Server, data_dir: Path) -> float:
    """Return the seconds that a second node needs to join and catch up."""
    joiner = Server(data_dir, ["--node", "n2", "--join", f"{LOOPBACK}:{server.ports['peer']}"])
    started = time.perf_counter()
    joiner.start(JOIN_TIMEOUT_S)
    elapsed_s = time.perf_counter() - started
    joiner.kill()
    return elapsed_s


def measure(data_dir: Path, _: Path, scale: float) -> RowResults:
    """Create the streams, then measure their cost."""
    count = int(STREAMS * scale)
    with running_server(folder=data_dir / "empty") as empty, running(Server(data_dir / "full")) as loaded:
        baseline_mib = loaded.resident_mb()
        requests = (
            pipelined.encode_request("PUT", stream_url_path(index), "text/plain", BODY) for index in range(count)
        )
        started = time.perf_counter()
        asyncio.run(pipelined.send(loaded.ports["http"], requests, CONNECTIONS, pipelined.Progress()))
        yield absolute_result("1", f"creation rate of {count:,} streams", "/s", count / (time.perf_counter() - started))
        yield absolute_result(
            "1, created",
            "memory per stream after creation",
            "bytes",
            memory_per_stream(loaded, baseline_mib, count),
            max_value=300,
        )
        yield absolute_result("1, disk", "disk usage per stream", "bytes", disk_bytes(loaded) / count)
        yield absolute_result("1, restart", "restart time", "s", measure_restart_s(loaded), max_value=10)
        yield absolute_result(
            "1, reads", "first read of a stream", "ms", asyncio.run(measure_first_reads(loaded.ports["http"], count))
        )
        yield absolute_result(
            "1, memory",
            "memory per stream after restart and reads",
            "bytes",
            memory_per_stream(loaded, baseline_mib, count),
            max_value=300,
        )
        yield absolute_result(
            "1, append",
            "append latency relative to an empty node",
            "x",
            compare_append_latency(loaded, empty),
            max_value=1.2,
        )
        yield absolute_result(
            "1, snapshot",
            "time for a second node to catch up",
            "s",
            measure_join_s(loaded, data_dir / "n2"),
            max_value=60,
        )
        loaded.kill()  # A graceful stop could not transfer leadership, because the other member is down.


def disk_bytes(server: Server) -> float:
    """Return the size of the node's data directory, excluding the ballast file."""
    data = server.folder / "data"
    return disk_mib(data)["disk_mib"] * 2**20 - (data / "ballast").stat().st_size


def memory_per_stream(server: Server, baseline_mib: float, count: int) -> Measurement:
    """Return the growth in resident memory per stream, in bytes."""
    return {
        "rate": (server.resident_mb() - baseline_mib) * 2**20 / count,
        "growth_mib": server.resident_mb() - baseline_mib,
    }
