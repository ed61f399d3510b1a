"""One HTTP/1.1 connection: an asyncio protocol around the httptools parser, with size and time limits.

:class:`Connection` enforces ``Limits`` cheaply. Sizes are counted per read, not per header, and one sweep per second
over all connections replaces a timer per request. As a result, a timeout can fire up to a second late, and the part of
a head that shares a read with the previous body (at most 256 KiB) is not counted.

With authentication enabled, a connection belongs to the listener's ``UnauthenticatedPool`` until one of its requests
presents valid credentials. Until then, each request and each ``BYTES_PER_PERMIT`` of input takes a rate limit permit.
"""

import asyncio
import socket
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import httptools
from uvicorn.protocols.http.flow_control import HIGH_WATER_LIMIT, FlowControl
from uvicorn.protocols.http.httptools_impl import STATUS_LINE
from uvicorn.protocols.utils import get_local_addr, get_remote_addr, is_ssl

from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.fairness import FairCapacity
from durable_streams_cluster.common.limits import KIB, MIB, Limits, UnauthenticatedLimits, max_lingering
from durable_streams_cluster.common.named_limits import Limit, Usage
from durable_streams_cluster.http_api.app import METHODS, reject_host, reject_origin
from durable_streams_cluster.http_api.auth import CERT_NAMES_KEY, ON_AUTHENTICATED_KEY, certificate_names
from durable_streams_cluster.http_api.cors import is_forbidden_write
from durable_streams_cluster.http_api.fast_path import FastRequest
from durable_streams_cluster.http_api.headers import Headers
from durable_streams_cluster.http_api.hosts import is_allowed_host, is_plain_http_browser
from durable_streams_cluster.http_api.responses import Header, problem
from durable_streams_cluster.http_server.exchange import READ_METHODS, App, Exchange, ResponseState
from durable_streams_cluster.http_server.request_head import is_valid_host, split_target, without_upgrade
from durable_streams_cluster.net.listener import acked_bytes_while_sending
from durable_streams_cluster.net.unauthenticated import UnauthenticatedPool
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.telemetry.metrics import Metrics

PRESSURE_STALL_TIMEOUT_MS = 1000
"""Under memory pressure, a client that reads nothing for this long is disconnected."""
LINGER_MS = 2000
LINGER_BYTES = MIB
"""Limits of a lingering close. A rejected client may still be sending. Closing at once would reset the connection and
discard the response, so the server stops writing and keeps reading, for at most ``max_lingering`` clients."""
MAX_HEADERS = 100
MAX_PIPELINED = 32
MAX_PIPELINED_HEADERS = 160
"""Limits on the queued requests of one connection and on their headers. One 256 KiB read could hold 14,000 requests."""
MAX_AWAITED_BODY_BYTES = 8 * KIB
"""Maximum size of a POST body that the connection waits for, so that the request can take the fast path.

Many clients write the head and the body separately. If the body is still incomplete at the next sweep, the request
takes the ASGI path. The size is small, because no budget counts these bytes.
"""
BYTES_PER_PERMIT = 8 * KIB
"""Input of an unauthenticated connection that is parsed per permit. As one-byte chunks, it takes about 0.4 ms."""


def _serialize_rejection(status: int, code: str, message: str, *headers: Header, **details: object) -> bytes:
    """Serialize an error response without its status line and date, in the application's format, with CORS headers."""
    response = problem(status, code, message, (*headers, (b"connection", b"close")), **details)
    lines = [*response.headers, (b"content-length", b"%d" % len(response.body))]
    return b"".join([*(b"%s: %s\r\n" % line for line in lines), b"\r\n", response.body])


REJECTIONS = {
    400: _serialize_rejection(
        400, "bad_request", "the request is malformed or does not have exactly one valid Host header"
    ),
    405: _serialize_rejection(405, "method_not_allowed", "the server does not support CONNECT", (b"allow", METHODS)),
    408: _serialize_rejection(408, "request_timeout", "the request head was not received within the timeout"),
    414: _serialize_rejection(414, "target_too_long", "the request target is too long"),
    429: _serialize_rejection(
        429,
        "overloaded",
        Overloaded(Limit.UNREAD_BODY_BYTES).problem,
        (b"retry-after", b"1"),
        limit=Limit.UNREAD_BODY_BYTES.label,
    ),
    431: _serialize_rejection(431, "head_too_large", "the request head is too large"),
    503: _serialize_rejection(
        503,
        "unavailable",
        "too many connections, or the server is shutting down",
        (b"retry-after", b"1"),
        limit=Limit.HTTP_CONNECTIONS.label,
    ),
}


class SharedState(ResponseState):
    """State shared by all of a listener's connections."""

    def __init__(
        self,
        limits: Limits,
        clock: Clock,
        *,
        budget: ResponseBudget,
        origins: frozenset[bytes] | None,
        hosts: frozenset[bytes] | None,
        metrics: Metrics,
        unauthenticated: UnauthenticatedLimits | None,
        always_checks_host: bool = False,
    ) -> None:
        super().__init__(origins)
        self.origins = origins
        """The origins that CORS allows. None allows all."""
        self.hosts = hosts
        """The public DNS names that ``Host`` may have. None allows all."""
        self._always_checks_host = always_checks_host
        self.metrics = metrics
        self.connections: set[Connection] = set()
        registry = metrics.limit_registry
        registry.register(Limit.HTTP_CONNECTIONS, lambda: Usage(len(self.connections), limits.max_connections))
        self.shares = FairCapacity(Limit.HTTP_CONNECTIONS, limits.max_connections, registry)
        """The authenticated connections, each charged to the principal of its first request with credentials."""
        self.unread_bodies = FairCapacity(Limit.UNREAD_BODY_BYTES, limits.shares.unread_body_bytes, registry)
        """The bodies that no handler is reading. One read can buffer 256 KiB before the connection can pause."""
        self.tasks: set[asyncio.Task[None]] = set()
        """The running ASGI requests."""
        self.total_requests = 0
        self._budget = budget
        self.limits = limits
        self.clock = clock
        self.now_ms = clock.monotonic_ms()
        """Monotonic time of the last sweep. Up to a second stale, which saves a clock read per request."""
        self.requires_authentication = unauthenticated is not None
        self.unauthenticated = UnauthenticatedPool(
            unauthenticated or UnauthenticatedLimits(connections=limits.max_connections),
            registry,
            lambda: clock.monotonic_ms() / 1000,
        )
        """Without authentication, it holds only the TLS handshakes."""
        self.draining = False
        self.lingering: set[Connection] = set()
        """Rejected connections in a lingering close. They are no longer in ``connections``."""
        self.max_lingering = max_lingering(limits.max_connections)
        self.rejected: Counter[str] = Counter()
        self.unsent_by_connection: dict[Connection, int] = {}
        """Unsent bytes of each connection that has any."""
        self.unsent_bytes = 0
        self.all_closed = asyncio.Event()

    @property
    def is_under_pressure(self) -> bool:
        """Whether this listener's connections and their responses hold at least half of the response budget."""
        return self.unsent_bytes + self._budget.unencoded_bytes >= self.limits.max_unsent_bytes // 2

    def allows_host(self, host: bytes) -> bool:
        """Return whether the listener serves every client that sends this ``Host`` value."""
        return self.hosts is None or is_allowed_host(host, self.hosts)

    def rejects_host(self, headers: Headers) -> bool:
        """Return whether the listener rejects a request because of its ``Host``."""
        is_checked = self._always_checks_host or is_plain_http_browser(headers)
        return is_checked and not self.allows_host(headers.get(b"host", b""))

    def set_unsent_bytes(self, connection: Connection, unsent: int) -> None:
        """Record the unsent bytes of a connection, here and in the response budget."""
        change = unsent - self.unsent_by_connection.pop(connection, 0)
        self.unsent_bytes += change
        self._budget.charge(connection.principal, change)
        if unsent:
            self.unsent_by_connection[connection] = unsent


class SlowReaderDetector:
    """Tracks the progress of a client while its connection has unsent bytes."""

    def __init__(self, limits: Limits) -> None:
        self._timeout_ms = limits.write_timeout_s * 1000
        self._min_bytes_s = limits.min_reader_bytes_per_s
        self._unsent_bytes = self._last_progress_ms = 0
        self._window_unsent_bytes = self._window_start_ms = 0

    def begin(self, unsent: int, now_ms: int) -> None:
        """Start tracking from ``unsent`` buffered bytes."""
        self._unsent_bytes = self._window_unsent_bytes = unsent
        self._last_progress_ms = self._window_start_ms = now_ms

    def is_slow(self, unsent: int, now_ms: int, *, under_pressure: bool) -> bool:
        """Return whether the client has stalled or reads below the minimum rate.

        Without the minimum rate, a client that reads an occasional byte could hold a page and a connection forever.
        Under memory pressure, a stall is tolerated only for ``PRESSURE_STALL_TIMEOUT_MS``.
        """
        if unsent != self._unsent_bytes:
            self._unsent_bytes = unsent
            self._last_progress_ms = now_ms
        elif now_ms - self._last_progress_ms >= (PRESSURE_STALL_TIMEOUT_MS if under_pressure else self._timeout_ms):
            return True
        window_ms = now_ms - self._window_start_ms
        if window_ms < self._timeout_ms:
            return False
        read_bytes = self._window_unsent_bytes - unsent
        self._window_unsent_bytes = unsent
        self._window_start_ms = now_ms
        return read_bytes * 1000 < self._min_bytes_s * window_ms


class TlsDrainMonitor:
    """Tracks a client's progress in reading a response that the TLS layer has already accepted.

    That layer takes a write of any size at once and hides the ciphertext that it still holds. The connection looks
    idle or stalled meanwhile, so only the kernel can tell that the client is reading.
    """

    def __init__(self, tcp: socket.socket, limits: Limits) -> None:
        self._tcp = tcp
        self._limits = limits
        self._detector: SlowReaderDetector | None = None

    def is_draining(self, now_ms: int, *, under_pressure: bool) -> bool:
        """Return whether bytes are pending and the client is not known to read them too slowly."""
        acked_bytes = acked_bytes_while_sending(self._tcp)
        if acked_bytes is None:
            self._detector = None
            return False
        if self._detector is None:
            self._detector = SlowReaderDetector(self._limits)
            self._detector.begin(-acked_bytes, now_ms)  # The detector uses only differences.
        return not self._detector.is_slow(-acked_bytes, now_ms, under_pressure=under_pressure)


class _RejectedError(Exception):
    """Raised in a parser callback to stop the parser and reject the request."""

    def __init__(self, status: int) -> None:
        self.status = status


_NO_EXCHANGE = cast("Exchange", None)
"""``Connection.last_exchange`` before the first request head, when no body or response can be in progress."""


class Connection(asyncio.Protocol):
    """One client connection.

    Attributes:
        in_head: Whether the parser is between two requests or inside a head.
        unparsed_bytes: Bytes read since the parser last completed a head or a message, or produced body bytes.
        since_ms: The time from which the sweep measures timeouts. It is reset when the connection opens, a request head
            begins, a response completes, a request is rejected, or an idle connection starts to close.
        connection_scope: The part of the ASGI scope that all requests of the connection share.
        url, headers, repeated_headers: The head being received; see ``Exchange``.
        pipeline: The exchanges that wait for ``active_exchange`` to complete, oldest first.
        last_exchange: The exchange being received. With pipelining, it can be later than ``active_exchange``.
        active_exchange: The exchange being responded to.
        pending_exchange: An exchange that the application has not seen yet. It starts after the whole read is parsed,
            so that a body in the same read is available to the fast path. It may also wait for a small body; see
            ``MAX_AWAITED_BODY_BYTES``.
        valid_host: The last ``Host`` value that was valid. Most connections send only one.
        has_unknown_host: Whether a request had a ``Host`` that not every client may use. Each request is then checked.
        is_unauthenticated: Whether the connection still draws on the budget of unauthenticated connections.
        principal: The principal whose share the connection counts against, if any.
        backlog: Input that waits for a permit.
        is_request_waiting: Whether ``active_exchange`` waits for a permit.
        unread_bytes, unread_principal: The size and the principal of the reservation in ``SharedState.unread_bodies``.
    """

    # CPython accesses the attributes of an instance more slowly if there are more than 30 and they are not slots.
    __slots__ = (
        "active_exchange",
        "app",
        "backlog",
        "connection_scope",
        "fast_path",
        "flow",
        "has_unknown_host",
        "has_upgrade_offer",
        "headers",
        "in_head",
        "initial_permits",
        "is_rejected",
        "is_request_waiting",
        "is_unauthenticated",
        "last_exchange",
        "loop",
        "max_head_bytes",
        "max_target_bytes",
        "parser",
        "pending_exchange",
        "pipeline",
        "principal",
        "queued_headers",
        "repeated_headers",
        "server_state",
        "since_ms",
        "slow_reader",
        "tls_drain",
        "transport",
        "unparsed_bytes",
        "unread_bytes",
        "unread_principal",
        "url",
        "valid_host",
    )

    transport: asyncio.Transport
    flow: FlowControl

    def __init__(self, app: App, server_state: SharedState) -> None:
        self.app = app
        self.server_state = server_state
        self.loop = asyncio.get_running_loop()
        self.parser = self._create_parser()
        limits = server_state.limits
        self.max_head_bytes = limits.max_header_bytes
        self.max_target_bytes = limits.max_target_bytes
        self.in_head = True
        self.unparsed_bytes = 0
        self.url = b""
        self.headers: dict[bytes, bytes] = {}
        self.repeated_headers: tuple[tuple[bytes, bytes], ...] = ()
        self.valid_host = b""
        self.has_unknown_host = False
        self.since_ms = server_state.now_ms
        self.last_exchange = _NO_EXCHANGE
        self.active_exchange: Exchange | None = None
        self.pipeline: deque[Exchange] = deque()
        self.pending_exchange: Exchange | None = None
        self.fast_path: Callable[[FastRequest], bool] | None = getattr(app, "begin", None)
        self.is_rejected = False
        self.has_upgrade_offer = False
        self.queued_headers = 0
        self.slow_reader = SlowReaderDetector(limits)
        self.tls_drain: TlsDrainMonitor | None = None
        self.connection_scope: dict[str, Any] = {}
        self.is_unauthenticated = False
        self.principal: str | None = None
        self.initial_permits = server_state.unauthenticated.limits.initial_permits
        self.backlog = bytearray()
        self.is_request_waiting = False
        self.unread_bytes = 0
        self.unread_principal: str | None = None

    # --- Transport callbacks.

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Accept the connection, or reject it before reading if the listener is full of authenticated ones."""
        state = self.server_state
        self.since_ms = state.now_ms
        self.transport = transport
        self.flow = FlowControl(transport)
        if len(state.connections) >= state.limits.max_connections and not state.unauthenticated.evict():
            state.metrics.limit_registry.rejections[Limit.HTTP_CONNECTIONS] += 1
            self.reject(503)
            return
        state.connections.add(self)
        client = get_remote_addr(transport)
        self.connection_scope = {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.3"},
            "root_path": "",
            "server": get_local_addr(transport),
            "client": client,
            "scheme": "https" if is_ssl(transport) else "http",
            CERT_NAMES_KEY: certificate_names(transport.get_extra_info("peercert") or {}),
        }
        if state.requires_authentication:
            self.is_unauthenticated = True
            self.connection_scope[ON_AUTHENTICATED_KEY] = self._on_authenticated
            state.unauthenticated.add(self, client[0] if client else "", self._evict)
        # Pause as soon as the kernel's buffer is full. Not high=0: with TLS, uvloop would pause on an empty buffer.
        transport.set_write_buffer_limits(high=1, low=0)

    def connection_lost(self, exc: Exception | None) -> None:
        """Notify the exchange in flight and, for the last connection, a waiting drain."""
        if self.active_exchange is not None and not self.active_exchange.response_complete:
            self.active_exchange.disconnect()
        self.flow.resume_writing()  # Wakes a blocked ``send``.
        if exc is None:
            self.transport.close()
        # The parser, the exchanges and the scope refer back to the connection. Break these reference cycles, because
        # the GC rarely runs.
        del self.parser
        self.pipeline.clear()
        self.last_exchange = _NO_EXCHANGE
        self.active_exchange = self.pending_exchange = None
        self.connection_scope.pop(ON_AUTHENTICATED_KEY, None)
        self.backlog.clear()
        if self.unread_bytes:
            self._release_unread_bytes()
        state = self.server_state
        state.connections.discard(self)
        state.unauthenticated.discard(self)
        if self.principal is not None:
            state.shares.release(self.principal)
        state.set_unsent_bytes(self, 0)
        state.lingering.discard(self)
        if state.draining and not state.connections:
            state.all_closed.set()

    def data_received(self, data: bytes) -> None:
        """Feed the parser. Until the connection has authenticated, this is rate limited."""
        if self.backlog:
            self.backlog += data
            self.flow.pause_reading()  # A response or a ``receive`` call has resumed reading.
            self._report_buffered_bytes()
        elif self.is_unauthenticated and not self.is_rejected:
            self.backlog += data
            self._schedule_backlog()
        else:
            self._parse(data)

    def pause_writing(self) -> None:
        """Start tracking a client that is not reading fast enough."""
        unsent = self.transport.get_write_buffer_size()
        self.slow_reader.begin(unsent, self.server_state.clock.monotonic_ms())
        self.flow.pause_writing()
        self._report_unsent_bytes(unsent)

    def resume_writing(self) -> None:
        """Stop charging the connection to the response budget, because the client has caught up."""
        self._report_unsent_bytes(0)
        self.flow.resume_writing()

    # --- Parser callbacks.

    def on_url(self, url: bytes) -> None:
        """Collect the request target and enforce its size limit."""
        self.url += url
        if len(self.url) > self.max_target_bytes:
            raise _RejectedError(414)

    def on_header(self, name: bytes, value: bytes) -> None:
        """Collect a header or a trailer, without the whitespace around its value (RFC 9110 5.5)."""
        name = name.lower()
        headers = self.headers
        if len(headers) + len(self.repeated_headers) == MAX_HEADERS:
            raise _RejectedError(431)  # Checked per header: 6,000 four-byte headers would take a megabyte.
        if name in headers:
            self.repeated_headers += ((name, value.strip()),)
        else:
            headers[name] = value.strip()  # The parser has rejected all whitespace other than spaces and tabs.

    def on_headers_complete(self) -> None:
        """Create the exchange, and queue it if an earlier one is still being answered."""
        headers = self.headers
        parser = self.parser
        state = self.server_state
        if self.pipeline and (len(self.pipeline) >= MAX_PIPELINED or self.queued_headers > MAX_PIPELINED_HEADERS):
            raise _RejectedError(431)
        if parser.should_upgrade():
            self._record_upgrade_offer()
            return
        version = parser.get_http_version()
        if headers.get(b"host") != self.valid_host or self.repeated_headers:
            self._check_host(version)
        raw_path, query = split_target(self.url)
        keep_alive = version != "1.0" and parser.should_keep_alive() and not state.draining
        expects_continue = b"expect" in headers and headers[b"expect"].lower() == b"100-continue"
        self.last_exchange = exchange = Exchange(
            self.transport,
            self.flow,
            state,
            self.on_response_complete,
            self.connection_scope,
            parser.get_method().decode(),
            raw_path,
            query,
            version,
            headers,
            self.repeated_headers,
            keep_alive,
            expects_continue,
        )
        self.in_head = False
        self.unparsed_bytes = 0
        # Trailers must not pose as headers of this request.
        self.headers = {}
        self.repeated_headers = ()
        if self.active_exchange is None or self.active_exchange.response_complete:
            self.active_exchange = self.pending_exchange = exchange
        else:
            self.flow.pause_reading()
            self.queued_headers += exchange.header_count
            self.pipeline.append(exchange)

    def on_body(self, body: bytes) -> None:
        """Pass body bytes to the exchange. If it has already responded, drop them and count them as unparsed."""
        exchange = self.last_exchange
        if exchange.response_complete:
            return
        self.unparsed_bytes = 0
        if self.pipeline or exchange.method in READ_METHODS:
            self._reserve_unread_bytes(len(body))
        if not exchange.body:
            exchange.body = body
        elif isinstance(exchange.body, bytearray):
            exchange.body += body
        else:
            exchange.body = bytearray(exchange.body) + body  # Appending to bytes would take quadratic time.
        if len(exchange.body) > HIGH_WATER_LIMIT:
            self.flow.pause_reading()
        if exchange.receiver is not None:
            exchange.receiver.set()

    def on_message_complete(self) -> None:
        """Complete the request body and expect the next head."""
        if self.has_upgrade_offer:
            return
        self.in_head = True
        self.unparsed_bytes = 0
        self.url = b""
        if self.headers:
            # Trailers must not pose as headers of the next request.
            self.headers = {}
            self.repeated_headers = ()
        exchange = self.last_exchange
        if not exchange.response_complete:
            exchange.more_body = False
            if exchange.receiver is not None:
                exchange.receiver.set()
        elif not exchange.keep_alive:
            self._close()

    def on_response_complete(self) -> None:
        """Resume reading and start the next pipelined request."""
        state = self.server_state
        state.total_requests += 1
        self.since_ms = state.now_ms
        if self.unread_bytes:
            self._release_unread_bytes()
        if not (self.flow.read_paused or self.pipeline) or self.transport.is_closing():
            return
        self.flow.resume_reading()
        if self.pipeline:
            self.active_exchange = self.pipeline.popleft()
            self.queued_headers -= self.active_exchange.header_count
            self.loop.call_soon(self._begin, self.active_exchange)  # Deferred to avoid recursion.

    # --- Called by HttpServer.

    def announce_close(self) -> None:
        """Add ``connection: close`` to the pending response.

        A response that has already started did not announce the close, so one more request may follow it.
        """
        if self.is_busy and not self.last_exchange.response_started:
            self.last_exchange.keep_alive = False

    def shutdown(self) -> None:
        """Close the connection now if it is idle, otherwise after the current request."""
        if self.is_busy:
            self.last_exchange.keep_alive = False
        elif not self.unparsed_bytes and not self.backlog:
            self.since_ms = self.server_state.now_ms
            self._close()

    @property
    def is_busy(self) -> bool:
        """Whether a response is in progress. A request with a malformed body does not count, because it is rejected."""
        exchange = self.active_exchange
        return exchange is not None and not (exchange.response_complete or exchange.disconnected)

    def check_timeouts(self, now_ms: int) -> None:
        """Enforce the timeouts; called by the sweep."""
        if self.pending_exchange is not None:  # Its body is late. The application enforces the body timeout.
            exchange = self.pending_exchange
            self.pending_exchange = None
            self._begin(exchange)
        limits = self.server_state.limits
        waited_s = (now_ms - self.since_ms) / 1000
        if self.flow.write_paused:
            self._check_reader(now_ms)
        elif self.transport.is_closing() or (self.is_rejected and not self.is_busy):
            if waited_s * 1000 >= LINGER_MS and not self._is_draining_tls(now_ms):
                self.abort("")
        elif self.is_busy:
            # The application enforces its own timeouts, but a paused transport notices no disconnect.
            if self.flow.read_paused and self._is_reset():
                self.abort("")
        elif not self.in_head:
            if waited_s >= limits.header_timeout_s:
                self.abort("408")  # The request was answered, but its body never ended.
        elif self.unparsed_bytes:
            if waited_s >= limits.header_timeout_s:
                self.reject(408)
        elif waited_s >= (limits.header_timeout_s if self.last_exchange is _NO_EXCHANGE else limits.idle_timeout_s):
            self.server_state.rejected["idle"] += 1
            self.since_ms = now_ms
            self._close()

    def reject(self, status: int) -> None:
        """Respond with ``status``, unless that would corrupt another response, and end the connection."""
        state = self.server_state
        if self.is_rejected:
            return
        self.is_rejected = True
        self.since_ms = state.now_ms
        state.rejected[str(status)] += 1
        if self.is_busy and self.in_head:
            self.last_exchange.keep_alive = False  # Answer the earlier, valid requests, then close.
            return
        if self.is_busy:
            # The body being received is malformed. The application must not treat it as complete.
            self.last_exchange.disconnect()
            if self.last_exchange.response_started or self.pipeline:
                self._close()
                return
        self._respond_and_linger(status)

    def abort(self, reason: str) -> None:
        """Abort the connection and discard its unsent bytes. Count ``reason`` in the metrics unless it is empty."""
        if reason:
            self.server_state.rejected[reason] += 1
        self.transport.abort()

    # --- The budget of unauthenticated connections.

    def _on_authenticated(self, principal: str | None, *, is_shared: bool) -> None:
        """Move the connection to the principal's share. If that raises Overloaded, the connection stays where it is.

        A backend reuses a connection for several users. If ``is_shared``, the next request therefore moves it again.
        """
        if ON_AUTHENTICATED_KEY not in self.connection_scope or self.transport.is_closing():
            return
        if principal is not None and principal != self.principal:
            self.server_state.shares.reserve(principal)
            if self.principal is not None:
                self.server_state.shares.release(self.principal)
            self.principal = principal
        self.is_unauthenticated = False
        self.server_state.unauthenticated.discard(self)
        if not is_shared:
            del self.connection_scope[ON_AUTHENTICATED_KEY]

    def _evict(self) -> None:
        self.server_state.connections.discard(self)
        self.abort("evicted")

    def _run_rate_limited(self, work: Callable[[], None]) -> None:
        if self.initial_permits:
            self.initial_permits -= 1
            self.loop.call_soon(work)
        else:
            self.server_state.unauthenticated.run_rate_limited(self, work)

    def _schedule_backlog(self) -> None:
        self.flow.pause_reading()
        self._run_rate_limited(self._parse_backlog)
        self._report_buffered_bytes()

    def _parse_backlog(self) -> None:
        if self.transport.is_closing():
            return
        size = BYTES_PER_PERMIT if self.is_unauthenticated else len(self.backlog)
        data = bytes(self.backlog[:size])
        del self.backlog[:size]
        self._parse(data)
        if self.backlog:
            self._schedule_backlog()
            return
        self._report_buffered_bytes()
        self._resume_reading()

    def _begin_after_wait(self, exchange: Exchange) -> None:
        self.is_request_waiting = False
        self._begin(exchange, has_permit=True)
        # The application runs first, because reading the EOF of a half-closed connection would discard its response.
        self.loop.call_soon(self._resume_reading)

    def _resume_reading(self) -> None:
        if self.backlog or self.is_request_waiting or self.pipeline or self.transport.is_closing():
            return
        if not self.is_busy or len(self.last_exchange.body) <= HIGH_WATER_LIMIT:
            self.flow.resume_reading()

    def _report_unsent_bytes(self, unsent: int) -> None:
        if self.is_unauthenticated:
            self._report_buffered_bytes()
        else:
            self.server_state.set_unsent_bytes(self, unsent)

    def _report_buffered_bytes(self) -> None:
        size = self.transport.get_write_buffer_size()
        if self.in_head:
            size += self.unparsed_bytes
        # A legitimate client may send a large body with its first request. Its initial permits cover the head.
        if not self.initial_permits:
            size += len(self.backlog) + (len(self.last_exchange.body) if self.is_busy else 0)
        self.server_state.unauthenticated.set_buffered_bytes(self, size)

    # --- Internals.

    def _parse(self, data: bytes) -> None:
        if self.in_head and not self.unparsed_bytes:
            self.since_ms = self.server_state.now_ms
        self.unparsed_bytes += len(data)
        if self.unparsed_bytes > self.max_head_bytes and (self.in_head or self.is_rejected):
            self._feed_in_pieces(data)
            return
        if self.is_rejected:
            return
        self._feed(data)
        if self.unparsed_bytes > self.max_head_bytes and not self.in_head:
            self._check_stuck_body()

    def _reserve_unread_bytes(self, size: int) -> None:
        if self.is_unauthenticated:
            return  # The budget of unauthenticated connections applies.
        if not self.unread_bytes:
            self.unread_principal = self.principal
        state = self.server_state
        try:
            state.unread_bodies.reserve(self.unread_principal, size)
        except Overloaded as error:
            state.metrics.limit_registry.rejections[error.limit] += 1
            raise _RejectedError(429) from None
        self.unread_bytes += size

    def _release_unread_bytes(self) -> None:
        """Keep only the reservation for the requests that are still queued."""
        queued_bytes = min(sum(len(exchange.body) for exchange in self.pipeline), self.unread_bytes)
        self.server_state.unread_bodies.release(self.unread_principal, self.unread_bytes - queued_bytes)
        self.unread_bytes = queued_bytes

    def _is_reset(self) -> bool:
        tcp = self.transport.get_extra_info("socket")
        return tcp is not None and tcp.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) != 0

    def _create_parser(self) -> httptools.HttpRequestParser:
        parser = httptools.HttpRequestParser(self)
        # Ignore the input after a request with ``connection: close``. A parse error would prevent its response.
        parser.set_dangerous_leniencies(lenient_data_after_close=True)
        return parser

    def _begin(self, exchange: Exchange, *, has_permit: bool = False) -> None:
        """Pass the request to the application: to its fast path if possible, otherwise to an ASGI task."""
        if self.is_unauthenticated and not has_permit:
            self.is_request_waiting = True
            self._run_rate_limited(partial(self._begin_after_wait, exchange))
            return
        if exchange.disconnected or self.transport.is_closing():
            return  # Its body was rejected, or the previous response closed the connection.
        # A client that is not reading takes the ASGI path, whose ``send`` applies backpressure.
        needs_asgi = exchange.more_body or exchange.repeated_headers or self.flow.write_paused
        origins = self.server_state.origins
        if origins is not None and b"origin" in exchange.headers:  # Saves a call for clients other than browsers.
            needs_asgi = needs_asgi or is_forbidden_write(exchange.method, exchange.headers, origins)
        if self.has_unknown_host:
            needs_asgi = needs_asgi or self.server_state.rejects_host(exchange.headers)
        if needs_asgi or self.fast_path is None or not self.fast_path(exchange):
            task = self.loop.create_task(exchange.run_asgi(self._select_app(exchange)))
            exchange.cancel_on_disconnect(task)
            self.server_state.tasks.add(task)
            task.add_done_callback(self.server_state.tasks.discard)

    def _select_app(self, exchange: Exchange) -> App:
        """Return the listener's application, or one that rejects the request because of its ``Host`` or ``Origin``."""
        state = self.server_state
        if self.has_unknown_host and state.rejects_host(exchange.headers):
            state.metrics.count_cors_rejection(exchange.method)
            return reject_host
        if state.origins is not None and is_forbidden_write(exchange.method, exchange.headers, state.origins):
            state.metrics.count_cors_rejection(exchange.method)
            return reject_origin
        return self.app

    def _close(self) -> None:
        """Flush the coalesced responses, then close."""
        self.server_state.coalescer.flush()
        self.transport.close()

    def _is_head_request(self) -> bool:
        """Return whether the request being rejected is a HEAD, whose response has no content (RFC 9110 9.3.2)."""
        if self.in_head:
            return self.url != b"" and self.parser.get_method() == b"HEAD"  # A target implies a parsed method.
        return not self.last_exchange.response_complete and self.last_exchange.method == "HEAD"

    def _check_host(self, version: str) -> None:
        """Reject a Host that is invalid, repeated or, except in HTTP/1.0, missing (RFC 9112 3.2)."""
        host = self.headers.get(b"host")
        if host is not None and is_valid_host(host) and all(name != b"host" for name, _ in self.repeated_headers):
            self.valid_host = host
            if not self.server_state.allows_host(host):
                self.has_unknown_host = True
        elif host is not None or version >= "1.1":
            raise _RejectedError(400)

    def _feed(self, data: bytes | memoryview) -> None:
        while data and not self.is_rejected:
            try:
                self.parser.feed_data(data)
                break
            except httptools.HttpParserUpgrade as stop:  # Parse the request again, without its upgrade offer.
                data = self._without_upgrade(bytes(data[cast("int", stop.args[0]) :]))
            except httptools.HttpParserError as error:
                # A variable for the cause would form a cycle with its traceback, which would keep ``data`` alive.
                self.reject(error.__context__.status if isinstance(error.__context__, _RejectedError) else 400)
        exchange = self.pending_exchange
        if exchange is not None and not (exchange.more_body and self._should_await_body(exchange)):
            self.pending_exchange = None
            self._begin(exchange)

    def _should_await_body(self, exchange: Exchange) -> bool:
        if self.fast_path is None or self.is_unauthenticated or exchange.waiting_for_100_continue:
            return False
        # Limit the digits: the parser allows any number of leading zeros, and ``int`` rejects very long input.
        length = exchange.headers.get(b"content-length", b"")
        return exchange.method == "POST" and 0 < len(length) < 10 and int(length) <= MAX_AWAITED_BODY_BYTES

    def _feed_in_pieces(self, data: bytes) -> None:
        """Split a read that exceeds the remaining head limit, so that the limit is enforced exactly."""
        if self.is_rejected:
            if self.unparsed_bytes > LINGER_BYTES:
                self.abort("")
            return
        self.unparsed_bytes -= len(data)
        rest = memoryview(data)
        while rest and not self.is_rejected and not self.transport.is_closing():
            allowed_bytes = self.max_head_bytes - self.unparsed_bytes if self.in_head else len(rest)
            if allowed_bytes <= 0:
                self.reject(431)
                return
            self.unparsed_bytes += len(rest[:allowed_bytes])
            self._feed(rest[:allowed_bytes])
            rest = rest[allowed_bytes:]

    def _check_stuck_body(self) -> None:
        """Limit input that makes no progress: trailers, chunk extensions, the body of an answered request."""
        if self.is_busy:
            self.reject(431)
        elif self.unparsed_bytes > 2 * self.server_state.limits.max_append_bytes:
            self.abort("413")

    def _record_upgrade_offer(self) -> None:
        """Record that the parser stops here because the client offers a protocol upgrade."""
        if self.parser.get_method() == b"CONNECT":
            raise _RejectedError(405)
        self.has_upgrade_offer = True

    def _without_upgrade(self, rest: bytes) -> bytes:
        """Reset the parser and return the request without its upgrade offer, followed by ``rest``.

        A server may ignore the offer (RFC 9110 7.8), but the parser treats the body as data of the new protocol.
        Without this, a POST that offers h2c (as Java's client does) would arrive empty, and its body would be parsed as
        the next request.
        """
        line = b"%s %s HTTP/%s" % (self.parser.get_method(), self.url, self.parser.get_http_version().encode())
        head = without_upgrade(line, [*self.headers.items(), *self.repeated_headers])
        self.url = b""
        self.headers = {}
        self.repeated_headers = ()
        self.has_upgrade_offer = False
        self.unparsed_bytes = len(rest)
        self.parser = self._create_parser()
        return head + rest

    def _check_reader(self, now_ms: int) -> None:
        state = self.server_state
        unsent = self.transport.get_write_buffer_size()
        self._report_unsent_bytes(unsent)
        is_slow = self.slow_reader.is_slow(unsent, now_ms, under_pressure=state.is_under_pressure)
        if is_slow and not self._is_draining_tls(now_ms):
            self.abort("slow_reader")

    def _is_draining_tls(self, now_ms: int) -> bool:
        if self.connection_scope.get("scheme") != "https":
            return False
        state = self.server_state
        if self.tls_drain is None:
            tcp = self.transport.get_extra_info("socket")
            if tcp is None:  # The TLS layer has lost the connection, and has not reported that yet.
                return False
            self.tls_drain = TlsDrainMonitor(tcp, state.limits)
        return self.tls_drain.is_draining(now_ms, under_pressure=state.is_under_pressure)

    def _respond_and_linger(self, status: int) -> None:
        self.server_state.coalescer.flush()
        response = REJECTIONS[status]
        if self._is_head_request():
            response = response[: response.index(b"\r\n\r\n") + 4]
        self.transport.write(b"".join((STATUS_LINE[status], self.server_state.date_line, response)))
        lingering = self.server_state.lingering
        if len(lingering) < self.server_state.max_lingering:
            lingering.add(self)
            self.server_state.connections.discard(self)
            self.server_state.unauthenticated.discard(self)  # Evicting it would not make room.
            if self.transport.can_write_eof():  # TLS has no half-close, but the response has a content-length.
                self.transport.write_eof()
        else:
            self.transport.close()
