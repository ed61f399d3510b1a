"""Stream metadata and the pure functions on it.

Field order is the stored format (``storage.codecs``): add fields only at the end and with a default.
"""

from enum import Enum
from functools import lru_cache
from hashlib import blake2b

from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.streams.offsets import START, Offset

DEFAULT_CONTENT_TYPE = "application/octet-stream"


class StreamRef(EncodedStruct, frozen=True, array_like=True, cache_hash=True, gc=False):
    """The identity of a stream: its slot and ID. A stream that is recreated at the same path gets a new ID."""

    slot: int
    id: int


class Generation(EncodedStruct, frozen=True, array_like=True):
    """An offset generation. Offsets carry its number from byte position ``start`` until the next generation starts."""

    number: int
    start: int


class Fork(EncodedStruct, frozen=True, array_like=True):
    """The fork headers of a PUT (PROTOCOL 4.2)."""

    source: str
    """Path of the source stream."""
    offset: Offset | None
    """The fork offset, or None for the source's tail at the time the command is applied."""
    sub_offset: int
    """Number of messages (JSON mode) or bytes to inherit after ``offset``."""


class ForkParent(EncodedStruct, frozen=True, array_like=True):
    """A fork's reference to its source. The fork inherits the content of ``ref`` before byte position ``at``."""

    ref: StreamRef
    path: str
    fork_position: int
    lineage: tuple[int, ...]
    """The ``hash_path`` of each ancestor, ending with the source. Ancestors may be deleted or on other shards."""
    pinned_upto: int = 0
    """The byte position up to which the source keeps its own records for this fork, or 0 if the fork needs none."""
    retained_bytes: int = 0
    """The most data that all ancestors together may have to keep because of this fork (see ``usage``)."""


class RequestedConfig(EncodedStruct, frozen=True, array_like=True):
    """The original PUT's parameters. A repeated PUT is compared with these, not the resolved values (PROTOCOL 5.1)."""

    content_type: str | None
    ttl_s: int | None
    expires_at_ms: int | None
    fork: Fork | None


class ClosingBatch(EncodedStruct, frozen=True, array_like=True):
    """The producer batch that closed the stream. Its retry is a duplicate, not a conflict (PROTOCOL 5.2.1)."""

    producer_id: str
    epoch: int
    seq: int


class PrefixDraft(EncodedStruct, frozen=True, array_like=True):
    """A compacted prefix that is still being written (see ``compaction``)."""

    id: int
    """The stream ID under which the draft's records are stored. It has no path."""
    size: int = 0
    """Bytes written so far."""


class CompactedPrefix(EncodedStruct, frozen=True, array_like=True):
    """The installed compacted prefix of a stream (see ``compaction``)."""

    id: int
    """The stream ID under which the prefix's records are stored, taken over from its draft."""
    upto: int
    """The byte position where the prefix ends and the stream's own records start."""
    size: int
    """Size of the surviving records, in bytes."""
    stored_ms: int
    """A cluster time (ms) before which all replaced records were stored."""
    tombstones_upto: int = 0
    """The byte position up to which the stream had been compacted at ``tombstones_ms``.

    It is 0 if no tombstone is waiting to expire.
    """
    tombstones_ms: int = 0
    """The cluster time (ms) from which the age of the tombstones before ``tombstones_upto`` is measured."""


class InheritedSegment(EncodedStruct, frozen=True, array_like=True):
    """The byte range ``lo`` to ``hi`` of a fork, which the ancestor ``ref`` stores. A pin keeps it immutable."""

    ref: StreamRef
    lo: int
    hi: int
    compacted_prefix: CompactedPrefix | None = None
    """Set if the range is the ancestor's compacted prefix, and not its own records."""


class ForkOrigin(EncodedStruct, frozen=True, array_like=True):
    """Everything that a new fork takes from its source. The fields have the same meaning as in ``StreamMeta``."""

    parent: ForkParent
    content_type: str
    ttl_s: int | None
    expires_at_ms: int | None
    generations: tuple[Generation, ...]
    inherited: tuple[InheritedSegment, ...]
    head: int
    appended_wall_ms: int


class Gap(EncodedStruct, frozen=True, array_like=True):
    """A range of freed records that follows data which forks still need.

    It covers the stream's own records whose end position in bytes is in ``(after, upto]``.
    """

    after: int
    upto: int


class PackedRange(EncodedStruct, frozen=True, array_like=True):
    """The byte range from ``after`` to ``upto``, whose records have been replaced with blocks (see ``packing``)."""

    after: int
    upto: int


class LeaseHolder(EncodedStruct, frozen=True, array_like=True, gc=False):
    """The producer that holds a producer lease (see ``leases``)."""

    producer_id: str
    epoch: int


class Lease(EncodedStruct, frozen=True, array_like=True, gc=False):
    """A writer lease (see ``leases``)."""

    holder: LeaseHolder | None
    """None for the stream lease."""
    duration_ms: int
    renewed_at: int
    """Cluster time of the newest renewal, ms."""
    final_message_bytes: int

    @property
    def producer_id(self) -> str:
        """The holder's producer ID, which is unique among the stream's leases. It is empty for the stream lease."""
        return self.holder.producer_id if self.holder is not None else ""


class WakeEventRun(EncodedStruct, frozen=True, array_like=True, gc=False):
    """Consecutive wake events, from byte position ``start`` to ``end`` (see ``wake_events``)."""

    start: int
    end: int


class QuotaExemption(EncodedStruct, frozen=True, array_like=True, gc=False):
    """The charge for a stream's data up to byte position ``end``, some of which is exempt from its owner's quota."""

    end: int
    charged_bytes: int


class StreamMeta(EncodedStruct, frozen=True, array_like=True, gc=False):
    """The metadata of one stream.

    A stream's *own* records are those stored under its ID, as opposed to inherited or compacted ones.

    Invariants, asserted by ``check``:

    1. Generation numbers strictly increase. Their starts never decrease or exceed the tail.
    2. The tail of a stream with ``awaits_first_append`` is at its fork point, or at 0.
    3. A soft-deleted stream has forks, and the fork count is never negative.
    4. At most one of ``ttl_s`` and ``expires_at_ms`` is set.
    5. ``freed <= head <= tail``. Trimmed data stays on disk only while forks need it.
    6. A fork has no compacted prefix. A compacted prefix ends after ``freed`` and before the tail.
    7. Only a stream with forks has gaps or a ``pinned_upto``. Gaps are sorted, disjoint and after ``freed``.
    8. Only an open stream that is not deleted has leases.
    9. The segments in ``inherited`` are contiguous from position 0, and end at or before the fork point.
    10. The ranges in ``packed`` are sorted and disjoint, and end after ``cold_upto`` and at or before ``packed_upto``.
    11. ``cold_upto <= packed_upto``.
    """

    path: str
    content_type: str
    requested: RequestedConfig
    created_at: int
    """Cluster time, ms."""
    touched_at: int
    """Cluster time of the newest append or recorded read, ms."""
    tail: int = 0
    """The end position of the stream, in bytes."""
    generations: tuple[Generation, ...] = ()
    awaits_first_append: bool = True
    """Whether the stream has no append of its own yet. The first one starts a new generation."""
    closed: bool = False
    closing_batch: ClosingBatch | None = None
    stream_seq: bytes | None = None
    ttl_s: int | None = None
    expires_at_ms: int | None = None
    """Unix ms."""
    parent: ForkParent | None = None
    forks: int = 0
    """The number of forks on this shard, plus one for each pin of a fork on another shard (see ``pins``)."""
    deleted: bool = False
    producer_bytes: int = 0
    """The size of the stream's producer states (``producers.state_size``)."""
    expiry_due: int | None = None
    """The deadline (ms) of the stream's expiry index entry, if any: cluster time for a TTL, otherwise wall time."""
    head: int = 0
    """The first readable byte position. Earlier data has been trimmed."""
    freed: int = 0
    """The byte position up to which the stream's own records have been deleted from the store."""
    max_bytes: int | None = None
    """Size limit. An append that would exceed it is rejected."""
    owner: str | None = None
    """The principal that created the stream, if known (see ``usage``)."""
    compacted_prefix: CompactedPrefix | None = None
    """The compacted prefix, if the stream has been compacted."""
    draft: PrefixDraft | None = None
    """The next compacted prefix, while it is being written."""
    pinned_upto: int = 0
    """The highest ``ForkParent.pinned_upto`` of the stream's forks, or 0."""
    gaps: tuple[Gap, ...] = ()
    """Ranges that were freed although forks still need earlier data."""
    owner_quota_at_creation_bytes: int | None = None
    """The owner's storage quota on this shard when the stream was created (see ``usage.append_limit``)."""
    appended_wall_ms: int = 0
    """Wall time of the newest append with data in Unix ms, or 0 if there is none. It never decreases.

    A fork starts with its source's value, so that its own appends are never older than the inherited ones.
    """
    created_wall_ms: int = 0
    """The creation time, Unix ms."""
    user_metadata_bytes: int = 0
    """The size of the stream's user metadata, or 0 if none is stored (see ``user_metadata``)."""
    leases: tuple[Lease, ...] = ()
    lease_expired: bool = False
    """Whether the expiry of the stream lease closed the stream."""
    inherited: tuple[InheritedSegment, ...] = ()
    """The content up to the newest fork point at which the chain of ancestors leaves this shard, in order.

    The chain cannot be followed past that point, so this also lists older ancestors that are on this shard again.
    """
    packed_upto: int = 0
    """The byte position up to which packing has either packed or skipped the stream's own records."""
    packed: tuple[PackedRange, ...] = ()
    """The ranges that were packed. Parts of them may have been deleted or offloaded since."""
    cold_upto: int = 0
    """The byte position before which all of the stream's own data is in the bucket (see ``offloading``)."""
    wake_events: WakeEventRun | None = None
    """The newest run of wake events, if the stream has received any."""
    exemption: QuotaExemption | None = None
    """The charge after the newest append that was exempt from the quota, wholly or in part."""

    @property
    def tail_offset(self) -> Offset:
        """The offset after the last byte."""
        return Offset(self.generations[-1].number, self.tail) if self.generations else START

    @property
    def head_offset(self) -> Offset:
        """The first readable offset."""
        return self.offset_at(self.head)

    @property
    def generation(self) -> int:
        """The newest generation, 0 before the first append."""
        return self.generations[-1].number if self.generations else 0

    @property
    def own_start(self) -> int:
        """The byte position where the stream's own records start: its fork point, its compacted prefix's end, or 0."""
        if self.compacted_prefix is not None:
            return self.compacted_prefix.upto
        return self.parent.fork_position if self.parent is not None else 0

    @property
    def remote_upto(self) -> int:
        """The byte position where the segments in ``inherited`` end, or 0."""
        return self.inherited[-1].hi if self.inherited else 0

    @property
    def compacted_prefix_id(self) -> int:
        """The ID of the compacted prefix, or 0 if there is none."""
        return self.compacted_prefix.id if self.compacted_prefix is not None else 0

    @property
    def dropped_upto(self) -> int:
        """The byte position up to which trimming or compaction has deleted the stream's own records."""
        return max(self.freed, self.compacted_prefix.upto) if self.compacted_prefix is not None else self.freed

    @property
    def own_data_bytes(self) -> int:
        """Bytes that the stream's records occupy in the store, excluding inherited data."""
        return self.stored_bytes_upto(self.tail)

    @property
    def is_json(self) -> bool:
        """Whether the stream is in JSON mode (PROTOCOL 9.1)."""
        return is_json(self.content_type)

    def stored_bytes_upto(self, position: int) -> int:
        """Return the stored size of the compacted prefix and of the stream's own records before byte ``position``."""
        size = max(0, position - max(self.freed, self.own_start))
        size -= sum(min(gap.upto, position) - gap.after for gap in self.gaps if gap.after < position)
        return size + (self.compacted_prefix.size if self.compacted_prefix is not None else 0)

    def is_packed(self, position: int) -> bool:
        """Return whether the byte at ``position`` is in one of the stream's local blocks."""
        return position >= self.cold_upto and any(packed.after <= position < packed.upto for packed in self.packed)

    def descends_from(self, path: str) -> bool:
        """Return whether the stream is a direct or indirect fork of a stream that is or was at ``path``."""
        return self.parent is not None and hash_path(path) in self.parent.lineage

    def offset_at(self, position: int) -> Offset:
        """Return the offset of a byte position, which must be an append boundary or a fork point."""
        if position == 0:
            return START
        for generation in reversed(self.generations):
            if generation.start < position:
                return Offset(generation.number, position)
        raise AssertionError("every position after 0 belongs to a generation")

    def inherited_at(self, position: int) -> InheritedSegment:
        """Return the segment that contains the byte at ``position``, which must be before ``remote_upto``."""
        return next(segment for segment in self.inherited if position < segment.hi)

    def generation_starts(self, start: int, end: int) -> tuple[Offset, ...]:
        """Return the start offset of each generation that overlaps the byte range from ``start`` to ``end``."""
        starts = [
            Offset(generation.number, generation.start) for generation in self.generations if generation.start < end
        ]
        return tuple(starts[max(0, sum(offset.position <= start for offset in starts) - 1) :])

    def check(self) -> None:
        """Assert the invariants."""
        numbers = [generation.number for generation in self.generations]
        starts = [generation.start for generation in self.generations]
        assert numbers == sorted(set(numbers)), numbers
        assert starts == sorted(starts), starts
        assert not starts or starts[-1] <= self.tail
        assert not self.awaits_first_append or self.tail == self.own_start
        assert self.forks >= 0
        assert not self.deleted or self.forks > 0
        assert self.ttl_s is None or self.expires_at_ms is None
        assert 0 <= self.freed <= self.head <= self.tail
        assert self.compacted_prefix is None or (
            self.parent is None and self.freed < self.compacted_prefix.upto <= self.tail
        )
        assert not (self.gaps or self.pinned_upto) or self.forks
        edges = [max(self.freed, self.own_start) - 1, *(edge for gap in self.gaps for edge in (gap.after, gap.upto))]
        assert edges == sorted(set(edges)), self.gaps
        assert not self.leases or not (self.closed or self.deleted)
        edges = [edge for packed in self.packed for edge in (packed.after, packed.upto)]
        assert edges == sorted(set(edges)), self.packed
        assert max([*edges, self.cold_upto]) <= self.packed_upto <= self.tail
        assert not self.packed or self.packed[0].upto > self.cold_upto
        if self.inherited:
            assert [part.lo for part in self.inherited] == [0, *(part.hi for part in self.inherited[:-1])]
            assert self.parent is not None
            assert self.remote_upto <= self.parent.fork_position


class Tier(Enum):
    """The form in which a range of a stream's own data is stored."""

    RECORDS = "records"
    BLOCKS = "blocks in the local store"
    BUCKET = "blocks in the bucket"


def split_by_tier(meta: StreamMeta | None, after: int, upto: int) -> list[tuple[int, int, Tier]]:
    """Split a byte range into nonempty parts ``(after, upto, tier)``. A compacted prefix has no ``meta``."""
    parts = []
    if meta is not None and meta.cold_upto and after < min(upto, meta.cold_upto):
        parts.append((after, min(upto, meta.cold_upto), Tier.BUCKET))
        after = meta.cold_upto
    packed_ranges = meta.packed if meta is not None else ()
    for packed in packed_ranges:
        low = max(after, packed.after)
        high = min(upto, packed.upto)
        if low < high:
            if after < low:
                parts.append((after, low, Tier.RECORDS))
            parts.append((low, high, Tier.BLOCKS))
            after = high
    return [*parts, (after, upto, Tier.RECORDS)] if after < upto else parts


def hash_path(path: str) -> int:
    """Return a 64-bit hash of a path. A fork stores this for each ancestor, because paths can be long."""
    return int.from_bytes(blake2b(path.encode(), digest_size=8).digest(), "big")


@lru_cache(maxsize=256)  # Most streams use one of a few types.
def media_type(content_type: str) -> str:
    """Return the lower-case type without parameters, by which content types are compared (PROTOCOL 9)."""
    return content_type.partition(";")[0].strip().lower()


def content_types_match(requested: str | None, stored: str) -> bool:
    """Return whether a requested content type matches the stream's, ignoring parameters and case (PROTOCOL 9)."""
    return requested == stored or (requested is not None and media_type(requested) == media_type(stored))


def is_json(content_type: str) -> bool:
    """Return whether a stream of this type holds JSON messages (PROTOCOL 9.1)."""
    return media_type(content_type) == "application/json"


def format_stream_id(ref: StreamRef, meta: StreamMeta) -> str:
    """Return the stream's public ID. Clients store it, so the format must never change.

    A restore, an unsafe recovery and a split change none of its parts.
    """
    return f"{ref.slot:x}-{ref.id:x}-{meta.created_at:x}"
