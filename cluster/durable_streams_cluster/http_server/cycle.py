"""A subclass of uvicorn's request-response cycle that needs fewer socket writes.

:class:`Exchange` holds the response head until the first body chunk, as the ASGI specification asks. That saves a
system call and a packet, measured at a third of the CPU time of a small response. ``receive`` is inherited unchanged.
:class:`WriteCoalescer` coalesces the writes of small responses across connections.

``tests/cluster/http_server/test_uvicorn_contract.py`` fails if uvicorn changes something that is replaced here.
"""

import asyncio
import logging
import re
from collections.abc import Callable, Iterable, Sequence
from random import SystemRandom

from uvicorn._types import ASGI3Application, ASGISendEvent, HTTPScope
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import STATUS_LINE, RequestResponseCycle

from durable_streams_cluster.http_api.extensions import ResponseAborted
from durable_streams_cluster.http_api.headers import COMMON
from durable_streams_cluster.http_api.push import push_extension
from durable_streams_cluster.http_api.responses import append_headers
from durable_streams_cluster.streams.offsets import Offset

MAX_JOIN_BYTES = 128 * 1024
"""Maximum size of a body chunk that is copied into one buffer with its framing."""
MAX_COALESCED_BYTES = 4 * 1024
"""Maximum body size of a coalesced response. It is small, because the response budget does not count these bytes."""

_UNTIL_CLOSE = -1
"""Content length of a body that ends when the connection closes (HTTP/1.0)."""
_FRAMING = frozenset({b"content-length", b"transfer-encoding", b"connection"})
_CONTROLS = bytes({*range(32), 127} - {9})

_REQUEST_ID = re.compile(rb"[!-~]{1,128}")
_random = SystemRandom()

_COMMON = b"".join(b"%s: %s\r\n" % header for header in COMMON)
_COMMON_FIRST, _COMMON_COUNT = COMMON[0], len(COMMON)
_ALLOW_ANY_ORIGIN = b"%s: %s\r\n" % _COMMON_FIRST
_BEFORE_OFFSET = _COMMON + b"stream-next-offset: "

_log = logging.getLogger(__name__)


class WriteCoalescer:
    """Write coalescing ("corking"): delays a listener's small responses until the next event loop iteration.

    Appends that share a batch are answered in one iteration. If each response were sent immediately, a client on the
    same machine would wake up, preempt the server and block again before the next response is ready. Sending the
    responses back to back halved the context switches, measured with 128 local clients.

    Call ``flush`` before any other write to, or close of, one of the listener's connections.
    """

    def __init__(self) -> None:
        self._pending: list[tuple[asyncio.Transport, bytes]] = []

    def write(self, transport: asyncio.Transport, data: bytes) -> None:
        """Queue ``data`` for the next event loop iteration."""
        if not self._pending:
            asyncio.get_running_loop().call_soon(self.flush)
        self._pending.append((transport, data))

    def flush(self) -> None:
        """Send all queued data now."""
        if self._pending:
            pending, self._pending = self._pending, []
            for transport, data in pending:
                if not transport.is_closing():
                    transport.write(data)


class ResponseState:
    """State shared by all of a listener's responses."""

    def __init__(self, origins: frozenset[bytes] | None) -> None:
        self.date_line = b""
        """The serialized ``date`` header, refreshed once per second."""
        self.coalescer = WriteCoalescer()
        self.origins = origins
        """The origins that CORS allows. None allows all."""


class Exchange(RequestResponseCycle):
    """One request and its response. Implements both ASGI and ``FastRequest``."""

    def __init__(
        self,
        scope: HTTPScope,
        transport: asyncio.Transport,
        flow: FlowControl,
        on_response: Callable[[], None],
        state: ResponseState,
        *,
        keep_alive: bool,
        expect_100_continue: bool,
    ) -> None:
        # uvicorn's constructor is skipped: half of its work is only for its own ``send``.
        self.scope = scope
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
        """The serialized response head, until it is sent."""
        self._body_declined = False
        """Whether the client expected ``100 Continue`` and received the final response instead."""
        self.bodiless = False
        """Whether the response has no content, whatever its content-length says (RFC 9110 6.4.1)."""

    @property
    def message_event(self) -> asyncio.Event:  # type: ignore[override]
        """The event that ``receive`` waits for. Created lazily, because most small requests never need it."""
        if self._event is None:
            self._event = asyncio.Event()
            if self.body or not self.more_body or self.disconnected or self.response_complete:
                self._event.set()
        return self._event

    def notify(self) -> None:
        """Wake a pending ``receive``."""
        if self._event is not None:
            self._event.set()

    async def run_asgi(self, app: ASGI3Application) -> None:
        """Run the application. The client gets either a complete response or a closed connection."""
        scope = self.scope
        scope["extensions"] = push_extension(self.push)
        failure: Exception | None = None
        try:
            await app(scope, self.receive, self.send)
        except ResponseAborted:
            self.transport.close()
            return
        except asyncio.CancelledError:
            self.transport.abort()  # The drain timed out.
            raise
        except Exception as error:
            failure = error
        finally:
            scope.pop("extensions", None)  # Breaks a reference cycle through this exchange.
        if failure is None and not (self.response_complete or self.disconnected):
            failure = RuntimeError("the ASGI application returned without completing its response")
        if failure is not None:
            self.fail(failure)

    def fail(self, error: Exception) -> None:
        """Log the error, then respond with 500 or, if the head was already sent, close the connection."""
        request_id = self._request_id()
        fields = {"request_id": request_id.decode(), "method": self.scope["method"], "path": self.scope["path"]}
        _log.error("HTTP request failed", exc_info=error, extra={"fields": fields})
        if self.disconnected or self.response_complete:
            return
        if self.response_started and not self.head:
            self.transport.close()  # The body has started. The client detects the failure from the truncation.
            return
        self.response_started, self.head = False, b""
        self.chunked_encoding, self.expected_content_length = None, 0
        body = b"Internal Server Error"
        headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"content-length", b"%d" % len(body))]
        self._start(500, [*headers, (b"x-request-id", request_id), (b"connection", b"close")])
        self._write(body, more_body=False)

    def _request_id(self) -> bytes:
        """Return the request's ``x-request-id`` if it is valid, otherwise a random ID."""
        request_id = next((value for name, value in self.scope["headers"] if name == b"x-request-id"), b"")
        return request_id if _REQUEST_ID.fullmatch(request_id) else b"%016x" % _random.getrandbits(64)

    def respond(self, status: int, headers: Sequence[tuple[bytes, bytes]], body: bytes) -> None:
        """Send a complete response. A small one goes through the write coalescer."""
        if self.disconnected:
            return
        self._start(status, headers)
        if self.keep_alive and not self.chunked_encoding and len(body) <= MAX_COALESCED_BYTES:
            data, self.head = self.head + self._check_length(body, more_body=False), b""
            self.state.coalescer.write(self.transport, data)
            self._complete()
        else:
            self._write(body, more_body=False)

    def acknowledge(self, offset: Offset) -> None:
        """Send the 204 for a plain append, from preserialized headers if possible."""
        state = self.state
        if self.disconnected or not self.keep_alive or state.origins is not None:
            self.respond(204, append_headers(offset), b"")
            return
        data = b"".join((STATUS_LINE[204], state.date_line, _BEFORE_OFFSET, bytes(offset), b"\r\n\r\n"))
        state.coalescer.write(self.transport, data)
        self.response_started = True
        self._complete()

    async def send(self, message: ASGISendEvent) -> None:
        """Send an ASGI message and wait until the transport has drained. Do nothing after a disconnect.

        The call does not wait after the last message of a response. During the wait, only the transport holds the body.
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

    def push(self, body: bytes) -> bool:
        """Write a non-final body chunk between two ``send`` calls; see ``http_api.push.Push``."""
        if self.flow.write_paused or self.disconnected or self.head or self.response_complete:
            return False
        self.transport.write(b"%x\r\n%b\r\n" % (len(body), body) if self.chunked_encoding else body)
        return True

    def _start(self, status: int, headers: Iterable[tuple[bytes, bytes]]) -> None:
        headers = headers if isinstance(headers, list) else list(headers)
        common = b""
        if headers and headers[0] is _COMMON_FIRST:  # The list starts with the preserialized ``COMMON`` headers.
            common, headers = self._common_headers(), headers[_COMMON_COUNT:]
        closing = False
        header_lines = b""
        for name, value in headers:
            header_lines += b"%s: %s\r\n" % (name, value)
            if name in _FRAMING:
                closing |= self._apply_framing_header(name, value)
        # One pass over the head finds any control character other than our CRLFs (header injection).
        if len(header_lines) - len(header_lines.translate(None, _CONTROLS)) != 2 * len(headers):
            raise RuntimeError("control character in a response header")
        extra_lines = b""
        self.bodiless = self.scope["method"] == "HEAD" or status in (204, 304)
        if self.bodiless:
            self.chunked_encoding = False
        elif self.chunked_encoding is None:
            self.chunked_encoding = self.scope["http_version"] != "1.0"
            if self.chunked_encoding:
                extra_lines = b"transfer-encoding: chunked\r\n"
            else:
                self.keep_alive, self.expected_content_length = False, _UNTIL_CLOSE
        if self.waiting_for_100_continue and self.more_body and not self.body:
            self._body_declined, self.keep_alive = True, False  # The next bytes could be a body or a request.
        if not self.keep_alive and not closing:
            extra_lines += b"connection: close\r\n"
        self.head = b"".join((STATUS_LINE[status], self.state.date_line, common, header_lines, extra_lines, b"\r\n"))
        self.response_started = True
        self.waiting_for_100_continue = False

    def _common_headers(self) -> bytes:
        origins = self.state.origins
        if origins is None:
            return _COMMON
        # The response names the origin, so caches must not reuse it for another one.
        origin = next((value for name, value in self.scope["headers"] if name == b"origin"), None)
        allow_origin = b"%s: %s\r\n" % (_COMMON_FIRST[0], origin) if origin in origins else b""
        return _COMMON.replace(_ALLOW_ANY_ORIGIN, b"vary: origin\r\n" + allow_origin)

    def _apply_framing_header(self, name: bytes, value: bytes) -> bool:
        """Apply a framing header. Return True if it closes the connection."""
        if name == b"content-length":
            self.chunked_encoding = False
            self.expected_content_length = int(value)
        elif name == b"transfer-encoding":
            raise RuntimeError("the application must not set transfer-encoding; the server frames the response")
        elif b"close" in value.lower():
            self.keep_alive = False
            return True
        return False

    def _write(self, body: bytes, *, more_body: bool) -> None:
        self.state.coalescer.flush()
        if self.chunked_encoding:
            prefix = b"%s%x\r\n" % (self.head, len(body)) if body else self.head
            suffix = (b"\r\n" if body else b"") if more_body else (b"\r\n0\r\n\r\n" if body else b"0\r\n\r\n")
        else:
            prefix, suffix = self.head, b""
            body = self._check_length(body, more_body=more_body)
        self.head = b""
        if len(body) <= MAX_JOIN_BYTES:
            data = b"".join((prefix, body, suffix))
            if data:
                self.transport.write(data)
        else:
            self.transport.writelines([part for part in (prefix, body, suffix) if part])
        if not more_body:
            self._complete()

    def _complete(self) -> None:
        self.response_complete = True
        self.notify()
        if not self.keep_alive and (self._body_declined or not self.more_body):
            # Close only if no more of the request body is expected. Unread input causes a TCP reset, which could make
            # the client discard the response.
            self.transport.close()
        self.on_response()

    def _check_length(self, body: bytes, *, more_body: bool) -> bytes:
        """Return the bytes of ``body`` to send, after checking them against content-length."""
        if self.bodiless:
            return b""
        if self.expected_content_length == _UNTIL_CLOSE:
            return body
        self.expected_content_length -= len(body)
        if self.expected_content_length < 0 or (self.expected_content_length and not more_body):
            raise RuntimeError("the response body length does not match content-length")
        return body
