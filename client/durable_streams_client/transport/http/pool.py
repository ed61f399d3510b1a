"""An httpx client whose cost per request does not depend on the number of concurrent requests."""

import asyncio
import ssl
from collections import deque
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import httpx

from durable_streams_client.transport.clock import loop_time
from durable_streams_common.user_agent import USER_AGENT

MAX_IDLE_S = 5.0
"""The time after which an idle connection is closed, as in httpx."""


class PooledClient(httpx.AsyncClient):
    """A client that sends each concurrent request through an inner client of its own.

    httpx scans all its connections and queued requests whenever a request starts or ends. With a few hundred of them,
    that blocks the event loop for seconds. An inner client has only one request at a time, and so nothing to scan.
    """

    def __init__(self, ssl_context: ssl.SSLContext, timeout: httpx.Timeout, max_connections: int | None) -> None:
        super().__init__(verify=ssl_context, timeout=timeout, headers={"user-agent": USER_AGENT})
        self._ssl_context = ssl_context
        self._permits = asyncio.Semaphore(max_connections) if max_connections is not None else None
        self._clients: set[httpx.AsyncClient] = set()
        self._idle: deque[tuple[float, httpx.AsyncClient]] = deque()
        """The clients without a request, each with the time at which it became idle. The oldest is first."""

    async def send(self, request: httpx.Request, *, stream: bool = False, **options: Any) -> httpx.Response:
        """Send a request, like ``httpx.AsyncClient.send``. A streamed response holds its connection until it closes."""
        if request.url.scheme == "https":
            request.extensions["trace"] = _HandshakeCleanup().trace
        await self._close_expired()
        client = await self._acquire(request)
        try:
            response = await client.send(request, stream=stream, **options)
        except BaseException:
            self._release(client)
            raise
        if response.is_closed:
            self._release(client)
        else:
            assert isinstance(response.stream, httpx.AsyncByteStream)
            response.stream = _ReleasingStream(response.stream, partial(self._release, client))
        return response

    async def aclose(self) -> None:
        """Close all connections."""
        self._idle.clear()
        while self._clients:
            await self._clients.pop().aclose()
        await super().aclose()

    async def _close_expired(self) -> None:
        while self._idle and self._idle[0][0] + MAX_IDLE_S < loop_time():
            _, client = self._idle.popleft()
            await client.aclose()
            self._clients.discard(client)

    async def _acquire(self, request: httpx.Request) -> httpx.AsyncClient:
        if self._permits is not None:
            try:
                async with asyncio.timeout(request.extensions["timeout"]["pool"]):
                    await self._permits.acquire()
            except TimeoutError:
                raise httpx.PoolTimeout("all connections are in use", request=request) from None
        if self._idle:
            return self._idle.pop()[1]
        client = httpx.AsyncClient(
            verify=self._ssl_context,
            cookies=self.cookies.jar,
            event_hooks=self.event_hooks,
            follow_redirects=self.follow_redirects,
        )
        self._clients.add(client)
        return client

    def _release(self, client: httpx.AsyncClient) -> None:
        self._idle.append((loop_time(), client))
        if self._permits is not None:
            self._permits.release()


class _HandshakeCleanup:
    """A ``trace`` extension that closes the socket after a cancelled TLS handshake, which httpcore 1.0 leaves open."""

    def __init__(self) -> None:
        self._stream: Any = None

    async def trace(self, event: str, info: dict[str, Any]) -> None:
        if event == "connection.connect_tcp.complete":
            self._stream = info["return_value"]
        elif event == "connection.start_tls.failed":
            await self._stream.aclose()


class _ReleasingStream(httpx.AsyncByteStream):
    """The body of a response, and a function to call when it closes."""

    def __init__(self, stream: httpx.AsyncByteStream, release: Callable[[], None]) -> None:
        self._stream = stream
        self._release = release

    def __aiter__(self) -> AsyncIterator[bytes]:
        return aiter(self._stream)

    async def aclose(self) -> None:
        try:
            await self._stream.aclose()
        finally:
            self._release()
