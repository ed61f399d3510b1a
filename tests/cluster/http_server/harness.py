"""A loopback ``HttpServer`` for tests, with raw TCP clients and a manual clock."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from typing import Any

from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.http_server.connection import Connection
from tests.support.http_stack import http_server

SMALL_LIMITS = replace(Limits(), max_header_bytes=512, max_target_bytes=128, max_connections=4)
GET = b"GET /v1/stream/x HTTP/1.1\r\nhost: a\r\n\r\n"


class ManualClock:
    """A clock that advances only when the test changes it."""

    def __init__(self) -> None:
        self.ms = 1_000_000

    def monotonic_ms(self) -> int:
        return self.ms

    def wall_ms(self) -> int:
        return 1_700_000_000_000

    def monotonic_ns(self) -> int:
        return self.ms * 1_000_000


class RawClient:
    """A raw TCP connection to the server."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    def send(self, data: bytes) -> None:
        self.writer.write(data)

    async def response(self) -> tuple[int, dict[str, str], bytes]:
        head = (await self.reader.readuntil(b"\r\n\r\n")).decode("latin-1")
        first, *lines = head.strip().split("\r\n")
        headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
        body = b""
        if headers.get("transfer-encoding") == "chunked":
            while size := int(await self.reader.readline(), 16):
                body += (await self.reader.readexactly(size + 2))[:-2]
            await self.reader.readexactly(2)
        elif "content-length" in headers:
            body = await self.reader.readexactly(int(headers["content-length"]))
        return int(first.split(" ")[1]), headers, body

    async def status(self) -> int:
        return (await self.response())[0]

    async def get(self) -> int:
        self.send(GET)
        return await self.status()

    async def read_until_closed(self) -> bytes:
        """Read until the server closes the connection, and return the data."""
        with contextlib.suppress(ConnectionResetError):
            return await self.reader.read()
        return b""


class World:
    """A server, its clock, and the clients of one test."""

    def __init__(self, app: Any, limits: Limits, origins: frozenset[bytes] | None, **options: Any) -> None:
        self.clock = ManualClock()
        self.server = http_server(app, "127.0.0.1", 0, limits, origins=origins, clock=self.clock, **options)
        self.clients: list[RawClient] = []

    async def connect(self) -> RawClient:
        client = RawClient(*await asyncio.open_connection("127.0.0.1", self.server.port))
        self.clients.append(client)
        return client

    async def connect_and_wait(self) -> RawClient:
        """Connect and wait until the server has accepted the connection."""
        before = self.server.connections
        client = await self.connect()
        await wait_until(lambda: self.server.connections > before)
        return client

    @property
    def connections(self) -> list[Connection]:
        return list(self.server.state.connections)

    def advance_time(self, seconds: float) -> None:
        self.clock.ms += int(seconds * 1000)
        self.server.sweep()


async def wait_until(condition: Callable[[], bool]) -> None:
    """Run the event loop until ``condition`` holds. Only the test's timeout limits the wait."""
    while not condition():  # noqa: ASYNC110  # The server has no event to wait for.
        await asyncio.sleep(0)


@contextlib.asynccontextmanager
async def serving(
    app: Any, limits: Limits = SMALL_LIMITS, origins: frozenset[bytes] | None = None, **options: Any
) -> AsyncIterator[World]:
    world = World(app, limits, origins, **options)
    await world.server.start()
    try:
        yield world
    finally:
        await world.server.stop()
        for client in world.clients:
            client.writer.transport.abort()
            with contextlib.suppress(OSError):
                await client.writer.wait_closed()


async def read_all(receive: Callable[[], Awaitable[dict[str, Any]]]) -> bytes | None:
    """Return the whole request body, or None if the client disconnected or the body is malformed."""
    body = b""
    while True:
        message = await receive()
        if message["type"] == "http.disconnect":
            return None
        body += bytes(message["body"])
        if not message["more_body"]:
            return body


async def echo(scope: Any, receive: Any, send: Any) -> None:
    body = await read_all(receive)
    headers = [(b"content-length", b"%d" % len(body or b"")), (b"x-path", scope["path"].encode())]
    await send({"type": "http.response.start", "status": 200, "headers": headers})
    await send({"type": "http.response.body", "body": body or b""})


class GatedApp:
    """An application that responds only after the test sets ``open``. It records the clients that disconnect."""

    def __init__(self) -> None:
        self.request_count = 0
        self.disconnected_paths: list[str] = []
        self.open = asyncio.Event()

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        self.request_count += 1
        await read_all(receive)
        disconnect_task = asyncio.ensure_future(receive())
        open_task = asyncio.ensure_future(self.open.wait())
        await asyncio.wait([disconnect_task, open_task], return_when=asyncio.FIRST_COMPLETED)
        open_task.cancel()
        if disconnect_task.done() and not self.open.is_set():
            self.disconnected_paths.append(scope["path"])
            return
        await send({"type": "http.response.start", "status": 200, "headers": [(b"x-path", scope["path"].encode())]})
        await send({"type": "http.response.body", "body": b"done"})
        await disconnect_task
