"""The Raft log on a ``Kv``: bounds, holes, hard state, compaction."""

import pytest

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import Entry, EntryKind, HardState, Ready, entry_crc
from durable_streams_cluster.storage import keys, raft_log
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.raft_log import RaftLogStore

VOTE = HardState(Term(2), NodeId("n1"))


def entry(index: int, term: int = 2) -> Entry:
    unsigned = Entry(Term(term), Index(index), EntryKind.COMMANDS, 1, 5, 6, b"data %d" % index)
    return Entry(Term(term), Index(index), EntryKind.COMMANDS, 1, 5, 6, unsigned.data, entry_crc(unsigned))


def write_log(kv: MemoryKv, *indexes: int, hard_state: HardState | None = VOTE) -> RaftLogStore:
    log = RaftLogStore(kv)
    batch = WriteBatch()
    log.stage(batch, Ready(1, hard_state, entries=tuple(entry(index) for index in indexes)))
    kv.write(batch)
    return log


def test_empty_log() -> None:
    log = RaftLogStore(MemoryKv())
    assert (log.first, log.last) == (1, 0)
    assert log.hard_state() == HardState()
    assert log.entry(Index(0)) is log.entry(Index(1)) is log.term(Index(1)) is None


def test_round_trip() -> None:
    kv = MemoryKv()
    for log in (write_log(kv, 1, 2, 3), RaftLogStore(kv)):
        assert (log.first, log.last) == (1, 3)
        assert log.hard_state() == VOTE
        assert [log.entry(Index(index)) for index in range(5)] == [None, entry(1), entry(2), entry(3), None]
        assert log.term(Index(3)) == 2


def test_stage_only_adds_to_batch() -> None:
    kv = MemoryKv()
    batch = WriteBatch()
    RaftLogStore(kv).stage(batch, Ready(1, None, entries=()))
    assert not batch
    RaftLogStore(kv).stage(batch, Ready(1, VOTE, entries=(entry(1),)))
    assert len(batch.ops) == 2
    assert RaftLogStore(kv).last == 0


def test_compaction_deletes_prefix() -> None:
    kv = MemoryKv()
    log = write_log(kv, *range(1, 11))
    for keep_from in (6, 6, 3):  # The start of the log never moves backwards.
        batch = WriteBatch()
        log.compact(batch, Index(keep_from))
        kv.write(batch)
    for instance in (log, RaftLogStore(kv)):
        assert (instance.first, instance.last) == (6, 10)
        assert instance.entry(Index(5)) is None
        assert instance.entry(Index(6)) == entry(6)


def test_empty_log_starts_at_first_entry_after_snapshot() -> None:
    """After a restart, an empty log does not know its start index. It must not claim to hold earlier entries."""
    kv = MemoryKv()
    log = write_log(kv, 8, 9)
    for instance in (log, RaftLogStore(kv)):
        assert (instance.first, instance.last) == (8, 9)
        assert instance.entry(Index(1)) is instance.entry(Index(7)) is None
        assert instance.entry(Index(8)) == entry(8)


def test_rejects_log_without_hard_state() -> None:
    kv = MemoryKv()
    write_log(kv, 1, hard_state=None)
    with pytest.raises(CorruptData, match="no hard state"):
        RaftLogStore(kv).hard_state()


def test_rejects_missing_entry() -> None:
    kv = MemoryKv()
    write_log(kv, 1, 2, 4)
    log = RaftLogStore(kv)
    with pytest.raises(CorruptData, match="entry 3 is missing"):
        log.entry(Index(3))


@pytest.mark.parametrize("key", [keys.entry(2), keys.HARD_STATE], ids=["entry", "hard state"])
def test_detects_checksum_mismatch(key: bytes) -> None:
    kv = MemoryKv()
    write_log(kv, 1, 2, 3)
    value = bytearray(kv.get(ColumnFamily.LOG, key) or b"")
    value[-1] ^= 1
    batch = WriteBatch()
    batch.put(ColumnFamily.LOG, key, bytes(value))
    kv.write(batch)
    log = RaftLogStore(kv)
    with pytest.raises(CorruptData, match="checksum"):
        _ = log.entry(Index(2)), log.hard_state()


def test_detects_entry_stored_at_wrong_index() -> None:
    kv = MemoryKv()
    log = write_log(kv, 1, 2, 3)
    batch = WriteBatch()
    batch.put(ColumnFamily.LOG, keys.entry(2), kv.get(ColumnFamily.LOG, keys.entry(3)) or b"")
    kv.write(batch)
    with pytest.raises(CorruptData, match="checksum"):
        log.entry(Index(2))


def test_estimates_log_size_from_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    kv = MemoryKv()
    log = write_log(kv, *range(1, 1001))
    exact = sum(len(value) for key, value in kv.scan(ColumnFamily.LOG, b"", b"\xff") if key != keys.HARD_STATE)
    segments = log.estimate_sizes()
    assert len(segments) <= 2 * raft_log.SIZE_SAMPLES
    assert segments[0][0] == 1
    assert sum(size for _, size in segments) == pytest.approx(exact, rel=0.05)
    reads = 0
    get = kv.get

    def get_with_outlier(family: ColumnFamily, key: bytes) -> bytes | None:
        nonlocal reads
        reads += 1
        return bytes(1_000_000) if reads == 100 else get(family, key)

    monkeypatch.setattr(kv, "get", get_with_outlier)
    assert sum(size for _, size in log.estimate_sizes()) == pytest.approx(1_000_000 + exact, rel=0.05), (
        "outlier counts once"
    )
    assert RaftLogStore(MemoryKv()).estimate_sizes() == []
