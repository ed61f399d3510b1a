"""Configuration changes: joining, learner promotion, removal and replacement of members."""

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import (
    AddLearner,
    ConfChangeRejection,
    Member,
    Membership,
    Promote,
    Remove,
    UpdateAddress,
)
from durable_streams_cluster.raft.messages import AppendReply
from durable_streams_cluster.replica import log_compaction
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.replica.conf_change import (
    CATCH_UP_TICKS,
    MAX_LAG_TICKS,
    QUORUM_WAIT_TICKS,
    REPLACE_TIMEOUT_TICKS,
    RESPONSIVE_TICKS,
    Join,
    MembershipApplied,
)
from durable_streams_cluster.replica.feature_level import FeatureLevelApplied
from durable_streams_cluster.replica.identity import ReplicaIdentity
from durable_streams_cluster.replica.messages import SnapshotChunk
from durable_streams_cluster.replica.replica import Replica
from durable_streams_cluster.replica.snapshots import SnapshotInstalled
from durable_streams_cluster.storage.memory import MemoryKv
from tests.cluster.replica.harness import append, create
from tests.cluster.replica.three_replicas import ReplicaCluster

N1, N2, N3, N4, N5 = (NodeId(f"n{number}") for number in range(1, 6))


def test_joining_node_is_promoted_after_catching_up() -> None:
    cluster = ReplicaCluster().boot()
    cluster.commit(create("a"))
    cluster.commit(append("a", b"one"))
    cluster.join("n4")
    result = cluster.change_membership(Join(Member(N4, 4, "host:4", auto_promote=True)))
    assert isinstance(result, Membership)
    assert (result.voters, result.learners) == ((N1, N2, N3), (N4,))
    assert cluster.nodes["n4"].content("a") == b"one"
    cluster.tick(CATCH_UP_TICKS - 10)
    assert cluster.leader.replica.core.membership.learners == (N4,)
    cluster.tick(MAX_LAG_TICKS + 20)
    for node in cluster.nodes.values():
        assert node.replica.core.membership.member(N4) == Member(N4, 4, "host:4")
    cluster.commit(append("a", b" two"), at="n4")
    assert cluster.nodes["n1"].content("a") == b"one two"


def test_join_is_idempotent() -> None:
    cluster = ReplicaCluster().boot()
    cluster.join("n4")
    first = cluster.change_membership(Join(Member(N4, 4, "host:4")))
    assert cluster.change_membership(Join(Member(N4, 4, "host:4"))) == first


def test_lagging_learner_is_not_promoted() -> None:
    cluster = ReplicaCluster().boot()
    cluster.commit(create("a"))
    cluster.join("n4")
    cluster.change_membership(Join(Member(N4, 4, auto_promote=True)))
    assert cluster.change_membership(Promote(N4)) is ConfChangeRejection.NOT_CAUGHT_UP
    cluster.partitioned = {"n4"}
    for _ in range(CATCH_UP_TICKS + MAX_LAG_TICKS):
        cluster.commit(append("a", b"x"))
        cluster.tick()
    assert cluster.leader.replica.core.membership.learners == (N4,)
    cluster.partitioned = set()
    cluster.tick(CATCH_UP_TICKS + MAX_LAG_TICKS)
    assert cluster.leader.replica.core.membership.learners == ()


def test_learner_pause_suspends_catch_up_count() -> None:
    """Such pauses recur under load, whenever the learner or the leader flushes its memtables."""
    cluster = ReplicaCluster().boot()
    cluster.join("n4")
    cluster.change_membership(Join(Member(N4, 4, auto_promote=True)))
    for _ in range(3):
        cluster.tick(2 * RESPONSIVE_TICKS)
        cluster.partitioned = {"n4"}
        cluster.tick(2 * RESPONSIVE_TICKS)  # The learner still counts as responsive for the first half.
        cluster.partitioned = set()
    assert CATCH_UP_TICKS > 3 * 3 * RESPONSIVE_TICKS
    assert cluster.leader.replica.core.membership.learners == (N4,)
    cluster.tick(3 * RESPONSIVE_TICKS)
    assert cluster.leader.replica.core.membership.learners == ()


def test_unresponsive_learner_is_not_promoted() -> None:
    cluster = ReplicaCluster().boot()
    cluster.join("n4")
    cluster.change_membership(AddLearner(Member(N4, 4)))
    cluster.tick(CATCH_UP_TICKS + MAX_LAG_TICKS)
    cluster.partitioned = {"n4"}
    cluster.tick(RESPONSIVE_TICKS + 2)
    assert cluster.change_membership(Promote(N4)) is ConfChangeRejection.NOT_CAUGHT_UP
    cluster.partitioned = set()
    cluster.tick(RESPONSIVE_TICKS)
    assert isinstance(cluster.change_membership(Promote(N4)), Membership)


def test_disconnected_member_is_unresponsive_until_it_replies() -> None:
    cluster = ReplicaCluster().boot()
    cluster.join("n4")
    cluster.change_membership(AddLearner(Member(N4, 4)))
    cluster.tick(CATCH_UP_TICKS + MAX_LAG_TICKS)
    cluster.leader.replica.report_unreachable(N4)
    assert cluster.change_membership(Promote(N4)) is ConfChangeRejection.NOT_CAUGHT_UP
    cluster.partitioned = {"n3"}
    cluster.leader.replica.report_unreachable(N3)
    token = cluster.submit_change(Remove(N2))
    cluster.tick(QUORUM_WAIT_TICKS // 2)
    cluster.partitioned = set()
    cluster.tick(RESPONSIVE_TICKS)
    assert isinstance(cluster.leader.conf_results[token], Membership)
    assert isinstance(cluster.change_membership(Promote(N4)), Membership)


def make_cluster_with_blocked_promotion() -> ReplicaCluster:
    """Return a cluster in which learner ``n4`` has caught up, but voter ``n3`` is unresponsive."""
    cluster = ReplicaCluster().boot()
    cluster.join("n4")
    cluster.partitioned = {"n3"}
    cluster.tick(2 * RESPONSIVE_TICKS)
    cluster.change_membership(Join(Member(N4, 4, auto_promote=True)))
    cluster.tick(CATCH_UP_TICKS + MAX_LAG_TICKS)
    return cluster


def test_promoted_learner_does_not_count_toward_quorum_check() -> None:
    """n3 is down. If n4 also failed unnoticed, the quorum would need three of four voters, and only two are up."""
    cluster = make_cluster_with_blocked_promotion()
    assert cluster.leader.replica.core.membership.learners == (N4,)
    assert isinstance(cluster.change_membership(Remove(N3)), Membership)
    cluster.tick(1)
    assert cluster.leader.replica.core.membership.voters == (N1, N2, N4)


def test_step_is_not_skipped_when_promotion_is_due() -> None:
    """Regression test from the simulator: n4's promotion waited for the next tick although n3 had responded."""
    cluster = make_cluster_with_blocked_promotion()
    leader = cluster.leader.replica
    now = cluster.leader.now
    assert leader.idle_ms(now.monotonic_ms, syncing=False) is not None
    core = leader.core
    leader.deliver(N3, (AppendReply(core.term, core.log.last),))
    assert leader.idle_ms(now.monotonic_ms, syncing=False) is None


def test_learner_without_auto_promote_needs_explicit_promotion() -> None:
    cluster = ReplicaCluster().boot()
    cluster.join("n4")
    cluster.change_membership(AddLearner(Member(N4, 4)))
    cluster.tick(CATCH_UP_TICKS + MAX_LAG_TICKS)
    assert cluster.leader.replica.core.membership.learners == (N4,)
    result = cluster.change_membership(Promote(N4))
    assert isinstance(result, Membership)
    assert result.voters == (N1, N2, N3, N4)


def test_wiped_node_replaces_its_old_instance() -> None:
    cluster = ReplicaCluster().boot()
    cluster.change_membership(Remove(N3))
    cluster.join("n3")
    cluster.nodes["n3"] = type(cluster.nodes["n3"])(name="n3", voters=())
    cluster.change_membership(Join(Member(N3, 30, auto_promote=True)))
    cluster.tick(CATCH_UP_TICKS + MAX_LAG_TICKS)
    assert cluster.leader.replica.core.membership.voters == (N1, N2, N3)
    # Repeat now that the member's instance ID is known.
    cluster.partitioned = {"n3"}
    rejection = cluster.change_membership(Join(Member(N3, 31, auto_promote=True)))
    assert rejection is ConfChangeRejection.NAME_IN_USE, "the existing member responded recently"
    cluster.tick(120)
    cluster.nodes["n3"] = type(cluster.nodes["n3"])(name="n3", voters=())
    cluster.partitioned = set()
    result = cluster.change_membership(Join(Member(N3, 31, auto_promote=True)))
    assert isinstance(result, Membership)
    assert (result.voters, result.learners, result.removed) == ((N1, N2), (N3,), (30,))
    cluster.tick(CATCH_UP_TICKS + MAX_LAG_TICKS)
    assert cluster.leader.replica.core.membership.voters == (N1, N2, N3)


def test_other_address_cannot_replace_restarting_member() -> None:
    """Regression test: a misconfigured empty node kept asking to join, and replaced the member during a restart."""
    cluster = ReplicaCluster().boot()
    cluster.partitioned = {"n3"}
    cluster.tick(200)
    join = Join(Member(N3, 66, "elsewhere:1", auto_promote=True))
    assert cluster.change_membership(join) is ConfChangeRejection.NAME_IN_USE
    cluster.tick(REPLACE_TIMEOUT_TICKS)
    result = cluster.change_membership(join)
    assert isinstance(result, Membership)
    assert result.member(N3) == Member(N3, 66, "elsewhere:1", is_voter=False, auto_promote=True)


def test_rejects_removal_that_would_lose_quorum() -> None:
    cluster = ReplicaCluster().boot()
    cluster.partitioned = {"n3"}
    cluster.tick(70)
    token = cluster.submit_change(Remove(N2))
    cluster.tick(QUORUM_WAIT_TICKS + 1)
    assert cluster.leader.conf_results[token] is ConfChangeRejection.QUORUM_AT_RISK
    result = cluster.change_membership(Remove(N3))
    assert isinstance(result, Membership)
    assert result.voters == (N1, N2)


def test_new_leader_counts_only_voters_that_responded() -> None:
    cluster = ReplicaCluster().boot()
    first = cluster.leader.replica
    second = next(NodeId(name) for name, node in cluster.nodes.items() if node.replica is not first)
    unreachable = next(name for name, node in cluster.nodes.items() if name not in (first.identity.node, second))
    cluster.partitioned = {unreachable}
    first.transfer_leadership(second)
    cluster.settle()
    assert cluster.leader is cluster.nodes[second]
    token = cluster.submit_change(Remove(first.identity.node))
    cluster.tick(QUORUM_WAIT_TICKS + 1)
    assert cluster.leader.conf_results[token] is ConfChangeRejection.QUORUM_AT_RISK


def test_change_waits_for_unresponsive_voters() -> None:
    cluster = ReplicaCluster().boot()
    cluster.partitioned = {"n3"}
    cluster.tick(2 * RESPONSIVE_TICKS)
    tokens = [cluster.submit_change(Remove(N2)), cluster.submit_change(AddLearner(Member(N4, 4)))]
    cluster.tick(QUORUM_WAIT_TICKS // 2)
    leader = cluster.leader
    assert not set(tokens) & leader.conf_results.keys()
    cluster.partitioned = set()
    cluster.tick(2 * RESPONSIVE_TICKS)
    assert cluster.leader is leader
    results = [leader.conf_results[token] for token in tokens]
    assert [membership.nodes for membership in results if isinstance(membership, Membership)] == [
        (N1, N3),
        (N1, N3, N4),
    ]


def test_changes_are_applied_one_at_a_time() -> None:
    cluster = ReplicaCluster().boot()
    leader = cluster.leader
    tokens = [cluster.submit_change(AddLearner(Member(NodeId(f"n{number}"), number))) for number in (4, 5, 6)]
    cluster.settle()
    results = [leader.conf_results[token] for token in tokens]
    assert [membership.learners for membership in results if isinstance(membership, Membership)] == [
        (N4,),
        (N4, N5),
        (N4, N5, NodeId("n6")),
    ]


def test_follower_rejects_change() -> None:
    cluster = ReplicaCluster().boot()
    follower = next(name for name, node in cluster.nodes.items() if node is not cluster.leader)
    assert cluster.change_membership(Remove(NodeId(follower)), at=follower) is ConfChangeRejection.NOT_LEADER


def test_change_outcome_is_unknown_after_step_down() -> None:
    cluster = ReplicaCluster().boot()
    old_leader = cluster.leader
    name = next(name for name, node in cluster.nodes.items() if node is cluster.leader)
    cluster.partitioned = {name}
    tokens = [
        cluster.submit_change(request, name) for request in (UpdateAddress(N1, "host:9"), UpdateAddress(N2, "host:9"))
    ]
    cluster.tick(100)
    assert [old_leader.conf_results[token] for token in tokens] == [None, ConfChangeRejection.NOT_LEADER]
    cluster.partitioned = set()
    cluster.tick(10)
    assert old_leader.replica.core.membership == Membership.of("n1", "n2", "n3")


def test_leader_reports_its_own_removal() -> None:
    cluster = ReplicaCluster().boot()
    old_leader = cluster.leader
    name = next(name for name, node in cluster.nodes.items() if node is cluster.leader)
    token = cluster.submit_change(Remove(NodeId(name)))
    cluster.tick(10)
    result = old_leader.conf_results[token]
    assert isinstance(result, Membership)
    assert NodeId(name) not in result.nodes
    cluster.partitioned = {name}
    assert cluster.leader.replica.core.membership == result


def test_membership_survives_restarts() -> None:
    cluster = ReplicaCluster().boot()
    cluster.commit(create("a"))
    cluster.change_membership(AddLearner(Member(N4, 4, "host:4")))
    result = cluster.change_membership(UpdateAddress(N1, "host:1"))
    for number in range(50):
        cluster.commit(append("a", b"%d" % number * 20))
    for name in ("n1", "n2", "n3"):
        cluster.restart(name)
    cluster.tick(100)
    assert {node.replica.core.membership for node in cluster.nodes.values()} == {result}


def test_snapshot_carries_membership(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_compaction, "RETAINED_LOG_BYTES", 2_000)
    cluster = ReplicaCluster().boot()
    cluster.commit(create("a"))
    cluster.partitioned = {"n3"}
    cluster.tick(70)
    result = cluster.change_membership(UpdateAddress(N1, "host:1"))
    assert isinstance(result, Membership)
    for number in range(50):
        cluster.commit(append("a", b"%d" % number * 40))
    cluster.partitioned = set()
    cluster.tick(20)
    assert "n3" in cluster.nodes_with_event(SnapshotInstalled)
    assert cluster.nodes["n3"].replica.core.membership == result
    assert ("n3", MembershipApplied(result)) in cluster.events, "a snapshot should also report its membership"
    cluster.restart("n3")
    assert cluster.nodes["n3"].replica.core.membership == result


def test_node_joining_after_compaction_gets_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_compaction, "RETAINED_LOG_BYTES", 2_000)
    cluster = ReplicaCluster().boot()
    cluster.commit(create("a"))
    for number in range(50):
        cluster.commit(append("a", b"%d" % number * 40))
    cluster.join("n4")
    cluster.change_membership(Join(Member(N4, 4, auto_promote=True)))
    cluster.tick(CATCH_UP_TICKS + MAX_LAG_TICKS + 20)
    assert "n4" in cluster.nodes_with_event(SnapshotInstalled)
    assert "n4" in cluster.nodes_with_event(FeatureLevelApplied), "a snapshot should also report its feature level"
    assert cluster.nodes["n4"].replica.core.membership.voters == (N1, N2, N3, N4)
    assert cluster.nodes["n4"].content("a") == cluster.nodes["n1"].content("a")


def test_removal_cancels_snapshot_transfer(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: a sole member gets no ticks, so the transfer never timed out and pinned deleted data."""
    monkeypatch.setattr(log_compaction, "RETAINED_LOG_BYTES", 2_000)
    cluster = ReplicaCluster().boot()
    cluster.commit(create("a"))
    for number in range(50):
        cluster.commit(append("a", b"%d" % number * 40))
    cluster.join("n4")
    cluster.message_filter = lambda sender, to, message: not isinstance(message, SnapshotChunk)
    cluster.change_membership(Join(Member(N4, 4, auto_promote=True)))
    cluster.tick(10)
    sender = cluster.leader.replica._snapshots.sender
    assert sender.pinned_index is not None
    cluster.change_membership(Remove(N4))
    assert sender.pinned_index is None


@pytest.mark.parametrize(("instance_id", "is_sole"), [(7, True), (8, False)])
def test_other_instance_of_only_member_is_not_sole_member(instance_id: int, *, is_sole: bool) -> None:
    """A replacement node passes this old membership while it replays the log, and still needs ticks then."""
    identity = ReplicaIdentity(
        node=N1, initial_membership=Membership((Member(N1, 7),)), run_id=1, instance_id=instance_id
    )
    replica = Replica(identity, MemoryKv(), Now(0, 0), random=lambda _: 0)
    assert (replica.is_sole_member, replica.is_sole_voter) == (is_sole, is_sole)
