"""An outbound connection to one peer: dial, perform the handshake, send queued payloads, and reconnect."""

import asyncio
import logging
import ssl
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

from durable_streams_cluster.common.clock import Clock, SystemClock
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.net.tls import Certificates
from durable_streams_cluster.transport.connection import HELLO, REFUSED, Connection, dial, frame, heard, payloads, said
from durable_streams_cluster.transport.handshake import (
    LANE,
    NOT_JOINED,
    Accept,
    Identity,
    Reason,
    Refused,
    introduce,
    judge_listener,
    reason_in,
)
from durable_streams_cluster.transport.send_queue import Kind, Lane, Outbox

log = logging.getLogger(__name__)

MAX_SAID = 16
"""Maximum number of distinct errors that a dialer logs until it has had a stable connection."""
REFUSED_BY = "rejected: "
"""Prefix of a close reason that quotes the peer's rejection."""
OUTAGE_GRACE_S = 15.0
"""Time that a peer may be down before the dialer logs a warning.

The nodes of a healthy cluster do not start or stop at the same instant. This exceeds the default drain timeout.
"""


@dataclass(frozen=True, slots=True)
class Backoff:
    """The clock, jitter source and sleep function for reconnect backoff. Tests replace them."""

    clock: Clock = field(default_factory=SystemClock)
    """Measures how long a connection or an outage has lasted."""
    rng: Random = field(default_factory=Random)
    pause: Callable[[float], Awaitable[None]] = asyncio.sleep
    """Sleeps for the given number of seconds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Dialing:
    """The settings and callbacks that all dialers of a node share."""

    identity: Identity
    accept: Accept
    limits: PeerLimits
    backoff: Backoff
    lost: Callable[[NodeId], None]
    connected: Callable[[NodeId], None]
    told_old: Callable[[NodeId, str], None]
    """Called when a peer rejects this node because its data directory is stale (rolled back)."""
    told_removed: Callable[[NodeId], None]
    """Called when a peer rejects this node because it was removed from the cluster."""
    certificates: Certificates | None
    """None disables mutual TLS."""


class Dialer:
    """Owner of the outbound connection for one peer and lane. One task keeps the connection open."""

    def __init__(self, peer: NodeId, lane: Lane, address: Address, shared: Dialing) -> None:
        self.peer = peer
        self.lane = lane
        self.sent_bytes = 0
        """Payload bytes written to the socket."""
        self.sent_payloads = 0
        self.last_error = ""
        """The reason why the last attempt or connection ended. Empty while connected."""
        self._address = address
        self._shared = shared
        self._outbox = Outbox(lane, shared.limits)
        self._stream: _OutboundConnection | None = None
        """The connection, once the handshake has succeeded."""
        self._due = False
        """Whether a flush is scheduled for the next loop iteration."""
        self._tasks: list[asyncio.Task[None]] = []
        """The current dial task, preceded by older ones that it must cancel and wait for."""
        self._said: set[tuple[int, str]] = set()
        """The log level and category of each error that has been logged."""
        self._since_ms = 0
        self._refused = False
        self._unreached = False
        """Whether the last attempt failed to open a connection."""
        self._is_expected_error = False
        """Whether the last error also occurs when a healthy peer starts or stops."""
        self._outage_since_ms: int | None = None
        """Monotonic time of the first error since the last stable connection."""
        self._attempts = 0

    @property
    def connected(self) -> bool:
        """Whether the handshake has succeeded and the connection is still open."""
        return self._stream is not None

    @property
    def queued_bytes(self) -> int:
        """Total size of the queued payloads."""
        return self._outbox.queued_bytes

    @property
    def dropped(self) -> int:
        """Number of payloads that were dropped instead of sent."""
        return self._outbox.dropped

    def start(self) -> None:
        """Start dialing, replacing any earlier dial task."""
        before = [task for task in self._tasks if not task.done()]
        task = asyncio.get_running_loop().create_task(self._run(before), name=f"{self.lane.value} {self.peer}")
        self._tasks = [*before, task]

    def redial(self, address: Address) -> None:
        """Close the current connection, if any, and dial ``address`` immediately."""
        self._address = address
        self._attempts = 0
        self._said.clear()
        self._outage_since_ms = None
        if self._tasks:
            self.start()

    def hurry(self) -> None:
        """Skip the remaining backoff if the last attempt could not connect. Call this when the peer dials in.

        A restarted node may become the leader at once, and cannot commit until its followers can reply. A peer that
        accepts connections and then closes them is not redialed early, because two such nodes would trigger each other
        in a busy loop.
        """
        if self._unreached and self._tasks:
            self._unreached = False
            self.start()

    async def stop(self) -> None:
        """Stop dialing and close the connection."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            await _end(task)

    def send(self, payload: bytes, kind: Kind) -> bool:
        """Queue a payload and return whether it was accepted. See ``Peers.send``."""
        outbox = self._outbox
        if self._stream is None:
            outbox.check(payload, kind)
            outbox.dropped += 1
            return False
        was_full = outbox.full
        taken = outbox.put(payload, kind)
        if outbox.full and not was_full:
            self._shared.lost(self.peer)
        if not self._due:
            self._flush()
        return taken

    async def _run(self, before: list[asyncio.Task[None]]) -> None:
        for task in before:
            await _end(task)
        limits, backoff = self._shared.limits, self._shared.backoff
        while True:
            try:
                self.last_error = await self._session()
            except Exception as error:
                # A bug in this module or in a handler. Keep the task alive, or the peer would never be dialed again.
                log.exception("unexpected error while dialing peer", extra={"fields": self._log_fields()})
                self._is_expected_error = False
                self.last_error = f"{type(error).__name__}: {error}"
            self._say(self.last_error)
            longest = limits.refused_backoff_s if self._refused else limits.last_backoff_s
            delay = min(limits.first_backoff_s * 2 ** min(self._attempts, 16), longest)
            self._attempts += 1
            # Half of the delay is jitter, so that nodes do not reconnect in lockstep.
            await backoff.pause(delay * (1 + backoff.rng.random()) / 2)

    async def _session(self) -> str:
        """Connect, perform the handshake, and wait until the connection closes. Return the reason."""
        self._refused = self._is_expected_error = False
        shared, timeout_s = self._shared, self._shared.limits.handshake_timeout_s
        try:
            made = partial(_OutboundConnection, shared.limits, self._flush)
            stream = await dial(self._address, timeout_s, made, shared.certificates)
        except (OSError, UnicodeError) as error:
            self._unreached = True
            self._is_expected_error = not isinstance(error, ssl.SSLError | UnicodeError)
            return f"unreachable: {str(error) or 'connect timed out'}"
        self._unreached = False
        try:
            stream.write([frame(HELLO, said((*introduce(shared.identity, self.peer), (LANE, self.lane.value))))])
            either: set[asyncio.Future[Any]] = {stream.greeted, stream.ended}
            await asyncio.wait(either, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            if stream.greeted.done():
                judge_listener(shared.identity, self.peer, shared.accept, stream.greeted.result())
                self._up(stream)
            elif not stream.ended.done():
                return f"handshake timed out after {timeout_s:g} s"
            why = await stream.ended
            self._is_expected_error = stream.closed_by_peer or why.endswith(NOT_JOINED)
            return self._told(why)
        except Refused as refusal:
            self._refused = True
            return str(refusal)
        finally:
            self._down()
            stream.end("")

    def _told(self, why: str) -> str:
        """Act on the peer's rejection, if that is why the connection closed. Return the close reason unchanged."""
        self._refused = why.startswith(REFUSED_BY)
        reason, words = reason_in(why.removeprefix(REFUSED_BY)) if self._refused else (None, "")
        if reason is Reason.IMAGE:
            self._shared.told_old(self.peer, words)
        elif reason is Reason.REMOVED:
            self._shared.told_removed(self.peer)
        return why

    def _flush(self) -> None:
        """Write one batch from the send queue. Under backpressure, write nothing and let the queue fill up.

        The remaining payloads, and any that are queued during this loop iteration, wait for the next iteration. This
        batches them and lets other callbacks run.
        """
        self._due = False
        if self._stream is None or self._stream.full or not (batch := self._outbox.take()):
            return
        self._stream.write(payloads(batch))
        self.sent_payloads += len(batch)
        self.sent_bytes += sum(map(len, batch))
        self._due = True
        asyncio.get_running_loop().call_soon(self._flush)

    def _up(self, stream: "_OutboundConnection") -> None:
        self._stream = stream
        self.last_error = ""
        self._since_ms = self._shared.backoff.clock.steady_ms()
        log.info("connected to peer", extra={"fields": self._log_fields()})
        self._shared.connected(self.peer)

    def _down(self) -> None:
        if self._stream is None:
            return
        self._stream = None
        self._outbox.clear()
        if self._shared.backoff.clock.steady_ms() - self._since_ms >= 1000 * self._shared.limits.last_backoff_s:
            # Reset only after a stable connection. A peer that closes every connection at once must not reset the
            # backoff or flood the log.
            self._attempts = 0
            self._said.clear()
            self._outage_since_ms = None
        self._shared.lost(self.peer)

    def _say(self, why: str) -> None:
        """Log a connection error once, not on every attempt.

        An error that a starting or stopping peer causes is logged at INFO level, and again as a warning if the outage
        lasts for ``OUTAGE_GRACE_S``. All other errors are warnings immediately.
        """
        now_ms = self._shared.backoff.clock.steady_ms()
        if self._outage_since_ms is None:
            self._outage_since_ms = now_ms
        if self._is_expected_error and now_ms - self._outage_since_ms < 1000 * OUTAGE_GRACE_S:
            level, message = logging.INFO, "peer is not available; retrying"
        else:
            level, message = logging.WARNING, "peer connection failed; retrying"
        # The operating system's wording varies for the same problem, so compare only the text before the colon.
        key = level, why if self._refused else why.partition(":")[0]
        if key not in self._said and len(self._said) < MAX_SAID:
            self._said.add(key)
            log.log(level, message, extra={"fields": {**self._log_fields(), "error": why}})

    def _log_fields(self) -> dict[str, str]:
        return {"peer": self.peer, "lane": self.lane.value, "address": str(self._address)}


class _OutboundConnection(Connection):
    """The dialer's end of a peer connection."""

    def __init__(self, limits: PeerLimits, has_room: Callable[[], None]) -> None:
        super().__init__(limits)
        self.greeted: asyncio.Future[list[tuple[str, str]]] = asyncio.get_running_loop().create_future()
        """Resolves to the peer's handshake fields when the peer accepts the connection."""
        self._has_room = has_room

    def take(self, kind: int, body: bytes) -> None:
        """Handle the peer's response to the handshake."""
        if kind == REFUSED:
            self.end(f"{REFUSED_BY}{body.decode('ascii', 'replace')}")
        elif kind == HELLO and not self.greeted.done():
            self.greeted.set_result(heard(body))

    def has_room(self) -> None:
        """Flush the dialer's send queue."""
        self._has_room()


async def _end(task: asyncio.Future[Any]) -> None:
    """Cancel a task, wait for it, and discard its exception."""
    task.cancel()
    await asyncio.wait({task})
    if not task.cancelled():
        task.exception()
