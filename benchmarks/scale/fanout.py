"""Row 3: 100 streams with 100 SSE readers each, like the rooms of a chat application."""

import asyncio
import json
import subprocess
import sys
import time
from pathlib import Path

from benchmarks.loadgen import pipelined
from benchmarks.loadgen.latency import KIND
from benchmarks.loadgen.open_loop import Pace
from benchmarks.loadgen.workloads import MARK, ROOT, SIZE
from benchmarks.loadgen.wrk import LoadError
from benchmarks.scale.results import Lines, line
from benchmarks.suite.cases import Figures
from tests.support.server_process import Server, cpu_s, running_server

STREAMS, EACH = 100, 100
LASTS_S = 10.0
"""Duration of the append phase."""
LIMIT_S = 300.0
"""Timeout for all deliveries. It is generous, so that an overloaded node also finishes."""
RATES = (10, 5, 2)
"""Appends per second and stream. The target applies to the first rate."""


async def write(port: int, prefix: str, streams: int, per_second: int, until: subprocess.Popen[str]) -> str:
    """Append timestamped messages to all streams at a fixed rate, and return the reader process's result line."""

    def message(number: int) -> tuple[str, bytes]:
        return f"{prefix}{number % streams}", MARK + f"{time.monotonic():.6f};".encode().ljust(SIZE - 1, b"x")

    assert until.stdout is not None
    async with Pace(port, streams * per_second, message, KIND, streams * per_second * LASTS_S).running():
        return await asyncio.to_thread(until.stdout.readline)


def talk(server: Server, streams: int, each: int, per_second: int) -> Figures:
    """Measure the delivery latency in milliseconds and the node's CPU time per delivery in microseconds."""
    assert server.process is not None
    port, prefix = server.ports["http"], f"/v1/stream/rooms/{per_second}/"
    made = [pipelined.request("PUT", f"{prefix}{number}", KIND["content-type"], b"") for number in range(streams)]
    asyncio.run(pipelined.send(port, made, 1, pipelined.Progress()))
    words = [str(port), f"{prefix}{{}}?offset=-1&live=sse", str(streams * each), str(int(per_second * LASTS_S))]
    command = [
        sys.executable,
        "-m",
        "benchmarks.loadgen.sse_readers",
        *words,
        "--late",
        "--streams",
        str(streams),
        "--limit",
        str(LIMIT_S),
    ]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        if child.stdout.readline() != "ready\n":
            raise LoadError("SSE readers failed to connect")
        before, begun = cpu_s(server.process.pid), time.monotonic()
        result = json.loads(asyncio.run(write(port, prefix, streams, per_second, child)).removeprefix("result "))
        taken = cpu_s(server.process.pid) - before
    if result["delivered"] != streams * each * per_second * LASTS_S:
        raise LoadError(f"only {result['delivered']} messages were delivered")
    return {
        "rate": result["p99_ms"],
        "p50_ms": result["p50_ms"],
        "p99_ms": result["p99_ms"],
        "deliveries_s": result["delivered"] / (result["ended"] - begun),
        "readers_cpu": result["cpu"] / (result["ended"] - begun),
        "cpu_us_per_delivery": taken * 1e6 / result["delivered"],
    }


def measure(folder: Path, _: Path, share: float) -> Lines:
    """Measure at the target rate and at two lower rates."""
    streams = max(1, int(STREAMS * share))
    with running_server(folder=folder / "node", max_connections=str(STREAMS * EACH + 1000)) as server:
        for per_second in RATES:
            title = f"{streams} streams x {EACH} SSE readers, {per_second} appends/s per stream: p99"
            found = talk(server, streams, EACH, per_second)
            yield line(f"3, {per_second}/s", title, "ms", found, most=100 if per_second == RATES[0] else None)
