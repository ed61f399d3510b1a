"""Fork points, and the deletion of streams that have forks (PROTOCOL 4.2).

Finding a fork point can require reading and searching a large append. The proposing node does that
(``resolve_fork_point``), which is safe because appends are immutable. The state machine reads only metadata
(``check_fork_point``).
"""

from collections.abc import Generator, Mapping

from msgspec.structs import replace

from durable_streams_cluster.common.limits import KIB, MAX_FORK_DEPTH
from durable_streams_cluster.streams import compaction, intents, json_mode, leases, read, retention
from durable_streams_cluster.streams.commands import Create, Fork, Pin, ResolvedFork, Unpin
from durable_streams_cluster.streams.metadata import (
    ForkOrigin,
    ForkParent,
    InheritedSegment,
    StreamMeta,
    StreamRef,
    content_types_match,
    hash_path,
)
from durable_streams_cluster.streams.outcomes import (
    Deleted,
    ForkRefusal,
    ForkRejected,
    ForkSourceDeleted,
    ForkSourceMissing,
    ForkUnresolved,
    RetryableRejection,
    TypeMismatch,
    UnpinQueued,
)
from durable_streams_cluster.streams.records import truncate_record
from durable_streams_cluster.streams.view import StreamView
from durable_streams_cluster.streams.writes import (
    DropForkPoint,
    DropProducers,
    DropStream,
    MoveExpiry,
    PutForkPoint,
    PutGroup,
    PutMeta,
    PutPath,
    PutUserMetadata,
    QueueUnpin,
    Write,
)

OFFSET_FIELD = "Stream-Fork-Offset"
SUB_OFFSET_FIELD = "Stream-Fork-Sub-Offset"
MAX_SCAN_STEPS = 500_000
"""Maximum steps to find a message inside one append (``json_mode.find_message_end``).

That is up to half a second. It is enough to reach every event in a 16 MiB append, because an event of a hundred bytes
takes three steps.
"""
MAX_CUT_APPEND_BYTES = 256 * KIB
"""A fork inside a larger append retains all of it. Otherwise, deleting each fork could make replicas rewrite 16 MiB."""
MAX_CACHED_SCANS = 64
"""Number of appends in a ``ScanCache``. Each has at most 250 marks, or about 35 kB."""

PAST_END = -1
SCAN_LIMIT_EXCEEDED = -2
NOT_A_BOUNDARY = -3
NOT_RETAINED = -4
"""Error values of ``ResolvedFork.position``."""
_REJECTIONS: Mapping[int, ForkRejected] = {
    PAST_END: ForkRejected(SUB_OFFSET_FIELD, "exceeds the append that follows the fork offset"),
    SCAN_LIMIT_EXCEEDED: ForkRejected(SUB_OFFSET_FIELD, "requires scanning too many JSON values in one append"),
    NOT_A_BOUNDARY: ForkRejected(OFFSET_FIELD, "is not at an append boundary of the source"),
    NOT_RETAINED: ForkRejected(OFFSET_FIELD, "is not a valid offset of the source, or is no longer retained"),
}


class ScanCache:
    """The marks of the JSON appends that a replica searched last, so that many forks of an append scan it once."""

    def __init__(self) -> None:
        self._marks: dict[tuple[StreamRef, int], list[json_mode.ScanMark]] = {}

    def marks(self, ref: StreamRef, start: int) -> list[json_mode.ScanMark]:
        """Return the marks of a stream's append at byte position ``start``."""
        marks = self._marks[ref, start] = self._marks.pop((ref, start), [])
        if len(self._marks) > MAX_CACHED_SCANS:
            del self._marks[next(iter(self._marks))]
        return marks


def resolve_fork_point(view: StreamView, fork: Fork, scans: ScanCache) -> Generator[None, None, ResolvedFork | None]:
    """Look up a fork point in the source's records.

    Return None if the metadata alone rejects the fork, or if the records are on another shard. The generator yields
    periodically, so that the caller can let other tasks run. It does not use ``view`` after its first yield.
    """
    located = locate_fork_offset(view, fork)
    if located is None:
        return None
    ref, source, start = located
    if is_fork_point_remote(source, start, fork.sub_offset):
        return None
    return (yield from find_fork_point(view, ref, source, start, fork.sub_offset, scans))


def locate_fork_offset(view: StreamView, fork: Fork) -> tuple[StreamRef, StreamMeta, int] | None:
    """Return the source and the byte position of the fork offset, or None if the metadata rejects the fork."""
    ref = view.find(fork.source)
    source = view.meta(ref) if ref is not None else None
    if ref is None or source is None or source.deleted:
        return None
    start = _check_offset(view, ref, source, fork)
    return None if isinstance(start, ForkRejected) else (ref, source, start)


def is_fork_point_remote(source: StreamMeta, start: int, sub_offset: int) -> bool:
    """Return whether finding the fork point requires records that the source inherits from another shard."""
    return start < source.remote_upto if sub_offset else read.is_boundary_remote(source, start)


def find_fork_point(
    view: StreamView, ref: StreamRef, source: StreamMeta, start: int, sub_offset: int, scans: ScanCache
) -> Generator[None, None, ResolvedFork]:
    """Return the fork point that is ``sub_offset`` messages or bytes after byte position ``start``."""
    if not read.is_boundary(view, ref, source, start):
        return ResolvedFork(ref.id, NOT_A_BOUNDARY)
    if not sub_offset:
        return ResolvedFork(ref.id, start, start)
    record = next(read.records(view, ref, source, start))
    # Search only the next append, not the others that share its record.
    append = truncate_record(record, 0)
    if source.is_json:
        size = yield from _find_message_end(append.load().body, sub_offset, scans.marks(ref, start))
    else:
        size = sub_offset if sub_offset <= append.size else PAST_END
    pinned_upto = append.end if append.size > MAX_CUT_APPEND_BYTES else start + size
    return ResolvedFork(ref.id, size) if size < 0 else ResolvedFork(ref.id, start + size, pinned_upto)


def check_fork_point(
    view: StreamView, ref: StreamRef, source: StreamMeta, fork: Fork, resolved: ResolvedFork | None
) -> ResolvedFork | ForkRejected | ForkUnresolved:
    """Return the point up to which a fork inherits from its source, without reading any record.

    ``resolved`` is the proposing node's result. It is valid if the source is still the same stream and still retains
    the fork offset.
    """
    start = _check_offset(view, ref, source, fork)
    if isinstance(start, ForkRejected):
        return start
    if not fork.sub_offset and start in (source.head, source.tail):
        return ResolvedFork(ref.id, start, start)
    if resolved is None or resolved.source_id != ref.id:
        return ForkUnresolved()
    return _REJECTIONS.get(resolved.position, resolved)


def _check_offset(view: StreamView, ref: StreamRef, source: StreamMeta, fork: Fork) -> int | ForkRejected:
    """Return the byte position of ``fork.offset``, or the rejection if the source's metadata rules it out."""
    start = source.tail
    if fork.offset is not None:
        match read.classify_by_metadata(view, source, fork.offset):
            case read.OffsetStatus.BOUNDARY | None:
                start = fork.offset.position
            case read.OffsetStatus.BEYOND_TAIL:
                return ForkRejected(OFFSET_FIELD, "is past the source's tail")
            case read.OffsetStatus.GONE:
                return _REJECTIONS[NOT_RETAINED]
            case read.OffsetStatus.INSIDE_APPEND:
                return _REJECTIONS[NOT_A_BOUNDARY]
    if (start or fork.sub_offset) and start < read.compacted_upto(view, ref, source):
        return ForkRejected(OFFSET_FIELD, "is inside the compacted prefix of the source")
    if fork.sub_offset and start == source.tail:
        return ForkRejected(SUB_OFFSET_FIELD, "there is no data past the fork offset")
    return start


def _find_message_end(body: bytes, count: int, marks: list[json_mode.ScanMark]) -> Generator[None, None, int]:
    """Return the size in bytes of a JSON append's first ``count`` messages, or an error value."""
    try:
        inherited_bytes = yield from json_mode.find_message_end(body, count, MAX_SCAN_STEPS, marks)
    except json_mode.ScanLimitExceeded:
        return SCAN_LIMIT_EXCEEDED
    return PAST_END if inherited_bytes is None else inherited_bytes


def attach_fork(
    view: StreamView, command: Create | Pin, fork_id: int
) -> tuple[ForkOrigin, tuple[Write, ...]] | ForkRefusal | RetryableRejection:
    """Validate a fork of a source on this shard. Return what it inherits, and the writes that register it."""
    assert command.fork is not None
    ref = view.find(command.fork.source)
    source = view.meta(ref) if ref is not None else None
    if ref is None or source is None:
        return intents.check_path(view, command.fork.source) or ForkSourceMissing()
    if source.deleted:
        return intents.check_path(view, command.fork.source) or ForkSourceDeleted()
    if command.content_type is not None and not content_types_match(command.content_type, source.content_type):
        return TypeMismatch(expected=source.content_type)
    point = check_fork_point(view, ref, source, command.fork, command.resolved_fork)
    if not isinstance(point, ResolvedFork):
        return point
    parent = _build_parent(ref, source, point)
    if len(parent.lineage) > MAX_FORK_DEPTH:
        return ForkRejected("Stream-Forked-From", f"exceeds the maximum fork depth of {MAX_FORK_DEPTH}")
    origin = ForkOrigin(
        parent=parent,
        content_type=source.content_type,
        ttl_s=source.ttl_s,
        expires_at_ms=source.expires_at_ms,
        generations=tuple(generation for generation in source.generations if generation.start < point.position),
        inherited=inherited_segments(view, ref, source, point.position, is_remote_fork=isinstance(command, Pin)),
        head=source.head,
        appended_wall_ms=source.appended_wall_ms,
    )
    return origin, register_fork(source, parent, fork_id)


def _build_parent(ref: StreamRef, source: StreamMeta, point: ResolvedFork) -> ForkParent:
    pinned_upto = point.pinned_upto if point.position > max(source.own_start, source.head) else 0
    # This includes trimmed records that older forks keep, because they stay for as long as the new fork does.
    lineage = (hash_path(source.path),)
    retained_bytes = source.stored_bytes_upto(pinned_upto)
    if source.parent is None:
        return ForkParent(ref, source.path, point.position, lineage, pinned_upto, retained_bytes)
    # Wherever the fork point is, the fork keeps its source from being dropped, and thus all that the source retains.
    retained_bytes += source.parent.retained_bytes
    return ForkParent(ref, source.path, point.position, source.parent.lineage + lineage, pinned_upto, retained_bytes)


def register_fork(source: StreamMeta, parent: ForkParent, fork_id: int) -> tuple[Write, ...]:
    """Return the writes that register a new fork with its source."""
    writes: list[Write] = [PutForkPoint(parent, fork_id)]
    if source.draft is not None:
        writes.append(compaction.drop_prefix(parent.ref, source.draft))
    source = replace(
        source, forks=source.forks + 1, pinned_upto=max(source.pinned_upto, parent.pinned_upto), draft=None
    )
    return *writes, PutMeta(parent.ref, source)


def inherited_segments(
    view: StreamView, ref: StreamRef, source: StreamMeta, at: int, *, is_remote_fork: bool
) -> tuple[InheritedSegment, ...]:
    """Return ``StreamMeta.inherited`` for a fork of ``source`` at byte position ``at``, without reading any record.

    Args:
        view: The view of the source's shard.
        ref: The source.
        source: The source's metadata.
        at: The fork point.
        is_remote_fork: Whether the fork is on another shard. It then needs all segments of the source, and otherwise
            only those that the source cannot reach itself.
    """
    parts = list(source.inherited)
    if is_remote_fork:
        local: list[InheritedSegment] = []
        for ancestor_ref, ancestor, end in read.local_ancestors(view, ref, source):
            if ancestor.own_start < end:
                local.append(InheritedSegment(ancestor_ref, ancestor.own_start, end))
            if ancestor.compacted_prefix is not None:
                local.append(InheritedSegment(ancestor_ref, 0, min(end, ancestor.own_start), ancestor.compacted_prefix))
        parts += reversed(local)
    return tuple(replace(part, hi=min(part.hi, at)) for part in parts if part.lo < at)


def delete_stream(view: StreamView, ref: StreamRef, meta: StreamMeta) -> tuple[Deleted, list[Write]]:
    """Delete a stream, or soft-delete it if it has forks."""
    assert not meta.deleted
    decrement_count = PutGroup(view.group_state().count_stream(meta.path, -1))
    if meta.forks > 0:
        soft_deleted = replace(meta, deleted=True, expiry_due=None, user_metadata_bytes=0, producer_bytes=0, leases=())
        anonymized = replace(soft_deleted, owner=None, closing_batch=None, stream_seq=None)
        drop_user_metadata = [PutUserMetadata(ref, None)] if meta.user_metadata_bytes else []
        drop_producers = [DropProducers(ref)] if meta.producer_bytes else []
        return Deleted(soft=True), [
            decrement_count,
            *_unschedule_expiry(ref, meta),
            *drop_user_metadata,
            *drop_producers,
            *leases.drop_all(ref, meta),
            PutMeta(ref, soft_deleted),  # The store needs the owner to release its usage.
            *retention.put_meta_and_free(ref, anonymized),
        ]
    writes = [decrement_count, *leases.drop_all(ref, meta), *_drop(ref, meta)]
    if meta.parent is None:
        return Deleted(soft=False), writes
    queued, source_writes = detach_fork(view, ref, meta.parent)
    return queued or Deleted(soft=False), writes + source_writes


def vacate_path(view: StreamView, path: str) -> tuple[Write, ...]:
    """Return the writes that move the soft-deleted stream at ``path``, if any, out of the way of a new stream.

    It still needs a path, because ``recovery`` finds forks by their paths. The new path has the same slot, and no
    client can address it, because it contains a control character.
    """
    ref = view.find(path)
    meta = view.meta(ref) if ref is not None else None
    if ref is None or meta is None:
        return ()
    assert meta.deleted
    hidden_path = f"{path}/-/\x01{ref.id}"
    return PutPath(hidden_path, ref), PutMeta(ref, replace(meta, path=hidden_path))


def detach_fork(view: StreamView, ref: StreamRef, parent: ForkParent) -> tuple[UnpinQueued | None, list[Write]]:
    """Remove the dropped fork ``ref`` from its source, and drop each soft-deleted ancestor that has no other fork.

    The cascade follows one chain of parents, so it drops at most ``MAX_FORK_DEPTH`` streams. Where the chain leaves
    this shard, it queues an ``Unpin``, which continues the cascade there.
    """
    writes: list[Write] = []
    while view.group_state().owns(parent.ref.slot):
        fork_id = ref.id
        ref = parent.ref
        source = view.meta(ref)
        assert source is not None, "a stream with forks is never dropped"
        writes.append(DropForkPoint(parent, fork_id))
        if source.forks > 1 or not source.deleted:
            # Free the records that only this fork needed, because no owner is charged for them now.
            if parent.pinned_upto == source.pinned_upto:
                source = replace(source, pinned_upto=view.pinned_upto(ref, fork_id))
            return None, [*writes, *retention.put_meta_and_free(ref, replace(source, forks=source.forks - 1))]
        writes += _drop(ref, source)
        if source.parent is None:
            return None, writes
        parent = source.parent
    unpin = Unpin(parent.path, ref)
    return UnpinQueued(soft=False, unpin=unpin), [*writes, QueueUnpin(unpin)]


def _drop(ref: StreamRef, meta: StreamMeta) -> list[Write]:
    return [*_unschedule_expiry(ref, meta), *compaction.drop_prefixes(ref, meta), DropStream(ref, meta)]


def _unschedule_expiry(ref: StreamRef, meta: StreamMeta) -> list[Write]:
    if meta.expiry_due is None:
        return []
    return [MoveExpiry(ref, meta.path, wall=meta.ttl_s is None, old_due=meta.expiry_due, new_due=None)]
