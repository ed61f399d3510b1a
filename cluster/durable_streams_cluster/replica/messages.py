"""Peer messages outside the Raft core: forwarded writes, read index requests, snapshot chunks and state hashes."""

from enum import IntEnum

import msgspec

from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import AppendReply, EntryId, HeartbeatReply, Message, VoteReply
from durable_streams_cluster.replica.state_hash import WindowHash
from durable_streams_cluster.storage.codecs import Proposal
from durable_streams_cluster.storage.snapshot import Pair
from durable_streams_cluster.streams.commands import Command, Purge


class UnknownProposal(Proposal, frozen=True):
    """The receiver's placeholder for a forwarded write that it cannot decode. It is always rejected."""

    command: Command = Purge()


class ForwardedBatch(EncodedStruct, frozen=True, array_like=True, tag=20):
    """A batch of writes for the leader, ordered by sequence number. The sender learns their outcomes from the log."""

    proposals: tuple[Proposal, ...]
    term: Term
    """The term in which the sender regards the receiver as the leader.

    A leader of a later term rejects the batch, because it may follow writes that were rejected. The sender resends all
    of its writes to that leader in order.
    """
    attempt: int
    """Incremented whenever the sender retransmits writes that were rejected or may be lost."""
    number: int
    """Position of this batch within the attempt, from 0. The leader accepts batches only in this order."""


class RejectReason(IntEnum):
    """The reason why the leader did not propose a forwarded write. This copy of it is certainly not in the log."""

    NOT_LEADER = 1
    OVERLOADED = 2
    FULL = 3
    GAP = 4
    """An earlier batch from the same sender did not arrive, or an earlier write had an unknown format."""
    UNKNOWN_FORMAT = 5
    """The leader's build cannot decode the command."""


class ForwardRejection(EncodedStruct, frozen=True, array_like=True, tag=21):
    """The sequence numbers of forwarded writes that the leader did not propose."""

    reason: RejectReason
    sequences: tuple[int, ...]
    run_id: int
    """The run of the follower that forwarded the writes. Sequence numbers restart with every run."""
    attempt: int
    """The attempt to which the rejected batch belongs."""
    resend_from: int
    """The sequence number from which the sender must start a new attempt; 0 to continue the current attempt."""


class ReadIndexRequest(EncodedStruct, frozen=True, array_like=True, tag=22):
    """A follower's request for the index that it must apply before a read is linearizable (the read index)."""

    request_id: int
    """Chosen by the follower, and echoed in the response."""
    renew_paths: tuple[str, ...] = ()
    """Streams with a sliding TTL that are being read. The leader expires those that are due and renews the others."""
    check_paths: tuple[str, ...] = ()
    """Streams with a deadline that the read does not renew. The leader expires those that are due."""


class ReadIndexResponse(EncodedStruct, frozen=True, array_like=True, tag=23):
    """The response to a read index request. ``index`` is None if the responder is not the leader."""

    request_id: int
    index: Index | None


class SnapshotChunk(EncodedStruct, frozen=True, array_like=True, tag=24):
    """One chunk of the leader's state, for a follower that needs entries that were compacted (thesis 5.3)."""

    term: Term
    attempt: int
    """Incremented whenever this sender restarts the transfer within the term."""
    number: int
    """Position within the attempt, from 0. The receiver accepts chunks only in this order."""
    last: EntryId
    """The last entry included in the snapshot."""
    pairs: tuple[Pair, ...]
    crc: int
    """``storage.snapshot.pairs_crc`` of ``pairs``."""
    final: bool = False


class SnapshotChunkAck(EncodedStruct, frozen=True, array_like=True, tag=25):
    """Acknowledgement that a chunk is written.

    The final chunk is acknowledged once the snapshot is installed or turns out to be unnecessary. A ``number`` of -1
    means that the receiver has no data from this attempt, so the sender must restart the transfer.
    """

    attempt: int
    number: int


class StateHash(EncodedStruct, frozen=True, array_like=True, tag=26):
    """The sender's hash of the results of one window of log entries (``state_hash``)."""

    window_hash: WindowHash


PeerMessage = (
    Message
    | ForwardedBatch
    | ForwardRejection
    | ReadIndexRequest
    | ReadIndexResponse
    | SnapshotChunk
    | SnapshotChunkAck
    | StateHash
)


INSTANCE_BOUND_MESSAGES = (VoteReply, AppendReply, HeartbeatReply, SnapshotChunkAck, ForwardedBatch, ReadIndexRequest)
"""Messages that are valid only from a member's own data directory: they assert durability or follower status."""


class Envelope(msgspec.Struct, frozen=True):
    """A message with its recipient."""

    to: NodeId
    message: PeerMessage
