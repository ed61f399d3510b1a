"""What came in at this node and another one leads: given to the leader, and given again until it is answered.

What other nodes forward to a leader, in letters: each is taken only behind the one before.

Counter-example: while the store stalls a letter is dropped, and the one behind it taken. What the first had is given
again after three seconds, behind appends that its client had sent later. Or: a write finds no room, what was sent
behind it does, and the refusal is lost on its way. The first comes again, too late.
"""

from collections.abc import Callable
from typing import Generic

import msgspec

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import KIB, MAX_ENTRY_BYTES
from durable_streams_cluster.replica.messages import AskRead, Forward, PeerMessage, ReadAnswer, Reason, Refused
from durable_streams_cluster.replica.proposals import Proposals, W
from durable_streams_cluster.replica.read_barrier import Barriers, R
from durable_streams_cluster.storage.codecs import Proposal
from durable_streams_cluster.streams.commands import grows

GIVE_AGAIN_TICKS = 60
"""If what has waited longest here is not answered for so long, it may be lost. Connections that break are noticed
sooner; this is for what a peer dropped."""
BYTES_PER_TICK = 128 * KIB
"""A tick more for so many bytes of it: it travels to the leader and on from there, and two of it take twice as long."""

_NOBODY: tuple[Term, NodeId | None] = (Term(0), None)


class _Oldest:
    """What has waited longest: one that a peer dropped must not wait for as long as others are answered."""

    def __init__(self) -> None:
        self.number = 0
        self.ticks = 0
        """For which it was that, since it was given to a leader."""

    def wait(self, number: int) -> int:
        """A tick passed, and this is it now; 0: nothing waits."""
        self.ticks = self.ticks + 1 if number and number == self.number else 0
        self.number = number
        return self.ticks


class Following(Generic[W, R]):
    """Which leader has got the writes and reads that wait here."""

    def __init__(self, own: Proposals[W], barriers: Barriers[R]) -> None:
        self._own = own
        self._barriers = barriers
        self._given_to = _NOBODY
        """The term and the leader that what is open was given to."""
        self._turned_away = False
        """The node that is taken for the leader gave something back: nothing is given to it until the next tick."""
        self._write, self._read = _Oldest(), _Oldest()
        self._upto: Index | None = None
        """A write that is not seen in the log up to here is lost; None: there is no reason to think so."""

    def tick(self, *, leads: bool, applied: Index, leader_has: Index) -> None:
        """Time passed.

        Args:
            leads: what this node gave itself is in its log, and is not lost.
            applied: so far the log was applied here.
            leader_has: so far the leader's had come, as was heard last.

        """
        self._turned_away = False
        if leads:
            self._write, self._read = _Oldest(), _Oldest()
            return
        if self._read.wait(self._barriers.oldest) >= GIVE_AGAIN_TICKS:
            self._read.ticks = 0
            self._barriers.ask_again()
        patience = GIVE_AGAIN_TICKS + self._own.oldest_bytes // BYTES_PER_TICK
        if self._write.wait(self._own.oldest) < patience:
            self._upto = None
            return
        # It was given long ago: if it arrived, it is in the log by now. Counter-example for not looking there: disks
        # are slow, and what comes now is applied in four seconds. All that waits would be given again after three, so
        # that more comes than before, and nothing is ever in time again.
        if self._upto is None:
            self._upto = leader_has
        if applied >= self._upto:
            self._given_to = _NOBODY

    def lost(self, peer: NodeId) -> None:
        """What was sent to ``peer`` may be lost."""
        if peer == self._given_to[1]:
            self._given_to, self._turned_away = _NOBODY, True

    def led_by(self, term: Term, leader: NodeId | None) -> None:
        """Who leads now, perhaps this node: when it is another, or may not have got what waits, it gets all of it."""
        if (term, leader) != self._given_to:
            self._given_to = (term, leader)
            self._write.ticks = self._read.ticks = 0
            self._own.give_all_again()
            self._barriers.ask_again()

    def refused(self, refusal: Refused) -> list[tuple[W, Reason]]:
        """A node did not take writes; the tokens of those that are certainly not stored, and why."""
        if refusal.incarnation != self._own.incarnation:
            return []  # They were an earlier life's.
        for_good = refusal.reason in (Reason.OVERLOADED, Reason.FULL)
        ended = self._own.refused(refusal.sequences, refusal.run, for_good=for_good)
        if refusal.run == self._own.run:  # Else what was left of them is behind what was given again since.
            if refusal.again:
                self._own.give_again(refusal.again)
                if for_good:  # Nor does what is behind it find room, and it need not wait to hear that.
                    ended += self._own.refuse(grows if refusal.reason is Reason.FULL else lambda _: True)
            self._turned_away |= self._own.waits or not for_good  # with what it refused: not at once again
        return [(own.token, refusal.reason) for own in ended]

    def answered(self, answer: ReadAnswer) -> None:
        """A node answered a read, or does not lead."""
        self._turned_away |= answer.index is None
        self._barriers.answered(answer.number, answer.index)

    @property
    def has_more(self) -> bool:
        """Whether ``give`` has a write."""
        return self._own.waits and not self._turned_away and not self._own.is_held(MAX_ENTRY_BYTES)

    def give(self, send: Callable[[PeerMessage], None]) -> None:
        """Give the leader, which is another node, what no leader has got."""
        if self._turned_away:
            return
        while self._own.waits and not self._own.is_held(MAX_ENTRY_BYTES):
            taken = self._own.take(MAX_ENTRY_BYTES)
            if taken:
                proposals = tuple(own.proposal for own in taken)
                send(Forward(proposals, self._given_to[0], self._own.run, self._own.letters - 1))
        asked = self._barriers.ask()
        if asked is not None:
            number, barriers = asked
            renewed = dict.fromkeys(each.path for each in barriers if each.path is not None and each.renews)
            seen = dict.fromkeys(each.path for each in barriers if each.path is not None and not each.renews)
            send(AskRead(number, tuple(renewed), tuple(seen)))


class _Run(msgspec.Struct):
    """The letters of one life of a node since it began anew."""

    number: int
    letters: int = 0
    """How many came."""
    last: int = 0
    """The last write that was taken, or refused for good."""
    reason: Reason | None = None
    """Why a write was refused last."""
    again: int = 0
    """The first write that was refused. It may come again: none behind it is taken before its sender begins anew."""


class Letters:
    """Of all nodes."""

    def __init__(self) -> None:
        self._runs: dict[int, _Run] = {}

    def take(self, forward: Forward, take: Callable[[Proposal], Reason | None]) -> list[Refused]:
        """Take the writes of a letter, or say which are refused; ``take`` takes one, or says why not."""
        origin = forward.proposals[0].origin.incarnation
        run = self._runs.get(origin)
        if run is None or forward.run > run.number:
            run = self._runs[origin] = _Run(forward.run)
        if (forward.run, forward.number) < (run.number, run.letters):
            return []  # It came twice, or all that it has was given again since.
        if forward.number > run.letters:
            return [Refused(Reason.GAP, _sequences(forward), origin, run.number, run.again or run.last + 1)]
        run.letters += 1
        run.last = forward.proposals[-1].origin.sequence
        refused: dict[Reason, list[int]] = {}
        for proposal in forward.proposals:
            # Nor does what is behind one that finds no room find any, however small.
            behind = run.reason is Reason.OVERLOADED or (run.reason is Reason.FULL and grows(proposal.command))
            reason = run.reason if behind else take(proposal)
            if reason is not None:
                run.reason = reason
                refused.setdefault(reason, []).append(proposal.origin.sequence)
        if refused and not run.again:
            run.again = min(map(min, refused.values()))
        return [Refused(reason, tuple(each), origin, run.number, run.again) for reason, each in refused.items()]


def by_no_leader(forward: Forward) -> Refused:
    """The answer of a node that does not lead, or not in the term that the sender knows."""
    sequences = _sequences(forward)
    return Refused(Reason.NOT_LEADER, sequences, forward.proposals[0].origin.incarnation, forward.run, sequences[0])


def _sequences(forward: Forward) -> tuple[int, ...]:
    return tuple(each.origin.sequence for each in forward.proposals)
