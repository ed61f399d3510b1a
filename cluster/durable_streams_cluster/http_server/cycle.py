"""Small answers that leave together.

Appends that shared a batch are answered in one turn of the loop. If each answer was sent as soon as it is made, each
would wake a client, which takes the processor for a moment and sleeps again before the next answer is ready. So they
are sent one right after the other, when the turn has made them all: measured with 128 clients on the same machine, half
as many changes between processes.

One request and its response: uvicorn's cycle, with answers that leave in one write.

``Exchange`` holds the head of a response until the first piece of its body, as the ASGI specification asks: a system
call and a packet less each time, measured at a third of the processor time of a small answer. ``receive`` is uvicorn's.
``tests/cluster/http_server/test_uvicorn_contract.py`` fails when what is replaced here changes upstream.
"""

import asyncio
import logging
import re
from collections.abc import Callable, Iterable, Sequence
from random import SystemRandom

from uvicorn._types import ASGI3Application, ASGISendEvent, HTTPScope
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import STATUS_LINE, RequestResponseCycle

from durable_streams_cluster.http_api.extensions import BrokenOff
from durable_streams_cluster.http_api.fanout import offering
from durable_streams_cluster.http_api.headers import COMMON
from durable_streams_cluster.http_api.responses import acknowledged
from durable_streams_cluster.streams.offsets import Offset


class Cork:
    """Of one listener. Whoever writes to one of its connections otherwise, or closes it, calls ``flush`` before."""

    def __init__(self) -> None:
        self._waiting: list[tuple[asyncio.Transport, bytes]] = []

    def write(self, transport: asyncio.Transport, data: bytes) -> None:
        """Send ``data`` in the next turn of the loop."""
        if not self._waiting:
            asyncio.get_running_loop().call_soon(self.flush)
        self._waiting.append((transport, data))

    def flush(self) -> None:
        """Send what waits, now."""
        if self._waiting:
            waiting, self._waiting = self._waiting, []
            for transport, data in waiting:
                if not transport.is_closing():
                    transport.write(data)


JOIN_BYTES = 128 * 1024
"""A larger piece of body is not copied to leave together with what frames it."""
CORKED_BYTES = 4 * 1024
"""A larger answer leaves at once: nobody counts what waits in the cork."""

_UNTIL_CLOSE = -1
"""In place of a content-length: the end of the connection ends the body (HTTP/1.0)."""
_FRAMING = frozenset({b"content-length", b"transfer-encoding", b"connection"})
_CONTROLS = bytes({*range(32), 127} - {9})

_REQUEST_ID = re.compile(rb"[!-~]{1,128}")
_random = SystemRandom()

_COMMON = b"".join(b"%s: %s\r\n" % header for header in COMMON)
_COMMON_FIRST, _COMMON_COUNT = COMMON[0], len(COMMON)
_FOR_ALL = b"%s: %s\r\n" % _COMMON_FIRST
"""That the pages of every origin may read an answer."""
_BEFORE_OFFSET = _COMMON + b"stream-next-offset: "

_log = logging.getLogger(__name__)


class Outlet:
    """What the responses of one listener share."""

    def __init__(self, origins: frozenset[bytes] | None) -> None:
        self.date_line = b""
        """The ``date`` header of every response, made once a second."""
        self.cork = Cork()
        self.origins = origins
        """Whose pages may read the answers; None: those of all."""


class Exchange(RequestResponseCycle):
    """One request and its response."""

    def __init__(
        self,
        scope: HTTPScope,
        transport: asyncio.Transport,
        flow: FlowControl,
        on_response: Callable[[], None],
        state: Outlet,
        *,
        keep_alive: bool,
        expect_100_continue: bool,
    ) -> None:
        # Not uvicorn's constructor: it has as much again for its own send.
        self.scope = scope
        self.method, self.is_1_0 = scope["method"], scope["http_version"] == "1.0"
        self.transport = transport
        self.flow = flow
        self.on_response = on_response
        self.state = state
        self._event: asyncio.Event | None = None
        self.disconnected = False
        self.keep_alive = keep_alive
        self.waiting_for_100_continue = expect_100_continue
        self.body = bytearray()
        self.more_body = True
        self.response_started = False
        self.response_complete = False
        self.chunked_encoding = None
        self.expected_content_length = 0
        self.head = b""
        """The head of the response, until it leaves."""
        self._unasked = False
        """Who sent the head waits to be asked for the body (``100-continue``), and got the answer in place of that."""
        self.bodiless = False
        """The response ends with its head, whatever length that tells (RFC 9110 6.4.1)."""

    @property
    def message_event(self) -> asyncio.Event:  # type: ignore[override]
        """What ``receive`` waits for; most small requests end without."""
        if self._event is None:
            self._event = asyncio.Event()
            if self.body or not self.more_body or self.disconnected or self.response_complete:
                self._event.set()
        return self._event

    def notify(self) -> None:
        """There is something for ``receive``."""
        if self._event is not None:
            self._event.set()

    async def run_asgi(self, app: ASGI3Application) -> None:
        """Run the application; whatever it does, the client gets a whole answer or a connection that ends."""
        scope = self.scope
        scope["extensions"] = offering(self.push)
        failure: Exception | None = None
        try:
            await app(scope, self.receive, self.send)
        except BrokenOff:
            self.transport.close()
            return
        except asyncio.CancelledError:
            self.transport.abort()  # The drain's time was up.
            raise
        except Exception as error:
            failure = error
        finally:
            scope.pop("extensions", None)  # A circle, with this exchange in it.
        if failure is None and not (self.response_complete or self.disconnected):
            failure = RuntimeError("the application ended before its answer did")
        if failure is not None:
            self.fail(failure)

    def fail(self, error: Exception) -> None:
        """See ``Direct``."""
        request_id = self._request_id()
        fields = {"fields": {"request_id": request_id.decode()}}
        _log.error("a request failed: %s %s", self.method, self.scope["path"], exc_info=error, extra=fields)
        if self.disconnected or self.response_complete:
            return
        if self.response_started and not self.head:
            self.transport.close()  # Mid-body: the missing end tells the client.
            return
        self.response_started, self.head = False, b""
        self.chunked_encoding, self.expected_content_length = None, 0
        body = b"Internal Server Error"
        headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"content-length", b"%d" % len(body))]
        self._start(500, [*headers, (b"x-request-id", request_id), (b"connection", b"close")])
        self._write(body, more_body=False)

    def _request_id(self) -> bytes:
        """The one that came with it, from a proxy perhaps, or one of its own."""
        given = next((value for name, value in self.scope["headers"] if name == b"x-request-id"), b"")
        return given if _REQUEST_ID.fullmatch(given) else b"%016x" % _random.getrandbits(64)

    def answer(self, status: int, headers: Sequence[tuple[bytes, bytes]], body: bytes) -> None:
        """See ``Direct``."""
        if self.disconnected:
            return
        self._start(status, headers)
        if self.keep_alive and not self.chunked_encoding and len(body) <= CORKED_BYTES:
            whole, self.head = self.head + self._measured(body, more_body=False), b""
            self.state.cork.write(self.transport, whole)
            self._complete()
        else:
            self._write(body, more_body=False)

    def acknowledge(self, offset: Offset) -> None:
        """See ``Direct``."""
        state = self.state
        if self.disconnected or not self.keep_alive or state.origins is not None:
            self.answer(204, acknowledged(offset), b"")
            return
        whole = b"".join((STATUS_LINE[204], state.date_line, _BEFORE_OFFSET, bytes(offset), b"\r\n\r\n"))
        state.cork.write(self.transport, whole)
        self.response_started = True
        self._complete()

    async def send(self, message: ASGISendEvent) -> None:
        """See ASGI. Waits until the client has taken this and what was sent before; does nothing once it left.

        The end of a response is not waited for. Whoever waits here holds what is not taken, and no second copy of it.
        """
        if self.flow.write_paused and not self.disconnected:
            await self.flow.drain()
        if self.disconnected:
            return
        if not self.response_started and message["type"] == "http.response.start":
            self._start(message["status"], message.get("headers", ()))
        elif self.response_started and not self.response_complete and message["type"] == "http.response.body":
            self._write(message.get("body", b""), more_body=message.get("more_body", False))
            del message
            if self.flow.write_paused and not self.response_complete:
                await self.flow.drain()
        else:
            raise RuntimeError(f"unexpected ASGI message {message['type']!r}")

    def push(self, body: bytes, chunk: bytes) -> bool:
        """See ``fanout.Push``: a piece of a body that does not end with it, between two ``send``."""
        if self.flow.write_paused or self.disconnected or self.head or self.response_complete:
            return False
        self.transport.write(chunk if self.chunked_encoding else body)
        return True

    def _start(self, status: int, headers: Iterable[tuple[bytes, bytes]]) -> None:
        headers = headers if isinstance(headers, list) else list(headers)
        common = b""
        if headers and headers[0] is _COMMON_FIRST:  # All of COMMON follow, made into lines before.
            common, headers = self._common(), headers[_COMMON_COUNT:]
        closing = False
        given = b""
        for name, value in headers:
            given += b"%s: %s\r\n" % (name, value)
            if name in _FRAMING:
                closing |= self._frame(name, value)
        # One pass over the head finds any control character beside our line ends: no value can add a header.
        if len(given) - len(given.translate(None, _CONTROLS)) != 2 * len(headers):
            raise RuntimeError("control character in a response header")
        more = b""
        self.bodiless = self.method == "HEAD" or status in (204, 304)
        if self.bodiless:
            self.chunked_encoding = False
        elif self.chunked_encoding is None:
            self.chunked_encoding = not self.is_1_0
            if self.chunked_encoding:
                more = b"transfer-encoding: chunked\r\n"
            else:
                self.keep_alive, self.expected_content_length = False, _UNTIL_CLOSE
        if self.waiting_for_100_continue and self.more_body and not self.body:
            self._unasked, self.keep_alive = True, False  # What comes next may be that body, or another request.
        if not self.keep_alive and not closing:
            more += b"connection: close\r\n"
        self.head = b"".join((STATUS_LINE[status], self.state.date_line, common, given, more, b"\r\n"))
        self.response_started = True
        self.waiting_for_100_continue = False

    def _common(self) -> bytes:
        origins = self.state.origins
        if origins is None:
            return _COMMON
        # Which page asks is in the answer: nobody may keep it for another one.
        asks = next((value for name, value in self.scope["headers"] if name == b"origin"), None)
        named = b"%s: %s\r\n" % (_COMMON_FIRST[0], asks) if asks in origins else b""
        return _COMMON.replace(_FOR_ALL, b"vary: origin\r\n" + named)

    def _frame(self, name: bytes, value: bytes) -> bool:
        """Note what a header says of the framing; True when it closes the connection."""
        if name == b"content-length":
            self.chunked_encoding = False
            self.expected_content_length = int(value)
        elif name == b"transfer-encoding":
            raise RuntimeError("framing is the server's: leave transfer-encoding out")
        elif b"close" in value.lower():
            self.keep_alive = False
            return True
        return False

    def _write(self, body: bytes, *, more_body: bool) -> None:
        self.state.cork.flush()
        if self.chunked_encoding:
            before = b"%s%x\r\n" % (self.head, len(body)) if body else self.head
            after = (b"\r\n" if body else b"") if more_body else (b"\r\n0\r\n\r\n" if body else b"0\r\n\r\n")
        else:
            before, after = self.head, b""
            body = self._measured(body, more_body=more_body)
        self.head = b""
        if len(body) <= JOIN_BYTES:
            whole = b"".join((before, body, after))
            if whole:
                self.transport.write(whole)
        else:
            self.transport.writelines([piece for piece in (before, body, after) if piece])
        if not more_body:
            self._complete()

    def _complete(self) -> None:
        self.response_complete = True
        self.notify()
        if not self.keep_alive and (self._unasked or not self.more_body):
            self.transport.close()  # Else when the rest of the body is here: a reset would overtake the answer.
        self.on_response()

    def _measured(self, body: bytes, *, more_body: bool) -> bytes:
        """Return what of ``body`` is to be sent, checked against content-length."""
        if self.bodiless:
            return b""
        if self.expected_content_length == _UNTIL_CLOSE:
            return body
        self.expected_content_length -= len(body)
        if self.expected_content_length < 0 or (self.expected_content_length and not more_body):
            raise RuntimeError("the body is not as long as content-length says")
        return body
