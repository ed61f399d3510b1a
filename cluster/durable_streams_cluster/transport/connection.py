"""A framed peer connection over TCP, with size limits and liveness detection.

A frame is a four-byte big-endian length (of the rest of the frame), a one-byte kind, and the body. The dialer sends
``HELLO``, ``LINK_HELLO`` or an RPC request first. The listener responds, or sends ``REJECTED`` and disconnects.

Peers do not use gRPC: in Python, each gRPC message costs 50 µs and two wake-ups at each end, and a Raft round needs
four messages.
"""

import asyncio
import logging
import socket
from collections.abc import Callable, Sequence
from typing import Any, cast

from durable_streams_cluster.common import dns
from durable_streams_cluster.common.limits import KIB, PeerLimits
from durable_streams_cluster.config.schema import Address, parse_address
from durable_streams_cluster.net.certificates import Certificate
from durable_streams_cluster.net.listener import limit_unsent_bytes
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.transport.failures import SETTINGS_HINT, TlsHandshakeError, describe_dial_error

log = logging.getLogger(__name__)

HELLO, REJECTED, PAYLOAD, PING, PONG, PROGRESS = range(1, 7)
"""Frame kinds: handshake, rejection (the body is the reason), data, two keepalives, and slow transfer progress."""
BOOTSTRAP_REQUEST, MEMBER_CHANGE_REQUEST, STATUS_REQUEST, RPC_RESPONSE = range(16, 20)
"""Frame kinds of one-shot RPCs: three requests and the response. The bodies are messages of peer.proto."""
LINK_HELLO = 32
"""Frame kind of the handshake of a link from another shard (``routing.peer_link``). ``PAYLOAD`` frames follow it."""

MAX_HANDSHAKE_BYTES = 8 * KIB
"""Maximum frame body size until the handshake has succeeded."""
MAX_COALESCE_BYTES = 128 * KIB
"""Buffers up to this total size are joined before writing, which is cheaper than a vectored write."""
READ_YIELD_BYTES = 64 * KIB
"""After a read of this size, yield to the event loop. Otherwise uvloop reads up to 8 MB at once (measured: 15 ms)."""
MAX_TIMER_LAG_S = 0.1
"""A keepalive timer that fires this late indicates a stall in this process, not a dead peer."""
HANDSHAKE_FLUSH_S = 0.1
"""Time for the end of a dialer's TLS handshake to be sent before the dialer aborts the connection to a stranger."""
REJECTED_PREFIX = "rejected: "
"""Prefix of a close reason that quotes the listener's rejection."""
_PROTOCOL_ERROR_PREFIX = "protocol error: "
_LENGTH_BYTES = 4
_PAYLOAD_KIND = bytes([PAYLOAD])


def encode_frame(kind: int, body: bytes = b"") -> bytes:
    """Encode one frame."""
    return b"%b%c%b" % ((len(body) + 1).to_bytes(_LENGTH_BYTES, "big"), kind, body)


_PING = encode_frame(PING)
_PONG = encode_frame(PONG)


def encode_payload_frames(bodies: Sequence[bytes]) -> list[bytes]:
    """Return the buffers that encode ``bodies`` as payload frames, without copying the bodies."""
    buffers: list[bytes] = []
    for body in bodies:
        buffers += [(len(body) + 1).to_bytes(_LENGTH_BYTES, "big") + _PAYLOAD_KIND, body]
    return buffers


class FrameDecoder:
    """Incremental decoder that splits a byte stream into frames. It joins the parts of a large body only once."""

    __slots__ = ("_body_parts", "_header", "_kind", "_missing_bytes", "max_bytes")

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        """Maximum size of a frame body."""
        self._header = b""
        """The received part of an incomplete header."""
        self._kind = 0
        self._body_parts: list[bytes] = []
        """The received parts of an incomplete body, whose frame has the kind ``_kind``."""
        self._missing_bytes = 0

    @property
    def has_partial_frame(self) -> bool:
        """Whether the bytes consumed so far end inside a frame."""
        return bool(self._header or self._missing_bytes)

    def feed(self, data: bytes) -> list[tuple[int, bytes]]:
        """Consume ``data`` and return the kind and body of every frame that is now complete.

        Raises:
            ValueError: A frame's length is zero or exceeds the limit.
        """
        frames = []
        position = 0
        if self._missing_bytes:
            position = min(self._missing_bytes, len(data))
            self._body_parts.append(data[:position])
            self._missing_bytes -= position
            if not self._missing_bytes:
                frames.append((self._kind, b"".join(self._body_parts)))
                self._body_parts.clear()
        elif self._header:
            data = self._header + data
        end = len(data)
        while end - position >= _LENGTH_BYTES:
            kind_position = position + _LENGTH_BYTES
            size = int.from_bytes(data[position:kind_position], "big")
            if not 1 <= size <= self.max_bytes + 1:
                raise ValueError(f"invalid frame length {size}")
            if kind_position == end:
                break
            position = kind_position + size
            kind = data[kind_position]
            body = data[kind_position + 1 : position]
            if position <= end:
                frames.append((kind, body))
            else:
                self._kind = kind
                self._body_parts = [body]
                self._missing_bytes = position - end
        self._header = data[position:]
        return frames


class Connection(asyncio.Protocol):
    """Base class for both ends of a peer connection. Subclasses handle the frames."""

    def __init__(self, limits: PeerLimits) -> None:
        self.limits = limits
        self.decoder = FrameDecoder(MAX_HANDSHAKE_BYTES)
        self.transport: asyncio.Transport
        self.certificates: TlsReloader | None = None
        """This node's certificates. With TLS, they must be set before the connection is made."""
        self.certificate_error: ValueError | None = None
        """The reason why the other end is not a node. No frame is then sent or handled, and the owner must abort."""
        self.is_write_paused = False
        """Whether the socket's send buffer is full. Callers should stop writing until it drains (backpressure)."""
        self.closed: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """Resolves to the reason when the connection closes."""
        self.closed_by_peer = False
        """Whether the peer closed or reset the connection, as it does when it shuts down."""
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._last_received_s = self._last_ping_s = 0.0

    # ------------------------------------------------------------------------------------------------- subclass hooks

    def on_frame(self, kind: int, body: bytes) -> None:
        """Handle a received frame other than ``PING`` and ``PONG``."""
        raise NotImplementedError

    def on_writable(self) -> None:
        """Handle the end of backpressure: the send buffer has drained."""

    def is_network_busy(self) -> bool:
        """Return whether a slow transfer to or from the same peer is making progress, on any lane."""
        return False

    # ----------------------------------------------------------------------------------------------------- operations

    def write(self, buffers: list[bytes]) -> None:
        """Write without blocking, regardless of backpressure. Do nothing if the connection is closing."""
        if self.transport.is_closing():
            return  # uvloop would raise, and the caller may not have seen ``closed`` resolve yet.
        if len(buffers) == 1 or sum(map(len, buffers)) <= MAX_COALESCE_BYTES:
            self.transport.write(b"".join(buffers))
        else:
            self.transport.writelines(buffers)

    def stop_keepalive(self) -> None:
        """Stop detecting a dead peer."""
        if self._timer is not None:
            self._timer.cancel()

    def reject(self, reason: str) -> None:
        """Send the reason for a rejection, then close the connection."""
        self.write([encode_frame(REJECTED, reason.encode())])
        self.close(reason, abort=False)

    def close(self, reason: str, *, abort: bool = True) -> None:
        """Close the connection. If ``abort`` is false, flush the buffered data first."""
        if not self.closed.done():
            self.closed.set_result(reason)
        if abort:
            self.transport.abort()
        else:
            self.transport.close()

    # ----------------------------------------------------------------------------------------------- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Check the peer's certificate, limit write buffering and start the keepalive timer."""
        self.transport = cast("asyncio.Transport", transport)  # uvloop's transport is not a subclass.
        try:
            self._check_certificate()
        except ValueError as error:
            self.certificate_error = error
            self.closed.set_result(str(error))
            return
        # Keep buffers small, so that a backlog stays in the send queue, where it is bounded and batched.
        self.transport.set_write_buffer_limits(high=1, low=0)  # Not 0: see ``http_server.connection``.
        limit_unsent_bytes(transport.get_extra_info("socket"), self.limits.kernel_unsent_bytes)
        self._last_received_s = self._loop.time()
        self._schedule_keepalive(self.limits.keepalive_s)

    def _check_certificate(self) -> None:
        if self.certificates is not None:
            der = self.transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
            self.certificates.certificate.check_shares_name(Certificate.from_der(der))

    def data_received(self, data: bytes) -> None:
        """Decode frames, answer pings, and dispatch all other frames."""
        if self.certificate_error is not None:
            return  # The event loop may still deliver the data that arrived with the end of the TLS handshake.
        self._last_received_s = self._loop.time()
        if len(data) >= READ_YIELD_BYTES:
            self.transport.pause_reading()
            self._loop.call_soon(self._resume_reading)
        try:
            for kind, body in self.decoder.feed(data):
                if kind == PING:
                    self.write([_PONG])
                elif kind != PONG:
                    self.on_frame(kind, body)
                if self.closed.done():
                    return
        except ValueError as error:
            self.close(f"{_PROTOCOL_ERROR_PREFIX}{error}")
        except Exception as error:  # A bug in this module or in a handler. The peer may reconnect.
            log.exception("unexpected error on peer connection")
            self.close(f"{type(error).__name__}: {error}")

    def _resume_reading(self) -> None:
        if not self.transport.is_closing():
            self.transport.resume_reading()

    def pause_writing(self) -> None:
        """Start applying backpressure."""
        self.is_write_paused = True

    def resume_writing(self) -> None:
        """Stop applying backpressure."""
        self.is_write_paused = False
        self.on_writable()

    def connection_lost(self, exc: Exception | None) -> None:
        """Stop the keepalive timer and record why the connection closed."""
        self.stop_keepalive()
        if not self.closed.done():
            self.closed_by_peer = exc is None or isinstance(exc, ConnectionError)
            self.closed.set_result("connection closed by peer" if self.closed_by_peer else str(exc))

    # ------------------------------------------------------------------------------------------------------ keepalive

    def _schedule_keepalive(self, delay_s: float) -> None:
        self._timer = self._loop.call_later(delay_s, self._check_keepalive, self._loop.time() + delay_s)

    def _check_keepalive(self, due_s: float) -> None:
        """Ping the peer if the connection is idle, and close the connection if the ping goes unanswered."""
        now = self._loop.time()
        limits = self.limits
        if now - self._last_received_s < limits.keepalive_s:
            self._schedule_keepalive(self._last_received_s + limits.keepalive_s - now)
        elif self._last_ping_s <= self._last_received_s or now - due_s > MAX_TIMER_LAG_S:
            # If the timer fired late, the loop may not have read the reply yet, so ping again.
            self._last_ping_s = now
            self.write([_PING])
            self._schedule_keepalive(limits.keepalive_timeout_s)
        elif self.is_network_busy():
            # The lanes share the queue at the network's bottleneck, so the ping may be waiting for another lane's data.
            self._schedule_keepalive(limits.progress_interval_s)
        else:
            self.close(f"keepalive timeout: nothing received for {now - self._last_received_s:.1f} s")


class OutboundConnection(Connection):
    """The dialing end of a connection. Its first frame is a handshake or an RPC request, which the listener answers."""

    def __init__(self, limits: PeerLimits, response_kind: int) -> None:
        super().__init__(limits)
        self._response_kind = response_kind
        self.response: asyncio.Future[bytes] = self._loop.create_future()
        """Resolves to the body of the first frame of ``response_kind``."""

    def on_frame(self, kind: int, body: bytes) -> None:
        """Handle the listener's response or rejection, and ignore other frames."""
        if kind == REJECTED:
            self.close(REJECTED_PREFIX + body.decode("ascii", "replace"))
        elif kind == self._response_kind and not self.response.done():
            self.response.set_result(body)

    async def exchange(self, frame: bytes, timeout_s: float) -> bool:
        """Send the first frame, and wait until ``response`` or ``closed`` resolves. Return False on timeout."""
        self.write([frame])
        outcomes: set[asyncio.Future[Any]] = {self.response, self.closed}
        done, _ = await asyncio.wait(outcomes, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        return bool(done)

    def explain_close(self) -> str:
        """Return why the connection has closed, with advice if the listener neither responded nor gave a reason."""
        reason = self.closed.result()
        if self.response.done():
            return reason
        # The first bytes of a gRPC server can look like the start of a long frame.
        if reason.startswith(_PROTOCOL_ERROR_PREFIX) or (self.closed_by_peer and self.decoder.has_partial_frame):
            return f"the response is not in the peer protocol ({SETTINGS_HINT})"
        if self.closed_by_peer:
            return f"{reason} without a response ({SETTINGS_HINT})"
        return reason

    async def open(self, address: str, certificates: TlsReloader | None, frame: bytes, timeout_s: float) -> bytes:
        """Dial ``HOST:PORT``, send the first frame, and return the response. ``timeout_s`` starts once connected.

        Raises:
            ConnectionError: The listener is unreachable, rejected the frame or did not respond in time.
        """
        try:
            await dial(parse_address(address), self.limits.handshake_timeout_s, lambda: self, certificates)
        except (OSError, ValueError) as error:
            raise ConnectionError(describe_dial_error(error)) from error
        try:
            await self.exchange(frame, timeout_s)
        except asyncio.CancelledError:
            self.close("dial cancelled")
            raise
        if not self.response.done():
            self.close(f"no response within {timeout_s:g} s")  # An earlier close reason takes precedence.
            raise ConnectionError(self.explain_close())
        return self.response.result()


async def dial[ConnectionT: "Connection"](
    address: Address, timeout_s: float, protocol_factory: Callable[[], ConnectionT], certificates: TlsReloader | None
) -> ConnectionT:
    """Open a connection, with mutual TLS if ``certificates`` is given.

    Raises:
        TlsHandshakeError: The TLS handshake failed, or the certificates share no name.
        OSError, UnicodeError: See ``connect``.
    """
    loop = asyncio.get_running_loop()
    sock = await connect(address, timeout_s)
    connection = protocol_factory()
    try:
        if certificates is None:
            await loop.create_connection(lambda: connection, sock=sock)
        else:
            await _start_tls(connection, sock, timeout_s, certificates)
    except asyncio.CancelledError:
        connection.stop_keepalive()  # uvloop closes the transport without calling ``connection_lost``.
        raise
    return connection


async def _start_tls(connection: Connection, sock: socket.socket, timeout_s: float, certificates: TlsReloader) -> None:
    loop = asyncio.get_running_loop()
    connection.certificates = certificates
    try:
        await loop.create_connection(
            lambda: connection,
            sock=sock,
            ssl=certificates.client_context,
            server_hostname="",
            ssl_handshake_timeout=timeout_s,
        )
    except OSError as error:
        raise TlsHandshakeError(error) from error
    if connection.certificate_error is not None:
        # In TLS 1.3, the dialer sends its certificate last. The listener needs it to log the mismatch too.
        try:
            await asyncio.sleep(HANDSHAKE_FLUSH_S)
        finally:
            connection.transport.abort()
        raise TlsHandshakeError(connection.certificate_error)


async def connect(address: Address, timeout_s: float) -> socket.socket:
    """Return a socket that is connected to ``address``.

    Raises:
        OSError: The lookup or the connection failed or timed out.
        UnicodeError: The host name is invalid.
    """
    loop = asyncio.get_running_loop()
    failure = OSError("host name resolves to no address")
    for family, kind, protocol, _, sockaddr in await dns.resolve(address.host, address.port):
        sock = socket.socket(family, kind, protocol)
        sock.setblocking(False)
        try:
            async with asyncio.timeout(timeout_s):
                await loop.sock_connect(sock, sockaddr)
        except OSError as error:
            sock.close()
            failure = error
        except BaseException:
            sock.close()
            raise
        else:
            return sock
    raise failure
