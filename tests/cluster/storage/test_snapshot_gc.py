"""Garbage collection incrementally deletes the keys of stale install epochs and keeps the live state."""

from random import Random

import pytest
from msgspec.structs import replace

from durable_streams_cluster.storage import keys, stream_store
from durable_streams_cluster.storage.codecs import encode_meta
from durable_streams_cluster.storage.kv import ColumnFamily, DeleteRange, WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.snapshot import SnapshotEpochGc
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams import state_machine
from durable_streams_cluster.streams.commands import Stamp
from durable_streams_cluster.streams.writes import DropRecords
from tests.cluster.replica.harness import append, create


def fill_streams(kv: MemoryKv, random: Random) -> None:
    """Write streams of various sizes under epoch 0."""
    store = StreamStore(kv)
    batch = WriteBatch()
    for number in range(20):
        path = f"s{number}"
        commands = [
            replace(create(path, ttl_s=60), user_metadata="{}" if number % 2 else None),
            *(append(path, b"x" * 10) for _ in range(random.randint(0, 9))),
        ]
        for command in commands:
            store.stage(batch, state_machine.apply(store, command, Stamp(1, 1)).writes)
    store.finish(batch, 1, 1, 1)
    kv.write(batch)


def dump_data(kv: MemoryKv) -> dict[bytes, bytes]:
    return dict(kv.scan(ColumnFamily.DATA, b"", b"\xff"))


def copy_to_epoch(kv: MemoryKv, epoch: int) -> None:
    """Copy the state of epoch 0 to ``epoch``."""
    batch = WriteBatch()
    for key, value in dump_data(kv).items():
        if keys.epoch_of(key) == 0:
            batch.put(ColumnFamily.DATA, keys.with_epoch(key, epoch), value)
    kv.write(batch)


def run_gc(kv: MemoryKv, keep: frozenset[int], max_keys: int) -> int:
    """Run a complete garbage collection pass and return the number of steps."""
    gc = SnapshotEpochGc(kv)
    steps = 0
    done = False
    while not done:
        batch = WriteBatch()
        done = gc.step(batch, keep, max_keys)
        kv.write(batch)
        steps += 1
    return steps


@pytest.mark.parametrize("max_point_deletes", [1, 64])
@pytest.mark.parametrize("max_keys", [1, 7, 1000])
@pytest.mark.parametrize("live_epoch", [0, 1, 2])
def test_deletes_all_keys_except_live_epoch(
    live_epoch: int, max_keys: int, max_point_deletes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream_store, "MAX_POINT_DELETE_KEYS", max_point_deletes)
    kv = MemoryKv()
    fill_streams(kv, Random(live_epoch))
    copy_to_epoch(kv, 1)
    copy_to_epoch(kv, 2)
    before = dump_data(kv)
    steps = run_gc(kv, frozenset({live_epoch}), max_keys)
    assert dump_data(kv) == {key: value for key, value in before.items() if keys.epoch_of(key) in (None, live_epoch)}
    assert steps > 1 or max_keys == 1000


def test_removes_partial_snapshot_across_restart() -> None:
    kv = MemoryKv()
    fill_streams(kv, Random(5))
    before = dump_data(kv)
    copy_to_epoch(kv, 1)
    half = WriteBatch()
    for index, key in enumerate(sorted(dump_data(kv))):
        if keys.epoch_of(key) == 1 and index % 2:
            half.delete(ColumnFamily.DATA, key)
    kv.write(half)
    first = WriteBatch()
    assert not SnapshotEpochGc(kv).step(first, frozenset({0}), 5)
    kv.write(first)
    run_gc(kv, frozenset({0}), 10)
    assert dump_data(kv) == before


def test_does_not_delete_reclaimable_range_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """The store may be compacting the range (``kv.DeleteRange``)."""
    monkeypatch.setattr(stream_store, "MAX_POINT_DELETE_KEYS", 1)
    kv = MemoryKv()
    store = StreamStore(kv)
    batch = WriteBatch()
    for command in [create("s"), *(append("s", b"x" * 10) for _ in range(9))]:
        store.stage(batch, state_machine.apply(store, command, Stamp(1, 1)).writes)
    store.finish(batch, 1, 1, 1)
    kv.write(batch)
    store.commit()
    ref = store.find("s")
    assert ref is not None
    meta = store.meta(ref)
    assert meta is not None
    trimmed = WriteBatch()
    trimmed.put(ColumnFamily.DATA, keys.meta(ref.slot, 0, ref.id), encode_meta(replace(meta, head=50, freed=50)))
    store.stage(trimmed, [DropRecords(ref, -1, 50)])
    kv.write(trimmed)
    (freed,) = [op for op in trimmed.ops if isinstance(op, DeleteRange)]
    gc_batch = WriteBatch()
    SnapshotEpochGc(kv).step(gc_batch, frozenset({1}), 1000)
    for op in gc_batch.ops:
        if isinstance(op, DeleteRange):
            assert op.end <= freed.start or op.start >= freed.end
    kv.write(gc_batch)
    assert [key for key in dump_data(kv) if keys.epoch_of(key) is not None] == []
