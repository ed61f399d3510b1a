"""The stream state machine, which computes the effects of a command (PROTOCOL 4, 5.1-5.5).

The effects are an outcome, the writes to store and the paths of the streams whose readers must be notified.

It reads no clock and no configuration: the time comes from the leader's ``Stamp``, and defaults come with the command.
Replicas that apply the same commands to the same state reach the same outcomes, including rejections.

Every check that depends on stream state belongs here, because commands in flight can change that state after a node
has admitted a request. No command searches a payload, because all replicas would stall at the same time.
"""

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from durable_streams_cluster.streams import (
    append,
    backup_holds,
    compaction,
    expiry,
    forks,
    intents,
    jobs,
    leases,
    offloading,
    ownership,
    packing,
    pins,
    recovery,
    repeated_create,
    retention,
    usage,
    write_mode,
)
from durable_streams_cluster.streams.commands import (
    AbortFork,
    Append,
    AssignSlots,
    BucketCommand,
    CloseSession,
    Command,
    Compact,
    CompleteFork,
    CompleteJobFork,
    ConfirmPin,
    ConfirmUnpin,
    Create,
    Delete,
    Expire,
    ExpireLease,
    FinishRecovery,
    Hold,
    Pack,
    Pin,
    Purge,
    ReauditPin,
    Release,
    RenewLease,
    ReplaceMetadata,
    RescheduleExpiry,
    RestorePin,
    SetLifetime,
    SetWriteMode,
    Stamp,
    Touch,
    Trim,
    Unpin,
    WriteCommand,
)
from durable_streams_cluster.streams.generations import raise_generation_floor, seed_counters, start_generation
from durable_streams_cluster.streams.group_state import GroupState
from durable_streams_cluster.streams.metadata import (
    DEFAULT_CONTENT_TYPE,
    ForkOrigin,
    RequestedConfig,
    StreamMeta,
    StreamRef,
    format_stream_id,
)
from durable_streams_cluster.streams.outcomes import (
    Created,
    ForkAborted,
    LeaseExpired,
    LifetimeSet,
    MetadataReplaced,
    MetadataVersionMismatch,
    NotFound,
    Outcome,
    RetryableRejection,
    SoftDeleted,
    StreamFull,
    Trimmed,
    Updated,
    WouldStoreData,
)
from durable_streams_cluster.streams.records import Record
from durable_streams_cluster.streams.user_metadata import EMPTY, JobMarker, UserMetadata
from durable_streams_cluster.streams.view import StreamView, current_user_metadata
from durable_streams_cluster.streams.writes import (
    DequeueUnpin,
    MoveExpiry,
    PutGroup,
    PutLease,
    PutMeta,
    PutPath,
    PutRecord,
    PutUserMetadata,
    Write,
)


class Applied(msgspec.Struct, frozen=True):
    """The effects of one command."""

    outcome: Outcome | RetryableRejection
    writes: Sequence[Write] = ()
    changed_paths: Sequence[str] = ()


def apply(view: StreamView, command: Command, stamp: Stamp) -> Applied:
    """Compute the effects of one command. The caller stores the writes."""
    if isinstance(command, Append):
        outcomes, writes, _ = append.apply_appends(view, (command,), stamp)
        return Applied(outcomes[0], writes, (command.path,) if writes else ())
    if rejection := ownership.check_command(view, command) or write_mode.check_writable(view.group_state(), command):
        return Applied(rejection)
    if isinstance(command, WriteCommand) and (pending := intents.check_path(view, command.path)):
        return Applied(pending)
    if isinstance(command, BucketCommand):
        return Applied(Updated(), offloading.apply_command(view, command, stamp))
    match command:
        case Create():
            return _create(view, command, stamp)
        case RenewLease():
            return _renew_lease(view, command, stamp)
        case Delete():
            return _delete(view, command)
        case Trim():
            return _trim(view, command)
        case ReplaceMetadata():
            return _replace_metadata(view, command, stamp)
        case SetLifetime():
            return _set_lifetime(view, command, stamp)
        case Touch() | Expire() | ExpireLease() | RescheduleExpiry() | Compact() | Pack():
            return _apply_maintenance(view, command, stamp)
        case AssignSlots():
            return Applied(*ownership.assign_slots(view.group_state(), command))
        case RestorePin():
            return Applied(*recovery.restore_pin(view, command, stamp))
        case ReauditPin():
            return Applied(*recovery.reaudit_pin(view, command))
        case FinishRecovery():
            return Applied(*recovery.finish_recovery(view.group_state(), command))
        case CloseSession():
            return Applied(Updated())  # The replica's session table applies it.
        case _:
            return _apply_across_shards(view, command, stamp)


def _apply_across_shards(
    view: StreamView,
    command: Pin | Unpin | ConfirmPin | ConfirmUnpin | CompleteFork | AbortFork | Hold | Release | Purge | SetWriteMode,
    stamp: Stamp,
) -> Applied:
    match command:
        case Pin():
            return Applied(*pins.pin(view, command, stamp))
        case Unpin():
            return Applied(*pins.unpin(view, command))
        case ConfirmPin():
            return Applied(*pins.confirm_pin(view, command))
        case ConfirmUnpin():
            return Applied(Updated(), (DequeueUnpin(command.fork_ref),))
        case CompleteFork() | AbortFork():
            return _conclude_intent(view, command, stamp)
        case Hold():
            return Applied(*backup_holds.hold(view.group_state(), command, stamp))
        case Release():
            return Applied(*backup_holds.release(view.group_state(), command))
        case SetWriteMode():
            return Applied(*write_mode.set_write_mode(view.group_state(), command))
        case Purge():
            state = view.group_state()
            return Applied(Updated(), (PutGroup(replace(state, last_purge=max(state.last_purge, command.number))),))


# ----------------------------------------------------------------------------------------------------------- create


def _create(view: StreamView, command: Create, stamp: Stamp) -> Applied:
    ref = view.find(command.path)
    existing = view.meta(ref) if ref is not None else None
    if ref is not None and existing is not None and not (existing.deleted and command.reuses_deleted_path):
        return Applied(_compare_existing(view, ref, existing, command))
    stream_id, state = seed_counters(view.group_state(), stamp.wall_ms).allocate_stream_id()
    ref = StreamRef(view.slot_of(command.path), stream_id)
    origin: ForkOrigin | None = None
    job_marker: JobMarker | None = None
    writes: Sequence[Write] = ()
    if intents.has_remote_source(view, command):
        return Applied(*intents.store_intent(state, ref, command, stamp))
    if command.fork is not None:
        attached = forks.attach_fork(view, command, stream_id)
        if not isinstance(attached, tuple):
            return Applied(attached)
        origin, writes = attached
        if stamp.feature_level >= jobs.INHERITANCE_LEVEL:
            job_marker = jobs.find_inherited_marker(view, origin.parent)
    meta = _build_meta(command, origin, stamp)
    if (rejection := _check_limits(view, command, meta)) is not None:
        return Applied(rejection)
    writes = *writes, *forks.vacate_path(view, command.path)
    return _store_stream(state, ref, meta, command, stamp, writes, job_marker)


def _conclude_intent(view: StreamView, command: CompleteFork | AbortFork, stamp: Stamp) -> Applied:
    """Complete or abort an intent. If another command has done either, report the fork if it exists."""
    intent = view.intent(command.path)
    if intent is None or intent.pin.fork_ref.id != command.fork_id:
        _, existing = _find_target(view, command.path, command.fork_id)
        return Applied(_created(existing, existed=True) if existing is not None else NotFound())
    if isinstance(command, AbortFork):
        return Applied(Updated(), intents.abort_intent(view.group_state(), intent))
    request = view.intent_request(intent.pin.fork_ref)
    meta = _build_meta(request, command.origin, stamp)
    # The limits are checked only now: the size depends on the fork point, and an intent does not count as usage.
    if (violation := _check_limits(view, request, meta)) is not None:
        return Applied(ForkAborted(violation), intents.abort_intent(view.group_state(), intent))
    state, removal = intents.remove_intent(view.group_state(), intent)
    state = raise_generation_floor(state, meta.generation)
    writes = removal, *forks.vacate_path(view, command.path)
    job_marker = command.job_marker if isinstance(command, CompleteJobFork) else None
    return _store_stream(state, intent.pin.fork_ref, meta, request, stamp, writes, job_marker)


def _build_meta(command: Create, origin: ForkOrigin | None, stamp: Stamp) -> StreamMeta:
    """Return the metadata of a new stream before its first append."""
    ttl_s, expires_at_ms = expiry.resolve_expiry(command, origin)
    meta = StreamMeta(
        path=command.path,
        content_type=command.content_type or (origin.content_type if origin is not None else DEFAULT_CONTENT_TYPE),
        requested=RequestedConfig(command.content_type, command.ttl_s, command.expires_at_ms, command.fork),
        created_at=stamp.cluster_ms,
        touched_at=stamp.cluster_ms,
        ttl_s=ttl_s,
        expires_at_ms=expires_at_ms,
        max_bytes=command.max_bytes,
        owner=command.owner,
        owner_quota_at_creation_bytes=command.quota.max_local_bytes if command.quota is not None else None,
        created_wall_ms=stamp.wall_ms,
        user_metadata_bytes=len(command.user_metadata or ""),
    )
    if command.lease is not None and not command.closed:
        meta = replace(meta, leases=(leases.build_stream_lease(command.lease, stamp),))
    if origin is None:
        return meta
    return replace(
        meta,
        parent=origin.parent,
        tail=origin.parent.fork_position,
        generations=origin.generations,
        inherited=origin.inherited,
        head=origin.head,
        appended_wall_ms=origin.appended_wall_ms,
    )


def _store_stream(
    state: GroupState,
    ref: StreamRef,
    meta: StreamMeta,
    command: Create,
    stamp: Stamp,
    fork_writes: Sequence[Write],
    job_marker: JobMarker | None,
) -> Applied:
    """Store a new stream with its initial content, together with ``fork_writes``."""
    writes = list(fork_writes)
    if command.lease is not None and meta.leases:
        writes.append(PutLease(ref, "", command.lease.final_message))
    if command.body:
        meta, state = start_generation(state, meta)
        meta = replace(
            meta, tail=meta.tail + len(command.body), appended_wall_ms=max(meta.appended_wall_ms, stamp.wall_ms)
        )
        writes.append(PutRecord(ref, Record(meta.tail, command.body), stamp.cluster_ms, meta.appended_wall_ms))
    if command.user_metadata is not None or job_marker is not None:
        value = UserMetadata.initial(command.user_metadata or EMPTY, stamp.wall_ms)
        meta = replace(meta, user_metadata_bytes=len(value.json))
        writes.append(PutUserMetadata(ref, replace(value, job_marker=job_marker)))
    due = expiry.deadline(meta)
    meta = replace(meta, closed=command.closed, expiry_due=due)
    if due is not None:
        writes.append(MoveExpiry(ref, meta.path, wall=meta.ttl_s is None, old_due=None, new_due=due))
    writes += [
        PutGroup(state.count_stream(command.path, 1)),
        PutPath(command.path, ref),
        PutMeta(ref, meta),
    ]
    return Applied(_created(meta, existed=False), writes, (command.path,))


def _check_limits(view: StreamView, command: Create, meta: StreamMeta) -> StreamFull | RetryableRejection | None:
    """Check a new stream against its size limit, the leader's disk and the owner's quota."""
    if command.body and meta.tail + len(command.body) > retention.max_tail(meta):
        return StreamFull(max_bytes=retention.size_limit(meta))
    if command.reject_unless_noop:
        return WouldStoreData()
    if command.quota is None or command.owner is None:
        return None
    size_bytes = len(command.body) + usage.stream_usage(meta).stored_bytes
    return usage.check_create(command.quota, view.usage(command.owner), size_bytes)


def _compare_existing(view: StreamView, ref: StreamRef, existing: StreamMeta, command: Create) -> Outcome:
    """Compare a repeated PUT with the existing stream, and report the first mismatch, if any (PROTOCOL 5.1)."""
    if existing.deleted:
        return SoftDeleted()
    if (mismatch := repeated_create.read_config(view, ref, existing).find_mismatch(command)) is not None:
        return mismatch
    return _created(existing, existed=True)


def _created(meta: StreamMeta, *, existed: bool) -> Created:
    return Created(
        existed=existed,
        content_type=meta.content_type,
        next_offset=meta.tail_offset,
        closed=meta.closed,
        ttl_s=meta.ttl_s,
        expires_at_ms=meta.expires_at_ms,
    )


# ------------------------------------------------------------------------------------------ user metadata, lifetime


def _replace_metadata(view: StreamView, command: ReplaceMetadata, stamp: Stamp) -> Applied:
    """Replace the user metadata. This neither renews the TTL nor wakes readers."""
    ref, meta = _find_incarnation(view, command)
    if ref is None or meta is None:
        return Applied(NotFound())
    if meta.deleted:
        return Applied(SoftDeleted())
    current = current_user_metadata(view, ref, meta)
    if (rejection := _check_metadata_change(view, ref, meta, current, command)) is not None:
        return Applied(rejection)
    value = current.replaced_by(command.user_metadata, stamp.wall_ms)
    meta = replace(meta, user_metadata_bytes=len(command.user_metadata))
    return Applied(MetadataReplaced(value.version(ref)), (PutUserMetadata(ref, value), PutMeta(ref, meta)))


def _set_lifetime(view: StreamView, command: SetLifetime, stamp: Stamp) -> Applied:
    """Replace the lifetime, and wake the readers, which may have to renew the TTL sooner."""
    ref, meta = _find_incarnation(view, command)
    if ref is None or meta is None:
        return Applied(NotFound())
    if meta.deleted:
        return Applied(SoftDeleted())
    if command.expected_stream_id is not None and command.expected_stream_id != format_stream_id(ref, meta):
        return Applied(NotFound())
    value = current_user_metadata(view, ref, meta)
    if (rejection := _check_metadata_change(view, ref, meta, value, command)) is not None:
        return Applied(rejection)
    writes: list[Write] = []
    if command.user_metadata is not None:
        value = value.replaced_by(command.user_metadata, stamp.wall_ms)
        meta = replace(meta, user_metadata_bytes=len(command.user_metadata))
        writes.append(PutUserMetadata(ref, value))
    writes += expiry.set_lifetime(ref, meta, command, stamp)
    return Applied(LifetimeSet(value.version(ref)), writes, (meta.path,))


def _check_metadata_change(
    view: StreamView, ref: StreamRef, meta: StreamMeta, current: UserMetadata, command: ReplaceMetadata | SetLifetime
) -> Outcome | RetryableRejection | None:
    """Check the expected version of the user metadata, and the size of a new value against the owner's quota."""
    if command.if_match is not None and command.if_match != current.version(ref):
        return MetadataVersionMismatch()
    added_bytes = len(command.user_metadata or "") - meta.user_metadata_bytes
    return usage.check_growth(command.quota, ref, meta, added_bytes, view.usage)


# ---------------------------------------------------------------------------------------------------- writer leases


def _renew_lease(view: StreamView, command: RenewLease, stamp: Stamp) -> Applied:
    ref, meta = _find_incarnation(view, command)
    if ref is None or meta is None:
        return Applied(NotFound())
    if meta.deleted:
        return Applied(SoftDeleted())
    if command.expected_stream_id is not None and command.expected_stream_id != format_stream_id(ref, meta):
        return Applied(NotFound())
    return Applied(*leases.renew(view, ref, meta, command, stamp))


def _expire_lease(view: StreamView, ref: StreamRef, meta: StreamMeta, command: ExpireLease, stamp: Stamp) -> Applied:
    """Expire the lease, unless it has ended or was renewed after the leader's check."""
    lease = leases.find_lease(meta, command.holder)
    if lease is None or lease.renewed_at != command.renewed_at:
        return Applied(Updated())
    meta, writes = leases.expire(view, ref, meta, lease, stamp)
    return Applied(LeaseExpired(meta.tail_offset, meta.closed), [*writes, PutMeta(ref, meta)], (meta.path,))


# ---------------------------------------------------------------------------------------------- delete, maintenance


def _delete(view: StreamView, command: Delete) -> Applied:
    ref, meta = _find_incarnation(view, command)
    if ref is None or meta is None:
        return Applied(NotFound())
    if meta.deleted:
        return Applied(SoftDeleted())
    return Applied(*forks.delete_stream(view, ref, meta), (meta.path,))


def _trim(view: StreamView, command: Trim) -> Applied:
    ref, meta = _find_incarnation(view, command)
    if meta is not None and meta.deleted:
        return Applied(SoftDeleted())
    if ref is None or meta is None or ref.id != command.stream_id:
        return Applied(NotFound())
    writes = retention.trim(view, ref, meta, command.before)
    return Applied(Trimmed(meta.offset_at(command.before if writes else meta.head)), writes)


def _apply_maintenance(
    view: StreamView, command: Touch | Expire | ExpireLease | RescheduleExpiry | Compact | Pack, stamp: Stamp
) -> Applied:
    """Apply a command that the leader issued for one stream, unless that stream was deleted or replaced since."""
    ref, meta = _find_target(view, command.path, command.stream_id)
    if ref is None or meta is None:
        return Applied(NotFound())
    match command:
        case Touch():
            return Applied(Updated(), (PutMeta(ref, replace(meta, touched_at=stamp.cluster_ms)),))
        case Expire():
            return _expire(view, ref, meta, command, stamp)
        case ExpireLease():
            return _expire_lease(view, ref, meta, command, stamp)
        case RescheduleExpiry():
            return _reschedule_expiry(ref, meta)
        case Pack():
            return Applied(Updated(), packing.apply_pack(ref, meta, command))
        case Compact():
            return Applied(Updated(), compaction.apply_part(view, ref, meta, command, stamp))


def _expire(view: StreamView, ref: StreamRef, meta: StreamMeta, command: Expire, stamp: Stamp) -> Applied:
    if not expiry.is_still_due(meta, command, stamp):
        return Applied(Updated())
    return Applied(*forks.delete_stream(view, ref, meta), (meta.path,))


def _reschedule_expiry(ref: StreamRef, meta: StreamMeta) -> Applied:
    due = expiry.deadline(meta)
    move = MoveExpiry(ref, meta.path, wall=meta.ttl_s is None, old_due=meta.expiry_due, new_due=due)
    return Applied(Updated(), (move, PutMeta(ref, replace(meta, expiry_due=due))))


def _find_incarnation(
    view: StreamView, command: Delete | RenewLease | ReplaceMetadata | SetLifetime | Trim
) -> tuple[StreamRef | None, StreamMeta | None]:
    """Return the stream at a write's path, or Nones if there is none or it is newer than the write allows."""
    ref = view.find(command.path)
    if ref is None or (command.max_stream_id is not None and ref.id > command.max_stream_id):
        return None, None
    return ref, view.meta(ref)


def _find_target(view: StreamView, path: str, stream_id: int) -> tuple[StreamRef | None, StreamMeta | None]:
    """Return the stream that a maintenance command targets, or Nones if it was deleted or replaced."""
    ref = view.find(path)
    if ref is None or ref.id != stream_id:
        return None, None
    meta = view.meta(ref)
    return (None, None) if meta is None or meta.deleted else (ref, meta)
