"""Offset validation and record iteration across fork chains and compacted prefixes (PROTOCOL 4.2, 5.6, 8).

These functions read only the local store. The records before ``StreamMeta.remote_upto`` are on other shards, and
callers get them from ``service.inherited``.
"""

from collections.abc import Iterator
from enum import Enum

import msgspec

from durable_streams_cluster.streams import compaction
from durable_streams_cluster.streams.metadata import CompactedPrefix, InheritedSegment, StreamMeta, StreamRef
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.records import StoredRecord
from durable_streams_cluster.streams.view import MetaView, StreamView


class Segment(msgspec.Struct, frozen=True):
    """The byte range ``lo`` to ``hi`` of a stream, stored as the records of ``ref``.

    A record that extends past ``hi`` is cut there.
    """

    ref: StreamRef
    lo: int
    hi: int
    compacted_prefix: CompactedPrefix | None = None
    """Set if the segment is a compacted prefix.

    Its records may have been removed or moved to later positions. Every position in it is therefore a valid start for a
    read, which returns in full each record that ends after that position.
    """


class OffsetStatus(Enum):
    """The classification of an offset relative to a stream."""

    BOUNDARY = "the end of an append, the start, or a fork point"
    BEYOND_TAIL = "past the tail of the newest generation"
    GONE = "from another stream's generation, no longer retained, or lost in an unsafe recovery"
    INSIDE_APPEND = "not the end of an append"


def segments(view: MetaView, ref: StreamRef, meta: StreamMeta) -> list[Segment]:
    """Return the segments that make up the stream's content, in order, including those of its ancestors."""
    if meta.parent is None and meta.compacted_prefix is None:
        return [Segment(ref, 0, meta.tail)] if meta.tail else []
    parts: list[Segment] = []
    for ancestor_ref, ancestor, end in local_ancestors(view, ref, meta):
        lo = ancestor.own_start
        prefix = ancestor.compacted_prefix
        if lo < end:
            parts.append(Segment(ancestor_ref, lo, end))
        if prefix is not None:
            parts.append(Segment(compaction.prefix_ref(ancestor_ref, prefix), 0, min(lo, end), prefix))
    parts.reverse()
    return [*map(_stored_segment, meta.inherited), *parts] if meta.inherited else parts


def local_ancestors(view: MetaView, ref: StreamRef, meta: StreamMeta) -> Iterator[tuple[StreamRef, StreamMeta, int]]:
    """Yield the stream and then its ancestors, each with the byte position up to which the stream has its content.

    The walk stops at ``meta.remote_upto``, so it never leaves this shard.
    """
    end = meta.tail
    remote_upto = meta.remote_upto
    while True:
        yield ref, meta, end
        if meta.parent is None:
            return
        end = min(end, meta.parent.fork_position)
        if end == remote_upto:
            return
        ref = meta.parent.ref
        ancestor = view.meta(ref)
        assert ancestor is not None, "a stream with forks is never dropped"
        meta = ancestor


def _stored_segment(inherited: InheritedSegment) -> Segment:
    """Return an inherited segment with the reference under which its records are stored."""
    prefix = inherited.compacted_prefix
    ref = inherited.ref if prefix is None else compaction.prefix_ref(inherited.ref, prefix)
    return Segment(ref, inherited.lo, inherited.hi, prefix)


def classify_offset(view: StreamView, ref: StreamRef, meta: StreamMeta, offset: Offset) -> OffsetStatus:
    """Classify an offset that a client sent (docs/design/consistency.md#offsets-and-generations)."""
    status = classify_by_metadata(view, meta, offset)
    if status is not None:
        return status
    return OffsetStatus.BOUNDARY if is_boundary(view, ref, meta, offset.position) else OffsetStatus.INSIDE_APPEND


def classify_by_metadata(view: StreamView, meta: StreamMeta, offset: Offset) -> OffsetStatus | None:
    """Classify an offset without reading records. Return None if it is valid provided that an append ends there."""
    if offset == START:
        return OffsetStatus.BOUNDARY if meta.head == 0 else OffsetStatus.GONE
    for index, generation in enumerate(meta.generations):
        if generation.number == offset.generation:
            is_newest = index + 1 == len(meta.generations)
            generation_end = meta.tail if is_newest else meta.generations[index + 1].start
            break
    else:
        return OffsetStatus.GONE
    if offset.position > generation_end:
        # In the newest generation, the offset may belong to a future append. Otherwise, or after an unsafe recovery, it
        # belongs to data that this stream does not have and never will.
        return (
            OffsetStatus.BEYOND_TAIL
            if is_newest and generation.number > view.group_state().highest_lost_generation
            else OffsetStatus.GONE
        )
    if offset.position <= generation.start:
        # The server never issued this offset: the offset at a generation's start has the previous generation's number.
        return OffsetStatus.INSIDE_APPEND
    return OffsetStatus.GONE if offset.position < meta.head else None


def is_boundary(view: StreamView, ref: StreamRef, meta: StreamMeta, position: int) -> bool:
    """Return whether an append of the stream, own or inherited, ends at byte ``position``."""
    if position in (0, meta.head, meta.tail):
        return True
    assert not (meta.inherited and is_boundary_remote(meta, position)), "the records are on another shard"
    for segment in segments(view, ref, meta):
        if segment.lo < position <= segment.hi:
            return (
                segment.compacted_prefix is not None
                or position == segment.hi
                or view.record_ends_at(segment.ref, position)
            )
    return False


def is_boundary_remote(meta: StreamMeta, position: int) -> bool:
    """Return whether only another shard can tell if an append ends at the retained byte ``position``."""
    if not meta.head < position < meta.remote_upto:
        return False
    segment = meta.inherited_at(position)
    return position != segment.lo and segment.compacted_prefix is None


def compacted_upto(view: StreamView, ref: StreamRef, meta: StreamMeta) -> int:
    """Return the byte position where the stream's own or inherited compacted prefix ends, or 0.

    A reader that stops before this position has incomplete state: compaction removed changes that it would have seen,
    and it has not yet read the changes that supersede them.
    """
    return _compacted_extent(view, ref, meta)[0]


def readable_bytes(view: StreamView, ref: StreamRef, meta: StreamMeta) -> int:
    """Return the size of the data that a read from the head returns, including inherited data."""
    upto, size = _compacted_extent(view, ref, meta)
    return meta.tail - meta.head if upto <= meta.head else size + meta.tail - upto


def _compacted_extent(view: StreamView, ref: StreamRef, meta: StreamMeta) -> tuple[int, int]:
    """Return the end position and the stored size of the stream's own or inherited compacted prefix, or zeros."""
    if meta.compacted_prefix is not None or meta.parent is not None:
        for segment in segments(view, ref, meta):
            if segment.compacted_prefix is not None:
                return segment.hi, segment.compacted_prefix.size
    return 0, 0


def records(
    view: StreamView, ref: StreamRef, meta: StreamMeta, start: int, end: int | None = None
) -> Iterator[StoredRecord]:
    """Yield the stream's records from byte ``start`` to ``end`` or the tail, cutting them at fork points.

    Both positions must be append boundaries. Only one segment is open at a time, so the records are not a snapshot. A
    caller that pauses must check that the store still has them (``service.scan``) before it continues or loads one.
    """
    end = meta.tail if end is None else end
    for segment in segments(view, ref, meta):
        if segment.hi <= start or end <= segment.lo:
            continue
        low = max(segment.lo, start)
        high = min(segment.hi, end)
        for record in view.records_after(segment.ref, low, whole=segment.compacted_prefix is not None):
            if record.end >= high:
                # A compacted record lies entirely at its end position, so it is never cut at ``end``.
                if segment.compacted_prefix is None or min(record.end, segment.hi) <= end:
                    yield record.between(record.start, high)
                break
            yield record
        else:
            assert segment.compacted_prefix is not None, "the records must reach the tail"
