"""The writes of a shard client: admission, order across links, and timeouts.

Invariant: all unanswered writes to one path are on one link, or have not been sent. A write therefore waits in the
queue while an earlier write to its path is queued, or in flight on a previous link. Only lease heartbeats are
exempt. A write is resent only if the server has promised that it was not submitted. The server then submits no later
write of that link either.

A destructive write stays in the queue until it is bound (``api.incarnation``). If it fails there, it is never sent.
"""

import asyncio
from collections.abc import Awaitable, Callable
from operator import attrgetter

from durable_streams_cluster.api.future import WriteFuture, WriteResult
from durable_streams_cluster.api.incarnation import IncarnationBinder, needs_binding
from durable_streams_cluster.api.validation import TOO_LARGE, BadRequest, validate_write_command
from durable_streams_cluster.common.errors import OutcomeUnknown, Overloaded, Unavailable
from durable_streams_cluster.common.limits import MAX_COMMAND_BYTES, MIN_TRANSFER_BYTES_PER_S, URGENT_HEADROOM, Limits
from durable_streams_cluster.routing.client_link import ClientLink
from durable_streams_cluster.routing.messages import Write, encode
from durable_streams_cluster.streams.commands import Append, Create, WriteCommand
from durable_streams_cluster.telemetry.metrics import LatencySampler

QUEUE_TIMEOUT_S = 5.0
"""Time for which a request waits for a usable link before it fails with a retryable error."""
TIMEOUT_MARGIN_S = 3.0
"""Time that a sent write waits beyond the proposal timeout, so that the server's more precise error can arrive."""
HEARTBEAT_TIMEOUT_S = 1.5
"""Time after which a heartbeat fails, so that the writer can send another one before its lease expires."""
WRITE_OVERHEAD_BYTES = 1024
"""Estimated memory of a write, in addition to its encoded command."""


class _PendingWrite(WriteFuture, eq=False, kw_only=True):
    """A write that has no result yet. It is its own future, which saves an allocation."""

    id: int
    path: str
    message: bytes
    is_heartbeat: bool
    is_producer_append: bool
    submitted_s: float
    link: ClientLink | None = None
    """The link that the write was sent on, or None while it is queued."""
    transfer_bytes: int = 0
    """The bytes of this write and of those that were in flight before it, which extend its timeout."""
    binding: asyncio.Task[None] | None = None
    """The task that binds the write, until it has done so."""


class WriteQueue:
    """The pending writes to one shard. Only an unbound write has a task, and none has a timer.

    Attributes:
        inflight_bytes: The size of the pending writes, including their estimated overhead.
        traceparent: Returns the W3C ``traceparent`` of the caller's span. None if tracing is disabled.
    """

    def __init__(
        self,
        name: str,
        limits: Limits,
        sampler: LatencySampler,
        binder: IncarnationBinder,
        on_queued: Callable[[], None],
    ) -> None:
        """Create an empty queue.

        ``name`` identifies the shard in error messages. ``on_queued`` is called for each write that cannot be sent at
        once.
        """
        self._name = name
        self._limits = limits
        self._sampler = sampler
        self._binder = binder
        self._on_queued = on_queued
        self._writes: dict[int, _PendingWrite] = {}
        self._queued: dict[int, _PendingWrite] = {}
        """The writes that have not been sent, in order."""
        self._link: ClientLink | None = None
        """The link for new writes."""
        self._leaving: dict[str, int] = {}
        """For each path, the number of ordered writes that are in flight on other links than ``_link``."""
        self._queued_paths: set[str] = set()
        """The paths of the queued writes, and possibly of some that have timed out."""
        self._last_id = 0
        self._now: Callable[[], float] = lambda: asyncio.get_running_loop().time()
        self._is_dispatch_scheduled = False
        self.inflight_bytes = 0
        self.traceparent: Callable[[], str] | None = None

    def __len__(self) -> int:
        return len(self._writes)

    @property
    def submitted(self) -> int:
        """The number of writes that were submitted so far, including the rejected ones."""
        return self._last_id

    def submit(self, command: WriteCommand) -> WriteFuture:
        """Send a write, or queue it. Raises Overloaded if too many writes or bytes are pending."""
        self._last_id = write_id = self._last_id + 1
        # The server cannot decode any other command, and would close the link with all of its writes.
        is_heartbeat = type(command) is not Append and validate_write_command(command).is_urgent(command)
        traceparent = self.traceparent() if self.traceparent is not None else ""
        message = encode(Write(write_id, command, traceparent))
        size, limits, path = len(message) + WRITE_OVERHEAD_BYTES, self._limits, command.path
        if self.inflight_bytes + size > limits.max_inflight_bytes or len(self._writes) >= limits.max_pending_proposals:
            self._check_overload(is_heartbeat=is_heartbeat)
        if size > MAX_COMMAND_BYTES:
            raise BadRequest("body", f"needs {size} bytes, but the limit is {MAX_COMMAND_BYTES} bytes", TOO_LARGE)
        write = self._writes[write_id] = _PendingWrite(
            id=write_id,
            path=path,
            message=message,
            is_heartbeat=is_heartbeat,
            is_producer_append=type(command) is Append and command.producer is not None,
            submitted_s=self._now(),
        )
        self.inflight_bytes += size
        write.transfer_bytes = self.inflight_bytes - len(self._writes) * WRITE_OVERHEAD_BYTES
        link = self._link
        if type(command) is not Append or command.close or command.release_lease:
            if type(command) is Create:
                self._binder.track_create(path, write)
            elif needs_binding(command):
                write.binding = asyncio.create_task(self._bind(write, self._binder.prepare(command), traceparent))
                link = None
        if link is not None and is_heartbeat:
            write.link = link
            link.send_urgent(message)
        elif link is not None and path not in self._leaving and path not in self._queued_paths:
            write.link = link
            if type(command) is Append:
                link.send_append(message, path)
            else:
                link.send(message, path)
        else:
            self._queued[write_id] = write
            self._queued_paths.add(path)
            self._on_queued()
        if self._sampler.skip:
            self._sampler.skip -= 1
        else:
            write.add_done_callback(self._sampler.start())
        return write

    async def _bind(self, write: _PendingWrite, bind: Callable[[], Awaitable[WriteCommand]], traceparent: str) -> None:
        """Replace the message of a queued write with that of its bound command. ``complete`` cancels this."""
        try:
            message = encode(Write(write.id, await bind(), traceparent))
        except Exception as error:
            write.binding = None
            self.complete(write.id, error)
        else:
            self.inflight_bytes += len(message) - len(write.message)
            write.message, write.binding = message, None
        self._schedule_dispatch()

    def complete(self, write_id: int, result: WriteResult) -> None:
        """Deliver the result of a write, unless it has timed out."""
        write = self._writes.pop(write_id, None)
        if write is None:
            return
        self.inflight_bytes -= len(write.message) + WRITE_OVERHEAD_BYTES
        if write.link is None:
            del self._queued[write_id]
            if write.binding is not None:
                write.binding.cancel()
        elif write.link is not self._link and not write.is_heartbeat:
            self._leaving[write.path] -= 1
            if not self._leaving[write.path]:
                del self._leaving[write.path]
                self._schedule_dispatch()
        write.message, write.link = b"", None
        write.set_result(result)

    def set_link(self, link: ClientLink | None) -> None:
        """Send the queued and the future writes on ``link``, or queue them if it is None."""
        if link is not self._link:
            self._link, self._now = link, asyncio.get_running_loop().time
            self._count_leaving()
            self._dispatch()

    def has_writes_on(self, link: ClientLink) -> bool:
        """Return whether a write is in flight on ``link``."""
        return any(write.link is link for write in self._writes.values())

    def resend_writes_of(self, link: ClientLink) -> None:
        """Queue the unanswered writes of a link again, after its server has promised never to submit them."""
        returned = [write for write in self._writes.values() if write.link is link]
        for write in returned:
            write.link = None
        self._queued = {write.id: write for write in sorted([*returned, *self._queued.values()], key=attrgetter("id"))}
        self._count_leaving()
        self._dispatch()

    def fail_writes_of(self, link: ClientLink) -> None:
        """Report an unknown outcome for the unanswered writes of a closed link."""
        problem = f"lost the link to {self._name} at {link.address}: {link.close_reason}"
        for write in [write for write in self._writes.values() if write.link is link]:
            self.complete(write.id, OutcomeUnknown(f"{problem}; the write may or may not have been stored"))

    def fail_producer_appends_of(self, link: ClientLink) -> None:
        """Report an unknown outcome for the producer appends on a link, so that they are retried on another one.

        Their sequence numbers make a late copy harmless. Other writes must keep waiting to preserve their order.
        """
        problem = f"{link.address} is silent, and {self._name} has elected a new leader"
        for write in [write for write in self._writes.values() if write.link is link and write.is_producer_append]:
            self.complete(write.id, OutcomeUnknown(f"{problem}; the write may or may not have been stored"))

    def fail_queued(self, problem: str) -> None:
        """Fail all writes that have not been sent."""
        for write_id in tuple(self._queued):
            self.complete(write_id, Unavailable(f"{problem}; nothing was stored"))

    def expire(self, now_s: float, problem: str) -> None:
        """Fail the writes that have timed out by ``now_s``. ``problem`` says why there is no usable link."""
        limits = self._limits
        for write in [write for write in self._writes.values() if now_s - write.submitted_s >= HEARTBEAT_TIMEOUT_S]:
            age_s = now_s - write.submitted_s
            if write.link is None:
                if write.is_heartbeat or age_s >= QUEUE_TIMEOUT_S:
                    cause = problem if self._link is None else self._explain_wait(write)
                    self.complete(write.id, Unavailable(f"{cause}; nothing was stored"))
                continue
            transfer_s = min(write.transfer_bytes / MIN_TRANSFER_BYTES_PER_S, limits.max_proposal_wait_s)
            if write.is_heartbeat or age_s >= limits.proposal_timeout_s + TIMEOUT_MARGIN_S + transfer_s:
                cause = f"no response from {self._name} within {age_s:.1f} s"
                self.complete(write.id, OutcomeUnknown(f"{cause}; the write may or may not have been stored"))
        self._dispatch()

    def _explain_wait(self, write: _PendingWrite) -> str:
        if write.binding is not None:
            return f"{self._name} did not confirm the stream's incarnation in time"
        return "an earlier write to the stream has no outcome yet"

    def _check_overload(self, *, is_heartbeat: bool) -> None:
        """Raise Overloaded for a write that exceeds the limits, unless it is the only one or a heartbeat."""
        allowed_writes = URGENT_HEADROOM * self._limits.max_pending_proposals if is_heartbeat else 1
        if len(self._writes) >= allowed_writes:
            raise Overloaded(f"too many writes are in flight to {self._name}; nothing was stored")

    def _count_leaving(self) -> None:
        self._leaving = {}
        for write in self._writes.values():
            if write.link is not None and write.link is not self._link and not write.is_heartbeat:
                self._leaving[write.path] = self._leaving.get(write.path, 0) + 1

    def _schedule_dispatch(self) -> None:
        if self._queued and not self._is_dispatch_scheduled:
            self._is_dispatch_scheduled = True
            asyncio.get_running_loop().call_soon(self._dispatch)

    def _dispatch(self) -> None:
        """Send the queued writes that are bound and that no earlier write holds back."""
        self._is_dispatch_scheduled = False
        if (link := self._link) is not None:
            blocked_paths = set(self._leaving)
            for write in tuple(self._queued.values()):
                if write.is_heartbeat:
                    link.send_urgent(write.message)
                elif write.binding is not None or write.path in blocked_paths:
                    blocked_paths.add(write.path)
                    continue
                else:
                    link.send(write.message, write.path)
                write.link = link
                del self._queued[write.id]
        self._queued_paths = {write.path for write in self._queued.values()}
