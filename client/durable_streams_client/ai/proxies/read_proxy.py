"""A read-only reverse proxy for browsers that cannot reach the cluster or may read only some streams."""

import asyncio
import contextlib
import hashlib
import inspect
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from tempfile import SpooledTemporaryFile
from typing import IO
from urllib.parse import quote, urlencode

import httpx
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import Receive, Scope, Send

from durable_streams_client._internal.encoding import resolve_token, validate_token
from durable_streams_client._internal.tenants import find_tenant
from durable_streams_client.ai.chats.chunks import JSON_TYPE
from durable_streams_client.ai.chats.download import send_in_parts
from durable_streams_client.ai.chats.errors import NO_STORE, UserLimitError
from durable_streams_client.ai.proxies.httpx_bodies import is_close_delimited
from durable_streams_client.ai.proxies.multiplex_filter import (
    FORWARDED_PARAMS,
    MultiplexFilter,
    decode_request,
    is_valid_path,
)
from durable_streams_client.ai.proxies.user_limits import BufferMeter, Usage, UserLimits
from durable_streams_client.errors import UnavailableError
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.http.default_cas import default_ssl_context
from durable_streams_client.transport.http.missing_route import MISSING_ROUTE_TEXT, MissingRouteDetector
from durable_streams_client.transport.http.sse import split_events
from durable_streams_client.transport.http.tls_reloader import TlsReloader
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import Token
from durable_streams_common.user_agent import USER_AGENT

log = logging.getLogger(__name__)

Authorizer = Callable[[Request, str], bool | Awaitable[bool]]
Identifier = Callable[[Request], str | Awaitable[str | None] | None]
_Fetch = Callable[[BufferMeter], Awaitable[httpx.Response]]

FORWARDED_HEADERS = ("accept", "accept-encoding", "cache-control", "if-match", "if-none-match", "last-event-id")
"""The cluster recognizes an ``EventSource`` by Accept and Cache-Control, or by Last-Event-ID."""
USER_HEADER = "stream-user"
DEPLOYMENT_HEADER = "stream-deployment"
DROPPED_HEADERS = (b"connection", b"date", b"keep-alive", b"server", b"set-cookie", b"transfer-encoding")
CROSS_ORIGIN_HEADERS = (b"access-control-allow-origin", b"cross-origin-resource-policy")
"""These are dropped too. A cookie may authorize the read, so the application decides which origins have access."""
RECHECK_INTERVAL_S = 2.0
RECHECK_TIMEOUT_S = 2.5
"""The timeout of a repeated call to ``allow``. With the interval, it bounds how long a read outlasts a logout."""
MAX_BODY_BYTES = 4 * 1024 * 1024
"""The maximum size of a multiplexed request, as on the server."""
SMALL_BODY_BYTES = 64 * 1024
BODY_MEMORY_FACTOR = 3
ENTRY_BYTES = 512
"""An estimate for a multiplexed request: it takes a multiple of the size of its body, and this much for each entry."""
MAX_BUFFER_MEMORY_BYTES = 1024 * 1024
"""The size above which a buffered response moves to a temporary file."""
READ_TIMEOUT_S = 90.0
"""The read timeout. It exceeds the longest time that a live read can be idle."""


class ReadProxy:
    """An ASGI application that forwards authorized stream reads to the cluster.

    ::

        app.mount("/streams", ReadProxy("http://127.0.0.1:4437", allow, token=mint_token))

        async def allow(request: Request, path: str) -> bool:
            user = await find_user(request.cookies.get("session"))
            return user is not None and path.startswith(tenant_prefix(user))

    ``GET /streams/PATH`` returns the cluster's response to ``GET /v1/stream/PATH``. SSE events and long JSON
    responses are forwarded as they arrive.

    ``POST /streams/?live=sse`` is a multiplexed read. ``allow`` is called for each stream and each prefix that it
    names, and a denied one gets an ``error`` event with status 403. It is also called for each stream under an allowed
    prefix. The browser receives no event of such a stream if it is denied, not even its name.

    While a response is open, ``allow`` is called again every two seconds for each of its paths, with the original
    request. The response ends if a call returns False, raises an exception or takes more than 2.5 seconds.

    Each user has separate limits, in the proxy and in the cluster, so that no user can block the reads of another. The
    user is the one that ``identify`` returns. By default, it is the tenant whose streams are read, or the client's
    address for streams outside ``tenants/``.
    """

    def __init__(
        self,
        urls: str | Sequence[str],
        allow: Authorizer,
        *,
        token: Token | None = None,
        headers: Mapping[str, str] | None = None,
        tls: Tls | None = None,
        identify: Identifier | None = None,
        max_reads_per_user: int = 256,
    ) -> None:
        """Configure the proxy. Connections are opened on first use.

        Args:
            urls: The ``http://HOST:PORT`` of one or more nodes or gateways. If one is unreachable, the next is tried.
            allow: A function or coroutine function that receives the request and the stream path or prefix, and
                returns whether the read is authorized. Unauthorized requests get 403.
            token: The proxy's bearer token, or a function that returns one. The function is called before each request
                to the cluster, so that it can refresh an expiring token. It must not block. The cluster applies its
                limits per user if the token has the scope ``read:tenants/`` or ``delegate``.
            headers: Extra headers for every request to the cluster.
            tls: The CA and client certificate. If None, ``https://`` URLs use the system's CAs.
            identify: A function or coroutine function that receives the request and returns the ID of the signed-in
                user, or None for the default. Set it if several users can read the same stream.
            max_reads_per_user: The maximum number of open requests of one user. Further ones get 429.

        Raises:
            ValueError: The token is invalid.
            OSError: A TLS file cannot be read.
        """
        self._urls = [url.rstrip("/") for url in ([urls] if isinstance(urls, str) else urls)]
        self._allow = allow
        self._identify = identify
        self._limits = UserLimits(max_reads_per_user)
        self._token = validate_token(token) if isinstance(token, str) else token
        self._headers = dict(headers or {})
        self._tls_reloader = TlsReloader(tls) if tls is not None else None
        self._client: httpx.AsyncClient | None = None
        self._missing_routes = MissingRouteDetector(loop_time)
        self._logged_failure: str | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request (ASGI 3)."""
        if scope["type"] != "http":
            return
        request = Request(scope, receive)
        with contextlib.suppress(ClientDisconnect):
            try:
                response = await self._handle(request, send)
            except UserLimitError as error:
                response = _retry_later(request, str(error), 429)
            if response is not None:
                await response(scope, receive, send)

    async def aclose(self) -> None:
        """Close all connections to the cluster."""
        if self._client is not None:
            await self._client.aclose()
            self._client = None

    async def _handle(self, request: Request, send: Send) -> Response | None:
        """Relay the cluster's response through ``send``, or return the proxy's own response."""
        root: str = request.scope.get("root_path", "")
        path = request.scope["path"].removeprefix(root).lstrip("/")
        if request.method == "POST" and not path and request.query_params.get("live") == "sse":
            return await self._handle_multiplexed(request, send)
        if request.method not in ("GET", "HEAD"):
            return PlainTextResponse("this endpoint is read-only: use GET or HEAD", 405, {"Allow": "GET, HEAD"})
        if not is_valid_path(path):
            return PlainTextResponse("invalid stream path", 404, NO_STORE)
        if not await self._is_allowed(request, path):
            return _forbidden()
        headers = {name: value for name, value in request.headers.items() if _is_forwarded(name)}
        if not all(value.isascii() for value in headers.values()):
            return PlainTextResponse(f"these headers must be ASCII: {', '.join(headers)}", 400)
        if request.query_params.get("live") == "sse":
            headers.pop("accept-encoding", None)  # The proxy must be able to parse the events.
        query = urlencode([pair for pair in request.query_params.multi_items() if pair[0] in FORWARDED_PARAMS])
        user = await self._identify_user(request, [path])
        usage = self._limits.usage_of(user)
        with usage.hold_read():
            fetch = partial(self._fetch, request.method, f"{quote(path)}?{query}", headers | _user_header(user), b"")
            return await self._run_while_allowed(request, _Relay(fetch, send, usage), lambda: [path])

    async def _handle_multiplexed(self, request: Request, send: Send) -> Response | None:
        streams = MultiplexFilter(partial(self._is_allowed, request))
        filtered = await self._filter_body(request, streams)
        if isinstance(filtered, Response):
            return filtered
        content, request_bytes = filtered
        user = await self._identify_user(request, streams.list_allowed_paths())
        usage = self._limits.usage_of(user)
        with usage.hold_read(), usage.hold_request_bytes(request_bytes):
            headers = {"content-type": "application/json", **_user_header(user)}
            fetch: _Fetch = partial(self._fetch, "POST", "?live=sse", headers, content) if content else _fetch_nothing
            relay = _Relay(fetch, send, usage, streams)
            return await self._run_while_allowed(request, relay, streams.list_allowed_paths)

    async def _filter_body(self, request: Request, streams: MultiplexFilter) -> tuple[bytes, int] | Response:
        """Receive and authorize a multiplexed request. Return the body to forward and its memory, or an error response.

        No path has been authorized yet, so the sender may be known only by an address that other users share. A small
        body is therefore not counted.
        """
        usage = self._limits.usage_of(await self._identify_user(request, []))
        body = bytearray()
        with contextlib.ExitStack() as held:
            counted_bytes = SMALL_BODY_BYTES
            async for chunk in request.stream():
                body += chunk
                if len(body) > MAX_BODY_BYTES:
                    return PlainTextResponse(f"the body is larger than {MAX_BODY_BYTES} bytes", 413)
                while counted_bytes < len(body):
                    held.enter_context(usage.hold_request_bytes(BODY_MEMORY_FACTOR * SMALL_BODY_BYTES))
                    counted_bytes += SMALL_BODY_BYTES
            try:
                entries = decode_request(bytes(body))
            except ValueError as error:
                return PlainTextResponse(f"invalid multiplexed read: {error}", 400)
            request_bytes = BODY_MEMORY_FACTOR * len(body) + ENTRY_BYTES * sum(map(len, entries.values()))
            return await streams.filter_request(entries), request_bytes

    async def _identify_user(self, request: Request, allowed_paths: list[str]) -> str:
        """Return the name under which a request is limited.

        The default uses no cookie or header, because a user could vary those to obtain any number of names.
        """
        if self._identify is not None:
            name = self._identify(request)
            if inspect.isawaitable(name):
                name = await name
            if name is not None:
                return f"user {name}"
        if tenants := {tenant for path in allowed_paths if (tenant := find_tenant(path))}:
            return f"tenants {'/'.join(sorted(tenants))}"
        return f"address {request.client.host if request.client else ''}"

    async def _run_while_allowed(
        self, request: Request, relay: _Relay, list_paths: Callable[[], list[str]]
    ) -> Response | None:
        """Run the relay until it finishes, the browser disconnects or one of the paths is denied."""
        relaying = asyncio.create_task(relay.run(request))
        denial = asyncio.create_task(self._wait_for_denial(request, list_paths))
        tasks = (relaying, denial, asyncio.create_task(_wait_for_disconnect(request)))
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            # Repeat the cancellation in case a library has swallowed it, because the read would continue unchecked.
            while running := [task for task in tasks if task.cancel()]:
                await asyncio.wait(running, timeout=0.5)
        if relaying in done:
            if error_response := relaying.result():
                return error_response
            await relay.finish()
        elif denial in done:
            denial.result()
            return await relay.interrupt()
        return None

    async def _wait_for_denial(self, request: Request, list_paths: Callable[[], list[str]]) -> None:
        with contextlib.suppress(HTTPException):  # Applications commonly raise it if the user is not logged in.
            while True:
                await asyncio.sleep(RECHECK_INTERVAL_S)
                for path in list_paths():
                    async with asyncio.timeout(RECHECK_TIMEOUT_S):
                        if not await self._is_allowed(request, path):
                            return
                    await asyncio.sleep(0)  # There may be thousands of paths.

    async def _is_allowed(self, request: Request, path: str) -> bool:
        allowed = self._allow(request, path)
        return await allowed if inspect.isawaitable(allowed) else allowed

    async def _fetch(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes, meter: BufferMeter
    ) -> httpx.Response:
        """Call ``_try_nodes``, and log its failure unless it repeats. Every browser retries during an outage."""
        try:
            response = await self._try_nodes(method, target, headers, body, meter)
        except UnavailableError as error:
            if str(error) != self._logged_failure:
                log.warning("cannot forward a read: %s", error, exc_info=error.__cause__)
                self._logged_failure = str(error)
            raise
        self._logged_failure = None
        return response

    async def _try_nodes(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes, meter: BufferMeter
    ) -> httpx.Response:
        """Try each node in order, starting with the last one that was available.

        Returns:
            The response, which the caller must close.

        Raises:
            UnavailableError: No node responded, or the proxy has no valid token.
        """
        client = self._client = self._client or httpx.AsyncClient(
            headers={"user-agent": USER_AGENT},
            verify=self._tls_reloader.context if self._tls_reloader is not None else default_ssl_context(),
            event_hooks={"request": [self._tls_reloader] if self._tls_reloader is not None else []},
            timeout=httpx.Timeout(10.0, read=READ_TIMEOUT_S),
            limits=httpx.Limits(max_connections=None, max_keepalive_connections=100),
        )
        headers = {**self._headers, "accept-encoding": "identity", **headers}
        if self._token is not None:
            headers["authorization"] = f"Bearer {resolve_token(self._token)}"
        is_probing = not self._missing_routes.is_server_known and DEPLOYMENT_HEADER not in map(str.lower, headers)
        if is_probing:
            headers[DEPLOYMENT_HEADER] = "unknown"  # Only this project's server answers with the same header.
        reason = "no URL is configured"
        for url in list(self._urls):  # Take a snapshot, because concurrent requests reorder the list.
            request = client.build_request(method, f"{url}/v1/stream/{target}", headers=headers, content=body)
            try:
                response = await _buffer_body(await client.send(request, stream=True), meter)
            except httpx.TransportError as error:
                reason = repr(error)
                self._demote(url)
                continue
            if DEPLOYMENT_HEADER in response.headers:
                self._missing_routes.confirm_server()
            if is_probing:
                response.headers.pop(DEPLOYMENT_HEADER, None)
            # The browser cannot detect such a 404 itself, because every relayed response gets no-store.
            if self._missing_routes.detect(method, target.partition("?")[0], response.status_code, response.headers):
                await response.aclose()
                reason = MISSING_ROUTE_TEXT
                self._demote(url)
                continue
            if response.status_code == 401:  # The browser would take this status for the end of its own session.
                detail = (await response.aread()).decode(errors="replace")
                raise UnavailableError(f"the cluster rejected the proxy's credentials; check its token: {detail}")
            if response.status_code == 503:  # The node may be partitioned from the others.
                self._demote(url)
            return response
        raise UnavailableError(f"the cluster is unreachable: {reason}")

    def _demote(self, url: str) -> None:
        if self._urls[0] == url:
            self._urls.append(self._urls.pop(0))


class _Relay:
    """The transfer of one response from the cluster to the browser."""

    def __init__(self, fetch: _Fetch, send: Send, usage: Usage, streams: MultiplexFilter | None = None) -> None:
        self._meter = BufferMeter(usage)
        self._fetch = fetch
        self._send = send
        self._streams = streams
        self._has_started = False
        self._is_sse = False

    async def run(self, request: Request) -> Response | None:
        """Send the headers and the data, or return an error response if the cluster is unavailable.

        Raises:
            httpx.TransportError: The node failed during a catch-up read. The ASGI server then breaks the connection.
        """
        try:
            return await self._relay(request)
        finally:
            self._meter.clear()

    async def _relay(self, request: Request) -> Response | None:
        try:
            response = await self._fetch(self._meter)
        except UnavailableError:
            return _retry_later(request, "cannot read from the cluster; see the backend's log", 503)
        async with contextlib.aclosing(response):
            status = response.status_code
            headers = _relayed_headers(response)
            is_streamed = status == 200 and "content-length" not in response.headers
            self._has_started = True
            self._is_sse = is_streamed and request.query_params.get("live") == "sse"
            await self._send({"type": "http.response.start", "status": status, "headers": headers})
            if self._is_sse:
                await self._forward_events(response)
            else:
                async for chunk in response.aiter_raw():
                    await self._send_body(chunk)
        return None

    async def _forward_events(self, response: httpx.Response) -> None:
        """Forward SSE events, holding back each data event until the control event with its offset has arrived.

        If the node fails, the response ends normally, as if its lifetime had expired. The browser then reconnects with
        the last offset that it received, and reads the data that was held back.
        """
        streams = self._streams
        if streams is not None:
            await self._send_body(b"".join(streams.denials))
        with contextlib.suppress(httpx.TransportError):
            async for events in split_events(_iter_metered(response, self._meter)):
                await self._send_body(
                    b"".join([event for event in events if streams is None or await streams.allows_event(event)])
                )
                del events  # Do not hold the events in memory while waiting for the next ones.
                self._meter.clear()

    async def _send_body(self, data: bytes) -> None:
        if data:
            await send_in_parts(self._send, {"type": "http.response.body", "body": data, "more_body": True})

    async def finish(self) -> None:
        """End the response normally."""
        await self._send({"type": "http.response.body", "body": b""})

    async def interrupt(self) -> Response | None:
        """End a read that is no longer authorized. An SSE client gets its 403 when it reconnects."""
        if not self._has_started:
            return _forbidden()
        if not self._is_sse:  # A normal end would make the truncated body look complete.
            raise PermissionError("aborting the response: the read is no longer authorized")
        await self.finish()
        return None


def _is_forwarded(header: str) -> bool:
    return header in FORWARDED_HEADERS or (header.startswith("stream-") and header != USER_HEADER)


def _user_header(user: str) -> dict[str, str]:
    """Return the header that names a user to the cluster. A digest fits its length limit and its character set."""
    return {USER_HEADER: hashlib.sha256(user.encode(errors="surrogatepass")).hexdigest()}


def _retry_later(request: Request, message: str, status: int) -> Response:
    if _is_event_source(request):  # It would never reconnect after an error status.
        return Response(b"retry:1000\n", 200, {"cache-control": "no-store"}, "text/event-stream")
    return PlainTextResponse(message, status, {"Retry-After": "1"})


async def _fetch_nothing(_meter: BufferMeter) -> httpx.Response:
    """Return the response to a multiplexed read in which every entry was denied."""
    return httpx.Response(200, headers={"content-type": "text/event-stream"}, stream=httpx.ByteStream(b""))


async def _iter_metered(response: httpx.Response, meter: BufferMeter) -> AsyncIterator[bytes]:
    async for chunk in response.aiter_raw():
        await meter.add(len(chunk))
        yield chunk


def _forbidden() -> Response:
    return PlainTextResponse("not authorized to read this stream", 403)


async def _wait_for_disconnect(request: Request) -> None:
    while (await request.receive())["type"] != "http.disconnect":
        pass


async def _buffer_body(response: httpx.Response, meter: BufferMeter) -> httpx.Response:
    """Receive the whole body without decompressing it, unless it is streamed SSE or JSON.

    A failure can then be retried on another node, and the browser gets a Content-Length. It needs that to detect
    truncated text or binary data, because Starlette's ``BaseHTTPMiddleware`` ends an aborted response normally.
    """
    request = response.request
    headers = response.headers
    is_json = headers.get("content-type", "").partition(";")[0] == JSON_TYPE
    is_streamed = "content-length" not in headers and (is_json or request.url.params.get("live") == "sse")
    if is_streamed or request.method == "HEAD" or response.status_code != 200:
        return response
    async with contextlib.aclosing(response):
        if is_close_delimited(response):
            raise httpx.RemoteProtocolError("the response has neither Content-Length nor chunked encoding")
        with contextlib.ExitStack() as on_failure:
            file = on_failure.enter_context(SpooledTemporaryFile(MAX_BUFFER_MEMORY_BYTES))
            async for chunk in _iter_metered(response, meter):
                file.write(chunk)
            on_failure.pop_all()
    headers["content-length"] = str(file.tell())
    return httpx.Response(200, headers=headers, stream=_FileBody(file))


class _FileBody(httpx.AsyncByteStream):
    """A response body that owns a temporary file."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file

    async def __aiter__(self) -> AsyncIterator[bytes]:
        self._file.seek(0)
        while chunk := self._file.read(MAX_BUFFER_MEMORY_BYTES):
            yield chunk

    async def aclose(self) -> None:
        self._file.close()


def _relayed_headers(response: httpx.Response) -> list[tuple[bytes, bytes]]:
    headers = response.headers.copy()
    # Every read must be authorized here, so nothing may cache the response. Without no-transform, an intermediary that
    # compresses would hold events back.
    headers["cache-control"] = (
        "no-store, no-transform" if "no-transform" in headers.get("cache-control", "") else "no-store"
    )
    headers["x-accel-buffering"] = "no"
    dropped = DROPPED_HEADERS + CROSS_ORIGIN_HEADERS
    return [(name.lower(), value) for name, value in headers.raw if name.lower() not in dropped]


def _is_event_source(request: Request) -> bool:
    """Return whether the request is an SSE read by an ``EventSource``, by the same rule as the server."""
    headers = request.headers
    is_browser = headers.get("accept") == "text/event-stream" and headers.get("cache-control") == "no-cache"
    is_resuming = "last-event-id" in headers or "lastEventId" in request.query_params
    return request.query_params.get("live") == "sse" and (is_browser or is_resuming)
