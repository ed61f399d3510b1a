"""Detection of stale data directories, which were rolled back to an older copy (DESIGN: Identity).

A member with a stale data directory could vote twice in one term, and could lack entries that a quorum relies on it to
have. Each node therefore keeps a *durable watermark* for every peer: the highest state that the peer's messages prove
to have been on its disk (thesis 3.3). Once per process run of the peer, the node compares the peer's startup state with
that watermark. A valid run never starts below the watermark of an earlier run.

A watermark consists of a term and the index of an entry of that same term. A member's term only increases, and no other
leader truncates its log while it stays in one term. A run that starts in the watermark's term must therefore have the
watermark's entry, and a run that starts in an older term is stale. Nothing can be concluded about a run that starts in
a later term, as this example shows (entries are written term/index):

    In a group of five, only n3 acknowledges 1/5, 1/6 and 1/7 to n1, and then n1 is partitioned. n2 becomes the leader
    of term 2 with a log that ends in 1/4 and 2/5, and truncates the log of n3 to match. n3 then restarts in term 2
    with last index 5, which is less than it acknowledged to n1. This run is valid, and n1, which has been paused
    meanwhile, must not reject it.

Only acknowledgements of entries from the current term raise the watermark's index. This is sufficient, because a leader
commits only such entries by counting replicas (thesis 3.6.2), and the first of them precedes every write that it
acknowledges to a client.
"""

from typing import NamedTuple

import msgspec

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft.messages import (
    AppendEntries,
    AppendReply,
    EntryId,
    Heartbeat,
    Message,
    RequestVote,
    TimeoutNow,
    VoteReply,
)

MAX_LIVES = 64
"""The number of runs per member whose verdict is cached. Far fewer processes of one member are alive at once."""
MAX_REMEMBERED = 64
"""The number of members tracked, which exceeds the size of any group."""


class Begun(msgspec.Struct, frozen=True):
    """The term and last entry that a replica loaded from disk at startup, before it processed any message."""

    life: int
    """The unique ID of this process run."""
    term: Term
    last: EntryId


class Shown(NamedTuple):
    """State that is known to have been durable on a member's disk. A greater tuple means more state."""

    term: Term = Term(0)
    entry: Index = Index(0)
    """The index of an entry of ``term``, or 0 if none is known."""


NOTHING_SHOWN = Shown()


def shown_by(message: Message, *, own_entry: bool) -> Shown:
    """Return the state that a message proves to be durable on its sender's disk.

    Some messages prove nothing. Heartbeat replies and pre-vote replies are sent without waiting for the disk, so a
    power loss may revert their term. The next run then starts with a lower term and is still valid.

    Args:
        message: The received message.
        own_entry: Whether the entry that the message acknowledges is known to be from the message's term.
    """
    match message:
        case AppendReply(term, match, rejected):
            return Shown(term, match if own_entry and not rejected else Index(0))
        case Heartbeat(term, durable=durable):
            return Shown(term, durable)
        case AppendEntries() | TimeoutNow() | RequestVote(pre=False) | VoteReply(pre=False):
            return Shown(message.term)
        case _:
            return NOTHING_SHOWN


def has_forgotten(begun: Begun, shown: Shown) -> bool:
    """Return whether a run started below the watermark of an earlier run on the same data directory."""
    return (begun.term, begun.last.index if begun.last.term == begun.term else 0) < shown


class _Remembered:
    def __init__(self, incarnation: int) -> None:
        self.incarnation = incarnation
        self.shown = NOTHING_SHOWN
        self.verdicts: dict[int, str | None] = {}
        """The verdict for each run ID.

        It is computed once, before any message of that run is processed, so a run is never compared with its own
        messages.
        """


class Lives:
    """Tracks the durable watermarks of all peers that this node has connected with since it started."""

    def __init__(self) -> None:
        self._known: dict[NodeId, _Remembered] = {}

    def objection(self, node: NodeId, incarnation: int, begun: Begun) -> str | None:
        """Return an error message if this run of ``node`` has a stale data directory, otherwise None.

        Call this for every new connection, before passing any of its messages to the core.
        """
        known = self._known.get(node)
        if known is None or known.incarnation != incarnation:
            self._known.pop(node, None)
            known = self._known[node] = _Remembered(incarnation)
            if len(self._known) > MAX_REMEMBERED:
                del self._known[next(iter(self._known))]
        if begun.life not in known.verdicts:
            known.verdicts[begun.life] = _verdict(node, begun, known.shown)
            if len(known.verdicts) > MAX_LIVES:
                del known.verdicts[next(iter(known.verdicts))]
        return known.verdicts[begun.life]

    def heard(self, node: NodeId, message: Message, *, own_entry: bool) -> None:
        """Update the watermark of ``node`` from a message. Peers that were never checked are ignored."""
        known = self._known.get(node)
        if known is not None:
            known.shown = max(known.shown, shown_by(message, own_entry=own_entry))


def _verdict(node: NodeId, begun: Begun, shown: Shown) -> str | None:
    if not has_forgotten(begun, shown):
        return None
    entry = f" and durable index {shown.entry}" if shown.entry else ""
    return (
        f"the data directory of {node} was rolled back to an older copy: it had reached term {shown.term}{entry}, "
        f"but started with term {begun.term} and last index {begun.last.index} (from term {begun.last.term})"
    )
