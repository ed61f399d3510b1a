"""The workloads: appends through wrk, catch-up reads on one connection, and SSE fan-out from one stream."""

import asyncio
import itertools
import json
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import IO

from benchmarks.loadgen import pipelined
from benchmarks.loadgen.wrk import LoadError, wrk
from benchmarks.suite.cases import Measurement
from benchmarks.systems.base import SystemUnderTest
from tests.support.server_process import LOOPBACK

ROOT = Path(__file__).parents[2]
RECORD_BYTES = 100
MEGABYTE = 1_000_000
MARKER = b"@"
FILL_CONNECTIONS = 128
"""Connections used to fill a stream. With this many, appends share log entries as they do with many writers."""
LARGE_APPEND_BYTES = 10_000
"""Appends of at least this many bytes are not pipelined."""


def run_appends(
    system: SystemUnderTest, prefix: str, streams: int, connections: int, seconds: float, urls: list[str] | None = None
) -> Measurement:
    """Run closed-loop appends, one in flight per connection, and verify that the acknowledged bytes were stored.

    The connections are divided among ``urls``, which default to the system's own.
    """
    bytes_before = total_stream_bytes(system, prefix, streams)
    syncs_before = system.fsync_count()
    result = wrk(
        urls or [system.server.url], "append.lua", [f"/v1/stream/{prefix}", str(streams)], connections, seconds
    )
    if result["failed"]:
        raise LoadError(f"{system.name}: {result['failed']:.0f} appends failed")
    added_bytes = total_stream_bytes(system, prefix, streams) - bytes_before
    if added_bytes < result["succeeded"] * RECORD_BYTES:
        raise LoadError(
            f"{system.name}: {result['succeeded']:.0f} appends were acknowledged, but only {added_bytes} bytes stored"
        )
    syncs_after = system.fsync_count()
    if syncs_before is not None and syncs_after is not None:
        result |= {
            "syncs": syncs_after - syncs_before,
            "appends_per_sync": result["succeeded"] / max(1, syncs_after - syncs_before),
        }
    return result


def total_stream_bytes(system: SystemUnderTest, prefix: str, streams: int) -> int:
    """Return the sum of the tail positions of the streams ``PREFIX0``, ``PREFIX1`` and so on."""
    return sum(system.tail_position(f"{prefix}{index}") for index in range(streams))


def fill(system: SystemUnderTest, path: str, size: int, count: int) -> None:
    """Create a stream and fill it with ``count`` concurrent appends of ``size`` bytes each."""
    system.create(path, "application/octet-stream")
    request = pipelined.encode_request("POST", f"/v1/stream/{path}", "application/octet-stream", b"x" * size)
    connections, depth = (FILL_CONNECTIONS, pipelined.PIPELINE_DEPTH) if size < LARGE_APPEND_BYTES else (2, 1)
    requests = itertools.repeat(request, count)
    asyncio.run(pipelined.send(system.port, requests, connections, pipelined.Progress(), depth))


def catch_up(system: SystemUnderTest, path: str, megabytes: int, passes: int = 3) -> dict[str, float]:
    """Measure the MB/s of one reader that pages through the whole stream ``passes`` times."""
    connection = system.connect()
    buffer = memoryview(bytearray(MEGABYTE))
    total = 0
    started = time.perf_counter()
    try:
        for _ in range(passes):
            offset = "-1"
            caught_up = False
            while not caught_up:
                connection.request("GET", f"/v1/stream/{path}?offset={offset}")
                response = connection.getresponse()
                if response.status != 200:
                    raise LoadError(f"{system.name}: read failed with HTTP {response.status}")
                while count := response.readinto(buffer):
                    total += count
                offset = response.headers["stream-next-offset"]
                caught_up = "stream-up-to-date" in response.headers
    finally:
        connection.close()
    seconds = time.perf_counter() - started
    if total != passes * megabytes * MEGABYTE:
        raise LoadError(f"{system.name}: read {total} bytes, expected {passes * megabytes} MB")
    return {"rate": total / seconds / 1e6}


def fan_out(system: SystemUnderTest, path: str, readers: int, messages: int) -> dict[str, float]:
    """Measure deliveries per second from one writer to many SSE readers, from the first append to the last delivery."""
    system.create(path, "text/plain")
    args = [str(system.port), f"/v1/stream/{path}?offset=-1&live=sse", str(readers), str(messages)]
    child = subprocess.Popen(
        [sys.executable, "-m", "benchmarks.loadgen.sse_readers", *args],
        cwd=ROOT,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
    )
    connection = system.connect()
    try:
        assert child.stdout is not None
        _expect_line(child.stdout, "ready")
        started = time.monotonic()
        for _ in range(messages):
            connection.request(
                "POST", f"/v1/stream/{path}", MARKER + b"x" * (RECORD_BYTES - 1), {"content-type": "text/plain"}
            )
            response = connection.getresponse()
            response.read()
            if response.status != 204:
                raise LoadError(f"{system.name}: append failed with HTTP {response.status}")
        append_time_s = time.monotonic() - started
        result = json.loads(_expect_line(child.stdout, "result"))
        child.wait(30)
    finally:
        connection.close()
        child.kill()
        child.communicate()
    if result["delivered"] != readers * messages:
        raise LoadError(f"{system.name}: {result['delivered']} of {readers * messages} messages were delivered")
    return {
        "rate": result["delivered"] / (result["ended"] - started),
        "appends_seconds": append_time_s,
        "readers_cpu": result["cpu"],
    }


def open_stalled_reader(port: int, path: str) -> socket.socket:
    """Open an SSE request whose response is never read."""
    reader = socket.socket()
    # With loopback's 64 KiB segments, the kernel would buffer megabytes before the server notices the stall.
    reader.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
    reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    reader.connect((LOOPBACK, port))
    reader.sendall(f"GET /v1/stream/{path}?offset=-1&live=sse HTTP/1.1\r\nhost: a\r\n\r\n".encode())
    return reader


def _expect_line(pipe: IO[str], prefix: str) -> str:
    """Return the reader process's next line without its prefix. That process has a timeout, so this call needs none."""
    line = pipe.readline()
    if not line.startswith(prefix):
        raise LoadError(f"expected {prefix!r} from the SSE reader process, got {line!r}")
    return line.removeprefix(prefix).strip()
