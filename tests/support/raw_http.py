"""A minimal, fast HTTP/1.1 client for the fault tests and the benchmarks.

It never retries, and it distinguishes requests that were not sent from requests that may have arrived. A history
needs that distinction to classify a request that got no response.
"""

import asyncio
import json
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from typing import NamedTuple

TIMEOUT_S = 20.0


class RequestError(Exception):
    """The request got no complete response."""


class NotSentError(RequestError):
    """The connection failed, so the request was not sent."""


class IncompleteResponseError(RequestError):
    """The connection closed or timed out before the response was complete, so the outcome is unknown."""


class Response(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def offset(self) -> str:
        return self.headers.get("stream-next-offset", "")

    @property
    def up_to_date(self) -> bool:
        return "stream-up-to-date" in self.headers

    @property
    def closed(self) -> bool:
        return self.headers.get("stream-closed", "").lower() == "true"

    @property
    def code(self) -> str:
        """The machine-readable code of an error."""
        try:
            return str(json.loads(self.body)["error"]["code"])
        except ValueError, KeyError, TypeError:
            return ""


class _BufferedProtocol(asyncio.Protocol):
    """A connection with a receive buffer and at most one waiting reader."""

    def __init__(self) -> None:
        self.buffer = bytearray()
        self.is_closed = False
        self.transport: asyncio.Transport | None = None
        self._waiter: asyncio.Future[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.buffer += data
        self._wake()

    def eof_received(self) -> bool:
        self.is_closed = True
        self._wake()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_closed = True
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def wait_for_data(self, deadline: float) -> None:
        """Wait for more bytes.

        Raises:
            IncompleteResponseError: The connection is closed, or the deadline (in event loop time) has passed.
        """
        if self.is_closed:
            raise IncompleteResponseError("connection closed")
        loop = asyncio.get_running_loop()
        self._waiter = loop.create_future()
        timer = loop.call_at(deadline, _expire, self._waiter)
        try:
            await self._waiter
        except TimeoutError:
            raise IncompleteResponseError("response timed out") from None
        finally:
            timer.cancel()

    async def read_until(self, separator: bytes, deadline: float) -> bytes:
        """Read up to and including ``separator``."""
        search_from = 0
        while (index := self.buffer.find(separator, search_from)) < 0:
            search_from = max(0, len(self.buffer) - len(separator))
            await self.wait_for_data(deadline)
        return self.consume(index + len(separator))

    async def read_exactly(self, size: int, deadline: float) -> bytes:
        while len(self.buffer) < size:
            await self.wait_for_data(deadline)
        return self.consume(size)

    def consume(self, size: int) -> bytes:
        data = bytes(self.buffer[:size])
        del self.buffer[:size]
        return data


def _expire(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_exception(TimeoutError())


class Connection:
    """A keep-alive connection for sequential requests. It reconnects after it has been closed."""

    def __init__(self, host: str, port: int, connect_timeout_s: float = TIMEOUT_S) -> None:
        self._address = host, port
        self._connect_timeout_s = connect_timeout_s
        self._host = f"{host}:{port}".encode()
        self._protocol: _BufferedProtocol | None = None
        self.is_draining = False
        """Whether the last response had ``Connection: close``, which means that the node is draining."""

    async def request(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str] | None = None,
        body: bytes = b"",
        *,
        timeout_s: float = TIMEOUT_S,
    ) -> Response:
        """Send a request and read the complete response within ``timeout_s`` seconds.

        Raises:
            NotSentError: The request was not sent.
            IncompleteResponseError: The outcome is unknown.
        """
        deadline = asyncio.get_running_loop().time() + timeout_s
        protocol = await self._send(method, target, headers or {}, body)
        try:
            status, response_headers = await self._read_head(protocol, deadline)
            content = b"".join(
                [chunk async for chunk in self._read_body(protocol, method, status, response_headers, deadline)]
            )
        except BaseException:
            self.close()
            raise
        self.is_draining = response_headers.get("connection", "").lower() == "close"
        if self.is_draining:
            self.close()
        return Response(status, response_headers, content)

    async def stream(self, target: str, *, timeout_s: float = TIMEOUT_S) -> AsyncGenerator[Response]:
        """Send a GET and yield the response head, then each chunk of the body as it arrives.

        Args:
            target: The request target.
            timeout_s: Maximum time between two chunks, in seconds.

        Raises:
            NotSentError: The request was not sent.
            IncompleteResponseError: The response was truncated or timed out.
        """
        loop = asyncio.get_running_loop()
        protocol = await self._send("GET", target, {}, b"")
        try:
            status, response_headers = await self._read_head(protocol, loop.time() + timeout_s)
            yield Response(status, response_headers, b"")
            async for chunk in self._read_body(protocol, "GET", status, response_headers, None, timeout_s):
                yield Response(status, response_headers, chunk)
        finally:
            self.close()

    async def _send(self, method: str, target: str, headers: Mapping[str, str], body: bytes) -> _BufferedProtocol:
        protocol = self._protocol
        if protocol is None or protocol.is_closed:
            self.close()
            loop = asyncio.get_running_loop()
            try:
                async with asyncio.timeout(self._connect_timeout_s):
                    _, protocol = await loop.create_connection(_BufferedProtocol, *self._address)
            except (OSError, TimeoutError) as error:
                raise NotSentError(str(error)) from error
            self._protocol = protocol
        lines = [f"{method} {target} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
        if method in {"POST", "PUT"}:
            lines.append(f"content-length: {len(body)}")
        assert protocol.transport is not None
        protocol.transport.write("\r\n".join(lines).encode() + b"\r\nhost: " + self._host + b"\r\n\r\n" + body)
        return protocol

    async def _read_head(self, protocol: _BufferedProtocol, deadline: float) -> tuple[int, dict[str, str]]:
        head = (await protocol.read_until(b"\r\n\r\n", deadline)).decode("latin-1").split("\r\n")
        response_headers = {}
        for line in head[1:-2]:
            name, _, value = line.partition(":")
            response_headers[name.lower()] = value.strip()
        return int(head[0][9:12]), response_headers

    async def _read_body(
        self,
        protocol: _BufferedProtocol,
        method: str,
        status: int,
        response_headers: dict[str, str],
        deadline: float | None,
        idle_timeout_s: float = 0.0,
    ) -> AsyncIterator[bytes]:
        loop = asyncio.get_running_loop()
        if method == "HEAD" or status in {204, 304}:
            return
        if response_headers.get("transfer-encoding") == "chunked":
            while True:
                line = await protocol.read_until(b"\r\n", deadline or loop.time() + idle_timeout_s)
                size = int(line, 16)
                chunk = await protocol.read_exactly(size + 2, deadline or loop.time() + idle_timeout_s)
                if not size:
                    return
                yield chunk[:-2]
        elif "content-length" in response_headers:
            yield await protocol.read_exactly(
                int(response_headers["content-length"]), deadline or loop.time() + idle_timeout_s
            )
        else:
            raise IncompleteResponseError(f"response has no length: {response_headers}")

    def close(self) -> None:
        if self._protocol is not None and self._protocol.transport is not None:
            self._protocol.transport.close()
        self._protocol = None
