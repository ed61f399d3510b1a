"""A read-only reverse proxy for browsers that cannot reach the cluster or may read only some streams."""

import contextlib
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from urllib.parse import quote

import httpx
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from durable_streams_client.transport.tls import Tls

Authorizer = Callable[[Request, str], bool | Awaitable[bool]]

FORWARDED_PARAMS = ("offset", "live", "cursor", "tail", "before", "since", "limit", "paged")
FORWARDED_HEADERS = ("accept", "cache-control", "if-none-match", "last-event-id")
"""The cluster recognizes an ``EventSource`` by Accept and Cache-Control, or by Last-Event-ID."""
DROPPED_HEADERS = frozenset(
    ("connection", "content-encoding", "content-length", "date", "keep-alive", "transfer-encoding")
)
EVENT_TERMINATOR, DATA_EVENT_PREFIX = b"\n\n", b"event: data\n"
READ_TIMEOUT_S = 90.0
"""The read timeout. It exceeds the longest time that a live read can be idle."""


class ReadProxy:
    """An ASGI application that forwards authorized stream reads to the cluster.

    ::

        app.mount("/streams", ReadProxy("http://127.0.0.1:4437", allow))

        async def allow(request: Request, path: str) -> bool:
            return path.startswith(f"chats/{request.session['chat']}/")

    ``GET /streams/PATH`` returns the cluster's response to ``GET /v1/stream/PATH``. SSE events and long catch-up
    responses are forwarded as they arrive.
    """

    def __init__(
        self,
        urls: str | Sequence[str],
        allow: Authorizer,
        *,
        headers: Mapping[str, str] | None = None,
        tls: Tls | None = None,
    ) -> None:
        """Configure the proxy. Connections are opened on first use.

        Args:
            urls: The ``http://HOST:PORT`` of one or more nodes or gateways. If one is unreachable, the next is tried.
            allow: A function or coroutine function that receives the request and the stream path, and returns whether
                the read is authorized. Unauthorized requests get 403.
            headers: Extra headers for every request to the cluster, such as ``Authorization``.
            tls: The CA and client certificate. If None, ``https://`` URLs use the system's CAs.

        Raises:
            OSError: A TLS file cannot be read.
        """
        self._urls = [url.rstrip("/") for url in ([urls] if isinstance(urls, str) else urls)]
        self._allow = allow
        self._headers = dict(headers or {})
        self._verify = tls.for_http() if tls is not None else True
        self._client: httpx.AsyncClient | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request (ASGI 3)."""
        if scope["type"] != "http":
            return
        await (await self._handle(Request(scope, receive)))(scope, receive, send)

    async def aclose(self) -> None:
        """Close all connections to the cluster."""
        if self._client is not None:
            await self._client.aclose()
            self._client = None

    async def _handle(self, request: Request) -> Response:
        if request.method not in ("GET", "HEAD"):
            return PlainTextResponse("this endpoint is read-only: use GET or HEAD", 405, {"Allow": "GET, HEAD"})
        root: str = request.scope.get("root_path", "")
        path = request.scope["path"].removeprefix(root).lstrip("/")
        if not {"", ".", ".."}.isdisjoint(path.split("/")):
            return PlainTextResponse("invalid stream path", 404)  # Such a path could bypass the authorization check.
        allowed = self._allow(request, path)
        if not (await allowed if inspect.isawaitable(allowed) else allowed):
            return PlainTextResponse("not authorized to read this stream", 403)
        if self._client is None:
            self._client = httpx.AsyncClient(
                verify=self._verify,
                timeout=httpx.Timeout(10.0, read=READ_TIMEOUT_S),
                limits=httpx.Limits(max_connections=None, max_keepalive_connections=100),
            )
        headers = {**self._headers, "accept-encoding": "identity"}
        headers |= {name: request.headers[name] for name in FORWARDED_HEADERS if name in request.headers}
        if not all(headers.get(name, "").isascii() for name in FORWARDED_HEADERS):
            return PlainTextResponse(f"these headers must be ASCII: {', '.join(FORWARDED_HEADERS)}", 400)
        params = {name: value for name, value in request.query_params.items() if name in FORWARDED_PARAMS}
        try:
            response = await self._send_with_failover(
                self._client, request.method, f"/v1/stream/{quote(path)}", params, headers
            )
        except httpx.TransportError as error:
            if _is_event_source(request):  # It would never reconnect after an error status.
                return Response(b"retry:1000\n", 200, {"cache-control": "no-store"}, "text/event-stream")
            return PlainTextResponse(f"the cluster is unreachable: {error}", 503, {"Retry-After": "1"})
        # Every read must be authorized here, so intermediaries must not cache the response.
        response_headers = {name: value for name, value in response.headers.items() if name not in DROPPED_HEADERS}
        response_headers |= {"cache-control": "no-store", "x-accel-buffering": "no"}
        if response.is_closed:
            return Response(response.content, response.status_code, response_headers)
        forward = _forward_events if params.get("live") == "sse" else _forward_body
        return StreamingResponse(forward(response), response.status_code, response_headers)

    async def _send_with_failover(
        self, client: httpx.AsyncClient, method: str, path: str, params: Mapping[str, str], headers: Mapping[str, str]
    ) -> httpx.Response:
        """Try each node in order, starting with the one that responded last.

        Returns:
            The response. Its body has been read, unless its length is unknown.

        Raises:
            httpx.TransportError: No node responded.
        """
        *others, last = self._urls  # Take a snapshot, because concurrent requests reorder the list.
        for url in others:
            with contextlib.suppress(httpx.TransportError):
                return await self._send(url, client, method, path, params, headers)
            if self._urls[0] == url:
                self._urls.append(self._urls.pop(0))
        return await self._send(last, client, method, path, params, headers)

    async def _send(
        self,
        url: str,
        client: httpx.AsyncClient,
        method: str,
        path: str,
        params: Mapping[str, str],
        headers: Mapping[str, str],
    ) -> httpx.Response:
        request = client.build_request(method, f"{url}{path}", params=params, headers=headers)
        response = await client.send(request, stream=True)
        if "content-length" in response.headers or response.status_code != 200 or method == "HEAD":
            await response.aread()
        return response


def _is_event_source(request: Request) -> bool:
    """Return whether the request is an SSE read by an ``EventSource``, by the same rule as the server."""
    headers = request.headers
    is_browser = headers.get("accept") == "text/event-stream" and headers.get("cache-control") == "no-cache"
    return request.query_params.get("live") == "sse" and (is_browser or "last-event-id" in headers)


async def _forward_body(response: httpx.Response) -> AsyncIterator[bytes]:
    """Forward a body. If the node fails, raise, so that the server breaks the connection instead of ending the body."""
    try:
        async for chunk in response.aiter_bytes():
            yield chunk
    finally:
        await response.aclose()


async def _forward_events(response: httpx.Response) -> AsyncIterator[bytes]:
    """Forward SSE events, holding back each data event until the control event with its offset has arrived.

    If the node fails, the response ends normally, as if its lifetime had expired. The browser then reconnects with the
    last offset that it received, and reads the data that was held back.
    """
    buffer = bytearray()
    # ``event_start`` is the start of the incomplete event. Its terminator does not start before ``scanned``, which
    # avoids rescanning an event that arrives in many chunks.
    event_start = scanned = 0
    try:
        async for chunk in response.aiter_raw():
            buffer += chunk
            flush_end = 0
            while (end := buffer.find(EVENT_TERMINATOR, max(event_start, scanned))) >= 0:
                end += len(EVENT_TERMINATOR)
                if not buffer.startswith(DATA_EVENT_PREFIX, event_start):
                    flush_end = end
                event_start = end
            if flush_end:
                yield bytes(buffer[:flush_end])
                del buffer[:flush_end]
                event_start -= flush_end
            scanned = len(buffer) - len(EVENT_TERMINATOR) + 1
    except httpx.TransportError:
        pass
    finally:
        await response.aclose()
