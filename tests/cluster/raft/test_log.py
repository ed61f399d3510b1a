"""Tests for ``RaftLog``: durability tracking, caching, snapshots and conflict resolution."""

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.raft import ZERO_ENTRY_ID, Entry, EntryId, EntryKind
from durable_streams_cluster.raft import log as raft_log
from durable_streams_cluster.raft.log import RaftLog


def entry(index: int, term: int = 1, size: int = 1) -> Entry:
    return Entry(Term(term), Index(index), EntryKind.COMMANDS, 1, 0, 0, b"x" * size)


def entry_id(term: int, index: int) -> EntryId:
    return EntryId(Term(term), Index(index))


class Disk:
    """An in-memory ``LogReader``."""

    def __init__(self, *entries: Entry) -> None:
        self.entries = {item.index: item for item in entries}
        self.first = min(self.entries, default=Index(1))
        self.last = max(self.entries, default=Index(0))

    def entry(self, index: Index) -> Entry | None:
        return self.entries.get(index)

    def term(self, index: Index) -> Term | None:
        stored = self.entries.get(index)
        return stored.term if stored is not None else None

    def write(self, entries: tuple[Entry, ...]) -> None:
        if entries:
            self.entries = {index: old for index, old in self.entries.items() if index < entries[0].index}
            self.entries |= {item.index: item for item in entries}
            self.first = min(self.entries)
            self.last = max(self.entries)


def indexes(entries: tuple[Entry, ...] | list[Entry] | None) -> list[int] | None:
    return None if entries is None else [item.index for item in entries]


def log_with_terms(*terms: int) -> RaftLog:
    """Return an in-memory log whose entries have these terms."""
    log = RaftLog(Disk(), ZERO_ENTRY_ID)
    log.merge([entry(index, term) for index, term in enumerate(terms, 1)])
    return log


# ------------------------------------------------------------------------------------------------------------- one node


def test_new_log_is_empty() -> None:
    log = RaftLog(Disk(), ZERO_ENTRY_ID)
    assert (log.last_id, log.durable, log.committed, log.applied) == (ZERO_ENTRY_ID, 0, 0, 0)
    assert log.take_unstable(1) == log.take_committed() == ()
    log.check()


def test_each_entry_is_returned_once() -> None:
    log = RaftLog(Disk(), ZERO_ENTRY_ID)
    for number in (1, 2):
        log.append(entry(number))
    assert indexes(log.take_unstable(1)) == [1, 2]
    assert log.take_unstable(2) == ()
    log.append(entry(3))
    assert indexes(log.take_unstable(2)) == [3]
    log.commit_to(Index(2))
    assert indexes(log.take_committed()) == [1, 2]
    assert log.take_committed() == ()
    log.commit_to(Index(3))
    assert indexes(log.take_committed()) == [3]
    log.check()


def test_committed_batches_are_size_limited_but_never_empty() -> None:
    log = RaftLog(Disk(), ZERO_ENTRY_ID)
    log.merge([entry(index, size=size) for index, size in enumerate((4, 9, 4, 4, 4), 1)])
    log.commit_to(Index(5))
    batch = []
    while log.has_entries_to_apply:
        batch.append(indexes(log.take_committed(8)))
    assert batch == [[1], [2], [3, 4], [5]]


def test_restart_applies_stored_entries_without_rewriting_them() -> None:
    log = RaftLog(Disk(*map(entry, range(3, 8))), entry_id(1, 4))
    assert (log.last, log.durable, log.committed, log.applied) == (7, 7, 4, 4)
    assert log.take_unstable(1) == log.take_committed() == ()
    log.append(entry(8, 2))
    assert indexes(log.take_unstable(1)) == [8]
    log.commit_to(Index(8))
    assert indexes(log.take_committed()) == [5, 6, 7, 8]
    log.check()


def test_fully_compacted_log_continues_after_applied_index() -> None:
    """This is the state of a node that restarts after a snapshot and then leads a follower with an empty log."""
    log = RaftLog(Disk(), entry_id(2, 9))
    assert (log.last_id, log.first) == (entry_id(2, 9), 10)
    assert log.entries(Index(1), 100) is None
    log.append(entry(10, 3))
    assert indexes(log.take_unstable(1)) == [10]
    assert log.entries(Index(9), 100) is None
    assert indexes(log.entries(Index(10), 100)) == [10]


def test_applying_evicts_entries_beyond_cache_size() -> None:
    log = RaftLog(Disk(), ZERO_ENTRY_ID, cache_bytes=2 * 129)
    log.merge([entry(number, (number + 1) // 2) for number in range(1, 6)])
    log.take_unstable(1)
    log.commit_to(Index(4))
    assert [log.term_at(Index(number)) for number in range(7)] == [0, 1, 1, 2, 2, 3, None]
    log.mark_applied(Index(4))
    assert [log.term_at(Index(number)) for number in range(7)] == [0, None, None, 2, 2, 3, None]
    assert log.entries(Index(2), 100) is None
    assert indexes(log.entries(Index(3), 100)) == [3, 4, 5]
    log.check()


def test_entries_are_size_limited_and_large_entry_is_returned_alone() -> None:
    log = RaftLog(Disk(), ZERO_ENTRY_ID)
    log.merge([entry(index, size=size) for index, size in enumerate((3, 3, 3, 50, 3), 1)])
    assert [indexes(log.entries(Index(start), 6)) for start in range(1, 7)] == [[1, 2], [2, 3], [3], [4], [5], []]


def test_reads_uncached_entries_from_disk() -> None:
    log = RaftLog(Disk(*map(entry, range(3, 8))), entry_id(1, 6))
    assert log.first == 3
    assert [indexes(log.entries(Index(start), 2)) for start in (2, 3, 6, 7)] == [None, [3, 4], [6, 7], [7]]
    assert indexes(log.entries(Index(3), 100)) == [3, 4, 5, 6, 7]
    assert [log.is_in_memory(Index(index)) for index in (6, 7, 8)] == [False, True, True]


def test_limits_entries_per_disk_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(raft_log, "MAX_DISK_READ_ENTRIES", 3)
    log = RaftLog(Disk(*map(entry, range(1, 9))), entry_id(1, 6))
    assert [indexes(log.entries(Index(start), 100)) for start in (1, 4, 5, 7)] == [
        [1, 2, 3],
        [4, 5, 6, 7, 8],
        [5, 6, 7, 8],
        [7, 8],
    ]


@pytest.mark.parametrize("invalid", [entry(1), entry(3), entry(2, 0)], ids=["duplicate", "gap", "older term"])
def test_rejects_out_of_order_entry(invalid: Entry) -> None:
    log = RaftLog(Disk(), ZERO_ENTRY_ID)
    log.append(entry(1))
    with pytest.raises(AssertionError):
        log.append(invalid)


def test_applied_index_cannot_regress_or_pass_commit_index() -> None:
    log = RaftLog(Disk(*map(entry, range(1, 4))), entry_id(1, 2))
    for invalid_index in (1, 3):
        with pytest.raises(AssertionError):
            log.mark_applied(Index(invalid_index))


def test_rejects_gap_in_stored_log() -> None:
    with pytest.raises(AssertionError, match="has a gap"):
        RaftLog(Disk(entry(1), entry(3)), ZERO_ENTRY_ID)


# ------------------------------------------------------------------------------------------------------------- snapshot


def test_entries_replaced_by_snapshot_are_not_read_from_disk() -> None:
    """Until the caller writes the snapshot, the disk still has the old log, which may be another leader's."""
    disk = Disk(*map(entry, range(1, 8)))
    log = RaftLog(disk, entry_id(1, 2))
    log.restore(entry_id(3, 5))
    assert [log.term_at(Index(number)) for number in range(1, 8)] == [None, None, None, None, 3, None, None]
    assert log.entries(Index(2), 100) is None
    assert (log.last_id, log.first) == (entry_id(3, 5), 6)
    log.append(entry(6, 3))
    log.commit_to(Index(6))
    log.mark_applied(Index(6))
    assert log.entries(Index(5), 100) is None
    assert log.term_at(Index(5)) == 3, "a follower at the snapshot's index needs no further snapshot"
    log.check()


def test_ignores_late_applied_report_after_snapshot() -> None:
    log = log_with_terms(1, 1, 1)
    log.commit_to(Index(2))
    log.take_committed()
    log.restore(entry_id(2, 9))
    log.mark_applied(Index(2))
    assert log.applied == 9


def test_snapshot_becomes_durable_with_its_ready() -> None:
    log = log_with_terms(1, 1, 1, 1)
    log.take_unstable(1)
    log.commit_to(Index(2))
    log.restore(entry_id(2, 3))
    assert log.take_unstable(2) == ()
    log.persisted(1)
    assert log.durable <= 2
    log.persisted(2)
    assert log.durable == 3


# ------------------------------------------------------------------------------------------------------------ conflicts


def test_merge_truncates_only_on_conflict() -> None:
    log = log_with_terms(1, 1, 2, 2)
    assert log.merge([entry(2, 1), entry(3, 2)]) is None
    assert log.last_id == entry_id(2, 4)
    assert log.merge([entry(3, 2), entry(4, 3), entry(5, 3)]) == 4
    assert [log.term_at(Index(number)) for number in range(1, 7)] == [1, 1, 2, 3, 3, None]


def test_committed_entry_is_never_overwritten() -> None:
    log = log_with_terms(1, 1, 2)
    log.commit_to(Index(2))
    with pytest.raises(AssertionError, match="cannot truncate committed entry 2"):
        log.merge([entry(2, 3)])


def test_completion_of_old_write_does_not_cover_rewritten_entry() -> None:
    """ABA: index 2 is submitted and overwritten twice before its first write completes."""
    log = log_with_terms(1, 2)
    log.take_unstable(1)
    log.merge([entry(2, 3)])
    log.take_unstable(2)
    log.merge([entry(2, 4), entry(3, 4)])
    log.take_unstable(3)
    for number, durable in ((1, 1), (2, 1), (3, 3)):
        log.persisted(number)
        assert log.durable == durable


@pytest.mark.parametrize(
    ("follower", "leader", "probe_index"),
    [
        ((1, 1, 1), (1, 1, 1, 4, 4, 5), 6),
        ((1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3), (1, 1, 1, 4, 4, 5, 5, 6, 6, 6), 10),
        ((1, 1, 1, 4, 4, 4, 4), (1, 1, 1, 4, 4, 5, 5, 6, 6, 6), 10),
        ((2, 2, 2), (1, 1, 1, 1, 3), 5),
        ((), (1, 2, 3), 3),
    ],
    ids=["short", "figure 7 f", "figure 7 e", "nothing in common", "empty"],
)
def test_hints_find_divergence_in_one_round_per_term(
    follower: tuple[int, ...], leader: tuple[int, ...], probe_index: int
) -> None:
    """Raft paper, figure 7."""
    follower_log = log_with_terms(*follower)
    leader_log = log_with_terms(*leader)
    common = next((n for n, pair in enumerate(zip(follower, leader, strict=False)) if pair[0] != pair[1]), None)
    common = min(len(follower), len(leader)) if common is None else common
    rounds = 0
    index = Index(probe_index)
    while not follower_log.contains(EntryId(leader_log.term_at(index) or Term(0), index)):
        hint = follower_log.conflict_hint(EntryId(leader_log.term_at(index) or Term(0), index))
        index = min(Index(index - 1), leader_log.find_conflict_by_term(hint))
        assert index >= common, "common entries must not be skipped"
        rounds += 1
    assert rounds <= len(set(follower)) + 1


# ----------------------------------------------------------------------------------------------------- model-based test


class LogMachine(RuleBasedStateMachine):
    """Checks that the durable index is exactly the prefix of the log that survives any possible crash."""

    @initialize(terms=st.lists(st.integers(1, 2), max_size=4).map(sorted), applied=st.integers(0, 4))
    def start(self, terms: list[int], applied: int) -> None:
        stored = [entry(index, term) for index, term in enumerate(terms, 1)]
        self.disk = Disk(*stored)
        self.applied = min(applied, len(stored))
        applied_id = EntryId(stored[self.applied - 1].term, Index(self.applied)) if self.applied else ZERO_ENTRY_ID
        self.log = RaftLog(self.disk, applied_id, cache_bytes=300)
        self.model: dict[int, int] = dict(enumerate(terms, 1))
        """The term at each index after the last snapshot."""
        self.base = 0
        """The last snapshot's index."""
        self.committed_before_snapshot = 0
        """The commit index when that snapshot arrived."""
        self.term = 2
        self.ready_seq = 0
        self.images: list[tuple[dict[int, int], int]] = [(dict(self.model), 0)]
        """The disk's entries and snapshot index after each Ready."""
        self.durable = 0

    @property
    def last(self) -> int:
        return max(self.model, default=self.base)

    @rule()
    def new_term(self) -> None:
        self.term += 1

    @rule(count=st.integers(1, 3))
    def append(self, count: int) -> None:
        for _ in range(count):
            self.log.append(entry(self.last + 1, self.term))
            self.model[self.last + 1] = self.term

    @rule(back=st.integers(0, 4), existing=st.integers(0, 4), new=st.integers(0, 3))
    def merge(self, back: int, existing: int, new: int) -> None:
        """Merge some existing entries, followed by entries of a new leader that may conflict with the tail."""
        start = max(self.log.committed, self.last - back) + 1
        upto = min(self.last, start + existing - 1)
        sent = [entry(index, self.model[index]) for index in range(start, upto + 1)]
        if new:
            self.term += 1
            sent += [entry(index, self.term) for index in range(upto + 1, upto + 1 + new)]
        truncated_from = self.log.merge(sent)
        assert truncated_from == (upto + 1 if new and upto < self.last else None)
        if new:
            self.model = {index: term for index, term in self.model.items() if index <= upto}
            self.model |= {item.index: item.term for item in sent}

    @rule(ahead=st.integers(-3, 5))
    def snapshot(self, ahead: int) -> None:
        index = max(self.log.committed + 1, self.last + ahead)
        self.committed_before_snapshot = self.log.committed
        self.log.restore(entry_id(self.term, index))
        self.model = {}
        self.base = index

    @rule()
    def submit(self) -> None:
        self.ready_seq += 1
        fresh = self.log.take_unstable(self.ready_seq)
        self.disk.write(fresh)
        self.images.append((dict(self.model), self.base))

    @precondition(lambda self: self.durable < self.ready_seq)
    @rule(more=st.integers(1, 3))
    def persisted(self, more: int) -> None:
        self.durable = min(self.ready_seq, self.durable + more)
        self.log.persisted(self.durable)

    @rule(more=st.integers(1, 4))
    def commit(self, more: int) -> None:
        self.log.commit_to(Index(min(self.last, self.log.committed + more)))

    @precondition(lambda self: self.log.committed <= self.log.submitted)  # A Ready submits its entries first.
    @rule(size=st.integers(1, 3))
    def apply(self, size: int) -> None:
        batch = self.log.take_committed(size)
        if batch:
            self.log.mark_applied(batch[-1].index)

    @invariant()
    def matches_model(self) -> None:
        self.log.check()
        assert self.log.last == self.last
        for index in range(self.log.applied + 1, self.last + 2):
            assert self.log.term_at(Index(index)) == self.model.get(index)
        unsynced = range(self.durable, self.ready_seq + 1)
        bound = min(map(self._surviving_index, unsynced))
        assert self.log.durable <= bound
        if all(self.images[number][1] == self.base for number in unsynced):
            assert self.log.durable == bound

    def _surviving_index(self, number: int) -> int:
        """Return the last index of the current log that survives a crash after ``number`` durable writes."""
        image, base = self.images[number]
        if base != self.base:
            return self.committed_before_snapshot
        same = base
        while same < self.last and image.get(same + 1) == self.model[same + 1]:
            same += 1
        return same


TestLog = LogMachine.TestCase
