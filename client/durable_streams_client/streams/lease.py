"""The client side of a writer lease: acquisition, heartbeats and the final message.

A committed append renews a lease, so a heartbeat is due only after a third of the duration without one. That happens
when the producer is idle, and also when its appends are delayed or rejected. The client never decides that a lease has
expired. It retries through an outage of any length, because the cluster does not count that time against the lease.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from durable_streams_client._internal.encoding import encode_final_message
from durable_streams_client.errors import (
    BadRequestError,
    DurableStreamError,
    LeaseExpiredError,
    LeaseNotHeldError,
    OutcomeUnknownError,
    ProducerFencedError,
)
from durable_streams_client.streams.handle import StreamHandle
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.session import Session
from durable_streams_client.types import LeaseHolder, RenewLeaseRequest, WriterLease

log = logging.getLogger(__name__)

HEARTBEATS_PER_DURATION = 3
ATTEMPTS_PER_DURATION = 5
"""A heartbeat times out after this fraction of the duration, which leaves time to try three nodes."""
MIN_ATTEMPT_TIMEOUT_S = 0.5
MAX_ATTEMPT_TIMEOUT_S = 5.0
RETRY_DELAY_FRACTION = 0.2
"""The pause after a failed heartbeat, as a fraction of its timeout."""
FAILURES_BEFORE_WARNING = 10
"""The number of consecutive failed heartbeats that is logged. An election causes fewer."""
TIMER_RESOLUTION_S = 0.001
"""A shorter sleep may return without advancing the event loop's clock."""


class StreamLease(NamedTuple):
    """The known state of a stream lease. The defaults make a heartbeat due at once, which reports the duration."""

    duration_s: float = 5.0
    renewed_at_s: float = -math.inf
    """The event loop time at which the last renewal was sent."""


class LeaseKeeper:
    """A background task that acquires one writer lease, if necessary, and renews it until it is stopped.

    Attributes:
        holder: The holder of a producer lease, or None for the stream lease.
        is_held: Whether the lease has been acquired.
    """

    def __init__(
        self,
        session: Session,
        stream: StreamHandle,
        on_acquired: Callable[[LeaseHolder], None],
        on_rejected: Callable[[DurableStreamError], object],
        *,
        expected_stream_id: str | None = None,
        max_interval_s: float = math.inf,
    ) -> None:
        """Initialize the keeper. Call ``keep`` or ``acquire`` to start it.

        Args:
            session: The client's session.
            stream: The leased stream.
            on_acquired: Called when a producer lease has been acquired.
            on_rejected: Called when the acquisition has failed, or a heartbeat was rejected. Heartbeats continue unless
                it calls ``stop``.
            expected_stream_id: Treat a stream with another ID as missing.
            max_interval_s: The longest time between two renewals, if a third of the duration is longer.
        """
        self._session = session
        self._stream = stream
        self._on_acquired = on_acquired
        self._on_rejected = on_rejected
        self._expected_stream_id = expected_stream_id
        self._max_interval_s = max_interval_s
        self.holder: LeaseHolder | None = None
        self.is_held = False
        self._duration_s, self._renewed_at_s = StreamLease()
        self._final_message: Any = None
        self._update_lock = asyncio.Lock()
        """Keeps the replacements of the final message in call order."""
        self._task: asyncio.Task[None] | None = None

    def keep(self, lease: StreamLease) -> None:
        """Start renewing the stream lease."""
        self._duration_s, self._renewed_at_s = lease
        self.is_held = True
        self._start(self._send_heartbeats)

    def acquire(self, holder: LeaseHolder, lease: WriterLease, timeout_s: float, *, auto_claim: bool) -> None:
        """Start acquiring and then renewing a producer lease. ``auto_claim`` skips the epochs of earlier runs."""
        self.holder = holder
        self._duration_s = lease.duration_s
        self._final_message = lease.final_message
        self._start(partial(self._hold, holder, timeout_s, auto_claim=auto_claim))

    def claim(self, holder: LeaseHolder, timeout_s: float) -> None:
        """Start moving the producer lease to a higher epoch, unless it has expired."""
        self.stop()
        self.is_held = False
        self._start(partial(self._move, holder, timeout_s))

    def stop(self) -> None:
        """Stop sending requests. The lease expires unless it has ended."""
        if self._task is not None:
            self._task.remove_done_callback(self._on_task_done)
            self._task.cancel()

    def record_renewal(self, sent_at_s: float) -> None:
        """Postpone the next heartbeat, because a request that was sent at ``sent_at_s`` has renewed the lease."""
        self._renewed_at_s = max(self._renewed_at_s, sent_at_s)

    async def set_final_message(self, message: Any, timeout_s: float) -> None:
        """Replace the final message of the lease, which must be held."""
        async with self._update_lock:
            body, content_type = await self._encode(message)
            await self._renew(RenewLeaseRequest(self._stream.path, self.holder, None, body, content_type), timeout_s)
            self._final_message = message

    def _start(self, work: Callable[[], Awaitable[None]]) -> None:
        self._task = asyncio.get_running_loop().create_task(self._run(work), name="durable-streams-lease")
        self._task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Fail an acquisition that other code has cancelled, such as ``asyncio.run`` at its end.

        ``_run`` cannot do this, because a task can be cancelled before it starts.
        """
        if task.cancelled() and not self.is_held:
            message = "the acquisition of the writer lease was cancelled; the lease may or may not have been acquired"
            self._on_rejected(OutcomeUnknownError(message))

    async def _run(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except DurableStreamError as error:
            self.is_held = False
            self._on_rejected(error)
        except Exception as error:  # The final message cannot be encoded, or a header function failed.
            self.is_held = False
            self._on_rejected(BadRequestError(f"cannot hold the writer lease: {type(error).__name__}: {error}"))

    async def _move(self, holder: LeaseHolder, timeout_s: float) -> None:
        await self._renew(RenewLeaseRequest(self._stream.path, self.holder), timeout_s)
        await self._hold(holder, timeout_s, auto_claim=True)

    async def _hold(self, holder: LeaseHolder, timeout_s: float, *, auto_claim: bool) -> None:
        body, content_type = await self._encode(self._final_message)
        duration_ms = round(self._duration_s * 1000)
        while not self.is_held:
            started_s = loop_time()
            try:
                await self._renew(
                    RenewLeaseRequest(self._stream.path, holder, duration_ms, body, content_type), timeout_s
                )
            except DurableStreamError as error:
                epoch = self._next_epoch(holder, error, loop_time() - started_s) if auto_claim else None
                if epoch is None:
                    raise
                holder = LeaseHolder(holder.producer_id, epoch)
            else:
                self.holder = holder
                self.is_held = True
        self._on_acquired(holder)
        await self._send_heartbeats()

    def _next_epoch(self, holder: LeaseHolder, error: DurableStreamError, elapsed_s: float) -> int | None:
        """Return the epoch to try next if ``error`` means that an earlier run has used the epoch of ``holder``."""
        match error:
            case ProducerFencedError():
                return error.epoch + 1
            case LeaseNotHeldError():
                return holder.epoch + 1
            # After a whole duration, the expired lease could be the one that an attempt of this run has acquired.
            case LeaseExpiredError(closed=False) if elapsed_s < self._duration_s:
                return holder.epoch + 1
            case _:
                return None

    async def _send_heartbeats(self) -> None:
        request = RenewLeaseRequest(self._stream.path, self.holder)
        failures = 0
        while True:
            interval_s = min(self._duration_s / HEARTBEATS_PER_DURATION, self._max_interval_s)
            wait_s = self._renewed_at_s + interval_s - loop_time()
            if wait_s > TIMER_RESOLUTION_S:
                failures = 0
                await asyncio.sleep(wait_s)
                continue
            timeout_s = min(max(self._duration_s / ATTEMPTS_PER_DURATION, MIN_ATTEMPT_TIMEOUT_S), MAX_ATTEMPT_TIMEOUT_S)
            try:
                await self._renew(request, timeout_s)
            except DurableStreamError as error:
                failures += 1
                if not (error.retryable or error.maybe_applied):
                    self._on_rejected(error)
                elif failures == FAILURES_BEFORE_WARNING:
                    log.warning("cannot renew the writer lease of stream %r; retrying: %s", self._stream.path, error)
                await asyncio.sleep(timeout_s * RETRY_DELAY_FRACTION)

    async def _encode(self, message: Any) -> tuple[bytes, str | None]:
        """Return the body and the content type of a final message."""
        if message is None:
            return b"", None
        content_type = await self._stream.get_content_type()
        return encode_final_message(message, content_type), content_type

    async def _renew(self, request: RenewLeaseRequest, timeout_s: float) -> None:
        request = replace(request, expected_stream_id=self._expected_stream_id)
        sent_at_s = loop_time()
        self._duration_s = await renew_lease(self._session, request, timeout_s)
        self.record_renewal(sent_at_s)


async def renew_lease(session: Session, request: RenewLeaseRequest, timeout_s: float) -> float:
    """Send a renewal, and return the duration of the lease in seconds.

    A permanent rejection is raised even if an earlier attempt has an unknown outcome, because the lease is not held
    in either case.
    """
    try:
        return await session.transport.renew_lease(request, timeout_s) / 1000
    except OutcomeUnknownError as error:
        if error.last_error is None or error.last_error.retryable:
            raise
        raise error.last_error from None
