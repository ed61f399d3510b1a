"""The state machine's storage interface: the views that it reads and the write operations that it returns.

A stream's *own* records are those stored under its ID. They exclude the records that a fork inherits from its source
and those of a compacted prefix (see ``compaction``).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.common.limits import RESERVED_PREFIX
from durable_streams_cluster.streams.commands import Create, Pin, Unpin, WriteMode
from durable_streams_cluster.streams.metadata import ForkOrigin, ForkParent, StreamMeta, StreamRef
from durable_streams_cluster.streams.objects import BlockId, BucketState, ColdExtent, ObjectRow
from durable_streams_cluster.streams.producers import ProducerState
from durable_streams_cluster.streams.usage import OwnerUsage
from durable_streams_cluster.streams.user_metadata import EMPTY, UserMetadata
from durable_streams_proto.slots import DIRECTORY_SLOT, MAX_SHARDS, SlotRange

_RECORD_OVERHEAD_BYTES = 160
_BOUNDARY_BYTES = 40
WRITABLE = WriteMode.WRITABLE
"""The append path compares with this constant, because enum members and properties are slow to look up."""


class BackupHold(EncodedStruct, frozen=True, array_like=True):
    """A backup's hold on the shard, which began at cluster time ``since_ms`` (see ``holds``)."""

    backup_id: str
    since_ms: int


class ForkIntent(EncodedStruct, frozen=True, array_like=True):
    """The reservation of a path for a fork whose source is on another shard (see ``intents``)."""

    pin: Pin
    started_ms: int
    """Cluster time, ms."""


class ForkPin(EncodedStruct, frozen=True, array_like=True):
    """A source's record of a fork on another shard (see ``pins``)."""

    fork_ref: StreamRef
    fork_path: str
    origin: ForkOrigin
    pinned_ms: int
    """Cluster time, ms."""
    is_audited: bool = False


class GroupState(EncodedStruct, frozen=True, array_like=True):
    """A Raft group's counters and slots.

    Field order is the stored format: add fields only at the end and with a default.
    """

    next_stream_id: int = 1
    """The lowest stream ID that may still be allocated."""
    generation_floor: int = 0
    """An upper bound on the generations of all streams, including deleted ones. New generations start above it."""
    highest_lost_generation: int = 0
    """The highest generation that may have issued offsets for data that was lost in an unsafe recovery.

    Generations up to this one receive no more appends (see ``generations.skip_lost_generations``).
    """
    streams: int = 0
    """The number of streams outside the reserved prefix. Soft-deleted streams do not count."""
    internal_streams: int = 0
    """The number of streams that features keep under the reserved prefix."""
    shard: int = 0
    shard_count: int = 1
    slots: tuple[SlotRange, ...] = ()
    """The slots of this shard, with their epochs (see ``ownership``). Empty if it is the only shard."""
    intents: int = 0
    """The number of fork intents. While it is 0, no request needs to look for one."""
    holds: tuple[BackupHold, ...] = ()
    restored_from: str = ""
    """The ID of the backup from which the group was last restored, or empty. All shards must agree on it."""
    is_recovering: bool = False
    """Whether the shard has yet to reconcile with the others after an unsafe recovery (see ``recovery``)."""
    deployment: str = ""
    """The ID of the deployment in which a shard other than shard 0 has registered. A restore clears it."""
    last_purge: int = 0
    """The number of the last purge. A member that has not completed it starts an erasure cycle."""
    write_mode: WriteMode = WriteMode.WRITABLE
    origin: str = ""
    """The ID that clients pin, if the deployment continues another one after a split. Otherwise they pin its own."""
    fencing_floor: int = 0
    """An upper bound on the subscriptions' fencing tokens that were lost in a restore or an unsafe recovery."""
    is_tentative: bool = False
    """Whether the shard comes from a split and has never been writable, so that the operator may still discard it."""
    seal_id: str = ""
    """The ID of the current seal, or empty. A final backup with another ID may lack writes."""

    @property
    def is_read_only(self) -> bool:
        """Whether the shard rejects writes, because it is read-only or sealed."""
        return self.write_mode is not WRITABLE

    def owns(self, slot: int) -> bool:
        """Return whether this group serves the streams in ``slot``."""
        if self.shard_count == 1 or slot == DIRECTORY_SLOT:
            return self.shard == 0
        for owned in self.slots:  # noqa: SIM110 (every request calls this, and a generator is slower)
            if owned.start <= slot < owned.end:
                return True
        return False

    def next_number(self, floor: int) -> int:
        """Return the lowest number above ``floor`` that no other shard can allocate, for a stream ID or generation."""
        if self.shard_count == 1:
            return floor + 1
        return floor + 1 + (self.shard - floor - 1) % MAX_SHARDS

    def allocate_stream_id(self) -> "tuple[int, GroupState]":
        """Return a stream ID that is unique among all shards, and the state after its allocation."""
        stream_id = self.next_number(self.next_stream_id - 1)
        return stream_id, replace(self, next_stream_id=stream_id + 1)

    def count_stream(self, path: str, change: int) -> "GroupState":
        """Return the state after the stream at ``path`` was created (``change`` is 1) or deleted (-1)."""
        if path.startswith(RESERVED_PREFIX):
            return replace(self, internal_streams=self.internal_streams + change)
        return replace(self, streams=self.streams + change)


class Record(EncodedStruct, frozen=True, array_like=True, gc=False):
    """One or more consecutive appends that are stored together and end at byte position ``end``."""

    end: int
    body: bytes
    boundaries: tuple[int, ...] = ()
    """Boundaries between the appends, as ascending indexes into ``body``. The end of the last append is implied."""

    @property
    def start(self) -> int:
        """The start position of the first append, in bytes."""
        return self.end - len(self.body)

    @property
    def size(self) -> int:
        """The size of the body in bytes."""
        return len(self.body)

    @property
    def appends(self) -> list[bytes]:
        """The body of each append."""
        if not self.boundaries:
            return [self.body]
        return [self.body[start:end] for start, end in pairwise((0, *self.boundaries, len(self.body)))]

    @property
    def ends(self) -> list[int]:
        """The end position of each append, in bytes."""
        return [*(self.start + boundary for boundary in self.boundaries), self.end]

    def ends_at(self, position: int) -> bool:
        """Return whether one of the appends ends at byte ``position``."""
        if position == self.end or not self.boundaries:
            return position == self.end
        index = bisect_left(self.boundaries, position - self.start)
        return index < len(self.boundaries) and self.boundaries[index] == position - self.start

    def between(self, low: int, high: int) -> "Record":
        """Return the part of the record between the byte positions ``low`` and ``high``."""
        start = self.start
        if low <= start and self.end <= high:
            return self
        first = max(0, low - start)
        last = min(high, self.end) - start
        return Record(start + last, self.body[first:last], _cut_boundaries(self.boundaries, first, last))

    def load(self) -> "Record":
        """Return this record, which is already in memory."""
        return self


class ChunkedRecord(msgspec.Struct, frozen=True):
    """A large record, or a part of it, whose body stays in the store until ``load`` is called."""

    start: int
    end: int
    boundaries: tuple[int, ...]
    """As in ``Record``."""
    read_body: Callable[[int, int], bytes]
    """Reads the body between two byte positions from the store."""

    @property
    def size(self) -> int:
        """The size of the body in bytes."""
        return self.end - self.start

    def between(self, low: int, high: int) -> "ChunkedRecord":
        """Return the part of the record between the byte positions ``low`` and ``high``."""
        low = max(low, self.start)
        high = min(high, self.end)
        boundaries = _cut_boundaries(self.boundaries, low - self.start, high - self.start)
        return ChunkedRecord(low, high, boundaries, self.read_body)

    def load(self) -> Record:
        """Read the chunks that hold this part of the record. The store must still have the record."""
        return Record(self.end, self.read_body(self.start, self.end), self.boundaries)


StoredRecord = Record | ChunkedRecord
"""A record as a view returns it. Cut it to the part that is needed, and then call ``load``."""


class TimedRecord(NamedTuple):
    """A record with its cluster time and its wall time."""

    record: StoredRecord
    cluster_ms: int
    wall_ms: int


def _cut_boundaries(boundaries: tuple[int, ...], first: int, last: int) -> tuple[int, ...]:
    """Return the boundaries of the part of a body between the indexes ``first`` and ``last``."""
    inner = boundaries[bisect_right(boundaries, first) : bisect_left(boundaries, last)]
    return tuple(boundary - first for boundary in inner) if first else inner


def estimate_memory(records: Iterable[Record]) -> int:
    """Return the memory that the records take, in bytes. With tiny appends, that is a multiple of their size."""
    return sum(
        _RECORD_OVERHEAD_BYTES + len(record.body) + _BOUNDARY_BYTES * len(record.boundaries) for record in records
    )


def truncate_record(record: StoredRecord, max_bytes: int) -> StoredRecord:
    """Return the record's leading appends that fit into ``max_bytes``, but at least one."""
    if not record.boundaries or record.size <= max_bytes:
        return record
    count = bisect_right(record.boundaries, max_bytes)
    return record.between(record.start, record.start + record.boundaries[max(0, count - 1)])


def limit_records(records: Iterable[StoredRecord], max_bytes: int) -> Iterator[StoredRecord]:
    """Yield records up to a total of ``max_bytes``, cut at an append boundary. The first append is always included."""
    remaining = max_bytes
    for index, record in enumerate(records):
        truncated = truncate_record(record, remaining)
        remaining -= truncated.size
        if index and remaining < 0:
            return
        yield truncated
        if truncated is not record or remaining <= 0:
            return


class MetaView(Protocol):
    """Read access to the metadata of a group's streams."""

    def meta(self, ref: StreamRef) -> StreamMeta | None:
        """Return a stream's metadata."""
        ...


class StreamView(MetaView, Protocol):
    """Read access to a group's streams, including the effects of all earlier commands."""

    def slot_of(self, path: str) -> int:
        """Return the hash slot of ``path``."""
        ...

    def group_state(self) -> GroupState:
        """Return the group's counters."""
        ...

    def find(self, path: str) -> StreamRef | None:
        """Return the stream at ``path``, even if it is soft-deleted."""
        ...

    def user_metadata(self, ref: StreamRef) -> UserMetadata | None:
        """Return a stream's stored user metadata. See also ``current_user_metadata``."""
        ...

    def producer(self, ref: StreamRef, producer_id: str) -> ProducerState | None:
        """Return a producer's state in a stream."""
        ...

    def final_message(self, ref: StreamRef, producer_id: str) -> bytes:
        """Return the final message of the lease with this ``Lease.producer_id``. It is empty if there is none."""
        ...

    def intent(self, path: str) -> ForkIntent | None:
        """Return the intent that reserves ``path``."""
        ...

    def intent_request(self, ref: StreamRef) -> Create:
        """Return the command that stored an existing intent."""
        ...

    def pin(self, source_slot: int, fork_id: int) -> ForkPin | None:
        """Return the pin of a fork on another shard."""
        ...

    def pinned_upto(self, ref: StreamRef, without_fork_id: int) -> int:
        """Return the highest ``ForkParent.pinned_upto`` of a stream's other forks, or 0."""
        ...

    def usage(self, owner: str) -> OwnerUsage:
        """Return the storage usage of an owner."""
        ...

    def records_after(self, ref: StreamRef, position: int, *, whole: bool = False) -> Iterator[StoredRecord]:
        """Iterate over the stream's own records that end after byte ``position``, in order.

        Unless ``whole`` is set, the first record is cut to start no earlier than ``position``, and packed records are
        merged.
        """
        ...

    def record_ends_at(self, ref: StreamRef, position: int) -> bool:
        """Return whether one of the stream's own appends ends exactly at byte ``position``."""
        ...

    def bucket_state(self) -> BucketState:
        """Return the group's use of the bucket."""
        ...

    def object_row(self, number: int) -> ObjectRow | None:
        """Return the row of an object in the bucket."""
        ...

    def extent_at(self, ref: StreamRef, position: int) -> ColdExtent:
        """Return the extent that holds the byte at ``position``, which must be in the bucket and not deleted."""
        ...


def current_user_metadata(view: StreamView, ref: StreamRef, meta: StreamMeta) -> UserMetadata:
    """Return a stream's user metadata, which is the empty object if none is stored."""
    stored = view.user_metadata(ref) if meta.user_metadata_bytes else None
    return stored or UserMetadata.initial(EMPTY, meta.created_wall_ms)


class RetentionView(MetaView, Protocol):
    """A view of the committed streams, with the additional lookups that retention needs."""

    def last_end(self, ref: StreamRef, position: int) -> int | None:
        """Return the last end position of the stream's own appends that is at or before byte ``position``."""
        ...

    def end_and_time(self, ref: StreamRef, position: int) -> tuple[int, int] | None:
        """Return the end and cluster time (ms) of the stream's first own append that ends after byte ``position``."""
        ...


class RecordTime(NamedTuple):
    """The end position and size of a record in bytes, and its wall time in Unix milliseconds."""

    end: int
    size: int
    wall_ms: int


class SeekView(StreamView, Protocol):
    """A view of the committed streams, with the additional lookups that ``seek`` needs."""

    def records_before(self, ref: StreamRef, position: int) -> Iterator[StoredRecord]:
        """Iterate backwards over the stream's own records, from the first that ends at or after byte ``position``.

        If there is no such record, start at the last one.
        """
        ...

    def record_time_after(self, ref: StreamRef, position: int, unix_ms: int | None = None) -> RecordTime | None:
        """Return the range and wall time of the stream's first own record that ends after byte ``position``.

        If only the comparison with ``unix_ms`` matters, the result may cover several records for which it is the same.
        """
        ...


class PackingView(Protocol):
    """The view of the committed streams that ``packing`` needs."""

    def timed_records(self, ref: StreamRef, position: int) -> Iterator[TimedRecord]:
        """Iterate over the stream's own records that end after byte ``position``, uncut and with their times."""
        ...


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
