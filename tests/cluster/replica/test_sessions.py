"""Sessions apply each command once, despite duplicated, reordered and missing sequence numbers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.common.ids import Index
from durable_streams_cluster.replica import sessions as sessions_module
from durable_streams_cluster.replica.sessions import MAX_SESSIONS, Sessions
from durable_streams_cluster.storage.codecs import Origin, Proposal, Session, decode_outcome
from durable_streams_cluster.streams.commands import CloseSession, Command, Delete, Fork, Pin, SessionTag
from durable_streams_cluster.streams.metadata import StreamRef
from durable_streams_cluster.streams.outcomes import (
    Deleted,
    ForkStarted,
    IntentStored,
    NotFound,
    Outcome,
    ReadOnly,
    RetryableRejection,
    SessionEnded,
    UnpinQueued,
)

commands = st.tuples(st.integers(1, 3), st.integers(0, 12))


@given(st.lists(st.lists(commands, max_size=6), max_size=12))
def test_sequence_number_is_new_until_applied(entries: list[list[tuple[int, int]]]) -> None:
    sessions = Sessions({})
    applied = set[tuple[int, int]]()
    stored: dict[int, Session] = {}
    for index, entry in enumerate(entries, 1):
        for origin, number in entry:
            assert sessions.is_new(origin, number) is ((origin, number) not in applied)
            if sessions.is_new(origin, number):
                sessions.mark_applied(origin, number, Index(index))
                applied |= {(origin, number)} if number else set()
        changes = sessions.take_changes()
        assert all(session is not None and session != stored.get(origin) for origin, session in changes.items())
        stored |= {origin: session for origin, session in changes.items() if session is not None}
        restarted = Sessions(dict(stored))
        for origin in range(1, 4):
            for number in range(13):
                assert restarted.is_new(origin, number) is sessions.is_new(origin, number)
    assert not sessions.take_changes()


@given(st.lists(st.lists(commands, max_size=6), max_size=12))
def test_deduplicate_keeps_first_copy_of_each_proposal(entries: list[list[tuple[int, int]]]) -> None:
    sessions = Sessions({})
    reference = Sessions({})
    for index, entry in enumerate(entries, 1):
        proposals = [Proposal(Origin(*origin), Delete(str(position))) for position, origin in enumerate(entry)]
        expected = []
        for proposal, (origin, number) in zip(proposals, entry, strict=True):
            if reference.is_new(origin, number):
                reference.mark_applied(origin, number, Index(index))
                expected.append(proposal)
        assert sessions.deduplicate(proposals, Index(index)) == expected
        assert sessions.take_changes() == reference.take_changes()


def test_evicts_least_recent_origin() -> None:
    sessions = Sessions({origin: Session(Index(origin), 5) for origin in range(1, MAX_SESSIONS + 1)})
    sessions.mark_applied(1, 6, Index(MAX_SESSIONS + 1))
    sessions.mark_applied(MAX_SESSIONS + 1, 1, Index(MAX_SESSIONS + 2))
    sessions.record([], [], Index(MAX_SESSIONS + 2))
    assert sessions.take_changes() == {
        1: Session(Index(MAX_SESSIONS + 1), 6),
        2: None,
        MAX_SESSIONS + 1: Session(Index(MAX_SESSIONS + 2), 1),
    }
    assert sessions.is_new(2, 5), "origin 2 should have been evicted"


def test_eviction_is_deterministic_across_restart() -> None:
    # Both origins last wrote in entry 7, the higher run ID first. A restart loads them in run ID order instead.
    running = Sessions({})
    running.mark_applied(9, 1, Index(7))
    running.mark_applied(3, 1, Index(7))
    for origin in range(10, MAX_SESSIONS + 8):
        running.mark_applied(origin, 1, Index(9))
    stored = {origin: session for origin, session in running.take_changes().items() if session is not None}
    restarted = Sessions(dict(sorted(stored.items())))
    for sessions in (running, restarted):
        sessions.mark_applied(MAX_SESSIONS + 50, 1, Index(10))
        sessions.record([], [], Index(10))
    assert running.take_changes() == restarted.take_changes() == {3: None, MAX_SESSIONS + 50: Session(Index(10), 1)}


# --- Sessions of routers.

PIN = Pin(StreamRef(5, 257), "fork", Fork("source", None, 0), None, None)


def apply(
    sessions: Sessions, index: int, command: Command, outcome: Outcome | RetryableRejection | None = None
) -> SessionEnded | None:
    """Apply an entry with one command, and return the rejection if its session has ended."""
    admitted, fenced = sessions.fence([Proposal(Origin(), command)])
    sessions.record(admitted, [outcome or NotFound()] * len(admitted), Index(index))
    return fenced[0][1] if fenced else None


def write(session_id: int, write_id: int, start_index: int = 0, **fields: object) -> Delete:
    return Delete("s", session=SessionTag(session_id, start_index, write_id, **fields))


def test_keeps_outcomes_until_they_are_acknowledged() -> None:
    sessions = Sessions({})
    for write_id in (1, 2, 3, 4):
        apply(sessions, write_id, write(7, write_id))
    apply(sessions, 5, write(7, 5, acknowledged_upto=3, unacknowledged=(2,)))
    assert list(sessions.take_changes()[7].outcomes) == [2, 4, 5]


def test_does_not_record_retryable_rejection() -> None:
    sessions = Sessions({})
    apply(sessions, 1, write(7, 1), ReadOnly())
    apply(sessions, 2, CloseSession(7, 0))
    assert sessions.take_changes()[7].outcomes == {}


@pytest.mark.parametrize(
    ("outcome", "recorded"), [(IntentStored(PIN), ForkStarted(257)), (UnpinQueued(False, PIN.unpin), Deleted(False))]
)
def test_recorded_outcome_has_no_path(outcome: Outcome, recorded: Outcome) -> None:
    sessions = Sessions({})
    apply(sessions, 1, write(7, 1), outcome)
    assert decode_outcome(sessions.take_changes()[7].outcomes[1]) == recorded


@pytest.mark.parametrize("closed_id", [7, 8], ids=["node", "gateway"])
def test_write_through_two_routers_is_recorded_and_fenced_by_both_sessions(closed_id: int) -> None:
    sessions = Sessions({})
    assert apply(sessions, 1, write(7, 1, previous=SessionTag(8, 0, 11))) is None
    apply(sessions, 2, CloseSession(closed_id, 0))
    stored = sessions.take_changes()
    assert (list(stored[7].outcomes), list(stored[8].outcomes)) == ([1], [11])
    for table in (sessions, Sessions(stored)):
        assert apply(table, 3, write(7, 2, previous=SessionTag(8, 0, 12))) == SessionEnded(closed_id)


def test_session_that_is_closed_before_its_first_write_accepts_none() -> None:
    sessions = Sessions({})
    apply(sessions, 1, CloseSession(7, 0))
    assert apply(sessions, 2, write(7, 1)) == SessionEnded(7)


@pytest.mark.parametrize("limit", ["MAX_SESSIONS", "MAX_OUTCOMES"])
def test_evicted_session_is_not_mistaken_for_a_new_one(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions_module, limit, 2)
    sessions = Sessions({})
    for index, session_id in enumerate((7, 8, 9), 1):
        apply(sessions, index, write(session_id, 1))
    assert apply(sessions, 4, write(7, 2)) == SessionEnded(7)
    apply(sessions, 5, CloseSession(7, 0))
    assert sessions.take_changes()[7] is None
    assert apply(sessions, 6, write(10, 1, start_index=5)) is None


def test_limit_on_outcomes_never_evicts_session_of_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions_module, "MAX_OUTCOMES", 1)
    sessions = Sessions({1: Session(Index(1), 5)})
    apply(sessions, 2, write(7, 1))
    apply(sessions, 3, write(8, 1))
    assert not sessions.is_new(1, 5)
