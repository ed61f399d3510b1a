"""What is known of a stream besides its data, and the pure rules on it.

The order of fields is the stored format (``storage.codecs``): add only at the end, with a default.
"""

from functools import lru_cache

import msgspec

from durable_streams_cluster.streams.commands import Fork
from durable_streams_cluster.streams.offsets import START, Offset

DEFAULT_CONTENT_TYPE = "application/octet-stream"


class StreamRef(msgspec.Struct, frozen=True, array_like=True):
    """Which stream: its slot and its number there. A path deleted and created again has another number."""

    slot: int
    id: int


class Era(msgspec.Struct, frozen=True, array_like=True):
    """From ``start`` (bytes) on, offsets carry ``generation``, until the next era's start."""

    generation: int
    start: int


class Parent(msgspec.Struct, frozen=True, array_like=True):
    """Where a fork's inherited data comes from: everything of ``ref``'s view before position ``at``."""

    ref: StreamRef
    path: str
    at: int
    depth: int
    """1 for a fork of a plain stream."""


class Requested(msgspec.Struct, frozen=True, array_like=True):
    """The PUT as it was asked; an idempotent PUT is compared with this, not with what it resolved to (PROTOCOL 5.1)."""

    content_type: str | None
    ttl_s: int | None
    expires_at_ms: int | None
    fork: Fork | None


class Closer(msgspec.Struct, frozen=True, array_like=True):
    """The producer batch that closed the stream: its retry is a duplicate, not a conflict (PROTOCOL 5.2.1)."""

    producer_id: str
    epoch: int
    seq: int


class Draft(msgspec.Struct, frozen=True, array_like=True):
    """What is kept of a stream's beginning, while it is being written down (``compaction``)."""

    number: int
    """Its records are stored as those of a stream of this number, which has no path."""
    size: int = 0
    """Bytes."""


class Base(msgspec.Struct, frozen=True, array_like=True):
    """What is kept of a stream's beginning since it was compacted (``compaction``)."""

    number: int
    """As of the draft that it was."""
    upto: int
    """Bytes; it stands for all before. The stream's own records begin there."""
    size: int
    """Bytes that are left."""
    stored_ms: int
    """All of it was stored before (cluster time)."""
    settled: int = 0
    """Bytes; before this place all was compacted ..."""
    settled_ms: int = 0
    """... at this time (cluster ms), so that deletions there are old."""


class Gap(msgspec.Struct, frozen=True, array_like=True):
    """Own records that end behind ``after``, and at ``upto`` at most (bytes), are gone; forks need some before."""

    after: int
    upto: int


class StreamMeta(msgspec.Struct, frozen=True, array_like=True):
    """One stream.

    Invariants (``check``):
    1. eras have strictly growing generations and non-decreasing starts, none beyond the tail;
    2. ``fresh`` (no own append yet) streams stand at their fork point, or at 0;
    3. a soft-deleted stream has forks; forks are never negative;
    4. at most one of ``ttl_s`` and ``expires_at_ms`` is set;
    5. freed <= head <= tail: what is trimmed stays on disk for a while only where forks need it;
    6. only what is no fork has a base, which ends behind what was freed and before the tail;
    7. only what has forks has gaps: in order, apart, behind what was freed.
    """

    path: str
    content_type: str
    requested: Requested
    created_at: int
    """Cluster time, ms."""
    touched_at: int
    """Cluster time of the newest append or recorded read, ms."""
    tail: int = 0
    """Bytes."""
    eras: tuple[Era, ...] = ()
    fresh: bool = True
    """The next append opens a new era."""
    closed: bool = False
    closer: Closer | None = None
    stream_seq: bytes | None = None
    ttl_s: int | None = None
    expires_at_ms: int | None = None
    """Unix ms."""
    parent: Parent | None = None
    forks: int = 0
    deleted: bool = False
    producers: int = 0
    expiry_due: int | None = None
    """Where the stream's entry in the expiry index stands, if it has one (ms, of the clock its lifetime uses)."""
    head: int = 0
    """Bytes; what lies before was trimmed: nobody reads it here any more."""
    freed: int = 0
    """Bytes; own records that end here or before are gone from the store."""
    max_bytes: int | None = None
    """An append that would make the stream hold more is refused."""
    owner: str | None = None
    """Who made it, where that is known (``usage``)."""
    base: Base | None = None
    """What stands for its beginning, once it was compacted."""
    draft: Draft | None = None
    """What may become that."""
    reach: int = 0
    """Position (bytes) after which no fork needs the stream's own records. Meaningless without forks."""
    gaps: tuple[Gap, ...] = ()
    """What is gone behind something that forks need."""

    @property
    def tail_offset(self) -> Offset:
        """The offset after the last byte."""
        return Offset(self.eras[-1].generation, self.tail) if self.eras else START

    @property
    def head_offset(self) -> Offset:
        """The first offset that can be read from."""
        return self.offset_at(self.head)

    @property
    def generation(self) -> int:
        """The newest generation, 0 before the first append."""
        return self.eras[-1].generation if self.eras else 0

    @property
    def own_start(self) -> int:
        """Where the stream's own records begin, in bytes: its fork point, the end of its base, or 0."""
        if self.base is not None:
            return self.base.upto
        return self.parent.at if self.parent is not None else 0

    @property
    def base_number(self) -> int:
        """That of its base; 0: it has none."""
        return self.base.number if self.base is not None else 0

    @property
    def gone(self) -> int:
        """Up to where the stream's own records are gone from the store, in bytes."""
        return max(self.freed, self.base.upto) if self.base is not None else self.freed

    @property
    def stored(self) -> int:
        """Bytes of the stream's own appends that are in the store."""
        gone = max(self.freed, self.own_start) + sum(gap.upto - gap.after for gap in self.gaps)
        return self.tail - gone + (self.base.size if self.base is not None else 0)

    @property
    def is_json(self) -> bool:
        """Whether the stream is in JSON mode (PROTOCOL 9.1)."""
        return is_json(self.content_type)

    def offset_at(self, position: int) -> Offset:
        """The offset of ``position`` (bytes), which must be the end of an append or a fork point."""
        if position == 0:
            return START
        for era in reversed(self.eras):
            if era.start < position:
                return Offset(era.generation, position)
        raise AssertionError("a position beyond 0 lies in some era")

    def eras_within(self, start: int, end: int) -> tuple[Offset, ...]:
        """Where each generation begins that appends between these two positions have."""
        begins = [Offset(era.generation, era.start) for era in self.eras if era.start < end]
        return tuple(begins[max(0, sum(each.position <= start for each in begins) - 1) :])

    def check(self) -> None:
        """Assert the invariants."""
        generations = [era.generation for era in self.eras]
        starts = [era.start for era in self.eras]
        assert generations == sorted(set(generations)), generations
        assert starts == sorted(starts), starts
        assert not starts or starts[-1] <= self.tail
        assert not self.fresh or self.tail == self.own_start
        assert self.forks >= 0
        assert not self.deleted or self.forks > 0
        assert self.ttl_s is None or self.expires_at_ms is None
        assert 0 <= self.freed <= self.head <= self.tail
        assert self.base is None or (self.parent is None and self.freed < self.base.upto < self.tail)
        assert not self.gaps or self.forks
        edges = [max(self.freed, self.own_start) - 1, *(edge for gap in self.gaps for edge in (gap.after, gap.upto))]
        assert edges == sorted(set(edges)), self.gaps


@lru_cache(maxsize=256)  # Most streams are of one of few types.
def media_type(content_type: str) -> str:
    """The type without parameters, in lower case: what content types are compared by (PROTOCOL 9)."""
    return content_type.partition(";")[0].strip().lower()


def is_json(content_type: str) -> bool:
    """Whether a stream of this type holds JSON messages (PROTOCOL 9.1)."""
    return media_type(content_type) == "application/json"
