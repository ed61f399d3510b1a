"""The commands of the replicated log, and the table of their properties.

A command carries the request but not the time. The leader assigns the time once (``Stamp``), so that every replica
reaches the same result. Tags and field order are the stored format (``storage.codecs``).

To add a command or a field, follow "Add a write command" and "Change a format" in docs/contributing/recipes.md.
"""

from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from typing import Annotated, Any, ClassVar, Final, TypeGuard

import msgspec
from msgspec.structs import replace

from durable_streams_cluster.common.formats import MIN_FEATURE_LEVEL, EncodedStruct, encode_msgpack
from durable_streams_cluster.common.limits import CLIENT_DATA_PREFIXES, RESERVED_PREFIX
from durable_streams_cluster.streams.metadata import Fork as Fork  # noqa: PLC0414 (re-export)
from durable_streams_cluster.streams.metadata import ForkOrigin, StreamRef
from durable_streams_cluster.streams.metadata import LeaseHolder as LeaseHolder  # noqa: PLC0414 (re-export)
from durable_streams_cluster.streams.objects import BlockId, ColdExtent, ObjectRow, PrefixClaim
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.user_metadata import JobMarker
from durable_streams_proto.slots import REVOCATION_STREAM, SlotRange


class Stamp(msgspec.Struct, frozen=True, array_like=True):
    """The timestamps and the feature level that the leader assigned to a log entry."""

    cluster_ms: int
    """Cluster time in milliseconds; monotonic."""
    wall_ms: int
    """Unix milliseconds."""
    feature_level: int = MIN_FEATURE_LEVEL
    """Any change to the results of an existing command must depend on this level, so that all builds agree."""


class ResolvedFork(EncodedStruct, frozen=True, array_like=True):
    """The result of looking up a fork point in the source's records, which the proposing node does."""

    source_id: int
    """ID of the source. Its path may belong to a different stream by the time the command is applied."""
    position: int
    """The fork point in bytes, or an error value such as ``forks.PAST_END``."""
    pinned_upto: int = 0
    """The byte position up to which the source must keep its data: the fork point, or the end of a large append."""


class Producer(EncodedStruct, frozen=True, array_like=True, gc=False):
    """The three producer headers (PROTOCOL 5.2.1)."""

    id: str
    epoch: int
    seq: int


class Quota(EncodedStruct, frozen=True, array_like=True):
    """The quota of one owner (see ``usage``). None means unlimited."""

    max_streams: int | None
    max_bytes: int | None
    remote_streams: int = 0
    """The owner's streams on other shards, as far as the proposing node knew."""
    remote_bytes: int = 0
    """The owner's stored bytes on other shards, as far as the proposing node knew."""

    @property
    def max_local_bytes(self) -> int | None:
        """The part of ``max_bytes`` that other shards do not use."""
        return None if self.max_bytes is None else max(0, self.max_bytes - self.remote_bytes)


class AppendQuota(EncodedStruct, frozen=True, array_like=True, gc=False):
    """The storage quota of a stream's owner, as the proposing node looked it up."""

    stream_id: int
    """ID of the stream that the node found at the path, or 0. The append may be applied to a different stream."""
    max_bytes: int | None
    remote_bytes: int = 0
    """Same meaning as ``Quota.remote_bytes``."""


class LeaseTerms(EncodedStruct, frozen=True, array_like=True):
    """The terms of a stream lease (see ``leases``)."""

    duration_ms: int
    final_message: bytes = b""
    """The record that expiry appends, in stored form. Empty if there is none."""


SessionId = Annotated[int, msgspec.Meta(ge=0)]
"""The random ID of a router's session. It is part of a storage key, so decoders reject a negative one."""


class SessionTag(EncodedStruct, frozen=True, array_like=True, gc=False):
    """The identity of a write in the session of the router that has sent it (see ``replica.sessions``)."""

    session_id: SessionId
    start_index: int
    """A log index that was applied before the session began."""
    write_id: int
    previous: SessionTag | None = None
    """The tag of the gateway, if the write has passed both a gateway and a node of another shard."""
    acknowledged_upto: int = 0
    """The router no longer needs the outcomes of the writes up to this ID, except for ``unacknowledged``."""
    unacknowledged: tuple[int, ...] = ()


class Create(EncodedStruct, frozen=True, array_like=True, tag=1):
    """Create a stream or a fork, or confirm that it exists with the same configuration.

    If the fork's source is on another shard, the command only stores an intent (see ``intents``).
    """

    path: str
    content_type: str | None
    """The requested type. None means the default type or, for a fork, the source's type."""
    ttl_s: int | None
    expires_at_ms: int | None
    closed: bool
    body: bytes
    """The first record in stored form (comma-separated messages in JSON mode). Empty if there is none."""
    fork: Fork | None
    default_ttl_s: int | None = None
    """The prefix policy's TTL, used if neither the request nor the fork's source sets an expiry."""
    max_bytes: int | None = None
    """The prefix policy's limit on the stream's size."""
    owner: str | None = None
    """The principal or tenant to charge for the stream. An existing stream keeps its owner."""
    resolved_fork: ResolvedFork | None = None
    """The position of ``fork``, if the proposing node resolved it."""
    quota: Quota | None = None
    """The quota of ``owner``, or None if quotas are not enforced."""
    reject_unless_noop: bool = False
    """Whether the leader, which is low on disk space, admitted the command only because it would store nothing."""
    user_metadata: str | None = None
    """A JSON object in stored form (see ``user_metadata``). If None, that of an existing stream is not compared."""
    lease: LeaseTerms | None = None
    """The stream lease, which a stream that is created closed does not get. If None, it is not compared either."""
    reuses_deleted_path: bool = False
    """Whether the prefix policy allows the stream to replace a soft-deleted one."""
    session: SessionTag | None = None
    """Same meaning as ``Append.session``."""
    intent_id: int | None = None
    """The ID of the intent that an earlier copy of the command has stored. The node then only finishes that intent."""


class Append(EncodedStruct, frozen=True, array_like=True, tag=2, gc=False):
    """Append, close, or both at once. An empty ``body`` only closes."""

    path: str
    content_type: str | None
    body: bytes
    close: bool
    stream_seq: bytes | None
    producer: Producer | None
    if_match: Offset | None = None
    """Append only if this is the stream's tail offset."""
    exempt_bytes: int = 0
    """The size of the part of the body that is not charged to the owner. Only for a node's own bookkeeping."""
    quota: AppendQuota | None = None
    """The quota to enforce, if any. The stream service sets it."""
    reject_unless_noop: bool = False
    """Same meaning as ``Create.reject_unless_noop``."""
    max_stream_id: int | None = None
    """Treat a stream with a higher ID as missing. This keeps a late or resent write out of a recreated stream."""
    release_lease: bool = False
    """Whether to release the lease of ``producer``, if it has one, with this append. ``body`` may then be empty."""
    session: SessionTag | None = None
    """Set if a router has sent the command. The command is applied only while the router's session is open."""
    is_wake_event: bool = False
    """Whether the server makes the append on behalf of a subscription (see ``wake_events``)."""
    expected_stream_id: str | None = None
    """Treat a stream with another public ID as missing (see ``metadata.format_stream_id``)."""


class RenewLease(EncodedStruct, frozen=True, array_like=True, tag=27):
    """Renew a writer lease, or acquire a producer lease (see ``leases``). The command is idempotent."""

    path: str
    holder: LeaseHolder | None = None
    """None means the stream lease."""
    duration_ms: int | None = None
    """The new duration. If it is set, a ``holder`` that has no lease yet acquires one."""
    final_message: bytes | None = None
    """The new final message in stored form. Empty removes the message, and None keeps it."""
    content_type: str | None = None
    """The type of a non-empty ``final_message``, which must match the stream's."""
    quota: AppendQuota | None = None
    """Same meaning as ``Append.quota``."""
    max_stream_id: int | None = None
    """Same meaning as ``Append.max_stream_id``."""
    session: SessionTag | None = None
    """Same meaning as ``Append.session``."""
    expected_stream_id: str | None = None
    """Same meaning as ``Append.expected_stream_id``."""

    @property
    def is_heartbeat(self) -> bool:
        """Whether the command only renews a lease, so that it needs no space."""
        return self.duration_ms is None and self.final_message is None


class ExpireLease(EncodedStruct, frozen=True, array_like=True, tag=28):
    """Expire a writer lease, unless it was renewed after the leader observed ``renewed_at``."""

    path: str
    stream_id: int
    holder: LeaseHolder | None
    renewed_at: int


class Delete(EncodedStruct, frozen=True, array_like=True, tag=3):
    """Delete a stream, or soft-delete it if it has forks."""

    path: str
    max_stream_id: int | None = None
    """Same meaning as ``Append.max_stream_id``."""
    session: SessionTag | None = None
    """Same meaning as ``Append.session``."""


class ReplaceMetadata(EncodedStruct, frozen=True, array_like=True, tag=26):
    """Replace a stream's user metadata, even if the stream is closed."""

    path: str
    user_metadata: str
    """A JSON object in stored form (see ``user_metadata``)."""
    if_match: str | None = None
    """Replace only if this is the current ``UserMetadata.version``."""
    quota: AppendQuota | None = None
    """Same meaning as ``Append.quota``."""
    max_stream_id: int | None = None
    """Same meaning as ``Append.max_stream_id``."""
    session: SessionTag | None = None
    """Same meaning as ``Append.session``."""


class SetLifetime(EncodedStruct, frozen=True, array_like=True, tag=30):
    """Replace a stream's TTL or expiry time, even if the stream is closed. If both are None, it never expires."""

    path: str
    ttl_s: int | None
    expires_at_ms: int | None
    user_metadata: str | None = None
    """If set, the same as ``ReplaceMetadata.user_metadata``. Either both changes are stored or neither is."""
    if_match: str | None = None
    """Change the stream only if this is the current ``UserMetadata.version``."""
    quota: AppendQuota | None = None
    """Same meaning as ``Append.quota``."""
    max_stream_id: int | None = None
    """Same meaning as ``Append.max_stream_id``."""
    session: SessionTag | None = None
    """Same meaning as ``Append.session``."""
    expected_stream_id: str | None = None
    """Same meaning as ``Append.expected_stream_id``."""


class Touch(EncodedStruct, frozen=True, array_like=True, tag=4):
    """Record that a read renewed the stream's TTL."""

    path: str
    stream_id: int


class Expire(EncodedStruct, frozen=True, array_like=True, tag=5):
    """Delete an expired stream, unless its TTL was renewed or its lifetime was changed after the leader's check."""

    path: str
    stream_id: int
    touched_at: int
    """The value that the leader observed in a stream with a TTL, or one of the constants in ``expiry``."""


class RescheduleExpiry(EncodedStruct, frozen=True, array_like=True, tag=6):
    """Move the stream's entry in the expiry index to its current deadline."""

    path: str
    stream_id: int


class Trim(EncodedStruct, frozen=True, array_like=True, tag=23):
    """Discard the data before byte position ``before``, which must be an append boundary."""

    path: str
    stream_id: int | None
    """ID of the stream in which the proposing node has checked the boundary. None in a client's request."""
    before: int
    generation: int = 0
    """In a client's request, the generation of the offset at ``before`` (see ``RetentionManager.resolve_trim``)."""
    max_stream_id: int | None = None
    """Same meaning as ``Append.max_stream_id``."""
    session: SessionTag | None = None
    """Same meaning as ``Append.session``."""


class CompactedRecord(EncodedStruct, frozen=True, array_like=True):
    """The part of an append that survives compaction."""

    end: int
    """End position in bytes, normally that of the original append."""
    body: bytes
    wall_ms: int = 0
    """Wall time of the original append in Unix ms. 0 for the merged records of internal streams."""


class Compact(EncodedStruct, frozen=True, array_like=True, tag=24):
    """Add the next part to the draft of a compacted stream prefix (see ``compaction``)."""

    path: str
    stream_id: int
    draft_id: int
    """ID of the draft to extend, or 0 to start a new draft."""
    records: tuple[CompactedRecord, ...]
    upto: int = 0
    """In the last part, the byte position up to which the draft replaces the stream.

    0 means that more parts follow, and -1 aborts the draft.
    """
    stored_ms: int = 0
    """In the last part, a cluster time (ms) before which all replaced records were stored."""
    head: int = 0
    """In the last part, the stream's new head in bytes, if tombstones before it were dropped.

    0 means that no tombstone had expired, and -1 that none of the expired ones could be dropped.
    """
    base_prefix_id: int = 0
    """ID of the compacted prefix that the draft was built from, or 0. The command is ignored if the ID is stale."""


class Pack(EncodedStruct, frozen=True, array_like=True, tag=60):
    """Replace the records between the byte positions ``start`` and ``end`` with a block (see ``packing``)."""

    path: str
    stream_id: int
    start: int
    end: int
    block: bytes
    """The encoded block. If it is empty, the records stay as they are, and packing continues after them."""


class ClaimPrefix(EncodedStruct, frozen=True, array_like=True, tag=61):
    """Replace the group's claim to a bucket prefix, if it is still ``previous`` (see ``offloading``)."""

    previous: PrefixClaim
    claim: PrefixClaim
    path: ClassVar[str] = ""


class AddObject(EncodedStruct, frozen=True, array_like=True, tag=62):
    """Record an object that is about to be uploaded, if it has the next number and the claimed prefix."""

    row: ObjectRow
    blocks: tuple[BlockId, ...]
    deletion_delay_ms: int = 0
    """Set for a heartbeat. The proposer promises to add the next one within half of this time."""
    path: ClassVar[str] = ""


class Offload(EncodedStruct, frozen=True, array_like=True, tag=63):
    """Replace a stream's local data, or an older block in the bucket, with a block of the newest object."""

    extent: ColdExtent
    last_purge: int = 0
    """``GroupState.last_purge`` before the block was built. A later purge must not be followed by a new cut block."""
    path: ClassVar[str] = ""


class RetireObject(EncodedStruct, frozen=True, array_like=True, tag=64):
    """Mark an object as garbage. The proposer must have seen that it is not the newest, and then that it is unused."""

    number: int
    path: ClassVar[str] = ""


class MarkObject(EncodedStruct, frozen=True, array_like=True, tag=67):
    """Mark a live object as lost, which means missing or damaged, or as intact again."""

    number: int
    is_lost: bool = True
    path: ClassVar[str] = ""


class ForgetObject(EncodedStruct, frozen=True, array_like=True, tag=65):
    """Delete the row of a retired object."""

    number: int
    path: ClassVar[str] = ""


class FinishSweep(EncodedStruct, frozen=True, array_like=True, tag=66):
    """Record the progress of a sweep or a purge in the ``BucketState``. A value of 0 changes nothing."""

    started_wall_ms: int = 0
    purge: int = 0
    rewritten_wall_ms: int = 0
    path: ClassVar[str] = ""


class AssignSlots(EncodedStruct, frozen=True, array_like=True, tag=29):
    """Make an empty group one shard of a deployment. Repeating the same assignment has no effect."""

    shard: int
    shard_count: int
    ranges: tuple[SlotRange, ...]
    """The slots of this shard."""
    deployment: str = ""
    """The deployment ID. Empty for shard 0, which needs its slots before it can create the deployment."""
    path: ClassVar[str] = ""
    """Empty, because the command concerns no stream."""


class WriteMode(Enum):
    """Whether a shard accepts writes (see ``write_mode``). The values are part of the stored format."""

    WRITABLE = "writable"
    READ_ONLY = "read-only"
    SEALED = "sealed"
    """Read-only since a final backup, from which another deployment may have continued."""


class SetWriteMode(EncodedStruct, frozen=True, array_like=True, tag=71):
    """Change the shard's write mode. A sealed shard ignores the command unless ``unseal`` is set."""

    mode: WriteMode
    unseal: bool = False
    seal_id: str = ""
    """A random ID, which the shard stores if this command seals it."""
    path: ClassVar[str] = ""


class Unpin(EncodedStruct, frozen=True, array_like=True, tag=40):
    """Remove the pin that the fork ``fork_ref`` has on the source at ``path``."""

    path: str
    fork_ref: StreamRef


class Pin(EncodedStruct, frozen=True, array_like=True, tag=41):
    """Pin a source for a fork on another shard (see ``pins``). The last four fields are those of its ``Create``."""

    fork_ref: StreamRef
    fork_path: str
    fork: Fork
    content_type: str | None
    owner: str | None
    resolved_fork: ResolvedFork | None = None

    @property
    def path(self) -> str:
        """The path of the source."""
        return self.fork.source

    @property
    def unpin(self) -> Unpin:
        """The command that undoes this one."""
        return Unpin(self.path, self.fork_ref)


class ConfirmPin(EncodedStruct, frozen=True, array_like=True, tag=42):
    """Mark a pin on the source at ``path`` as audited, if it is still the one that was stored at ``pinned_ms``."""

    path: str
    fork_ref: StreamRef
    pinned_ms: int


class ConfirmUnpin(EncodedStruct, frozen=True, array_like=True, tag=43):
    """Remove an ``Unpin`` from the outbox, because the source's shard has applied it."""

    fork_ref: StreamRef
    path: ClassVar[str] = ""


class CompleteFork(EncodedStruct, frozen=True, array_like=True, tag=44):
    """Turn an intent into the fork, if the intent still exists. ``origin`` is the answer to its ``Pin``."""

    path: str
    fork_id: int
    origin: ForkOrigin


class CompleteJobFork(CompleteFork, frozen=True, tag=51):
    """A ``CompleteFork`` for a fork that inherits the last marker of a job."""

    job_marker: JobMarker


class AbortFork(EncodedStruct, frozen=True, array_like=True, tag=45):
    """Remove an intent if it still exists, and queue its ``Unpin``."""

    path: str
    fork_id: int


class Hold(EncodedStruct, frozen=True, array_like=True, tag=46):
    """Defer ``Pin`` and ``Unpin`` for a backup (see ``backup_holds``)."""

    backup_id: str
    path: ClassVar[str] = ""


class Release(EncodedStruct, frozen=True, array_like=True, tag=47):
    """End a backup's hold."""

    backup_id: str
    since_ms: int | None
    """The value that the ``Hold`` returned, or None if its outcome is unknown."""
    path: ClassVar[str] = ""


class Purge(EncodedStruct, frozen=True, array_like=True, tag=70):
    """Raise ``GroupState.last_purge`` to ``number``. With the default, the command only adds an entry to the log."""

    number: int = 0
    path: ClassVar[str] = ""


class RestorePin(EncodedStruct, frozen=True, array_like=True, tag=48):
    """Pin the source of an existing fork again, after an unsafe recovery of either shard (see ``recovery``)."""

    fork_ref: StreamRef
    fork_path: str
    origin: ForkOrigin

    @property
    def path(self) -> str:
        """The path of the source."""
        return self.origin.parent.path


class ReauditPin(EncodedStruct, frozen=True, array_like=True, tag=49):
    """Schedule another audit of a pin on the source at ``path``, because a recovery may have lost its ``Unpin``."""

    path: str
    fork_ref: StreamRef


class FinishRecovery(EncodedStruct, frozen=True, array_like=True, tag=50):
    """End a shard's reconciliation, and treat all generations up to ``generation_floor`` as lost."""

    generation_floor: int
    path: ClassVar[str] = ""


class CloseSession(EncodedStruct, frozen=True, array_like=True, tag=72):
    """Close a router's session. The fields are those of its ``SessionTag``. The command changes no stream."""

    session_id: SessionId
    start_index: int
    path: ClassVar[str] = ""


WriteCommand = Create | Append | RenewLease | Delete | ReplaceMetadata | SetLifetime | Trim
"""The commands that ``StreamService.submit`` and links accept.

Each addresses the stream at its ``path``. The leader first expires that stream if it is due, and the state machine
rejects the command if the path belongs to another shard or is reserved by a fork intent.
"""

BucketCommand = ClaimPrefix | AddObject | Offload | RetireObject | MarkObject | ForgetObject | FinishSweep

InternalCommand = (
    ExpireLease
    | Touch
    | Expire
    | RescheduleExpiry
    | Compact
    | Pack
    | BucketCommand
    | AssignSlots
    | SetWriteMode
    | Pin
    | Unpin
    | ConfirmPin
    | ConfirmUnpin
    | CompleteFork
    | CompleteJobFork
    | AbortFork
    | Hold
    | Release
    | Purge
    | RestorePin
    | ReauditPin
    | FinishRecovery
    | CloseSession
)
"""The commands that a node proposes only to its own Raft group."""

Command = WriteCommand | InternalCommand

# ---------------------------------------------------------------------------------------------------------- properties

FIXED_FIELD_BYTES = 1024
"""Size charged for a command's numbers, an ASCII content type, a Stream-Seq and a metadata version or stream ID."""
COMPACTED_RECORD_OVERHEAD_BYTES = 100
"""Extra size charged for a compacted record: its framing in the entry, and its key in the write batch."""


def _always(_command: object) -> bool:
    return True


def _never(_command: object) -> bool:
    return False


class CommandProperties[C](msgspec.Struct, frozen=True, kw_only=True):
    """The treatment of one type of command on its way to the state machine. Each function takes the command."""

    payload_bytes: Callable[[C], int] = lambda _: 0
    """The size of the client's data, which counts against the limit on bytes in flight."""
    other_bytes: Callable[[C], int] = lambda _: 0
    """An upper bound on the encoded size of the other variable-length fields; see ``estimate_size``."""
    consumes_disk_space: Callable[[C], bool] = _never
    """Whether the command consumes disk space without freeing any. All others must proceed on a full disk."""
    is_urgent: Callable[[C], bool] = _never
    """Whether the command is admitted despite overload. It skips policies and quotas, and may overtake other writes."""
    is_expensive_to_apply: Callable[[C], bool] = _never
    """Whether applying the command may visit every ancestor of a fork, or store a large intent's body."""
    is_destructive: Callable[[C], bool] = _never
    """Whether a write command ends or overwrites something, so that it needs a ``max_stream_id``."""
    policy_inputs: Callable[[C], Sequence[Create | Append]] = lambda _: ()
    """The data that the command may add to the stream, as writes for the validators of the prefix policy."""
    needs_quota: bool = False
    """Whether the receiving node must put the owner's quota into the command's ``quota`` field."""
    removes_data: bool = False
    """Whether a write command may free up quota or delete its stream."""
    is_recovery_step: bool = False
    """Whether a shard may propose the command before it has finished its unsafe recovery."""
    is_allowed_while_read_only: bool = False
    """Whether a read-only shard applies the command, because reads, backups, heartbeats or its startup need it."""
    node_only_fields: tuple[str, ...] = ()
    """The fields that a gateway must leave at None or False."""


def _stream_lease_message(command: Create) -> bytes:
    return command.lease.final_message if command.lease is not None else b""


def _holder_bytes(command: RenewLease | ExpireLease) -> int:
    return 4 * len(command.holder.producer_id) if command.holder is not None else 0


def _encoded_bytes(command: Command) -> int:
    return len(encode_msgpack(command))


COMMAND_PROPERTIES: Final[Mapping[type, CommandProperties[Any]]] = {
    Create: CommandProperties[Create](
        payload_bytes=lambda c: len(c.body) + len(c.user_metadata or "") + len(_stream_lease_message(c)),
        other_bytes=lambda c: 4 * len(c.owner or "") + (4 * len(c.fork.source) if c.fork is not None else 0),
        consumes_disk_space=_always,
        is_expensive_to_apply=lambda c: c.fork is not None,
        policy_inputs=lambda c: (c, replace(c, body=_stream_lease_message(c))),
        needs_quota=True,
        node_only_fields=(
            "default_ttl_s",
            "max_bytes",
            "resolved_fork",
            "quota",
            "reject_unless_noop",
            "reuses_deleted_path",
        ),
    ),
    # The fast paths for appends repeat parts of this row, to save function calls. Tests check that they agree with it.
    Append: CommandProperties[Append](
        payload_bytes=lambda c: len(c.body),
        other_bytes=lambda c: 4 * len(c.producer.id) if c.producer is not None else 0,
        consumes_disk_space=lambda c: bool(c.body),
        is_destructive=lambda c: c.close or c.release_lease,
        policy_inputs=lambda c: (c,),
        needs_quota=True,
        node_only_fields=("exempt_bytes", "quota", "reject_unless_noop", "is_wake_event"),
    ),
    RenewLease: CommandProperties[RenewLease](
        payload_bytes=lambda c: len(c.final_message or b""),
        other_bytes=_holder_bytes,
        consumes_disk_space=lambda c: not c.is_heartbeat,
        is_urgent=lambda c: c.is_heartbeat,
        is_destructive=lambda c: not c.is_heartbeat,
        policy_inputs=lambda c: (Append(c.path, c.content_type, c.final_message or b"", False, None, None),),
        needs_quota=True,
        node_only_fields=("quota",),
    ),
    Delete: CommandProperties[Delete](is_expensive_to_apply=_always, is_destructive=_always, removes_data=True),
    ReplaceMetadata: CommandProperties[ReplaceMetadata](
        payload_bytes=lambda c: len(c.user_metadata),
        consumes_disk_space=_always,
        is_destructive=_always,
        needs_quota=True,
        node_only_fields=("quota",),
    ),
    SetLifetime: CommandProperties[SetLifetime](
        payload_bytes=lambda c: len(c.user_metadata or ""),
        consumes_disk_space=lambda c: c.user_metadata is not None,
        is_destructive=_always,
        needs_quota=True,
        node_only_fields=("quota",),
    ),
    ExpireLease: CommandProperties[ExpireLease](other_bytes=_holder_bytes, is_urgent=_always),
    Touch: CommandProperties[Touch](is_allowed_while_read_only=True),
    Expire: CommandProperties[Expire](is_expensive_to_apply=_always, is_allowed_while_read_only=True),
    RescheduleExpiry: CommandProperties[RescheduleExpiry](),
    Trim: CommandProperties[Trim](
        is_expensive_to_apply=_always, is_destructive=_always, removes_data=True, node_only_fields=("stream_id",)
    ),
    Compact: CommandProperties[Compact](
        other_bytes=lambda c: sum(len(record.body) + COMPACTED_RECORD_OVERHEAD_BYTES for record in c.records),
        consumes_disk_space=lambda c: bool(c.records),
    ),
    Pack: CommandProperties[Pack](other_bytes=lambda c: len(c.block), is_expensive_to_apply=_always),
    ClaimPrefix: CommandProperties[ClaimPrefix](other_bytes=_encoded_bytes, is_allowed_while_read_only=True),
    AddObject: CommandProperties[AddObject](other_bytes=_encoded_bytes, is_allowed_while_read_only=True),
    Offload: CommandProperties[Offload](is_expensive_to_apply=_always),
    RetireObject: CommandProperties[RetireObject](),
    MarkObject: CommandProperties[MarkObject](is_allowed_while_read_only=True),
    ForgetObject: CommandProperties[ForgetObject](),
    FinishSweep: CommandProperties[FinishSweep](),
    AssignSlots: CommandProperties[AssignSlots](is_recovery_step=True, is_allowed_while_read_only=True),
    SetWriteMode: CommandProperties[SetWriteMode](is_recovery_step=True, is_allowed_while_read_only=True),
    Pin: CommandProperties[Pin](other_bytes=_encoded_bytes, is_expensive_to_apply=_always),
    Unpin: CommandProperties[Unpin](is_expensive_to_apply=_always),
    ConfirmPin: CommandProperties[ConfirmPin](),
    ConfirmUnpin: CommandProperties[ConfirmUnpin](),
    CompleteFork: CommandProperties[CompleteFork](other_bytes=_encoded_bytes, is_expensive_to_apply=_always),
    CompleteJobFork: CommandProperties[CompleteJobFork](other_bytes=_encoded_bytes, is_expensive_to_apply=_always),
    AbortFork: CommandProperties[AbortFork](),
    Hold: CommandProperties[Hold](is_allowed_while_read_only=True),
    Release: CommandProperties[Release](is_allowed_while_read_only=True),
    Purge: CommandProperties[Purge](),
    RestorePin: CommandProperties[RestorePin](is_recovery_step=True),
    ReauditPin: CommandProperties[ReauditPin](is_recovery_step=True),
    FinishRecovery: CommandProperties[FinishRecovery](is_recovery_step=True),
    CloseSession: CommandProperties[CloseSession](
        is_urgent=_always, is_recovery_step=True, is_allowed_while_read_only=True
    ),
}
"""The properties of each command, by its exact type. A subclass needs its own row."""


def estimate_size(command: Command) -> int:
    """Return an upper bound on a command's encoded size: 4 bytes per character, plus ``FIXED_FIELD_BYTES``.

    The command's properties must count every other variable-length field, because batches are sized by this estimate.
    """
    size = FIXED_FIELD_BYTES + 4 * len(command.path)
    if type(command) is Append:
        tag = command.session
        size += len(command.body)
        if command.producer is not None:
            size += 4 * len(command.producer.id)
    else:
        tag = getattr(command, "session", None)
        properties = COMMAND_PROPERTIES[type(command)]
        size += properties.payload_bytes(command) + properties.other_bytes(command)
    while tag is not None:
        size += 9 * (5 + len(tag.unacknowledged))  # An integer takes at most 9 bytes.
        tag = tag.previous
    return size


def consumes_disk_space(command: Command) -> bool:
    """Return whether a full disk rejects a command, because it consumes space without freeing any.

    A revocation is exempt: it stops the client that fills the disk, and the size of the revocation list is bounded.
    """
    return COMMAND_PROPERTIES[type(command)].consumes_disk_space(command) and not is_revocation(command)


def is_revocation(command: Command) -> bool:
    """Return whether a command creates or extends the list of revoked tokens."""
    return command.path == REVOCATION_STREAM and isinstance(command, Create | Append)


def may_use_headroom(command: Command) -> bool:
    """Return whether a command may exceed the limits on writes in flight, up to ``URGENT_HEADROOM`` times.

    Besides the urgent commands, these are the ones with which an operator stops the cause of an overload.
    """
    return is_urgent(command) or is_revocation(command) or isinstance(command, SetWriteMode)


def is_urgent(command: Command) -> bool:
    """Return whether a command is admitted despite overload."""
    return COMMAND_PROPERTIES[type(command)].is_urgent(command)


def ordered_paths(command: WriteCommand) -> list[str]:
    """Return the paths among whose writes a command keeps its place. A fork depends on the writes to its source."""
    if type(command) is Create and command.fork is not None and command.fork.source != command.path:
        return [command.path, command.fork.source]
    return [command.path]


def can_wait(command: Command) -> TypeGuard[WriteCommand]:
    """Return whether a command yields to earlier writes under load.

    The server's own work does not: internal commands, and writes to streams such as the revocation list.
    """
    if not isinstance(command, WriteCommand) or is_urgent(command):
        return False
    return not command.path.startswith(RESERVED_PREFIX) or command.path.startswith(CLIENT_DATA_PREFIXES)


def is_expensive_to_apply(command: Command) -> bool:
    """Return whether applying a command may take long."""
    return COMMAND_PROPERTIES[type(command)].is_expensive_to_apply(command)
