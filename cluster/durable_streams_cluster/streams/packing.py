"""Packing, which replaces a stream's old records with compressed blocks (docs/design/storage.md#packed-blocks).

The leader builds and verifies a block (``build_pack``), and every replica stores it (``apply_pack``). Records are
immutable, so the block remains correct for as long as none of them has been deleted or packed.
"""

from collections.abc import Generator

from msgspec.structs import replace

from durable_streams_cluster.common.limits import KIB, RESERVED_PREFIX
from durable_streams_cluster.streams import blocks
from durable_streams_cluster.streams.commands import Pack
from durable_streams_cluster.streams.metadata import PackedRange, StreamMeta, StreamRef
from durable_streams_cluster.streams.records import ChunkedRecord, TimedRecord
from durable_streams_cluster.streams.view import PackingView
from durable_streams_cluster.streams.writes import PutBlock, PutMeta, Write

MIN_PACK_BYTES = 4 * KIB
"""Less data than this is not worth a command."""
MAX_PACKED_RANGES = 64
"""Maximum length of ``StreamMeta.packed``, which every append rewrites. Each large record ends a range."""
MAX_MEAN_RECORD_BYTES = 8 * KIB
"""Records above this mean size do not start a packed range, because the store compresses them about as well."""
_SLICE_RECORDS = 250


def pack_start(meta: StreamMeta) -> int:
    """Return the byte position at which packing continues. All later data is stored as records."""
    # This is not the head: a fork may still read the data before it.
    return max(meta.packed_upto, meta.freed, meta.own_start, meta.gaps[-1].upto if meta.gaps else 0)


def is_packable(meta: StreamMeta, min_bytes: int = MIN_PACK_BYTES) -> bool:
    """Return whether the stream may be packed and has at least ``min_bytes`` left to pack, of any age."""
    if meta.deleted or meta.path.startswith(RESERVED_PREFIX) or meta.tail - pack_start(meta) < min_bytes:
        return False
    return _extends_last_range(meta) or len(_retained_ranges(meta)) < MAX_PACKED_RANGES


def _extends_last_range(meta: StreamMeta) -> bool:
    return bool(meta.packed) and meta.packed[-1].upto == pack_start(meta)


def _retained_ranges(meta: StreamMeta) -> list[PackedRange]:
    return [packed for packed in meta.packed if packed.upto > meta.dropped_upto]


def build_pack(
    view: PackingView,
    ref: StreamRef,
    meta: StreamMeta,
    before_ms: int,
    *,
    min_bytes: int = MIN_PACK_BYTES,
    only_full: bool = False,
) -> Generator[None, None, Pack | None]:
    """Build the stream's next ``Pack``, or return None if too little data is old enough.

    The generator yields after each slice of work. It may be resumed even if the stream has changed.

    Args:
        view: The committed state.
        ref: The stream.
        meta: The stream's metadata.
        before_ms: Only records from before this cluster time are packed.
        min_bytes: The minimum size of a block that is not full.
        only_full: Whether to return None instead of a block that is not full.
    """
    start = end = pack_start(meta)
    records: list[TimedRecord] = []
    append_count = 0
    is_full = False
    is_skipping = False
    for timed in view.timed_records(ref, start):
        stored, cluster_ms, wall_ms = timed
        if cluster_ms >= before_ms or stored.start > end:  # A hole means that the stream was trimmed meanwhile.
            break
        is_large = type(stored) is ChunkedRecord or len(stored.boundaries) >= blocks.MAX_BLOCK_APPENDS
        is_skipping = is_skipping if records else is_large
        append_count += len(stored.boundaries) + 1
        if is_skipping:
            is_full = not is_large or len(records) == _SLICE_RECORDS
        else:
            is_full = is_large or append_count > blocks.MAX_BLOCK_APPENDS or stored.end - start > blocks.MAX_BLOCK_BYTES
        if is_full:
            break
        end = stored.end
        records.append(timed if records else TimedRecord(stored.between(start, end), cluster_ms, wall_ms))
        if is_large or len(records) % _SLICE_RECORDS == 0:
            yield
    if not records or (not is_full and (only_full or end - start < min_bytes)):
        return None
    is_worth_a_range = min_bytes <= end - start <= MAX_MEAN_RECORD_BYTES * len(records)
    if is_skipping or not (is_worth_a_range or _extends_last_range(meta)):
        return Pack(meta.path, ref.id, start, end, b"")
    return Pack(meta.path, ref.id, start, end, (yield from encode_and_verify(blocks.Block.from_records(records))))


def encode_and_verify(block: blocks.Block) -> Generator[None, None, bytes]:
    """Encode a block in slices, and check that decoding it returns exactly the same records."""
    yield
    value = blocks.encode_block(block)
    yield
    # Comparing columns takes a fifth of the time of rebuilding each record.
    expected, actual = ([it.body, *map(list, (it.edges, *it.timing))] for it in (block, blocks.decode_block(value)))
    if actual != expected:
        raise AssertionError(f"a new block differs from the records that end at position {block.edges[-1]}")
    return value


def apply_pack(ref: StreamRef, meta: StreamMeta, command: Pack) -> tuple[Write, ...]:
    """Return the writes that replace records with the command's block, or none if the command is stale or damaged."""
    if command.start != pack_start(meta) or not command.start < command.end <= meta.tail or not is_packable(meta, 1):
        return ()
    if not command.block:
        return (PutMeta(ref, replace(meta, packed_upto=command.end)),)
    # The checksum covers the time between the leader's verification and the checksum of the log entry.
    if not blocks.is_intact(command.block) or blocks.block_range(command.block) != (command.start, command.end):
        return ()
    ranges = _retained_ranges(meta)
    after = ranges.pop().after if ranges and _extends_last_range(meta) else command.start
    meta = replace(meta, packed_upto=command.end, packed=(*ranges, PackedRange(after, command.end)))
    return PutBlock(ref, command.start, command.end, command.block), PutMeta(ref, meta)
