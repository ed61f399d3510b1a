"""Forks: where they branch off, and what the deletion of a stream with forks means (PROTOCOL 4.2)."""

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
"""To a message within one append (``json_mode.cutting``): up to half a second, in which nothing else is applied. Each
of the events in 16 MiB is found: those of a hundred bytes take three."""


PAST, TOO_FAR = -1, -2
"""In place of a number of bytes: the append has less, or it would take too long to tell."""


def branch_point(
    view: StreamView, ref: StreamRef, source: StreamMeta, fork: Fork, known: Branch | None
) -> int | ForkRefused:
    """The position (bytes) in the source's view up to which a fork inherits, or why there is none.

    ``known`` is what whoever proposed it found within the append; it does not count if that is another one by now.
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
        # The append that follows, and not those that were stored together with it.
        cut = json_mode.in_one_go(looking_within(following.appends[0], fork.sub_offset, is_json=source.is_json))
    if cut == PAST:
        return ForkRefused(SUB_OFFSET_FIELD, "reaches past the append that follows the fork offset")
    if cut == TOO_FAR:
        return ForkRefused(SUB_OFFSET_FIELD, "lies behind too many small values within one append")
    return anchor + cut


def anchor_of(view: StreamView, ref: StreamRef, source: StreamMeta, fork: Fork) -> int | ForkRefused:
    """The position (bytes) of ``fork.offset`` in the source's view, or why nothing can begin there."""
    anchor = source.tail
    if fork.offset is not None:
        match read.locate(view, ref, source, fork.offset):
            case read.Place.BOUNDARY:
                anchor = fork.offset.position
            case read.Place.BEYOND_TAIL:
                return ForkRefused(OFFSET_FIELD, "lies beyond the source's tail")
            case read.Place.GONE:
                return ForkRefused(OFFSET_FIELD, "is not an offset of the source as it stands")
            case read.Place.INSIDE:
                return ForkRefused(OFFSET_FIELD, "is not the end of an append of the source")
    if (anchor or fork.sub_offset) and anchor < read.compacted(view, ref, source):
        return ForkRefused(OFFSET_FIELD, "lies where the source was compacted: it is not known what was there")
    return anchor


def looking_within(body: bytes, count: int, *, is_json: bool) -> Generator[None, None, int]:
    """How many bytes of an append its first ``count`` messages take, or bytes; ``PAST`` or ``TOO_FAR``.

    It yields now and then, for others to have their turn.
    """
    if not is_json:
        return count if count <= len(body) else PAST
    try:
        cut = yield from json_mode.cutting(body, count, MOST_STEPS)
    except json_mode.TooFar:
        return TOO_FAR
    return PAST if cut is None else cut


def parent_of(ref: StreamRef, source: StreamMeta, at: int) -> Parent | ForkRefused:
    """How a fork at ``at`` (bytes) refers to its source."""
    depth = 1 + (source.parent.depth if source.parent is not None else 0)
    if depth > MAX_FORK_DEPTH:
        return ForkRefused("Stream-Forked-From", f"forks of forks go at most {MAX_FORK_DEPTH} deep")
    if source.forks >= MAX_FORKS_PER_STREAM:
        return ForkRefused("Stream-Forked-From", f"names a stream that has {MAX_FORKS_PER_STREAM} forks: delete some")
    return Parent(ref=ref, path=source.path, at=at, depth=depth)


def joined(view: StreamView, ref: StreamRef, source: StreamMeta, at: int) -> tuple[Write, ...]:
    """The writes that give a source one more fork, which begins at ``at`` (bytes)."""
    source = replace(source, forks=source.forks + 1, reach=source.reach if source.forks else 0)
    if at > max(source.reach, source.own_start, source.head):
        # The append where it begins may be stored together with later ones.
        end = at if at == source.tail else next(view.records_after(ref, at - 1, whole=True)).end
        source = replace(source, reach=end)
    if source.draft is None:
        return (PutMeta(ref, source),)
    return compaction.drop(ref, source.draft), PutMeta(ref, replace(source, draft=None))


def inherited_eras(source: StreamMeta, at: int) -> tuple[Era, ...]:
    """The eras whose offsets a fork at ``at`` (bytes) shares with its source."""
    return tuple(era for era in source.eras if era.start < at)


def remove(view: StreamView, ref: StreamRef, meta: StreamMeta) -> tuple[bool, list[Write], list[Wake]]:
    """Delete a stream: hide it while it has forks, else drop it and every hidden ancestor that nobody needs any more.

    The cascade follows one chain of parents, so one command drops at most ``MAX_FORK_DEPTH`` + 1 streams.

    Returns:
        Whether it is only hidden; the writes; who to wake.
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
