"""The write side of stream storage, which stages the state machine's writes in a batch.

``StreamStore`` is the state machine's view, and includes every write staged since the last ``commit``. Readers use
``StreamStore.committed``, which shows only batches that were written. Both share one bounded cache of decoded values.
Staged writes enter that cache only at ``commit``.

Small key ranges are deleted key by key. Large ones get a range tombstone, and the store reclaims their disk space
later.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice, pairwise
from math import ceil

from msgspec.structs import replace

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.limits import KIB, MIB, RECORD_CHUNK_BYTES
from durable_streams_cluster.raft import Membership
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.codecs import AppliedState, Session
from durable_streams_cluster.storage.kv import ColumnFamily, KvView, WriteBatch
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.blocks import Block, block_range, decode_block, encode_block
from durable_streams_cluster.streams.commands import Create
from durable_streams_cluster.streams.group_state import ForkIntent, ForkPin, GroupState
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef, Tier, split_by_tier
from durable_streams_cluster.streams.objects import BucketState, ColdExtent, ObjectRow
from durable_streams_cluster.streams.producers import ProducerState
from durable_streams_cluster.streams.records import Record, StoredRecord, TimedRecord
from durable_streams_cluster.streams.task_index import TaskIndex, indexes_of, indexes_of_metadata, may_join_index
from durable_streams_cluster.streams.usage import OwnerUsage, stream_usage
from durable_streams_cluster.streams.user_metadata import UserMetadata
from durable_streams_cluster.streams.writes import (
    BucketWrite,
    DequeueUnpin,
    DropForkPoint,
    DropIntent,
    DropLease,
    DropObject,
    DropPin,
    DropPrefix,
    DropProducers,
    DropRecords,
    DropStream,
    ForkWrite,
    MoveExpiry,
    MoveToBucket,
    PutBlock,
    PutBucketState,
    PutExtent,
    PutForkPoint,
    PutGroup,
    PutIntent,
    PutLease,
    PutMeta,
    PutObject,
    PutPath,
    PutPin,
    PutProducer,
    PutRecord,
    PutUserMetadata,
    QueueUnpin,
    Write,
)

MAX_POINT_DELETE_KEYS = 64
"""A stream with at most this many keys is deleted key by key."""
MAX_POINT_DELETE_BYTES = 256 * KIB
"""A stream above this size is deleted as a range without counting its keys, which would block the event loop."""
MAX_SCAN_BYTES_PER_BATCH = 16 * MIB
"""Once this much was read to find the keys that a batch deletes, the batch deletes only by range."""
_SCAN_BYTES_PER_KEY = KIB
"""The cost of finding and deleting one key, expressed in bytes read."""
MIN_RECLAIM_HINT_BYTES = 16 * KIB
"""Minimum size of a key-by-key deletion that gets a ``kv.ReclaimHint``. Smaller ones are left to normal compaction."""

SST_RECORD_OVERHEAD_BYTES = 21
"""The measured SST overhead of a record in addition to its body. It dominates in token-by-token LLM responses."""
_RECORD_HEADER_BYTES = 17
"""The size of the record header in the value, before compression."""

_DATA = ColumnFamily.DATA
_NO_SESSIONS: Mapping[int, Session | None] = {}


class StreamStore:
    """A ``StreamView`` that overlays the writes staged since the last ``commit`` on ``committed``."""

    def __init__(self, kv: KvView) -> None:
        self.committed = StreamReader(kv)
        self._kv = kv
        self._epoch = self.committed.epoch
        self._applied = self.committed.applied
        self._paths: dict[str, StreamRef | None] = {}
        self._metas: dict[StreamRef, StreamMeta | None] = {}
        self._rewritten: dict[StreamRef, None] = {}
        """The streams in ``_metas`` that have changed other than by appends and leases."""
        self._user_metadata: dict[StreamRef, UserMetadata | None] = {}
        self._producers: dict[StreamRef, dict[str, ProducerState]] = {}
        self._final_messages: dict[tuple[StreamRef, str], bytes] = {}
        """The staged leases by stream and producer ID. Dropped ones are absent, because nothing reads them."""
        self._records: dict[StreamRef, list[Record]] = {}
        self._record_writes: list[PutRecord] = []
        """The staged records and remainders in order, including those that were cut or deleted later in the batch."""
        self._blocks: dict[StreamRef, list[PutBlock]] = {}
        """The staged blocks in order, including those that were cut or deleted later in the batch."""
        self._extents: dict[StreamRef, list[ColdExtent]] = {}
        """The staged cold extents in order, including those that were cut or deleted later in the batch."""
        self._usages: dict[str, OwnerUsage] = {}
        self._keyed_values: dict[bytes, bytes | None] = {}
        """The staged values of ``ForkWrite`` and ``BucketWrite`` operations by key. None marks a deletion."""

    # ------------------------------------------------------------------------------------------------- StreamView

    def slot_of(self, path: str) -> int:
        """Return the hash slot of ``path``."""
        return self.committed.slot_of(path)

    def group_state(self) -> GroupState:
        """Return the group's counters."""
        return self._applied.group

    def find(self, path: str) -> StreamRef | None:
        """Return the stream at ``path``, even if it is soft-deleted, or None."""
        return self._paths[path] if path in self._paths else self.committed.find(path)

    def meta(self, ref: StreamRef) -> StreamMeta | None:
        """Return the metadata of a stream, or None if the stream does not exist."""
        return self._metas[ref] if ref in self._metas else self.committed.meta(ref)

    def user_metadata(self, ref: StreamRef) -> UserMetadata | None:
        """Return the stored user metadata of a stream, if any."""
        return self._user_metadata[ref] if ref in self._user_metadata else self.committed.user_metadata(ref)

    def producer(self, ref: StreamRef, producer_id: str) -> ProducerState | None:
        """Return the state of a producer in a stream, or None if the producer is unknown."""
        staged = self._producers.get(ref)
        return (staged and staged.get(producer_id)) or self.committed.producer(ref, producer_id)

    def final_message(self, ref: StreamRef, producer_id: str) -> bytes:
        """Return the final message of an existing lease, which is empty if there is none."""
        staged = self._final_messages.get((ref, producer_id))
        return staged if staged is not None else self.committed.final_message(ref, producer_id)

    def intent(self, path: str) -> ForkIntent | None:
        """Return the intent that reserves ``path``, if any."""
        if not self._applied.group.intents:
            return None
        value = self._keyed_value(keys.intent(self.slot_of(path), self._epoch, path))
        return codecs.decode_intent(value) if value is not None else None

    def intent_request(self, ref: StreamRef) -> Create:
        """Return the command that stored an existing intent."""
        return codecs.decode_create(self._keyed_value(keys.intent_request(ref.slot, self._epoch, ref.id)) or b"")

    def pin(self, source_slot: int, fork_id: int) -> ForkPin | None:
        """Return the pin of a fork on another shard, if any."""
        value = self._keyed_value(keys.pin(source_slot, self._epoch, fork_id))
        return codecs.decode_pin(value) if value is not None else None

    def pinned_upto(self, ref: StreamRef, without_fork_id: int) -> int:
        """Return the highest ``ForkParent.pinned_upto`` of a stream's other forks, or 0."""
        return self.committed.pinned_upto(ref, without_fork_id, self._keyed_values)

    def _keyed_value(self, key: bytes) -> bytes | None:
        return self._keyed_values[key] if key in self._keyed_values else self._kv.get(_DATA, key)

    def usage(self, owner: str) -> OwnerUsage:
        """Return the storage usage of an owner."""
        return self._usages.get(owner) or self.committed.usage(owner)

    def records_after(self, ref: StreamRef, position: int, *, whole: bool = False) -> Iterator[StoredRecord]:
        """Iterate over the records stored under ``ref`` (not inherited ones) that end after byte ``position``.

        The first record is cut to start no earlier than ``position``, unless ``whole`` is set.
        """
        staged = [record for record in self._records.get(ref, ()) if record.end > position]
        if not whole:
            staged = [record.between(position, record.end) for record in staged]
        return chain(self.committed.records_after(ref, position, whole=whole), staged)

    def record_ends_at(self, ref: StreamRef, position: int) -> bool:
        """Return whether one of the stream's own appends ends exactly at ``position``.

        The answer is True for any position in the bucket, because applying a command must not depend on a download.
        """
        if (meta := self.meta(ref)) is not None and 0 < position <= meta.cold_upto:
            return True
        staged = any(record.ends_at(position) for record in self._records.get(ref, ()))
        return staged or self.committed.record_ends_at(ref, position)

    def bucket_state(self) -> BucketState:
        """Return the group's use of the bucket."""
        value = self._keyed_value(keys.bucket_state(self._epoch))
        return codecs.decode_bucket_state(value) if value is not None else BucketState()

    def object_row(self, number: int) -> ObjectRow | None:
        """Return the row of an object in the bucket, if any."""
        value = self._keyed_value(keys.object_row(self._epoch, number))
        return codecs.decode_object_row(value) if value is not None else None

    def extent_at(self, ref: StreamRef, position: int) -> ColdExtent:
        """Return the cold extent that holds the byte at ``position``, which must not have been deleted."""
        for staged in reversed(self._extents.get(ref, ())):
            if staged.start <= position < staged.end:
                return staged
        return self.committed.extent_at(ref, position)

    # ---------------------------------------------------------------------------------------------------- Staging

    @property
    def applied(self) -> AppliedState:
        """The applied state, including staged writes."""
        return self._applied

    @property
    def staged_records(self) -> Mapping[StreamRef, list[Record]]:
        """The records staged since the last ``commit``, by stream. ``commit`` leaves the returned mapping intact."""
        return self._records

    def stage(self, batch: WriteBatch, writes: Iterable[Write]) -> None:
        """Stage the writes of one command in ``batch``.

        Metadata, producer states, usage and counters are deferred until ``finish``, so a stream that receives a hundred
        appends in one batch has its metadata written once.
        """
        for write in writes:
            # Fast path for the writes of an append: a type check is much faster than pattern matching.
            if type(write) is PutRecord:
                self._records.setdefault(write.ref, []).append(write.record)
                self._put_record(batch, write)
            elif type(write) is PutMeta:
                owner = write.meta.owner
                if owner is not None and write.added_bytes is not None:
                    usage = self.usage(owner)
                    self._usages[owner] = OwnerUsage(usage.streams, usage.stored_bytes + write.added_bytes)
                elif owner is not None:
                    self._update_usage(owner, write.ref, write.meta)
                if write.added_bytes is None:
                    self._rewritten[write.ref] = None
                self._metas[write.ref] = write.meta
            elif type(write) is PutProducer:
                self._producers.setdefault(write.ref, {})[write.producer_id] = write.state
            else:
                self._stage(batch, write)

    def _stage(self, batch: WriteBatch, write: Write) -> None:
        match write:
            case DropRecords(ref, after, upto):
                self._drop_records(batch, ref, after, upto)
            case PutBlock(ref, after, upto):
                # Staged records stay in ``_records``, from which later commands and live readers get them.
                self._delete_records(batch, ref, after, upto)
                self._put_block(batch, write)
            case MoveToBucket(extent):
                self._delete_data(batch, extent.block.ref, extent.start, extent.end)  # Staged records stay, as above.
                self._put_extent(batch, extent)
            case PutExtent(extent):
                self._put_extent(batch, extent)
            case DropPrefix(ref, size):
                start, end = keys.stream_range(ref.slot, self._epoch, ref.id)
                _delete_range(self._kv, batch, start, end, size, has_staged_records=ref in self._records)
                self._records.pop(ref, None)
            case PutPath(path, ref):
                self._paths[path] = ref
                batch.put(_DATA, keys.path(ref.slot, self._epoch, path), keys.encode_stream_id(ref.id))
                batch.put(_DATA, keys.listing(path, self._epoch), keys.listing_value(ref.slot, ref.id))
            case PutUserMetadata(ref, value):
                self._user_metadata[ref] = value
                key = keys.user_metadata(ref.slot, self._epoch, ref.id)
                _put_or_delete(batch, key, codecs.encode_user_metadata(value) if value is not None else None)
            case DropProducers(ref):
                self._producers.pop(ref, None)
                # No reclaim request: dropping the stream deletes this range again.
                batch.delete_range(_DATA, *keys.producer_range(ref.slot, self._epoch, ref.id))
            case PutLease(ref, producer_id, message):
                self._final_messages[ref, producer_id] = message
                batch.put(_DATA, keys.final_message(ref.slot, self._epoch, ref.id, producer_id), message)
                batch.put(_DATA, keys.lease(ref.slot, self._epoch, ref.id, producer_id), b"")
            case DropLease(ref, producer_id):
                self._final_messages.pop((ref, producer_id), None)
                batch.delete(_DATA, keys.final_message(ref.slot, self._epoch, ref.id, producer_id))
                batch.delete(_DATA, keys.lease(ref.slot, self._epoch, ref.id, producer_id))
            case PutGroup(state):
                self._applied = replace(self._applied, group=state)
            case MoveExpiry(ref, path, wall, old_due, new_due):
                if old_due is not None:
                    batch.delete(_DATA, keys.expiry(wall, old_due, ref.slot, self._epoch, ref.id))
                if new_due is not None:
                    batch.put(_DATA, keys.expiry(wall, new_due, ref.slot, self._epoch, ref.id), path.encode())
            case DropStream(ref, meta):
                self._drop(batch, ref, meta)
            case PutRecord() | PutMeta() | PutProducer():
                raise AssertionError("stage() handles the writes of an append")
            case _:
                for key, encoded in _encode_keyed_write(write, self._epoch).items():
                    self._keyed_values[key] = encoded
                    _put_or_delete(batch, key, encoded)

    def sessions(self) -> dict[int, Session]:
        """Return the stored sessions, by ID."""
        start, end = keys.session_range()
        return {
            keys.session_run_id(key): codecs.decode_session(value) for key, value in self._kv.scan(_DATA, start, end)
        }

    def membership(self) -> Membership | None:
        """Return the membership at the last applied entry, or None if it has never changed."""
        value = self._kv.get(_DATA, keys.MEMBERSHIP)
        return codecs.decode_membership(value) if value is not None else None

    def stage_membership(self, batch: WriteBatch, membership: Membership) -> None:
        """Stage a new membership in ``batch``."""
        batch.put(_DATA, keys.MEMBERSHIP, codecs.encode_membership(membership))

    def finish(
        self,
        batch: WriteBatch,
        index: int,
        term: int,
        cluster_ms: int,
        sessions: Mapping[int, Session | None] = _NO_SESSIONS,
        feature_level: int = 0,
        evicted_session_index: int = 0,
    ) -> None:
        """Add the deferred writes and the applied state to ``batch``, so that all of them are stored atomically."""
        for run_id, session in sessions.items():
            _put_or_delete(batch, keys.session(run_id), codecs.encode_session(session) if session is not None else None)
        for ref, meta in self._metas.items():
            if meta is not None:
                batch.put(_DATA, keys.meta(ref.slot, self._epoch, ref.id), codecs.encode_meta(meta))
        self._stage_task_indexes(batch)
        if self._usages:
            self._stage_usage(batch)
        for ref, states in self._producers.items():
            for producer_id, state in states.items():
                key = keys.producer(ref.slot, self._epoch, ref.id, producer_id)
                batch.put(_DATA, key, codecs.encode_producer(state))
        self._applied = AppliedState(index, term, cluster_ms, self._applied.group, feature_level, evicted_session_index)
        batch.put(_DATA, keys.APPLIED_STATE, codecs.encode_applied(self._applied))

    def _stage_task_indexes(self, batch: WriteBatch) -> None:
        for ref, meta in self._metas.items():
            if meta is not None and ref not in self._rewritten and not may_join_index(self.committed, ref, meta):
                continue
            stored_meta = self._stored_meta(ref)
            old_indexes = indexes_of(stored_meta)
            new_indexes = indexes_of(meta)
            if stored_meta is not None and meta is not None and stored_meta.path != meta.path:
                # The entries hold the path, so replace all of them.
                self._move_between_indexes(batch, ref, old_indexes, [])
                old_indexes = []
            if old_indexes != new_indexes:
                self._move_between_indexes(batch, ref, old_indexes, new_indexes)
        for ref, user_metadata in self._user_metadata.items():
            stored_meta = self._stored_meta(ref)
            stored = self.committed.user_metadata(ref) if stored_meta and stored_meta.user_metadata_bytes else None
            self._move_between_indexes(batch, ref, indexes_of_metadata(stored), indexes_of_metadata(user_metadata))

    def _stored_meta(self, ref: StreamRef) -> StreamMeta | None:
        """Return a stream's metadata before this batch. The lookup of a new stream could wait for the disk."""
        staged = self._metas.get(ref)
        # A soft-deleted stream gets a new path when another stream takes its place (``forks.vacate_path``).
        is_new = staged is not None and not staged.deleted and self._paths.get(staged.path) == ref
        return None if is_new else self.committed.meta(ref)

    def _move_between_indexes(
        self, batch: WriteBatch, ref: StreamRef, old_indexes: list[TaskIndex], new_indexes: list[TaskIndex]
    ) -> None:
        for index in old_indexes:
            if index not in new_indexes:
                batch.delete(_DATA, keys.task(index, ref.slot, self._epoch, ref.id))
        for index in new_indexes:
            if index not in old_indexes:
                meta = self.meta(ref)
                assert meta is not None
                batch.put(_DATA, keys.task(index, ref.slot, self._epoch, ref.id), meta.path.encode())

    def _stage_usage(self, batch: WriteBatch) -> None:
        for owner, owner_usage in self._usages.items():
            key = keys.usage(self._epoch, owner)
            if owner_usage.streams:
                batch.put(_DATA, key, codecs.encode_usage(owner_usage))
            else:
                batch.delete(_DATA, key)

    def commit(self) -> None:
        """Publish the staged writes to readers. Call this after the batch has been written."""
        committed = self.committed
        if committed.epoch != self._epoch:
            committed.switch_epoch(self._epoch)
        committed.applied = self._applied
        if self._keyed_values:
            committed.fork_points.update(self._keyed_values)
            self._keyed_values.clear()
        if self._extents:
            self._extents.clear()
        if self._metas or self._paths or self._producers or self._records:
            committed.update_caches(self._paths, self._metas, self._producers, self._usages)
            self._paths.clear()
            self._metas.clear()
            self._user_metadata.clear()
            self._producers.clear()
            self._usages.clear()
            self._rewritten.clear()
            self._records = {}
            self._record_writes = []
            self._blocks.clear()
            if self._final_messages:
                if committed.on_lease_stored is not None:
                    for ref, _ in self._final_messages:
                        committed.on_lease_stored(ref)
                self._final_messages.clear()

    def switch_epoch(self, applied: AppliedState, epoch: int) -> None:
        """Switch to the snapshot installed under ``epoch``. Readers see it after the next ``commit``."""
        assert not any((self._paths, self._metas, self._producers, self._records)), "no writes may be staged"
        self._epoch = epoch
        self._applied = applied

    def _update_usage(self, owner: str, ref: StreamRef, meta: StreamMeta | None) -> None:
        """Update the owner's usage for a stream whose metadata is about to become ``meta``."""
        self._usages[owner] = self.usage(owner) + stream_usage(meta) - stream_usage(self.meta(ref))

    def _drop(self, batch: WriteBatch, ref: StreamRef, meta: StreamMeta) -> None:
        if meta.user_metadata_bytes:  # The key may be in this batch, where the scan of drop_stream would miss it.
            self._stage(batch, PutUserMetadata(ref, None))
        has_staged_records = ref in self._records or ref in self._blocks or ref in self._extents
        drop_stream(self._kv, batch, self._epoch, ref, meta, has_staged_records=has_staged_records)
        if meta.owner is not None:
            self._update_usage(meta.owner, ref, None)
        self._paths[meta.path] = None
        self._metas[ref] = None
        self._records.pop(ref, None)
        self._producers.pop(ref, None)

    def _put_block(self, batch: WriteBatch, write: PutBlock) -> None:
        self._blocks.setdefault(write.ref, []).append(write)
        batch.put(_DATA, keys.extent(write.ref.slot, self._epoch, write.ref.id, write.end), write.block)

    def _find_block(self, ref: StreamRef, position: int) -> Block:
        """Return the current block that holds the byte at ``position``, which must not have been deleted."""
        for staged in reversed(self._blocks.get(ref, ())):
            if staged.start <= position < staged.end:
                return decode_block(staged.block)
        return self.committed.block_at(ref, position)

    def _drop_packed(self, batch: WriteBatch, ref: StreamRef, after: int, upto: int) -> None:
        """Delete exactly the packed bytes from ``after`` to ``upto``, and rewrite the blocks that straddle either end.

        The key of a remainder is the end of a byte that was never deleted, so it is in no deleted range.
        """
        first = self._find_block(ref, after)
        last = self._find_block(ref, upto - 1)
        _delete_extents(self._kv, batch, self._epoch, ref, after, upto, has_staged_records=ref in self._blocks)
        for block, low, high in ((first, first.edges[0], after), (last, upto, last.edges[-1])):
            if low < high:
                self._put_block(batch, PutBlock(ref, low, high, encode_block(block.between(low, high))))

    def _put_extent(self, batch: WriteBatch, extent: ColdExtent) -> None:
        ref = extent.block.ref
        self._extents.setdefault(ref, []).append(extent)
        batch.put(_DATA, keys.cold_extent(ref.slot, self._epoch, ref.id, extent.end), codecs.encode_cold_extent(extent))

    def _drop_cold(self, batch: WriteBatch, ref: StreamRef, after: int, upto: int) -> None:
        """Like ``_drop_packed``, but only narrow the extents that straddle either end."""
        first = self.extent_at(ref, after)
        last = self.extent_at(ref, upto - 1)
        key_range = keys.cold_extent_range(ref.slot, self._epoch, ref.id, after=after, upto=upto)
        _delete_range(self._kv, batch, *key_range, 0, has_staged_records=ref in self._extents)
        for extent, low, high in ((first, first.start, after), (last, upto, last.end)):
            if low < high:
                self._put_extent(batch, replace(extent, start=low, end=high))

    def _put_record(self, batch: WriteBatch, write: PutRecord) -> None:
        ref = write.ref
        record = write.record
        self._record_writes.append(write)
        key = keys.record(ref.slot, self._epoch, ref.id, record.end)
        if len(record.body) <= RECORD_CHUNK_BYTES // 2:
            batch.put(_DATA, key, codecs.encode_record(write.at, write.wall_ms, record))
        else:
            _put_chunked_record(batch, key, write)

    def _find_record(self, ref: StreamRef, position: int) -> TimedRecord:
        """Return the current record that holds the byte at ``position``, which must not have been deleted."""
        for staged in reversed(self._record_writes if ref in self._records else ()):
            if staged.ref == ref and staged.record.start <= position < staged.record.end:
                return TimedRecord(staged.record, staged.at, staged.wall_ms)
        for stored in self.committed.timed_records(ref, position):
            return stored
        raise CorruptData(f"the record at position {position} of stream {ref.id} is missing")

    def _drop_unpacked(self, batch: WriteBatch, ref: StreamRef, after: int, upto: int) -> None:
        """Like ``_drop_packed``, but for data that is stored as records."""
        first = self._find_record(ref, after)
        last = self._find_record(ref, upto - 1)
        self._delete_records(batch, ref, after, upto)
        if upto < last.record.end and last.record.size > RECORD_CHUNK_BYTES // 2:
            # The remainder has the same key, but may have fewer chunks.
            key = keys.record(ref.slot, self._epoch, ref.id, last.record.end)
            for index in range(ceil(last.record.size / RECORD_CHUNK_BYTES)):
                batch.delete(_DATA, keys.chunk(key, index))
        for (record, *times), low, high in ((first, first.record.start, after), (last, upto, last.record.end)):
            if low < high:
                self._records.setdefault(ref, [])  # The batch now has a record of the stream, but no new append.
                self._put_record(batch, PutRecord(ref, record.between(low, high).load(), *times))

    def _delete_records(self, batch: WriteBatch, ref: StreamRef, after: int, upto: int) -> None:
        start, end = keys.record_range(ref.slot, self._epoch, ref.id, after=after, upto=upto)
        _delete_range(self._kv, batch, start, end, upto - after, has_staged_records=ref in self._records)

    def _delete_data(self, batch: WriteBatch, ref: StreamRef, after: int, upto: int) -> None:
        drop = {Tier.RECORDS: self._drop_unpacked, Tier.BLOCKS: self._drop_packed, Tier.BUCKET: self._drop_cold}
        for low, high, tier in split_by_tier(self.meta(ref), after, upto):
            drop[tier](batch, ref, low, high)

    def _drop_records(self, batch: WriteBatch, ref: StreamRef, after: int, upto: int) -> None:
        self._delete_data(batch, ref, after, upto)
        staged = self._records.get(ref)
        if staged is not None:
            self._records[ref] = [record.between(0, after) for record in staged if record.start < after]
            self._records[ref] += [record.between(upto, record.end) for record in staged if upto < record.end]


def _put_chunked_record(batch: WriteBatch, key: bytes, write: PutRecord) -> None:
    batch.put(_DATA, key, codecs.encode_chunked_record(write.at, write.wall_ms, write.record))
    for index, chunk in enumerate(codecs.encode_chunks(write.record.body)):
        batch.put(_DATA, keys.chunk(key, index), chunk)


def _put_or_delete(batch: WriteBatch, key: bytes, value: bytes | None) -> None:
    if value is None:
        batch.delete(_DATA, key)
    else:
        batch.put(_DATA, key, value)


def _encode_keyed_write(write: ForkWrite | BucketWrite, epoch: int) -> dict[bytes, bytes | None]:
    """Return the new value of each key that a write changes. None marks a deletion."""
    match write:
        case PutIntent(intent, request):
            ref = intent.pin.fork_ref
            return {
                keys.intent(ref.slot, epoch, request.path): codecs.encode_intent(intent),
                keys.intent_request(ref.slot, epoch, ref.id): codecs.encode_create(request),
            }
        case DropIntent(ref, path):
            return {keys.intent(ref.slot, epoch, path): None, keys.intent_request(ref.slot, epoch, ref.id): None}
        case PutPin(pin) | DropPin(pin):
            slot = pin.origin.parent.ref.slot
            fork_id = pin.fork_ref.id
            is_kept = isinstance(write, PutPin)
            return {
                keys.pin(slot, epoch, fork_id): codecs.encode_pin(pin) if is_kept else None,
                keys.audit(pin.pinned_ms, slot, epoch, fork_id): b"" if is_kept and not pin.is_audited else None,
            }
        case PutForkPoint(parent, fork_id) | DropForkPoint(parent, fork_id):
            key = keys.fork_point(parent.ref.slot, epoch, parent.ref.id, parent.pinned_upto, fork_id)
            return {key: b"" if isinstance(write, PutForkPoint) else None}
        case QueueUnpin(unpin):
            return {keys.queued_unpin(unpin.fork_ref.slot, epoch, unpin.fork_ref.id): codecs.encode_unpin(unpin)}
        case DequeueUnpin(ref):
            return {keys.queued_unpin(ref.slot, epoch, ref.id): None}
        case PutBucketState(state):
            return {keys.bucket_state(epoch): codecs.encode_bucket_state(state)}
        case PutObject(row, blocks):
            values: dict[bytes, bytes | None] = {keys.object_row(epoch, row.number): codecs.encode_object_row(row)}
            if blocks is not None:
                values[keys.object_blocks(epoch, row.number)] = (
                    codecs.encode_object_blocks([*blocks]) if blocks else None
                )
            return values
        case DropObject(number):
            return {keys.object_row(epoch, number): None}


def drop_stream(
    kv: KvView, batch: WriteBatch, epoch: int, ref: StreamRef, meta: StreamMeta, *, has_staged_records: bool = False
) -> None:
    """Delete all keys of a stream except its entries in the expiry, lease and task indexes.

    Set ``has_staged_records`` if ``batch`` holds records or blocks of the stream, which a scan of ``kv`` would miss.
    """
    batch.delete(_DATA, keys.path(ref.slot, epoch, meta.path))
    batch.delete(_DATA, keys.listing(meta.path, epoch))
    start, end = keys.stream_range(ref.slot, epoch, ref.id)
    position = max(meta.own_start, meta.freed)
    producer_bytes = meta.producer_bytes  # The producer states precede the records, so they are in the first range.
    # Skip the ranges that were deleted earlier, because the store may be compacting them (``kv.DeleteRange``).
    local_start = max(meta.dropped_upto, meta.cold_upto)
    dropped = [(-1, local_start)] if local_start else []
    dropped += [(max(gap.after, local_start), gap.upto) for gap in meta.gaps if gap.upto > local_start]
    for after, upto in sorted([*dropped, *((packed.after, packed.upto) for packed in meta.packed)]):
        gap_start, gap_end = keys.record_range(ref.slot, epoch, ref.id, after=after, upto=upto)
        if start < gap_start:
            size = producer_bytes + max(0, after - position)
            _delete_range(kv, batch, start, gap_start, size, has_staged_records=has_staged_records)
        start = max(start, gap_end)
        position = max(position, upto)
        producer_bytes = 0
    if meta.cold_upto:
        key_range = keys.cold_extent_range(ref.slot, epoch, ref.id, after=0, upto=meta.cold_upto)
        _delete_range(kv, batch, *key_range, 0, has_staged_records=has_staged_records)
    if meta.packed or meta.cold_upto:
        end = keys.records_end(ref.slot, epoch, ref.id)
        for (_, after), (upto, _) in pairwise([(0, 0), *dropped, (meta.tail, meta.tail)]):
            for low, high, tier in split_by_tier(meta, after, upto):
                if tier is Tier.BLOCKS:
                    _delete_extents(kv, batch, epoch, ref, low, high, has_staged_records=has_staged_records)
    _delete_range(kv, batch, start, end, producer_bytes + meta.tail - position, has_staged_records=has_staged_records)


def _delete_extents(
    kv: KvView, batch: WriteBatch, epoch: int, ref: StreamRef, after: int, upto: int, *, has_staged_records: bool
) -> None:
    """Delete the blocks whose end position is in ``(after, upto]``."""
    start, end = keys.extent_range(ref.slot, epoch, ref.id, after=after, upto=upto)
    size = upto - after
    for _, value in islice(kv.scan(_DATA, start, end), 1):  # Assume that all blocks compress like the first.
        low, high = block_range(value)
        size = size * len(value) // (high - low)
    _delete_range(kv, batch, start, end, size, has_staged_records=has_staged_records)


def _delete_range(
    kv: KvView, batch: WriteBatch, start: bytes, end: bytes, size: int, *, has_staged_records: bool
) -> None:
    """Delete a range of a stream's keys, whose values total about ``size`` bytes."""
    if has_staged_records or size > MAX_POINT_DELETE_BYTES or batch.scanned_bytes > MAX_SCAN_BYTES_PER_BATCH:
        batch.delete_range(_DATA, start, end, reclaim_bytes=size)
        return
    pairs = list(islice(kv.scan(_DATA, start, end), MAX_POINT_DELETE_KEYS + 1))
    batch.scanned_bytes += size + len(pairs) * _SCAN_BYTES_PER_KEY
    if len(pairs) > MAX_POINT_DELETE_KEYS:
        overhead_bytes = _estimate_record_count(kv, start, end, size) * SST_RECORD_OVERHEAD_BYTES
        batch.delete_range(_DATA, start, end, reclaim_bytes=size + overhead_bytes)
    else:
        # A range tombstone slows down later reads of nearby keys, so delete a small range key by key.
        for key, _ in pairs:
            batch.delete(_DATA, key)
        if size >= MIN_RECLAIM_HINT_BYTES:
            batch.add_reclaim_hint(_DATA, start, end, size)


def _estimate_record_count(kv: KvView, start: bytes, end: bytes, size: int) -> int:
    """Estimate the number of records in ``size`` bytes from a sample of the first ones. Return 0 if there are none."""
    # Seek to the first record, because many producer keys may precede it.
    sample = islice(kv.scan(_DATA, max(start, keys.records_start(start)), end), MAX_POINT_DELETE_KEYS)
    body_sizes = [len(value) - _RECORD_HEADER_BYTES for _, value in sample]
    return size * len(body_sizes) // max(1, sum(body_sizes))
