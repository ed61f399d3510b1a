"""Stream size limits, and the trimming of a stream's oldest appends.

Trimming advances the head, and reads before the head fail (PROTOCOL 5.6, status 410). The records are deleted from the
store as soon as no fork needs them. The leader chooses the position from its configuration (``cut_by_size``,
``cut_by_age``). The command carries that position, so every replica trims identically.
"""

from collections.abc import Generator

from msgspec.structs import replace

from durable_streams_cluster.streams import compaction, read
from durable_streams_cluster.streams.metadata import Gap, StreamMeta, StreamRef
from durable_streams_cluster.streams.offsets import MAX_PART
from durable_streams_cluster.streams.view import DropRecords, History, PutMeta, StreamView, Write

MOST_GAPS = 16
"""Maximum gaps per stream. Beyond that, data between the newest forks stays until all forks are deleted."""
WORTH_FRACTION = 10
"""A stream is trimmed once it exceeds its retention size by a tenth, because fewer, larger trims are cheaper."""


def most(meta: StreamMeta) -> int:
    """Return the stream's size limit in bytes."""
    # An offset has 16 digits for the position. With more, offsets would no longer sort lexicographically.
    return MAX_PART if meta.max_bytes is None else meta.max_bytes


def limit(meta: StreamMeta) -> int:
    """Return the highest byte position that the tail may reach."""
    begins = meta.base.upto - meta.base.size if meta.base is not None else meta.head
    return min(begins + most(meta), MAX_PART)


def trim(view: StreamView, ref: StreamRef, meta: StreamMeta, before: int) -> tuple[Write, ...]:
    """Return the writes that advance the head to ``before``, or none unless it is an append boundary after the head."""
    if not meta.head < before <= meta.tail or not read.is_boundary(view, ref, meta, before):
        return ()
    return put_freed(ref, replace(meta, head=before))


def put_freed(ref: StreamRef, meta: StreamMeta) -> tuple[Write, ...]:
    """Return the writes that store ``meta`` and delete the records that neither the stream nor its forks need."""
    if meta.forks:
        return _put_gap(ref, meta)
    if meta.freed == meta.head:
        return (PutMeta(ref, meta),)
    writes: list[Write] = []
    after = max(meta.freed, meta.own_start)
    for gap in (*meta.gaps, Gap(meta.head, meta.head)):
        if after < gap.after:
            writes.append(DropRecords(ref, after, gap.after))
        after = gap.upto
    if meta.base is not None and meta.base.upto <= meta.head:
        writes.append(compaction.drop(ref, meta.base))
        meta = replace(meta, base=None)
    return (*writes, PutMeta(ref, replace(meta, freed=meta.head, gaps=())))


def _put_gap(ref: StreamRef, meta: StreamMeta) -> tuple[Write, ...]:
    """Store ``meta`` for a stream with forks, freeing trimmed or deleted records past the range that forks need."""
    last = meta.gaps[-1].upto if meta.gaps else 0
    after = max(meta.freed, meta.own_start, meta.reach, last)
    upto = meta.tail if meta.deleted else meta.head
    if upto <= after:
        return (PutMeta(ref, meta),)
    if meta.gaps and after == last:
        gaps = (*meta.gaps[:-1], Gap(meta.gaps[-1].after, upto))
    elif len(meta.gaps) < MOST_GAPS:
        gaps = (*meta.gaps, Gap(after, upto))
    else:
        return (PutMeta(ref, meta),)
    return DropRecords(ref, after, upto), PutMeta(ref, replace(meta, gaps=gaps))


def exceeds(meta: StreamMeta, keep: int) -> bool:
    """Return whether the stream exceeds ``retain_bytes`` by enough to be worth trimming."""
    return meta.tail - meta.head > keep + keep // WORTH_FRACTION


def cut_by_size(view: History, ref: StreamRef, meta: StreamMeta, keep: int) -> int:
    """Return the trim position that retains at least ``retain_bytes``, or the head if trimming is not worthwhile."""
    if not exceeds(meta, keep):
        return meta.head
    return max(meta.head, _last_end(view, ref, meta, meta.tail - keep))


def oldest_ms(view: History, ref: StreamRef, meta: StreamMeta) -> int | None:
    """Return the cluster time (ms) of the oldest retained append, or None if the stream is empty."""
    return _append_at(view, ref, meta, meta.head)[2] if meta.head < meta.tail else None


def cut_by_age(view: History, ref: StreamRef, meta: StreamMeta, before_ms: int) -> Generator[None, None, int]:
    """Return the trim position that removes all appends stored before cluster time ``before_ms``.

    Appends are in time order, so this is an exponential search followed by a binary search. It needs very few lookups
    when there is little to trim, and a logarithmic number otherwise. The generator yields after each lookup, because a
    lookup reads a whole append, which takes about ten milliseconds for 16 MiB. The caller must not resume it if the
    stream has been trimmed or deleted in the meantime.
    """
    low, high, stride = meta.head, meta.tail, 0
    while low < high:
        start, end, stored_ms = _append_at(view, ref, meta, min(low + stride, (low + high) // 2))
        if stored_ms < before_ms:
            stride, low = 2 * (end - low), end
        else:
            high = start
        yield
    return low


def last_begins(view: History, ref: StreamRef, meta: StreamMeta) -> int:
    """Return the start position in bytes of the last append. The stream must not be empty."""
    return _append_at(view, ref, meta, meta.tail - 1)[0]


def _last_end(view: History, ref: StreamRef, meta: StreamMeta, position: int) -> int:
    """Return the last append boundary at or before byte ``position``, including inherited ones, or 0."""
    for piece in reversed(read.segments(view, ref, meta)):
        if piece.hi <= position:
            return piece.hi
        if piece.lo < position:
            end = view.last_end(piece.ref, position)
            return end if end is not None and end > piece.lo else piece.lo
    return 0


def _append_at(view: History, ref: StreamRef, meta: StreamMeta, position: int) -> tuple[int, int, int]:
    """Return the start, end and cluster time (ms) of the append that contains the byte at ``position``."""
    for piece in read.segments(view, ref, meta):
        if piece.lo <= position < piece.hi:
            if piece.base is not None:  # A compacted prefix is trimmed as a unit.
                return piece.lo, piece.hi, piece.base.stored_ms
            found = view.end_and_time(piece.ref, position)
            assert found is not None, "the records must reach the tail"
            start = view.last_end(piece.ref, position)
            return max(piece.lo, start or 0), min(piece.hi, found[0]), found[1]
    raise AssertionError("a stream's segments must cover every position before its tail")
