"""Stream size limits, and the trimming of a stream's oldest appends.

Trimming advances the head, and reads before the head fail (PROTOCOL 5.6, status 410). The records are deleted from the
store as soon as no fork needs them. The leader chooses the position from its configuration (``trim_position_by_size``,
``trim_position_by_age``). The command carries that position, so every replica trims identically.
"""

from collections.abc import Generator

from msgspec.structs import replace

from durable_streams_cluster.streams import compaction, read
from durable_streams_cluster.streams.metadata import Gap, StreamMeta, StreamRef
from durable_streams_cluster.streams.offsets import MAX_OFFSET_PART
from durable_streams_cluster.streams.view import RetentionView, StreamView
from durable_streams_cluster.streams.writes import DropRecords, PutMeta, Write

MAX_GAPS = 16
"""Maximum number of ``Gap`` ranges that trimming creates per stream. Further trimmed data stays on disk."""
TRIM_SLACK_DIVISOR = 10
"""A stream is trimmed once it exceeds its retention size by a tenth, because fewer, larger trims are cheaper."""


def size_limit(meta: StreamMeta) -> int:
    """Return the stream's size limit in bytes."""
    # An offset has 16 digits for the position. With more, offsets would no longer sort lexicographically.
    return MAX_OFFSET_PART if meta.max_bytes is None else meta.max_bytes


def max_tail(meta: StreamMeta) -> int:
    """Return the highest byte position that the tail may reach."""
    if meta.max_bytes is None:
        return MAX_OFFSET_PART
    start = meta.compacted_prefix.upto - meta.compacted_prefix.size if meta.compacted_prefix is not None else meta.head
    return min(start + meta.max_bytes, MAX_OFFSET_PART)


def trim(view: StreamView, ref: StreamRef, meta: StreamMeta, before: int) -> tuple[Write, ...]:
    """Return the writes that advance the head to ``before``.

    Return no writes if ``before`` is not an append boundary after the head. If the records there are on another
    shard or in the bucket, the proposer has checked the boundary. Its result still holds, because those records are
    immutable.
    """
    if not meta.head < before <= meta.tail:
        return ()
    if not (read.is_boundary_remote(meta, before) or read.is_boundary(view, ref, meta, before)):
        return ()
    return put_meta_and_free(ref, replace(meta, head=before))


def put_meta_and_free(ref: StreamRef, meta: StreamMeta) -> tuple[Write, ...]:
    """Return the writes that store ``meta`` and delete the records that neither the stream nor its forks need."""
    if meta.forks:
        return _put_meta_with_gap(ref, meta)
    if meta.freed == meta.head:
        return (PutMeta(ref, meta),)
    writes = _drop_around_gaps(ref, max(meta.freed, meta.own_start), meta.head, meta.gaps)
    if meta.compacted_prefix is not None and meta.compacted_prefix.upto <= meta.head:
        writes.append(compaction.drop_prefix(ref, meta.compacted_prefix))
        meta = replace(meta, compacted_prefix=None)
    return (*writes, PutMeta(ref, replace(meta, freed=meta.head, gaps=())))


def _put_meta_with_gap(ref: StreamRef, meta: StreamMeta) -> tuple[Write, ...]:
    """Store ``meta`` for a stream with forks, freeing trimmed or deleted records past the range that forks need."""
    after = max(meta.freed, meta.own_start, meta.pinned_upto)
    upto = meta.tail if meta.deleted else meta.head
    earlier = tuple(gap for gap in meta.gaps if gap.upto < after)
    absorbed = meta.gaps[len(earlier) :]
    if upto <= after or (len(earlier) >= MAX_GAPS and not meta.deleted):
        return (PutMeta(ref, meta),)
    gap = Gap(min(after, absorbed[0].after) if absorbed else after, upto)
    return *_drop_around_gaps(ref, after, upto, absorbed), PutMeta(ref, replace(meta, gaps=(*earlier, gap)))


def _drop_around_gaps(ref: StreamRef, after: int, upto: int, gaps: tuple[Gap, ...]) -> list[Write]:
    """Return the writes that delete the records in ``(after, upto]``. A range must not be deleted twice."""
    writes: list[Write] = []
    for gap in (*gaps, Gap(upto, upto)):
        if after < gap.after:
            writes.append(DropRecords(ref, after, gap.after))
        after = gap.upto
    return writes


def needs_trim(meta: StreamMeta, retain_bytes: int) -> bool:
    """Return whether the stream exceeds ``retain_bytes`` by enough to be worth trimming."""
    return meta.tail - meta.head > retain_bytes + retain_bytes // TRIM_SLACK_DIVISOR


def trim_position_by_size(view: RetentionView, ref: StreamRef, meta: StreamMeta, retain_bytes: int) -> int:
    """Return the trim position that retains at least ``retain_bytes``, or the head if trimming is not worthwhile.

    Inside a segment on another shard, the result is rounded down to the start of the segment.
    """
    if not needs_trim(meta, retain_bytes):
        return meta.head
    return last_boundary(view, ref, meta, meta.tail - retain_bytes)


def oldest_append_ms(view: RetentionView, ref: StreamRef, meta: StreamMeta) -> int | None:
    """Return the cluster time (ms) of the oldest retained append, or None if the stream is empty."""
    return _append_at(view, ref, meta, meta.head)[2] if meta.head < meta.tail else None


def append_time_ms(view: RetentionView, ref: StreamRef, meta: StreamMeta, end: int) -> int:
    """Return the cluster time (ms) of the append that ends at byte position ``end``."""
    return _append_at(view, ref, meta, end - 1)[2]


def trim_position_by_age(
    view: RetentionView, ref: StreamRef, meta: StreamMeta, before_ms: int
) -> Generator[None, None, int]:
    """Return the trim position that removes all appends stored before cluster time ``before_ms``.

    Appends are in time order, so this is an exponential search followed by a binary search. It needs very few lookups
    when there is little to trim, and a logarithmic number otherwise. The generator yields after each lookup, because a
    lookup may read from the disk. The caller must not resume it if the stream has been trimmed or deleted in the
    meantime.
    """
    low = meta.head
    high = meta.tail
    stride = 0
    while low < high:
        start, end, stored_ms = _append_at(view, ref, meta, min(low + stride, (low + high) // 2))
        if stored_ms < before_ms:
            stride = 2 * (end - low)
            low = end
        else:
            high = start
        yield
    return low


def last_append_start(view: RetentionView, ref: StreamRef, meta: StreamMeta) -> int:
    """Return the start position in bytes of the last append. The stream must not be empty."""
    return append_start(view, ref, meta, meta.tail)


def append_start(view: RetentionView, ref: StreamRef, meta: StreamMeta, end: int) -> int:
    """Return the start position in bytes of the append that ends at byte position ``end``."""
    return _append_at(view, ref, meta, end - 1)[0]


def last_boundary(view: RetentionView, ref: StreamRef, meta: StreamMeta, position: int) -> int:
    """Return the last append boundary at or before byte ``position`` that this shard knows, but at least the head."""
    for segment in reversed(read.segments(view, ref, meta)):
        if segment.hi <= position:
            return max(meta.head, segment.hi)
        if segment.lo < position:
            end = view.last_end(segment.ref, position) if segment.hi > meta.remote_upto else None
            return max(meta.head, segment.lo, end or 0)
    return meta.head


def _append_at(view: RetentionView, ref: StreamRef, meta: StreamMeta, position: int) -> tuple[int, int, int]:
    """Return the start, end and cluster time (ms) of the append that contains the byte at ``position``."""
    if position < meta.remote_upto:
        # Cluster times of different shards are not comparable. The data ages, as a unit, from when it was inherited.
        *_, (_, first_local, _) = read.local_ancestors(view, ref, meta)
        return 0, meta.remote_upto, first_local.created_at
    for segment in read.segments(view, ref, meta):
        if segment.lo <= position < segment.hi:
            if segment.compacted_prefix is not None:  # A compacted prefix is trimmed as a unit.
                return segment.lo, segment.hi, segment.compacted_prefix.stored_ms
            end_and_time = view.end_and_time(segment.ref, position)
            assert end_and_time is not None, "the records must reach the tail"
            start = view.last_end(segment.ref, position)
            return max(segment.lo, start or 0), min(segment.hi, end_and_time[0]), end_and_time[1]
    raise AssertionError("a stream's segments must cover every position before its tail")
