"""The writes that came in at this node: numbered, and given to leader after leader until they are seen in the log."""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

import msgspec

from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.replica.sessions import Sessions
from durable_streams_cluster.storage.codecs import Origin, Proposal
from durable_streams_cluster.streams.commands import Append, Command, Compact, Create, Delete

WINDOW_BYTES = 4 * MIB
"""Under way to a leader at a time: half of what a connection keeps for it. Counter-example without: 30 MiB wait, most
of it is dropped, and given again with the next tick, for as long as others come: an eighth of the appends is stored."""


W = TypeVar("W")
"""The caller's token for a write, returned with the write's result."""


class PendingProposal(msgspec.Struct, Generic[W]):
    """A local write whose outcome is not known yet."""

    proposal: Proposal
    token: W
    size: int
    """Bytes in an entry, at most."""
    since_ms: int
    given: list[int] = []
    """In which runs a leader was given it, that did not say that it did not take it: so it may be in a log."""


class Proposals(Generic[W]):
    """By sequence number, in order."""

    def __init__(self, incarnation: int) -> None:
        """``incarnation`` names this life of this node; no other life of any node has it."""
        self.incarnation = incarnation
        self._last = 0
        self._open: dict[int, PendingProposal[W]] = {}
        self._unsent: deque[PendingProposal[W]] = deque()
        self.run, self.letters = 1, 0
        """See ``Forward``: grows whenever some are given again; and how often some were taken since."""
        self._given_bytes = 0
        """Of those that were given, and do not wait to be given again."""

    def __len__(self) -> int:
        return len(self._open)

    def add(self, command: Command, token: W, size: int, now_ms: int) -> None:
        """Take one in."""
        self._last += 1
        own = PendingProposal(Proposal(Origin(self.incarnation, self._last), command), token, size, now_ms)
        self._open[self._last] = own
        self._unsent.append(own)

    def take(self, max_bytes: int) -> list[PendingProposal[W]]:
        """Those that no leader was given: one at least, if there is one, then up to ``max_bytes``."""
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
        """Whether the next one has to wait for one that a leader was given: so much is under way, or either is large.

        One that is larger than ``max_bytes`` travels apart from the others, and might overtake them, or they it: it is
        under way alone.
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
        """Whether some were not given to a leader."""
        return bool(self._unsent)

    @property
    def waiting(self) -> int:
        """How many these are, at most."""
        return len(self._unsent)

    @property
    def oldest(self) -> int:
        """The number of the one that has waited longest; 0 when none waits."""
        return next(iter(self._open), 0)

    @property
    def oldest_bytes(self) -> int:
        """How large that one is."""
        return self._open[self.oldest].size if self._open else 0

    def give_all_again(self) -> None:
        """Another leader, or one that may not have got them: all that are not seen in the log, in order."""
        self.give_again(0)

    def give_again(self, first: int) -> None:
        """One was refused, and comes again. To keep the order, so do all behind it.

        Those that wait already go on waiting: what waits is the end of all that are open, and the longer end has both.
        """
        if self._unsent:
            first = min(first, self._unsent[0].proposal.origin.sequence)
        self._unsent = deque(own for number, own in self._open.items() if number >= first)
        self._given_bytes = sum(own.size for number, own in self._open.items() if number < first)
        self.run, self.letters = self.run + 1, 0

    def applied(self, sequence: int) -> PendingProposal[W] | None:
        """One is seen in the log; None if nobody waits for it any more."""
        return self._end(sequence) if sequence in self._open else None

    def _end(self, sequence: int) -> PendingProposal[W]:
        own = self._open.pop(sequence)
        if not self._unsent or sequence < self._unsent[0].proposal.origin.sequence:
            self._given_bytes -= own.size
        return own

    def settled(self, sessions: Sessions) -> list[PendingProposal[W]]:
        """A snapshot took the place of the log: those whose outcome is in no log that this node will see."""
        applied = [number for number in self._open if not sessions.is_new(self.incarnation, number)]
        return [self._end(number) for number in applied]

    def refused(self, sequences: Iterable[int], run: int, *, for_good: bool) -> list[PendingProposal[W]]:
        """Record that the leader rejected these proposals in the given run.

        Returns:
            With ``for_good``, those that are certainly in no log, and are not given again.
        """
        own = [self._open[each] for each in sequences if each in self._open]
        for each in own:
            if run in each.given:
                each.given.remove(run)
        return [self._end(each.proposal.origin.sequence) for each in own if for_good and not each.given]

    def refuse(self, of: Callable[[Command], bool]) -> list[PendingProposal[W]]:
        """End those of some kind that no leader ever got."""
        ended = [number for number, own in self._open.items() if not own.given and of(own.proposal.command)]
        return [self._end(number) for number in ended]

    def give_up(self, before_ms: int, *, given: bool = True) -> tuple[list[W], list[W]]:
        """Forget those that have waited since before ``before_ms``; not ``given``: only those that no leader was given.

        Returns:
            Tokens of those that no leader ever was given, and of those that may be in a log.
        """
        old = []
        for sequence, own in self._open.items():
            if own.since_ms >= before_ms:
                break  # They came in in this order.
            if given or not own.given:
                old.append(sequence)
        given_up = [self._end(sequence) for sequence in old]
        while self._unsent and self._unsent[0].proposal.origin.sequence not in self._open:
            self._unsent.popleft()  # Where no leader takes any, nobody else would: they would stay with all they hold.
        return [own.token for own in given_up if not own.given], [own.token for own in given_up if own.given]


DROPPED_BYTES = 7 * KIB
"""What a deletion counts beside itself: it deletes many keys, and an entry is applied whole."""


def size_of(command: Command) -> int:
    """Bytes of a command in an entry, at most: a character takes up to four, what is not counted up to 1 KiB."""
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
