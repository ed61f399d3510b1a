"""Tests that compare the quorum arithmetic with brute-force counting."""

from itertools import combinations, product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.raft.quorum import VoteResult, committed_index, is_majority, majority, tally

NAMES = [NodeId(f"n{number}") for number in range(7)]
VOTERS = st.lists(st.sampled_from(NAMES), min_size=1, max_size=7, unique=True)
MATCH = st.dictionaries(st.sampled_from(NAMES), st.integers(0, 12).map(Index))
VOTES = st.dictionaries(st.sampled_from(NAMES), st.booleans())


@pytest.mark.parametrize(("count", "needed"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4), (7, 4)])
def test_majority_size(count: int, needed: int) -> None:
    assert majority(NAMES[:count]) == needed


@given(VOTERS)
def test_any_two_majorities_overlap(voters: list[NodeId]) -> None:
    sets = [set(subset) for subset in combinations(voters, majority(voters))]
    assert all(one & other for one in sets for other in sets)
    assert any(
        not set(subset) & set(other) for subset in [voters[: majority(voters) - 1]] for other in [voters[len(subset) :]]
    )


@given(MATCH, VOTERS)
def test_committed_index_is_highest_on_a_majority(match: dict[NodeId, Index], voters: list[NodeId]) -> None:
    candidates = [
        index for index in range(13) if 2 * sum(match.get(voter, 0) >= index for voter in voters) > len(voters)
    ]
    assert committed_index(match, voters) == max(candidates)


@given(MATCH, VOTERS, st.sampled_from(NAMES), st.integers(0, 12))
def test_committed_index_is_monotonic(
    match: dict[NodeId, Index], voters: list[NodeId], node: NodeId, index: int
) -> None:
    grown = match | {node: Index(max(index, match.get(node, 0)))}
    assert committed_index(grown, voters) >= committed_index(match, voters)


@given(MATCH, VOTERS)
def test_committed_index_ignores_non_voters(match: dict[NodeId, Index], voters: list[NodeId]) -> None:
    voter_match = {node: index for node, index in match.items() if node in voters}
    assert committed_index(voter_match, voters) == committed_index(match, voters)


@given(st.lists(st.sampled_from(NAMES)), VOTERS)
def test_majority_ignores_duplicates_and_non_voters(nodes: list[NodeId], voters: list[NodeId]) -> None:
    assert is_majority(nodes, voters) == (2 * sum(voter in nodes for voter in voters) > len(voters))


@given(VOTES, VOTERS)
def test_election_is_decided_once_remaining_votes_cannot_change_it(
    votes: dict[NodeId, bool], voters: list[NodeId]
) -> None:
    undecided = [voter for voter in voters if voter not in votes]
    outcomes = []
    for answers in product((False, True), repeat=len(undecided)):
        full = votes | dict(zip(undecided, answers, strict=True))
        outcomes.append(2 * sum(full[voter] for voter in voters) > len(voters))
    expected = VoteResult.WON if all(outcomes) else VoteResult.PENDING if any(outcomes) else VoteResult.LOST
    assert tally(votes, voters) == expected
