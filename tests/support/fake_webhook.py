"""A server on loopback that webhooks are sent to, and that answers as a test says: well, slowly, too much, or lies."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, NamedTuple

from tests.support.server_process import LOOPBACK


class Told(NamedTuple):
    """One webhook, as it came."""

    headers: dict[str, str]
    """By lower-case name."""
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)


Answer = Callable[[Told], Awaitable[bytes]]
"""A whole response of HTTP; empty: the connection ends."""


def response(status: int = 200, body: bytes = b'{"done": true}', more: str = "") -> bytes:
    head = f"HTTP/1.1 {status} Whatever\r\ncontent-length: {len(body)}\r\n{more}\r\n"
    return head.encode() + body


class Hooks:
    """What was told, and what is answered."""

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
        """End every connection."""
        for writer in self._open:
            writer.close()

    async def until(self, count: int) -> Told:
        """The ``count``-th that was told."""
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
