"""A snapshot export is a point-in-time view of one install epoch, read in bounded chunks."""

from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.snapshot import Pair, SnapshotExport, pairs_crc


def make_kv(*pairs: Pair) -> MemoryKv:
    kv = MemoryKv()
    batch = WriteBatch()
    for key, value in pairs:
        batch.put(ColumnFamily.DATA, key, value)
    kv.write(batch)
    return kv


def meta(number: int, epoch: int, size: int = 1) -> Pair:
    return keys.meta(7, epoch, number), bytes(size)


def read_chunks(export: SnapshotExport, max_bytes: int = 1000, max_pairs: int = 10) -> list[tuple[Pair, ...]]:
    chunks = []
    while not export.is_done:
        chunks.append(export.next_chunk(max_bytes, max_pairs))
    return chunks


def test_exports_only_group_keys_and_current_epoch() -> None:
    group_pairs = (keys.APPLIED_STATE, b"own"), (keys.session(5), b"session")
    listed = [(keys.listing(f"s{epoch}", epoch), keys.listing_value(7, 1)) for epoch in range(3)]
    expiries = [(keys.expiry(False, 9, 7, epoch, 1), b"s") for epoch in range(3)]
    kv = make_kv(
        *group_pairs, (keys.INSTALL_EPOCHS, b"installs"), *listed, *expiries, *(meta(1, epoch) for epoch in range(3))
    )
    exported = {pair for chunk in read_chunks(SnapshotExport(kv, 1)) for pair in chunk}
    assert exported == {*group_pairs, listed[1], expiries[1], meta(1, 1)}


def test_chunk_scan_is_bounded_over_stale_keys() -> None:
    kv = make_kv(*(meta(number, 0) for number in range(1, 95)), *(meta(number, 1) for number in range(1, 15)))
    chunks = read_chunks(SnapshotExport(kv, 1))
    assert [len(chunk) for chunk in chunks] == [0] * 9 + [6, 8]


def test_oversized_value_gets_its_own_chunk() -> None:
    kv = make_kv(meta(1, 0), meta(2, 0, 5000), meta(3, 0))
    assert [len(chunk) for chunk in read_chunks(SnapshotExport(kv, 0))] == [1, 1, 1]


def test_excludes_later_writes() -> None:
    kv = make_kv(meta(1, 0), meta(3, 0))
    export = SnapshotExport(kv, 0)
    later = WriteBatch()
    later.delete(ColumnFamily.DATA, meta(3, 0)[0])
    later.put(ColumnFamily.DATA, *meta(2, 0))
    kv.write(later)
    assert read_chunks(export) == [(meta(1, 0), meta(3, 0))]


def test_checksum_covers_key_boundaries_and_order() -> None:
    assert pairs_crc(((b"ab", b"c"),)) != pairs_crc(((b"a", b"bc"),))
    assert pairs_crc(((b"a", b"b"), (b"c", b"d"))) != pairs_crc(((b"c", b"d"), (b"a", b"b")))
