"""The limits of packing, its stored format, and its reaction to damaged blocks."""

import tracemalloc
from random import Random

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.storage import keys, stream_reader
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.snapshot import SnapshotExport
from durable_streams_cluster.streams import blocks, packing, read
from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.records import Record, TimedRecord
from tests.cluster.storage.test_snapshot_gc import run_gc
from tests.cluster.streams.test_packing_model import Replica, split
from tests.support.generators import run_to_completion

STAMP = c.Stamp(10**6, 10**6)
SMALL = bytes(4 * KIB)
LARGE = bytes(200 * KIB)


class Stream(Replica):
    """A replica with one stream, whose append number ``n`` has the cluster time ``n``."""

    def __init__(self, bodies: list[bytes]) -> None:
        super().__init__(MemoryKv())
        self.apply([(c.Create("s", "a/b", None, None, False, b"", None), STAMP)])
        self.apply((c.Append("s", "a/b", body, False, None, None), c.Stamp(n, n)) for n, body in enumerate(bodies))

    def lookup(self) -> tuple[StreamRef, StreamMeta]:
        found = self.view.find_live("s")
        assert found is not None
        return found

    def build(self, before_ms: int = STAMP.cluster_ms, *, only_full: bool = False) -> c.Pack | None:
        return run_to_completion(packing.build_pack(self.view, *self.lookup(), before_ms, only_full=only_full))

    def pack(self) -> list[tuple[int, bool]]:
        """Pack everything. Return the size that each command covers, and whether it has a block."""
        commands = []
        while packing.is_packable(self.lookup()[1]) and (command := self.build()):
            self.apply([(command, STAMP)])
            commands.append((command.end - command.start, bool(command.block)))
        return commands

    def bodies(self) -> list[bytes]:
        return [body for _, body in split(read.records(self.view, *self.lookup(), 0))]


def test_decodes_golden_block() -> None:
    stored = bytes.fromhex(
        "07341ad2650000000000000003000000000000000a"
        "28b52ffd005828000095930303011800009202011800009205031800009241ff480000c4076f6e6574776f78010000"
    )
    expected = [TimedRecord(Record(9, b"onetwo", (3,)), 5, 70), TimedRecord(Record(10, b"x"), 8, 72)]
    assert list(blocks.decode_block(stored).records_after(0)) == expected


@pytest.mark.parametrize(
    ("bodies", "expected"),
    [
        pytest.param([SMALL] * 65, [(256 * KIB, True), (4 * KIB, True)], id="byte limit"),
        pytest.param([b"ab"] * 4_100, [(8 * KIB, True)], id="append limit"),
        pytest.param([SMALL, LARGE, LARGE, SMALL], [(4 * KIB, True), (400 * KIB, False), (4 * KIB, True)], id="large"),
        pytest.param([b"a", LARGE], [(1, False), (200 * KIB, False)], id="short run"),
        pytest.param([bytes(64 * KIB)] * 2, [(128 * KIB, False)], id="bulk data"),
    ],
)
def test_divides_stream_into_blocks(bodies: list[bytes], expected: list[tuple[int, bool]]) -> None:
    stream = Stream(bodies)
    assert stream.pack() == expected
    assert stream.bodies() == bodies


def test_packs_only_old_records() -> None:
    stream = Stream([SMALL] * 65)
    command = stream.build(before_ms=2)
    assert command is not None
    assert command.end == 2 * len(SMALL)
    assert stream.build(before_ms=2, only_full=True) is None
    assert stream.build(only_full=True) is not None


def test_stops_at_range_limit_until_a_range_is_trimmed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packing, "MAX_PACKED_RANGES", 2)
    stream = Stream([SMALL, LARGE] * 4)
    stream.pack()
    assert stream.block_count == 2
    stream.apply([(c.Trim("s", stream.lookup()[0].id, len(SMALL)), STAMP)])
    stream.pack()
    assert (stream.block_count, len(stream.lookup()[1].packed)) == (3, 2)


def test_fork_keeps_its_part_of_a_block_after_source_is_deleted() -> None:
    stream = Stream([SMALL, SMALL])
    assert stream.pack() == [(2 * len(SMALL), True)]
    ref, meta = stream.lookup()
    fork = c.Fork("s", meta.offset_at(len(SMALL)), 0)
    resolved = c.ResolvedFork(ref.id, len(SMALL), len(SMALL))
    stream.apply([(c.Create("fork", None, None, None, False, b"", fork, resolved_fork=resolved), STAMP)])
    stream.apply([(c.Delete("s"), STAMP)])
    found = stream.view.find_live("fork")
    assert found is not None
    assert list(split(read.records(stream.view, *found, 0))) == [(len(SMALL), SMALL)]


def test_does_not_propose_block_that_differs_from_its_records(monkeypatch: pytest.MonkeyPatch) -> None:
    encode = blocks.encode_block

    def encode_with_other_times(block: blocks.Block) -> bytes:
        return encode(blocks.Block(block.body, block.edges, lambda: block.timing._replace(wall_ms=[0, 2])))

    monkeypatch.setattr(blocks, "encode_block", encode_with_other_times)
    with pytest.raises(AssertionError, match="differs from the record"):
        Stream([SMALL, SMALL]).build()


def test_ignores_command_that_raced_with_trim() -> None:
    stream = Stream([SMALL, SMALL])
    command = stream.build()
    assert command is not None
    stream.apply([(c.Trim("s", stream.lookup()[0].id, len(SMALL)), STAMP)])
    before = stream.dump()
    stream.apply([(command, STAMP)])
    assert stream.dump() == before


def test_ignores_command_beyond_tail() -> None:
    stream = Stream([SMALL, SMALL])
    command = stream.build()
    before = stream.dump()
    assert command is not None
    stream.apply([(replace(command, end=command.end + 1, block=b""), STAMP)])
    assert stream.dump() == before


def test_ignores_command_beyond_range_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = Stream([SMALL, SMALL])
    command = stream.build()
    before = stream.dump()
    assert command is not None
    monkeypatch.setattr(packing, "MAX_PACKED_RANGES", 0)
    stream.apply([(command, STAMP)])
    assert stream.dump() == before


def test_ignores_damaged_command() -> None:
    stream = Stream([SMALL, SMALL])
    command = stream.build()
    before = stream.dump()
    assert command is not None
    stream.apply([(replace(command, block=command.block[:-1]), STAMP), (replace(command, end=len(SMALL)), STAMP)])
    assert stream.dump() == before


@pytest.mark.parametrize("index", range(2))
@pytest.mark.parametrize("damage", ["missing", "checksum", "stored under"])
def test_read_detects_damaged_extent(damage: str, index: int) -> None:
    stream = Stream([SMALL] * 65)
    batch = WriteBatch()
    stream.pack()
    extents = [pair for pair in stream.dump().items() if pair[0][15:16] == b"X"]
    key, value = extents[index]
    if damage == "missing":
        batch.delete(ColumnFamily.DATA, key)
    else:
        batch.put(ColumnFamily.DATA, key, value[:-1] if damage == "checksum" else extents[1 - index][1])
    stream.kv.write(batch)
    with pytest.raises(CorruptData, match=damage):
        stream.bodies()


def test_decoded_blocks_stay_within_memory_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream_reader, "MAX_BLOCK_CACHE_BYTES", MIB)
    stream = Stream([SMALL] * 640)
    stream.pack()
    tracemalloc.start()
    try:
        stream.bodies()
        assert tracemalloc.get_traced_memory()[0] < MIB
    finally:
        tracemalloc.stop()


def test_snapshot_copies_blocks_and_collects_the_replaced_ones() -> None:
    bodies = [Random(0).randbytes(4 * KIB), LARGE, SMALL, b"unpacked"]
    stream = Stream(bodies)
    batch = WriteBatch()
    stream.pack()
    for key, value in SnapshotExport(stream.kv, 0).next_chunk(MIB, 100):
        batch.put(ColumnFamily.DATA, keys.with_epoch(key, 1), value)
    stream.kv.write(batch)
    stream.view.switch_epoch(1)
    assert isinstance(stream.kv, MemoryKv)
    run_gc(stream.kv, frozenset({1}), 100)
    assert stream.bodies() == bodies
    assert set(map(keys.epoch_of, stream.dump())) == {1}


@pytest.mark.parametrize("is_backward", [False, True])
def test_paused_read_continues_after_large_record_is_cut_and_packed(is_backward: bool) -> None:
    stream = Stream([])
    for bodies in ([LARGE, b"kept"], [SMALL]):
        stream.apply([([c.Append("s", "a/b", body, False, None, None) for body in bodies], c.Stamp(1, 1))])
    ref, meta = stream.lookup()
    records = stream.view.records_before(ref, meta.tail) if is_backward else stream.view.records_after(ref, len(LARGE))
    first = next(records)
    stream.apply([(c.Trim("s", ref.id, len(LARGE)), STAMP)])
    assert stream.pack() == [(4 + len(SMALL), True)]
    assert [body for _, body in split([first, *records])] == ([SMALL, b"kept"] if is_backward else [b"kept", SMALL])
