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

MAX_HEAD_BYTES = 1 << 20
CHUNK_BYTES = 1 << 16
_CONNECTION = re.compile(rb"\r\nconnection:[^\r]*", re.IGNORECASE)


class LoadBalancer:
    """The proxy, with its URL and the number of requests that each node received."""

    def __init__(self, urls: Sequence[str], default_header: str = "") -> None:
        """Configure the proxy. ``default_header`` is a header line to add to each request that lacks that header."""
        self.url = ""
        self._default_header = f"{default_header}\r\n".encode() if default_header else b""
        self._default_header_name = f"\r\n{default_header.partition(':')[0]}:".lower().encode()
        self.requests: Counter[str] = Counter(dict.fromkeys(urls, 0))
        self._backends = itertools.cycle(urls)

    async def serve(self) -> asyncio.Server:
        server = await asyncio.start_server(self._handle_connection, LOOPBACK, 0, limit=MAX_HEAD_BYTES)
        self.url = f"http://{LOOPBACK}:{server.sockets[0].getsockname()[1]}"
        return server

    async def _handle_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            head = await reader.readuntil(b"\r\n\r\n")
            await self._forward(head, reader, writer)
        except OSError, asyncio.IncompleteReadError:
            pass  # The other side sees a closed connection, as it would without a proxy.
        finally:
            writer.close()

    async def _forward(self, head: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        url = next(self._backends)
        self.requests[url] += 1
        node = urlsplit(url)
        from_node, to_node = await asyncio.open_connection(node.hostname, node.port, limit=MAX_HEAD_BYTES)
        try:
            default_header = b"" if self._default_header_name in head.lower() else self._default_header
            forwarded_head = _CONNECTION.sub(b"", head).removesuffix(b"\r\n") + default_header
            to_node.write(forwarded_head + b"Connection: close\r\n\r\n")
            pumps = [asyncio.ensure_future(_pump(reader, to_node)), asyncio.ensure_future(_pump(from_node, writer))]
            # Stop when the node closes the connection, which ends the response, or when the client disconnects.
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
            for pump in pumps:
                pump.cancel()
            await asyncio.wait(pumps)
        finally:
            to_node.close()


async def _pump(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while chunk := await source.read(CHUNK_BYTES):
            sink.write(chunk)
            await sink.drain()


@contextlib.contextmanager
def running_load_balancer(urls: Sequence[str], default_header: str = "") -> Iterator[LoadBalancer]:
    """Run a load balancer for these nodes for the duration of the block."""
    proxy = LoadBalancer(urls, default_header)
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    server = asyncio.run_coroutine_threadsafe(proxy.serve(), loop).result(10)

    async def shut_down() -> None:
        server.close()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)

    try:
        yield proxy
    finally:
        asyncio.run_coroutine_threadsafe(shut_down(), loop).result(10)
        loop.call_soon_threadsafe(loop.stop)
        thread.join(10)
        loop.close()
