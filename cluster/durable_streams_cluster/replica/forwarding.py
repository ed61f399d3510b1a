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
from typing import Generic

import msgspec

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import KIB, MAX_ENTRY_BYTES
from durable_streams_cluster.replica.messages import AskRead, Forward, ReadAnswer, Reason, Refused
from durable_streams_cluster.replica.proposals import Proposals, W
from durable_streams_cluster.replica.read_barrier import Barriers, R
from durable_streams_cluster.storage.codecs import Proposal
from durable_streams_cluster.streams.commands import grows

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


class ProposalForwarder(Generic[W, R]):
    """Sender of this node's open writes and reads to the current leader."""

    def __init__(self, proposals: Proposals[W], barriers: Barriers[R]) -> None:
        self._proposals = proposals
        self._barriers = barriers
        self._target = _NO_LEADER
        """The term and leader to which the open requests were sent."""
        self._is_paused = False
        """The presumed leader rejected or lost a request, so nothing is sent until the next tick."""
        self._write, self._read = _OldestRequest(), _OldestRequest()
        self._lost_after: Index | None = None
        """The oldest write is lost if it is not in the log up to this index; None unless it is overdue."""

    def tick(self, *, is_leader: bool, applied: Index, leader_last: Index) -> None:
        """Detect lost requests.

        Args:
            is_leader: A leader's own requests cannot be lost.
            applied: The last index applied on this node.
            leader_last: The leader's last index, as most recently reported.
        """
        self._is_paused = False
        if is_leader:
            self._write, self._read = _OldestRequest(), _OldestRequest()
            return
        if self._read.tick(self._barriers.oldest) >= RETRANSMIT_TICKS:
            self._read.ticks = 0
            self._barriers.ask_again()
        timeout_ticks = RETRANSMIT_TICKS + self._proposals.oldest_bytes // BYTES_PER_TICK
        if self._write.tick(self._proposals.oldest) < timeout_ticks:
            self._lost_after = None
            return
        # If the write arrived, it is in the leader's log by now, so apply that far before retransmitting. Otherwise,
        # with slow disks that take four seconds to apply, every write would be resent after three. The extra load
        # would then keep every later write late as well.
        if self._lost_after is None:
            self._lost_after = leader_last
        if applied >= self._lost_after:
            self._target = _NO_LEADER

    def lost(self, peer: NodeId) -> None:
        """Report that messages to ``peer`` may have been lost."""
        if peer == self._target[1]:
            self._target, self._is_paused = _NO_LEADER, True

    def set_leader(self, term: Term, leader: NodeId | None) -> None:
        """Set the current leader, which may be this node. After a change or a loss, requeue all open requests."""
        if (term, leader) != self._target:
            self._target = (term, leader)
            self._write.ticks = self._read.ticks = 0
            self._proposals.give_all_again()
            self._barriers.ask_again()

    def on_rejection(self, rejection: Refused) -> list[tuple[W, Reason]]:
        """Process a rejection, and return the tokens of the writes that certainly were not stored."""
        if rejection.incarnation != self._proposals.incarnation:
            return []  # The writes belong to an earlier run of this node.
        is_final = rejection.reason in (Reason.OVERLOADED, Reason.FULL)
        failed = self._proposals.refused(rejection.sequences, rejection.run, for_good=is_final)
        if rejection.run == self._proposals.run:  # The rest of an older attempt has been requeued already.
            if rejection.again:
                self._proposals.give_again(rejection.again)
                if is_final:  # Later writes would be rejected too, so spare them the round trip.
                    failed += self._proposals.refuse(grows if rejection.reason is Reason.FULL else lambda _: True)
            self._is_paused |= self._proposals.waits or not is_final  # Do not resend at once.
        return [(pending.token, rejection.reason) for pending in failed]

    def on_read_index(self, response: ReadAnswer) -> None:
        """Process a read index response. It has no index if its sender is not the leader."""
        self._is_paused |= response.index is None
        self._barriers.answered(response.number, response.index)

    @property
    def has_more(self) -> bool:
        """Whether ``take_messages`` has a write to send."""
        return self._proposals.waits and not self._is_paused and not self._proposals.is_held(MAX_ENTRY_BYTES)

    def take_messages(self) -> Iterator[Forward | AskRead]:
        """Yield the unsent requests for the leader, which must be another node, and mark them as sent."""
        if self._is_paused:
            return
        while self._proposals.waits and not self._proposals.is_held(MAX_ENTRY_BYTES):
            batch = self._proposals.take(MAX_ENTRY_BYTES)
            if batch:
                proposals = tuple(pending.proposal for pending in batch)
                yield Forward(proposals, self._target[0], self._proposals.run, self._proposals.letters - 1)
        asked = self._barriers.ask()
        if asked is not None:
            number, barriers = asked
            renewed = dict.fromkeys(each.path for each in barriers if each.path is not None and each.renews)
            seen = dict.fromkeys(each.path for each in barriers if each.path is not None and not each.renews)
            yield AskRead(number, tuple(renewed), tuple(seen))


class _Run(msgspec.Struct):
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
    last: int = 0
    reason: Reason | None = None
    first_rejected: int = 0


class ForwardSequencer:
    """The leader's check that each follower's batches are accepted in order and at most once."""

    def __init__(self) -> None:
        self._runs: dict[int, _Run] = {}

    def accept(self, forward: Forward, admit: Callable[[Proposal], Reason | None]) -> list[Refused]:
        """Offer an in-order batch's writes to ``admit``, and return the rejections to send back."""
        origin = forward.proposals[0].origin.incarnation
        run = self._runs.get(origin)
        if run is None or forward.run > run.number:
            run = self._runs[origin] = _Run(forward.run)
        if (forward.run, forward.number) < (run.number, run.batches):
            return []  # A duplicate, or superseded by a newer attempt.
        if forward.number > run.batches:
            return [Refused(Reason.GAP, _sequences(forward), origin, run.number, run.first_rejected or run.last + 1)]
        run.batches += 1
        run.last = forward.proposals[-1].origin.sequence
        rejected: dict[Reason, list[int]] = {}
        for proposal in forward.proposals:
            # A write that follows a rejected one is rejected for the same reason, however small it is.
            is_blocked = run.reason is Reason.OVERLOADED or (run.reason is Reason.FULL and grows(proposal.command))
            reason = run.reason if is_blocked else admit(proposal)
            if reason is not None:
                run.reason = reason
                rejected.setdefault(reason, []).append(proposal.origin.sequence)
        if rejected and not run.first_rejected:
            run.first_rejected = min(map(min, rejected.values()))
        return [Refused(why, tuple(each), origin, run.number, run.first_rejected) for why, each in rejected.items()]


def reject_as_non_leader(forward: Forward) -> Refused:
    """Return the rejection from a node that is not the leader in the batch's term."""
    sequences = _sequences(forward)
    return Refused(Reason.NOT_LEADER, sequences, forward.proposals[0].origin.incarnation, forward.run, sequences[0])


def _sequences(forward: Forward) -> tuple[int, ...]:
    return tuple(each.origin.sequence for each in forward.proposals)
