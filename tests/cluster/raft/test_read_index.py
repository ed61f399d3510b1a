"""Tests for the read index queue: shared rounds, ordering and stale acknowledgements."""

from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.raft.read_index import ReadIndexQueue

LEADER, A, B, C, D = (NodeId(name) for name in ("l", "a", "b", "c", "d"))
THREE = (LEADER, A, B)
FIVE = (LEADER, A, B, C, D)


def test_concurrent_reads_share_a_round() -> None:
    reads = ReadIndexQueue()
    assert not reads.start_round(Index(7)), "no read is queued"
    reads.add("one")
    reads.add("two")
    assert reads.start_round(Index(7))
    assert not reads.start_round(Index(8)), "no new read is queued"
    assert reads.take_confirmed(LEADER, THREE) == []
    reads.record_ack(A, reads.round)
    assert reads.take_confirmed(LEADER, THREE) == [("one", 7), ("two", 7)]
    assert reads.take_confirmed(LEADER, THREE) == []


def test_ack_of_older_round_does_not_confirm_newer_read() -> None:
    """The ack may predate the read, and another leader may have been elected since."""
    reads = ReadIndexQueue()
    reads.add("old")
    reads.start_round(Index(3))
    old = reads.round
    reads.add("new")
    reads.start_round(Index(5))
    reads.record_ack(A, old)
    assert reads.take_confirmed(LEADER, THREE) == [("old", 3)]
    reads.record_ack(B, old)
    assert reads.take_confirmed(LEADER, THREE) == []


def test_ack_of_newer_round_confirms_older_rounds() -> None:
    """A lost heartbeat therefore delays a read only until the next heartbeat."""
    reads = ReadIndexQueue()
    for number, token in enumerate("abc", 1):
        reads.add(token)
        reads.start_round(Index(number))
    reads.record_ack(A, reads.round)
    reads.record_ack(A, 1)
    assert reads.take_confirmed(LEADER, THREE) == [("a", 1), ("b", 2), ("c", 3)]


def test_repeated_acks_count_once() -> None:
    reads = ReadIndexQueue()
    reads.add("one")
    reads.start_round(Index(1))
    for _ in range(3):
        reads.record_ack(A, reads.round)
    reads.record_ack(NodeId("stranger"), reads.round)
    reads.record_ack(LEADER, reads.round)
    assert reads.take_confirmed(LEADER, FIVE) == []
    reads.record_ack(B, reads.round)
    assert reads.take_confirmed(LEADER, FIVE) == [("one", 1)]


def test_sole_voter_confirms_reads_immediately() -> None:
    reads = ReadIndexQueue()
    reads.add("one")
    reads.start_round(Index(4))
    assert reads.take_confirmed(LEADER, (LEADER,)) == [("one", 4)]


def test_drain_returns_reads_once_and_discards_acks() -> None:
    reads = ReadIndexQueue()
    reads.add("started")
    reads.start_round(Index(1))
    reads.add("queued")
    reads.record_ack(A, reads.round + 5)
    assert reads.drain() == ["started", "queued"]
    assert reads.drain() == []
    reads.add("next")
    reads.start_round(Index(2))
    assert reads.take_confirmed(LEADER, THREE) == []


ACTIONS = st.lists(
    st.one_of(
        st.just(("add", A, 0)),
        st.just(("begin", A, 0)),
        st.tuples(st.just("ack"), st.sampled_from(FIVE), st.integers(0, 4)),
    ),
    max_size=40,
)


@given(ACTIONS)
def test_matches_per_read_model(actions: list[tuple[str, NodeId, int]]) -> None:
    """Each read gets the commit index at the start of its round, once a majority acks that round or a later one."""
    reads = ReadIndexQueue()
    waiting = []
    started = []
    acked_rounds: dict[NodeId, int] = {}
    confirmed = []
    read_count = 0
    for commit, (action, node, lag) in enumerate(actions):
        if action == "add":
            read_count += 1
            waiting.append(read_count)
            reads.add(read_count)
        elif action == "begin":
            assert reads.start_round(Index(commit)) == bool(waiting)
            started += [(token, commit, reads.round) for token in waiting]
            waiting = []
        else:
            number = max(0, reads.round - lag)
            reads.record_ack(node, number)
            acked_rounds[node] = max(number, acked_rounds.get(node, 0))
        confirmed += reads.take_confirmed(LEADER, FIVE)
        expected = [
            (token, index)
            for token, index, number in started
            if sum(node == LEADER or acked_rounds.get(node, 0) >= number for node in FIVE) >= 3
        ]
        assert confirmed == expected
    assert sorted(map(str, reads.drain())) == sorted(
        [str(token) for token, index, _ in started if (token, index) not in confirmed] + list(map(str, waiting))
    )
