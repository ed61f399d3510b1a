"""A read-only reverse proxy for browsers that cannot reach the cluster or may read only some streams."""

import contextlib
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from urllib.parse import quote

import httpx
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from durable_streams_client.ai.multiplex_filter import FORWARDED_PARAMS, MultiplexFilter, decode_request, is_valid_path
from durable_streams_client.transport.http.sse import split_events
from durable_streams_client.transport.tls import Tls

Authorizer = Callable[[Request, str], bool | Awaitable[bool]]

FORWARDED_HEADERS = ("accept", "cache-control", "if-none-match", "last-event-id")
"""The cluster recognizes an ``EventSource`` by Accept and Cache-Control, or by Last-Event-ID."""
DROPPED_HEADERS = frozenset(
    ("connection", "content-encoding", "content-length", "date", "keep-alive", "transfer-encoding")
)
MAX_BODY_BYTES = 4 * 1024 * 1024
"""The maximum size of a multiplexed request, as on the server."""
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

    ``POST /streams/?live=sse`` is a multiplexed read. ``allow`` is called for each stream and each prefix that it
    names, and a denied one gets an ``error`` event with status 403. It is also called for each stream under an allowed
    prefix. The browser receives no event of such a stream if it is denied, not even its name.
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
            allow: A function or coroutine function that receives the request and the stream path or prefix, and
                returns whether the read is authorized. Unauthorized requests get 403.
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
        root: str = request.scope.get("root_path", "")
        path = request.scope["path"].removeprefix(root).lstrip("/")
        if request.method == "POST" and not path and request.query_params.get("live") == "sse":
            return await self._handle_multiplexed(request)
        if request.method not in ("GET", "HEAD"):
            return PlainTextResponse("this endpoint is read-only: use GET or HEAD", 405, {"Allow": "GET, HEAD"})
        if not is_valid_path(path):
            return PlainTextResponse("invalid stream path", 404)
        if not await self._is_allowed(request, path):
            return PlainTextResponse("not authorized to read this stream", 403)
        headers = {name: request.headers[name] for name in FORWARDED_HEADERS if name in request.headers}
        if not all(value.isascii() for value in headers.values()):
            return PlainTextResponse(f"these headers must be ASCII: {', '.join(FORWARDED_HEADERS)}", 400)
        params = {name: value for name, value in request.query_params.items() if name in FORWARDED_PARAMS}
        forward = _forward_events if params.get("live") == "sse" else _forward_body
        try:
            response = await self._send_with_failover(request.method, quote(path), params, headers)
        except httpx.TransportError as error:
            if _is_event_source(request):  # It would never reconnect after an error status.
                return Response(b"retry:1000\n", 200, {"cache-control": "no-store"}, "text/event-stream")
            return _unreachable(error)
        return _relay(response, forward)

    async def _handle_multiplexed(self, request: Request) -> Response:
        body = bytearray()
        async for chunk in request.stream():
            body += chunk
            if len(body) > MAX_BODY_BYTES:
                return PlainTextResponse(f"the body is larger than {MAX_BODY_BYTES} bytes", 413)
        try:
            entries = decode_request(bytes(body))
        except ValueError as error:
            return PlainTextResponse(f"invalid multiplexed read: {error}", 400)
        streams = MultiplexFilter(partial(self._is_allowed, request))
        if not (content := await streams.filter_request(entries)):
            return Response(b"".join(streams.denials), 200, {"cache-control": "no-store"}, "text/event-stream")
        headers = {"content-type": "application/json"}
        try:
            response = await self._send_with_failover("POST", "", {"live": "sse"}, headers, content)
        except httpx.TransportError as error:
            return _unreachable(error)
        return _relay(response, partial(_forward_events, streams=streams))

    async def _is_allowed(self, request: Request, path: str) -> bool:
        allowed = self._allow(request, path)
        return await allowed if inspect.isawaitable(allowed) else allowed

    async def _send_with_failover(
        self, method: str, path: str, params: Mapping[str, str], headers: Mapping[str, str], body: bytes = b""
    ) -> httpx.Response:
        """Try each node in order, starting with the one that responded last.

        Returns:
            The response. Its body has been read, unless its length is unknown.

        Raises:
            httpx.TransportError: No node responded.
        """
        client = self._client = self._client or httpx.AsyncClient(
            verify=self._verify,
            timeout=httpx.Timeout(10.0, read=READ_TIMEOUT_S),
            limits=httpx.Limits(max_connections=None, max_keepalive_connections=100),
        )
        headers = {**self._headers, "accept-encoding": "identity", **headers}

        async def send(url: str) -> httpx.Response:
            url += f"/v1/stream/{path}"
            request = client.build_request(method, url, params=params, headers=headers, content=body)
            response = await client.send(request, stream=True)
            if "content-length" in response.headers or response.status_code != 200 or method == "HEAD":
                await response.aread()
            return response

        *others, last = self._urls  # Take a snapshot, because concurrent requests reorder the list.
        for url in others:
            with contextlib.suppress(httpx.TransportError):
                return await send(url)
            if self._urls[0] == url:
                self._urls.append(self._urls.pop(0))
        return await send(last)


def _unreachable(error: httpx.TransportError) -> Response:
    return PlainTextResponse(f"the cluster is unreachable: {error}", 503, {"Retry-After": "1"})


def _relay(response: httpx.Response, forward: Callable[[httpx.Response], AsyncIterator[bytes]]) -> Response:
    """Return the cluster's response. ``forward`` streams its body, unless that has been read already."""
    # Every read must be authorized here, so intermediaries must not cache the response.
    headers = {name: value for name, value in response.headers.items() if name not in DROPPED_HEADERS}
    headers |= {"cache-control": "no-store", "x-accel-buffering": "no"}
    if response.is_closed:
        return Response(response.content, response.status_code, headers)
    return StreamingResponse(forward(response), response.status_code, headers)


def _is_event_source(request: Request) -> bool:
    """Return whether the request is an SSE read by an ``EventSource``, by the same rule as the server."""
    headers = request.headers
    is_browser = headers.get("accept") == "text/event-stream" and headers.get("cache-control") == "no-cache"
    is_resuming = "last-event-id" in headers or "lastEventId" in request.query_params
    return request.query_params.get("live") == "sse" and (is_browser or is_resuming)


async def _forward_body(response: httpx.Response) -> AsyncIterator[bytes]:
    """Forward a body. If the node fails, raise, so that the server breaks the connection instead of ending the body."""
    try:
        async for chunk in response.aiter_bytes():
            yield chunk
    finally:
        await response.aclose()


async def _forward_events(response: httpx.Response, streams: MultiplexFilter | None = None) -> AsyncIterator[bytes]:
    """Forward SSE events, holding back each data event until the control event with its offset has arrived.

    If the node fails, the response ends normally, as if its lifetime had expired. The browser then reconnects with the
    last offset that it received, and reads the data that was held back.
    """
    try:
        if streams is not None:
            yield b"".join(streams.denials)
        async for events in split_events(response.aiter_raw()):
            allowed = [event for event in events if streams is None or await streams.allows_event(event)]
            yield b"".join(allowed)
    except httpx.TransportError:
        pass
    finally:
        await response.aclose()
