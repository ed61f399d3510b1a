"""The derivation of a new shard's state from that of its parent (docs/design/cross-shard.md#splitting-shards).

Stream IDs, offsets and timestamps stay as they are, so most keys are copied unchanged. The exceptions are the group's
totals, and the forks that end up on another shard than one of their ancestors.
"""

from collections import defaultdict
from collections.abc import Iterator

from msgspec.structs import replace

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import ColumnFamily, KvView
from durable_streams_cluster.storage.snapshot import Pair
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams import forks, read
from durable_streams_cluster.streams.group_state import ForkPin, GroupState
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.recovery import origin_of
from durable_streams_cluster.streams.usage import OwnerUsage, stream_usage
from durable_streams_proto.slots import DIRECTORY_SLOT, SlotMap

_LISTING_BATCH = 1000


def split_store(kv: KvView, slots: SlotMap, shard: int, next_stream_id: int) -> Iterator[Pair]:
    """Yield the DATA pairs of ``shard`` in the map ``slots``. A later pair replaces an earlier one with the same key.

    ``kv`` is the store of the parent, which must own all slots of the new shard. ``next_stream_id`` is the highest one
    of all old shards, because the new shard may take the number, and thus the ID sequence, of any of them.
    """
    parent = StreamReader(kv)
    child = replace(parent.group_state(), shard=shard, shard_count=slots.shard_count, slots=slots.ranges_of(shard))
    assert all(parent.group_state().owns(slot) for owned in child.slots for slot in range(owned.start, owned.end))
    yield from _select_pairs(kv, parent.epoch, child)
    intents = sum(child.owns(intent.pin.fork_ref.slot) for intent in parent.intents(None, child.intents))
    child = replace(child, streams=0, internal_streams=0, intents=intents, next_stream_id=next_stream_id)
    usages: defaultdict[str, OwnerUsage] = defaultdict(OwnerUsage)
    for ref, meta in scan_streams(parent):
        if meta.parent is not None and child.owns(ref.slot):
            separated = _separate_fork(parent, child, ref, meta)
            yield keys.meta(ref.slot, parent.epoch, ref.id), codecs.encode_meta(separated)
        elif meta.parent is not None and child.owns(meta.parent.ref.slot):
            # The source already counts this fork and keeps its data. The pin lets the fork's Unpin release both.
            pin = ForkPin(ref, meta.path, origin_of(meta), parent.applied.cluster_ms, is_audited=True)
            yield keys.pin(meta.parent.ref.slot, parent.epoch, ref.id), codecs.encode_pin(pin)
        if child.owns(ref.slot) and not meta.deleted:
            child = child.count_stream(meta.path, 1)
            if meta.owner is not None:
                usages[meta.owner] += stream_usage(meta)
    for owner, usage in usages.items():
        yield keys.usage(parent.epoch, owner), codecs.encode_usage(usage)
    yield keys.APPLIED_STATE, codecs.encode_applied(replace(parent.applied, group=child))


def scan_streams(view: StreamReader, prefix: str = "") -> Iterator[tuple[StreamRef, StreamMeta]]:
    """Yield all streams whose paths start with ``prefix``, including soft-deleted ones. The store must not change."""
    after = ""
    while paths := view.paths(prefix, after, _LISTING_BATCH):
        for path in paths:
            ref = view.find(path)
            meta = view.meta(ref) if ref is not None else None
            if ref is None or meta is None:
                raise CorruptData(f"the listing index has the path {path!r}, but no stream is stored there")
            yield ref, meta
        after = paths[-1]


def _select_pairs(kv: KvView, epoch: int, child: GroupState) -> Iterator[Pair]:
    """Yield the pairs in the child's slots, and those of the whole group except for the usage totals."""
    ranges = [
        (keys.usage(epoch + 1, ""), keys.slot_start(0)),  # The usage totals are the first keys.
        *((keys.slot_start(owned.start), keys.slot_start(owned.end)) for owned in child.slots),
        (keys.slot_start(DIRECTORY_SLOT), b"\xff"),
    ]
    for start, end in ranges:
        for key, value in kv.scan(ColumnFamily.DATA, start, end):
            slot = keys.slot_in(key, value)
            if keys.epoch_of(key) in (None, epoch) and (slot is None or child.owns(slot)):
                yield key, value


def _separate_fork(parent: StreamReader, child: GroupState, ref: StreamRef, meta: StreamMeta) -> StreamMeta:
    """Return a fork's metadata with the segments that it can no longer reach by following its ancestors."""
    for ancestor_ref, ancestor, end in read.local_ancestors(parent, ref, meta):
        if not child.owns(ancestor_ref.slot):
            segments = forks.inherited_segments(parent, ancestor_ref, ancestor, end, is_remote_fork=True)
            return replace(meta, inherited=segments)
    return meta
