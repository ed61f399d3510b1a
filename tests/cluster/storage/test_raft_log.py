"""The Raft log on a ``Kv``: bounds, holes, hard state, compaction."""

import pytest

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import Entry, EntryKind, HardState, Ready, entry_crc
from durable_streams_cluster.storage import keys, raft_log
from durable_streams_cluster.storage.kv import Family, WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.raft_log import RaftLogStore

VOTE = HardState(Term(2), NodeId("n1"))


def entry(index: int, term: int = 2) -> Entry:
    bare = Entry(Term(term), Index(index), EntryKind.COMMANDS, 1, 5, 6, b"data %d" % index)
    return Entry(Term(term), Index(index), EntryKind.COMMANDS, 1, 5, 6, bare.data, entry_crc(bare))


def stored(kv: MemoryKv, *indexes: int, hard_state: HardState | None = VOTE) -> RaftLogStore:
    log, batch = RaftLogStore(kv), WriteBatch()
    log.stage(batch, Ready(1, hard_state, entries=tuple(entry(index) for index in indexes)))
    kv.write(batch)
    return log


def test_an_empty_log() -> None:
    log = RaftLogStore(MemoryKv())
    assert (log.first, log.last) == (1, 0)
    assert log.hard_state() == HardState()
    assert log.entry(Index(0)) is log.entry(Index(1)) is log.term(Index(1)) is None


def test_what_was_staged_and_written_is_read_back() -> None:
    kv = MemoryKv()
    for log in (stored(kv, 1, 2, 3), RaftLogStore(kv)):
        assert (log.first, log.last) == (1, 3)
        assert log.hard_state() == VOTE
        assert [log.entry(Index(index)) for index in range(5)] == [None, entry(1), entry(2), entry(3), None]
        assert log.term(Index(3)) == 2


def test_staging_writes_nothing_by_itself_and_only_what_is_there() -> None:
    kv, batch = MemoryKv(), WriteBatch()
    RaftLogStore(kv).stage(batch, Ready(1, None, entries=()))
    assert not batch
    RaftLogStore(kv).stage(batch, Ready(1, VOTE, entries=(entry(1),)))
    assert len(batch.ops) == 2
    assert RaftLogStore(kv).last == 0


def test_compaction_drops_the_beginning_and_keeps_the_end() -> None:
    kv = MemoryKv()
    log = stored(kv, *range(1, 11))
    for keep_from in (6, 6, 3):  # The start of the log never moves backwards.
        batch = WriteBatch()
        log.compact(batch, Index(keep_from))
        kv.write(batch)
    for each in (log, RaftLogStore(kv)):
        assert (each.first, each.last) == (6, 10)
        assert each.entry(Index(5)) is None
        assert each.entry(Index(6)) == entry(6)


def test_a_log_that_is_empty_behind_a_snapshot_begins_with_the_next_entry() -> None:
    """After a restart, an empty log does not know its start index. It must not claim to hold earlier entries."""
    kv = MemoryKv()
    log = stored(kv, 8, 9)
    for each in (log, RaftLogStore(kv)):
        assert (each.first, each.last) == (8, 9)
        assert each.entry(Index(1)) is each.entry(Index(7)) is None
        assert each.entry(Index(8)) == entry(8)


def test_a_log_without_its_vote_is_refused() -> None:
    kv = MemoryKv()
    stored(kv, 1, hard_state=None)
    with pytest.raises(CorruptData, match="no hard state"):
        RaftLogStore(kv).hard_state()


def test_a_hole_is_refused() -> None:
    kv = MemoryKv()
    stored(kv, 1, 2, 4)
    log = RaftLogStore(kv)
    with pytest.raises(CorruptData, match="entry 3 is missing"):
        log.entry(Index(3))


@pytest.mark.parametrize("key", [keys.entry(2), keys.HARD_STATE], ids=["entry", "hard state"])
def test_damage_is_told(key: bytes) -> None:
    kv = MemoryKv()
    stored(kv, 1, 2, 3)
    value = bytearray(kv.get(Family.LOG, key) or b"")
    value[-1] ^= 1
    batch = WriteBatch()
    batch.put(Family.LOG, key, bytes(value))
    kv.write(batch)
    log = RaftLogStore(kv)
    with pytest.raises(CorruptData, match="checksum"):
        _ = log.entry(Index(2)), log.hard_state()


def test_an_entry_at_another_place_than_its_own_is_told() -> None:
    kv = MemoryKv()
    log = stored(kv, 1, 2, 3)
    batch = WriteBatch()
    batch.put(Family.LOG, keys.entry(2), kv.get(Family.LOG, keys.entry(3)) or b"")
    kv.write(batch)
    with pytest.raises(CorruptData, match="checksum"):
        log.entry(Index(2))


def test_the_size_of_a_long_log_is_judged_by_few_of_its_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    kv = MemoryKv()
    log = stored(kv, *range(1, 1001))
    exact = sum(len(value) for key, value in kv.scan(Family.LOG, b"", b"\xff") if key != keys.HARD_STATE)
    pieces = log.sizes()
    assert len(pieces) <= 2 * raft_log.PIECES
    assert pieces[0][0] == 1
    assert sum(size for _, size in pieces) == pytest.approx(exact, rel=0.05)
    reads = 0
    get = kv.get

    def one_large(family: Family, key: bytes) -> bytes | None:
        nonlocal reads
        reads += 1
        return bytes(1_000_000) if reads == 100 else get(family, key)

    monkeypatch.setattr(kv, "get", one_large)
    assert sum(size for _, size in log.sizes()) == pytest.approx(1_000_000 + exact, rel=0.05), "outlier counts once"
    assert RaftLogStore(MemoryKv()).sizes() == []
