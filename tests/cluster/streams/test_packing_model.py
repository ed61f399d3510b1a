"""A differential test: a store that packs at random behaves like one that never packs."""

import random
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path

import pytest
from msgspec.structs import replace

from durable_streams_cluster.storage import codecs, keys, stream_store
from durable_streams_cluster.storage.kv import ColumnFamily, Kv, WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams import blocks, forks, packing, read, retention, seek, state_machine
from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams.append import apply_appends
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.records import StoredRecord, limit_records
from durable_streams_cluster.streams.writes import PutBlock
from tests.cluster.storage.crashes import ManualClock, reopen
from tests.cluster.storage.rocksdb.test_reclaim_model import ReclaimedRangeChecker
from tests.support.generators import run_to_completion

PATHS = "abcde"
Entry = tuple[c.Command | list[c.Append], c.Stamp]


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "MAX_BLOCK_APPENDS", 9)
    monkeypatch.setattr(blocks, "_MAX_MERGED_APPENDS", 4)
    monkeypatch.setattr(stream_store, "RECORD_CHUNK_BYTES", 100)
    monkeypatch.setattr(codecs, "RECORD_CHUNK_BYTES", 100)
    monkeypatch.setattr(stream_store, "MAX_POINT_DELETE_KEYS", 4)
    monkeypatch.setattr(stream_store, "MIN_RECLAIM_HINT_BYTES", 1)


class Replica:
    """A state machine whose batches are checked against the rules for deleted ranges."""

    def __init__(self, kv: Kv) -> None:
        self.kv = kv
        self.store = StreamStore(kv)
        self.view = self.store.committed
        self.block_count = 0
        self._checker = ReclaimedRangeChecker()

    def apply(self, entries: Iterable[Entry]) -> list[object]:
        """Apply the entries in one batch, and return their outcomes."""
        batch = WriteBatch()
        outcomes = list[object]()
        for command, stamp in entries:
            if isinstance(command, list):
                run_outcomes, writes, _ = apply_appends(self.store, command, stamp)
                outcomes += run_outcomes
                self.store.stage(batch, writes)
            else:
                applied = state_machine.apply(self.store, command, stamp)
                outcomes.append(applied.outcome)
                self.store.stage(batch, applied.writes)
                self.block_count += any(isinstance(write, PutBlock) for write in applied.writes)
        self.store.finish(batch, 1, 1, 1)
        self._checker.check(batch)
        self.kv.write(batch)
        self.store.commit()
        return outcomes

    def dump(self) -> dict[bytes, bytes]:
        return dict(self.kv.scan(ColumnFamily.DATA, b"S", b"T"))


def split(records: Iterable[StoredRecord]) -> Iterator[tuple[int, bytes]]:
    for stored in records:
        record = stored.load()
        yield from zip(record.ends, record.appends, strict=True)


def observe(view: StreamReader, path: str, seed: float) -> object:
    """Return the results of every kind of read and search, at random positions."""
    if (found := view.find_live(path)) is None:
        return None
    (ref, meta) = found
    rng = random.Random(seed)
    meta.check()
    appends = list(split(read.records(view, ref, meta, meta.head)))
    start, end = sorted(rng.choices([meta.head, *(end for end, _ in appends)], k=2))
    position = rng.randint(meta.head, meta.tail)
    fork = c.Fork(path, meta.offset_at(start), rng.randrange(3))
    return (
        replace(meta, packed=(), packed_upto=0),
        view.usage("owner"),
        appends,
        start < end and list(split(limit_records(read.records(view, ref, meta, start, end), rng.randint(1, 80)))),
        read.is_boundary(view, ref, meta, position),
        retention.last_boundary(view, ref, meta, position),
        retention.oldest_append_ms(view, ref, meta),
        run_to_completion(retention.trim_position_by_age(view, ref, meta, meta.touched_at - rng.randrange(99))),
        run_to_completion(seek.find_by_time(view, ref, meta, meta.appended_wall_ms - rng.randrange(99))),
        run_to_completion(seek.find_by_count(view, ref, meta, end=end, count=rng.randrange(30), max_bytes=200)),
        run_to_completion(forks.resolve_fork_point(view, fork, forks.ScanCache())),
    )


def draw_command(rng: random.Random, view: StreamReader, path: str) -> c.Command | list[c.Append]:
    if (found := view.find_live(path)) is None:
        return c.Create(path, rng.choice(("a/b", "application/json")), None, None, False, b"", None, owner="owner")
    ref, meta = found
    appends = list(split(read.records(view, ref, meta, meta.head)))
    position = rng.choice([meta.head, *(end for end, _ in appends)])
    match rng.choices(("append", "fork", "trim", "compact", "delete"), (30, 8, 4, 2, 3))[0]:
        case "append":
            counts = rng.choices((1, 2, 50), (20, 10, 1), k=rng.choice((1, 1, 3)))
            return [
                c.Append(path, meta.content_type, b"%d," % rng.randrange(999) * n, False, None, None) for n in counts
            ]
        case "fork":
            fork = c.Fork(path, meta.offset_at(position), rng.randrange(2))
            resolved = run_to_completion(forks.resolve_fork_point(view, fork, forks.ScanCache()))
            target = next((free for free in PATHS if view.find_live(free) is None), path)
            create = c.Create(target, None, None, None, False, b"", fork, owner="owner")
            return replace(create, resolved_fork=resolved, reuses_deleted_path=True)
        case "trim":
            return c.Trim(path, ref.id, position + (rng.random() < 0.1))
        case "compact":
            kept = tuple(c.CompactedRecord(end, body) for end, body in appends[::2] if end <= position)
            return c.Compact(path, ref.id, 0, kept, position, base_prefix_id=meta.compacted_prefix_id)
        case _:
            return c.Delete(path)


def assert_blocks_hold_no_deleted_bytes(replica: Replica) -> None:
    for key, value in replica.dump().items():
        if keys.meta_ref(key) is not None:
            meta = codecs.decode_meta(value)
        elif key[15:16] == b"X":
            start, end = blocks.block_range(value)
            assert meta.stored_bytes_upto(end) - meta.stored_bytes_upto(start) == end - start


def start_reads(view: StreamReader, ref: StreamRef, meta: StreamMeta) -> list[Iterator[tuple[int, bytes]]]:
    backward = (append for append, _ in seek._appends_before(view, ref, meta, meta.tail))
    return [split(read.records(view, ref, meta, meta.head)), split(backward)]


def pack_during_reads(rng: random.Random, replica: Replica, pack: c.Pack, stamp: c.Stamp) -> None:
    """Apply a ``Pack`` while a forward read and a backward read of every stream are suspended."""
    streams = [found for path in PATHS if (found := replica.view.find_live(path))]
    expected = [list(reader) for stream in streams for reader in start_reads(replica.view, *stream)]
    readers = [reader for stream in streams for reader in start_reads(replica.view, *stream)]
    beginnings = [list(islice(reader, rng.randrange(9))) for reader in readers]
    replica.apply([(pack, stamp)])
    assert [[*beginning, *reader] for beginning, reader in zip(beginnings, readers, strict=True)] == expected


def run(kv: Kv, seed: int) -> None:
    """Compare three replicas. The follower applies the log of the packing replica in batches of random length."""
    rng = random.Random(seed)
    plain = Replica(MemoryKv())
    packed = Replica(kv)
    follower = Replica(MemoryKv())
    log = list[Entry]()
    packs = list[c.Pack]()
    for now_ms in range(1_000, 1_600):
        path = rng.choices(PATHS, (9, 4, 1, 1, 1))[0]
        stamp = c.Stamp(now_ms, 10**12 + now_ms + rng.randrange(5))
        log.append((draw_command(rng, packed.view, path), stamp))
        assert packed.apply(log[-1:]) == plain.apply(log[-1:])
        if rng.random() < 0.3 and (found := packed.view.find_live(path)):
            pack = run_to_completion(packing.build_pack(packed.view, *found, now_ms - rng.randrange(5), min_bytes=1))
            packs += [pack] if pack is not None else []
        while packs and rng.random() < 0.5:  # Packs arrive late and out of order.
            pack = packs.pop(rng.randrange(len(packs)))
            log.append((pack, stamp))
            pack_during_reads(rng, packed, pack, stamp)
        for observed in (path, rng.choice(PATHS)):
            assert observe(packed.view, observed, now_ms) == observe(plain.view, observed, now_ms)
        if rng.random() < 0.08:
            follower.apply(log)
            log.clear()
            assert follower.dump() == packed.dump()
            assert_blocks_hold_no_deleted_bytes(packed)
    assert packed.block_count > 10
    packed.apply((c.Delete(path), stamp) for path in PATHS)
    assert not packed.dump()


@pytest.mark.slow
@pytest.mark.parametrize("rng_seed", range(2))
def test_packing_changes_no_result_in_memory(rng_seed: int) -> None:
    run(MemoryKv(), rng_seed)


@pytest.mark.slow
def test_packing_changes_no_result_on_rocksdb(tmp_path: Path) -> None:
    kv = reopen(tmp_path / "kv", ManualClock())
    try:
        run(kv, 100)
    finally:
        kv.close()
