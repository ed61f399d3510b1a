"""Stream storage on a ``Kv``: isolation of staged and committed state, caching, and complete deletion."""

from collections.abc import Iterator
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.limits import RECORD_CHUNK_BYTES
from durable_streams_cluster.storage import keys, stream_reader, stream_store
from durable_streams_cluster.storage.kv import ColumnFamily, Delete, DeleteRange, Put, ReclaimHint, WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.storage.stream_store import (
    MAX_POINT_DELETE_BYTES,
    MAX_POINT_DELETE_KEYS,
    SST_RECORD_OVERHEAD_BYTES,
    StreamStore,
)
from durable_streams_cluster.streams.group_state import GroupState
from durable_streams_cluster.streams.metadata import ForkParent, RequestedConfig, StreamMeta, StreamRef
from durable_streams_cluster.streams.producers import ProducerState, state_size
from durable_streams_cluster.streams.records import Record
from durable_streams_cluster.streams.writes import (
    DropRecords,
    DropStream,
    MoveExpiry,
    PutGroup,
    PutMeta,
    PutPath,
    PutProducer,
    PutRecord,
    Write,
)
from durable_streams_proto import slots
from tests.support.records import merged_record

REF = StreamRef(slots.slot_of("s"), 1)


def meta(tail: int = 0, path: str = "s", producers: int = 0) -> StreamMeta:
    requested = RequestedConfig(None, None, None, None)
    return StreamMeta(path, "text/plain", requested, 0, 0, tail=tail, producer_bytes=producers * state_size("p"))


class CountingKv(MemoryKv):
    """A store that counts ``get`` calls and the bytes of all values it returns."""

    def __init__(self) -> None:
        super().__init__()
        self.gets = 0
        self.value_bytes = 0

    def get(self, family: ColumnFamily, key: bytes) -> bytes | None:
        value = super().get(family, key)
        self.gets += 1
        self.value_bytes += len(value or b"")
        return value

    def first_key(self, family: ColumnFamily, start: bytes, end: bytes) -> bytes | None:
        return next((key for key, _ in MemoryKv.scan(self, family, start, end)), None)

    def scan(
        self, family: ColumnFamily, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        for key, value in super().scan(family, start, end, reverse=reverse):
            self.value_bytes += len(value)
            yield key, value


class EmptyKv:
    """A ``Kv`` stub that has no keys."""

    def get(self, *_: Any) -> None:
        return None


class StoreHarness:
    """A ``StreamStore`` with the batch that it is currently staging."""

    def __init__(self, kv: MemoryKv | None = None) -> None:
        self.kv = kv or MemoryKv()
        self.store = StreamStore(self.kv)
        self.batch = WriteBatch()

    def stage(self, *writes: Write) -> None:
        self.store.stage(self.batch, writes)

    def commit(self, index: int = 1) -> WriteBatch:
        self.store.finish(self.batch, index, 1, 10 * index)
        self.kv.write(self.batch)
        self.store.commit()
        written = self.batch
        self.batch = WriteBatch()
        return written

    def data_keys(self) -> list[bytes]:
        return [key for key, _ in self.kv.scan(ColumnFamily.DATA, b"", b"\xff")]


def harness_with_stream(records: int = 3, kv: MemoryKv | None = None) -> StoreHarness:
    harness = StoreHarness(kv)
    harness.stage(PutPath("s", REF), PutMeta(REF, meta(records, producers=1)))
    harness.stage(*[PutRecord(REF, Record(end, b"x"), 5, 0) for end in range(1, records + 1)])
    harness.stage(PutProducer(REF, "p", ProducerState(0, 0, 1)))
    harness.commit()
    return harness


def test_staged_writes_are_hidden_from_readers() -> None:
    harness = harness_with_stream()
    store = harness.store
    committed = harness.store.committed
    harness.stage(
        PutMeta(REF, meta(4)), PutRecord(REF, Record(4, b"y"), 6, 0), PutProducer(REF, "p", ProducerState(1, 0, 4))
    )
    harness.stage(PutPath("t", StreamRef(2, 2)), PutGroup(GroupState(9, 9)))
    assert store.meta(REF) == meta(4)
    assert committed.meta(REF) == meta(3, producers=1)
    assert list(store.records_after(REF, 2)) == [Record(3, b"x"), Record(4, b"y")]
    assert list(committed.records_after(REF, 3)) == []
    assert store.record_ends_at(REF, 4)
    assert not committed.record_ends_at(REF, 4)
    assert store.find("t") == StreamRef(2, 2)
    assert committed.find("t") is None
    assert store.group_state() == GroupState(9, 9)
    assert committed.group_state() == GroupState()
    assert [state.epoch for view in (store, committed) if (state := view.producer(REF, "p"))] == [1, 0]
    harness.commit(2)
    assert committed.meta(REF) == meta(4)
    assert list(committed.records_after(REF, 3)) == [Record(4, b"y")]
    assert committed.find("t") == StreamRef(2, 2)
    assert committed.applied.group == GroupState(9, 9)


def test_cache_hides_written_batch_until_commit() -> None:
    harness = harness_with_stream()
    assert harness.store.committed.meta(REF) is not None
    harness.stage(PutMeta(REF, meta(4)))
    harness.store.finish(harness.batch, 2, 1, 20)
    harness.kv.write(harness.batch)
    assert harness.store.committed.meta(REF) == meta(3, producers=1)
    assert harness.store.committed.applied.index == 1
    harness.store.commit()
    assert harness.store.committed.meta(REF) == meta(4)


def test_metadata_is_written_once_per_batch() -> None:
    harness = harness_with_stream()
    for end in range(4, 104):
        harness.stage(PutMeta(REF, meta(end)), PutRecord(REF, Record(end, b"x"), 5, 0))
        harness.stage(PutProducer(REF, "p", ProducerState(0, end, end)))
    puts = [op.key for op in harness.commit(2).ops if isinstance(op, Put)]
    assert puts.count(keys.meta(REF.slot, 0, REF.id)) == 1
    assert puts.count(keys.producer(REF.slot, 0, REF.id, "p")) == 1
    assert len(puts) == 100 + 3


def test_applied_state_is_written_last_and_persists() -> None:
    harness = harness_with_stream()
    harness.stage(PutGroup(GroupState(5, 7)))
    batch = harness.commit(42)
    assert isinstance(batch.ops[-1], Put)
    assert batch.ops[-1].key == keys.APPLIED_STATE
    applied = StreamStore(harness.kv).applied
    assert (applied.index, applied.term, applied.cluster_ms, applied.group) == (42, 1, 420, GroupState(5, 7))


def test_reads_records_in_order_from_position() -> None:
    harness = harness_with_stream(5)
    reader = harness.store.committed
    assert [record.end for record in reader.records_after(REF, 0)] == [1, 2, 3, 4, 5]
    assert [record.end for record in reader.records_after(REF, 3)] == [4, 5]
    assert list(reader.records_after(REF, 5)) == []
    assert list(reader.records_after(StreamRef(REF.slot, 2), 0)) == []
    assert reader.record_ends_at(REF, 5)
    assert not reader.record_ends_at(REF, 6)


def test_record_end_check_does_not_read_value() -> None:
    kv = CountingKv()
    reader = harness_with_stream(5, kv).store.committed
    kv.gets = kv.value_bytes = 0
    assert all(reader.record_ends_at(REF, end) for end in range(1, 6))
    assert kv.gets == kv.value_bytes == 0
    assert not any(reader.record_ends_at(REF, end) for end in (0, 6, 7))


@pytest.mark.parametrize("committed", [True, False])
def test_multi_append_record_keeps_boundaries(committed: bool) -> None:
    harness = harness_with_stream(2)
    harness.stage(
        PutRecord(REF, merged_record(b"abc", b"d", b"ef", start=2), 7, 0), PutRecord(REF, Record(9, b"g"), 8, 0)
    )
    if committed:
        harness.commit(2)
    view = harness.store.committed if committed else harness.store
    assert [end for end in range(11) if view.record_ends_at(REF, end)] == [1, 2, 5, 6, 8, 9]
    bodies = [b"x", b"x", b"abc", b"d", b"ef", b"g"]
    for index, start in enumerate((0, 1, 2, 5, 6, 8)):
        assert [body for record in view.records_after(REF, start) for body in record.appends] == bodies[index:]


@pytest.mark.parametrize("committed", [True, False])
def test_whole_record_may_be_longer_than_its_end_position(committed: bool) -> None:
    harness = harness_with_stream(2)
    harness.stage(PutRecord(REF, Record(4, b"compacted content"), 7, 0))
    if committed:
        harness.commit(2)
    view = harness.store.committed if committed else harness.store
    assert list(view.records_after(REF, 2, whole=True)) == [Record(4, b"compacted content")]


def test_history_and_trim_of_multi_append_record() -> None:
    harness = harness_with_stream(2)
    harness.stage(
        PutRecord(REF, merged_record(b"abc", b"d", b"ef", start=2), 7, 0), PutRecord(REF, Record(9, b"g"), 8, 0)
    )
    harness.commit(2)
    reader = harness.store.committed
    assert [reader.last_end(REF, position) for position in range(11)] == [None, 1, 2, 2, 2, 5, 6, 6, 8, 9, 9]
    ends = [(1, 5), (2, 5), (5, 7), (5, 7), (5, 7), (6, 7), (8, 7), (8, 7), (9, 8), None]
    assert [reader.end_and_time(REF, position) for position in range(10)] == ends
    harness.stage(DropRecords(REF, 0, 6))
    harness.commit(3)
    assert list(reader.records_after(REF, 6)) == [Record(8, b"ef"), Record(9, b"g")]
    assert next(reader.records_after(REF, 0)).appends == [b"ef"]
    assert reader.end_and_time(REF, 6) == (8, 7)
    harness.stage(DropRecords(REF, 6, 8))
    harness.commit(4)
    assert list(reader.records_after(REF, 0)) == [Record(9, b"g")]


def harness_with_chunked_records() -> tuple[StoreHarness, list[Record]]:
    """Return a store with small and chunked records next to each other, and those records."""
    harness = StoreHarness()
    records = list[Record]()
    end = 0
    for size, boundaries in ((3 * RECORD_CHUNK_BYTES + 1, ()), (2 * RECORD_CHUNK_BYTES, (1, 300_000)), (2, ())) * 2:
        end += size
        records.append(Record(end, Random(end).randbytes(size), boundaries))
    harness.stage(*(PutRecord(REF, record, 5, 6) for record in records))
    harness.commit()
    return harness, records


def test_chunked_records_read_like_others() -> None:
    harness, records = harness_with_chunked_records()
    reader = harness.store.committed
    assert [record.load() for record in reader.records_after(REF, 0)] == records
    assert [record.load() for record in reader.records_before(REF, records[-1].end)] == records[::-1]
    for record in records:
        assert reader.record_time_after(REF, record.start) == (record.end, record.size, 6)
        assert all(reader.record_ends_at(REF, end) and reader.last_end(REF, end) == end for end in record.ends)
        assert reader.last_end(REF, record.end - 1) == [record.start or None, *record.ends][-2]
        for low, high in ((0, 1), (1, record.size), (record.size // 2 - 1, record.size // 2 + 1)):
            part = next(reader.records_after(REF, record.start + low)).between(0, record.start + high)
            assert part.load() == record.between(record.start + low, record.start + high)


def test_chunks_are_dropped_with_their_record() -> None:
    harness, records = harness_with_chunked_records()
    dropped = next(harness.store.committed.records_after(REF, 0))
    harness.stage(DropRecords(REF, 0, records[0].end))
    harness.commit(2)
    assert [record.load() for record in harness.store.committed.records_after(REF, 0)] == records[1:]
    assert {keys.record_end(key) for key in harness.data_keys() if key[:1] == b"S"} == {r.end for r in records[1:]}
    with pytest.raises(CorruptData, match="chunk"):
        dropped.load()


@pytest.mark.parametrize("size", [1, RECORD_CHUNK_BYTES + 1])
def test_paused_readers_load_remainders_of_cut_record(size: int) -> None:
    harness, (record, *_) = harness_with_chunked_records()
    found = next(harness.store.committed.records_after(REF, 0))
    harness.stage(DropRecords(REF, size, record.end - size))
    harness.commit(2)
    for low, high in ((0, size), (record.end - size, record.end)):
        assert found.between(low, high).load() == record.between(low, high)


def test_record_scan_ignores_later_writes() -> None:
    harness = harness_with_stream(2)
    scan = harness.store.committed.records_after(REF, 0)
    next(scan)
    harness.stage(PutRecord(REF, Record(3, b"x"), 5, 0))
    harness.commit(2)
    assert [record.end for record in scan] == [2]


@pytest.mark.parametrize(
    ("records", "by_range"),
    [(3, False), (MAX_POINT_DELETE_KEYS - 2, False), (MAX_POINT_DELETE_KEYS - 1, True), (500, True)],
)
def test_drop_deletes_all_keys(records: int, by_range: bool) -> None:
    harness = harness_with_stream(records)
    neighbours = [StreamRef(REF.slot, REF.id + 1), StreamRef(REF.slot + 1, REF.id)]
    for number, ref in enumerate(neighbours):
        harness.stage(PutPath(f"n{number}", ref), PutMeta(ref, meta(1)), PutRecord(ref, Record(1, b"n"), 5, 0))
    harness.stage(MoveExpiry(REF, "s", wall=False, old_due=None, new_due=7))
    harness.commit(2)
    harness.stage(MoveExpiry(REF, "s", wall=False, old_due=7, new_due=None), DropStream(REF, meta(records)))
    assert harness.store.find("s") is None
    assert harness.store.meta(REF) is None
    assert harness.store.committed.find("s") == REF
    batch = harness.commit(3)
    assert any(isinstance(op, DeleteRange) for op in batch.ops) is by_range
    assert by_range or sum(isinstance(op, Delete) for op in batch.ops) == records + 5
    assert harness.store.committed.find("s") is None
    assert harness.store.committed.producer(REF, "p") is None
    assert len(harness.data_keys()) == 1 + 2 * 4, "expected only the applied state and two neighbours"


def test_create_and_drop_in_one_batch_leaves_no_keys() -> None:
    harness = StoreHarness()
    harness.stage(PutPath("s", REF), PutMeta(REF, meta(1)), PutRecord(REF, Record(1, b"x"), 5, 0))
    harness.stage(PutProducer(REF, "p", ProducerState(0, 0, 1)), DropStream(REF, meta(1)))
    assert list(harness.store.records_after(REF, 0)) == []
    recreated = StreamRef(REF.slot, 2)
    harness.stage(PutPath("s", recreated), PutMeta(recreated, meta(0)))
    assert harness.store.find("s") == recreated
    assert list(harness.store.records_after(recreated, 0)) == []
    harness.commit()
    assert len(harness.data_keys()) == 4
    assert harness.store.committed.find("s") == StreamReader(harness.kv).find("s") == recreated


@pytest.mark.parametrize("start", [0, 10 * MAX_POINT_DELETE_BYTES])
@pytest.mark.parametrize("last", [MAX_POINT_DELETE_BYTES // 2, MAX_POINT_DELETE_BYTES // 2 + 1])
def test_drop_does_not_read_large_stream(start: int, last: int) -> None:
    """Only the stream's own data counts, not the data that a fork inherits."""
    kv = CountingKv()
    harness = StoreHarness(kv)
    ends = [start + MAX_POINT_DELETE_BYTES // 2, start + MAX_POINT_DELETE_BYTES // 2 + last]
    parent = ForkParent(StreamRef(REF.slot, 9), "parent", start, (1,)) if start else None
    fork = replace(meta(ends[-1]), parent=parent)
    harness.stage(PutPath("s", REF), PutMeta(REF, fork), PutProducer(REF, "p", ProducerState(0, 0, 1)))
    harness.stage(
        PutRecord(REF, Record(ends[0], bytes(MAX_POINT_DELETE_BYTES // 2)), 5, 0),
        PutRecord(REF, Record(ends[1], bytes(last)), 5, 0),
    )
    harness.commit()
    kv.value_bytes = 0
    harness.stage(DropStream(REF, fork))
    by_range = any(isinstance(op, DeleteRange) for op in harness.batch.ops)
    assert by_range is (last > MAX_POINT_DELETE_BYTES // 2)
    assert (kv.value_bytes == 0) is by_range
    assert any(isinstance(op, ReclaimHint) for op in harness.batch.ops) is not by_range, "must be reclaimed either way"
    harness.commit(2)
    assert harness.data_keys() == [keys.APPLIED_STATE]


def test_reclaim_estimate_includes_record_overhead() -> None:
    """Regression: overhead dominates in token-by-token responses, so such streams were never reclaimed."""
    for append_bytes in (1, 200):
        harness = StoreHarness()
        count = 5 * MAX_POINT_DELETE_KEYS
        harness.stage(PutPath("s", REF), PutMeta(REF, meta(count * append_bytes)))
        harness.stage(
            *(PutRecord(REF, Record((number + 1) * append_bytes, bytes(append_bytes)), 5, 0) for number in range(count))
        )
        harness.stage(*(PutProducer(REF, f"p{number}", ProducerState(0, 0, 1)) for number in range(count)))
        harness.commit()
        harness.stage(DropStream(REF, meta(count * append_bytes)))
        (dropped,) = (op for op in harness.batch.ops if isinstance(op, DeleteRange))
        assert dropped.reclaim_bytes == pytest.approx(count * (append_bytes + SST_RECORD_OVERHEAD_BYTES), rel=0.15)
        harness.commit(2)


@pytest.mark.parametrize("with_record", [False, True])
def test_drop_discards_deferred_writes(with_record: bool) -> None:
    """Records are the exception: they are already in the batch, and a later range deletion removes them."""
    harness = harness_with_stream()
    neighbour = StreamRef(REF.slot, REF.id + 1)
    for ref in (REF, neighbour):
        harness.stage(PutMeta(ref, meta(4, producers=2)))
        for producer_id in ("p", "q"):
            harness.stage(PutProducer(ref, producer_id, ProducerState(1, 0, 4)))
    if with_record:
        harness.stage(PutRecord(REF, Record(4, b"y"), 6, 0))
    harness.stage(DropStream(REF, meta(4, producers=2)))
    batch = harness.commit(2)
    start, end = keys.stream_range(REF.slot, 0, REF.id)
    puts = [op.key for op in batch.ops if isinstance(op, Put) and start <= op.key < end]
    assert puts == ([keys.record(REF.slot, 0, REF.id, 4)] if with_record else [])
    assert any(isinstance(op, DeleteRange) for op in batch.ops) is with_record
    neighbour_keys = [keys.producer(neighbour.slot, 0, neighbour.id, name) for name in "pq"]
    expected = [keys.APPLIED_STATE, keys.meta(neighbour.slot, 0, neighbour.id), *neighbour_keys]
    assert harness.data_keys() == expected
    for view in (harness.store, harness.store.committed):
        assert [view.producer(REF, name) for name in "pq"] == [None, None]
        assert [view.producer(neighbour, name) for name in "pq"] == [ProducerState(1, 0, 4)] * 2


def test_drop_cost_depends_only_on_own_producers() -> None:
    """The cost must not depend on the cached or staged producers of other streams."""
    compared = 0

    class CountingRef(StreamRef, frozen=True, array_like=True):
        def __eq__(self, other: object) -> bool:
            nonlocal compared
            compared += 1
            return super().__eq__(other)

        __hash__ = StreamRef.__hash__

    harness = StoreHarness()
    refs = [CountingRef(3, number) for number in range(1, 1001)]
    for index in (1, 2):
        for ref in refs:
            harness.stage(PutMeta(ref, meta(0, producers=1)), PutProducer(ref, "p", ProducerState(0, index, 0)))
        if index == 1:
            harness.commit()
    compared = 0
    for ref in refs[:10]:
        harness.stage(DropStream(ref, meta(0, producers=1)))
    harness.commit(2)
    assert compared < 1000
    assert [number for number in range(1000) if harness.store.committed.producer(refs[number], "p")] == [
        *range(10, 1000)
    ]


def test_producer_cache_is_bounded_across_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    entry_bytes = stream_reader._cached_size("a", ProducerState(0, 0, 0))
    monkeypatch.setattr(stream_reader, "MAX_PRODUCER_CACHE_BYTES", 4 * entry_bytes)
    harness = StoreHarness()
    pairs = [(StreamRef(3, number), name) for number in (1, 2) for name in "abc"]

    def put(index: int, *selected: tuple[StreamRef, str]) -> None:
        harness.stage(*[PutMeta(ref, meta(0, f"s{ref.id}", producers=3)) for ref, _ in selected])
        harness.stage(*[PutProducer(ref, name, ProducerState(0, index, 0)) for ref, name in selected])
        harness.commit(index)

    def cached() -> list[str]:
        """Return the cached producers. Use an empty store, so that a miss cannot fill the cache."""
        committed = harness.store.committed
        with monkeypatch.context() as patch:
            patch.setattr(committed, "_kv", EmptyKv())
            return [f"{ref.id}{name}" for ref, name in pairs if committed.producer(ref, name) is not None]

    put(1, *pairs)
    assert cached() == ["1c", "2a", "2b", "2c"]
    put(2, *pairs[2:], *pairs[2:])
    assert cached() == ["1c", "2a", "2b", "2c"]
    put(3, pairs[0])
    assert cached() == ["1a", "1c", "2b", "2c"]
    harness.stage(DropStream(StreamRef(3, 2), meta(0, "s2", producers=3)))
    harness.commit(4)
    assert cached() == ["1a", "1c"]
    assert [harness.store.committed.producer(*pair) is not None for pair in pairs] == [True] * 3 + [False] * 3
    assert cached() == ["1a", "1b", "1c"]
    pairs.extend((StreamRef(3, 3), name) for name in "abc")
    put(5, *pairs[6:])
    assert cached() == ["1b", "3a", "3b", "3c"]
    harness.stage(
        PutMeta(pairs[0][0], meta(0, "s1")),
        PutProducer(*pairs[0], ProducerState(0, 63, 10**15, b"1000000000000 " * 63)),
    )
    harness.commit(6)
    assert cached() == ["1a", "1b"], "a large state displaces several small ones"


def test_drop_does_not_read_many_producers() -> None:
    kv = CountingKv()
    harness = harness_with_stream(kv=kv)
    kv.value_bytes = 0
    harness.stage(DropStream(REF, meta(3, producers=1_000_000)))
    assert kv.value_bytes == 0
    (dropped,) = (op for op in harness.batch.ops if isinstance(op, DeleteRange))
    assert dropped.reclaim_bytes == 3 + 1_000_000 * state_size("p")
    harness.commit(2)
    assert harness.data_keys() == [keys.APPLIED_STATE]


def test_batch_limits_bytes_read_for_deletions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream_store, "MAX_SCAN_BYTES_PER_BATCH", 25_000)
    kv = CountingKv()
    harness = StoreHarness(kv)
    streams = {StreamRef(3, number): meta(10_000, f"s{number}") for number in range(1, 21)}
    for ref, stream in streams.items():
        harness.stage(PutMeta(ref, stream), PutRecord(ref, Record(10_000, bytes(10_000)), 5, 0))
    harness.commit()
    kv.value_bytes = 0
    harness.stage(*(DropStream(ref, stream) for ref, stream in streams.items()))
    assert kv.value_bytes < 40_000
    harness.commit(2)
    assert harness.data_keys() == [keys.APPLIED_STATE]


def test_due_expiries_are_ordered_and_limited() -> None:
    harness = StoreHarness()
    refs = [StreamRef(3, number) for number in range(1, 6)]
    for number, ref in enumerate(refs):
        harness.stage(MoveExpiry(ref, f"s{number}", wall=False, old_due=None, new_due=50 - number))
        harness.stage(MoveExpiry(ref, f"w{number}", wall=True, old_due=None, new_due=number))
    harness.commit()
    due = harness.store.committed.due_expiries
    assert [path for _, path, _ in due(wall=False, until_ms=48, limit=10)] == ["s4", "s3", "s2"]
    assert [path for _, path, _ in due(wall=False, until_ms=48, limit=2)] == ["s4", "s3"]
    assert due(wall=False, until_ms=45, limit=10) == []
    assert due(wall=True, until_ms=1, limit=10) == [(0, "w0", refs[0]), (1, "w1", refs[1])]


def test_reads_are_correct_with_small_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream_reader, "MAX_CACHE_ENTRIES", 2)
    monkeypatch.setattr(stream_reader, "MAX_PRODUCER_CACHE_BYTES", 2_000)
    harness = StoreHarness()
    refs = [StreamRef(slots.slot_of(f"s{number}"), number) for number in range(1, 8)]
    for number, ref in enumerate(refs, 1):
        harness.stage(PutPath(f"s{number}", ref), PutMeta(ref, meta(0, f"s{number}")))
        harness.stage(PutProducer(ref, "p", ProducerState(0, number, 0)))
        harness.commit(number)
    for _ in range(2):
        for number, ref in enumerate(refs, 1):
            assert harness.store.find(f"s{number}") == ref
            stream_meta = harness.store.meta(ref)
            state = harness.store.producer(ref, "p")
            assert stream_meta is not None
            assert state is not None
            assert (stream_meta.path, state.seq) == (f"s{number}", number)
