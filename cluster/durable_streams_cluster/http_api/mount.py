"""The ASGI application that a host program mounts to serve an embedded node.

The host mounts it at import time, so it exists before the node starts and after the node stops; it answers 503 then.
Each request runs in its own task, because the node must be able to cancel it. The calling task belongs to the host
(or to a test) and may have other work.
"""

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple
from urllib.parse import quote, unquote

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.asgi import Message, Receive, Scope, Send
from durable_streams_cluster.common.errors import ClusterError, OutcomeUnknown, ShuttingDown, Unavailable
from durable_streams_cluster.common.limits import MIB, Limits
from durable_streams_cluster.http_api import cors, responses
from durable_streams_cluster.http_api import headers as h
from durable_streams_cluster.http_api.app import handle_lifespan, reject_host, reject_origin, respond
from durable_streams_cluster.http_api.extensions import ResponseAborted
from durable_streams_cluster.http_api.hosts import is_allowed_host, is_direct_loopback_request, is_plain_http_browser
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.telemetry.metrics import Metrics

App = Callable[[Scope, Receive, Send], Awaitable[None]]

MAX_SEND_BYTES = MIB
"""A larger body is sent in parts, so that the write timeout measures progress instead of the whole transfer."""
NOT_STARTED = "the embedded node is not running; nothing was stored"
FORKED = (
    "the embedded node runs in the process from which this one was forked; nothing was stored. "
    "Next step: connect to the node's HTTP URL"
)
OUTCOME_UNKNOWN = (
    "the node stopped or failed before the outcome was known; the write may or may not have been committed"
)


class _Target(NamedTuple):
    """The running node."""

    app: App
    budget: ResponseBudget
    metrics: Metrics
    loop: asyncio.AbstractEventLoop
    pid: int


class MountedApp:
    """Forwards requests to the current embedded node. One instance outlives any number of node restarts."""

    def __init__(
        self,
        limits: Limits,
        origins: frozenset[bytes] | None,
        *,
        hosts: frozenset[bytes] | None = None,
        always_checks_host: bool = False,
    ) -> None:
        """Create the application.

        Args:
            limits: Request and response limits.
            origins: The origins that CORS allows. None allows all.
            hosts: The public DNS names that ``Host`` may have; see ``is_allowed_host``. None allows all.
            always_checks_host: Whether ``hosts`` applies to all requests, or only to those of browsers over plain HTTP
                and to direct ones over loopback.
        """
        self._limits = limits
        self._origins = origins
        self._hosts = hosts
        self._always_checks_host = always_checks_host
        self._target: _Target | ClusterError = Unavailable(NOT_STARTED)
        """The node that serves new requests, or the error with which they are rejected."""
        self._in_flight: dict[asyncio.Task[None], _Exchange] = {}
        self._request_ended = asyncio.Event()

    def start(self, app: App, budget: ResponseBudget, metrics: Metrics) -> None:
        """Forward the requests that arrive on the current event loop to ``app``."""
        self._target = _Target(app, budget, metrics, asyncio.get_running_loop(), os.getpid())
        self._request_ended = asyncio.Event()

    def reject(self, error: ClusterError) -> None:
        """Reject new requests with ``error``. Requests in flight continue."""
        self._target = error

    async def drain(self, timeout_s: float) -> bool:
        """Reject new requests and wait for those in flight. Return False if some were cancelled at the timeout."""
        self.reject(ShuttingDown("this node is shutting down; nothing was stored"))
        is_drained = True
        try:
            async with asyncio.timeout(timeout_s):
                while self._in_flight:
                    self._request_ended.clear()
                    await self._request_ended.wait()
        except TimeoutError:
            is_drained = False
        await self.cancel_requests()
        return is_drained

    async def stop(self) -> None:
        """Cancel the requests in flight and return to the state before ``start``."""
        await self.drain(0)
        self.reject(Unavailable(NOT_STARTED))

    async def cancel_requests(self) -> None:
        """Cancel the requests in flight. Those whose response has not started receive an error response."""
        for task, exchange in self._in_flight.items():
            exchange.is_cancelled = True
            task.cancel()
        if self._in_flight:
            await asyncio.wait(tuple(self._in_flight))

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request (ASGI 3)."""
        if scope["type"] == "lifespan":
            await handle_lifespan(receive, send)
        elif scope["type"] == "websocket":
            await send({"type": "websocket.close"})
        elif scope["type"] == "http":
            await self._serve(scope, receive, _with_cors(send, scope, self._origins))

    async def serve_from_any_loop(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request on the node's event loop, which also runs ``receive`` and ``send``."""
        target = self._target
        if isinstance(target, _Target) and target.pid != os.getpid():
            await respond(scope, send, responses.from_error(Unavailable(FORKED)))
        elif isinstance(target, _Target) and asyncio.get_running_loop() is not target.loop:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self(scope, receive, send), target.loop))
        else:
            await self(scope, receive, send)

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        target = self._target
        if (reject := self._select_rejection(scope)) is not None:
            if isinstance(target, _Target):
                target.metrics.count_cors_rejection(scope["method"])
            await reject(scope, receive, send)
            return
        if isinstance(target, _Target) and asyncio.get_running_loop() is not target.loop:
            target = Unavailable("the embedded node runs in another event loop; nothing was stored")
        if isinstance(target, ClusterError):
            await respond(scope, send, responses.from_error(target))
            return
        exchange = _Exchange(target.budget, send, self._limits.write_timeout_s)
        task = asyncio.ensure_future(self._run(target.app, _with_raw_path(scope), receive, exchange))
        self._in_flight[task] = exchange
        try:
            await task
        except asyncio.CancelledError:
            current = asyncio.current_task()
            if not exchange.is_cancelled or (current is not None and current.cancelling()):
                raise
            if not exchange.started:
                await respond(scope, send, _cancelled_response(scope, self._limits))
        finally:
            del self._in_flight[task]
            self._request_ended.set()

    def _select_rejection(self, scope: Scope) -> App | None:
        """Return the application that rejects the request because of its ``Host`` or ``Origin``, if there is one."""
        headers = dict(scope["headers"])
        if self._rejects_host(scope, headers):
            return partial(reject_host, separator="_")
        if self._origins is not None and cors.is_forbidden_write(scope["method"], headers, self._origins):
            return reject_origin
        return None

    def _rejects_host(self, scope: Scope, headers: h.Headers) -> bool:
        host = headers.get(b"host", b"")
        if self._hosts is None or is_allowed_host(host, self._hosts):
            return False
        # The scope's scheme is no evidence of HTTPS: a server may take it from X-Forwarded-Proto, which a page can set.
        return (
            self._always_checks_host
            or is_plain_http_browser(headers)
            or is_direct_loopback_request(host, scope.get("server"))
        )

    async def _run(self, app: App, scope: Scope, receive: Receive, exchange: _Exchange) -> None:
        # After either error the response is incomplete, so the host's server closes the connection.
        with contextlib.suppress(_WriteTimeoutError, ResponseAborted):
            await app(scope, receive, exchange.send)


@dataclass(frozen=True, kw_only=True)
class MountedFrontend:
    """The HTTP frontend of one embedded node: the counterpart of ``HttpServer`` for a :class:`MountedApp`."""

    mount: MountedApp
    app: App
    budget: ResponseBudget
    metrics: Metrics

    async def start(self) -> None:
        """Start serving ``app``."""
        self.mount.start(self.app, self.budget, self.metrics)

    async def drain(self, timeout_s: float) -> bool:
        """Reject new requests and wait for those in flight. Return False on timeout."""
        return await self.mount.drain(timeout_s)

    async def stop(self) -> None:
        """Cancel the requests in flight."""
        await self.mount.stop()


class _WriteTimeoutError(Exception):
    """Raised when the client has not read the response within the write timeout."""


class _Exchange:
    """One request in flight."""

    def __init__(self, budget: ResponseBudget, send: Send, timeout_s: float) -> None:
        self._budget = budget
        self._send = send
        self._timeout_s = timeout_s
        self.started = False
        """Whether the response has started."""
        self.is_cancelled = False
        """Whether ``MountedApp.cancel_requests`` cancelled it."""

    async def send(self, message: Message) -> None:
        """Send through the host's server. A body counts against the budget until it is sent or times out."""
        if message["type"] == "http.response.start":
            self.started = True
            await self._send(message)
            return
        size = len(message.get("body", b""))
        try:
            with self._budget.hold(size):
                for part in _split_body(message) if size > MAX_SEND_BYTES else (message,):
                    async with asyncio.timeout(self._timeout_s):
                        await self._send(part)
        except TimeoutError:
            raise _WriteTimeoutError from None


def _split_body(message: Message) -> Iterator[Message]:
    body = message["body"]
    more_body = message.get("more_body", False)
    for start in range(0, len(body), MAX_SEND_BYTES):
        end = start + MAX_SEND_BYTES
        yield {"type": "http.response.body", "body": body[start:end], "more_body": more_body or end < len(body)}


def _with_cors(send: Send, scope: Scope, origins: frozenset[bytes] | None) -> Send:
    """Return a ``send`` function that allows only the listed origins."""
    if origins is None:
        return send
    origin = dict(scope["headers"]).get(b"origin")

    def send_restricted(message: Message) -> Awaitable[None]:
        if message["type"] == "http.response.start":
            message = {**message, "headers": cors.restrict_origin(message["headers"], origins, origin)}
        return send(message)

    return send_restricted


def _with_raw_path(scope: Scope) -> Scope:
    """Return the scope with a ``raw_path`` that is consistent with ``path``.

    Servers may omit ``raw_path``, and middleware may rewrite ``path`` without updating it.
    """
    path: str = scope["path"]
    raw: bytes | None = scope.get("raw_path")
    if raw is not None and unquote(raw.decode("latin-1")) in (path, scope.get("root_path", "") + path):
        return scope
    return {**scope, "raw_path": quote(path, errors="surrogatepass").encode()}


def _cancelled_response(scope: Scope, limits: Limits) -> Response:
    """Return the response to a cancelled request: unavailable for a read, unknown outcome for a write."""
    if scope["method"] in ("GET", "HEAD", "OPTIONS"):
        return responses.from_error(Unavailable("the node stopped or failed before it could respond"))
    try:
        producer = h.producer(h.index(scope["headers"]), limits)
    except BadRequest:
        producer = None
    is_plain_append = scope["method"] == "POST" and producer is None
    return responses.from_error(OutcomeUnknown(OUTCOME_UNKNOWN), producer, plain_append=is_plain_append)
