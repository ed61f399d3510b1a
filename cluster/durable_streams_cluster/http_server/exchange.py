"""One HTTP request and its response, for both ASGI and the fast path.

:class:`Exchange` holds the response head until the first body chunk, as the ASGI specification asks. That saves a
system call and a packet, measured at a third of the CPU time of a small response. :class:`WriteCoalescer` coalesces the
writes of small responses across connections.
"""

import asyncio
import logging
import re
import socket
import struct
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from random import SystemRandom
from typing import Any
from urllib.parse import unquote

import msgspec
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import STATUS_LINE

from durable_streams_cluster.api.future import is_abandoned
from durable_streams_cluster.common.single_flight import retrieve_exception
from durable_streams_cluster.http_api.app import CLIENT_KEY
from durable_streams_cluster.http_api.caching import add_vary
from durable_streams_cluster.http_api.cors import restrict_origin
from durable_streams_cluster.http_api.extensions import ResponseAborted
from durable_streams_cluster.http_api.headers import COMMON
from durable_streams_cluster.http_api.live import WATCH_DISCONNECT_KEY
from durable_streams_cluster.http_api.push import PUSH_KEY

App = Callable[[Any, Any, Any], Awaitable[None]]
"""An ASGI 3 application, with any types for scope, receive and send."""

MAX_JOIN_BYTES = 128 * 1024
"""Maximum size of a body chunk that is copied into one buffer with its framing."""
MAX_COALESCED_BYTES = 4 * 1024
"""Maximum body size of a coalesced response. It is small, because the response budget does not count these bytes."""
READ_METHODS = frozenset({"GET", "HEAD"})

_UNTIL_CLOSE = -1
"""Content length of a body that ends when the connection closes (HTTP/1.0)."""
_FRAMING = frozenset({b"content-length", b"transfer-encoding", b"connection"})
_CONTROLS = bytes({*range(32), 127} - {9})

_REQUEST_ID = re.compile(rb"[!-~]{1,128}")
_random = SystemRandom()

_COMMON_FIRST = COMMON[0]
_COMMON_COUNT = len(COMMON)
_VARY_BY_ORIGIN = b"vary: origin\r\n"
_VARY_LINE = re.compile(rb"\nvary: [^\r]*")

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
            pending = self._pending
            self._pending = []
            for transport, data in pending:
                if not transport.is_closing():
                    transport.write(data)


class ResponseState:
    """State shared by all of a listener's responses."""

    def __init__(self, origins: frozenset[bytes] | None) -> None:
        self.date_line = b""
        """The serialized ``date`` header, refreshed once per second."""
        self.coalescer = WriteCoalescer()
        self.common_lines = _serialize(COMMON if origins is None else restrict_origin(COMMON, origins, None))
        """The serialized ``COMMON`` headers for a request without a listed origin."""
        self.varies_by_origin = origins is not None
        self.common_lines_by_origin: dict[bytes | None, bytes] = (
            {origin: _serialize(restrict_origin(COMMON, origins, origin)) for origin in origins} if origins else {}
        )


def _serialize(headers: Iterable[tuple[bytes, bytes]]) -> bytes:
    return b"".join(b"%s: %s\r\n" % header for header in headers)


class Exchange(msgspec.Struct, eq=False):
    """One request and its response. Implements both ASGI and ``FastRequest``, which describes the request's fields.

    It is a ``Struct`` because every request creates one, and a constructor in Python takes several times as long.

    Attributes:
        on_response: Called when the response is complete.
        headers: The first line of each header, by lower-case name.
        repeated_headers: The further lines of headers that occur more than once, in order.
        body: The part of the request body that has arrived and that ``receive`` has not returned yet.
        head: The serialized response head, until it is sent.
        bodiless: Whether the response has no content, whatever its content-length says (RFC 9110 6.4.1).
        is_body_declined: Whether the client expected ``100 Continue`` and received the final response instead.
        receiver: The event that ``receive`` waits for. Most small requests never need one.
        task: The task that serves a GET or HEAD request, which a disconnect cancels.
        is_body_delivered: Whether ``receive`` has returned the end of the body.
        body_kept_since_s: The event loop's time of the disconnect, if the request was complete by then.
    """

    transport: asyncio.Transport
    flow: FlowControl
    state: ResponseState
    on_response: Callable[[], None]
    connection_scope: Mapping[str, Any]
    method: str
    raw_path: bytes
    query: bytes
    http_version: str
    headers: dict[bytes, bytes]
    repeated_headers: tuple[tuple[bytes, bytes], ...]
    keep_alive: bool
    waiting_for_100_continue: bool
    body: bytes | bytearray = b""
    more_body: bool = True
    disconnected: bool = False
    response_started: bool = False
    response_complete: bool = False
    chunked_encoding: bool | None = None
    expected_content_length: int = 0
    head: bytes = b""
    bodiless: bool = False
    is_body_declined: bool = False
    receiver: asyncio.Event | None = None
    task: asyncio.Task[None] | None = None
    is_body_delivered: bool = False
    body_kept_since_s: float | None = None

    @property
    def path(self) -> str:
        """The decoded path."""
        return unquote(self.raw_path.decode("ascii"))

    @property
    def header_count(self) -> int:
        """The number of header lines in the request."""
        return len(self.headers) + len(self.repeated_headers)

    def disconnect(self) -> None:
        """Cancel a read, make ``receive`` report a disconnect, and discard the rest of the response."""
        if not (self.disconnected or self.more_body):
            self.body_kept_since_s = asyncio.get_running_loop().time()
        self.disconnected = True
        if self.receiver is not None:
            self.receiver.set()
        if self.task is not None:
            self.task.cancel()
            self.task.add_done_callback(retrieve_exception)

    def cancel_on_disconnect(self, task: asyncio.Task[None]) -> None:
        """Cancel the request's task if the client disconnects, unless the request is a write, which may be in a log."""
        if self.method in READ_METHODS:
            self.task = task

    async def receive(self) -> dict[str, Any]:
        """Wait for more of the request body, or for the end of the exchange, and return it as an ASGI message."""
        if self.waiting_for_100_continue and not self.transport.is_closing():
            self.waiting_for_100_continue = False
            self.transport.write(STATUS_LINE[100] + b"\r\n")
        if not (self.disconnected or self.response_complete):
            self.flow.resume_reading()
            if self.receiver is None:
                self.receiver = asyncio.Event()
                if self.body or not self.more_body:
                    self.receiver.set()
            await self.receiver.wait()
            self.receiver.clear()
        if self.response_complete or (self.disconnected and not self._has_kept_body()):
            return {"type": "http.disconnect"}
        body = bytes(self.body)
        self.body = b""
        self.is_body_delivered = not self.more_body
        if self.is_body_delivered and not self.disconnected:
            self.flow.resume_reading()  # A paused transport notices no disconnect.
        return {"type": "http.request", "body": body, "more_body": self.more_body}

    def _has_kept_body(self) -> bool:
        """Return whether a disconnected client has left a complete body that the application should still get."""
        if self.body_kept_since_s is None or self.is_body_delivered:
            return False
        waited_s = asyncio.get_running_loop().time() - self.body_kept_since_s
        return not is_abandoned(self, waited_s * 1000)

    async def run_asgi(self, app: App) -> None:
        """Run the application. The client gets either a complete response or a closed connection."""
        scope = {
            **self.connection_scope,
            "http_version": self.http_version,
            "method": self.method,
            "path": self.path,
            "raw_path": self.raw_path,
            "query_string": self.query,
            "headers": [*self.headers.items(), *self.repeated_headers],
            PUSH_KEY: self.push,
            CLIENT_KEY: self,
        }
        if not (self.more_body or self.body):  # Otherwise the application must call ``receive`` to drain the body.
            scope[WATCH_DISCONNECT_KEY] = self.flow.resume_reading  # A paused transport notices no disconnect.
        failure: Exception | None = None
        try:
            if self.flow.write_paused:  # No budget would count a response that waits behind an unread one.
                await self.flow.drain()
            await app(scope, self.receive, self.send)
        except ResponseAborted:
            self._close_incomplete()
            return
        except asyncio.CancelledError:
            if not self.disconnected:  # The drain timed out.
                self.transport.abort()
            raise
        except Exception as error:
            failure = error
        if failure is None and not (self.response_complete or self.disconnected):
            failure = RuntimeError("the ASGI application returned without completing its response")
        if failure is not None:
            self.fail(failure)

    def fail(self, error: Exception) -> None:
        """Log the error, then respond with 500 or, if the head was already sent, close the connection."""
        request_id = self._request_id()
        fields = {"request_id": request_id.decode(), "method": self.method, "path": self.path}
        _log.error("HTTP request failed", exc_info=error, extra={"fields": fields})
        if self.disconnected or self.response_complete:
            return
        if self.response_started and not self.head:
            self._close_incomplete()
            return
        self.response_started = False
        self.head = b""
        self.chunked_encoding = None
        self.expected_content_length = 0
        body = b"Internal Server Error"
        headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"content-length", b"%d" % len(body))]
        self._start(500, [*headers, (b"x-request-id", request_id), (b"connection", b"close")])
        self._write(body, more_body=False)

    def _close_incomplete(self) -> None:
        """Close the connection so that the client can tell that the response is incomplete."""
        if self.expected_content_length == _UNTIL_CLOSE:
            self.transport.abort()
        else:
            self.transport.close()

    def _set_reset_on_close(self, *, is_enabled: bool) -> None:
        """Choose whether closing the socket, even by a crash, sends a TCP reset.

        An orderly close would mark an HTTP/1.0 body as complete. nginx speaks that version to its upstream by default.
        """
        if not self.transport.is_closing() and (sock := self.transport.get_extra_info("socket")) is not None:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_enabled, 0))

    def _request_id(self) -> bytes:
        """Return the request's ``x-request-id`` if it is valid, otherwise a random ID."""
        request_id = self.headers.get(b"x-request-id", b"")
        return request_id if _REQUEST_ID.fullmatch(request_id) else b"%016x" % _random.getrandbits(64)

    def respond(self, status: int, headers: Sequence[tuple[bytes, bytes]], body: bytes) -> None:
        """Send a complete response. A small one goes through the write coalescer."""
        if self.disconnected:
            return
        self._start(status, headers)
        if self.keep_alive and not self.chunked_encoding and len(body) <= MAX_COALESCED_BYTES:
            data = self.head + self._check_length(body, more_body=False)
            self.head = b""
            self.state.coalescer.write(self.transport, data)
            self._complete()
        else:
            self._write(body, more_body=False)

    def respond_serialized(self, status: int, header_lines: bytes, body: bytes = b"") -> None:
        """Send a complete response from serialized headers; see ``FastRequest``."""
        if self.disconnected:
            return
        state = self.state
        common = state.common_lines
        if state.varies_by_origin:
            common = self._common_headers()
            if header_lines.find(b"\nvary: ") >= 0:  # Some caches read only one Vary line.
                common = common.replace(_VARY_BY_ORIGIN, b"")
                header_lines = _VARY_LINE.sub(rb"\g<0>, origin", header_lines)
        end = b"\r\n" if self.keep_alive else b"connection: close\r\n\r\n"
        parts = (STATUS_LINE[status], state.date_line, common, header_lines, end, body)
        if self.keep_alive and len(body) <= MAX_COALESCED_BYTES:
            state.coalescer.write(self.transport, b"".join(parts))
        else:
            state.coalescer.flush()
            self.transport.writelines([part for part in parts if part])
        self.response_started = True
        self._complete()

    async def send(self, message: Mapping[str, Any]) -> None:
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
            common = self._common_headers()
            headers = headers[_COMMON_COUNT:]
        if common and self.state.varies_by_origin:
            common = common.replace(_VARY_BY_ORIGIN, b"")
            add_vary(headers, b"origin")
        closing = False
        for name, value in headers:
            if name in _FRAMING:
                closing |= self._apply_framing_header(name, value)
        header_lines = b"\r\n".join([*map(b": ".join, headers), b""])
        # One pass over the head finds any control character other than our CRLFs (header injection).
        if len(header_lines) - len(header_lines.translate(None, _CONTROLS)) != 2 * len(headers):
            raise RuntimeError("control character in a response header")
        extra_lines = b""
        self.bodiless = self.method == "HEAD" or status in (204, 304)
        if self.bodiless:
            if self.chunked_encoding is None and status not in (204, 304) and self.http_version != "1.0":
                # A GET would be chunked. Without any framing, aiohttp closes its connection after a HEAD.
                extra_lines = b"transfer-encoding: chunked\r\n"
            self.chunked_encoding = False
        elif self.chunked_encoding is None:
            self.chunked_encoding = self.http_version != "1.0"
            if self.chunked_encoding:
                extra_lines = b"transfer-encoding: chunked\r\n"
            else:
                self.keep_alive = False
                self.expected_content_length = _UNTIL_CLOSE
                self._set_reset_on_close(is_enabled=True)
        if self.waiting_for_100_continue and self.more_body and not self.body:
            # The next bytes could be a body or a request.
            self.is_body_declined = True
            self.keep_alive = False
        if not self.keep_alive and not closing:
            extra_lines += b"connection: close\r\n"
        self.head = b"".join((STATUS_LINE[status], self.state.date_line, common, header_lines, extra_lines, b"\r\n"))
        self.response_started = True
        self.waiting_for_100_continue = False

    def _common_headers(self) -> bytes:
        return self.state.common_lines_by_origin.get(self.headers.get(b"origin"), self.state.common_lines)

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
            suffix = b"\r\n" if body else b""
            if not more_body:
                suffix += b"0\r\n\r\n"
        else:
            prefix = self.head
            suffix = b""
            body = self._check_length(body, more_body=more_body)
        self.head = b""
        if len(body) <= MAX_JOIN_BYTES:
            data = b"".join((prefix, body, suffix))
            if data:
                self.transport.write(data)
        else:
            self.transport.writelines([part for part in (prefix, body, suffix) if part])
        if not more_body:
            if self.expected_content_length == _UNTIL_CLOSE:
                self._set_reset_on_close(is_enabled=False)
            self._complete()

    def _complete(self) -> None:
        self.response_complete = True
        self.body = b""  # An idle connection keeps its last exchange.
        if self.receiver is not None:
            self.receiver.set()
        if not self.keep_alive and (self.is_body_declined or not self.more_body):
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
