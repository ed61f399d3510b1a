"""The HTTP client for an ASGI application in this process, which needs no socket."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from urllib.parse import unquote, urlsplit

from durable_streams_client.transport.http import bodies
from durable_streams_client.transport.http.exchange import ExchangeError, Request, StreamedResponse, merge_headers
from durable_streams_client.types import AsgiApp
from durable_streams_common.user_agent import USER_AGENT

ASGI_URL = "http://localhost"
"""The origin that the application sees in each request."""


class AsgiClient:
    """The ``HttpClient`` that calls an application. The application may run on another event loop."""

    def __init__(self, app: AsgiApp) -> None:
        self._app = app

    async def send(self, request: Request) -> StreamedResponse:
        """Call the application. Only a response with server-sent events is streamed."""
        scope = _create_scope(request)
        try:
            async with asyncio.timeout(request.timeout_s):
                if b"live=sse" in scope["query_string"].split(b"&"):
                    return await _StreamedCall(self._app, scope, request.body).response()
                return await _BufferedCall(request.body).run(self._app, scope)
        except TimeoutError:
            raise ExchangeError("timed out", is_timeout=True) from None

    async def aclose(self) -> None:
        """Do nothing, because there are no connections."""


def _create_scope(request: Request) -> dict[str, Any]:
    url = urlsplit(request.url)
    defaults = {
        b"host": url.netloc.encode(),
        b"user-agent": USER_AGENT.encode(),
        b"accept-encoding": b"identity",  # Compression would only cost CPU time.
        b"content-length": b"%d" % len(request.body),
    }
    return {
        "type": "http",
        "asgi": {"version": "3.0"},
        "http_version": "1.1",
        "method": request.method,
        "scheme": url.scheme,
        "root_path": "",
        "path": unquote(url.path),
        "raw_path": url.path.encode(),
        "query_string": url.query.encode(),
        "headers": list((defaults | dict(request.headers)).items()),
        "server": (url.hostname, url.port),
        "client": ("127.0.0.1", 0),
    }


def _decode_headers(start: Any) -> dict[str, str]:
    return merge_headers((name.decode(), value.decode(errors="surrogateescape")) for name, value in start["headers"])


class _BufferedCall:
    """One request, which runs in the caller's task until its response is complete."""

    def __init__(self, body: bytes) -> None:
        self._unread = [{"type": "http.request", "body": body}]
        self._messages: list[Any] = []
        self._completed = asyncio.Event()

    async def run(self, app: AsgiApp, scope: dict[str, Any]) -> StreamedResponse:
        await app(scope, self._receive, self._send)
        if not self._completed.is_set():
            raise ExchangeError("the application returned without a complete response")
        start, *parts = self._messages
        chunks = [] if scope["method"] == "HEAD" else [part.get("body", b"") for part in parts]
        return StreamedResponse(start["status"], _decode_headers(start), bodies.iterate(chunks), self._close)

    async def _close(self) -> None:
        pass

    async def _receive(self) -> Any:
        if self._unread:
            return self._unread.pop()
        await self._completed.wait()
        return {"type": "http.disconnect"}

    async def _send(self, message: Any) -> None:
        self._messages.append(message)
        if message["type"] == "http.response.body" and not message.get("more_body"):
            self._completed.set()


class _StreamedCall:
    """One request, which runs in a task of its own until its response is closed."""

    def __init__(self, app: AsgiApp, scope: dict[str, Any], body: bytes) -> None:
        self._unread = [{"type": "http.request", "body": body}]
        self._loop = asyncio.get_running_loop()
        self._messages: asyncio.Queue[Any] = asyncio.Queue(1)
        self._task = asyncio.create_task(self._run(app, scope))

    async def response(self) -> StreamedResponse:
        try:
            start = await self._messages.get()
        except asyncio.CancelledError:
            self._task.cancel()
            raise
        return StreamedResponse(start["status"], _decode_headers(start), self._iter_chunks(), self._close)

    async def _iter_chunks(self) -> AsyncIterator[bytes]:
        while (message := await self._messages.get()) is not None:
            yield message.get("body", b"")

    async def _close(self) -> None:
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
