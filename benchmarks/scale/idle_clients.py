"""A process that runs live readers of idle streams.

Usage: python -m benchmarks.scale.idle_clients PORT SSE_READERS LONG_POLLS

Each reader has its own stream, ``/v1/stream/idle/NUMBER``, and repeats its request when the response ends, as real
clients do. The process prints `ready` when all readers are connected. When its standard input is closed, it prints the
number of requests and lost connections, and exits.
"""

import asyncio
import sys
from typing import cast

from tests.support.server_process import LOOPBACK

AT_A_TIME = 200
"""Number of connections that are opened concurrently."""


class Idler(asyncio.Protocol):
    """An SSE or long-poll reader on its own connection."""

    requests = 0
    lost = 0

    def __init__(self, number: int, live: str, waits: asyncio.Future[None]) -> None:
        target = f"/v1/stream/idle/{number}?offset=now&live={live}"
        self._request = f"GET {target} HTTP/1.1\r\nhost: a\r\n\r\n".encode()
        # An SSE response ends with the last chunk. A long-poll's 204 response ends with its head.
        self._end = b"\r\n0\r\n\r\n" if live == "sse" else b"\r\n\r\n"
        self._waits = waits
        self._long_poll = live == "long-poll"

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._ask()
        if self._long_poll and not self._waits.done():
            self._waits.set_result(None)  # A long-poll receives nothing until it times out.

    def _ask(self) -> None:
        Idler.requests += 1
        self._transport.write(self._request)

    def data_received(self, data: bytes) -> None:
        if not self._waits.done():
            self._waits.set_result(None)
            if not data.startswith(b"HTTP/1.1 200"):
                sys.exit(f"unexpected response: {data[:200]!r}")
        if data.endswith(self._end):
            self._ask()

    def connection_lost(self, error: Exception | None) -> None:
        Idler.lost += 1


async def run(port: int, streams: int, polls: int) -> None:
    loop = asyncio.get_running_loop()
    left = iter([*((number, "sse") for number in range(streams)), *((streams + n, "long-poll") for n in range(polls))])

    async def some() -> None:
        for number, live in left:
            connected: asyncio.Future[None] = loop.create_future()
            await loop.create_connection(
                lambda n=number, live=live, future=connected: Idler(n, live, future), LOOPBACK, port
            )  # type: ignore[misc]
            await connected

    await asyncio.gather(*(some() for _ in range(AT_A_TIME)))
    print("ready", flush=True)
    await loop.run_in_executor(None, sys.stdin.read)
    print(f"requests {Idler.requests} lost {Idler.lost}", flush=True)


if __name__ == "__main__":
    asyncio.run(run(*map(int, sys.argv[1:4])))
