"""Reads of committed streams from a ``Kv``, with a bounded cache of decoded values that commits keep current."""

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice, starmap
from typing import NamedTuple

from durable_streams_cluster.common.errors import CorruptData, Unavailable
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.codecs import AppliedState, InstallEpochs, Session
from durable_streams_cluster.storage.fork_points import ForkPointCache
from durable_streams_cluster.storage.kv import ColumnFamily, KvView
from durable_streams_cluster.streams.blocks import Block, decode_block
from durable_streams_cluster.streams.commands import Append, Command, Create, Unpin
from durable_streams_cluster.streams.group_state import ForkIntent, ForkPin, GroupState
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef, Tier, split_by_tier
from durable_streams_cluster.streams.objects import BlockId, BucketState, ColdExtent, ObjectRow
from durable_streams_cluster.streams.producers import ProducerState
from durable_streams_cluster.streams.records import ChunkedRecord, StoredRecord, TimedRecord
from durable_streams_cluster.streams.task_index import TaskIndex
from durable_streams_cluster.streams.usage import ZERO_USAGE, OwnerUsage
from durable_streams_cluster.streams.user_metadata import UserMetadata
from durable_streams_cluster.streams.view import RecordTime
from durable_streams_proto import slots

MAX_CACHE_ENTRIES = 20_000
"""Maximum entries per cache, except that of producers. Each takes about 1 KiB.

The caches use ``OrderedDict``. To find its oldest key, a plain dict must skip every entry deleted since its last resize
(12 µs on average with 20,000 entries).
"""
MAX_PRODUCER_CACHE_BYTES = 16 * MIB
"""Maximum memory of the cached producer states. All others are read from the store when they are needed."""
MAX_BLOCK_CACHE_BYTES = 8 * MIB
"""Maximum memory of the cached decoded blocks."""
MAX_STALE_ENTRIES = 10_000
"""Maximum entries of stale install epochs to skip per call, because the scan blocks the event loop."""

_DATA = ColumnFamily.DATA
_MAX_POSITION = keys.MAX_U64 - 1
_KEY_RANGES: Mapping[Tier, Callable[..., tuple[bytes, bytes]]] = {
    Tier.RECORDS: keys.record_range,
    Tier.BLOCKS: keys.extent_range,
    Tier.BUCKET: keys.cold_extent_range,
}


class BlockMissing(Unavailable):
    """A read needs a block that is in the bucket and not in ``StreamReader.cold_blocks``."""

    def __init__(self, extent: ColdExtent) -> None:
        super().__init__("cannot read old data: it has not been downloaded from the bucket")
        self.extent = extent


class ExpiryEntry(NamedTuple):
    """An entry of an expiry index."""

    due_ms: int
    path: str
    ref: StreamRef


class _ProducerCache:
    """A bounded cache of producer states, grouped by stream so that evicting a stream needs no full scan."""

    def __init__(self) -> None:
        self._streams: OrderedDict[StreamRef, OrderedDict[str, ProducerState]] = OrderedDict()
        self._size_bytes = 0

    def get(self, ref: StreamRef, producer_id: str) -> ProducerState | None:
        states = self._streams.get(ref)
        return states.get(producer_id) if states is not None else None

    def put(self, ref: StreamRef, producer_id: str, state: ProducerState) -> None:
        """Cache ``state``. If the cache is full, evict the oldest state of the least recently updated stream."""
        states = self._streams.get(ref)
        if states is None:
            states = self._streams[ref] = OrderedDict()
        replaced = states.get(producer_id)
        states[producer_id] = state
        states.move_to_end(producer_id)
        self._streams.move_to_end(ref)
        if replaced is None:
            self._size_bytes += _cached_size(producer_id, state)
        else:
            self._size_bytes += len(state.distances) - len(replaced.distances)
        while self._size_bytes > MAX_PRODUCER_CACHE_BYTES:
            oldest, states = next(iter(self._streams.items()))
            self._size_bytes -= _cached_size(*states.popitem(last=False))
            if not states:
                del self._streams[oldest]

    def evict_stream(self, ref: StreamRef) -> None:
        if (states := self._streams.pop(ref, None)) is not None:
            self._size_bytes -= sum(starmap(_cached_size, states.items()))


def _cached_size(producer_id: str, state: ProducerState) -> int:
    """Return an upper bound on the memory of a cached producer state, even if it is the only one of its stream."""
    return 840 + 4 * len(producer_id) + len(state.distances)


class _BlockCache:
    """An LRU cache of decoded blocks. The key is the encoded block, so an entry can never be stale."""

    def __init__(self) -> None:
        self._blocks: OrderedDict[bytes, Block] = OrderedDict()
        self._size_bytes = 0

    def decode(self, end: int, value: bytes) -> Block:
        """Decode the block that is stored under position ``end``, or raise ``CorruptData``."""
        block = self._blocks.pop(value, None)
        if block is None:
            block = decode_block(value)
            self._size_bytes += len(value) + block.memory_bytes
        self._blocks[value] = block
        while self._size_bytes > MAX_BLOCK_CACHE_BYTES:
            evicted_value, evicted = self._blocks.popitem(last=False)
            self._size_bytes -= len(evicted_value) + evicted.memory_bytes
        if block.edges[-1] != end:
            raise CorruptData(f"the block stored under position {end} ends at position {block.edges[-1]}")
        return block


class StreamReader:
    """A ``StreamView`` of the committed state. The methods that read records may raise ``BlockMissing``."""

    def __init__(self, kv: KvView) -> None:
        self._kv = kv
        self.epoch = (self._load(keys.INSTALL_EPOCHS, codecs.decode_install_epochs) or InstallEpochs()).current
        """The current install epoch (see ``keys``)."""
        self._slots: OrderedDict[str, int] = OrderedDict()
        self._paths: OrderedDict[str, StreamRef] = OrderedDict()
        self._metas: OrderedDict[StreamRef, StreamMeta] = OrderedDict()
        self._producers = _ProducerCache()
        self._blocks = _BlockCache()
        self.fork_points = ForkPointCache(kv)
        self.cold_blocks: OrderedDict[bytes, bytes] = OrderedDict()
        """The downloaded and decrypted blocks by their encryption key. ``service.cold_reader`` maintains them."""
        self._usages: OrderedDict[str, OwnerUsage] = OrderedDict()
        self.cached_paths: Container[str] = self._paths
        self.cached_metas: Container[StreamRef] = self._metas
        self.cached_usages: Container[str] = self._usages
        """These three tell which lookups need no read from the store."""
        self.applied = self._load(keys.APPLIED_STATE, codecs.decode_applied) or AppliedState()
        self.on_lease_stored: Callable[[StreamRef], None] | None = None
        """Called after a commit for each stream that has a new lease, or one with new terms."""
        self.usage_watchers: dict[object, set[str]] = {}
        """Sets to which a commit adds each owner whose usage it changed, by a key that the watcher chooses."""

    def _load[V](self, key: bytes, decode: Callable[[bytes], V]) -> V | None:
        value = self._kv.get(_DATA, key)
        return decode(value) if value is not None else None

    def slot_of(self, path: str) -> int:
        """Return the hash slot of ``path``."""
        slot = self._slots.get(path)
        if slot is None:
            slot = _cache_put(self._slots, path, slots.slot_of(path))
        return slot

    def group_state(self) -> GroupState:
        """Return the group's counters."""
        return self.applied.group

    def find(self, path: str) -> StreamRef | None:
        """Return the stream at ``path``, even if it is soft-deleted, or None."""
        ref = self._paths.get(path)
        if ref is None:
            slot = self.slot_of(path)
            value = self._kv.get(_DATA, keys.path(slot, self.epoch, path))
            if value is None:
                return None
            ref = _cache_put(self._paths, path, StreamRef(slot, keys.decode_stream_id(value)))
        return ref

    def meta(self, ref: StreamRef) -> StreamMeta | None:
        """Return the metadata of a stream, or None if the stream does not exist."""
        meta = self._metas.get(ref)
        if meta is None:
            value = self._kv.get(_DATA, keys.meta(ref.slot, self.epoch, ref.id))
            if value is None:
                return None
            meta = _cache_put(self._metas, ref, codecs.decode_meta(value))
        return meta

    def find_live(self, path: str) -> tuple[StreamRef, StreamMeta] | None:
        """Return the stream at ``path`` with its metadata, or None if it is missing, soft-deleted or not owned."""
        ref = self.find(path)
        meta = self.meta(ref) if ref is not None and self.applied.group.owns(ref.slot) else None
        return None if ref is None or meta is None or meta.deleted else (ref, meta)

    def user_metadata(self, ref: StreamRef) -> UserMetadata | None:
        """Return the stored user metadata of a stream, if any. It is not cached."""
        return self._load(keys.user_metadata(ref.slot, self.epoch, ref.id), codecs.decode_user_metadata)

    def producer(self, ref: StreamRef, producer_id: str) -> ProducerState | None:
        """Return the state of a producer in a stream, or None if the producer is unknown."""
        state = self._producers.get(ref, producer_id)
        if state is None:
            value = self._kv.get(_DATA, keys.producer(ref.slot, self.epoch, ref.id, producer_id))
            if value is None:
                return None
            state = codecs.decode_producer(value)
            self._producers.put(ref, producer_id, state)
        return state

    def has_cached_stream(self, path: str) -> bool:
        """Return whether neither the path nor the metadata of a stream needs a read from the store."""
        return self._paths.get(path) in self._metas

    def is_warm_append(self, command: Command) -> bool:
        """Return whether a command is an append that reads nothing from the store. This is much faster than a plan."""
        if type(command) is not Append or self._paths.get(command.path) not in self._metas:
            return False
        return command.producer is None or self.has_cached_producer(command.path, command.producer.id)

    def has_cached_producer(self, path: str, producer_id: str) -> bool:
        """Return whether the state of a producer in the stream at ``path`` needs no read from the store."""
        ref = self._paths.get(path)
        return ref is not None and self._producers.get(ref, producer_id) is not None

    def final_message(self, ref: StreamRef, producer_id: str) -> bytes:
        """Return the final message of a lease, which is empty if there is none. It is not cached."""
        return self._kv.get(_DATA, keys.final_message(ref.slot, self.epoch, ref.id, producer_id)) or b""

    def leased_streams(self, after: StreamRef | None, limit: int) -> list[StreamRef]:
        """Return the stream of each of up to ``limit`` leases, sorted and starting after the stream ``after``."""
        start, end = keys.lease_range(self.epoch, after)
        return [keys.lease_ref(key) for key, _ in islice(self._kv.scan(_DATA, start, end), limit)]

    def task_streams(self, index: TaskIndex, after: StreamRef | None, limit: int) -> dict[StreamRef, str]:
        """Return up to ``limit`` streams of a task index with their paths, sorted and starting after ``after``."""
        pairs = self._kv.scan(_DATA, *keys.task_range(index, self.epoch, after))
        return {keys.task_ref(key): keys.decode_path(value) for key, value in islice(pairs, limit)}

    def session(self, session_id: int) -> Session | None:
        """Return the session of a node or router, if it is stored."""
        return self._load(keys.session(session_id), codecs.decode_session)

    def intent(self, path: str) -> ForkIntent | None:
        """Return the intent that reserves ``path``, if any."""
        if not self.applied.group.intents:
            return None
        return self._load(keys.intent(self.slot_of(path), self.epoch, path), codecs.decode_intent)

    def intent_request(self, ref: StreamRef) -> Create:
        """Return the command that stored an existing intent."""
        return codecs.decode_create(self._kv.get(_DATA, keys.intent_request(ref.slot, self.epoch, ref.id)) or b"")

    def pin(self, source_slot: int, fork_id: int) -> ForkPin | None:
        """Return the pin of a fork on another shard, if any."""
        return self._load(keys.pin(source_slot, self.epoch, fork_id), codecs.decode_pin)

    def pinned_upto(self, ref: StreamRef, without_fork_id: int, staged: Mapping[bytes, bytes | None] = {}) -> int:
        """Return the highest ``ForkParent.pinned_upto`` of a stream's other forks, or 0.

        ``staged`` overrides the stored keys. None marks a deletion.
        """
        start, end = keys.fork_point_range(ref.slot, self.epoch, ref.id)

        def is_other_fork(key: bytes) -> bool:
            _, fork_id = keys.parse_fork_point(key)
            return fork_id != without_fork_id

        points = [key for key, value in staged.items() if value is not None and start <= key < end]
        stored = self.fork_points.find_highest(start, end, lambda key: key not in staged and is_other_fork(key))
        if stored is not None:
            points.append(stored)
        return max((keys.parse_fork_point(key)[0] for key in points if is_other_fork(key)), default=0)

    def intents(self, after: ForkIntent | None, limit: int) -> list[ForkIntent]:
        """Return up to ``limit`` intents, starting after ``after``."""
        if not self.applied.group.intents:
            return []
        start = keys.intent(0, self.epoch, "")
        if after is not None:
            start = keys.intent(after.pin.fork_ref.slot, self.epoch, after.pin.fork_path) + b"\0"
        pairs = self._kv.scan(_DATA, start, keys.intent(0, self.epoch + 1, ""))
        return [codecs.decode_intent(value) for _, value in islice(pairs, limit)]

    def queued_unpins(self, after: Unpin | None, limit: int) -> list[Unpin]:
        """Return up to ``limit`` entries of the outbox, starting after ``after``."""
        slot, fork_id = (after.fork_ref.slot, after.fork_ref.id + 1) if after is not None else (0, 0)
        start = keys.queued_unpin(slot, self.epoch, fork_id)
        end = keys.queued_unpin(0, self.epoch + 1, 0)
        return [codecs.decode_unpin(value) for _, value in islice(self._kv.scan(_DATA, start, end), limit)]

    def pins(self, after: ForkPin | None, limit: int) -> list[ForkPin]:
        """Return up to ``limit`` pins, starting after ``after``."""
        slot, fork_id = (after.origin.parent.ref.slot, after.fork_ref.id + 1) if after is not None else (0, 0)
        start = keys.pin(slot, self.epoch, fork_id)
        end = keys.pin(0, self.epoch + 1, 0)
        return [codecs.decode_pin(value) for _, value in islice(self._kv.scan(_DATA, start, end), limit)]

    def unaudited_pins(self, before_ms: int, after: ForkPin | None, limit: int) -> list[ForkPin]:
        """Return up to ``limit`` unaudited pins from before cluster time ``before_ms``, starting after ``after``."""
        start = keys.audit(0, 0, self.epoch, 0)
        end = keys.audit(max(0, before_ms), 0, self.epoch, 0)
        if after is not None:
            start = keys.audit(after.pinned_ms, after.origin.parent.ref.slot, self.epoch, after.fork_ref.id + 1)
        pins = []
        for key, _ in islice(self._kv.scan(_DATA, start, end), limit):
            if (pin := self.pin(*keys.parse_audit(key))) is None:
                raise CorruptData(f"the audit index lists a pin that does not exist: {key.hex()}")
            pins.append(pin)
        return pins

    def usage(self, owner: str) -> OwnerUsage:
        """Return the storage usage of an owner."""
        usage = self._usages.get(owner)
        if usage is None:
            stored = self._load(keys.usage(self.epoch, owner), codecs.decode_usage)
            usage = _cache_put(self._usages, owner, stored or ZERO_USAGE)
        return usage

    def list_usage(self, after: str, limit: int) -> list[tuple[str, OwnerUsage]]:
        """Return up to ``limit`` owners with their storage usage, sorted by name and starting after ``after``."""
        start = keys.usage(self.epoch, after) + (b"\0" if after else b"")
        end = keys.usage(self.epoch + 1, "")
        pairs = self._kv.scan(_DATA, start, end)
        return [(keys.usage_owner(key), codecs.decode_usage(value)) for key, value in islice(pairs, limit)]

    def bucket_state(self) -> BucketState:
        """Return the group's use of the bucket. It is not cached."""
        return self._load(keys.bucket_state(self.epoch), codecs.decode_bucket_state) or BucketState()

    def object_row(self, number: int) -> ObjectRow | None:
        """Return the row of an object in the bucket, if any."""
        return self._load(keys.object_row(self.epoch, number), codecs.decode_object_row)

    def object_rows(self, first: int, *, is_backward: bool = False) -> Iterator[ObjectRow]:
        """Iterate over the rows by number, starting at ``first``."""
        low, high = (0, first + 1) if is_backward else (first, keys.MAX_U64)
        start = keys.object_row(self.epoch, low)
        end = keys.object_row(self.epoch, high)
        return (codecs.decode_object_row(value) for _, value in self._kv.scan(_DATA, start, end, reverse=is_backward))

    def object_blocks(self, number: int) -> list[BlockId]:
        """Return the blocks that were uploaded in an object, or none if it is retired."""
        return self._load(keys.object_blocks(self.epoch, number), codecs.decode_object_blocks) or []

    def extents(self, ref: StreamRef, position: int, *, is_backward: bool = False) -> Iterator[ColdExtent]:
        """Iterate over the cold extents that end after byte ``position``, or backwards over the others."""
        after, upto = (0, position) if is_backward else (position, _MAX_POSITION)
        key_range = keys.cold_extent_range(ref.slot, self.epoch, ref.id, after=after, upto=upto)
        return (codecs.decode_cold_extent(value) for _, value in self._kv.scan(_DATA, *key_range, reverse=is_backward))

    def extent_at(self, ref: StreamRef, position: int) -> ColdExtent:
        """Return the cold extent that holds the byte at ``position``, or raise ``CorruptData``."""
        extent = next(self.extents(ref, position), None)
        if extent is None or position < extent.start:
            raise CorruptData(f"the cold extent at position {position} of stream {ref.id} is missing")
        return extent

    def find_extent(self, ref: StreamRef, position: int) -> ColdExtent | None:
        """Return the first cold extent that ends after byte ``position``, if any."""
        meta = self.meta(ref)
        return next(self.extents(ref, position), None) if meta is not None and position < meta.cold_upto else None

    def records_after(self, ref: StreamRef, position: int, *, whole: bool = False) -> Iterator[StoredRecord]:
        """Iterate over the records stored under ``ref`` (not inherited ones) that end after byte ``position``.

        Unless ``whole`` is set, the first record is cut to start no earlier than ``position``, and packed records are
        merged.
        """
        for end, value in self._scan_from(ref, position):
            if isinstance(value, bytes):
                record = self._decode_record(ref, end, value)
                yield record if whole or record.start >= position else record.between(position, end)
            elif whole:
                yield from (timed.record for timed in value.records_after(position))
            else:
                yield from value.merged_records(position)
            position = end

    def timed_records(self, ref: StreamRef, position: int) -> Iterator[TimedRecord]:
        """Iterate over the stream's own records that end after byte ``position``, uncut and with their times."""
        for end, value in self._scan_from(ref, position):
            if isinstance(value, bytes):
                single = codecs.decode_single_append(end, value)
                yield single or TimedRecord(self._decode_record(ref, end, value), *codecs.record_times(value))
            else:
                yield from value.records_after(position)
            position = end

    def block_at(self, ref: StreamRef, position: int) -> Block:
        """Return the block that holds the packed byte at ``position``, or raise ``CorruptData``."""
        _, block = next(self._scan_from(ref, position), (0, None))
        assert isinstance(block, Block), "the position must be packed and not deleted"
        return block

    def _scan_from(self, ref: StreamRef, position: int) -> Iterator[tuple[int, bytes | Block]]:
        """Yield each encoded record and each block that ends after ``position``, with its end position.

        The caller may pause while data is packed or offloaded. Each scan of the store reads a snapshot, and the
        metadata that selects its keys is read at the same moment. A block may repeat a large record that was cut and
        packed during the pause, so the caller must track its position.
        """
        while position < _MAX_POSITION:
            meta = self.meta(ref)
            after, position, tier = split_by_tier(meta, position, _MAX_POSITION)[0]
            if meta is not None and tier is not Tier.RECORDS:
                yield from self._scan_blocks(ref, meta, after, position, tier)
                continue
            key_range = keys.record_range(ref.slot, self.epoch, ref.id, after=after, upto=position)
            for key, value in self._kv.scan(_DATA, *key_range):
                end = keys.record_end(key)
                yield end, value
                if codecs.is_chunked_record(value):  # Seek past the chunks, because the scan would read them.
                    position = end
                    break

    def _scan_blocks(
        self, ref: StreamRef, meta: StreamMeta, after: int, upto: int, tier: Tier
    ) -> Iterator[tuple[int, Block]]:
        """Yield the blocks from ``after`` to the end of a tier's range. Raise ``CorruptData`` if one is missing."""
        key_range = _KEY_RANGES[tier](ref.slot, self.epoch, ref.id, after=after, upto=upto)
        for key, value in self._kv.scan(_DATA, *key_range):
            block = self._decode_block(keys.record_end(key), value, tier)
            if meta.stored_bytes_upto(block.edges[0]) > meta.stored_bytes_upto(after):
                break
            after = block.edges[-1]
            yield after, block
        if meta.stored_bytes_upto(upto) > meta.stored_bytes_upto(after):
            raise CorruptData(f"a block after position {after} of stream {ref.id} is missing")

    def _decode_block(self, end: int, value: bytes, tier: Tier) -> Block:
        """Return the block of the extent that is stored under position ``end``, without its deleted parts."""
        if tier is Tier.BLOCKS:
            return self._blocks.decode(end, value)
        extent = codecs.decode_cold_extent(value)
        if (encoded := self.cold_blocks.get(extent.key)) is None:
            raise BlockMissing(extent)
        block = self._blocks.decode(extent.block.end, encoded)
        return block.between(extent.start, end) if extent.is_cut else block

    def _decode_record(self, ref: StreamRef, end: int, value: bytes) -> StoredRecord:
        if not codecs.is_chunked_record(value):
            return codecs.decode_record(end, value)
        start, boundaries = codecs.record_boundaries(end, value)
        return ChunkedRecord(start, end, boundaries, partial(self._read_chunks, ref, value, start, end))

    def _read_chunks(self, ref: StreamRef, header: bytes, start: int, end: int, low: int, high: int) -> bytes:
        """Return the bytes between the positions ``low`` and ``high`` of the record from ``start`` to ``end``."""
        key = keys.record(ref.slot, self.epoch, ref.id, end)
        chunk_bytes = codecs.chunk_bytes(end - start)
        if self._kv.get(_DATA, key) != header:
            return self._read_remainder(ref, low, high)
        parts = []
        for index in range((low - start) // chunk_bytes, (high - 1 - start) // chunk_bytes + 1):
            position = start + index * chunk_bytes
            chunk = codecs.decode_chunk(self._kv.get(_DATA, keys.chunk(key, index)), min(chunk_bytes, end - position))
            parts.append(chunk[max(0, low - position) : high - position])
        return b"".join(parts)

    def _read_remainder(self, ref: StreamRef, low: int, high: int) -> bytes:
        """Return a part of a chunked record that was cut or offloaded since the caller found it."""
        parts = []
        for record in self.records_after(ref, low):
            if low < record.start:
                break
            parts.append(record.between(low, high).load().body)
            if (low := record.end) >= high:
                return b"".join(parts)
        raise CorruptData(f"the chunked record at position {low} of stream {ref.id} is missing")

    def records_before(self, ref: StreamRef, position: int) -> Iterator[StoredRecord]:
        """Iterate backwards over the stream's own records, from the first that ends at or after byte ``position``.

        If there is no such record, start at the last one.
        """
        for end, value, tier in self._scan_back_from(ref, self._first_end(ref, position) or position):
            if tier is Tier.RECORDS:
                record = self._decode_record(ref, end, value)
                position = record.start
                yield record
            else:
                block = self._decode_block(end, value, tier)
                for index in range(block.record_index(min(position, end) - 1), -1, -1):
                    yield block.record(index).record
                position = block.edges[0]

    def _scan_back_from(self, ref: StreamRef, position: int) -> Iterator[tuple[int, bytes, Tier]]:
        """Like ``_scan_from``, but go backwards over the records and extents that end at or before ``position``."""
        while position > 0:
            position, upto, tier = split_by_tier(self.meta(ref), 0, position)[-1]
            start, _ = key_range = _KEY_RANGES[tier](ref.slot, self.epoch, ref.id, after=position, upto=upto - 1)
            for key, value in self._kv.scan(_DATA, start, keys.chunk(key_range[1], 0), reverse=True):
                end = keys.record_end(key)
                if keys.is_chunk(key):  # Seek past the other chunks, because the scan would read them.
                    position = self._first_end(ref, end) or end  # The record may be inside a block by now.
                    break
                yield end, value, tier
            else:
                extent = self.find_extent(ref, position) if position else None
                if extent is not None and extent.start < position:  # It was offloaded during a pause.
                    position = extent.end

    def record_time_after(self, ref: StreamRef, position: int, unix_ms: int | None = None) -> RecordTime | None:
        """Return the range and wall time of the stream's first own record that ends after byte ``position``.

        A cold extent counts as one record if all its records are on the same side of ``unix_ms``.
        """
        extent = self.find_extent(ref, position)
        if extent is not None and unix_ms is not None and not extent.first_wall_ms < unix_ms <= extent.last_wall_ms:
            return RecordTime(extent.end, extent.end - extent.start, extent.last_wall_ms)
        for record, _, wall_ms in self.timed_records(ref, position):
            return RecordTime(record.end, record.size, wall_ms)
        return None

    def _append_edges(self, ref: StreamRef, position: int) -> Sequence[int]:
        """Return the start of the first record or block that ends after ``position``, and the end of each append."""
        for end, value in self._scan_from(ref, position):
            if isinstance(value, Block):
                return value.edges
            start, boundaries = codecs.record_boundaries(end, value)
            return [start, *(start + boundary for boundary in boundaries), end]
        return ()

    def _first_end(self, ref: StreamRef, position: int) -> int | None:
        """Return the first end of a stored record or block at or after ``position``, or None."""
        for after, upto, tier in split_by_tier(self.meta(ref), position - 1, _MAX_POSITION):
            key_range = _KEY_RANGES[tier](ref.slot, self.epoch, ref.id, after=after, upto=upto)
            if key := self._kv.first_key(_DATA, *key_range):
                return keys.record_end(key)
        return None

    def record_ends_at(self, ref: StreamRef, position: int) -> bool:
        """Return whether one of the stream's own appends ends exactly at ``position``."""
        end = self._first_end(ref, position)
        return end is not None and (end == position or position in self._append_edges(ref, position)[1:])

    def last_end(self, ref: StreamRef, position: int) -> int | None:
        """Return the last end position of one of the stream's own appends at or before ``position``, or None."""
        edges = self._append_edges(ref, position)
        index = bisect_right(edges, position)
        if index > 1:
            return edges[index - 1]
        meta = self.meta(ref)
        if edges and meta is not None and edges[0] <= meta.dropped_upto:
            return None  # A backward scan would find only the tombstones of the trimmed records.
        return self.last_stored_end(ref, position)

    def last_stored_end(self, ref: StreamRef, position: int) -> int | None:
        """Return the last end of a record or an extent at or before ``position``, or None."""
        return next((end for end, _, _ in self._scan_back_from(ref, position)), None)

    def end_and_time(self, ref: StreamRef, position: int) -> tuple[int, int] | None:
        """Return the end position and cluster time (ms) of the first own append that ends after ``position``."""
        for record, cluster_ms, _ in self.timed_records(ref, position):
            index = bisect_right(record.boundaries, position - record.start)
            return record.start + record.boundaries[index] if index < len(record.boundaries) else record.end, cluster_ms
        return None

    def paths(self, prefix: str, after: str, limit: int) -> list[str]:
        """Return up to ``limit`` paths that start with ``prefix``, sorted and starting after ``after``."""
        return [path for path, _ in islice(self._scan_listing(prefix, after, descending=False), limit)]

    def load_paths(self, prefix: str, after: str, limit: int, *, descending: bool = False) -> list[str]:
        """Return paths like ``paths``, and cache the stream at each one for a caller that will look them up.

        Path keys are spread over all slots. The listing index has the same information, and is read sequentially.
        """
        paths = []
        for path, value in islice(self._scan_listing(prefix, after, descending=descending), limit):
            if path not in self._paths:
                _cache_put(self._paths, path, keys.decode_listing_value(value))
            paths.append(path)
        return paths

    def _scan_listing(self, prefix: str, after: str, *, descending: bool) -> Iterator[tuple[str, bytes]]:
        start, end = keys.listing_range(prefix, after, descending=descending)
        for key, value in self._kv.scan(_DATA, start, end, reverse=descending):
            path, epoch = keys.parse_listing(key)
            if epoch == self.epoch:
                yield path, value

    def switch_epoch(self, epoch: int) -> None:
        """Switch to the state of install epoch ``epoch`` and clear the caches."""
        self.epoch = epoch
        self._paths.clear()
        self._metas.clear()
        self._producers = _ProducerCache()
        self._usages.clear()
        self.fork_points = ForkPointCache(self._kv)

    def update_caches(
        self,
        paths: Mapping[str, StreamRef | None],
        metas: Mapping[StreamRef, StreamMeta | None],
        producers: Mapping[StreamRef, Mapping[str, ProducerState]],
        usages: Mapping[str, OwnerUsage],
    ) -> None:
        """Update the caches with the writes of a committed batch. None marks a deletion."""
        for path, ref in paths.items():
            self._paths.pop(path, None)
            if ref is not None:
                _cache_put(self._paths, path, ref)
        for ref, meta in metas.items():
            if meta is None:
                self._metas.pop(ref, None)
                self._producers.evict_stream(ref)
            elif ref in self._metas:
                self._metas[ref] = meta
                self._metas.move_to_end(ref)
            else:
                _cache_put(self._metas, ref, meta)
        for ref, states in producers.items():
            for producer_id, state in states.items():
                self._producers.put(ref, producer_id, state)
        for owner, usage in usages.items():
            self._usages.pop(owner, None)
            _cache_put(self._usages, owner, usage)
            for changed in self.usage_watchers.values():
                changed.add(owner)

    def has_ttl_streams(self) -> bool:
        """Return whether any stream may have a TTL, which requires cluster time to advance."""
        start, end = keys.expiry_range(False, keys.MAX_U64)
        stale_count = 0
        for key, _ in islice(self._kv.scan(_DATA, start, end), MAX_STALE_ENTRIES):
            if keys.epoch_of(key) == self.epoch:
                return True
            stale_count += 1
        return stale_count == MAX_STALE_ENTRIES  # At the scan limit, assume that some stream has a TTL.

    def due_expiries(
        self, *, wall: bool, until_ms: int, limit: int, after: ExpiryEntry | None = None
    ) -> list[ExpiryEntry]:
        """Return up to ``limit`` due entries of an expiry index, oldest first and starting after ``after``.

        After a snapshot is installed, the result may be incomplete or empty until the replaced state is
        garbage-collected.
        """
        start, end = keys.expiry_range(wall, until_ms)
        if after is not None:
            start = keys.expiry(wall, after.due_ms, after.ref.slot, self.epoch, after.ref.id) + b"\0"
        entries: list[ExpiryEntry] = []
        for key, value in islice(self._kv.scan(_DATA, start, end), MAX_STALE_ENTRIES + limit):
            if keys.epoch_of(key) != self.epoch:
                continue
            due_ms, slot, stream_id = keys.parse_expiry(key)
            entries.append(ExpiryEntry(due_ms, keys.decode_path(value), StreamRef(slot, stream_id)))
            if len(entries) >= limit:
                break
        return entries


class WholeExtentView:
    """A ``RetentionView`` in which each cold extent counts as one append, so that retention needs no download."""

    def __init__(self, reader: StreamReader) -> None:
        self._reader = reader

    def meta(self, ref: StreamRef) -> StreamMeta | None:
        """Return a stream's metadata."""
        return self._reader.meta(ref)

    def last_end(self, ref: StreamRef, position: int) -> int | None:
        """Return the last end position of an append or a cold extent at or before ``position``, or None."""
        is_cold = self._reader.find_extent(ref, position) is not None
        return self._reader.last_stored_end(ref, position) if is_cold else self._reader.last_end(ref, position)

    def end_and_time(self, ref: StreamRef, position: int) -> tuple[int, int] | None:
        """Return the end position and cluster time (ms) of the append or cold extent that ends after ``position``."""
        extent = self._reader.find_extent(ref, position)
        return self._reader.end_and_time(ref, position) if extent is None else (extent.end, extent.last_cluster_ms)


def _cache_put[K, V](cache: OrderedDict[K, V], key: K, value: V) -> V:
    """Insert ``value`` into ``cache`` and return it. Evict the oldest entry if the cache is full."""
    if len(cache) >= MAX_CACHE_ENTRIES:
        cache.popitem(last=False)
    cache[key] = value
    return value
