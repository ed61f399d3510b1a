"""An outbound connection to one peer: dial, perform the handshake, send queued payloads, and reconnect."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

from durable_streams_cluster.common.clock import Clock, SystemClock
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_cluster.transport.connection import (
    HELLO,
    PROGRESS,
    REJECTED_PREFIX,
    OutboundConnection,
    dial,
    encode_frame,
    encode_payload_frames,
)
from durable_streams_cluster.transport.failures import ConnectionFailure, Outage, TlsHandshakeError, describe_dial_error
from durable_streams_cluster.transport.handshake import (
    NOT_JOINED,
    HandshakeError,
    Hello,
    PeerIdentity,
    PeerValidator,
    RejectionReason,
    encode_hello,
    parse_rejection,
    validate_outbound_handshake,
)
from durable_streams_cluster.transport.send_queue import Lane, SendQueue
from durable_streams_cluster.transport.transfers import TransferTracker
from durable_streams_common.parsing import as_ip

log = logging.getLogger(__name__)

MAX_LOGGED_ERRORS = 16
"""Maximum number of distinct errors that a dialer logs until it has had a stable connection."""
OUTAGE_GRACE_S = 15.0
"""Time that a peer may be down before the dialer logs a warning.

The nodes of a healthy cluster do not start or stop at the same instant. This exceeds the default drain timeout.
"""
DUPLICATE_GRACE_S = 10.0
"""Time for which a peer must reject this node as a duplicate before that is reported.

After a power loss, the peer keeps the connection of the previous process until its keepalive times out.
"""


@dataclass(frozen=True, slots=True)
class Backoff:
    """The clock, jitter source and sleep function for reconnect backoff. Tests replace them."""

    clock: Clock = field(default_factory=SystemClock)
    """Measures how long a connection or an outage has lasted."""
    rng: Random = field(default_factory=Random)
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
    """Sleeps for the given number of seconds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DialerContext:
    """The settings and callbacks that all dialers of a node share."""

    identity: PeerIdentity
    accept: PeerValidator
    limits: PeerLimits
    backoff: Backoff
    supervisor: Supervisor
    transfers: TransferTracker
    on_lost: Callable[[NodeId], None]
    on_connected: Callable[[NodeId], None]
    on_stale_data_dir: Callable[[NodeId, str], None]
    """Called when a peer rejects this node because its data directory is stale (rolled back)."""
    on_removed: Callable[[NodeId], None]
    """Called when a peer rejects this node because it was removed from the cluster."""
    on_duplicate: Callable[[NodeId, str], None]
    """Called when a peer keeps rejecting this node because another process of the same member is connected."""
    source_ip: Callable[[NodeId], str | None]
    """Returns the IP address from which a peer is connected to this node, or None if it is not connected."""
    certificates: TlsReloader | None
    """None disables mutual TLS."""


class Dialer:
    """Owner of the outbound connection for one peer and lane. One task keeps the connection open."""

    def __init__(self, peer: NodeId, lane: Lane, address: Address, context: DialerContext) -> None:
        self.peer = peer
        self.lane = lane
        self.sent_bytes = 0
        """Payload bytes written to the socket."""
        self.sent_payloads = 0
        self.last_error = ""
        """The reason why the last attempt or connection ended. Empty while connected."""
        self._address = address
        self._context = context
        self._queue = SendQueue(lane, context.limits)
        self._connection: _LaneConnection | None = None
        """The connection, once the handshake has succeeded."""
        self._is_flush_scheduled = False
        """Whether a flush is scheduled for the next loop iteration."""
        self._tasks: list[asyncio.Task[None]] = []
        """The current dial task, preceded by older ones that it must cancel and wait for."""
        self._logged_errors: set[tuple[int, str]] = set()
        """The log level and text of each error that has been logged."""
        self._connected_at_ms = 0
        self._disconnected_at_ms = context.backoff.clock.monotonic_ms()
        self._was_rejected = False
        self._was_unreachable = False
        """Whether the last attempt failed to open a connection."""
        self._is_expected_error = False
        """Whether the last error also occurs when a healthy peer starts or stops."""
        self._outage_since_ms: int | None = None
        """Monotonic time of the first error since the last stable connection."""
        self._duplicate_since_ms: int | None = None
        """Monotonic time of the first rejection as a duplicate since the last completed handshake."""
        self._attempts = 0

    @property
    def is_connected(self) -> bool:
        """Whether the handshake has succeeded and the connection is still open."""
        return self._connection is not None

    @property
    def queued_bytes(self) -> int:
        """Total size of the queued payloads."""
        return self._queue.queued_bytes

    @property
    def dropped(self) -> int:
        """Number of payloads that were dropped instead of sent."""
        return self._queue.dropped

    def outage(self) -> Outage:
        """Return why and for how long there has been no connection. Call this only while disconnected."""
        failure = ConnectionFailure(self.peer, str(self._address), self.last_error or "still connecting")
        return Outage(failure, self._context.backoff.clock.monotonic_ms() - self._disconnected_at_ms)

    def start(self) -> None:
        """Start dialing, replacing any earlier dial task."""
        previous_tasks = [task for task in self._tasks if not task.done()]
        task = asyncio.get_running_loop().create_task(self._run(previous_tasks), name=f"{self.lane.value} {self.peer}")
        self._tasks = [*previous_tasks, task]

    def redial(self, address: Address) -> None:
        """Close the current connection, if any, and dial ``address`` immediately."""
        self._address = address
        self.last_error = ""
        self._attempts = 0
        self._logged_errors.clear()
        self._outage_since_ms = None
        if self._tasks:
            self.start()

    def skip_backoff(self) -> None:
        """Skip the remaining backoff if the last attempt could not connect. Call this when the peer dials in.

        A restarted node may become the leader at once, and cannot commit until its followers can reply. A peer that
        accepts connections and then closes them is not redialed early, because two such nodes would trigger each other
        in a busy loop.
        """
        if self._was_unreachable and self._tasks:
            self._was_unreachable = False
            self.start()

    async def stop(self) -> None:
        """Stop dialing and close the connection."""
        tasks = self._tasks
        self._tasks = []
        for task in tasks:
            await _cancel_and_wait(task)

    def send(self, payload: bytes) -> bool:
        """Queue a payload and return whether it was accepted. See ``TcpTransport.send``."""
        queue = self._queue
        if self._connection is None:
            queue.check_size(payload)
            queue.dropped += 1
            return False
        was_full = queue.full
        accepted = queue.put(payload)
        if queue.full and not was_full:
            self._context.on_lost(self.peer)
        if not self._is_flush_scheduled:
            self._flush()
        return accepted

    async def _run(self, previous_tasks: list[asyncio.Task[None]]) -> None:
        for task in previous_tasks:
            await _cancel_and_wait(task)
        limits = self._context.limits
        backoff = self._context.backoff
        while True:
            try:
                self.last_error = await self._run_connection()
            except Exception as error:
                # A bug in this module or in a handler. Keep the task alive, or the peer would never be dialed again.
                self._context.supervisor.report("peer-dialer", error, **self._log_fields())
                self._is_expected_error = False
                self.last_error = f"{type(error).__name__}: {error}"
            self._log_error(self.last_error)
            max_delay_s = limits.rejected_backoff_s if self._was_rejected else limits.max_backoff_s
            delay_s = min(limits.min_backoff_s * 2 ** min(self._attempts, 16), max_delay_s)
            self._attempts += 1
            # Half of the delay is jitter, so that nodes do not reconnect in lockstep.
            await backoff.sleep(delay_s * (1 + backoff.rng.random()) / 2)

    async def _run_connection(self) -> str:
        """Connect, perform the handshake, and wait until the connection closes. Return the reason."""
        self._was_rejected = self._is_expected_error = False
        context = self._context
        timeout_s = self._context.limits.handshake_timeout_s
        try:
            connection = await self._dial()
        except TlsHandshakeError as error:
            self._was_unreachable = True
            self._is_expected_error = error.was_interrupted
            return str(error)
        except (OSError, UnicodeError) as error:
            self._was_unreachable = True
            self._is_expected_error = not isinstance(error, UnicodeError)
            return f"unreachable: {describe_dial_error(error)}"
        self._was_unreachable = False
        try:
            hello = Hello(context.identity, self.peer, self.lane)
            if not await connection.exchange(encode_frame(HELLO, encode_hello(hello)), timeout_s):
                return f"handshake timed out after {timeout_s:g} s"
            if connection.response.done():
                validate_outbound_handshake(context.identity, self.peer, context.accept, connection.response.result())
                self._mark_connected(connection)
            await connection.closed
            close_reason = connection.explain_close()
            self._is_expected_error = connection.closed_by_peer or close_reason.endswith(NOT_JOINED)
            return self._handle_rejection(close_reason)
        except HandshakeError as rejection:
            self._was_rejected = True
            return str(rejection)
        finally:
            self._mark_disconnected()
            connection.close("")

    async def _dial(self) -> _LaneConnection:
        """Connect to the peer's address. If that is an unreachable host name, try the peer's source IP address.

        A restarted pod has a new IP address, but DNS caches return the old one for some time. The pod connects to this
        node at once, which reveals the new address. The name comes first, because NAT makes the source address useless.
        Either way, the handshake verifies the peer's identity. If both fail, the error is that of the name.
        """
        context = self._context
        timeout_s = self._context.limits.handshake_timeout_s
        protocol_factory = partial(_LaneConnection, self.peer, context, self._flush)
        try:
            return await dial(self._address, timeout_s, protocol_factory, context.certificates)
        except OSError:
            source_ip = context.source_ip(self.peer)
            if source_ip is not None and not as_ip(self._address.host):
                with contextlib.suppress(OSError):
                    fallback = Address(source_ip, self._address.port)
                    return await dial(fallback, timeout_s, protocol_factory, context.certificates)
            raise

    def _handle_rejection(self, close_reason: str) -> str:
        """Act on the peer's rejection, if that is why the connection closed. Return the close reason unchanged."""
        self._was_rejected = close_reason.startswith(REJECTED_PREFIX)
        reason, detail = (
            parse_rejection(close_reason.removeprefix(REJECTED_PREFIX)) if self._was_rejected else (None, "")
        )
        if reason is RejectionReason.STALE_DATA_DIR:
            self._context.on_stale_data_dir(self.peer, detail)
        elif reason is RejectionReason.REMOVED:
            self._context.on_removed(self.peer)
        elif reason is RejectionReason.DUPLICATE:
            now_ms = self._context.backoff.clock.monotonic_ms()
            if self._duplicate_since_ms is None:
                self._duplicate_since_ms = now_ms
            if now_ms - self._duplicate_since_ms >= 1000 * DUPLICATE_GRACE_S:
                self._context.on_duplicate(self.peer, detail)
        return close_reason

    def _flush(self) -> None:
        """Write one batch from the send queue. Under backpressure, write nothing and let the queue fill up.

        The remaining payloads wait for the next loop iteration, which lets other callbacks run.
        """
        self._is_flush_scheduled = False
        if self._connection is None or self._connection.is_write_paused or not (batch := self._queue.pop_batch()):
            return
        self._connection.write(encode_payload_frames(batch))
        self.sent_payloads += len(batch)
        self.sent_bytes += sum(map(len, batch))
        if self._queue:
            self._is_flush_scheduled = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _mark_connected(self, connection: _LaneConnection) -> None:
        self._connection = connection
        self._duplicate_since_ms = None
        self.last_error = ""
        self._connected_at_ms = self._context.backoff.clock.monotonic_ms()
        log.info("connected to peer", extra={"fields": self._log_fields()})
        self._context.on_connected(self.peer)

    def _mark_disconnected(self) -> None:
        if self._connection is None:
            return
        self._connection = None
        self._queue.clear()
        self._disconnected_at_ms = self._context.backoff.clock.monotonic_ms()
        if self._disconnected_at_ms - self._connected_at_ms >= 1000 * self._context.limits.max_backoff_s:
            # Reset only after a stable connection. A peer that closes every connection at once must not reset the
            # backoff or flood the log.
            self._attempts = 0
            self._logged_errors.clear()
            self._outage_since_ms = None
        self._context.on_lost(self.peer)

    def _log_error(self, close_reason: str) -> None:
        """Log each distinct error once per outage, not on every attempt.

        An error that a starting or stopping peer causes is logged at INFO level, and again as a warning if the outage
        lasts for ``OUTAGE_GRACE_S``. All other errors are warnings immediately.
        """
        now_ms = self._context.backoff.clock.monotonic_ms()
        if self._outage_since_ms is None:
            self._outage_since_ms = now_ms
        if self._is_expected_error and now_ms - self._outage_since_ms < 1000 * OUTAGE_GRACE_S:
            level = logging.INFO
            message = "peer is not available; retrying"
        else:
            level = logging.WARNING
            message = "peer connection failed; retrying"
        key = level, close_reason
        if key not in self._logged_errors and len(self._logged_errors) < MAX_LOGGED_ERRORS:
            self._logged_errors.add(key)
            log.log(level, message, extra={"fields": {**self._log_fields(), "error": close_reason}})

    def _log_fields(self) -> dict[str, str]:
        return {"peer": self.peer, "lane": self.lane.value, "address": str(self._address)}


class _LaneConnection(OutboundConnection):
    """The dialer's end of a peer connection."""

    def __init__(self, peer: NodeId, context: DialerContext, on_writable: Callable[[], None]) -> None:
        super().__init__(context.limits, HELLO)
        self._peer = peer
        self._transfers = context.transfers
        self._on_writable = on_writable

    def on_frame(self, kind: int, body: bytes) -> None:
        """Handle the peer's response to the handshake, and its progress reports."""
        if kind == PROGRESS:
            self._transfers.record_progress(self._peer)
        else:
            super().on_frame(kind, body)

    def is_network_busy(self) -> bool:
        """Return whether a slow transfer to or from the peer is making progress."""
        return self._peer in self._transfers.active_peers()

    def on_writable(self) -> None:
        """Flush the dialer's send queue."""
        self._on_writable()


async def _cancel_and_wait(task: asyncio.Future[Any]) -> None:
    """Cancel a task, wait for it, and discard its exception."""
    task.cancel()
    await asyncio.wait({task})
    if not task.cancelled():
        task.exception()
