"""The results of applying commands. Every replica computes the same outcome.

A rejection is an outcome rather than an exception, because the rejected command goes through the log like any other.
"""

from typing import Literal

from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.streams.commands import Pin, Unpin, WriteMode
from durable_streams_cluster.streams.metadata import ForkOrigin
from durable_streams_cluster.streams.offsets import Offset


class Created(EncodedStruct, frozen=True):
    """The stream exists as requested. ``existed`` is true if it did so before the command (PROTOCOL 5.1)."""

    existed: bool
    content_type: str
    next_offset: Offset
    closed: bool
    ttl_s: int | None
    expires_at_ms: int | None


class Appended(EncodedStruct, frozen=True, array_like=True, gc=False):
    """The append or close succeeded. ``duplicate`` marks a producer batch that was already stored (PROTOCOL 5.2.1)."""

    next_offset: Offset
    closed: bool
    producer_epoch: int | None = None
    producer_seq: int | None = None
    duplicate: bool = False


class Deleted(EncodedStruct, frozen=True):
    """The stream was deleted. ``soft`` is true if its data is retained for forks."""

    soft: bool


class UnpinQueued(Deleted, frozen=True):
    """The deletion dropped a fork whose source is on another shard. Clients receive a plain ``Deleted``."""

    unpin: Unpin


class Trimmed(EncodedStruct, frozen=True):
    """The trim was applied, and the stream now starts at ``first_offset``."""

    first_offset: Offset


class MetadataReplaced(EncodedStruct, frozen=True):
    """The user metadata was replaced, and now has this version."""

    version: str


class LifetimeSet(EncodedStruct, frozen=True):
    """The lifetime was replaced, and the user metadata now has this version."""

    metadata_version: str


class LeaseRenewed(EncodedStruct, frozen=True):
    """The writer lease was acquired or renewed, and lasts for at least ``duration_ms`` from now."""

    duration_ms: int


class Updated(EncodedStruct, frozen=True):
    """An internal command, such as a touch or compaction, was applied and has deleted no stream.

    Its subclasses carry the results that only nodes and routers use. No client receives one.
    """


class IntentStored(Updated, frozen=True):
    """The fork's path is reserved. The proposer must send ``pin`` to the source's shard."""

    pin: Pin


class ForkStarted(Updated, frozen=True):
    """The form in which a session records ``IntentStored``. The router resends the create with this ``intent_id``."""

    intent_id: int


class SessionEnded(Updated, frozen=True):
    """The write had no effect, because its router's session is closed or was evicted. The router resends it."""

    session_id: int


class Pinned(Updated, frozen=True, tag=True):
    """The source is pinned for the fork."""

    origin: ForkOrigin


class ForkAborted(Updated, frozen=True):
    """The intent was aborted instead of completed, because the fork would exceed a limit."""

    violation: StreamFull | RetryableRejection


class Held(Updated, frozen=True):
    """The backup holds the shard, since cluster time ``since_ms``."""

    since_ms: int


class Released(Updated, frozen=True):
    """The backup no longer holds the shard. ``was_held`` is true if it did without interruption until now."""

    was_held: bool


class WriteModeSet(Updated, frozen=True):
    """The shard's write mode is ``mode``. It differs from the requested one if the shard stays sealed."""

    mode: WriteMode


class SlotsAssigned(EncodedStruct, frozen=True):
    """The group has the requested slots."""


class SlotsConflict(EncodedStruct, frozen=True):
    """The group has a different assignment, which it keeps: it is shard number ``shard`` of ``shard_count``."""

    shard: int
    shard_count: int


class NotFound(EncodedStruct, frozen=True):
    """No stream exists at this path."""


class SoftDeleted(EncodedStruct, frozen=True):
    """The stream was deleted and its data is kept for its forks (PROTOCOL 4.2)."""


class ConfigMismatch(EncodedStruct, frozen=True):
    """The stream exists with a different configuration. ``field`` names the first difference."""

    field: str


class StreamClosed(EncodedStruct, frozen=True):
    """The stream is closed and permanently rejects appends."""

    next_offset: Offset


class TypeMismatch(EncodedStruct, frozen=True, tag=True):
    """The body's content type does not match the stream's."""

    expected: str


class SeqRegression(EncodedStruct, frozen=True):
    """Stream-Seq did not increase. ``last`` is the last accepted value."""

    last: bytes


class OffsetMismatch(EncodedStruct, frozen=True):
    """The expected offset is not the stream's tail."""

    next_offset: Offset


class MetadataVersionMismatch(EncodedStruct, frozen=True):
    """The precondition of a replacement is not the current version of the user metadata."""


class StreamFull(EncodedStruct, frozen=True, tag=True):
    """The append would exceed the stream's size limit."""

    max_bytes: int


class ProducerFenced(EncodedStruct, frozen=True):
    """The producer has been fenced by a newer epoch, which is ``epoch``."""

    epoch: int


class ProducerBadStart(EncodedStruct, frozen=True):
    """The first batch of a new epoch does not have sequence 0."""

    epoch: int
    seq: int


class ProducerGap(EncodedStruct, frozen=True):
    """The producer skipped a sequence number."""

    expected: int
    received: int


class LeaseExpired(EncodedStruct, frozen=True):
    """The writer lease has expired, and its holder is permanently fenced. ``closed`` is true for a stream lease."""

    next_offset: Offset
    closed: bool


class LeaseNotHeld(EncodedStruct, frozen=True):
    """There is no such writer lease: it was never acquired, or its holder has released it."""


class TooManyLeases(EncodedStruct, frozen=True):
    """The stream already has ``limit`` producer leases."""

    limit: int


class ForkSourceMissing(EncodedStruct, frozen=True, tag=True):
    """No stream exists at the source's path."""


class ForkSourceDeleted(EncodedStruct, frozen=True, tag=True):
    """The source is soft-deleted."""


class ForkRejected(EncodedStruct, frozen=True, tag=True):
    """The fork point is invalid or the fork is too deep. ``rule`` describes the problem with ``field``."""

    field: str
    rule: str


class RetryableRejection(EncodedStruct, frozen=True, tag=True):
    """Base class of the results that are not final: nothing was stored, and the same request may succeed later.

    The driver reports each as a ``ClusterError``, so the APIs never see one.
    """


class QuotaExceeded(RetryableRejection, frozen=True):
    """The write would exceed a quota of the stream's owner, who has ``used`` of ``limit``."""

    unit: Literal["streams", "bytes"]
    used: int
    limit: int


class SlotNotOwned(RetryableRejection, frozen=True):
    """The path is in ``slot``, which does not belong to ``shard``, the group that received the request."""

    slot: int
    shard: int


class ReadOnly(RetryableRejection, frozen=True):
    """The shard is read-only or sealed."""

    is_sealed: bool = False
    is_tentative: bool = False


class WouldStoreData(RetryableRejection, frozen=True):
    """The command has ``reject_unless_noop`` set, but would store data."""


class ForkUnresolved(RetryableRejection, frozen=True):
    """The fork needs a ``ResolvedFork`` for its current source, and the command has none."""


class ForkPending(RetryableRejection, frozen=True):
    """``path`` is reserved by the intent to fork ``source``, which is on another shard."""

    path: str
    source: str


class DeferredByHold(RetryableRejection, frozen=True):
    """The command would add or remove a pin while a backup holds the shard."""


ForkRefusal = ForkSourceMissing | ForkSourceDeleted | TypeMismatch | ForkRejected
"""The ways in which a source can refuse a fork. They have tags, because they are sent to other shards."""
Rejected = (
    NotFound
    | SoftDeleted
    | ConfigMismatch
    | StreamClosed
    | TypeMismatch
    | SeqRegression
    | OffsetMismatch
    | MetadataVersionMismatch
    | StreamFull
    | ProducerFenced
    | ProducerBadStart
    | ProducerGap
    | LeaseExpired
    | LeaseNotHeld
    | TooManyLeases
    | ForkSourceMissing
    | ForkSourceDeleted
    | ForkRejected
)
Outcome = (
    Created
    | Appended
    | Deleted
    | Trimmed
    | MetadataReplaced
    | LifetimeSet
    | LeaseRenewed
    | Updated
    | SlotsAssigned
    | SlotsConflict
    | Rejected
)
