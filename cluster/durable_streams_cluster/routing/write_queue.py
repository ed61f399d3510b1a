"""The writes of a shard client: admission, order, timeouts, and their resolution after a failover.

The queue sends its writes in a *session*, in which the shard records their outcomes (``replica.sessions``). If a reply
may never arrive, for example because the client has moved to another link, the queue resolves the writes as follows:

1. It stops sending writes, and closes the session through the Raft log. From then on, the shard rejects every write of
   that session, however late it arrives.
2. It delivers the outcomes that the closed session contains.
3. It resends the other writes in their original order, in a new session, ahead of those that have waited meanwhile.

Lease heartbeats are idempotent and need no order. They belong to no session, and are resent on every new link.

A destructive write stays in the queue until it is bound (``api.incarnation``). If it fails there, it is never sent.

While the link is saturated, new writes wait in a backlog (``resources.backlog``), because the shard cannot shed a
write that it has not received.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from itertools import takewhile
from random import Random
from typing import cast

from msgspec.structs import replace

from durable_streams_cluster.api.future import ABANDONED, WriteFuture, WriteResult, is_abandoned
from durable_streams_cluster.api.incarnation import IncarnationBinder, needs_binding
from durable_streams_cluster.api.validation import TOO_LARGE, BadRequest, validate_write_command
from durable_streams_cluster.common.errors import (
    ClusterError,
    CorruptData,
    NewerBuildRequired,
    OutcomeUnknown,
    Overloaded,
    Overtaken,
    Unavailable,
)
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.limits import MAX_COMMAND_BYTES, MIN_TRANSFER_BYTES_PER_S, URGENT_HEADROOM, Limits
from durable_streams_cluster.common.named_limits import Limit, Usage
from durable_streams_cluster.resources.backlog import WaitingWrite, WriteBacklog
from durable_streams_cluster.routing.client_link import ClientLink
from durable_streams_cluster.routing.messages import Write, encode
from durable_streams_cluster.storage.codecs import Session, decode_outcome
from durable_streams_cluster.streams.commands import (
    FIXED_FIELD_BYTES,
    Append,
    CloseSession,
    Create,
    SessionTag,
    WriteCommand,
    can_wait,
    estimate_size,
    may_use_headroom,
)
from durable_streams_cluster.streams.outcomes import Appended, ForkStarted, SessionEnded
from durable_streams_cluster.telemetry.metrics import LatencySampler

log = logging.getLogger(__name__)

TIMEOUT_MARGIN_S = 3.0
"""Time that a sent write waits beyond the proposal timeout, so that the server's more precise error can arrive."""
CLOSE_RETRY_DELAY_S = 0.1
"""Delay between the attempts to close a session."""


class _PendingWrite(WriteFuture, eq=False, kw_only=True):
    """A write that has no result yet. It is its own future, which saves an allocation."""

    command: WriteCommand
    size: int
    traceparent: str
    principal: str | None
    is_heartbeat: bool
    submitted_s: float
    transfer_bytes: int
    """The bytes of this write and of those that were in flight before it, which extend its timeout."""
    link: ClientLink | None = None
    """The link on which the write awaits its reply, if any."""
    binding: asyncio.Task[None] | None = None
    """The task that binds the write, until it has done so."""
    has_binding_failed: bool = False
    """Whether the binding failed while the write was in the backlog. The write has its result, and is never sent."""
    is_rejected: bool = False
    """Whether the shard has rejected the copy that was sent last, because its session had ended."""
    was_unknown: bool = False
    """Whether a member has reported an unknown outcome for the write. A second such report is final."""

    @property
    def has_intent(self) -> bool:
        """Whether the write creates a fork across shards, and an earlier copy of it has stored the intent."""
        return isinstance(self.command, Create) and self.command.intent_id is not None

    def fail(self, error: Exception) -> None:
        """Deliver an error. No error can rule out that the leader completes a stored intent."""
        if self.has_intent and not isinstance(error, OutcomeUnknown):
            error = OutcomeUnknown(f"the fork {self.command.path!r} may or may not be created: repeat the request")
        self.set_result(error)


class WriteQueue:
    """The pending writes to one shard. Only an unbound write has a task, and none has a timer.

    Attributes:
        submitted: The number of writes that were submitted so far, including the rejected ones.
        inflight_bytes: The estimated size of the pending writes.
        traceparent: Returns the W3C ``traceparent`` of the caller's span. None if tracing is disabled.
    """

    def __init__(
        self,
        *,
        name: str,
        limits: Limits,
        sampler: LatencySampler,
        binder: IncarnationBinder,
        rng: Random,
        close_session: Callable[[CloseSession], Awaitable[Session | None]],
        on_queued: Callable[[], None],
    ) -> None:
        """Create an empty queue.

        Args:
            name: Identifies the shard in error messages.
            limits: The limits on the pending writes, and their timeouts.
            sampler: Measures the latency of some writes.
            binder: Binds the destructive writes.
            rng: The source of session IDs.
            close_session: The shard's ``ShardService.close_session``.
            on_queued: Called for each write that cannot be sent at once.
        """
        self._name = name
        self._limits = limits
        self._sampler = sampler
        self._binder = binder
        self._rng = rng
        self._close_session = close_session
        self._on_queued = on_queued
        self._backlog = WriteBacklog(has_space=self._has_space, release=self._release_waiting, fail=self._fail_waiting)
        """The writes that wait for space on the link. They follow the queued ones."""
        self._queued: dict[_PendingWrite, None] = {}
        """The writes that wait to be sent, in order. None of them has taken effect."""
        self._queued_paths: set[str] = set()
        """The paths of the queued writes, and possibly of some that have timed out."""
        self._sent: dict[int, _PendingWrite] = {}
        """The writes that were sent, by ID and in order. A resent write gets a new ID, so old replies are ignored."""
        self._last_id = 0
        self._link: ClientLink | None = None
        """The link for new writes."""
        self._session_id = 0
        """The ID of the current session, or 0 until the next write begins one."""
        self._session_start_index = 0
        self._id_to_acknowledge = 0
        """The ID of the write that got an outcome last, or 0 if the shard has been told so."""
        self._resolution: asyncio.Task[None] | None = None
        """The task that closes the session and resolves its writes. Only heartbeats are sent while it runs."""
        self._last_applied_ids: dict[str, int] = {}
        """During a resolution, the highest ID for each path of a write that has or may have taken effect."""
        self._now: Callable[[], float] = lambda: asyncio.get_running_loop().time()
        self._is_dispatch_scheduled = False
        self.submitted = 0
        self.inflight_bytes = 0
        self.traceparent: Callable[[], str] | None = None

    def __len__(self) -> int:
        return len(self._backlog.writes) + len(self._queued) + len(self._sent)

    def measure_count(self) -> Usage:
        """Return the number of pending writes and its limit."""
        return Usage(len(self), self._limits.max_pending_proposals)

    def measure_bytes(self) -> Usage:
        """Return the size of the pending writes and its limit."""
        return Usage(self.inflight_bytes, self._limits.max_inflight_bytes)

    def measure_backlog(self) -> Usage:
        """Return the wait in the backlog and its limit."""
        return self._backlog.measure(int(self._now() * 1000) if self._backlog.writes else 0)

    # --------------------------------------------------------------------------------------------------------- sending

    def submit(self, command: WriteCommand) -> WriteFuture:
        """Send a write, or queue it. Raises Overloaded if too many writes or bytes are pending."""
        self.submitted += 1
        # The server cannot decode any other command, and would close the link.
        is_heartbeat = type(command) is not Append and validate_write_command(command).is_urgent(command)
        size = estimate_size(command)
        limits = self._limits
        pending_count = len(self._backlog.writes) + len(self._queued) + len(self._sent)
        if self.inflight_bytes + size > limits.max_inflight_bytes or pending_count >= limits.max_pending_proposals:
            self._check_overload(command)
        if size > MAX_COMMAND_BYTES:
            raise BadRequest("body", f"needs {size} bytes, but the limit is {MAX_COMMAND_BYTES} bytes", TOO_LARGE)
        self.inflight_bytes += size
        write = _PendingWrite(
            command=command,
            size=size,
            traceparent=self.traceparent() if self.traceparent is not None else "",
            principal=current_principal.get(),
            is_heartbeat=is_heartbeat,
            submitted_s=self._now(),
            transfer_bytes=self.inflight_bytes - (pending_count + 1) * FIXED_FIELD_BYTES,
        )
        if type(command) is not Append or command.close or command.release_lease:
            if type(command) is Create:
                self._binder.track_create(command.path, write)
            elif needs_binding(command):
                write.binding = asyncio.create_task(self._bind(write, self._binder.prepare(command)))
        link = self._link
        is_saturated = self._backlog.writes or (link is not None and not link.has_capacity(size, command.path))
        if is_saturated and can_wait(command):
            self._backlog.add(WaitingWrite(command, write, size, write.principal, int(write.submitted_s * 1000)))
        else:
            self._send_or_queue(write)
        if self._sampler.skip:
            self._sampler.skip -= 1
        else:
            write.add_done_callback(self._sampler.start())
        return write

    def advance_backlog(self) -> None:
        """Pass on the waiting writes for which the link has space now."""
        if self._backlog.writes:
            self._backlog.advance(int(self._now() * 1000))

    def _has_space(self, waiting: WaitingWrite) -> bool:
        return self._link is not None and self._link.has_capacity(waiting.size, waiting.command.path)

    def _release_waiting(self, waiting: WaitingWrite) -> None:
        write = cast("_PendingWrite", waiting.future)
        if write.has_binding_failed:
            self.inflight_bytes -= write.size
        else:
            self._send_or_queue(write)

    def _send_or_queue(self, write: _PendingWrite) -> None:
        link = self._link
        path = write.command.path
        must_wait = self._resolution is not None or write.binding is not None or path in self._queued_paths
        if link is not None and (write.is_heartbeat or not must_wait):
            self._send(write, link)
        else:
            self._queued[write] = None
            self._queued_paths.add(path)
            self._on_queued()

    def _check_overload(self, command: WriteCommand) -> None:
        """Raise Overloaded for a write that exceeds the limits, unless it is the only one or may use the headroom."""
        allowed_writes = URGENT_HEADROOM * self._limits.max_pending_proposals if may_use_headroom(command) else 1
        if len(self) < allowed_writes:
            return
        limit = Limit.WRITES if len(self) >= self._limits.max_pending_proposals else Limit.WRITE_BYTES
        raise Overloaded(limit, f"too many writes are in flight to {self._name}; nothing was stored")

    async def _bind(self, write: _PendingWrite, bind: Callable[[], Awaitable[WriteCommand]]) -> None:
        """Replace the command of a queued write with the bound one. ``_discard`` cancels this."""
        try:
            write.command = await bind()
        except Exception as error:
            write.binding = None
            self._fail_unbound(write, error)
        else:
            write.binding = None
        self._schedule_dispatch()

    def _send(self, write: _PendingWrite, link: ClientLink) -> None:
        self._last_id = write_id = self._last_id + 1
        self._sent[write_id] = write
        write.link = link
        command = write.command
        if write.is_heartbeat:
            link.send_urgent(encode(Write(write_id, command, write.traceparent, write.principal)))
            return
        if not self._session_id:
            self._begin_session(link)
        tag = SessionTag(self._session_id, self._session_start_index, write_id, command.session)
        if self._id_to_acknowledge:
            tag = self._add_acknowledgement(tag)
        message = encode(Write(write_id, replace(command, session=tag), write.traceparent, write.principal))
        if type(command) is Append:
            link.send_append(message, command.path)
        else:
            link.send(message, command.path)

    def _begin_session(self, link: ClientLink) -> None:
        assert link.status is not None
        self._session_id = self._rng.getrandbits(63) or 1
        self._session_start_index = link.status.applied_index
        self._id_to_acknowledge = 0

    def _add_acknowledgement(self, tag: SessionTag) -> SessionTag:
        """Return the tag with the IDs of the writes whose outcomes the shard may forget."""
        upto = self._id_to_acknowledge
        self._id_to_acknowledge = 0
        unanswered = tuple(takewhile(lambda write_id: write_id < upto, self._sent))
        return replace(tag, acknowledged_upto=upto, unacknowledged=unanswered)

    def _schedule_dispatch(self) -> None:
        if self._queued and not self._is_dispatch_scheduled:
            self._is_dispatch_scheduled = True
            asyncio.get_running_loop().call_soon(self._dispatch)

    def _dispatch(self) -> None:
        """Send the queued writes that are bound and that no earlier write holds back."""
        self._is_dispatch_scheduled = False
        link = self._link
        blocked_paths: set[str] = set()
        for write in tuple(self._queued):
            path = write.command.path
            must_wait = self._resolution is not None or write.binding is not None or path in blocked_paths
            if is_abandoned(write.client, (self._now() - write.submitted_s) * 1000):
                self._fail_queued(write, Unavailable(ABANDONED))
            elif link is None or (must_wait and not write.is_heartbeat):
                blocked_paths.add(path)
            else:
                del self._queued[write]
                self._send(write, link)
        self._queued_paths = blocked_paths
        self.advance_backlog()

    # --------------------------------------------------------------------------------------------------------- results

    def on_result(self, write_id: int, result: WriteResult) -> None:
        """Handle a member's reply to a write. Ignore it if the write has timed out or was resent."""
        write = self._sent.get(write_id)
        if write is None:
            return
        if type(result) is Appended:
            self._id_to_acknowledge = write_id
        elif write.is_heartbeat:
            pass
        elif type(result) is SessionEnded and result.session_id == self._session_id:
            write.is_rejected = True
            self._await_resolution(write)
            return
        elif isinstance(result, OutcomeUnknown) and not write.was_unknown:
            write.was_unknown = True
            self._await_resolution(write)
            return
        elif not isinstance(result, Exception):
            self._id_to_acknowledge = write_id
        self._complete(write_id, result)

    def _complete(self, write_id: int, result: WriteResult) -> None:
        """Deliver the result of a write that was sent."""
        write = self._sent.pop(write_id)
        self.inflight_bytes -= write.size
        write.link = None
        if self._resolution is not None and not write.is_heartbeat and _may_have_taken_effect(result):
            path = write.command.path
            self._last_applied_ids[path] = max(write_id, self._last_applied_ids.get(path, 0))
        if isinstance(result, Exception):
            write.fail(result)
        else:
            write.set_result(result)

    def _fail_sent(self, write_id: int, problem: str) -> None:
        if self._sent[write_id].is_rejected:
            self._complete(write_id, Unavailable(f"{problem}; nothing was stored"))
        else:
            self._complete(write_id, OutcomeUnknown(f"{problem}; the write may or may not have been stored"))

    def _fail_unbound(self, write: _PendingWrite, error: Exception) -> None:
        if write in self._queued:
            self._fail_queued(write, error)
        else:
            # Leave it in the backlog. An outage fails all bindings at once, so removing each would take quadratic time.
            write.has_binding_failed = True
            write.fail(error)

    def _fail_waiting(self, waiting: WaitingWrite, error: Exception) -> None:
        self._discard(cast("_PendingWrite", waiting.future), error)

    def _fail_queued(self, write: _PendingWrite, error: Exception) -> None:
        del self._queued[write]
        self._discard(write, error)

    def _discard(self, write: _PendingWrite, error: Exception) -> None:
        self.inflight_bytes -= write.size
        if write.binding is not None:
            write.binding.cancel()
        write.fail(error)

    def fail_all(self, problem: str) -> None:
        """Fail all writes, because the client is closed."""
        if self._resolution is not None:
            self._resolution.cancel()
        while self._sent:
            self._fail_sent(next(iter(self._sent)), problem)
        while self._queued:
            self._fail_queued(next(iter(self._queued)), Unavailable(f"{problem}; nothing was stored"))
        self._backlog.fail_if(lambda _: True, lambda: Unavailable(f"{problem}; nothing was stored"))

    def expire(self, now_s: float, problem: str) -> None:
        """Fail the writes that have timed out by ``now_s``. ``problem`` says why there is no usable link."""
        limits = self._limits
        # A write waits as long as it would on a node. The official ``IdempotentProducer`` does not retry after a 503.
        for write in [write for write in self._queued if now_s - write.submitted_s >= limits.proposal_timeout_s]:
            cause = problem if self._link is None else self._explain_wait(write)
            self._fail_queued(write, Unavailable(f"{cause}; nothing was stored"))
        cause = problem if self._link is None else f"the link to {self._name} is saturated"
        before_ms = int((now_s - limits.proposal_timeout_s) * 1000)
        self._backlog.expire(before_ms, f"{cause}; nothing was stored", now_ms=int(now_s * 1000))
        timeout_s = limits.proposal_timeout_s + TIMEOUT_MARGIN_S
        overdue = [
            (write_id, write) for write_id, write in self._sent.items() if now_s - write.submitted_s >= timeout_s
        ]
        for write_id, write in overdue:
            age_s = now_s - write.submitted_s
            transfer_s = min(write.transfer_bytes / MIN_TRANSFER_BYTES_PER_S, limits.max_proposal_wait_s)
            if age_s < timeout_s + transfer_s:
                continue
            if not write.is_heartbeat:
                self._start_resolution()  # The write must not take effect after later ones.
            cause = problem if self._link is None else f"no response from {self._name} within {age_s:.1f} s"
            self._fail_sent(write_id, cause)
        self._dispatch()

    def _explain_wait(self, write: _PendingWrite) -> str:
        if write.binding is not None:
            return f"{self._name} did not confirm the stream's incarnation in time"
        return f"an earlier write to {self._name} has no outcome yet"

    # -------------------------------------------------------------------------------------------------------- failover

    def set_link(self, link: ClientLink | None) -> None:
        """Send the queued and the future writes on ``link``, or queue them if it is None."""
        if link is self._link:
            return
        self._link = link
        self._now = asyncio.get_running_loop().time
        if link is None:
            return
        stranded = {write_id: write for write_id, write in self._sent.items() if write.link is not link}
        if not all(write.is_heartbeat for write in stranded.values()):
            self._start_resolution()
        self._resend([write_id for write_id, write in stranded.items() if write.is_heartbeat])

    def has_writes_on(self, link: ClientLink) -> bool:
        """Return whether a write awaits its reply on ``link``."""
        return any(write.link is link for write in self._sent.values())

    def resend_writes_of(self, link: ClientLink) -> None:
        """Resend the unanswered writes of a link, after its server has promised never to submit them."""
        self._resend([write_id for write_id, write in self._sent.items() if write.link is link])

    def _resend(self, write_ids: list[int]) -> None:
        """Move writes back to the front of the queue, in the given order."""
        writes = [self._sent.pop(write_id) for write_id in write_ids]
        for write in writes:
            write.link = None
            write.is_rejected = False
        self._queued = dict.fromkeys([*writes, *self._queued])
        self._dispatch()

    def _await_resolution(self, write: _PendingWrite) -> None:
        write.link = None
        self._start_resolution()

    def _start_resolution(self) -> None:
        if self._resolution is None:
            self._resolution = asyncio.create_task(self._resolve(), name="write-resolution")

    async def _resolve(self) -> None:
        """Close the session, deliver its outcomes, and resend the writes that have not taken effect."""
        current_principal.set(None)  # The task works for all principals, whichever of them has started it.
        session = await self._close_session_with_retries()
        write_ids = [write_id for write_id, write in self._sent.items() if not write.is_heartbeat]
        for write_id in write_ids:
            if session is None and not self._sent[write_id].is_rejected:
                self._fail_sent(write_id, f"{self._name} no longer has the session of this process")
            elif session is not None and write_id in session.outcomes:
                self._deliver_recorded(write_id, session.outcomes[write_id])
        for write_id in write_ids:
            if self._is_overtaken(write_id):
                self._complete(write_id, Overtaken(f"{self._name} did not accept the write; nothing was stored"))
        unapplied_ids = [write_id for write_id in write_ids if write_id in self._sent]
        fields = {"shard": self._name, "writes": len(write_ids), "resent": len(unapplied_ids)}
        log.info("resolved the writes in flight", extra={"fields": fields})
        self._resolution = None
        self._session_id = 0
        self._last_applied_ids.clear()
        self._resend(unapplied_ids)

    async def _close_session_with_retries(self) -> Session | None:
        while True:
            try:
                return await self._close_session(CloseSession(self._session_id, self._session_start_index))
            except ClusterError as error:
                log.debug("failed to close the session; will retry", extra={"fields": {"error": str(error)}})
            except Exception:  # No write is sent until the session is closed, so this task must not end.
                log.exception("unexpected error while closing the session; will retry")
            await asyncio.sleep(CLOSE_RETRY_DELAY_S)

    def _deliver_recorded(self, write_id: int, recorded: Appended | bytes) -> None:
        """Deliver a recorded outcome. If it is only the first step of a fork, prepare the write to take the others."""
        write = self._sent[write_id]
        try:
            outcome = decode_outcome(recorded) if isinstance(recorded, bytes) else recorded
        except (CorruptData, NewerBuildRequired) as error:
            self._fail_sent(write_id, error.diagnosis)
            return
        if isinstance(outcome, ForkStarted):
            write.command = replace(write.command, intent_id=outcome.intent_id)
        else:
            self._complete(write_id, outcome)

    def _is_overtaken(self, write_id: int) -> bool:
        """Return whether a write has had no effect, and a later write to its stream has.

        The member has then rejected the write, and its reply was lost. Resending the write would reorder the two.
        """
        write = self._sent.get(write_id)
        if write is None or write.has_intent:
            return False
        return write_id < self._last_applied_ids.get(write.command.path, 0)


def _may_have_taken_effect(result: WriteResult) -> bool:
    return not isinstance(result, Exception) or isinstance(result, OutcomeUnknown)
