"""Randomized create, fork, trim, compact and delete commands never touch a reclaimable range again.

This invariant lets RocksDB compact such a range concurrently with writes without switching the WAL on its own.
"""

import os
import random
from pathlib import Path

import pytest

from durable_streams_cluster.storage import stream_store
from durable_streams_cluster.storage.kv import ColumnFamily, Delete, Put, ReclaimHint, WriteBatch
from durable_streams_cluster.storage.rocksdb import reclaim
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams import read, state_machine
from durable_streams_proto import slots
from tests.cluster.storage.crashes import flush_and_wait, list_wals

BATCH_COUNT = 400


class ReclaimedRangeChecker:
    """A checker that tracks reclaimable ranges and asserts that no later batch touches them."""

    def __init__(self) -> None:
        self.ranges: list[tuple[bytes, bytes]] = []

    def check(self, batch: WriteBatch) -> None:
        new_ranges: list[tuple[bytes, bytes]] = []
        for op in batch.ops:
            if op.family is not ColumnFamily.DATA or isinstance(op, ReclaimHint):
                continue
            first, end = (op.key, op.key + b"\0") if isinstance(op, Put | Delete) else (op.start, op.end)
            assert not [reclaimed for reclaimed in self.ranges if first < reclaimed[1] and reclaimed[0] < end], op
        for op in batch.ops:
            if not isinstance(op, Put | Delete) and op.family is ColumnFamily.DATA and op.reclaim_bytes:
                assert not [
                    reclaimed
                    for reclaimed in (*self.ranges, *new_ranges)
                    if op.start < reclaimed[1] and reclaimed[0] < op.end
                ], op
                new_ranges.append((op.start, op.end))
        self.ranges += new_ranges


class CommandGenerator:
    """A generator of random commands."""

    def __init__(self, seed: int, store: StreamStore) -> None:
        self.random = random.Random(seed)
        self.store = store
        self.paths: list[str] = []

    def command(self) -> c.Command:
        rng = self.random
        roll = rng.random()
        path = rng.choice(self.paths) if self.paths else ""
        if not path or roll < 0.2:
            self.paths.append(f"{'p' * rng.randint(1, 2)}{len(self.paths)}")
            fork = c.Fork(path, None, 0) if path and roll < 0.08 else None
            return c.Create(self.paths[-1], None if fork else "a/b", None, None, False, b"", fork)
        if roll < 0.6:
            producer = c.Producer(f"i{rng.randint(0, 3)}", 0, 0) if rng.random() < 0.2 else None
            return c.Append(path, "a/b", os.urandom(rng.choice((1, 1, 10, 400))), False, None, producer)
        ref = self.store.find(path)
        meta = self.store.meta(ref) if ref is not None else None
        if roll < 0.85 and ref is not None and meta is not None and not meta.deleted:
            kept = [
                c.CompactedRecord(record.end, record.body) for record in read.records(self.store, ref, meta, meta.head)
            ]
            if roll < 0.78 or len(kept) < 2:
                return c.Trim(path, ref.id, rng.choice([record_entry.end for record_entry in kept] or [0]))
            draft = meta.draft.id if meta.draft is not None and rng.random() < 0.7 else 0
            upto = rng.choice((0, -1, kept[-2].end, kept[-2].end))
            return c.Compact(path, ref.id, draft, tuple(kept[:-1:2]), upto, base_prefix_id=meta.compacted_prefix_id)
        return c.Delete(path)


@pytest.mark.parametrize("rng_seed", range(3))
@pytest.mark.slow
def test_reclaimable_ranges_are_never_touched_again(
    kv: RocksKv, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rng_seed: int
) -> None:
    monkeypatch.setattr(reclaim, "MIN_DEAD_RATIO", 0.0)
    monkeypatch.setattr(reclaim, "IDLE_INTERVAL_MS", 0)
    monkeypatch.setattr(stream_store, "MAX_POINT_DELETE_KEYS", 4)
    monkeypatch.setattr(stream_store, "MAX_POINT_DELETE_BYTES", 300)
    monkeypatch.setattr(stream_store, "MIN_RECLAIM_HINT_BYTES", 5)
    # Use only two slots, so that the streams' keys are adjacent.
    monkeypatch.setattr(slots, "slot_of", lambda path: len(path) % 2)
    store = StreamStore(kv)
    generator = CommandGenerator(rng_seed, store)
    checker = ReclaimedRangeChecker()
    reclaims = 0
    wal = list_wals(tmp_path / "kv")[-1]
    for seq in range(1, BATCH_COUNT + 1):
        batch = WriteBatch()
        for _ in range(generator.random.randint(1, 8)):
            store.stage(batch, tuple(state_machine.apply(store, generator.command(), c.Stamp(seq, seq)).writes))
        store.finish(batch, seq, 1, seq)
        checker.check(batch)
        kv.write(batch)
        store.commit()
        if generator.random.random() < 0.15:
            kv.sync()
            if generator.random.random() < 0.6:
                flush_and_wait(kv)
            else:
                kv.flush()
            wal = list_wals(tmp_path / "kv")[-1]
        if generator.random.random() < 0.3:
            reclaims += bool(kv._reclaim_queue.eligible_ranges())
            kv.reclaim()
            assert list_wals(tmp_path / "kv")[-1] == wal, f"RocksDB switched the WAL on its own at batch {seq}"
    assert reclaims > 10
    assert len(checker.ranges) > 20
    reader = StreamReader(kv)
    for path in generator.paths:
        ref = reader.find(path)
        if ref is not None and (meta := reader.meta(ref)) is not None and not meta.deleted:
            bodies = [record.body for record in read.records(reader, ref, meta, meta.head)]
            expected_bytes = meta.tail - meta.head
            assert sum(map(len, bodies)) == expected_bytes or read.compacted_upto(reader, ref, meta), (
                "retained data is missing"
            )
