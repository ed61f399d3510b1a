"""The output of the Raft core: ``Ready`` and its events.

The required order of writes and messages is expressed as data, so that tests can check it.
"""

import msgspec

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft.membership import Membership
from durable_streams_cluster.raft.messages import Entry, HardState, Outgoing, SnapshotMeta
from durable_streams_cluster.raft.read_index import ReadContext


class BecameLeader(msgspec.Struct, frozen=True):
    """This node became the leader of ``term``."""

    node: NodeId
    term: Term


class LeaderChanged(msgspec.Struct, frozen=True):
    """The known leader changed. ``leader`` is None if there is no known leader."""

    leader: NodeId | None
    term: Term


class SteppedDown(msgspec.Struct, frozen=True):
    """This node stopped being the leader of ``term``."""

    term: Term
    reason: str


class LogTruncated(msgspec.Struct, frozen=True):
    """The uncommitted entries from ``index`` onward were replaced by those of another leader."""

    index: Index


class SlowLeaderTransfer(msgspec.Struct, frozen=True):
    """This node started a leadership transfer because its disk is far slower than the transferee's."""

    transferee: NodeId


class SnapshotNeeded(msgspec.Struct, frozen=True):
    """``node`` needs compacted entries. The caller sends a snapshot, then calls ``RaftCore.report_snapshot_done``."""

    node: NodeId


class MembershipChanged(msgspec.Struct, frozen=True):
    """The effective membership changed, because a membership entry was appended, truncated or restored."""

    membership: Membership


Event = (
    BecameLeader | LeaderChanged | SteppedDown | LogTruncated | SlowLeaderTransfer | SnapshotNeeded | MembershipChanged
)


class Ready(msgspec.Struct, frozen=True):
    """A batch of work for the caller: state to persist, messages to send, entries to apply and reads to serve.

    The caller must process it in this order:

    1. Add ``hard_state``, ``snapshot`` and ``entries`` to one write batch, in that order. A snapshot replaces the state
       machine and the whole log. If the index of the first entry is already in the log, the log is truncated from that
       index, even if it becomes shorter as a result.
    2. Send ``send_now`` at any time. The leader replicates in parallel with its own disk write (thesis 10.2.1).
    3. When the batch is durable, call ``RaftCore.persisted`` with the sequence number, and only then send
       ``send_once_durable``.
    4. Apply ``committed`` in order, then call ``RaftCore.applied``.
    5. Serve each of ``reads`` once its index is applied and visible. This node cannot serve ``failed_reads``.

    Writes are pipelined: the caller may request the next ``Ready`` before calling ``persisted``, and reporting one
    sequence number as durable covers all lower ones. Completions are identified by sequence number rather than by
    (term, index) to avoid an ABA problem. An entry can be overwritten and restored while an older write of it is in
    flight, and that write's completion would be mistaken for the newer one's.
    """

    ready_seq: int
    hard_state: HardState | None = None
    snapshot: SnapshotMeta | None = None
    entries: tuple[Entry, ...] = ()
    send_now: tuple[Outgoing, ...] = ()
    send_once_durable: tuple[Outgoing, ...] = ()
    committed: tuple[Entry, ...] = ()
    committed_index: Index = Index(0)
    reads: tuple[tuple[ReadContext, Index], ...] = ()
    failed_reads: tuple[ReadContext, ...] = ()
    events: tuple[Event, ...] = ()

    @property
    def must_sync(self) -> bool:
        """Whether the write batch contains anything that must be fsynced."""
        return self.hard_state is not None or self.snapshot is not None or bool(self.entries)
