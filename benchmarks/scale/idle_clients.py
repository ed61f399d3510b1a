"""A process that runs live readers of idle streams.

Usage: python -m benchmarks.scale.idle_clients PORT SSE_READERS LONG_POLLS

Each reader has its own stream, ``/v1/stream/idle/NUMBER``, and repeats its request when the response ends, as real
clients do. The process prints `ready` when all readers are connected. When its standard input is closed, it prints the
number of requests and lost connections, and exits.
"""

import asyncio
import sys
from functools import partial
from typing import cast

from tests.support.server_process import LOOPBACK

CONNECT_CONCURRENCY = 200
"""Number of connections that are opened concurrently."""


class IdleReader(asyncio.Protocol):
    """An SSE or long-poll reader on its own connection."""

    requests = 0
    lost = 0

    def __init__(self, number: int, live: str, connected: asyncio.Future[None]) -> None:
        target = f"/v1/stream/idle/{number}?offset=now&live={live}"
        self._request = f"GET {target} HTTP/1.1\r\nhost: a\r\n\r\n".encode()
        # An SSE response ends with the last chunk. A long-poll's 204 response ends with its head.
        self._response_end = b"\r\n0\r\n\r\n" if live == "sse" else b"\r\n\r\n"
        self._connected = connected
        self._is_long_poll = live == "long-poll"

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._send_request()
        if self._is_long_poll and not self._connected.done():
            self._connected.set_result(None)  # A long-poll receives nothing until it times out.

    def _send_request(self) -> None:
        IdleReader.requests += 1
        self._transport.write(self._request)

    def data_received(self, data: bytes) -> None:
        if not self._connected.done():
            self._connected.set_result(None)
            if not data.startswith(b"HTTP/1.1 200"):
                sys.exit(f"unexpected response: {data[:200]!r}")
        if data.endswith(self._response_end):
            self._send_request()

    def connection_lost(self, error: Exception | None) -> None:
        IdleReader.lost += 1


async def run(port: int, streams: int, polls: int) -> None:
    loop = asyncio.get_running_loop()
    remaining = iter(
        [*((number, "sse") for number in range(streams)), *((streams + n, "long-poll") for n in range(polls))]
    )

    async def connect_readers() -> None:
        for number, live in remaining:
            connected: asyncio.Future[None] = loop.create_future()
            await loop.create_connection(partial(IdleReader, number, live, connected), LOOPBACK, port)
            await connected

    await asyncio.gather(*(connect_readers() for _ in range(CONNECT_CONCURRENCY)))
    print("ready", flush=True)
    await loop.run_in_executor(None, sys.stdin.read)
    print(f"requests {IdleReader.requests} lost {IdleReader.lost}", flush=True)


if __name__ == "__main__":
    asyncio.run(run(*map(int, sys.argv[1:4])))
