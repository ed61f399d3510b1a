"""Detection of stale data directories, which were rolled back to an older copy.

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

See docs/design/membership.md#stale-data-directories.
"""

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

MAX_TRACKED_RUNS = 64
"""The number of runs per member whose verdict is cached. Far fewer processes of one member are alive at once."""
MAX_TRACKED_PEERS = 64
"""The number of members tracked, which exceeds the size of any group."""


class StartupState(msgspec.Struct, frozen=True):
    """The term and last entry that a replica loaded from disk at startup, before it processed any message."""

    run_id: int
    """The unique ID of this process run."""
    term: Term
    last: EntryId


class DurableWatermark(msgspec.Struct, frozen=True, order=True):
    """State that is known to have been durable on a member's disk. A greater watermark means more state."""

    term: Term = Term(0)
    last_index: Index = Index(0)
    """The index of an entry of ``term``, or 0 if none is known."""


ZERO_WATERMARK = DurableWatermark()


def watermark_from(message: Message, *, acks_current_term: bool) -> DurableWatermark:
    """Return the state that a message proves to be durable on its sender's disk.

    Some messages prove nothing. Heartbeat replies and pre-vote replies are sent without waiting for the disk, so a
    power loss may revert their term. The next run then starts with a lower term and is still valid.

    Args:
        message: The received message.
        acks_current_term: Whether the entry that the message acknowledges is known to be from the message's term.
    """
    match message:
        case AppendReply(term, match, rejected):
            return DurableWatermark(term, match if acks_current_term and not rejected else Index(0))
        case Heartbeat(term, durable=durable):
            return DurableWatermark(term, durable)
        case AppendEntries() | TimeoutNow() | RequestVote(pre_vote=False) | VoteReply(pre_vote=False):
            return DurableWatermark(message.term)
        case _:
            return ZERO_WATERMARK


def is_rolled_back(startup_state: StartupState, watermark: DurableWatermark) -> bool:
    """Return whether a run started below the watermark of an earlier run on the same data directory."""
    last_index = startup_state.last.index if startup_state.last.term == startup_state.term else Index(0)
    return DurableWatermark(startup_state.term, last_index) < watermark


class _PeerRecord:
    def __init__(self, instance_id: int) -> None:
        self.instance_id = instance_id
        self.watermark = ZERO_WATERMARK
        self.verdicts: dict[int, str | None] = {}
        """The verdict for each run ID.

        It is computed once, before any message of that run is processed, so a run is never compared with its own
        messages.
        """


class RollbackDetector:
    """Tracker of the durable watermarks of all peers that this node has connected with since it started."""

    def __init__(self) -> None:
        self._peers: dict[NodeId, _PeerRecord] = {}

    def check(self, node: NodeId, instance_id: int, startup_state: StartupState) -> str | None:
        """Return an error message if this run of ``node`` has a stale data directory, otherwise None.

        Call this for every new connection, before passing any of its messages to the core.
        """
        peer = self._peers.get(node)
        if peer is None or peer.instance_id != instance_id:
            self._peers.pop(node, None)
            peer = self._peers[node] = _PeerRecord(instance_id)
            if len(self._peers) > MAX_TRACKED_PEERS:
                del self._peers[next(iter(self._peers))]
        if startup_state.run_id not in peer.verdicts:
            peer.verdicts[startup_state.run_id] = _rollback_error(node, startup_state, peer.watermark)
            if len(peer.verdicts) > MAX_TRACKED_RUNS:
                del peer.verdicts[next(iter(peer.verdicts))]
        return peer.verdicts[startup_state.run_id]

    def observe(self, node: NodeId, message: Message, *, acks_current_term: bool) -> None:
        """Update the watermark of ``node`` from a message. Peers that were never checked are ignored."""
        peer = self._peers.get(node)
        if peer is not None:
            peer.watermark = max(peer.watermark, watermark_from(message, acks_current_term=acks_current_term))


def _rollback_error(node: NodeId, startup_state: StartupState, watermark: DurableWatermark) -> str | None:
    if not is_rolled_back(startup_state, watermark):
        return None
    entry = f" and durable index {watermark.last_index}" if watermark.last_index else ""
    return (
        f"the data directory of {node} was rolled back to an older copy: it had reached term {watermark.term}{entry}, "
        f"but started with term {startup_state.term} and last index {startup_state.last.index} "
        f"(from term {startup_state.last.term})"
    )
