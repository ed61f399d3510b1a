"""One HTTP connection: uvicorn's protocol, with bounds.

uvicorn's HTTP protocol is fast and correct, and bounds little: it holds half a request for ever and takes headers of
any size. ``Connection`` adds the bounds of ``Limits``, cheaply: sizes are counted once per read, never per header, and
one sweep a second over all connections takes the place of a timer per request. So what the sweep enforces is up to a
second late, and a head that begins in the read that ended a body (256 KiB at most) has that part of it for free.

``tests/cluster/http_server/test_uvicorn_contract.py`` fails when what is overridden here changes upstream.

What a connection is told before any application sees its request: whole answers, made once. Pure.

What the connections of one listener share: limits, clock, who is there, and what they hold.

Whether a client takes what it is sent.
"""

import asyncio
from collections import Counter
from typing import Any, cast

import httptools
import uvicorn
from uvicorn._types import HTTPScope
from uvicorn.protocols.http.flow_control import HIGH_WATER_LIMIT, FlowControl
from uvicorn.protocols.http.httptools_impl import STATUS_LINE, HttpToolsProtocol
from uvicorn.server import ServerState

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.limits import MIB, Limits, max_lingering
from durable_streams_cluster.http_api.auth import NAMES, names_of
from durable_streams_cluster.http_api.fast_path import Beginner
from durable_streams_cluster.http_api.responses import problem
from durable_streams_cluster.http_server.cycle import Exchange, Outlet
from durable_streams_cluster.http_server.request_head import is_host, scope_of, without_upgrade


def _refusal(status: int, code: str, message: str) -> bytes:
    """All of a refusal that follows its date, like the application's errors: a browser's script may read it too."""
    retry = ((b"retry-after", b"1"),) if status == 503 else ()
    answer = problem(status, code, message, (*retry, (b"connection", b"close")))
    lines = [*answer.headers, (b"content-length", b"%d" % len(answer.body))]
    return b"".join([*(b"%s: %s\r\n" % line for line in lines), b"\r\n", answer.body])


REFUSALS = {
    400: _refusal(400, "bad_request", "the request is malformed, or has not one valid Host header"),
    408: _refusal(408, "request_timeout", "the request head took too long"),
    414: _refusal(414, "target_too_long", "the request target is too long"),
    431: _refusal(431, "head_too_large", "the request head is too large"),
    501: _refusal(501, "method_not_supported", "the method is not supported"),
    503: _refusal(503, "unavailable", "too many connections, or the server is shutting down"),
}


class SharedState(ServerState, Outlet):
    """What the connections of one listener share."""

    def __init__(
        self, limits: Limits, clock: Clock, *, budget: ResponseBudget, origins: frozenset[bytes] | None
    ) -> None:
        ServerState.__init__(self)
        Outlet.__init__(self, origins)
        self._budget = budget
        self.limits = limits
        self.clock = clock
        self.now_ms = clock.steady_ms()
        """Of the last sweep: reading a clock per request would cost more than the second it is late is worth."""
        self.draining = False
        self.lingering: set[asyncio.Protocol] = set()
        """Refused connections; they are no longer in ``connections``."""
        self.max_lingering = max_lingering(limits.max_connections)
        self.refused: Counter[str] = Counter()
        self.stalled: dict[asyncio.Protocol, int] = {}
        """Connections whose client has not taken all that was sent, and how many bytes they hold."""
        self.unsent_bytes = 0
        self.last_gone = asyncio.Event()

    @property
    def pressed(self) -> bool:
        """Whether so much is unsent that who takes nothing must go."""
        return self.unsent_bytes >= self.limits.max_unsent_bytes // 2

    def hold(self, connection: asyncio.Protocol, unsent: int) -> None:
        """Note what a connection holds unsent."""
        change = unsent - self.stalled.pop(connection, 0)
        self.unsent_bytes += change
        self._budget.unsent_bytes += change
        if unsent:
            self.stalled[connection] = unsent


STALLED_MS = 1000
"""While too much is unsent, a client that took nothing for this long is cut off."""


class Taker:
    """A client that did not take all at once, from then on until it did."""

    def __init__(self, limits: Limits) -> None:
        self._timeout_ms = limits.write_timeout_s * 1000
        self._min_bytes_s = limits.min_reader_bytes_s
        self._unsent = self._since_ms = 0
        self._window_unsent = self._window_ms = 0

    def begin(self, unsent: int, now_ms: int) -> None:
        """So many bytes are not taken."""
        self._unsent = self._window_unsent = unsent
        self._since_ms = self._window_ms = now_ms

    def is_slow(self, unsent: int, now_ms: int, *, pressed: bool) -> bool:
        """Whether it takes nothing, or next to nothing, for too long; ``pressed``: all clients hold too much.

        A byte now and then is no reading: it would hold a page, and its connection, for ever.
        """
        if unsent != self._unsent:
            self._unsent, self._since_ms = unsent, now_ms
        elif now_ms - self._since_ms >= (STALLED_MS if pressed else self._timeout_ms):
            return True
        window_ms = now_ms - self._window_ms
        if window_ms < self._timeout_ms:
            return False
        taken = self._window_unsent - unsent
        self._window_unsent, self._window_ms = unsent, now_ms
        return taken * 1000 < self._min_bytes_s * window_ms


LINGER_MS = 2000
LINGER_BYTES = MIB
"""A refused client is still sending. Closing at once would reset the connection, and the reset eats our answer; so we
stop sending and read on for a moment, for ``limits.max_lingering`` clients at most."""
MAX_HEADERS = 100
MAX_PIPELINED = 32
MAX_PIPELINED_HEADERS = 160
"""Requests of one connection that wait for their turn, and their headers; one read of 256 KiB could hold 14,000."""


class _RefusedError(Exception):
    """Raised inside a parser callback, to stop the parser at once."""

    def __init__(self, status: int) -> None:
        self.status = status


class Connection(HttpToolsProtocol):
    """One connection.

    ``in_head``: the parser is between two requests or inside a head. ``unparsed``: bytes read since then that completed
    neither head nor message nor gave a byte of body. ``since_ms``: when the present phase began (open, first byte of a
    head, response complete, refusal), for the sweep. ``answering``: the exchange whose turn it is; uvicorn's ``cycle``
    is the one being received, which with pipelined requests is a later one. ``fresh``: an exchange that the application
    has not seen; it begins when the read is parsed, and with it perhaps the body. ``good_host``: the last Host that was
    found to be one; most connections only ever send that.
    """

    server_state: SharedState
    cycle: Exchange

    def __init__(self, config: uvicorn.Config, server_state: SharedState) -> None:
        super().__init__(config, server_state, {})
        limits = server_state.limits
        self.max_head = limits.max_header_bytes
        self.max_target = limits.max_target_bytes
        self.in_head = True
        self.unparsed = 0
        self.url = b""
        self.host: bytes | None = None
        self.good_host = b""
        self.since_ms = server_state.now_ms
        self.answering: Exchange | None = None
        self.fresh: Exchange | None = None
        self.beginner: Beginner | None = self.app if hasattr(self.app, "begin") else None
        self.refused = False
        self.upgrade = False
        self.queued_headers = 0
        self.taker = Taker(limits)
        self.names: tuple[str, ...] = ()
        """Whom the certificate of the other side is of."""

    # --- The transport calls.

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Take the connection, or refuse it before a byte is read."""
        state = self.server_state
        self.since_ms = state.now_ms
        if len(state.connections) >= state.limits.max_connections:
            self.transport = transport
            self.flow = FlowControl(transport)
            self.refuse(503)
        else:
            super().connection_made(transport)
            if (certificate := transport.get_extra_info("peercert")) is not None:
                self.names = names_of(certificate)
            # The kernel has a buffer; ours is what it did not take. Not 0: with TLS, uvloop finds nothing too much.
            transport.set_write_buffer_limits(high=1, low=0)

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell the applications that answer, and whoever waits for the last connection to go."""
        super().connection_lost(exc)  # Tells the one of ``cycle``.
        self.pipeline.clear()
        if self.answering is not None and not self.answering.response_complete:
            self.answering.disconnected = True
            self.answering.notify()
        # They know this one as well: in a circle, all would stay until garbage is collected, which is seldom.
        self.cycle = self.answering = self.fresh = None  # type: ignore[assignment]
        state = self.server_state
        state.hold(self, 0)
        state.lingering.discard(self)
        if state.draining and not state.connections:
            state.last_gone.set()

    def data_received(self, data: bytes) -> None:
        """Feed the parser."""
        if self.in_head and not self.unparsed:
            self.since_ms = self.server_state.now_ms
        self.unparsed += len(data)
        if self.unparsed > self.max_head and (self.in_head or self.refused):
            self._feed_long(data)
            return
        if self.refused:
            return
        self._feed(data)
        if self.unparsed > self.max_head and not self.in_head:
            self._check_stuck_body()

    def pause_writing(self) -> None:
        """Note since when the client takes nothing."""
        unsent = self.transport.get_write_buffer_size()
        self.taker.begin(unsent, self.server_state.clock.steady_ms())
        self.server_state.hold(self, unsent)
        super().pause_writing()

    def resume_writing(self) -> None:
        """The client took what was sent."""
        self.server_state.hold(self, 0)
        super().resume_writing()

    # --- The parser calls.

    def on_message_begin(self) -> None:
        """Begin a head; the scope is made when it is complete."""
        self.url = b""
        self.expect_100_continue = False
        self.headers = []
        self.host = None

    def on_url(self, url: bytes) -> None:
        """Bound the request target while it arrives."""
        self.url += url
        if len(self.url) > self.max_target:
            raise _RefusedError(414)

    def on_header(self, name: bytes, value: bytes) -> None:
        """Take a header as uvicorn does, without the white space around its value (RFC 9110 5.5)."""
        name = name.lower()
        value = value.strip(b" \t")  # Cheaper than to look whether it is needed.
        if name == b"host":
            # Two are joined with what no host contains.
            self.host = value if self.host is None else b"%s, %s" % (self.host, value)
        elif name == b"expect" and value.lower() == b"100-continue":
            self.expect_100_continue = True
        if len(self.headers) == MAX_HEADERS:
            raise _RefusedError(431)  # Here, not when the head is complete: 6,000 of four bytes cost a megabyte.
        self.headers.append((name, value))

    def on_headers_complete(self) -> None:
        """Start the application, as uvicorn does, or put the request in the queue."""
        headers, parser = self.headers, self.parser
        if len(self.pipeline) >= MAX_PIPELINED or self.queued_headers > MAX_PIPELINED_HEADERS:
            raise _RefusedError(431)
        if parser.should_upgrade():
            self._note_upgrade()
            return
        version = parser.get_http_version()
        if self.host != self.good_host:
            self._check_host(version)
        scope = scope_of(parser.get_method(), self.url, version, headers)
        scope["server"], scope["client"], scope["scheme"] = self.server, self.client, self.scheme
        scope[NAMES] = self.names
        self.cycle = exchange = Exchange(
            cast("HTTPScope", scope),
            self.transport,
            self.flow,
            self.on_response_complete,
            self.server_state,
            keep_alive=version != "1.0" and parser.should_keep_alive() and not self.server_state.draining,
            expect_100_continue=self.expect_100_continue,
        )
        self.in_head = False
        self.unparsed = 0
        self.headers = []  # The scope has the other list: trailers must not pose as headers.
        if self.answering is None or self.answering.response_complete:
            self.answering = self.fresh = exchange
        else:
            self.flow.pause_reading()
            self.queued_headers += len(headers)
            self.pipeline.appendleft((exchange, self.app))

    def on_body(self, body: bytes) -> None:
        """Hand the body on; of an answered request it is dropped, and keeps counting as unparsed."""
        exchange = self.cycle
        if exchange.response_complete:
            return
        self.unparsed = 0
        exchange.body += body
        if len(exchange.body) > HIGH_WATER_LIMIT:
            self.flow.pause_reading()
        exchange.notify()

    def on_message_complete(self) -> None:
        """Be ready for the next head."""
        if self.upgrade:
            return
        if not self.cycle.response_complete:
            self.cycle.more_body = False
            self.cycle.notify()
        self.in_head = True
        self.unparsed = 0
        self.url = b""
        if self.cycle.response_complete and not self.cycle.keep_alive:
            self._close()

    def on_response_complete(self) -> None:
        """Do what uvicorn does, with a note for the sweep in place of a timer."""
        state = self.server_state
        state.total_requests += 1
        self.since_ms = state.now_ms
        if self.transport.is_closing():
            return
        self.flow.resume_reading()
        if self.pipeline:
            self.answering = cast("Exchange", self.pipeline.pop()[0])
            self.queued_headers -= len(cast("list[Any]", self.answering.scope["headers"]))
            self.loop.call_soon(self._begin, self.answering)  # Not now: a read is answered at once, and then the next.

    # --- The server calls.

    def last_call(self) -> None:
        """The next answer is the last one, and says so. Behind one that began without saying it, a request may come."""
        if self.busy and not self.cycle.response_started:
            self.cycle.keep_alive = False

    def shutdown(self) -> None:
        """Close if idle; a request being received or answered is the last one."""
        if self.busy:
            self.cycle.keep_alive = False
        elif not self.unparsed:
            self.since_ms = self.server_state.now_ms
            self._close()

    @property
    def busy(self) -> bool:
        """Whether a request is being answered; one whose body broke gets no answer but the refusal."""
        answering = self.answering
        return answering is not None and not (answering.response_complete or answering.disconnected)

    def check(self, now_ms: int) -> None:
        """Enforce the timeouts; called by the sweep."""
        limits = self.server_state.limits
        waited_s = (now_ms - self.since_ms) / 1000
        if self.flow.write_paused:
            self._check_reader(now_ms)
        elif self.transport.is_closing() or (self.refused and not self.busy):
            if waited_s * 1000 >= LINGER_MS:
                self.cut("")
        elif self.busy:
            return  # The application bounds bodies and answers.
        elif not self.in_head:
            if waited_s >= limits.header_timeout_s:
                self.cut("408")  # It was answered, and its body does not end.
        elif self.unparsed:
            if waited_s >= limits.header_timeout_s:
                self.refuse(408)
        elif waited_s >= (limits.header_timeout_s if self.cycle is None else limits.idle_timeout_s):
            self.server_state.refused["idle"] += 1
            self.since_ms = now_ms
            self._close()

    def refuse(self, status: int) -> None:
        """Answer ``status`` if that is possible without breaking another answer, and end the connection."""
        state = self.server_state
        if self.refused:
            return
        self.refused = True
        self.since_ms = state.now_ms
        state.refused[str(status)] += 1
        if self.busy and self.in_head:
            self.cycle.keep_alive = False  # What was asked properly is still answered; nothing follows.
            return
        if self.busy:
            # The body being received is broken: the application must not take it for whole.
            self.cycle.disconnected = True
            self.cycle.notify()
            if self.cycle.response_started or self.pipeline:
                self._close()
                return
        self._answer_and_linger(status)

    def cut(self, reason: str) -> None:
        """Drop the connection and what it has not taken."""
        if reason:
            self.server_state.refused[reason] += 1
        self.transport.abort()

    # --- Parts.

    def _begin(self, exchange: Exchange) -> None:
        if exchange.disconnected or self.transport.is_closing():
            return  # What follows its head was refused, or what was before it is the last.
        # Whoever takes no answers waits for the next one the long way, and is not read from.
        short = self.beginner if not exchange.more_body and not self.flow.write_paused else None
        if short is None or not short.begin(exchange):
            self._start_asgi_task(exchange, self.app)

    def _close(self) -> None:
        """Close, when what was answered has left."""
        self.server_state.cork.flush()
        self.transport.close()

    def _is_head(self) -> bool:
        """Whether a refusal now answers a HEAD, which has no content (RFC 9110 9.3.2)."""
        if self.in_head:
            return self.url != b"" and self.parser.get_method() == b"HEAD"  # with a target, the method was read
        return not self.cycle.response_complete and self.cycle.scope["method"] == "HEAD"

    def _check_host(self, version: str) -> None:
        """Refuse a Host that is missing (HTTP/1.0 may leave it out), repeated or none (RFC 9112 3.2)."""
        if self.host is not None and is_host(self.host):
            self.good_host = self.host
        elif self.host is not None or version >= "1.1":
            raise _RefusedError(400)

    def _feed(self, data: bytes | memoryview) -> None:
        rest = data
        while rest and not self.refused:
            rest = self._parse(rest)
        if self.fresh is not None:
            exchange, self.fresh = self.fresh, None
            self._begin(exchange)

    def _parse(self, data: bytes | memoryview) -> bytes:
        """Give it to the parser; what is to be given to it next."""
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserUpgrade as stop:
            return self._without_upgrade(bytes(data[cast("int", stop.args[0]) :]))
        except httptools.HttpParserError as error:
            cause = error.__context__
            self.refuse(cause.status if isinstance(cause, _RefusedError) else 400)
        return b""

    def _feed_long(self, data: bytes) -> None:
        """Feed a read that is larger than what is left for the head in pieces, so that the bound is exact."""
        if self.refused:
            if self.unparsed > LINGER_BYTES:
                self.cut("")
            return
        self.unparsed -= len(data)
        rest = memoryview(data)
        while rest and not self.refused and not self.transport.is_closing():
            room = self.max_head - self.unparsed if self.in_head else len(rest)
            if room <= 0:
                self.refuse(431)
                return
            self.unparsed += len(rest[:room])
            self._feed(rest[:room])
            rest = rest[room:]

    def _check_stuck_body(self) -> None:
        """Bound what moves nothing: endless trailers and chunk extensions, the rest of a body answered already."""
        if self.busy:
            self.refuse(431)
        elif self.unparsed > 2 * self.server_state.limits.max_append_bytes:
            self.cut("413")

    def _note_upgrade(self) -> None:
        """Remember that the parser stops here, because the client offers another protocol."""
        if self.parser.get_method() == b"CONNECT":
            raise _RefusedError(501)
        self.upgrade = True

    def _without_upgrade(self, rest: bytes) -> bytes:
        """The request again without its offer to change protocol (a server may ignore it: RFC 9110 7.8), and the rest.

        The parser gives the body up for the other protocol's: without this, the POST of a client that offers h2c
        (Java's does) arrives empty, and its body is parsed as the next request.
        """
        line = b"%s %s HTTP/%s" % (self.parser.get_method(), self.url, self.parser.get_http_version().encode())
        self.upgrade = False
        self.unparsed = len(rest)
        self.parser = httptools.HttpRequestParser(self)
        self.parser.set_dangerous_leniencies(lenient_data_after_close=True)
        return without_upgrade(line, self.headers) + rest

    def _check_reader(self, now_ms: int) -> None:
        state = self.server_state
        unsent = self.transport.get_write_buffer_size()
        state.hold(self, unsent)
        if self.taker.is_slow(unsent, now_ms, pressed=state.pressed):
            self.cut("slow_reader")

    def _answer_and_linger(self, status: int) -> None:
        self.server_state.cork.flush()
        refusal = REFUSALS[status]
        if self._is_head():
            refusal = refusal[: refusal.index(b"\r\n\r\n") + 4]
        self.transport.write(b"".join((STATUS_LINE[status], self.server_state.date_line, refusal)))
        lingering = self.server_state.lingering
        if len(lingering) < self.server_state.max_lingering:
            lingering.add(self)
            self.connections.discard(self)
            if self.transport.can_write_eof():  # With TLS there is no half of an end: the answer says its length.
                self.transport.write_eof()
        else:
            self.transport.close()
