"""A well-behaved client that measures its latencies during an attack.

Usage: python -m benchmarks.abuse.control_client PORT CONTROL_STREAM HOT_STREAM

Every ``PERIOD_S``, it appends to the control stream, reads that append back, appends a marker to the hot stream and
waits for its own SSE reader to receive the marker. For each line on standard input, it prints the latencies since the
previous line, in milliseconds.
"""

import asyncio
import json
import select
import sys
import time
from collections.abc import AsyncGenerator

from tests.support.raw_http import Connection, RequestError, Response
from tests.support.server_process import LOOPBACK

PERIOD_S = 0.02
OPERATIONS = ("append", "read", "delivery")
TEXT = {"content-type": "text/plain"}


class SseReader:
    """An SSE reader of one stream that looks for markers."""

    def __init__(self, port: int, target: str) -> None:
        self._connection, self._target = Connection(LOOPBACK, port), target
        self._chunks: AsyncGenerator[Response, None] | None = None

    async def ensure_open(self) -> None:
        """Start reading at the tail, unless the previous response is still open."""
        if self._chunks is None:
            self._chunks = self._connection.stream(f"{self._target}?offset=now&live=sse")
            if not await self.wait_for(b"upToDate"):
                raise EOFError(f"cannot open an SSE read of {self._target}")

    async def wait_for(self, marker: bytes) -> bool:
        """Read until ``marker`` arrives. Return False if the response ends first."""
        chunks, self._chunks, received = self._chunks, None, b""
        assert chunks is not None
        async for chunk in chunks:
            # The end of the previous chunk may hold the start of the marker.
            if marker in (received := received[-len(marker) :] + chunk.body):
                self._chunks = chunks
                return True
        return False


class ControlClient:
    def __init__(self, port: int, control_path: str, hot_path: str) -> None:
        self.control_target, self.hot_target = f"/v1/stream/{control_path}", f"/v1/stream/{hot_path}"
        self.connection, self.sse_reader = Connection(LOOPBACK, port), SseReader(port, self.hot_target)
        self.cycle_count = 0
        self.latencies_s: dict[str, list[float]] = {}
        self.failed: dict[str, int] = {}
        self.offset = ""

    async def run(self) -> None:
        """Run cycles and print reports until standard input closes."""
        self.offset = (await self.connection.request("HEAD", self.control_target)).offset
        due = time.perf_counter()
        while True:
            due = max(due + PERIOD_S, time.perf_counter())
            try:
                await self._run_cycle()
            except RequestError as error:
                self._count_failure(type(error).__name__, 0)
                await asyncio.sleep(0.1)
            await asyncio.sleep(due - time.perf_counter())
            while select.select([sys.stdin], [], [], 0)[0]:
                if not sys.stdin.readline():
                    return
                print(json.dumps(self.report()), flush=True)

    async def _run_cycle(self) -> None:
        self.cycle_count += 1
        body = b"%08d" % self.cycle_count + b"." * 92
        appended = await self._timed_request("append", "POST", self.control_target, body)
        if appended.status == 204:
            read = await self._timed_request("read", "GET", f"{self.control_target}?offset={self.offset}")
            if read.status == 200 and not read.body.startswith(body[:8]):
                raise RuntimeError(f"read returned {read.body[:20]!r}, expected the prefix {body[:8]!r}")
            self.offset = appended.offset
        await self.sse_reader.ensure_open()
        marker = b"mark-%08d-" % self.cycle_count
        started = time.perf_counter()
        response = await self.connection.request("POST", self.hot_target, TEXT, marker + b"." * 86)
        if response.status != 204:
            self._count_failure("delivery", response.status)
        # If the SSE response reaches its 60 s lifetime instead, the next one starts after the marker.
        elif await self.sse_reader.wait_for(marker):
            self.latencies_s.setdefault("delivery", []).append(time.perf_counter() - started)

    async def _timed_request(self, operation: str, method: str, target: str, body: bytes = b"") -> Response:
        started = time.perf_counter()
        response = await self.connection.request(method, target, TEXT if body else None, body)
        if response.status < 300:
            self.latencies_s.setdefault(operation, []).append(time.perf_counter() - started)
        else:
            self._count_failure(operation, response.status)
        return response

    def _count_failure(self, operation: str, status: int) -> None:
        name = f"{operation} {status}"
        self.failed[name] = self.failed.get(name, 0) + 1

    def report(self) -> dict[str, object]:
        report: dict[str, object] = {"failed": self.failed}
        for operation in OPERATIONS:
            latencies_s = sorted(self.latencies_s.get(operation, []))
            if latencies_s:
                report[operation] = {
                    "count": len(latencies_s),
                    "p50": latencies_s[len(latencies_s) // 2] * 1e3,
                    "p99": latencies_s[len(latencies_s) * 99 // 100] * 1e3,
                    "max": latencies_s[-1] * 1e3,
                }
        self.latencies_s, self.failed = {}, {}
        return report


if __name__ == "__main__":
    asyncio.run(ControlClient(int(sys.argv[1]), sys.argv[2], sys.argv[3]).run())
