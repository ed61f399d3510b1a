"""Fork points, and the deletion of streams that have forks (PROTOCOL 4.2)."""

from collections.abc import Generator

from msgspec.structs import replace

from durable_streams_cluster.common.limits import MAX_FORK_DEPTH, MAX_FORKS_PER_STREAM
from durable_streams_cluster.streams import compaction, json_mode, read, retention
from durable_streams_cluster.streams.commands import Branch, Fork
from durable_streams_cluster.streams.metadata import Era, Parent, StreamMeta, StreamRef
from durable_streams_cluster.streams.outcomes import ForkRefused
from durable_streams_cluster.streams.view import DropStream, MoveExpiry, PutMeta, StreamView, Wake, Write

OFFSET_FIELD = "Stream-Fork-Offset"
SUB_OFFSET_FIELD = "Stream-Fork-Sub-Offset"
MOST_STEPS = 500_000
"""Maximum steps to find a message inside one append (``json_mode.find_message_end``).

That is up to half a second, during which nothing else is applied. It is enough to reach every event in a 16 MiB append,
because an event of a hundred bytes takes three steps.
"""


PAST, TOO_FAR = -1, -2
"""Error values in place of a byte count: the append is too short, or the search exceeded its step limit."""


def branch_point(
    view: StreamView, ref: StreamRef, source: StreamMeta, fork: Fork, known: Branch | None
) -> int | ForkRefused:
    """Return the byte position up to which a fork inherits from its source, or the rejection.

    ``resolved`` is the result of the proposing node's search. It is ignored if it refers to a different stream or
    append.
    """
    anchor = anchor_of(view, ref, source, fork)
    if not isinstance(anchor, int) or fork.sub_offset == 0:
        return anchor
    if known is not None and (known.stream, known.anchor) == (ref.id, anchor):
        cut = known.cut
    else:
        following = next(read.records(view, ref, source, anchor), None)
        if following is None:
            return ForkRefused(SUB_OFFSET_FIELD, "there is no data past the fork offset")
        # Search only the next append, not the others that share its record.
        cut = json_mode.in_one_go(looking_within(following.appends[0], fork.sub_offset, is_json=source.is_json))
    if cut == PAST:
        return ForkRefused(SUB_OFFSET_FIELD, "exceeds the append that follows the fork offset")
    if cut == TOO_FAR:
        return ForkRefused(SUB_OFFSET_FIELD, "requires scanning too many JSON values in one append")
    return anchor + cut


def anchor_of(view: StreamView, ref: StreamRef, source: StreamMeta, fork: Fork) -> int | ForkRefused:
    """Return the byte position of ``fork.offset`` in the source, or the rejection if it cannot be forked there."""
    anchor = source.tail
    if fork.offset is not None:
        match read.locate(view, ref, source, fork.offset):
            case read.Place.BOUNDARY:
                anchor = fork.offset.position
            case read.Place.BEYOND_TAIL:
                return ForkRefused(OFFSET_FIELD, "is past the source's tail")
            case read.Place.GONE:
                return ForkRefused(OFFSET_FIELD, "is not a valid offset of the source, or is no longer retained")
            case read.Place.INSIDE:
                return ForkRefused(OFFSET_FIELD, "is not at an append boundary of the source")
    if (anchor or fork.sub_offset) and anchor < read.compacted(view, ref, source):
        return ForkRefused(OFFSET_FIELD, "is inside the compacted prefix of the source")
    return anchor


def looking_within(body: bytes, count: int, *, is_json: bool) -> Generator[None, None, int]:
    """Return the size in bytes of an append's first ``count`` messages or bytes, or ``PAST`` or ``TOO_FAR``.

    The generator yields periodically, so that the caller can let other tasks run.
    """
    if not is_json:
        return count if count <= len(body) else PAST
    try:
        cut = yield from json_mode.find_message_end(body, count, MOST_STEPS)
    except json_mode.TooFar:
        return TOO_FAR
    return PAST if cut is None else cut


def parent_of(ref: StreamRef, source: StreamMeta, at: int) -> Parent | ForkRefused:
    """Return the parent reference for a fork at byte position ``at``, or a rejection if a fork limit is reached."""
    depth = 1 + (source.parent.depth if source.parent is not None else 0)
    if depth > MAX_FORK_DEPTH:
        return ForkRefused("Stream-Forked-From", f"exceeds the maximum fork depth of {MAX_FORK_DEPTH}")
    if source.forks >= MAX_FORKS_PER_STREAM:
        return ForkRefused(
            "Stream-Forked-From", f"refers to a stream that already has the maximum of {MAX_FORKS_PER_STREAM} forks"
        )
    return Parent(ref=ref, path=source.path, at=at, depth=depth)


def joined(view: StreamView, ref: StreamRef, source: StreamMeta, at: int) -> tuple[Write, ...]:
    """Return the writes that register a new fork at byte position ``at`` with its source."""
    source = replace(source, forks=source.forks + 1, reach=source.reach if source.forks else 0)
    if at > max(source.reach, source.own_start, source.head):
        # The append at the fork point may share a record with later appends. Keep the whole record.
        end = at if at == source.tail else next(view.records_after(ref, at - 1, whole=True)).end
        source = replace(source, reach=end)
    if source.draft is None:
        return (PutMeta(ref, source),)
    return compaction.drop(ref, source.draft), PutMeta(ref, replace(source, draft=None))


def inherited_eras(source: StreamMeta, at: int) -> tuple[Era, ...]:
    """Return the generations that a fork at byte position ``at`` shares with its source."""
    return tuple(era for era in source.eras if era.start < at)


def remove(view: StreamView, ref: StreamRef, meta: StreamMeta) -> tuple[bool, list[Write], list[Wake]]:
    """Delete a stream, or soft-delete it if it has forks.

    A hard delete also drops each soft-deleted ancestor that has no other fork. The cascade follows one chain of
    parents, so a command drops at most ``MAX_FORK_DEPTH`` + 1 streams.

    Returns:
        Whether the stream was only soft-deleted, the writes, and the readers to wake.
    """
    if meta.forks > 0:
        hidden = replace(meta, deleted=True, expiry_due=None)
        return True, [*_unschedule(ref, meta), *retention.put_freed(ref, hidden)], [Wake(meta.path)]
    writes: list[Write] = []
    wakes = [Wake(meta.path)]
    while True:
        writes += [*_unschedule(ref, meta), *compaction.drop_all(ref, meta), DropStream(ref, meta)]
        if meta.parent is None:
            break
        ref = meta.parent.ref
        parent = view.meta(ref)
        assert parent is not None, "a stream with forks is never dropped"
        if parent.forks > 1 or not parent.deleted:
            writes += retention.put_freed(ref, replace(parent, forks=parent.forks - 1))
            break
        meta = parent
    return False, writes, wakes


def _unschedule(ref: StreamRef, meta: StreamMeta) -> list[Write]:
    if meta.expiry_due is None:
        return []
    return [MoveExpiry(ref, meta.path, wall=meta.ttl_s is None, old_due=meta.expiry_due, new_due=None)]
