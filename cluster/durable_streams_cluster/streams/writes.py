"""The write operations that the state machine returns and the store applies."""

from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.streams.commands import Create, Unpin
from durable_streams_cluster.streams.group_state import ForkIntent, ForkPin, GroupState
from durable_streams_cluster.streams.metadata import ForkParent, StreamMeta, StreamRef
from durable_streams_cluster.streams.objects import BlockId, BucketState, ColdExtent, ObjectRow
from durable_streams_cluster.streams.producers import ProducerState
from durable_streams_cluster.streams.records import Record
from durable_streams_cluster.streams.user_metadata import UserMetadata


class PutGroup(EncodedStruct, frozen=True):
    """Set the group's counters."""

    state: GroupState


class PutPath(EncodedStruct, frozen=True):
    """Bind a path to a stream."""

    path: str
    ref: StreamRef


class PutMeta(EncodedStruct, frozen=True, array_like=True, gc=False):
    """Set a stream's metadata."""

    ref: StreamRef
    meta: StreamMeta
    added_bytes: int | None = None
    """The growth of an existing stream's usage, if known. Otherwise the store computes it from the metadata."""


class PutUserMetadata(EncodedStruct, frozen=True):
    """Set a stream's user metadata, or delete it if ``value`` is None."""

    ref: StreamRef
    value: UserMetadata | None


class PutRecord(EncodedStruct, frozen=True, array_like=True, gc=False):
    """Store a record. ``at`` is its cluster time in milliseconds."""

    ref: StreamRef
    record: Record
    at: int
    wall_ms: int
    """The record's wall time in Unix milliseconds. It never decreases within a stream."""


class PutBlock(EncodedStruct, frozen=True):
    """Store an encoded block, and delete the records whose end position in bytes is in ``(start, end]``."""

    ref: StreamRef
    start: int
    end: int
    block: bytes


class MoveToBucket(EncodedStruct, frozen=True):
    """Store a new cold extent, and delete the records and local blocks in its range."""

    extent: ColdExtent


class PutExtent(EncodedStruct, frozen=True):
    """Replace the cold extent that has the same range."""

    extent: ColdExtent


class PutBucketState(EncodedStruct, frozen=True):
    """Set the group's use of the bucket."""

    state: BucketState


class PutObject(EncodedStruct, frozen=True):
    """Store an object's row. Unless ``blocks`` is None, also replace the list of its blocks."""

    row: ObjectRow
    blocks: tuple[BlockId, ...] | None = None


class DropObject(EncodedStruct, frozen=True):
    """Delete the row of a retired object."""

    number: int


class DropRecords(EncodedStruct, frozen=True):
    """Delete exactly the stream's own data between the byte positions ``after`` and ``upto``.

    The store rewrites a record or block that straddles either position, so that no deleted byte stays in a live key.
    It only narrows the range of a cold extent, and the sweep rewrites that block later.
    """

    ref: StreamRef
    after: int
    upto: int


class DropPrefix(EncodedStruct, frozen=True):
    """Delete all records of a compacted prefix, or of one that is still being written (``PrefixDraft``)."""

    ref: StreamRef
    size: int
    """Their total size in bytes."""


class PutProducer(EncodedStruct, frozen=True, array_like=True, gc=False):
    """Set a producer's state."""

    ref: StreamRef
    producer_id: str
    state: ProducerState


class DropProducers(EncodedStruct, frozen=True):
    """Delete all producer states of a stream."""

    ref: StreamRef


class PutLease(EncodedStruct, frozen=True):
    """Store a lease's final message and index entry, because the lease is new or its terms have changed."""

    ref: StreamRef
    producer_id: str
    """Same meaning as ``Lease.producer_id``."""
    final_message: bytes


class DropLease(EncodedStruct, frozen=True):
    """Delete a lease's final message and index entry."""

    ref: StreamRef
    producer_id: str


class MoveExpiry(EncodedStruct, frozen=True):
    """Move a stream's entry in the wall-time or cluster-time expiry index. A deadline of None means no entry."""

    ref: StreamRef
    path: str
    wall: bool
    old_due: int | None
    new_due: int | None


class DropStream(EncodedStruct, frozen=True):
    """Delete a stream's path, metadata, user metadata, producers and records."""

    ref: StreamRef
    meta: StreamMeta


class PutIntent(EncodedStruct, frozen=True):
    """Store an intent and its request."""

    intent: ForkIntent
    request: Create


class DropIntent(EncodedStruct, frozen=True):
    """Delete an intent and its request."""

    ref: StreamRef
    path: str


class PutPin(EncodedStruct, frozen=True):
    """Store a pin, and keep it in the audit index unless it is audited."""

    pin: ForkPin


class DropPin(EncodedStruct, frozen=True):
    """Delete a pin and its entry in the audit index."""

    pin: ForkPin


class PutForkPoint(EncodedStruct, frozen=True):
    """Add a fork to its source's index of fork points."""

    parent: ForkParent
    fork_id: int


class DropForkPoint(EncodedStruct, frozen=True):
    """Remove a fork from its source's index of fork points."""

    parent: ForkParent
    fork_id: int


class QueueUnpin(EncodedStruct, frozen=True):
    """Add an ``Unpin`` to the outbox."""

    unpin: Unpin


class DequeueUnpin(EncodedStruct, frozen=True):
    """Delete a fork's ``Unpin`` from the outbox, if it is there."""

    fork_ref: StreamRef


ForkWrite = PutIntent | DropIntent | PutPin | DropPin | PutForkPoint | DropForkPoint | QueueUnpin | DequeueUnpin
BucketWrite = PutBucketState | PutObject | DropObject
Write = (
    PutGroup
    | PutPath
    | PutMeta
    | PutUserMetadata
    | PutRecord
    | PutBlock
    | MoveToBucket
    | PutExtent
    | DropRecords
    | DropPrefix
    | PutProducer
    | DropProducers
    | PutLease
    | DropLease
    | MoveExpiry
    | DropStream
    | ForkWrite
    | BucketWrite
)
