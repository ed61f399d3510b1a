"""Fake webhook receiver on loopback, whose responses a test can make slow, oversized or invalid."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, NamedTuple

from tests.support.server_process import LOOPBACK


class Delivery(NamedTuple):
    """One received webhook request."""

    headers: dict[str, str]
    """Keyed by lower-case name."""
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)


Responder = Callable[[Delivery], Awaitable[bytes]]
"""A function that returns the raw HTTP response, or empty bytes to close the connection."""


def response(status: int = 200, body: bytes = b'{"done": true}', extra_headers: str = "") -> bytes:
    head = f"HTTP/1.1 {status} Whatever\r\ncontent-length: {len(body)}\r\n{extra_headers}\r\n"
    return head.encode() + body


class FakeWebhookServer:
    """A server that records webhook requests and responds with ``responder``."""

    def __init__(self) -> None:
        self.deliveries: list[Delivery] = []
        self.responder: Responder = respond_done
        self.delivered = asyncio.Condition()
        self.url = ""
        self._connections = set[asyncio.StreamWriter]()
        self._handlers = set[asyncio.Task[None]]()
        self._is_stopped = False

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve a new connection in a task of its own."""
        if self._is_stopped:
            writer.close()
            return
        self._connections.add(writer)
        self._handlers.add(asyncio.create_task(self._serve(reader, writer)))

    async def stop(self) -> None:
        """Close all connections and cancel the responders. Raise the first exception of a responder, if any."""
        self._is_stopped = True
        self.close_connections()
        for handler in self._handlers:
            handler.cancel()
        for result in await asyncio.gather(*self._handlers, return_exceptions=True):
            if isinstance(result, Exception):
                raise result

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, asyncio.IncompleteReadError), contextlib.closing(writer):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
                lines = (line.partition(": ") for line in head.split("\r\n")[1:] if line)
                headers = {name.lower(): value for name, _, value in lines}
                delivery = Delivery(headers, await reader.readexactly(int(headers.get("content-length", 0))))
                async with self.delivered:
                    self.deliveries.append(delivery)
                    self.delivered.notify_all()
                reply = await self.responder(delivery)
                if not reply:
                    return
                writer.write(reply)
                await writer.drain()

    def close_connections(self) -> None:
        """Close all connections."""
        for writer in self._connections:
            writer.close()

    async def wait_for_delivery(self, count: int) -> Delivery:
        """Wait until ``count`` requests have arrived, and return the last of them."""
        async with asyncio.timeout(30), self.delivered:
            await self.delivered.wait_for(lambda: len(self.deliveries) >= count)
        return self.deliveries[count - 1]


async def respond_done(_: Delivery) -> bytes:
    return response()


@contextlib.asynccontextmanager
async def running_webhook_server() -> AsyncIterator[FakeWebhookServer]:
    receiver = FakeWebhookServer()
    server = await asyncio.start_server(receiver.accept, LOOPBACK, 0, limit=1 << 24)
    receiver.url = f"http://{LOOPBACK}:{server.sockets[0].getsockname()[1]}/hook"
    try:
        yield receiver
    finally:
        # asyncio leaks a connection if the server closes after the accept, but before the transport is created.
        loop = asyncio.get_running_loop()
        if isinstance(loop, asyncio.SelectorEventLoop):
            loop.remove_reader(server.sockets[0].fileno())
            await asyncio.sleep(0)
        server.close()
        await receiver.stop()
