"""Tests for membership changes, including scenarios from bugs in other Raft implementations."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import MAX_MEMBERS
from durable_streams_cluster.raft import (
    FEATURE_LEVEL,
    ZERO_ENTRY_ID,
    AddLearner,
    AppendEntries,
    AppendReply,
    ConfChange,
    ConfChangeRejection,
    Entry,
    EntryKind,
    HardState,
    Member,
    Membership,
    Promote,
    RaftCore,
    Remove,
    ReplicaId,
    Role,
    UpdateAddress,
    apply_change,
)
from durable_streams_cluster.raft.membership import (
    MAX_REMOVED_IDS,
    MembershipHistory,
    count_voter_changes,
    decode,
    encode,
)
from tests.cluster.raft.disk import Batch, Disk
from tests.cluster.raft.scenarios import (
    N1,
    N2,
    N3,
    N4,
    elect,
    heal_and_assert_converged,
    inject,
    make_cluster,
    run_election_timeouts,
    write,
)

NAMES = [NodeId(f"n{number}") for number in range(1, 8)]
names = st.sampled_from(NAMES)
changes = st.one_of(
    st.builds(AddLearner, st.builds(Member, names, st.integers(1, 12), st.just("host:1"))),
    st.builds(Promote, names),
    st.builds(Remove, names),
    st.builds(UpdateAddress, names, st.sampled_from(("host:1", "host:2"))),
)


@given(st.lists(changes, max_size=30))
def test_majorities_overlap_across_any_change(steps: list[ConfChange]) -> None:
    current = Membership.of("n1", "n2", "n3")
    for step in steps:
        result = apply_change(current, step)
        if isinstance(result, ConfChangeRejection):
            continue
        assert result != current
        assert count_voter_changes(current, result) <= 1
        assert result.voters
        assert list(result.nodes) == sorted(dict.fromkeys(result.nodes))
        assert not {member.instance_id for member in result.members if member.instance_id} & set(result.removed)
        assert sorted(result.voters + result.learners) == list(result.nodes)
        current = result
    assert decode(encode(current)) == current


def three_voters() -> Membership:
    return Membership(tuple(Member(NodeId(f"n{number}"), number, f"host:{number}") for number in range(1, 4)))


def test_adds_promotes_and_removes_learner() -> None:
    learner = Member(N4, 4, "host:4", is_voter=True, auto_promote=True)
    joined = apply_change(three_voters(), AddLearner(learner))
    assert isinstance(joined, Membership)
    assert (joined.voters, joined.learners) == ((N1, N2, N3), (N4,))
    promoted = apply_change(joined, Promote(N4))
    assert isinstance(promoted, Membership)
    assert promoted.member(N4) == Member(N4, 4, "host:4")
    remaining = apply_change(promoted, Remove(N4, 4))
    assert remaining == Membership(three_voters().members, removed=(4,))


@pytest.mark.parametrize(
    ("change", "rejection"),
    [
        (AddLearner(Member(N1, 1)), ConfChangeRejection.NO_CHANGE),
        (AddLearner(Member(N1, 9)), ConfChangeRejection.NAME_IN_USE),
        (AddLearner(Member(N4, 1)), ConfChangeRejection.DUPLICATE_INSTANCE),
        (Promote(N4), ConfChangeRejection.UNKNOWN_MEMBER),
        (Promote(N1), ConfChangeRejection.NO_CHANGE),
        (Remove(N3, 30), ConfChangeRejection.REPLACED),
        (Remove(N4), ConfChangeRejection.UNKNOWN_MEMBER),
        (UpdateAddress(N1, "host:1"), ConfChangeRejection.NO_CHANGE),
        (UpdateAddress(N4, "host:1"), ConfChangeRejection.UNKNOWN_MEMBER),
    ],
)
def test_rejects_invalid_change(change: ConfChange, rejection: ConfChangeRejection) -> None:
    assert apply_change(three_voters(), change) is rejection


def test_rejects_removing_last_voter_despite_learners() -> None:
    alone = apply_change(Membership.of("n1"), AddLearner(Member(N2, 2)))
    assert isinstance(alone, Membership)
    assert apply_change(alone, Remove(N1)) is ConfChangeRejection.LAST_VOTER


def test_rejects_rejoin_of_removed_instance() -> None:
    remaining = apply_change(three_voters(), Remove(N3))
    assert isinstance(remaining, Membership)
    assert apply_change(remaining, AddLearner(Member(N3, 3))) is ConfChangeRejection.REMOVED
    assert isinstance(apply_change(remaining, AddLearner(Member(N3, 30))), Membership)


def test_enforces_member_limit() -> None:
    full = Membership(tuple(Member(NodeId(f"n{number:02}"), number) for number in range(1, MAX_MEMBERS + 1)))
    assert apply_change(full, AddLearner(Member(NodeId("x"), 99))) is ConfChangeRejection.TOO_MANY_MEMBERS


def test_removed_instance_ids_are_bounded() -> None:
    current = Membership.of("n1")
    for number in range(1, MAX_REMOVED_IDS + 10):
        for change in (AddLearner(Member(N2, number)), Remove(N2)):
            result = apply_change(current, change)
            assert isinstance(result, Membership)
            current = result
    assert current.removed == tuple(range(10, MAX_REMOVED_IDS + 10))


def test_decode_rejects_unsupported_or_malformed_data() -> None:
    with pytest.raises(ValueError, match="format 2"):
        decode(encode(three_voters()).replace(b"\x92\x01", b"\x92\x02", 1))
    with pytest.raises(ValueError, match="malformed"):
        decode(b"\xc1")


def test_history_follows_append_truncate_apply_and_restore() -> None:
    one = Membership.of("n1")
    two = Membership.of("n1", "n2")
    other = Membership.of("n1", "n3")
    history = MembershipHistory(one)
    history.append(Index(3), two)
    history.append(Index(5), other)
    assert (history.latest, history.latest_index, history.applied) == (other, 5, one)
    assert [history.at(Index(index)) for index in (2, 3, 4, 5)] == [one, two, two, other]
    history.truncate(Index(5))
    assert (history.latest, history.latest_index) == (two, 3)
    history.mark_applied(Index(4))
    assert (history.latest, history.latest_index, history.applied) == (two, 0, two)
    history.truncate(Index(5))
    assert history.latest == two
    history.append(Index(6), one)
    history.restore(other)
    assert (history.latest, history.latest_index) == (other, 0)


# --------------------------------------------------------------------------------------------------------- scenarios


def test_ignores_ack_from_removed_member() -> None:
    """NATS #7589: the ack of a removed member committed an entry that only one of two voters had."""
    world = make_cluster()
    elect(world, N1)
    world.cut_links = {}
    world.settle()
    world.change_membership(N1, Remove(N3))
    world.settle()
    world.cut_links = dict.fromkeys(((N1, N2), (N2, N1)), True)
    write(world, N1, "a")
    last = world.nodes[N1].core.log.last
    committed = world.nodes[N1].core.log.committed
    inject(world, N3, N1, AppendReply(Term(1), last))
    world.process_ready(N1)
    assert world.nodes[N1].core.log.committed == committed < last


def test_self_removing_leader_steps_down_after_commit() -> None:
    """KAFKA-17608: a leader that removed itself failed with an error. See thesis 4.2.2."""
    world = make_cluster()
    elect(world, N1)
    world.cut_links = {}
    world.settle()
    world.cut_links = {link: True for link in world.links if N1 in link}
    world.change_membership(N1, Remove(N1))
    world.settle()
    assert world.nodes[N1].core.role is Role.LEADER, "the removal cannot commit without the two remaining voters"
    world.cut_links = {}
    world.settle()
    run_election_timeouts(world)
    assert world.nodes[N1].core.role is Role.FOLLOWER
    assert world.leaders in ([N2], [N3])
    assert world.nodes[N2].core.membership.voters == (N2, N3)


def test_node_with_uncommitted_removal_can_be_elected() -> None:
    """Thesis 4.2.2: the leader of two removes itself and crashes before the other node has the entry.

    Found by ``test_random``: the other node could not win the vote of the former leader, whose log was newer, and the
    former leader did not campaign because it was no longer a voter.
    """
    world = make_cluster(2)
    elect(world, N2)
    world.settle()
    world.cut_links = dict.fromkeys(world.links, True)
    world.change_membership(N2, Remove(N2))
    world.settle()
    world.crash(N2)
    world.restart(N2)
    assert world.nodes[N2].core.membership.voters == (N1,)
    world.cut_links = {}
    run_election_timeouts(world)
    assert world.leaders == [N1]
    assert world.nodes[N1].core.membership.voters == (N1,)


def test_sole_voter_keeps_leading_without_its_learner() -> None:
    """KAFKA-16144 with an unreachable learner: the only voter is a majority by itself."""
    world = make_cluster(1)
    elect(world, N1)
    world.join(N2)
    world.change_membership(N1, Remove(N2))
    assert not isinstance(world.change_membership(N1, AddLearner(Member(N2))), ConfChangeRejection)
    world.settle()
    world.crash(N2)
    run_election_timeouts(world)
    assert world.leaders == [N1]
    assert not world.counters["quorum was not active for an election timeout"]


def test_wiped_node_does_not_inherit_vote_of_old_instance() -> None:
    """Regression: a wiped node rejoined, replayed a membership with its name as only voter, and elected itself."""
    alone = Membership((Member(N1, 1),))
    both = Membership((Member(N1, 1), Member(N2, 2, is_voter=False)))
    entries = tuple(
        Entry(Term(1), Index(number), EntryKind.MEMBERSHIP, FEATURE_LEVEL, 0, 0, encode(membership))
        for number, membership in enumerate((both, alone), 1)
    )
    roles = []
    for instance_id in (1, 7):
        disk = Disk(None)
        core = RaftCore(ReplicaId(N1, instance_id), Membership(), HardState(), disk, ZERO_ENTRY_ID, random=lambda _: 0)
        core.step(N2, AppendEntries(Term(2), ZERO_ENTRY_ID, entries, Index(2)))
        for _ in range(200):
            core.tick()
            if (ready := core.ready()) is not None:
                disk.write(Batch(ready))
                disk.sync(ready.ready_seq)
                core.persisted(ready.ready_seq)
        assert core.membership == alone
        roles.append(core.role)
    assert roles == [Role.LEADER, Role.FOLLOWER]


def test_empty_node_neither_campaigns_nor_decides_election() -> None:
    """NATS #7038: a node that returned with an empty disk elected a leader that lacked committed entries."""
    world = make_cluster()
    elect(world, N1, N2)
    write(world, N1, "a")
    world.settle()
    world.crash(N1)
    world.join(N4)
    world.cut_links = {link: True for link in world.links if N2 in link}
    run_election_timeouts(world)
    assert world.leaders == [], "n3 lacks an entry, and the vote of the non-member n4 does not count"
    world.restart(N1)
    world.cut_links = {}
    world.names = (N1, N2, N3)
    world.crash(N4)
    heal_and_assert_converged(world)
