"""The fast path: small appends and catch-up reads, served without an ASGI task.

ASGI runs each request in a task, through five coroutines. For a small append that is a third of the CPU time spent in
HTTP, although the request waits only for its outcome. ``http_server`` therefore offers every completely received
request to the application's ``begin`` method first, and falls back to ASGI if that declines.

The ASGI path calls :meth:`FastPath.complete_append` and ``CatchUpReads`` too, so both paths respond identically. Only
the most common response to an append and to a read is serialized directly, without a list of headers.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from durable_streams_cluster.api.future import Client, WriteResult, unwrap_result
from durable_streams_cluster.api.interface import OffsetSentinel, Page, ReadRejected, StreamService
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.principal import UNRESTRICTED_PRINCIPAL, Principal
from durable_streams_cluster.auth.revocation import AccessRevoked
from durable_streams_cluster.auth.scopes import Operation
from durable_streams_cluster.common.asgi import Receive, Scope, Send
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.path_cache import PathCache
from durable_streams_cluster.common.tracebacks import drop_tracebacks
from durable_streams_cluster.http_api import headers as h
from durable_streams_cluster.http_api import requests, responses
from durable_streams_cluster.http_api.auth import HttpAuthenticator, extract_credentials, mark_authenticated
from durable_streams_cluster.http_api.catch_up import CatchUpReads, send_streamed
from durable_streams_cluster.http_api.conditions import APPEND_CONDITIONS, CONDITION_HEADERS, NO_CONDITIONS
from durable_streams_cluster.http_api.extensions import ResponseAborted
from durable_streams_cluster.http_api.foreign_pages import ForeignPageGuard
from durable_streams_cluster.http_api.requests import ReadMode, ReadRequest
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.http_api.write_retries import should_retry
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.streams.commands import Append
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended, OffsetMismatch, Outcome
from durable_streams_cluster.telemetry.metrics import LatencySampler, Metrics

INLINE_DECODE_BYTES = 256 * 1024
"""Bodies up to this size are decoded on the event loop, larger ones in a thread."""

_CHECKED_HEADERS = h.BODY_CODING_HEADERS | CONDITION_HEADERS
"""Most appends have none of these headers and no query, so they can skip two checks."""


class FastRequest(Client, Protocol):
    """A completely received request in which no header is repeated, with the methods to respond to it."""

    connection_scope: Mapping[str, Any]
    """The part of the ASGI scope that all requests of the connection share."""
    method: str
    """The method, in upper case."""
    raw_path: bytes
    """The percent-encoded path."""
    query: bytes
    headers: dict[bytes, bytes]
    """The headers, by lower-case name."""
    body: bytes | bytearray
    """The whole body."""

    def respond(self, status: int, headers: Sequence[tuple[bytes, bytes]], body: bytes) -> None:
        """Send a complete response, framed by its headers. Do nothing if the client has disconnected."""
        ...

    def respond_serialized(self, status: int, header_lines: bytes, body: bytes = b"") -> None:
        """Send the ``COMMON`` headers, then ``header_lines``, which are not checked, and the body that they frame."""
        ...

    async def run_asgi(self, app: Callable[[Scope, Receive, Send], Awaitable[None]]) -> None:
        """Let an ASGI application respond. Close the connection if it does not complete it."""
        ...

    def cancel_on_disconnect(self, task: asyncio.Task[None]) -> None:
        """Cancel the task that serves this read if the client disconnects."""
        ...

    def fail(self, error: Exception) -> None:
        """Log the error and respond with 500 and the request ID of the log record."""
        ...


class FastPath:
    """The fast path of one application."""

    def __init__(
        self,
        *,
        streams: StreamService,
        budget: ResponseBudget,
        limits: Limits,
        metrics: Metrics,
        paths: PathCache[bytes, str],
        auth: HttpAuthenticator,
        page_guard: ForeignPageGuard,
        catch_up: CatchUpReads,
        asgi_app: Callable[[Scope, Receive, Send], Awaitable[None]],
        deployment: Callable[[], str],
    ) -> None:
        self._streams = streams
        self._deployment = deployment
        self._budget = budget
        self._limits = limits
        self._metrics = metrics
        self._append_sampler = LatencySampler(metrics.http_request_seconds["stream.append"], metrics.monotonic_ns)
        self._read_seconds = metrics.http_request_seconds["stream.read"]
        self._paths = paths
        self._auth = auth
        self._page_guard = page_guard
        self._catch_up = catch_up
        self._asgi_app = asgi_app
        self._max_body_bytes = min(INLINE_DECODE_BYTES, limits.max_append_bytes)
        self._tasks: set[asyncio.Task[None]] = set()
        """Strong references to the requests that could not be answered immediately."""

    def begin(self, request: FastRequest) -> bool:
        """Accept the request and respond now or later, or return False without side effects to fall back to ASGI."""
        headers = request.headers
        expected = headers.get(h.DEPLOYMENT)
        if expected is not None and (not expected or expected != self._deployment().encode()):
            return False
        # Looking for the headers first saves a call for clients other than browsers.
        if (b"origin" in headers or b"sec-fetch-site" in headers) and not self._allows_page(request):
            return False  # The ASGI path reports the error.
        try:
            if request.method == "POST":
                return self._begin_append(request)
            return request.method == "GET" and self._begin_read(request)
        finally:
            if self._auth.is_enabled:
                current_principal.set(None)  # The context belongs to the connection, not to the request.

    def _allows_page(self, request: FastRequest) -> bool:
        return self._auth.is_enabled or self._page_guard.allows_stream_request(request.method, request.headers)

    def _may_be_embedding(self, request: FastRequest) -> bool:
        return not self._auth.is_enabled and self._page_guard.may_be_embedding(request.headers)

    def _start_task(self, serving: Awaitable[None]) -> asyncio.Task[None]:
        task = asyncio.ensure_future(serving)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _authorize(self, request: FastRequest, operation: Operation, path: str) -> Principal | None:
        """Return the authorized principal, or None if it is not cached, because authentication may have to wait."""
        scope = request.connection_scope
        principal = self._auth.cached_principal(
            extract_credentials(scope, request.method, request.query, request.headers)
        )
        if principal is not None:
            mark_authenticated(scope, principal)
            principal.check(operation, path)
            current_principal.set(principal.owner())
        return principal

    # ------------------------------------------------------------------------------------------------------- appends

    def _begin_append(self, request: FastRequest) -> bool:
        headers = request.headers
        body = request.body
        if len(body) > self._max_body_bytes:
            return False
        try:
            path = self._paths[request.raw_path]
            if not path:
                return False
            principal = self._authorize(request, "append", path) if self._auth.is_enabled else UNRESTRICTED_PRINCIPAL
            if principal is None:
                return False
            if request.query or not _CHECKED_HEADERS.isdisjoint(headers):
                if h.is_body_gzipped(headers):
                    return False
                APPEND_CONDITIONS.check("POST", request.query, headers)
            command = requests.decode_append(path, headers, bytes(body), self._limits)
            if self._auth.is_enabled:
                self._auth.charge(principal, requests=1, append_bytes=len(body))
        except BadRequest, ClusterError:
            return False  # The ASGI path reports the error.
        on_result = partial(self._respond_to_append, request, command, len(body))
        try:
            future = self._streams.submit(command)
        except Exception as error:
            on_result(error)
            return True
        future.client = request
        future.add_done_callback(on_result)
        if self._append_sampler.skip:
            self._append_sampler.skip -= 1
        else:
            future.add_done_callback(self._append_sampler.start())
        return True

    def _respond_to_append(self, request: FastRequest, command: Append, size: int, result: WriteResult) -> None:
        if type(result) is Appended and not (result.closed or result.duplicate) and command.if_match is None:
            status, header_lines = responses.serialize_stored(result)
            self._metrics.count_http_append(status, size)
            request.respond_serialized(status, header_lines)
            return
        if isinstance(result, Exception) and should_retry(result, request.headers) and not request.disconnected:
            drop_tracebacks(result)
            self._start_task(request.run_asgi(self._asgi_app))
            return
        try:
            response = self.complete_append(unwrap_result(result), command, request.headers, size)
        except (BadRequest, ClusterError) as error:  # A remote cluster applies its own validation.
            response = responses.from_append_error(error, command)
        except Exception as error:
            request.fail(error)
            return
        self._respond(request, "POST", response)

    def complete_append(self, outcome: Outcome, command: Append, headers: h.Headers, size: int) -> Response:
        """Count an append of ``size`` bytes and return its response."""
        if isinstance(outcome, Appended) and command.body and not outcome.duplicate:
            self._metrics.appends += 1
            self._metrics.append_bytes += size
        if isinstance(outcome, OffsetMismatch) and b"stream-expected-offset" in headers:
            return responses.unexpected_offset(outcome.next_offset, command.producer)
        return responses.from_outcome(outcome, append=command)

    # --------------------------------------------------------------------------------------------------------- reads

    def _begin_read(self, request: FastRequest) -> bool:
        if request.query.find(b"live=") >= 0:
            return False  # Almost certainly a live read, which would be decoded twice.
        if h.USER in request.headers:
            return False
        if b"accept-language" in request.headers and self._may_be_embedding(request):
            return False  # The ASGI path restricts the response.
        started_ns = self._metrics.monotonic_ns()
        try:
            path = self._paths[request.raw_path]
            if not path:
                return False
            principal = self._authorize(request, "read", path) if self._auth.is_enabled else UNRESTRICTED_PRINCIPAL
            if principal is None:
                return False
            NO_CONDITIONS.check("GET", request.query, request.headers)
            read = requests.decode_read(request.query, request.headers, principal)
        except BadRequest, ClusterError:
            return False  # The ASGI path reports the error.
        if read.live is not ReadMode.CATCH_UP or read.view is not None:
            return False
        try:
            if self._auth.is_enabled:
                self._auth.charge(principal, requests=1)
            at = read.at
            result = None
            response = None
            if read.limit is None and (type(at) is Offset or at is OffsetSentinel.START):
                result = self._streams.read_nowait(path, at, self._budget.page_bytes())
            if type(result) is Page:
                response = self._catch_up.serialize_nowait(result, read)
        except Exception as error:
            self._fail_read(request, error)
            return True
        if response is not None:
            self._metrics.count_request("GET", 200)
            request.respond_serialized(200, *response)
            self._record_read_latency(started_ns)
            return True
        request.cancel_on_disconnect(self._start_task(self._read_and_respond(request, path, read, result, started_ns)))
        return True

    async def _read_and_respond(
        self, request: FastRequest, path: str, read: ReadRequest, result: Page | ReadRejected | None, started_ns: int
    ) -> None:
        try:
            response = await self._cancel_on_revocation(
                read.principal, path, self._catch_up.response(path, read, result)
            )
            del result  # A stalled client must hold no page.
            if response.send_body is None:
                self._respond(request, "GET", response)
        except AccessRevoked as error:
            self._fail_read(request, error.denial)
            return
        except Exception as error:
            self._fail_read(request, error)
            return
        finally:
            self._record_read_latency(started_ns)
        if response.send_body is not None:
            self._metrics.count_request("GET", response.status)
            await request.run_asgi(lambda _scope, _receive, send: self._stream(response, path, read.principal, send))

    async def _stream(self, response: Response, path: str, principal: Principal, send: Send) -> None:
        try:
            await self._cancel_on_revocation(principal, path, send_streamed(response, send))
        except AccessRevoked:
            raise ResponseAborted from None

    def _cancel_on_revocation[T](self, principal: Principal, path: str, reading: Awaitable[T]) -> Awaitable[T]:
        return self._auth.cancel_on_revocation(principal, lambda new: new.check("read", path), reading)

    def _record_read_latency(self, started_ns: int) -> None:
        self._read_seconds.observe((self._metrics.monotonic_ns() - started_ns) / 1e9)

    def _fail_read(self, request: FastRequest, error: Exception) -> None:
        # BadRequest comes from content negotiation, or from a remote cluster's own validation.
        if isinstance(error, BadRequest | ClusterError):
            self._respond(request, "GET", responses.from_error(error))
        else:
            request.fail(error)

    def _respond(self, request: FastRequest, method: str, response: Response) -> None:
        self._metrics.count_request(method, response.status, response.limit)
        request.respond(response.status, responses.frame_headers(response), response.body)
