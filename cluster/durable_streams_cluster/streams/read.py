"""Offset validation and record iteration across fork chains and compacted prefixes (PROTOCOL 4.2, 5.6, 8)."""

from collections.abc import Iterator
from enum import Enum

import msgspec

from durable_streams_cluster.streams import compaction
from durable_streams_cluster.streams.metadata import Base, StreamMeta, StreamRef
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.view import Record, StreamView


class Segment(msgspec.Struct, frozen=True):
    """The byte range ``lo`` to ``hi`` of a stream, stored as the records of ``ref``. The last one is cut at ``hi``."""

    ref: StreamRef
    lo: int
    hi: int
    base: Base | None = None
    """Set if the segment is a compacted prefix.

    Its records may have been removed or moved to later positions. Every position in it is therefore a valid start for a
    read, which returns in full each record that ends after that position.
    """


class Place(Enum):
    """The classification of an offset relative to a stream."""

    BOUNDARY = "the end of an append, the start, or a fork point"
    BEYOND_TAIL = "past the tail of the newest generation"
    GONE = "from another stream's generation, no longer retained, or lost in an unsafe recovery"
    INSIDE = "not the end of an append"


def segments(view: StreamView, ref: StreamRef, meta: StreamMeta) -> list[Segment]:
    """Return the segments that make up the stream's content, in order, including those of its ancestors."""
    pieces: list[Segment] = []
    end = meta.tail
    while True:
        lo = meta.own_start
        if lo < end:
            pieces.append(Segment(ref, lo, end))
            end = lo
        if meta.base is not None:
            pieces.append(Segment(compaction.ref_of(ref, meta.base), 0, end, meta.base))
        if meta.parent is None or end == 0:
            break
        ref = meta.parent.ref
        ancestor = view.meta(ref)
        assert ancestor is not None, "a stream with forks is never dropped"
        meta = ancestor
    pieces.reverse()
    return pieces


def locate(view: StreamView, ref: StreamRef, meta: StreamMeta, offset: Offset) -> Place:
    """Classify an offset that a client sent (DESIGN: Offsets)."""
    if offset == START:
        return Place.BOUNDARY if meta.head == 0 else Place.GONE
    for number, era in enumerate(meta.eras):
        if era.generation == offset.generation:
            newest = number + 1 == len(meta.eras)
            era_end = meta.tail if newest else meta.eras[number + 1].start
            break
    else:
        return Place.GONE
    if offset.position > era_end:
        # In the newest generation, the offset may belong to a future append. Otherwise, or after an unsafe recovery, it
        # belongs to data that this stream does not have and never will.
        return Place.BEYOND_TAIL if newest and era.generation > view.group_state().lost_floor else Place.GONE
    if offset.position <= era.start:
        return Place.INSIDE  # A generation's start position carries the previous generation's number.
    if offset.position < meta.head:
        return Place.GONE
    return Place.BOUNDARY if is_boundary(view, ref, meta, offset.position) else Place.INSIDE


def is_boundary(view: StreamView, ref: StreamRef, meta: StreamMeta, position: int) -> bool:
    """Return whether an append of the stream, own or inherited, ends at byte ``position``."""
    if position in (0, meta.head, meta.tail):
        return True
    for piece in segments(view, ref, meta):
        if piece.lo < position <= piece.hi:
            return piece.base is not None or position == piece.hi or view.record_ends_at(piece.ref, position)
    return False


def compacted(view: StreamView, ref: StreamRef, meta: StreamMeta) -> int:
    """Return the byte position where the stream's own or inherited compacted prefix ends, or 0.

    A reader that stops before this position lacks the changes that were superseded later.
    """
    if meta.base is None and meta.parent is None:
        return 0
    return next((piece.hi for piece in segments(view, ref, meta) if piece.base is not None), 0)


def records(view: StreamView, ref: StreamRef, meta: StreamMeta, start: int) -> Iterator[Record]:
    """Yield the stream's records from byte position ``start``, an append boundary, cutting them at fork points."""
    # Open every range before yielding the first record. A caller that pauses between records then still reads a
    # consistent snapshot, even if the stream is dropped in the meantime.
    pieces = [piece for piece in segments(view, ref, meta) if piece.hi > start]
    opened = [
        (piece, view.records_after(piece.ref, max(piece.lo, start), whole=piece.base is not None)) for piece in pieces
    ]
    for piece, following in opened:
        for record in following:
            if record.end >= piece.hi:
                yield record.between(record.begins, piece.hi)
                break
            yield record
        else:
            assert piece.base is not None, "the records must reach the tail"
