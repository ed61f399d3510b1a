"""Attempts to process a message: counting, backoff and the decision to give up.

The worker stores a checkpoint before each attempt, which also acknowledges the previous message. If the message kills
the process, the next worker finds the attempt still running, and counts it as a failure.

A crash counts against every message in flight, so it proves nothing about one of them. A message is therefore
dead-lettered for a crash only if it ran alone. With ``T = max(2, max_attempts - 1)``:

=============  ======================  =====================
Last failure   Failures                Next step
=============  ======================  =====================
A lost worker  fewer than ``T``        An ordinary attempt
A lost worker  ``T``                   An attempt, alone
A lost worker  more than ``T``         The dead letter
Any other      ``max_attempts``        The dead letter
=============  ======================  =====================

Only the loss of an attempt that ran alone raises the count beyond ``T``.
"""

import asyncio
import logging
import math
import zlib
from dataclasses import dataclass, replace
from typing import Any

from durable_streams_client.errors import DurableStreamError, QuotaExceededError
from durable_streams_client.subscriptions import dead_letters
from durable_streams_client.subscriptions.lease_keeper import SubscriptionLeaseKeeper
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.session import Session
from durable_streams_client.types import Checkpoint, Page, StreamAck

MAX_DELAY_S = 600.0
MAX_CAUSE_CHARS = 200
"""The length at which an exception's text is cut off."""
MAX_INLINE_SPLIT_BYTES = 256 * 1024
"""A larger append is split into messages in a thread, because it can hold millions of them."""
WORKER_LOST = "WorkerLost: the worker crashed, hung or was disconnected during the attempt"
_UNWRITABLE = "; cannot write the dead-letter stream (fix this, or skip the message): "

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryPolicy:
    """The rules by which a worker retries a failing message."""

    max_attempts: int = 5
    """The number of failed attempts, by all workers together, after which the message is dead-lettered."""
    delay_s: float = 1.0
    """The backoff after the first failure, in seconds. It doubles with each failure, up to ten minutes."""
    timeout_s: float = 600.0
    """The number of seconds after which an attempt fails."""

    def __post_init__(self) -> None:
        """Raise ValueError unless all values are positive."""
        if not (self.max_attempts > 0 and self.delay_s > 0 and self.timeout_s > 0):
            raise ValueError(f"all values of a retry policy must be positive, got {self}")


@dataclass(frozen=True, slots=True)
class WorkItem:
    """One message of a JSON stream, or one append of any other stream."""

    subscription: str
    """The subscription's name."""
    path: str
    """The stream's path."""
    page: Page
    """The message, with the offsets of the append that contains it."""
    generation: int
    """The lease's generation. It increases with every claim, so it can fence writes to other systems."""
    index: int
    """The message's position in its append. With ``path`` and ``page.next_offset``, it identifies the message."""
    attempt: int
    """One more than the number of the message's failed attempts."""

    @property
    def data(self) -> bytes:
        """The data. For a JSON stream, this is an array that holds the message."""
        return self.page.data

    def json(self) -> list[Any]:
        """Decode the message.

        Returns:
            A list that holds the message.

        Raises:
            ValueError: The stream is not a JSON stream.
        """
        return self.page.json()


class StreamAttempts:
    """The attempts on one stream under one lease. ``succeed``, ``fail`` or ``cancel`` ends each attempt."""

    def __init__(self, session: Session, lease: SubscriptionLeaseKeeper, path: str, policy: RetryPolicy) -> None:
        self._session = session
        self._lease = lease
        self._policy = policy
        self.path = path
        self._page: Page | None = None
        """The current append, with one body per message."""
        self._needs_confirmation = False
        """Whether the current append was read ahead, and may have been deleted since."""
        self._offset = lease.remaining[path].offset
        self._checkpoint = lease.remaining[path].checkpoint
        self._isolation_failures = max(2, policy.max_attempts - 1)
        if self._checkpoint.running:
            failures = self._checkpoint.failures
            if self.must_run_alone or failures < self._isolation_failures:
                failures += 1
            self._record(replace(self._checkpoint, running=False, failures=failures, error=WORKER_LOST))

    @property
    def was_lost(self) -> bool:
        """Whether a worker was lost during the next message's last attempt."""
        return self._checkpoint.error == WORKER_LOST

    @property
    def must_run_alone(self) -> bool:
        """Whether the next attempt decides if the message kills its worker, and must therefore run alone."""
        return self.was_lost and self._checkpoint.failures == self._isolation_failures

    @property
    def _is_exhausted(self) -> bool:
        if self.was_lost:
            return self._checkpoint.failures > self._isolation_failures
        return self._checkpoint.failures >= self._policy.max_attempts

    @property
    def is_current(self) -> bool:
        """Whether the lease's cursor in the stream is the one that this object has reached."""
        pending = self._lease.remaining.get(self.path)
        return pending is not None and (pending.offset, pending.checkpoint) == (self._offset, self._checkpoint)

    def drop_append(self) -> None:
        """Free the current append. The next attempt reads it again."""
        self._page = None

    async def start(self) -> WorkItem | None:
        """Start an attempt on the next message. Return None if there is none, or if it needs no attempt."""
        if self.path in self._lease.remaining and (page := self._page or await self._read_append()):
            index = self._checkpoint.processed
            failures = self._checkpoint.failures
            ref = self._lease.ref
            message = replace(page, bodies=page.bodies[index : index + 1])
            work = WorkItem(ref.subscription, self.path, message, ref.generation, index, failures + 1)
            if not message.bodies:  # An operator has skipped the append's last message.
                self.succeed()
            elif self._is_exhausted:
                await self._dead_letter(work)
            elif await self._store_start():
                return work
        return None

    def succeed(self) -> None:
        """Move past the current message."""
        assert self._page is not None
        checksum = self._checkpoint.checksum
        processed = self._checkpoint.processed + 1
        if processed >= len(self._page.bodies):
            self._offset = self._page.next_offset
            self._page = None
            checksum = 0
            processed = 0
        self._record(Checkpoint(checksum, processed, dead_letters=self._checkpoint.dead_letters))

    def fail(self, error: BaseException) -> None:
        """Record a failure. It does not count against the message during an outage or a lack of quota."""
        is_outage = isinstance(error, DurableStreamError) and (error.retryable or error.maybe_applied)
        failures = self._checkpoint.failures
        if not is_outage and not isinstance(error, QuotaExceededError):
            failures += 1
        self._log("failed to process message", error)
        checkpoint = replace(self._checkpoint, failures=failures, error=_describe(error))
        self._record(checkpoint, backs_off=failures < self._policy.max_attempts)

    def cancel(self) -> None:
        """End the attempt without counting it."""
        self._record(self._checkpoint)

    async def _read_append(self) -> Page | None:
        lease = self._lease
        page = await lease.read_ahead.take(lease.remaining[self.path], len(lease.remaining))
        self._needs_confirmation = page is not None
        if page is None and self.path in lease.remaining:
            page = await lease.read(self.path)
        if page is None:
            return None
        lease.read_ahead.record_append(self.path, page)
        checksum = zlib.crc32(page.next_offset.encode() + page.data) >> 1 or 1
        if checksum != self._checkpoint.checksum:
            self._checkpoint = Checkpoint(checksum, dead_letters=self._checkpoint.dead_letters)
        if sum(map(len, page.bodies)) > MAX_INLINE_SPLIT_BYTES:
            messages = await asyncio.to_thread(dead_letters.split_append, page)
        else:
            messages = dead_letters.split_append(page)
        self._page = replace(page, bodies=messages)
        return self._page

    async def _store_start(self) -> bool:
        self._lease.record(StreamAck(self.path, self._offset, replace(self._checkpoint, running=True)))
        is_stored = False
        try:
            await self._lease.flush(self.path)
            if self._needs_confirmation and not self._lease.read_ahead.is_confirmed(self.path):
                self.drop_append()
            else:
                self._needs_confirmation = False
                is_stored = self.path in self._lease.remaining
        finally:
            if not is_stored:
                self.cancel()
        return is_stored

    async def _dead_letter(self, work: WorkItem) -> None:
        # Store the last failure first. Otherwise, the next worker could process a message that is dead-lettered.
        await self._lease.flush(self.path)
        cause = self._checkpoint.error.partition(_UNWRITABLE)[0]
        try:
            await dead_letters.write(self._session, work.subscription, self.path, work.page, self._checkpoint)
        except DurableStreamError as error:
            self._log("cannot write dead-letter stream", error)
            self._record(replace(self._checkpoint, error=cause + _UNWRITABLE + _describe(error)), backs_off=True)
        else:
            self._log("dead-lettered message")
            self._checkpoint = replace(self._checkpoint, dead_letters=self._checkpoint.dead_letters + 1)
            self.succeed()

    def _record(self, checkpoint: Checkpoint, *, backs_off: bool = False) -> None:
        self._checkpoint = checkpoint
        delay_s = 0.0
        if backs_off:
            delay_s = min(self._policy.delay_s * 2 ** min(checkpoint.failures - 1, 32), MAX_DELAY_S)
            self._lease.retry_at_s[self._lease.ref.subscription, self.path, self._offset] = loop_time() + delay_s
        self._lease.record(StreamAck(self.path, self._offset, checkpoint, math.ceil(delay_s * 1000)))

    def _log(self, message: str, error: BaseException | None = None) -> None:
        fields = {"subscription": self._lease.ref.subscription, "stream": self.path, "offset": self._offset}
        log.warning(message, exc_info=error, extra={"fields": fields})


def _describe(error: BaseException) -> str:
    """Return an exception's type and text as one printable line."""
    text = f"{type(error).__name__}: {error}"[:MAX_CAUSE_CHARS].removesuffix(": ")
    return "".join(character if character.isprintable() else " " for character in text)
