"""Forwarding of a follower's writes and reads to the leader, in order and with retransmission.

``ProposalForwarder`` is the follower's side and ``ForwardSequencer`` the leader's. The follower numbers its batches
within an attempt, and starts a new attempt whenever it retransmits. The leader accepts a batch only directly after its
predecessor. Without that rule, writes would be reordered in two cases:

- A stalled leader drops one batch and accepts the next. The first is retransmitted three seconds later, after appends
  that its client sent later.
- The leader rejects a write for lack of space and accepts a later one. The rejection is lost, so the first write is
  retransmitted and stored out of order.
"""

from collections.abc import Callable, Iterator

import msgspec

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import KIB, MAX_ENTRY_BYTES
from durable_streams_cluster.replica.messages import (
    ForwardedBatch,
    ForwardRejection,
    ReadIndexRequest,
    ReadIndexResponse,
    RejectReason,
    UnknownProposal,
)
from durable_streams_cluster.replica.proposals import ProposalQueue
from durable_streams_cluster.replica.read_barrier import ReadBarrierQueue
from durable_streams_cluster.storage.codecs import Proposal
from durable_streams_cluster.streams.commands import Command, consumes_disk_space, may_use_headroom

RETRANSMIT_TICKS = 60
"""The oldest request is presumed lost after this many ticks.

This detects messages that a peer dropped. A broken connection is detected sooner.
"""
BYTES_PER_TICK = 128 * KIB
"""A write gets one more tick per this many bytes, because it must travel to the leader and then be replicated."""

_NO_LEADER: tuple[Term, NodeId | None] = (Term(0), None)


class _OldestRequest:
    """Age of the oldest open request. Responses to newer requests must not hide that it was dropped."""

    def __init__(self) -> None:
        self.number = 0
        self.ticks = 0

    def tick(self, number: int) -> int:
        """Count a tick for the request that is now the oldest (0 if none), and return its age."""
        self.ticks = self.ticks + 1 if number and number == self.number else 0
        self.number = number
        return self.ticks


class ProposalForwarder[W, R]:
    """Sender of this node's open writes and reads to the current leader."""

    def __init__(self, proposals: ProposalQueue[W], barriers: ReadBarrierQueue[R]) -> None:
        self._proposals = proposals
        self._barriers = barriers
        self._target = _NO_LEADER
        """The term and leader to which the open requests were sent."""
        self._is_paused = False
        """The presumed leader rejected or lost a request, so nothing is sent until the next tick."""
        self._write = _OldestRequest()
        self._read = _OldestRequest()
        self._lost_after: Index | None = None
        """The oldest write is lost if it is not in the log up to this index; None unless it is overdue."""

    def tick(self, *, is_leader: bool, applied: Index, leader_last: Index, is_transferring: bool) -> None:
        """Detect lost requests.

        Args:
            is_leader: A leader's own requests cannot be lost.
            applied: The last index applied on this node.
            leader_last: The leader's last index, as most recently reported.
            is_transferring: A slow transfer to or from the leader is making progress. Requests and responses may be
                part of it or queued after it, so the tick does not count.
        """
        self._is_paused = False
        if is_leader:
            self._write = _OldestRequest()
            self._read = _OldestRequest()
            return
        if is_transferring:
            return
        if self._read.tick(self._barriers.oldest_request_id) >= RETRANSMIT_TICKS:
            self._read.ticks = 0
            self._barriers.requeue_all()
        timeout_ticks = RETRANSMIT_TICKS + self._proposals.oldest_bytes // BYTES_PER_TICK
        if self._write.tick(self._proposals.oldest_sequence) < timeout_ticks:
            self._lost_after = None
            return
        # If the write arrived, it is in the leader's log by now, so apply that far before retransmitting. Otherwise,
        # with slow disks that take four seconds to apply, every write would be resent after three. The extra load
        # would then keep every later write late as well.
        if self._lost_after is None:
            self._lost_after = leader_last
        if applied >= self._lost_after:
            self._target = _NO_LEADER

    def report_unreachable(self, peer: NodeId) -> None:
        """Report that messages to ``peer`` may have been lost."""
        if peer == self._target[1]:
            self._target = _NO_LEADER
            self._is_paused = True

    def set_leader(self, term: Term, leader: NodeId | None) -> None:
        """Set the current leader, which may be this node. After a change or a loss, requeue all open requests."""
        if (term, leader) != self._target:
            self._target = (term, leader)
            self._write.ticks = self._read.ticks = 0
            self._proposals.requeue_all()
            self._barriers.requeue_all()

    def on_rejection(self, rejection: ForwardRejection) -> list[tuple[W, RejectReason]]:
        """Process a rejection, and return the tokens of the writes that certainly were not stored."""
        if rejection.run_id != self._proposals.run_id:
            return []  # The writes belong to an earlier run of this node.
        is_final = rejection.reason in (RejectReason.OVERLOADED, RejectReason.FULL, RejectReason.UNKNOWN_FORMAT)
        failed = self._proposals.on_rejected(rejection.sequences, rejection.attempt, is_final=is_final)
        if rejection.attempt == self._proposals.attempt:  # The rest of an older attempt has been requeued already.
            if rejection.resend_from:
                self._proposals.requeue_from(rejection.resend_from)
                if is_final:  # Later writes would be rejected too, so spare them the round trip.
                    failed += self._proposals.reject_unsent(
                        lambda pending: _is_blocked_by(rejection.reason, pending.proposal.command)
                    )
            self._is_paused |= self._proposals.has_unsent or not is_final  # Do not resend at once.
        return [(pending.token, rejection.reason) for pending in failed]

    def on_read_index(self, response: ReadIndexResponse) -> None:
        """Process a read index response. It has no index if its sender is not the leader."""
        self._is_paused |= response.index is None
        self._barriers.on_response(response.request_id, response.index)

    @property
    def has_more(self) -> bool:
        """Whether ``take_messages`` has a write to send."""
        return self._proposals.has_unsent and not self._is_paused and not self._proposals.must_wait(MAX_ENTRY_BYTES)

    def take_messages(self) -> Iterator[ForwardedBatch | ReadIndexRequest]:
        """Yield the unsent requests for the leader, which must be another node, and mark them as sent."""
        if self._is_paused:
            return
        while self._proposals.has_unsent and not self._proposals.must_wait(MAX_ENTRY_BYTES):
            batch = self._proposals.take(MAX_ENTRY_BYTES)
            if batch:
                proposals = tuple(pending.proposal for pending in batch)
                yield ForwardedBatch(
                    proposals, self._target[0], self._proposals.attempt, self._proposals.batches_sent - 1
                )
        for request_id, barriers in self._barriers.start_requests():
            renew_paths = dict.fromkeys(
                barrier.path for barrier in barriers if barrier.path is not None and barrier.renews
            )
            check_paths = dict.fromkeys(
                barrier.path for barrier in barriers if barrier.path is not None and not barrier.renews
            )
            yield ReadIndexRequest(request_id, tuple(renew_paths), tuple(check_paths))


class _ForwardingAttempt(msgspec.Struct):
    """The leader's record of one follower's current forwarding attempt.

    Attributes:
        number: The attempt number.
        batches: The number of batches received.
        last_sequence: The sequence number of the last write that was accepted or finally rejected.
        reason: The reason for the latest rejection.
        first_rejected: The first rejected write. It may be resent, so the follower must start a new attempt from it.
    """

    number: int
    batches: int = 0
    last_sequence: int = 0
    reason: RejectReason | None = None
    first_rejected: int = 0


class ForwardSequencer:
    """The leader's check that each follower's batches are accepted in order and at most once."""

    def __init__(self) -> None:
        self._attempts: dict[int, _ForwardingAttempt] = {}

    def accept(
        self, forward: ForwardedBatch, admit: Callable[[Proposal], RejectReason | None]
    ) -> list[ForwardRejection]:
        """Offer an in-order batch's writes to ``admit``, and return the rejections to send back."""
        origin = forward.proposals[0].origin.run_id
        attempt = self._attempts.get(origin)
        if attempt is None or forward.attempt > attempt.number:
            attempt = self._attempts[origin] = _ForwardingAttempt(forward.attempt)
        if (forward.attempt, forward.number) < (attempt.number, attempt.batches):
            return []  # A duplicate, or superseded by a newer attempt.
        if forward.number > attempt.batches:
            return [
                ForwardRejection(
                    RejectReason.GAP,
                    _sequences(forward),
                    origin,
                    attempt.number,
                    attempt.first_rejected or attempt.last_sequence + 1,
                )
            ]
        attempt.batches += 1
        attempt.last_sequence = forward.proposals[-1].origin.sequence
        rejected: dict[RejectReason, list[int]] = {}
        for proposal in forward.proposals:
            if isinstance(proposal, UnknownProposal):
                rejected.setdefault(RejectReason.UNKNOWN_FORMAT, []).append(proposal.origin.sequence)
                attempt.reason = RejectReason.GAP  # The sender resends the later writes, once it has dropped this one.
                continue
            # A write that follows a rejected one is rejected for the same reason, however small it is.
            is_blocked = _is_blocked_by(attempt.reason, proposal.command)
            reason = attempt.reason if is_blocked else admit(proposal)
            if reason is not None:
                attempt.reason = reason
                rejected.setdefault(reason, []).append(proposal.origin.sequence)
        if rejected and not attempt.first_rejected:
            attempt.first_rejected = min(map(min, rejected.values()))
        return [
            ForwardRejection(cause, tuple(sequences), origin, attempt.number, attempt.first_rejected)
            for cause, sequences in rejected.items()
        ]


def _is_blocked_by(reason: RejectReason | None, command: Command) -> bool:
    """Return whether the rejection of an earlier write also applies to a command.

    Heartbeats, lease expiries and revocations need no order, and must get through under load.
    """
    if reason is RejectReason.GAP:
        return True
    if reason is RejectReason.OVERLOADED:
        return not may_use_headroom(command)
    return reason is RejectReason.FULL and consumes_disk_space(command)


def reject_as_non_leader(forward: ForwardedBatch) -> ForwardRejection:
    """Return the rejection from a node that is not the leader in the batch's term."""
    sequences = _sequences(forward)
    return ForwardRejection(
        RejectReason.NOT_LEADER, sequences, forward.proposals[0].origin.run_id, forward.attempt, sequences[0]
    )


def _sequences(forward: ForwardedBatch) -> tuple[int, ...]:
    return tuple(proposal.origin.sequence for proposal in forward.proposals)
