"""A minimal round-robin HTTP load balancer that streams requests and responses.

It sends ``Connection: close`` to the node and closes the client's connection after the response, so every request
arrives on a new connection. It parses only the request head, and relays the body and the response unchanged.
"""

import asyncio
import contextlib
import itertools
import re
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from urllib.parse import urlsplit

from tests.support.server_process import LOOPBACK

MAX_HEAD = 1 << 20
PIECE = 1 << 16
_CONNECTION = re.compile(rb"\r\nconnection:[^\r]*", re.IGNORECASE)


class Spread:
    """The proxy, with its URL and the number of requests that each node received."""

    def __init__(self, urls: Sequence[str], more: str = "") -> None:
        """Configure the proxy. ``more`` is a header line to add to each request that lacks that header."""
        self.url = ""
        self._more = f"{more}\r\n".encode() if more else b""
        self._name = f"\r\n{more.partition(':')[0]}:".lower().encode()
        self.requests: Counter[str] = Counter(dict.fromkeys(urls, 0))
        self._turns = itertools.cycle(urls)

    async def serve(self) -> asyncio.Server:
        server = await asyncio.start_server(self._connected, LOOPBACK, 0, limit=MAX_HEAD)
        self.url = f"http://{LOOPBACK}:{server.sockets[0].getsockname()[1]}"
        return server

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            head = await reader.readuntil(b"\r\n\r\n")
            await self._pass_on(head, reader, writer)
        except (OSError, asyncio.IncompleteReadError):
            pass  # The other side sees a closed connection, as it would without a proxy.
        finally:
            writer.close()

    async def _pass_on(self, head: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        url = next(self._turns)
        self.requests[url] += 1
        node = urlsplit(url)
        from_node, to_node = await asyncio.open_connection(node.hostname, node.port, limit=MAX_HEAD)
        try:
            more = b"" if self._name in head.lower() else self._more
            told = _CONNECTION.sub(b"", head).removesuffix(b"\r\n") + more
            to_node.write(told + b"Connection: close\r\n\r\n")
            ways = [asyncio.ensure_future(_pump(reader, to_node)), asyncio.ensure_future(_pump(from_node, writer))]
            # Stop when the node closes the connection, which ends the response, or when the client disconnects.
            await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
            for way in ways:
                way.cancel()
            await asyncio.wait(ways)
        finally:
            to_node.close()


async def _pump(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while piece := await source.read(PIECE):
            sink.write(piece)
            await sink.drain()


@contextlib.contextmanager
def spread(urls: Sequence[str], more: str = "") -> Iterator[Spread]:
    """Run a load balancer for these nodes for the duration of the block."""
    proxy = Spread(urls, more)
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    server = asyncio.run_coroutine_threadsafe(proxy.serve(), loop).result(10)

    async def end() -> None:
        server.close()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)

    try:
        yield proxy
    finally:
        asyncio.run_coroutine_threadsafe(end(), loop).result(10)
        loop.call_soon_threadsafe(loop.stop)
        thread.join(10)
        loop.close()
