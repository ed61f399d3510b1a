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

from durable_streams_cluster.streams import append, compaction, expiry, forks, leases, ownership, retention, usage
from durable_streams_cluster.streams.commands import (
    Append,
    AssignSlots,
    Command,
    Compact,
    ConditionalDelete,
    Create,
    Delete,
    Expire,
    ExpireLease,
    RenewLease,
    ReplaceMetadata,
    RescheduleExpiry,
    ResolvedFork,
    Stamp,
    Touch,
    Trim,
)
from durable_streams_cluster.streams.generations import start_generation
from durable_streams_cluster.streams.metadata import (
    DEFAULT_CONTENT_TYPE,
    ForkParent,
    RequestedConfig,
    StreamMeta,
    StreamRef,
    content_types_match,
)
from durable_streams_cluster.streams.outcomes import (
    ConfigMismatch,
    Created,
    Deleted,
    ForkRejected,
    ForkSourceDeleted,
    ForkSourceMissing,
    LeaseExpired,
    MetadataReplaced,
    MetadataVersionMismatch,
    NotFound,
    Outcome,
    RetryableRejection,
    SoftDeleted,
    StreamFull,
    TypeMismatch,
    Updated,
    WouldStoreData,
)
from durable_streams_cluster.streams.user_metadata import UserMetadata
from durable_streams_cluster.streams.view import (
    MoveExpiry,
    PutGroup,
    PutLease,
    PutMeta,
    PutPath,
    PutRecord,
    PutUserMetadata,
    Record,
    StreamView,
    Write,
    current_user_metadata,
)


class Applied(msgspec.Struct, frozen=True):
    """The effects of one command."""

    outcome: Outcome | RetryableRejection
    writes: Sequence[Write] = ()
    changed_paths: Sequence[str] = ()


def apply(view: StreamView, command: Command, stamp: Stamp) -> Applied:
    """Compute the effects of one command. The caller stores the writes."""
    if isinstance(command, Create | RenewLease | Delete | ReplaceMetadata) and (
        rejection := ownership.check_ownership(view, command.path)
    ):
        return Applied(rejection)
    match command:
        case Append():
            outcomes, writes = append.apply_appends(view, (command,), stamp)
            return Applied(outcomes[0], writes, (command.path,) if writes else ())
        case Create():
            return _create(view, command, stamp)
        case RenewLease():
            return _renew_lease(view, command, stamp)
        case ExpireLease():
            return _expire_lease(view, command, stamp)
        case Delete():
            return _delete(view, command)
        case ReplaceMetadata():
            return _replace_metadata(view, command, stamp)
        case Touch():
            return _touch(view, command, stamp)
        case Expire():
            return _expire(view, command)
        case RescheduleExpiry():
            return _reschedule_expiry(view, command)
        case Trim():
            return _trim(view, command)
        case Compact():
            return _compact(view, command, stamp)
        case AssignSlots():
            return Applied(*ownership.assign_slots(view.group_state(), command))


# ----------------------------------------------------------------------------------------------------------- create


def _create(view: StreamView, command: Create, stamp: Stamp) -> Applied:
    ref = view.find(command.path)
    existing = view.meta(ref) if ref is not None else None
    if ref is not None and existing is not None:
        return Applied(_compare_existing(view, ref, existing, command))
    source = source_ref = None
    if command.fork is not None:
        source_ref = view.find(command.fork.source)
        source = view.meta(source_ref) if source_ref is not None else None
        if source is None or source_ref is None:
            return Applied(ForkSourceMissing())
        if source.deleted:
            return Applied(ForkSourceDeleted())
        if command.content_type is not None and not content_types_match(command.content_type, source.content_type):
            return Applied(TypeMismatch(expected=source.content_type))
    parent: ForkParent | None = None
    writes: list[Write] = []
    if command.fork is not None and source is not None and source_ref is not None:
        point = forks.check_fork_point(view, source_ref, source, command.fork, command.resolved_fork)
        if not isinstance(point, ResolvedFork):
            return Applied(point)
        candidate = forks.build_fork_parent(source_ref, source, point.position)
        if isinstance(candidate, ForkRejected):
            return Applied(candidate)
        parent = candidate
        writes += forks.register_fork(source_ref, source, point)
    ttl_s, expires_at_ms = expiry.resolve_expiry(command, source)
    stream_id, state = view.group_state().allocate_stream_id()
    ref = StreamRef(view.slot_of(command.path), stream_id)
    meta = StreamMeta(
        path=command.path,
        content_type=command.content_type or (source.content_type if source is not None else DEFAULT_CONTENT_TYPE),
        requested=RequestedConfig(command.content_type, command.ttl_s, command.expires_at_ms, command.fork),
        created_at=stamp.cluster_ms,
        touched_at=stamp.cluster_ms,
        tail=parent.fork_position if parent is not None else 0,
        generations=forks.inherited_generations(source, parent.fork_position)
        if source is not None and parent is not None
        else (),
        ttl_s=ttl_s,
        expires_at_ms=expires_at_ms,
        parent=parent,
        inherited=forks.inherited_segments(view, parent.ref, source, parent.fork_position, is_remote_fork=False)
        if source is not None and parent is not None
        else (),
        head=source.head if source is not None else 0,
        appended_wall_ms=source.appended_wall_ms if source is not None else 0,
        max_bytes=command.max_bytes,
        owner=command.owner,
        owner_quota_at_creation_bytes=command.quota.max_bytes if command.quota is not None else None,
        created_wall_ms=stamp.wall_ms,
        user_metadata_bytes=len(command.user_metadata or ""),
    )
    if command.lease is not None and not command.closed:
        meta = replace(meta, leases=(leases.build_stream_lease(command.lease, stamp),))
        writes.append(PutLease(ref, "", command.lease.final_message))
    if (rejection := _check_limits(view, command, meta)) is not None:
        return Applied(rejection)
    if command.body:
        meta, state = start_generation(state, meta)
        meta = replace(
            meta, tail=meta.tail + len(command.body), appended_wall_ms=max(meta.appended_wall_ms, stamp.wall_ms)
        )
        writes.append(PutRecord(ref, Record(meta.tail, command.body), stamp.cluster_ms, meta.appended_wall_ms))
    if command.user_metadata is not None:
        writes.append(PutUserMetadata(ref, UserMetadata.initial(command.user_metadata, stamp.wall_ms)))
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
    size_bytes = len(command.body) + meta.user_metadata_bytes + usage.lease_bytes(meta.leases)
    return usage.check_create(command.quota, view.usage(command.owner), size_bytes)


def _compare_existing(view: StreamView, ref: StreamRef, existing: StreamMeta, command: Create) -> Outcome:
    """Compare a repeated PUT with the existing stream, and report the first mismatch, if any (PROTOCOL 5.1)."""
    if existing.deleted:
        return SoftDeleted()
    requested, lease = existing.requested, leases.find_lease(existing, None)
    differences = {
        "Content-Type": not _matches_existing_type(existing, command),
        "Stream-TTL": command.ttl_s != requested.ttl_s,
        "Stream-Expires-At": command.expires_at_ms != requested.expires_at_ms,
        "Stream-Closed": command.closed != existing.closed,
        "Stream-Forked-From": command.fork != requested.fork,
        "Stream-Metadata": command.user_metadata is not None
        and not current_user_metadata(view, ref, existing).matches_repeated_put(command.user_metadata),
        "Stream-Lease": command.lease is not None and (lease is None or lease.duration_ms != command.lease.duration_ms),
    }
    for field, differs in differences.items():
        if differs:
            return ConfigMismatch(field)
    return _created(existing, existed=True)


def _matches_existing_type(existing: StreamMeta, command: Create) -> bool:
    if command.content_type is None and command.fork is not None:
        return True
    return content_types_match(command.content_type or DEFAULT_CONTENT_TYPE, existing.content_type)


def _created(meta: StreamMeta, *, existed: bool) -> Created:
    return Created(
        existed=existed,
        content_type=meta.content_type,
        next_offset=meta.tail_offset,
        closed=meta.closed,
        ttl_s=meta.ttl_s,
        expires_at_ms=meta.expires_at_ms,
    )


# ---------------------------------------------------------------------------------------------------- user metadata


def _replace_metadata(view: StreamView, command: ReplaceMetadata, stamp: Stamp) -> Applied:
    """Replace the user metadata. This neither renews the TTL nor wakes readers."""
    ref = view.find(command.path)
    meta = view.meta(ref) if ref is not None else None
    if ref is None or meta is None:
        return Applied(NotFound())
    if meta.deleted:
        return Applied(SoftDeleted())
    current = current_user_metadata(view, ref, meta)
    if command.if_match is not None and command.if_match != current.version(ref):
        return Applied(MetadataVersionMismatch())
    size = len(command.user_metadata)
    added_bytes = size - meta.user_metadata_bytes
    if (violation := usage.check_growth(command.quota, ref, meta, added_bytes, view.usage)) is not None:
        return Applied(violation)
    value = current.replaced_by(command.user_metadata, stamp.wall_ms)
    writes = PutUserMetadata(ref, value), PutMeta(ref, replace(meta, user_metadata_bytes=size))
    return Applied(MetadataReplaced(value.version(ref)), writes)


# ---------------------------------------------------------------------------------------------------- writer leases


def _renew_lease(view: StreamView, command: RenewLease, stamp: Stamp) -> Applied:
    ref = view.find(command.path)
    meta = view.meta(ref) if ref is not None else None
    if ref is None or meta is None or (command.max_stream_id is not None and ref.id > command.max_stream_id):
        return Applied(NotFound())
    if meta.deleted:
        return Applied(SoftDeleted())
    return Applied(*leases.renew(view, ref, meta, command, stamp))


def _expire_lease(view: StreamView, command: ExpireLease, stamp: Stamp) -> Applied:
    """Expire the lease, unless it has ended or was renewed after the leader's check."""
    ref, meta = _find_target(view, command.path, command.stream_id)
    if ref is None or meta is None:
        return Applied(NotFound())
    lease = leases.find_lease(meta, command.holder)
    if lease is None or lease.renewed_at != command.renewed_at:
        return Applied(Updated())
    meta, writes = leases.expire(view, ref, meta, lease, stamp)
    return Applied(LeaseExpired(meta.tail_offset, meta.closed), [*writes, PutMeta(ref, meta)], (meta.path,))


# ---------------------------------------------------------------------------------------------- delete, maintenance


def _delete(view: StreamView, command: Delete) -> Applied:
    ref = view.find(command.path)
    meta = view.meta(ref) if ref is not None else None
    if ref is None or meta is None or (isinstance(command, ConditionalDelete) and ref.id != command.stream_id):
        return Applied(NotFound())
    if meta.deleted:
        return Applied(SoftDeleted())
    soft, writes = forks.delete_stream(view, ref, meta)
    return Applied(Deleted(soft=soft), writes, (meta.path,))


def _touch(view: StreamView, command: Touch, stamp: Stamp) -> Applied:
    ref, meta = _find_target(view, command.path, command.stream_id)
    if ref is None or meta is None:
        return Applied(NotFound())
    return Applied(Updated(), (PutMeta(ref, replace(meta, touched_at=stamp.cluster_ms)),))


def _expire(view: StreamView, command: Expire) -> Applied:
    """Delete the stream, unless it has a TTL that an append or touch renewed after the leader's check."""
    ref, meta = _find_target(view, command.path, command.stream_id)
    if ref is None or meta is None:
        return Applied(NotFound())
    if meta.ttl_s is not None and meta.touched_at != command.touched_at:
        return Applied(Updated())
    soft, writes = forks.delete_stream(view, ref, meta)
    return Applied(Deleted(soft=soft), writes, (meta.path,))


def _reschedule_expiry(view: StreamView, command: RescheduleExpiry) -> Applied:
    ref, meta = _find_target(view, command.path, command.stream_id)
    if ref is None or meta is None:
        return Applied(NotFound())
    due = expiry.deadline(meta)
    move = MoveExpiry(ref, meta.path, wall=meta.ttl_s is None, old_due=meta.expiry_due, new_due=due)
    return Applied(Updated(), (move, PutMeta(ref, replace(meta, expiry_due=due))))


def _trim(view: StreamView, command: Trim) -> Applied:
    ref, meta = _find_target(view, command.path, command.stream_id)
    if ref is None or meta is None:
        return Applied(NotFound())
    return Applied(Updated(), retention.trim(view, ref, meta, command.before))


def _compact(view: StreamView, command: Compact, stamp: Stamp) -> Applied:
    ref, meta = _find_target(view, command.path, command.stream_id)
    if ref is None or meta is None:
        return Applied(NotFound())
    return Applied(Updated(), compaction.apply_part(view, ref, meta, command, stamp))


def _find_target(view: StreamView, path: str, stream_id: int) -> tuple[StreamRef | None, StreamMeta | None]:
    """Return the stream that a maintenance command targets, or Nones if it was deleted or replaced."""
    ref = view.find(path)
    if ref is None or ref.id != stream_id:
        return None, None
    meta = view.meta(ref)
    return (None, None) if meta is None or meta.deleted else (ref, meta)
