"""Sessions apply each command once, despite duplicated, reordered and missing sequence numbers."""

from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.common.ids import Index
from durable_streams_cluster.replica.sessions import MAX_SESSIONS, Sessions
from durable_streams_cluster.storage.codecs import Origin, Proposal, Session
from durable_streams_cluster.streams.commands import Delete

commands = st.tuples(st.integers(1, 3), st.integers(0, 12))


@given(st.lists(st.lists(commands, max_size=6), max_size=12))
def test_sequence_number_is_new_until_applied(entries: list[list[tuple[int, int]]]) -> None:
    sessions, applied = Sessions({}), set[tuple[int, int]]()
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
    sessions, reference = Sessions({}), Sessions({})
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
    assert running.take_changes() == restarted.take_changes() == {3: None, MAX_SESSIONS + 50: Session(Index(10), 1)}
