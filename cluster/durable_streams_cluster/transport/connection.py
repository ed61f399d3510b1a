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
"""Who speaks (``handshake``); why there is nothing to be said, in words; something for the caller; signs of life."""
INTRODUCE, CHANGE, REPORT, ANSWER = range(16, 20)
"""Questions, and the answer: messages of peer.proto."""

GREETING_BYTES = 8 * KIB
"""What comes before one is known to be a peer."""
JOINED_BYTES = 128 * KIB
"""Pieces up to so many bytes leave as one: that is cheaper than to hand them over apart."""
MUCH_BYTES = 64 * KIB
"""Read at once, others have their turn before more is: uvloop would go on up to 8 MB (measured: 15 ms)."""
LATE_S = 0.1
"""A timer that is so late tells of this process, not of the other one."""
_HEAD = 4
_PAYLOAD = bytes([PAYLOAD])

End = TypeVar("End", bound="Connection")


def frame(kind: int, body: bytes = b"") -> bytes:
    """One frame."""
    return b"%b%c%b" % ((len(body) + 1).to_bytes(_HEAD, "big"), kind, body)


_PING, _PONG = frame(PING), frame(PONG)


def payloads(bodies: Sequence[bytes]) -> list[bytes]:
    """Frames for these, in pieces that are to leave one after the other: what is large is not copied."""
    pieces: list[bytes] = []
    for body in bodies:
        pieces += [(len(body) + 1).to_bytes(_HEAD, "big") + _PAYLOAD, body]
    return pieces


def said(pairs: Iterable[tuple[str, str]]) -> bytes:
    """The body of a greeting."""
    return "\n".join(f"{key} {value}" for key, value in pairs).encode()


def heard(body: bytes) -> list[tuple[str, str]]:
    """What a greeting says; lines that say nothing are left out."""
    lines = (line.partition(" ") for line in body.decode("ascii", "replace").split("\n"))
    return [(key, value) for key, space, value in lines if space]


class Frames:
    """Finds the frames in what is read."""

    __slots__ = ("_needs", "_parts", "_size", "max_bytes")

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        """Of one body."""
        self._parts: list[bytes] = []
        """The beginning of a frame."""
        self._size = 0
        self._needs = 0

    def feed(self, data: bytes) -> list[tuple[int, bytes]]:
        """The frames that are whole now: kind and body. Raises ValueError: one is larger than it may be, or none."""
        if self._parts:
            self._parts.append(data)
            self._size += len(data)
            if self._size < self._needs:
                return []
            data = b"".join(self._parts)
            self._parts.clear()
        found = []
        at, end, needs = 0, len(data), _HEAD
        while end - at >= _HEAD:
            size = int.from_bytes(data[at : at + _HEAD], "big")
            if not 1 <= size <= self.max_bytes + 1:
                raise ValueError(f"a frame of {size} bytes")
            needs = _HEAD + size
            if end - at < needs:
                break
            found.append((data[at + _HEAD], data[at + _HEAD + 1 : at + needs]))
            at += needs
            needs = _HEAD
        if at < end:
            self._parts.append(data[at:])
            self._size, self._needs = end - at, needs
        return found


class Connection(asyncio.Protocol):
    """Either end; what it does with frames is for who derives it."""

    def __init__(self, limits: PeerLimits) -> None:
        self.limits = limits
        self.frames = Frames(GREETING_BYTES)
        self.transport: asyncio.Transport
        self.full = False
        """The other end has not taken what was written: nothing more should be."""
        self.ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """Why there is no connection any more."""
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._heard_s = self._asked_s = 0.0

    # ------------------------------------------------------------------------------------------ for who derives it

    def take(self, kind: int, body: bytes) -> None:
        """A frame came."""
        raise NotImplementedError

    def has_room(self) -> None:
        """The other end took what was written."""

    # ----------------------------------------------------------------------------------------------- what can be done

    def write(self, pieces: list[bytes]) -> None:
        """Write, and do not wait; see ``full``. Nothing happens once the connection has ended."""
        if self.transport.is_closing():
            return  # uvloop would raise, in the moment before ``ended`` is known to whoever waits for it.
        if len(pieces) == 1 or sum(map(len, pieces)) <= JOINED_BYTES:
            self.transport.write(b"".join(pieces))
        else:
            self.transport.writelines(pieces)

    def refuse(self, why: str) -> None:
        """Say why, and hang up."""
        self.write([frame(REFUSED, why.encode())])
        self.end(why, now=False)

    def end(self, why: str, *, now: bool = True) -> None:
        """Hang up; not ``now``: once what was written has left."""
        if not self.ended.done():
            self.ended.set_result(why)
        if now:
            self.transport.abort()
        else:
            self.transport.close()

    # -------------------------------------------------------------------------------------------------- asyncio calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """See ``asyncio.Protocol``."""
        self.transport = cast("asyncio.Transport", transport)  # uvloop's is none by name
        # What a heartbeat may stand behind: so much in the kernel, and what is under way.
        self.transport.set_write_buffer_limits(high=1, low=0)  # Not 0: see ``http_server.connection``.
        bound_unsent(transport.get_extra_info("socket"), self.limits.urgent_bytes)
        self._heard_s = self._loop.time()
        self._look_in(self.limits.keepalive_s)

    def data_received(self, data: bytes) -> None:
        """See ``asyncio.Protocol``."""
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
            self.end(f"what came is not of a node: {error}")
        except Exception as error:  # A mistake of ours or of a handler's; the other end may dial again.
            log.exception("a connection between nodes failed")
            self.end(f"{type(error).__name__}: {error}")

    def _read_on(self) -> None:
        if not self.transport.is_closing():
            self.transport.resume_reading()

    def pause_writing(self) -> None:
        """See ``asyncio.Protocol``."""
        self.full = True

    def resume_writing(self) -> None:
        """See ``asyncio.Protocol``."""
        self.full = False
        self.has_room()

    def connection_lost(self, exc: Exception | None) -> None:
        """See ``asyncio.Protocol``."""
        if self._timer is not None:
            self._timer.cancel()
        if not self.ended.done():
            self.ended.set_result(str(exc or "the other end hung up"))

    # ----------------------------------------------------------------------------------------------------- is it alive

    def _look_in(self, seconds: float) -> None:
        self._timer = self._loop.call_later(seconds, self._look, self._loop.time() + seconds)

    def _look(self, due_s: float) -> None:
        """Ask for a sign of life after a silence, and hang up when none comes."""
        now, limits = self._loop.time(), self.limits
        if now - self._heard_s < limits.keepalive_s:
            self._look_in(self._heard_s + limits.keepalive_s - now)
        elif self._asked_s <= self._heard_s or now - due_s > LATE_S:
            # Late, this loop may not have seen yet what came meanwhile.
            self._asked_s = now
            self.write([_PING])
            self._look_in(limits.keepalive_timeout_s)
        else:
            self.end(f"no sign of life for {now - self._heard_s:.1f} s")


async def dial(address: Address, timeout_s: float, made: Callable[[], End], certificates: Certificates | None) -> End:
    """Connect, and have the other end show its certificate if there are any. Raises as ``connect``."""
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
    """A socket that is connected there. Raises OSError, also when it takes longer; UnicodeError of a strange name."""
    loop = asyncio.get_running_loop()
    failure = OSError("the name stands for no address")
    # Without a limit: a lookup cannot be called off, and many of them would fill the threads that make them.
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
