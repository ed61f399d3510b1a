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
from benchmarks.suite.cases import Figures
from benchmarks.systems.base import Contender, Tracer
from tests.support.server_process import LOOPBACK

ROOT = Path(__file__).parents[2]
SIZE = 100
MEGABYTE = 1_000_000
MARK = b"@"
FILLERS = 128
"""Connections used to fill a stream. With this many, appends share log entries as they do with many writers."""
LARGE = 10_000
"""Appends of at least this many bytes are not pipelined."""


def make_streams(contender: Contender, prefix: str, streams: int) -> None:
    for number in range(streams):
        contender.create(f"{prefix}{number}", "text/plain")


def appends(contender: Contender, prefix: str, streams: int, connections: int, seconds: float) -> Figures:
    """Run closed-loop appends, one in flight per connection, and verify that the acknowledged bytes were stored."""
    begun, syncs = _stored(contender, prefix, streams), contender.syncs()
    found = wrk([contender.server.url], "append.lua", [f"/v1/stream/{prefix}", str(streams)], connections, seconds)
    # The file-backed reference server fails some appends with HTTP 500 when more than 100 streams are in use. Those
    # appends are not counted.
    if found["failed"] and contender.name == "ours":
        raise LoadError(f"{contender.name}: {found['failed']:.0f} appends failed")
    grown = _stored(contender, prefix, streams) - begun
    if grown < found["succeeded"] * SIZE:
        raise LoadError(
            f"{contender.name}: {found['succeeded']:.0f} appends were acknowledged, but only {grown} bytes stored"
        )
    now = contender.syncs()
    if syncs is not None and now is not None:
        found |= {"syncs": now - syncs, "appends_per_sync": found["succeeded"] / max(1, now - syncs)}
    return found


def _stored(contender: Contender, prefix: str, streams: int) -> int:
    return sum(contender.tail(f"{prefix}{number}") for number in range(streams))


def traced_syncs(contender: Contender, prefix: str, connections: int, report: Path) -> dict[str, float] | None:
    """Count appends and fsync system calls with strace in a separate run. Return None if strace cannot attach."""
    assert contender.server.process is not None
    if not Tracer.available():
        return None
    tracer = Tracer(contender.server.process.pid, report)
    attached = tracer.attached()
    try:
        begun = _stored(contender, prefix, 1)
        result = appends(contender, prefix, 1, connections, 1) if attached else None
        grown = _stored(contender, prefix, 1) - begun
    finally:
        calls = tracer.count()
    if result is None or calls is None:
        return None
    return {"appends": grown / SIZE, "calls": calls}


def fill(contender: Contender, path: str, size: int, megabytes: int) -> None:
    """Create a stream and fill it with ``megabytes`` MB of concurrent appends of ``size`` bytes each."""
    contender.create(path, "application/octet-stream")
    count = megabytes * MEGABYTE // size
    one = pipelined.request("POST", f"/v1/stream/{path}", "application/octet-stream", b"x" * size)
    connections, at_a_time = (FILLERS, pipelined.AT_A_TIME) if size < LARGE else (2, 1)
    requests = itertools.repeat(one, count)
    asyncio.run(pipelined.send(contender.server.ports["http"], requests, connections, pipelined.Progress(), at_a_time))


def catch_up(contender: Contender, path: str, megabytes: int, passes: int = 3) -> dict[str, float]:
    """Measure the MB/s of one reader that pages through the whole stream ``passes`` times."""
    connection = contender.connect()
    buffer = memoryview(bytearray(MEGABYTE))
    total = 0
    begun = time.perf_counter()
    try:
        for _ in range(passes):
            offset, caught_up = "-1", False
            while not caught_up:
                connection.request("GET", f"/v1/stream/{path}?offset={offset}")
                answer = connection.getresponse()
                if answer.status != 200:
                    raise LoadError(f"{contender.name}: read failed with HTTP {answer.status}")
                while count := answer.readinto(buffer):
                    total += count
                offset, caught_up = answer.headers["stream-next-offset"], "stream-up-to-date" in answer.headers
    finally:
        connection.close()
    seconds = time.perf_counter() - begun
    if total != passes * megabytes * MEGABYTE:
        raise LoadError(f"{contender.name}: read {total} bytes, expected {passes * megabytes} MB")
    return {"rate": total / seconds / 1e6}


def fan_out(contender: Contender, path: str, readers: int, messages: int) -> dict[str, float]:
    """Measure deliveries per second from one writer to many SSE readers, from the first append to the last delivery."""
    contender.create(path, "text/plain")
    words = [str(contender.server.ports["http"]), f"/v1/stream/{path}?offset=-1&live=sse", str(readers), str(messages)]
    child = subprocess.Popen(
        [sys.executable, "-m", "benchmarks.loadgen.sse_readers", *words],
        cwd=ROOT,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
    )
    connection = contender.connect()
    try:
        assert child.stdout is not None
        _line(child.stdout, "ready")
        begun = time.monotonic()
        for _ in range(messages):
            connection.request("POST", f"/v1/stream/{path}", MARK + b"x" * (SIZE - 1), {"content-type": "text/plain"})
            answer = connection.getresponse()
            answer.read()
            if answer.status != 204:
                raise LoadError(f"{contender.name}: append failed with HTTP {answer.status}")
        written = time.monotonic() - begun
        result = json.loads(_line(child.stdout, "result"))
        child.wait(30)
    finally:
        connection.close()
        child.kill()
        child.communicate()
    if result["delivered"] != readers * messages:
        raise LoadError(f"{contender.name}: {result['delivered']} of {readers * messages} messages were delivered")
    return {
        "rate": result["delivered"] / (result["ended"] - begun),
        "appends_seconds": written,
        "readers_cpu": result["cpu"],
    }


def open_slow_reader(port: int, path: str) -> socket.socket:
    """Open an SSE request whose response is never read."""
    reader = socket.create_connection((LOOPBACK, port), timeout=10)
    reader.sendall(f"GET /v1/stream/{path}?offset=-1&live=sse HTTP/1.1\r\nhost: a\r\n\r\n".encode())
    return reader


def _line(pipe: IO[str], start: str) -> str:
    """Return the reader process's next line without its prefix. That process has a timeout, so this call needs none."""
    line = pipe.readline()
    if not line.startswith(start):
        raise LoadError(f"expected {start!r} from the SSE reader process, got {line!r}")
    return line.removeprefix(start).strip()
