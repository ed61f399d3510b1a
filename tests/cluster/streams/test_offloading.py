"""The commands of the cold tier: their conditions, and a comparison with a store that keeps everything local."""

import random
from itertools import islice
from pathlib import Path

import pytest
from msgspec.structs import replace

from durable_streams_cluster.storage import codecs, stream_store
from durable_streams_cluster.storage.kv import Kv
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.snapshot import SnapshotExport
from durable_streams_cluster.storage.stream_reader import BlockMissing
from durable_streams_cluster.streams import blocks, offloading, packing, read
from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams.generations import SEED_EPOCH_MS
from durable_streams_cluster.streams.objects import BlockId, ColdExtent, ObjectRow, PrefixClaim
from tests.cluster.storage.crashes import ManualClock, reopen
from tests.cluster.streams.test_packing_model import PATHS, Entry, Replica, draw_command, observe, start_reads
from tests.support.generators import run_to_completion

STAMP = c.Stamp(10**6, SEED_EPOCH_MS)
CLAIM = PrefixClaim("p", "url", "c-1")


class ColdReplica(Replica):
    """A replica that has claimed a prefix, and whose reader has every block in memory."""

    def __init__(self, kv: Kv) -> None:
        super().__init__(kv)
        self.run(c.ClaimPrefix(PrefixClaim(), CLAIM))
        self.run(self.next_object())

    def run(self, *commands: c.Command) -> None:
        self.apply((command, STAMP) for command in commands)

    def next_object(self) -> c.AddObject:
        return c.AddObject(ObjectRow(self.view.bucket_state().last_object + 1, "p", "name", 100), ())

    def build_offload(self, block_id: BlockId, block: blocks.Block) -> c.Offload:
        key = b"%d" % len(self.view.cold_blocks)
        (_, cluster_ms, wall_ms) = block.timing
        self.view.cold_blocks[key] = blocks.encode_block(block)
        number = self.view.bucket_state().last_object
        times = (cluster_ms[-1], wall_ms[0], wall_ms[-1])
        return c.Offload(ColdExtent(block_id.start, block_id.end, block_id, number, 0, 1, key, *times, False))

    def build_next(self, path: str, before_ms: int = 2**62) -> c.Offload | None:
        """Return the command that offloads the next block of a stream, even if it is soft-deleted."""
        if (ref := self.view.find(path)) is None or (meta := self.view.meta(ref)) is None:
            return None
        start = offloading.offload_start(meta)
        block = run_to_completion(offloading.collect_block(self.view, ref, meta, start, before_ms, min_bytes=1))
        return None if block is None else self.build_offload(BlockId(ref, start, block.edges[-1]), block)

    def build_copy(self, extent: ColdExtent) -> c.Offload:
        block = blocks.decode_block(self.view.cold_blocks[extent.key]).between(extent.start, extent.end)
        return self.build_offload(BlockId(extent.block.ref, extent.start, extent.end), block)

    def extents(self, path: str) -> list[ColdExtent]:
        ref = self.view.find(path)
        return [] if ref is None else list(self.view.extents(ref, 0))


@pytest.fixture
def replica() -> ColdReplica:
    """Return a replica with a stream of ten appends of ten bytes each."""
    replica = ColdReplica(MemoryKv())
    replica.run(c.Create("s", "a/b", None, None, False, b"", None))
    replica.run(*(c.Append("s", "a/b", b"%010d" % number, False, None, None) for number in range(10)))
    return replica


def build_next(replica: ColdReplica) -> c.Offload:
    command = replica.build_next("s")
    assert command is not None
    return command


def fork_at(replica: ColdReplica, position: int) -> c.Create:
    found = replica.view.find_live("s")
    assert found is not None
    fork = c.Fork("s", found[1].offset_at(position), 0)
    resolved = c.ResolvedFork(found[0].id, position, position)
    return c.Create("fork", None, None, None, False, b"", fork, resolved_fork=resolved)


@pytest.mark.parametrize(("number", "prefix"), [(2, "p"), (4, "p"), (3, "other")])
def test_ignores_object_with_wrong_number_or_prefix(replica: ColdReplica, number: int, prefix: str) -> None:
    before = replica.view.bucket_state(), list(replica.view.object_rows(0))
    replica.run(c.AddObject(ObjectRow(number, prefix, "stale", 1), ()))
    assert (replica.view.bucket_state(), list(replica.view.object_rows(0))) == before


def test_ignores_stale_claim(replica: ColdReplica) -> None:
    replica.run(c.ClaimPrefix(CLAIM, replace(CLAIM, prefix="new")), c.ClaimPrefix(CLAIM, replace(CLAIM, url="moved")))
    assert replica.view.bucket_state().claim == replace(CLAIM, prefix="new")


@pytest.mark.parametrize("race", ["newer object", "new prefix", "purge", "gap", "repetition"])
def test_ignores_stale_offload(replica: ColdReplica, race: str) -> None:
    command = build_next(replica)
    races: dict[str, list[c.Command]] = {
        "newer object": [replica.next_object()],
        "new prefix": [c.ClaimPrefix(CLAIM, replace(CLAIM, prefix="new"))],
        "purge": [c.Trim("s", 1, 10), c.Purge(1)],
        "gap": [fork_at(replica, 50), c.Delete("s")],
        "repetition": [command],
    }
    replica.run(*races[race])
    before = replica.dump(), replica.view.bucket_state()
    replica.run(command)
    assert (replica.dump(), replica.view.bucket_state()) == before


def test_ignores_block_that_follows_local_data(replica: ColdReplica) -> None:
    extent = build_next(replica).extent
    replica.run(c.Offload(replace(extent, start=50, block=replace(extent.block, start=50))))
    assert not replica.extents("s")


def test_copy_of_block_keeps_range_of_each_remaining_part(replica: ColdReplica) -> None:
    replica.run(build_next(replica))
    replica.run(replica.next_object())
    copy = replica.build_copy(replica.extents("s")[0])
    replica.run(fork_at(replica, 30), c.Trim("s", 1, 60), copy)
    assert [(it.start, it.end, it.key) for it in replica.extents("s")] == [
        (0, 30, copy.extent.key),
        (60, 100, copy.extent.key),
    ]


def test_applies_trims_and_deletions_without_any_block(replica: ColdReplica) -> None:
    replica.run(build_next(replica))
    replica.view.cold_blocks.clear()
    replica.run(c.Trim("s", 1, 20))
    replica.run(fork_at(replica, 50), c.Delete("s"))
    assert [(extent.start, extent.end) for extent in replica.extents("s")] == [(20, 50)]
    found = replica.view.find_live("fork")
    assert found is not None
    with pytest.raises(BlockMissing):
        next(read.records(replica.view, *found, 20))
    replica.run(c.Delete("fork"))
    assert not replica.dump()


def test_snapshot_holds_rows_and_extents(replica: ColdReplica) -> None:
    command = build_next(replica)
    replica.run(command, replace(replica.next_object(), blocks=(command.extent.block,)))
    keys = [key for key, _ in SnapshotExport(replica.kv, 0).next_chunk(10**6, 1_000)]
    assert {key[:1] for key in keys} >= {b"B", b"D", b"K"}
    assert not {key[:1] for key, _ in SnapshotExport(replica.kv, 1).next_chunk(10**6, 1_000)} & {b"B", b"D", b"K", b"S"}


def without_tiers(observation: object) -> object:
    return observation and (replace(observation[0], cold_upto=0), *observation[1:])  # type: ignore[index]


def apply_during_reads(rng: random.Random, replica: Replica, entry: Entry) -> None:
    """Apply a command while a forward read and a backward read of every stream are suspended."""
    streams = [found for path in PATHS if (found := replica.view.find_live(path))]
    expected = [list(reader) for stream in streams for reader in start_reads(replica.view, *stream)]
    readers = [reader for stream in streams for reader in start_reads(replica.view, *stream)]
    beginnings = [list(islice(reader, rng.randrange(9))) for reader in readers]
    replica.apply([entry])
    assert [[*beginning, *reader] for beginning, reader in zip(beginnings, readers, strict=True)] == expected


def draw_background_command(rng: random.Random, replica: ColdReplica, path: str, now_ms: int) -> c.Command | None:
    match rng.choices(("offload", "pack", "copy", "object"), (4, 6, 2, 1))[0]:
        case "offload":
            return replica.build_next(path, now_ms - rng.randrange(30))
        case "pack" if found := replica.view.find_live(path):
            return run_to_completion(packing.build_pack(replica.view, *found, now_ms - rng.randrange(5), min_bytes=1))
        case "copy" if extents := replica.extents(path):
            return replica.build_copy(rng.choice(extents))
        case _:
            return replica.next_object()


def run(kv: Kv, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Compare three replicas. The follower has no blocks, and applies the log in batches of random length."""
    monkeypatch.setattr(blocks, "_MAX_MERGED_APPENDS", 4)
    monkeypatch.setattr(stream_store, "RECORD_CHUNK_BYTES", 100)
    monkeypatch.setattr(codecs, "RECORD_CHUNK_BYTES", 100)
    monkeypatch.setattr(stream_store, "MAX_POINT_DELETE_KEYS", 4)
    monkeypatch.setattr(stream_store, "MIN_RECLAIM_HINT_BYTES", 1)
    rng = random.Random(seed)
    plain = Replica(MemoryKv())
    cold = ColdReplica(kv)
    follower = ColdReplica(MemoryKv())
    log = list[Entry]()
    delayed = list[c.Command]()
    extent_keys = set[bytes]()
    for now_ms in range(1_000, 1_500):
        path = rng.choices(PATHS, (9, 4, 1, 1, 1))[0]
        stamp = c.Stamp(now_ms, 10**12 + now_ms + rng.randrange(5))
        command = draw_command(rng, cold.view, path)
        if isinstance(command, c.Trim) and not read.is_boundary(cold.view, *cold.view.find_live(path), command.before):  # type: ignore[misc]
            continue  # No node proposes this, and replicas cannot check it in the bucket.
        log.append((command, stamp))
        assert cold.apply(log[-1:]) == plain.apply(log[-1:])
        monkeypatch.setattr(blocks, "MAX_BLOCK_APPENDS", rng.choice((2, 5, 9)))  # Blocks of two tiers rarely align.
        if rng.random() < 0.5 and (background := draw_background_command(rng, cold, path, now_ms)):
            delayed.append(background)
        while delayed and rng.random() < 0.5:
            log.append((delayed.pop(rng.randrange(len(delayed))), stamp))
            apply_during_reads(rng, cold, log[-1])
        for observed in (path, rng.choice(PATHS)):
            assert without_tiers(observe(cold.view, observed, now_ms)) == observe(plain.view, observed, now_ms)
        extent_keys |= {extent.key for extent in cold.extents(path)}
        if rng.random() < 0.08:
            follower.apply(log)
            log.clear()
            assert follower.dump() == cold.dump()
    assert len(extent_keys) > 10
    cold.apply((c.Delete(path), stamp) for path in PATHS)
    assert not cold.dump()


@pytest.mark.slow
@pytest.mark.parametrize("rng_seed", range(2))
def test_offloading_changes_no_result_in_memory(rng_seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    run(MemoryKv(), rng_seed, monkeypatch)


@pytest.mark.slow
def test_offloading_changes_no_result_on_rocksdb(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    kv = reopen(tmp_path / "kv", ManualClock())
    try:
        run(kv, 100, monkeypatch)
    finally:
        kv.close()
