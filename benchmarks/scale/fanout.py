"""Row 3: 100 streams with 100 SSE readers each, like the rooms of a chat application."""

import asyncio
import json
import subprocess
import sys
import time
from pathlib import Path

from benchmarks.loadgen import pipelined
from benchmarks.loadgen.open_loop import OpenLoopLoad
from benchmarks.loadgen.workloads import MARKER, RECORD_BYTES, ROOT
from benchmarks.loadgen.wrk import LoadError
from benchmarks.scale.results import RowResults, absolute_result
from benchmarks.suite.cases import Measurement
from tests.support.server_process import Server, cpu_s, running_server

HEADERS = {"content-type": "text/plain"}
STREAMS = 100
READERS_PER_STREAM = 100
DURATION_S = 10.0
"""Duration of the append phase."""
TIMEOUT_S = 300.0
"""Timeout for all deliveries. It is generous, so that an overloaded node also finishes."""
RATES = (10, 5, 2)
"""Appends per second and stream. The target applies to the first rate."""


async def append_until_delivered(
    port: int, prefix: str, streams: int, rate: int, reader_process: subprocess.Popen[str]
) -> str:
    """Append timestamped messages to all streams at a fixed rate, and return the reader process's result line."""

    def message(index: int) -> tuple[str, bytes]:
        return f"{prefix}{index % streams}", MARKER + f"{time.monotonic():.6f};".encode().ljust(RECORD_BYTES - 1, b"x")

    assert reader_process.stdout is not None
    async with OpenLoopLoad(port, streams * rate, message, HEADERS, streams * rate * DURATION_S).running():
        return await asyncio.to_thread(reader_process.stdout.readline)


def run_fanout(server: Server, streams: int, readers_per_stream: int, rate: int) -> Measurement:
    """Measure the delivery latency in milliseconds and the node's CPU time per delivery in microseconds."""
    assert server.process is not None
    port = server.ports["http"]
    prefix = f"/v1/stream/rooms/{rate}/"
    creates = [
        pipelined.encode_request("PUT", f"{prefix}{index}", HEADERS["content-type"], b"") for index in range(streams)
    ]
    asyncio.run(pipelined.send(port, creates, 1, pipelined.Progress()))
    args = [
        str(port),
        f"{prefix}{{}}?offset=-1&live=sse",
        str(streams * readers_per_stream),
        str(int(rate * DURATION_S)),
    ]
    command = [
        sys.executable,
        "-m",
        "benchmarks.loadgen.sse_readers",
        *args,
        "--late",
        "--streams",
        str(streams),
        "--limit",
        str(TIMEOUT_S),
    ]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        if child.stdout.readline() != "ready\n":
            raise LoadError("SSE readers failed to connect")
        cpu_before_s = cpu_s(server.process.pid)
        started = time.monotonic()
        result = json.loads(
            asyncio.run(append_until_delivered(port, prefix, streams, rate, child)).removeprefix("result ")
        )
        cpu_used_s = cpu_s(server.process.pid) - cpu_before_s
    if result["delivered"] != streams * readers_per_stream * rate * DURATION_S:
        raise LoadError(f"only {result['delivered']} messages were delivered")
    return {
        "rate": result["p99_ms"],
        "p50_ms": result["p50_ms"],
        "p99_ms": result["p99_ms"],
        "deliveries_s": result["delivered"] / (result["ended"] - started),
        "readers_cpu": result["cpu"] / (result["ended"] - started),
        "cpu_us_per_delivery": cpu_used_s * 1e6 / result["delivered"],
    }


def measure(data_dir: Path, _: Path, scale: float) -> RowResults:
    """Measure at the target rate and at two lower rates."""
    streams = max(1, int(STREAMS * scale))
    with running_server(folder=data_dir / "node", max_connections=str(STREAMS * READERS_PER_STREAM + 1000)) as server:
        for rate in RATES:
            title = f"{streams} streams x {READERS_PER_STREAM} SSE readers, {rate} appends/s per stream: p99"
            result = run_fanout(server, streams, READERS_PER_STREAM, rate)
            yield absolute_result(f"3, {rate}/s", title, "ms", result, max_value=100 if rate == RATES[0] else None)
