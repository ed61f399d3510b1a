"""Append-to-delivery latency, for one long-poll on an idle server and for many SSE readers at a fixed rate."""

import asyncio
import json
import statistics
import subprocess
import sys
import time

from benchmarks.loadgen.workloads import MARKER, RECORD_BYTES, ROOT
from benchmarks.loadgen.wrk import LoadError
from benchmarks.systems.base import SystemUnderTest
from tests.robustness.crash.wire import Connection

HEADERS = {"content-type": "text/plain"}
PAUSE_S = 0.02
"""Pause before each append, so that the server is idle when it arrives."""


async def _sample_long_polls(write_port: int, read_port: int, path: str, seconds: float) -> list[float]:
    """Return the seconds from the start of each append until a waiting long-poll returns it."""
    writer, reader = Connection("127.0.0.1", write_port), Connection("127.0.0.1", read_port)
    target = f"/v1/stream/{path}"
    await writer.request("PUT", target, HEADERS)
    offset = (await writer.request("POST", target, HEADERS, b"x" * RECORD_BYTES)).offset
    latencies_s = []
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        poll_task = asyncio.ensure_future(reader.request("GET", f"{target}?offset={offset}&live=long-poll"))
        await asyncio.sleep(PAUSE_S)
        started = time.perf_counter()
        append_task = asyncio.ensure_future(writer.request("POST", target, HEADERS, b"x" * RECORD_BYTES))
        response = await poll_task
        latencies_s.append(time.perf_counter() - started)
        if response.status != 200 or (await append_task).status != 204:
            raise LoadError(f"long-poll or its append failed; the long-poll returned HTTP {response.status}")
        offset = response.offset
    writer.close()
    reader.close()
    return latencies_s


def long_poll_latency(write_port: int, read_port: int, path: str, seconds: float) -> dict[str, float]:
    """Measure the append-to-delivery latency of one waiting long-poll, in milliseconds."""
    latencies_s = sorted(asyncio.run(_sample_long_polls(write_port, read_port, path, seconds)))
    median = statistics.median(latencies_s) * 1e3
    return {
        "rate": median,
        "p50_ms": median,
        "p99_ms": latencies_s[int(len(latencies_s) * 0.99)] * 1e3,
        "appends": len(latencies_s),
    }


def sse_latency(system: SystemUnderTest, path: str, readers: int, rate: float, seconds: float) -> dict[str, float]:
    """Measure the delivery latency of many SSE readers at a fixed append rate, in milliseconds.

    Each message carries its send time. The writer and the reader process use the same monotonic clock.
    """
    system.create(path, "text/plain")
    messages = max(1, round(rate * seconds))
    args = [str(system.server.ports["http"]), f"/v1/stream/{path}?offset=-1&live=sse", str(readers), str(messages)]
    child = subprocess.Popen(
        [sys.executable, "-m", "benchmarks.loadgen.sse_readers", *args, "--late"],
        cwd=ROOT,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
    )
    connection = system.connect()
    try:
        assert child.stdout is not None
        if not child.stdout.readline().startswith("ready"):
            raise LoadError("SSE readers failed to connect")
        due = time.monotonic()
        for _ in range(messages):
            time.sleep(max(0.0, due - time.monotonic()))
            due += 1 / rate
            body = MARKER + f"{time.monotonic():.6f};".encode().ljust(RECORD_BYTES - 1, b"x")
            connection.request("POST", f"/v1/stream/{path}", body, HEADERS)
            response = connection.getresponse()
            response.read()
            if response.status != 204:
                raise LoadError(f"{system.name}: append failed with HTTP {response.status}")
        result = json.loads(child.stdout.readline().removeprefix("result "))
        child.wait(30)
    finally:
        connection.close()
        child.kill()
        child.communicate()
    if result["delivered"] != readers * messages:
        raise LoadError(f"{system.name}: {result['delivered']} of {readers * messages} messages were delivered")
    return {"rate": result["p99_ms"], "p50_ms": result["p50_ms"], "p99_ms": result["p99_ms"]}
