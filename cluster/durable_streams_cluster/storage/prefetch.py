"""The keys to load so that an operation on the store does not wait for the disk (docs/design/storage.md#prefetching).

A *plan* yields lists of keys. Each list must be in the cache before the plan continues, because the plan reads those
keys to compute the next ones. A plan is only a hint: the operation is correct whether or not its plan has run.

A range is loaded through *probes*, which are keys that do not exist. The lookup of a probe reads the same block of
each level as an iterator at that position does.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence

from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams import read
from durable_streams_cluster.streams.commands import (
    Append,
    Command,
    Create,
    Delete,
    Expire,
    Offload,
    Pack,
    RenewLease,
    Trim,
)
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef, Tier, split_by_tier
from durable_streams_cluster.streams.task_index import TaskIndex

Plan = Iterator[Sequence[bytes]]

DELETED_RANGE_BYTES = 64 * KIB
"""The data to load for a deletion. A larger range is deleted without reading it."""
SEARCH_PREFETCH_BYTES = 256 * KIB
"""The data to load next to the position at which a search starts."""
_PROBE_INTERVAL_BYTES: Mapping[Tier, int] = {Tier.RECORDS: 2 * KIB, Tier.BLOCKS: 16 * KIB, Tier.BUCKET: 1024 * KIB}
"""The stream data that one block of the store holds at least. Records of one token take the most space per byte."""
_KEY_FUNCTIONS: Mapping[Tier, Callable[[int, int, int, int], bytes]] = {
    Tier.RECORDS: keys.record,
    Tier.BLOCKS: keys.extent,
    Tier.BUCKET: keys.cold_extent,
}


def plan_stream(view: StreamReader, path: str) -> Plan:
    """Plan the lookup of a path, and of the metadata of the stream, its ancestors and its owner."""
    if path not in view.cached_paths:
        yield [keys.path(view.slot_of(path), view.epoch, path)]
    yield from plan_meta(view, view.find(path))


def plan_meta(view: StreamReader, ref: StreamRef | None) -> Plan:
    """Plan the lookup of the metadata of a stream, its ancestors and its owner."""
    while ref is not None:
        if ref not in view.cached_metas:
            meta_key = keys.meta(ref.slot, view.epoch, ref.id)
            yield [meta_key, _probe_after(meta_key)]  # The stream's other small keys follow the metadata.
        meta = view.meta(ref)
        if meta is None:
            return
        if meta.user_metadata_bytes:
            yield [keys.user_metadata(ref.slot, view.epoch, ref.id)]
        if meta.owner is not None:
            yield from _plan_usage(view, meta.owner)
        ref = meta.parent.ref if meta.parent is not None and meta.parent.fork_position > meta.remote_upto else None


def plan_range(view: StreamReader, ref: StreamRef, meta: StreamMeta, start: int, end: int) -> Plan:
    """Plan a read of the local data between two byte positions. ``meta`` must be current."""
    probes: list[bytes] = []
    for segment in read.segments(view, ref, meta)[len(meta.inherited) :]:
        tiers = split_by_tier(view.meta(segment.ref), max(start, segment.lo), min(end, segment.hi))
        for after, upto, tier in tiers:
            positions = [*range(after, upto, _PROBE_INTERVAL_BYTES[tier]), upto]
            make_key = _KEY_FUNCTIONS[tier]
            probes += (_probe_after(make_key(segment.ref.slot, view.epoch, segment.ref.id, at)) for at in positions)
    yield probes


def plan_meta_and_range(view: StreamReader, ref: StreamRef, start: int, end: int) -> Plan:
    """Plan the lookup of a stream's metadata, and a read of its local data between two byte positions."""
    yield from plan_meta(view, ref)
    if (meta := view.meta(ref)) is not None:
        yield from plan_range(view, ref, meta, start, end)


def plan_data(view: StreamReader, path: str, start: int, size: int) -> Plan:
    """Plan a lookup, and a read of ``size`` bytes from position ``start``. A negative start counts from the tail."""
    yield from plan_stream(view, path)
    ref = view.find(path)
    meta = view.meta(ref) if ref is not None else None
    if ref is not None and meta is not None:
        start = max(meta.freed, start if start >= 0 else meta.tail + start)
        yield from plan_range(view, ref, meta, start, start + size)


def plan_command(view: StreamReader, command: Command) -> Plan:
    """Plan the reads that applying a command needs."""
    match command:
        case Append(producer=producer) if producer is not None:
            yield from _plan_producer(view, command.path, producer.id)
        case RenewLease(holder=holder) if holder is not None:
            yield from _plan_producer(view, command.path, holder.producer_id)
        case Pack(path=path, start=start, end=end):
            yield from plan_data(view, path, start, min(end - start, 4 * DELETED_RANGE_BYTES))
        case Delete() | Expire():
            yield from plan_data(view, command.path, 0, DELETED_RANGE_BYTES)
        case Trim():
            yield from plan_data(view, command.path, 0, DELETED_RANGE_BYTES)
            yield from plan_data(view, command.path, max(0, command.before - 1), 1)
        case Create():
            yield from plan_stream(view, command.path)
            if command.owner is not None:
                yield from _plan_usage(view, command.owner)
            if command.fork is not None:
                offset = command.fork.offset
                yield from plan_data(view, command.fork.source, offset.position if offset is not None else -1, 1)
        case Offload(extent=extent):
            yield from plan_meta_and_range(view, extent.block.ref, extent.start, extent.end)
        case _:
            if command.path:
                yield from plan_stream(view, command.path)


def plan_listing(prefix: str, after: str, *, descending: bool = False) -> Plan:
    """Plan the start of ``StreamReader.paths``."""
    start, end = keys.listing_range(prefix, after, descending=descending)
    yield [_probe_after(end if descending else start)]


def plan_task_index(view: StreamReader, index: TaskIndex, after: StreamRef | None) -> Plan:
    """Plan the start of ``StreamReader.task_streams``."""
    yield [_probe_after(keys.task_range(index, view.epoch, after)[0])]


def _plan_producer(view: StreamReader, path: str, producer_id: str) -> Plan:
    yield from plan_stream(view, path)
    stream = view.find_live(path)
    if stream is not None and stream[1].producer_bytes and not view.has_cached_producer(path, producer_id):
        ref, _ = stream
        yield [keys.producer(ref.slot, view.epoch, ref.id, producer_id)]


def _plan_usage(view: StreamReader, owner: str) -> Plan:
    if owner not in view.cached_usages:
        yield [keys.usage(view.epoch, owner)]


def _probe_after(key: bytes) -> bytes:
    return key + b"\0"
