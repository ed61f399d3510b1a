"""OpenTelemetry tracing of HTTP requests: one span per request, the parent of the work it causes in this process."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from durable_streams_cluster.common.asgi import Message, Receive, Scope, Send
from durable_streams_cluster.http_api import paths
from durable_streams_cluster.http_api.fast_path import FastRequest

if TYPE_CHECKING:
    from durable_streams_cluster.http_api.app import HttpApp
    from durable_streams_cluster.telemetry.otel import Span, SpanFactory

ROUTE = f"{paths.PREFIX.decode()}{{path}}"


class TracedApp:
    """A wrapper that traces an application's requests, following OpenTelemetry's conventions for HTTP spans.

    Query strings are not recorded, because they may contain secrets.
    """

    def __init__(self, app: HttpApp, span_factory: SpanFactory) -> None:
        self._app = app
        self._span_factory = span_factory

    def begin(self, request: FastRequest) -> bool:
        """Run the fast path inside a span."""
        span = self._start_span(
            request.method, request.connection_scope["scheme"], request.raw_path, request.headers.items()
        )
        with self._span_factory.use_parent(span):
            # If the fast path declines, this span never ends and is not exported; ASGI starts its own.
            return self._app.begin(_TracedRequest(request, span) if span.is_recording() else request)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request (ASGI 3) inside a span."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        raw_path = scope.get("raw_path") or scope["path"].encode()
        span = self._start_span(scope["method"], scope["scheme"], raw_path, scope["headers"])
        with self._span_factory.use_parent(span):
            try:
                await self._app(scope, receive, _traced(send, span))
            except Exception as error:
                span.record_exception(error)
                _record_status(span, 500)
                raise
            finally:
                span.end()

    def _start_span(self, method: str, scheme: str, raw: bytes, headers: Iterable[tuple[bytes, bytes]]) -> Span:
        is_stream = raw.startswith(paths.PREFIX)
        attributes = {"http.request.method": method, "url.scheme": scheme, "url.path": raw.decode("latin-1")}
        if is_stream:
            attributes["http.route"] = ROUTE
        return self._span_factory.start_request(f"{method} {ROUTE}" if is_stream else method, headers, attributes)


class _TracedRequest:
    """A fast-path request that ends its span when it is responded to."""

    def __init__(self, request: FastRequest, span: Span) -> None:
        self._request = request
        self._span = span
        self.connection_scope = request.connection_scope
        self.method = request.method
        self.raw_path = request.raw_path
        self.query = request.query
        self.headers = request.headers
        self.body = request.body

    @property
    def disconnected(self) -> bool:
        return self._request.disconnected

    def respond(self, status: int, headers: Sequence[tuple[bytes, bytes]], body: bytes) -> None:
        self._request.respond(status, headers, body)
        _record_status(self._span, status)
        self._span.end()

    def cancel_on_disconnect(self, task: asyncio.Task[None]) -> None:
        self._request.cancel_on_disconnect(task)
        task.add_done_callback(lambda _: self._span.end() if self._span.is_recording() else None)

    def respond_serialized(self, status: int, header_lines: bytes, body: bytes = b"") -> None:
        self._request.respond_serialized(status, header_lines, body)
        _record_status(self._span, status)
        self._span.end()

    async def run_asgi(self, app: Callable[[Scope, Receive, Send], Awaitable[None]]) -> None:
        try:
            await self._request.run_asgi(lambda scope, receive, send: app(scope, receive, _traced(send, self._span)))
        finally:
            self._span.end()

    def fail(self, error: Exception) -> None:
        self._request.fail(error)
        self._span.record_exception(error)
        _record_status(self._span, 500)
        self._span.end()


def _traced(send: Send, span: Span) -> Send:
    """Return a ``send`` that records the response's status in the span."""

    async def traced_send(message: Message) -> None:
        if message["type"] == "http.response.start":
            _record_status(span, message["status"])
        await send(message)

    return traced_send


def _record_status(span: Span, status: int) -> None:
    span.set_attribute("http.response.status_code", status)
    if status >= 500:
        span.set_attribute("error.type", str(status))
