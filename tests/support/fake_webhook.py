"""Fake webhook receiver on loopback, whose responses a test can make slow, oversized or invalid."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, NamedTuple

from tests.support.server_process import LOOPBACK


class Told(NamedTuple):
    """One received webhook request."""

    headers: dict[str, str]
    """Keyed by lower-case name."""
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)


Answer = Callable[[Told], Awaitable[bytes]]
"""A function that returns the raw HTTP response, or empty bytes to close the connection."""


def response(status: int = 200, body: bytes = b'{"done": true}', more: str = "") -> bytes:
    head = f"HTTP/1.1 {status} Whatever\r\ncontent-length: {len(body)}\r\n{more}\r\n"
    return head.encode() + body


class Hooks:
    """A server that records webhook requests and responds with ``answer``."""

    def __init__(self) -> None:
        self.told: list[Told] = []
        self.answer: Answer = done
        self.news = asyncio.Condition()
        self.url = ""
        self._open = set[asyncio.StreamWriter]()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._open.add(writer)
        with contextlib.suppress(OSError, asyncio.IncompleteReadError), contextlib.closing(writer):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
                lines = (line.partition(": ") for line in head.split("\r\n")[1:] if line)
                headers = {name.lower(): value for name, _, value in lines}
                told = Told(headers, await reader.readexactly(int(headers.get("content-length", 0))))
                async with self.news:
                    self.told.append(told)
                    self.news.notify_all()
                answer = await self.answer(told)
                if not answer:
                    return
                writer.write(answer)
                await writer.drain()

    def end(self) -> None:
        """Close all connections."""
        for writer in self._open:
            writer.close()

    async def until(self, count: int) -> Told:
        """Wait until ``count`` requests have arrived, and return the last of them."""
        async with asyncio.timeout(30), self.news:
            await self.news.wait_for(lambda: len(self.told) >= count)
        return self.told[count - 1]


async def done(_: Told) -> bytes:
    return response()


@contextlib.asynccontextmanager
async def hooks() -> AsyncIterator[Hooks]:
    found = Hooks()
    server = await asyncio.start_server(found.serve, LOOPBACK, 0, limit=1 << 24)
    found.url = f"http://{LOOPBACK}:{server.sockets[0].getsockname()[1]}/hook"
    try:
        yield found
    finally:
        server.close()
        found.end()
