"""What other nodes forward to a leader, in letters: each is taken only behind the one before.

Counter-example: while the store stalls a letter is dropped, and the one behind it taken. What the first had is given
again after three seconds, behind appends that its client had sent later. Or: a write finds no room, what was sent
behind it does, and the refusal is lost on its way. The first comes again, too late.
"""

from collections.abc import Callable

import msgspec

from durable_streams_cluster.replica.exchange import Forward, Reason, Refused
from durable_streams_cluster.storage.codecs import Proposal
from durable_streams_cluster.streams.commands import grows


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
        if run is None or forward.run > run.number or not forward.run:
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
