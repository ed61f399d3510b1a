"""Local writes, which are numbered and resent to each new leader until this node applies them."""

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable

import msgspec

from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.replica.sessions import Sessions
from durable_streams_cluster.storage.codecs import Origin, Proposal
from durable_streams_cluster.streams.commands import Command

WINDOW_BYTES = 4 * MIB
"""Maximum bytes in flight to the leader: half of a peer connection's send buffer.

Without this limit, a backlog of 30 MiB was mostly dropped and resent on every tick for as long as new writes arrived.
Only an eighth of the appends were stored.
"""


class PendingProposal[W](msgspec.Struct):
    """A local write whose outcome is not known yet. The caller's ``token`` is returned with the result."""

    proposal: Proposal
    token: W
    size: int
    """Upper bound on the encoded size, in bytes."""
    since_ms: int
    sent_attempts: list[int] = []
    """The attempts in which a leader was sent this write and did not reject it. If any, the write may be in a log."""


class ProposalQueue[W]:
    """The unresolved local writes, ordered by sequence number."""

    def __init__(self, run_id: int) -> None:
        """Create an empty queue. ``run_id`` must be unique among all runs of all nodes."""
        self.run_id = run_id
        self._last_sequence = 0
        self._open: OrderedDict[int, PendingProposal[W]] = OrderedDict()
        self._unsent: deque[PendingProposal[W]] = deque()
        self.attempt = 1
        self.batches_sent = 0
        """The current forwarding attempt (see ``ForwardedBatch``), and the number of batches sent in it."""
        self._inflight_bytes = 0
        """Total size of the writes that were sent and are not queued for resending."""

    def __len__(self) -> int:
        return len(self._open)

    def add(self, command: Command, token: W, size: int, now_ms: int) -> None:
        """Queue a write under the next sequence number."""
        self._last_sequence += 1
        pending = PendingProposal(Proposal(Origin(self.run_id, self._last_sequence), command), token, size, now_ms)
        self._open[self._last_sequence] = pending
        self._unsent.append(pending)

    def take(self, max_bytes: int) -> list[PendingProposal[W]]:
        """Return the next unsent writes and mark them as sent. Only a batch of one may exceed ``max_bytes``."""
        batch: list[PendingProposal[W]] = []
        size = 0
        while self._unsent:
            pending = self._unsent[0]
            if pending.proposal.origin.sequence in self._open:
                size += pending.size
                if batch and size > max_bytes:
                    break
                pending.sent_attempts.append(self.attempt)
                self._inflight_bytes += pending.size
                batch.append(pending)
            self._unsent.popleft()
        self.batches_sent += bool(batch)
        return batch

    def must_wait(self, max_bytes: int) -> bool:
        """Return whether the next unsent write must wait for the writes in flight.

        It waits if the window is full, or if it or the oldest open write is larger than ``max_bytes``. The transport
        sends large messages separately from small ones and may reorder the two, so a large write must be the only one
        in flight.
        """
        while self._unsent and self._unsent[0].proposal.origin.sequence not in self._open:
            self._unsent.popleft()
        if not self._unsent:
            return False
        oldest = self._open[self.oldest_sequence]
        next_unsent = self._unsent[0]
        if self._inflight_bytes and self._inflight_bytes + next_unsent.size > WINDOW_BYTES:
            return True
        return oldest is not next_unsent and max(oldest.size, next_unsent.size) > max_bytes

    @property
    def has_unsent(self) -> bool:
        """Whether any write is queued for sending."""
        return bool(self._unsent)

    @property
    def oldest_sequence(self) -> int:
        """The sequence number of the oldest unresolved write; 0 if there is none."""
        return next(iter(self._open), 0)

    @property
    def oldest_bytes(self) -> int:
        """The size of the oldest unresolved write; 0 if there is none."""
        return self._open[self.oldest_sequence].size if self._open else 0

    def requeue_all(self) -> None:
        """Queue all unresolved writes for resending, after a leader change or possible message loss."""
        self.requeue_from(0)

    def requeue_from(self, first: int) -> None:
        """Start a new attempt that resends the write ``first`` and, to preserve their order, all later writes.

        Writes that are already queued stay queued. The queue is always a suffix of the open writes, so the longer of
        the two suffixes covers both.
        """
        if self._unsent:
            first = min(first, self._unsent[0].proposal.origin.sequence)
        self._unsent = deque(pending for sequence, pending in self._open.items() if sequence >= first)
        self._inflight_bytes = sum(pending.size for sequence, pending in self._open.items() if sequence < first)
        self.attempt = self.attempt + 1
        self.batches_sent = 0

    def on_applied(self, sequence: int) -> PendingProposal[W] | None:
        """Remove and return a write that was applied. Return None if it was already abandoned."""
        return self._remove(sequence) if sequence in self._open else None

    def _remove(self, sequence: int) -> PendingProposal[W]:
        pending = self._open.pop(sequence)
        if not self._unsent or sequence < self._unsent[0].proposal.origin.sequence:
            self._inflight_bytes -= pending.size
        return pending

    def on_snapshot(self, sessions: Sessions) -> list[PendingProposal[W]]:
        """Remove and return the writes that an installed snapshot includes. Their outcomes are unknown."""
        applied = [sequence for sequence in self._open if not sessions.is_new(self.run_id, sequence)]
        return [self._remove(sequence) for sequence in applied]

    def on_rejected(self, sequences: Iterable[int], attempt: int, *, is_final: bool) -> list[PendingProposal[W]]:
        """Record that the leader rejected these writes in the given attempt.

        Returns:
            If ``is_final``, the writes that are certainly in no log. They are removed and never resent.
        """
        rejected = [self._open[sequence] for sequence in sequences if sequence in self._open]
        for pending in rejected:
            if attempt in pending.sent_attempts:
                pending.sent_attempts.remove(attempt)
        return [
            self._remove(pending.proposal.origin.sequence)
            for pending in rejected
            if is_final and not pending.sent_attempts
        ]

    def reject_unsent(self, predicate: Callable[[PendingProposal[W]], bool]) -> list[PendingProposal[W]]:
        """Remove and return the writes that match ``predicate`` and are certainly in no log."""
        rejected = [
            sequence for sequence, pending in self._open.items() if not pending.sent_attempts and predicate(pending)
        ]
        removed = [self._remove(sequence) for sequence in rejected]
        if removed:  # Without a leader nothing drains this queue, so the writes would stay in memory.
            self._unsent = deque(pending for pending in self._unsent if pending.proposal.origin.sequence in self._open)
        return removed

    def abandon(self, before_ms: int, *, include_sent: bool = True) -> tuple[list[W], list[W]]:
        """Remove the writes that have waited since before ``before_ms``.

        With ``include_sent=False``, keep the writes that a leader may have received.

        Returns:
            The tokens of the writes that are certainly in no log, and the tokens of those that may be in one.
        """
        overdue = []
        for sequence, pending in self._open.items():
            if pending.since_ms >= before_ms:
                break  # The writes are in arrival order.
            if include_sent or not pending.sent_attempts:
                overdue.append(sequence)
        abandoned = [self._remove(sequence) for sequence in overdue]
        while self._unsent and self._unsent[0].proposal.origin.sequence not in self._open:
            self._unsent.popleft()  # Without a leader nothing drains this queue, so the writes would stay in memory.
        withdrawn = [pending.token for pending in abandoned if not pending.sent_attempts]
        unknown = [pending.token for pending in abandoned if pending.sent_attempts]
        return withdrawn, unknown
