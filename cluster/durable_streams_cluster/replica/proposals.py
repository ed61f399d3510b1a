"""Local writes, which are numbered and resent to each new leader until this node applies them."""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

import msgspec

from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.replica.sessions import Sessions
from durable_streams_cluster.storage.codecs import Origin, Proposal
from durable_streams_cluster.streams.commands import Append, Command, Compact, Create, Delete

WINDOW_BYTES = 4 * MIB
"""Maximum bytes in flight to the leader: half of a peer connection's send buffer.

Without this limit, a backlog of 30 MiB was mostly dropped and resent on every tick for as long as new writes arrived.
Only an eighth of the appends were stored.
"""


W = TypeVar("W")
"""The caller's token for a write, returned with the write's result."""


class PendingProposal(msgspec.Struct, Generic[W]):
    """A local write whose outcome is not known yet."""

    proposal: Proposal
    token: W
    size: int
    """Upper bound on the encoded size, in bytes."""
    since_ms: int
    given: list[int] = []
    """The attempts in which a leader was sent this write and did not reject it. If any, the write may be in a log."""


class Proposals(Generic[W]):
    """The unresolved local writes, ordered by sequence number."""

    def __init__(self, incarnation: int) -> None:
        """Create an empty queue. ``run_id`` must be unique among all runs of all nodes."""
        self.incarnation = incarnation
        self._last = 0
        self._open: dict[int, PendingProposal[W]] = {}
        self._unsent: deque[PendingProposal[W]] = deque()
        self.run, self.letters = 1, 0
        """The current forwarding attempt (see ``Forward``), and the number of batches sent in it."""
        self._given_bytes = 0
        """Total size of the writes that were sent and are not queued for resending."""

    def __len__(self) -> int:
        return len(self._open)

    def add(self, command: Command, token: W, size: int, now_ms: int) -> None:
        """Queue a write under the next sequence number."""
        self._last += 1
        own = PendingProposal(Proposal(Origin(self.incarnation, self._last), command), token, size, now_ms)
        self._open[self._last] = own
        self._unsent.append(own)

    def take(self, max_bytes: int) -> list[PendingProposal[W]]:
        """Return the next unsent writes and mark them as sent. Only a batch of one may exceed ``max_bytes``."""
        taken: list[PendingProposal[W]] = []
        size = 0
        while self._unsent:
            own = self._unsent[0]
            if own.proposal.origin.sequence in self._open:
                size += own.size
                if taken and size > max_bytes:
                    break
                own.given.append(self.run)
                self._given_bytes += own.size
                taken.append(own)
            self._unsent.popleft()
        self.letters += bool(taken)
        return taken

    def is_held(self, max_bytes: int) -> bool:
        """Return whether the next unsent write must wait for the writes in flight.

        It waits if the window is full, or if it or the oldest open write is larger than ``max_bytes``. The transport
        sends large messages separately from small ones and may reorder the two, so a large write must be the only one
        in flight.
        """
        while self._unsent and self._unsent[0].proposal.origin.sequence not in self._open:
            self._unsent.popleft()
        if not self._unsent:
            return False
        oldest, following = self._open[self.oldest], self._unsent[0]
        if self._given_bytes and self._given_bytes + following.size > WINDOW_BYTES:
            return True
        return oldest is not following and max(oldest.size, following.size) > max_bytes

    @property
    def waits(self) -> bool:
        """Whether any write is queued for sending."""
        return bool(self._unsent)

    @property
    def waiting(self) -> int:
        """Upper bound on the number of writes that are queued for sending."""
        return len(self._unsent)

    @property
    def oldest(self) -> int:
        """The sequence number of the oldest unresolved write; 0 if there is none."""
        return next(iter(self._open), 0)

    @property
    def oldest_bytes(self) -> int:
        """The size of the oldest unresolved write; 0 if there is none."""
        return self._open[self.oldest].size if self._open else 0

    def give_all_again(self) -> None:
        """Queue all unresolved writes for resending, after a leader change or possible message loss."""
        self.give_again(0)

    def give_again(self, first: int) -> None:
        """Start a new attempt that resends the write ``first`` and, to preserve their order, all later writes.

        Writes that are already queued stay queued. The queue is always a suffix of the open writes, so the longer of
        the two suffixes covers both.
        """
        if self._unsent:
            first = min(first, self._unsent[0].proposal.origin.sequence)
        self._unsent = deque(own for number, own in self._open.items() if number >= first)
        self._given_bytes = sum(own.size for number, own in self._open.items() if number < first)
        self.run, self.letters = self.run + 1, 0

    def applied(self, sequence: int) -> PendingProposal[W] | None:
        """Remove and return a write that was applied. Return None if it was already abandoned."""
        return self._end(sequence) if sequence in self._open else None

    def _end(self, sequence: int) -> PendingProposal[W]:
        own = self._open.pop(sequence)
        if not self._unsent or sequence < self._unsent[0].proposal.origin.sequence:
            self._given_bytes -= own.size
        return own

    def settled(self, sessions: Sessions) -> list[PendingProposal[W]]:
        """Remove and return the writes that an installed snapshot includes. Their outcomes are unknown."""
        applied = [number for number in self._open if not sessions.is_new(self.incarnation, number)]
        return [self._end(number) for number in applied]

    def refused(self, sequences: Iterable[int], run: int, *, for_good: bool) -> list[PendingProposal[W]]:
        """Record that the leader rejected these writes in the given attempt.

        Returns:
            If ``is_final``, the writes that are certainly in no log. They are removed and never resent.
        """
        own = [self._open[each] for each in sequences if each in self._open]
        for each in own:
            if run in each.given:
                each.given.remove(run)
        return [self._end(each.proposal.origin.sequence) for each in own if for_good and not each.given]

    def refuse(self, of: Callable[[Command], bool]) -> list[PendingProposal[W]]:
        """Remove and return the writes that match ``predicate`` and are certainly in no log."""
        ended = [number for number, own in self._open.items() if not own.given and of(own.proposal.command)]
        return [self._end(number) for number in ended]

    def give_up(self, before_ms: int, *, given: bool = True) -> tuple[list[W], list[W]]:
        """Remove the writes that have waited since before ``before_ms``.

        With ``include_sent=False``, keep the writes that a leader may have received.

        Returns:
            The tokens of the writes that are certainly in no log, and the tokens of those that may be in one.
        """
        old = []
        for sequence, own in self._open.items():
            if own.since_ms >= before_ms:
                break  # The writes are in arrival order.
            if given or not own.given:
                old.append(sequence)
        given_up = [self._end(sequence) for sequence in old]
        while self._unsent and self._unsent[0].proposal.origin.sequence not in self._open:
            self._unsent.popleft()  # Without a leader nothing drains this queue, so the writes would stay in memory.
        return [own.token for own in given_up if not own.given], [own.token for own in given_up if own.given]


DROPPED_BYTES = 7 * KIB
"""Extra size charged for a delete, because it removes many keys and an entry is applied atomically."""


def size_of(command: Command) -> int:
    """Return an upper bound on a command's encoded size: 4 bytes per character, plus 1 KiB for other fields."""
    size = 1024 + 4 * len(command.path)
    if isinstance(command, Append):
        size += len(command.body)
    elif isinstance(command, Create):
        size += len(command.body) + (4 * len(command.fork.source) if command.fork is not None else 0)
    elif isinstance(command, Compact):
        size += sum(len(kept.body) + 20 for kept in command.kept)
    elif isinstance(command, Delete):
        size += DROPPED_BYTES
    return size
