"""An httpx client that calls an ASGI application in this process, without a socket."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import httpx

from durable_streams_client.types import AsgiApp

ASGI_URL = "http://localhost"
"""The origin that the application sees in each request."""


def create_asgi_client(app: AsgiApp) -> httpx.AsyncClient:
    """Return a client that sends every request to ``app``."""
    # Compressing a response that never leaves the process would only cost CPU time.
    return httpx.AsyncClient(transport=_AsgiTransport(app), headers={"accept-encoding": "identity"}, trust_env=False)


class _AsgiTransport(httpx.ASGITransport):
    """An ``httpx.ASGITransport`` that enforces the request's timeout and streams SSE. The base class does neither."""

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        try:
            async with asyncio.timeout(request.extensions["timeout"]["read"]):
                if request.url.params.get("live") == "sse":
                    return await _StreamedExchange(self.app, request).response()
                return await super().handle_async_request(request)
        except TimeoutError:
            raise httpx.ReadTimeout("timed out", request=request) from None


class _StreamedExchange(httpx.AsyncByteStream):
    """One request, and the body of its response. The application may run on another event loop."""

    def __init__(self, app: AsgiApp, request: httpx.Request) -> None:
        scope = {
            "type": "http",
            "method": request.method,
            "path": request.url.path,
            "query_string": request.url.query,
            "headers": [(name.lower(), value) for name, value in request.headers.raw],
        }
        self._unread = [{"type": "http.request", "body": request.content}]
        self._loop = asyncio.get_running_loop()
        self._messages: asyncio.Queue[Any] = asyncio.Queue(1)
        self._task = asyncio.create_task(self._run(app, scope))

    async def response(self) -> httpx.Response:
        try:
            start = await self._messages.get()
        except asyncio.CancelledError:
            self._task.cancel()
            raise
        return httpx.Response(start["status"], headers=start["headers"], stream=self)

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while (message := await self._messages.get()) is not None:
            yield message.get("body", b"")

    async def aclose(self) -> None:
        self._task.cancel()

    async def _run(self, app: AsgiApp, scope: dict[str, Any]) -> None:
        try:
            await app(scope, self._receive, self._send)
        finally:
            if not self._task.cancelling():
                await self._messages.put(None)

    async def _receive(self) -> Any:
        return self._unread.pop() if self._unread else await asyncio.Future()

    async def _send(self, message: Any) -> None:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._messages.put(message), self._loop))
