"""Offloading, which moves a stream's old data to the bucket, and the commands that track the bucket's objects.

A stream is offloaded in order: all its own data before ``StreamMeta.cold_upto`` is in the bucket. No command reads a
block, because applying it must not depend on the bucket. See docs/design/cold-tier.md.
"""

from collections.abc import Generator, Iterator

from msgspec.structs import replace

from durable_streams_cluster.streams import blocks
from durable_streams_cluster.streams.commands import (
    AddObject,
    BucketCommand,
    ClaimPrefix,
    FinishSweep,
    ForgetObject,
    MarkObject,
    Offload,
    RetireObject,
    Stamp,
)
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.objects import BlockId, BucketState, ColdExtent, PrefixClaim
from durable_streams_cluster.streams.records import ChunkedRecord, TimedRecord
from durable_streams_cluster.streams.view import PackingView, StreamView
from durable_streams_cluster.streams.writes import (
    DropObject,
    MoveToBucket,
    PutBucketState,
    PutExtent,
    PutMeta,
    PutObject,
    Write,
)

MAX_BLOCK_SPAN_MS = 24 * 3600 * 1000
"""Maximum time between the first and the last append of a block. Retention by age drops only whole blocks."""
_SLICE_RECORDS = 250


def first_stored(meta: StreamMeta, position: int) -> int:
    """Return the first byte position at or after ``position`` whose data the stream stores itself, or the tail."""
    position = max(position, meta.freed, meta.own_start)
    return next((gap.upto for gap in meta.gaps if gap.after <= position < gap.upto), position)


def offload_start(meta: StreamMeta) -> int:
    """Return the byte position at which offloading continues."""
    return first_stored(meta, meta.cold_upto)


def _stored_upto(meta: StreamMeta, start: int) -> int:
    """Return the end of the contiguous stored data that begins at the byte position ``start``."""
    return next((gap.after for gap in meta.gaps if gap.after > start), meta.tail)


def collect_block(
    view: PackingView, ref: StreamRef, meta: StreamMeta, start: int, before_ms: int, *, min_bytes: int | None
) -> Generator[None, None, blocks.Block | None]:
    """Collect the block that begins at byte position ``start``, or return None if too little data is old enough.

    The generator yields after each slice of work. It may be resumed even if the stream has changed.

    Args:
        view: The committed state.
        ref: The stream.
        meta: The stream's metadata.
        start: A result of ``first_stored`` that is not before ``offload_start``.
        before_ms: Only records from before this cluster time are collected.
        min_bytes: The minimum size of a block that is not full. None accepts only a full block.
    """
    records: list[TimedRecord] = []
    end = start
    limit = _stored_upto(meta, start)
    append_count = 0
    is_full = False
    for stored, cluster_ms, wall_ms in view.timed_records(ref, start):
        if cluster_ms >= before_ms or stored.start > end or end == limit:
            break
        record = stored.between(end, limit)
        append_count += len(record.boundaries) + 1
        is_full = (
            type(record) is ChunkedRecord  # Its chunks may be gone after a pause, so it is loaded only as the first.
            or append_count > blocks.MAX_BLOCK_APPENDS
            or record.end - start > blocks.MAX_BLOCK_BYTES
            or (bool(records) and cluster_ms - records[0].cluster_ms > MAX_BLOCK_SPAN_MS)
        )
        if is_full and records:
            break
        if append_count > blocks.MAX_BLOCK_APPENDS:
            record = record.between(start, start + record.boundaries[blocks.MAX_BLOCK_APPENDS - 1])
        records.append(TimedRecord(record.load() if is_full else record, cluster_ms, wall_ms))
        end = record.end
        if is_full:
            break
        if len(records) % _SLICE_RECORDS == 0:
            yield
    is_large_enough = is_full or end == limit < meta.tail or (min_bytes is not None and end - start >= min_bytes)
    return blocks.Block.from_records(records) if records and is_large_enough else None


def find_extents(view: StreamView, block: BlockId) -> Iterator[ColdExtent]:
    """Yield the cold extents that now hold the data in a block's range."""
    meta = view.meta(block.ref)
    position = block.start
    while meta is not None and (position := first_stored(meta, position)) < min(block.end, meta.cold_upto):
        extent = view.extent_at(block.ref, position)
        position = extent.end
        yield extent


def apply_command(view: StreamView, command: BucketCommand, stamp: Stamp) -> list[Write]:
    """Return the writes of a command, or none if it is stale."""
    state = view.bucket_state()
    match command:
        case ClaimPrefix():
            return _claim_prefix(state, command)
        case AddObject(row=row):
            if row.number != state.last_object + 1 or row.prefix != state.claim.prefix:
                return []
            if row.size and view.group_state().is_read_only:  # A read-only shard adds only heartbeats.
                return []
            if delay_ms := command.deletion_delay_ms:
                keep_until_ms = max(state.keep_until_ms, stamp.cluster_ms + delay_ms)
                state = replace(state, deletion_delay_ms=delay_ms, keep_until_ms=keep_until_ms)
            return [PutObject(row, command.blocks), PutBucketState(replace(state, last_object=row.number))]
        case Offload():
            return _offload(view, state, command)
        case RetireObject():
            return _retire_object(view, state, command.number, stamp)
        case MarkObject():
            return _mark_object(view, state, command)
        case ForgetObject():
            return [DropObject(command.number)]
        case FinishSweep():
            state = replace(
                state,
                swept_wall_ms=command.started_wall_ms or state.swept_wall_ms,
                rewritten_purge=max(state.rewritten_purge, command.purge),
                rewritten_wall_ms=command.rewritten_wall_ms or state.rewritten_wall_ms,
            )
            return [PutBucketState(state)]


def _claim_prefix(state: BucketState, command: ClaimPrefix) -> list[Write]:
    if command.previous != state.claim:
        return []
    if command.claim.prefix != state.claim.prefix:
        return [PutBucketState(change_prefix(state, command.claim))]
    return [PutBucketState(replace(state, claim=command.claim))]


def change_prefix(state: BucketState, claim: PrefixClaim) -> BucketState:
    """Return the state of a group that has claimed a new prefix, and therefore inherits all its live objects."""
    still_needed = state.old_prefixes if state.inherited_objects else ()
    return replace(
        state,
        claim=claim,
        last_object=state.last_object + 1,  # Skip a number, so that no object under an old prefix can gain references.
        inherited_objects=state.live_objects,
        swept_wall_ms=0,
        old_prefixes=(*still_needed, state.claim.prefix) if state.claim.prefix else (),
    )


def _offload(view: StreamView, state: BucketState, command: Offload) -> list[Write]:
    extent = command.extent
    ref = command.extent.block.ref
    meta = view.meta(ref)
    row = view.object_row(extent.object_number)
    # The sweep may already have found any older object to be garbage.
    if meta is None or row is None or row.number != state.last_object:
        return []
    writes: list[Write]
    if extent.start < meta.cold_upto:
        # The block is a copy. It takes over only the bytes that have not been deleted since it was built. It never
        # replaces a narrower block, because a purge may have rewritten that block to erase the other bytes.
        writes = [
            PutExtent(replace(extent, start=old.start, end=old.end))
            for old in find_extents(view, extent.block)
            if old.block.start <= extent.start <= old.start and old.end <= extent.end <= old.block.end
        ]
    elif extent.start <= (start := offload_start(meta)) < extent.end <= _stored_upto(meta, start):
        # The block may have been trimmed. Rejecting it would also make replicas reject the stream's later blocks.
        extent = replace(extent, start=start)
        if extent.is_cut and command.last_purge != view.group_state().last_purge:
            return []
        meta = replace(meta, cold_upto=extent.end, packed=tuple(part for part in meta.packed if part.upto > extent.end))
        writes = [MoveToBucket(extent), PutMeta(ref, replace(meta, packed_upto=max(meta.packed_upto, extent.end)))]
    else:
        return []
    if writes and not row.is_used:
        state = replace(state, live_objects=state.live_objects + 1, live_bytes=state.live_bytes + row.size)
        writes += [PutObject(replace(row, is_used=True)), PutBucketState(state)]
    return writes


def _mark_object(view: StreamView, state: BucketState, command: MarkObject) -> list[Write]:
    row = view.object_row(command.number)
    if row is None or not row.is_live or row.is_lost == command.is_lost:
        return []
    state = replace(state, lost_objects=state.lost_objects + (1 if command.is_lost else -1))
    return [PutObject(replace(row, is_lost=command.is_lost)), PutBucketState(state)]


def _retire_object(view: StreamView, state: BucketState, number: int, stamp: Stamp) -> list[Write]:
    row = view.object_row(number)
    if row is None or row.retired_ms is not None:
        return []
    if row.is_used:
        state = replace(
            state,
            live_objects=state.live_objects - 1,
            live_bytes=state.live_bytes - row.size,
            inherited_objects=state.inherited_objects - (row.prefix != state.claim.prefix),
            lost_objects=state.lost_objects - row.is_lost,
        )
    retired = replace(row, retired_ms=stamp.cluster_ms, is_lost=False, keep_until_ms=state.keep_until_ms)
    return [PutObject(retired, ()), PutBucketState(state)]
