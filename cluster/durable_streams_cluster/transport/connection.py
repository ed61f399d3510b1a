"""A framed peer connection over TCP, with size limits and liveness detection.

A frame is a four-byte big-endian length (of the rest of the frame), a one-byte kind, and the body. The dialer sends
``HELLO`` or an RPC request first. The listener responds, or sends ``REFUSED`` and closes the connection.

Peers do not use gRPC: in Python, each gRPC message costs 50 µs and two wake-ups at each end, and a Raft round needs
four messages (``benchmarks/README.md``, "Between nodes").
"""

import asyncio
import logging
import socket
from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar, cast

from durable_streams_cluster.common.limits import KIB, PeerLimits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.net.listener import bound_unsent
from durable_streams_cluster.net.tls import Certificates

log = logging.getLogger(__name__)

HELLO, REFUSED, PAYLOAD, PING, PONG = range(1, 6)
"""Frame kinds: handshake, rejection (the body is the reason), data, and the two keepalive frames."""
INTRODUCE, CHANGE, REPORT, ANSWER = range(16, 20)
"""Frame kinds of one-shot RPCs: three requests and the response. The bodies are messages of peer.proto."""

GREETING_BYTES = 8 * KIB
"""Maximum frame body size until the handshake has succeeded."""
JOINED_BYTES = 128 * KIB
"""Buffers up to this total size are joined before writing, which is cheaper than a vectored write."""
MUCH_BYTES = 64 * KIB
"""After a read of this size, yield to the event loop. Otherwise uvloop reads up to 8 MB at once (measured: 15 ms)."""
LATE_S = 0.1
"""A keepalive timer that fires this late indicates a stall in this process, not a dead peer."""
_HEAD = 4
_PAYLOAD = bytes([PAYLOAD])

ConnectionT = TypeVar("ConnectionT", bound="Connection")


def frame(kind: int, body: bytes = b"") -> bytes:
    """Encode one frame."""
    return b"%b%c%b" % ((len(body) + 1).to_bytes(_HEAD, "big"), kind, body)


_PING, _PONG = frame(PING), frame(PONG)


def payloads(bodies: Sequence[bytes]) -> list[bytes]:
    """Return the buffers that encode ``bodies`` as payload frames, without copying the bodies."""
    pieces: list[bytes] = []
    for body in bodies:
        pieces += [(len(body) + 1).to_bytes(_HEAD, "big") + _PAYLOAD, body]
    return pieces


def said(pairs: Iterable[tuple[str, str]]) -> bytes:
    """Encode handshake fields as the body of a ``HELLO`` frame."""
    return "\n".join(f"{key} {value}" for key, value in pairs).encode()


def heard(body: bytes) -> list[tuple[str, str]]:
    """Decode the body of a ``HELLO`` frame. Lines without a value are ignored."""
    lines = (line.partition(" ") for line in body.decode("ascii", "replace").split("\n"))
    return [(key, value) for key, space, value in lines if space]


class Frames:
    """Incremental decoder that splits a byte stream into frames."""

    __slots__ = ("_buffered_bytes", "_needed_bytes", "_parts", "max_bytes")

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        """Maximum size of a frame body."""
        self._parts: list[bytes] = []
        """The buffered bytes of an incomplete frame."""
        self._buffered_bytes = 0
        self._needed_bytes = 0

    def feed(self, data: bytes) -> list[tuple[int, bytes]]:
        """Consume ``data`` and return the kind and body of every frame that is now complete.

        Raises:
            ValueError: A frame's length is zero or exceeds the limit.
        """
        if self._parts:
            self._parts.append(data)
            self._buffered_bytes += len(data)
            if self._buffered_bytes < self._needed_bytes:
                return []
            data = b"".join(self._parts)
            self._parts.clear()
        found = []
        at, end, needs = 0, len(data), _HEAD
        while end - at >= _HEAD:
            size = int.from_bytes(data[at : at + _HEAD], "big")
            if not 1 <= size <= self.max_bytes + 1:
                raise ValueError(f"invalid frame length {size}")
            needs = _HEAD + size
            if end - at < needs:
                break
            found.append((data[at + _HEAD], data[at + _HEAD + 1 : at + needs]))
            at += needs
            needs = _HEAD
        if at < end:
            self._parts.append(data[at:])
            self._buffered_bytes, self._needed_bytes = end - at, needs
        return found


class Connection(asyncio.Protocol):
    """Base class for both ends of a peer connection. Subclasses handle the frames."""

    def __init__(self, limits: PeerLimits) -> None:
        self.limits = limits
        self.frames = Frames(GREETING_BYTES)
        self.transport: asyncio.Transport
        self.full = False
        """Whether the socket's send buffer is full. Callers should stop writing until it drains (backpressure)."""
        self.ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """Resolves to the reason when the connection closes."""
        self.closed_by_peer = False
        """Whether the peer closed or reset the connection, as it does when it shuts down."""
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._heard_s = self._asked_s = 0.0

    # ------------------------------------------------------------------------------------------------- subclass hooks

    def take(self, kind: int, body: bytes) -> None:
        """Handle a received frame other than ``PING`` and ``PONG``."""
        raise NotImplementedError

    def has_room(self) -> None:
        """Handle the end of backpressure: the send buffer has drained."""

    # ----------------------------------------------------------------------------------------------------- operations

    def write(self, pieces: list[bytes]) -> None:
        """Write without blocking, regardless of backpressure. Do nothing if the connection is closing."""
        if self.transport.is_closing():
            return  # uvloop would raise, and the caller may not have seen ``ended`` resolve yet.
        if len(pieces) == 1 or sum(map(len, pieces)) <= JOINED_BYTES:
            self.transport.write(b"".join(pieces))
        else:
            self.transport.writelines(pieces)

    def refuse(self, why: str) -> None:
        """Send the reason for a rejection, then close the connection."""
        self.write([frame(REFUSED, why.encode())])
        self.end(why, now=False)

    def end(self, why: str, *, now: bool = True) -> None:
        """Close the connection. If ``now`` is false, flush the buffered data first."""
        if not self.ended.done():
            self.ended.set_result(why)
        if now:
            self.transport.abort()
        else:
            self.transport.close()

    # ----------------------------------------------------------------------------------------------- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Limit write buffering and start the keepalive timer."""
        self.transport = cast("asyncio.Transport", transport)  # uvloop's transport is not a subclass.
        # Keep buffers small, so that a heartbeat waits only for ``urgent_bytes`` in the kernel and the data in flight.
        self.transport.set_write_buffer_limits(high=1, low=0)  # Not 0: see ``http_server.connection``.
        bound_unsent(transport.get_extra_info("socket"), self.limits.urgent_bytes)
        self._heard_s = self._loop.time()
        self._look_in(self.limits.keepalive_s)

    def data_received(self, data: bytes) -> None:
        """Decode frames, answer pings, and dispatch all other frames."""
        self._heard_s = self._loop.time()
        if len(data) >= MUCH_BYTES:
            self.transport.pause_reading()
            self._loop.call_soon(self._read_on)
        try:
            for kind, body in self.frames.feed(data):
                if kind == PING:
                    self.write([_PONG])
                elif kind != PONG:
                    self.take(kind, body)
                if self.ended.done():
                    return
        except ValueError as error:
            self.end(f"protocol error: {error}")
        except Exception as error:  # A bug in this module or in a handler. The peer may reconnect.
            log.exception("unexpected error on peer connection")
            self.end(f"{type(error).__name__}: {error}")

    def _read_on(self) -> None:
        if not self.transport.is_closing():
            self.transport.resume_reading()

    def pause_writing(self) -> None:
        """Start applying backpressure."""
        self.full = True

    def resume_writing(self) -> None:
        """Stop applying backpressure."""
        self.full = False
        self.has_room()

    def connection_lost(self, exc: Exception | None) -> None:
        """Stop the keepalive timer and record why the connection closed."""
        if self._timer is not None:
            self._timer.cancel()
        if not self.ended.done():
            self.closed_by_peer = exc is None or isinstance(exc, ConnectionError)
            self.ended.set_result(str(exc or "connection closed by peer"))

    # ------------------------------------------------------------------------------------------------------ keepalive

    def _look_in(self, seconds: float) -> None:
        self._timer = self._loop.call_later(seconds, self._look, self._loop.time() + seconds)

    def _look(self, due_s: float) -> None:
        """Ping the peer if the connection is idle, and close the connection if the ping goes unanswered."""
        now, limits = self._loop.time(), self.limits
        if now - self._heard_s < limits.keepalive_s:
            self._look_in(self._heard_s + limits.keepalive_s - now)
        elif self._asked_s <= self._heard_s or now - due_s > LATE_S:
            # If the timer fired late, the loop may not have read the reply yet, so ping again.
            self._asked_s = now
            self.write([_PING])
            self._look_in(limits.keepalive_timeout_s)
        else:
            self.end(f"keepalive timeout: nothing received for {now - self._heard_s:.1f} s")


async def dial(
    address: Address, timeout_s: float, made: Callable[[], ConnectionT], certificates: Certificates | None
) -> ConnectionT:
    """Open a connection, with mutual TLS if ``certificates`` is given. Raises the same errors as ``connect``."""
    loop = asyncio.get_running_loop()
    dialed = await connect(address, timeout_s)
    if certificates is None:
        _, end = await loop.create_connection(made, sock=dialed)
        return end
    _, end = await loop.create_connection(
        made, sock=dialed, ssl=certificates.outgoing, server_hostname="", ssl_handshake_timeout=timeout_s
    )
    return end


async def connect(address: Address, timeout_s: float) -> socket.socket:
    """Return a socket that is connected to ``address``.

    Raises:
        OSError: The lookup or the connection failed, or the connection timed out.
        UnicodeError: The host name is invalid.
    """
    loop = asyncio.get_running_loop()
    failure = OSError("host name resolves to no address")
    # The lookup has no timeout: it cannot be cancelled, and abandoned lookups would exhaust the resolver's threads.
    for family, kind, protocol, _, at in await loop.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM):
        dialing = socket.socket(family, kind, protocol)
        dialing.setblocking(False)
        try:
            async with asyncio.timeout(timeout_s):
                await loop.sock_connect(dialing, at)
        except OSError as error:
            dialing.close()
            failure = error
        except BaseException:
            dialing.close()
            raise
        else:
            return dialing
    raise failure
