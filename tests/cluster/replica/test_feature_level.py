"""Feature level negotiation between nodes that run different builds."""

import pytest

from durable_streams_cluster.common.errors import NewerBuildRequired
from durable_streams_cluster.common.formats import ADDED_AT_LEVEL
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.replica.feature_level import ROLLBACK_WINDOW_MS, FeatureLevels
from durable_streams_cluster.streams.outcomes import Created
from durable_streams_cluster.transport.handshake import Hello, PeerIdentity, encode_hello, validate_inbound_handshake
from durable_streams_cluster.transport.send_queue import Lane
from tests.cluster.replica.harness import Node, create
from tests.cluster.replica.three_replicas import NAMES, ReplicaCluster

N2 = NodeId("n2")
N3 = NodeId("n3")
DAY = 86_400_000
OLD = 1
NEW = 2


def make_leader_levels(last_entry_level: int | None = OLD, applied: int = 0, **peer_levels: int) -> FeatureLevels:
    levels = FeatureLevels(NEW, applied)
    for node, level in peer_levels.items():
        levels.record_peer_level(NodeId(node), level)
    levels.begin_term(last_entry_level)
    return levels


def test_new_cluster_uses_highest_common_level() -> None:
    levels = make_leader_levels(None, n2=NEW)
    levels.maybe_raise([N2, N3], 200)
    assert levels.active == NEW
    mixed = make_leader_levels(None, n2=NEW, n3=OLD)
    mixed.maybe_raise([N2, N3], 200)
    assert mixed.active == OLD


def test_level_is_raised_only_after_rollback_window() -> None:
    levels = make_leader_levels(n2=NEW, n3=OLD)
    levels.maybe_raise([N2, N3], DAY)
    levels.record_peer_level(N3, NEW)
    for elapsed_ms, expected in ((0, OLD), (ROLLBACK_WINDOW_MS - 1, OLD), (ROLLBACK_WINDOW_MS, NEW)):
        levels.maybe_raise([N2, N3], 2 * DAY + elapsed_ms)
        assert levels.active == expected


def test_downgrade_restarts_rollback_window() -> None:
    levels = make_leader_levels(n2=NEW, n3=NEW)
    levels.maybe_raise([N2, N3], DAY)
    levels.record_peer_level(N3, OLD)
    levels.maybe_raise([N2, N3], DAY + ROLLBACK_WINDOW_MS - 1)
    levels.record_peer_level(N3, NEW)
    levels.maybe_raise([N2, N3], DAY + ROLLBACK_WINDOW_MS)
    assert levels.active == OLD
    levels.maybe_raise([N2, N3], DAY + 2 * ROLLBACK_WINDOW_MS)
    assert levels.active == NEW


def test_new_leader_never_lowers_level() -> None:
    for levels in (make_leader_levels(NEW, n2=NEW), make_leader_levels(OLD, applied=NEW)):
        assert levels.active == NEW
        levels.record_peer_level(N3, OLD)  # n3 will stop at the next entry.
        levels.maybe_raise([N2, N3], DAY)
        assert levels.active == NEW


def test_leader_that_was_rolled_back_does_not_lower_level(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the next leader continued at the lower level, and the first use of an addition stopped all nodes."""
    monkeypatch.setitem(ADDED_AT_LEVEL, "PutPath", NEW)
    cluster = ReplicaCluster()
    for name in NAMES:
        cluster.nodes[name] = Node(name=name, voters=NAMES, level=NEW)
        cluster.nodes[name].replica.levels.record_peer_level(N3, OLD)
    cluster.boot()

    # n1 raises the level, and is rolled back before another node receives the entry.
    leader = cluster.nodes["n1"]
    cluster.partitioned.add("n1")
    leader.replica.core.feature_level = NEW
    leader.propose(create("first"))
    cluster.settle()
    cluster.nodes["n1"] = Node(leader.batches, name="n1", voters=NAMES, level=OLD)
    cluster.partitioned.clear()
    with pytest.raises(NewerBuildRequired):
        cluster.tick(60)
    assert cluster.nodes["n1"].replica.is_leader

    del cluster.nodes["n1"]
    cluster.tick(60)
    assert cluster.leader.replica.levels.applied == NEW
    assert isinstance(cluster.commit(create("second")), Created)


def test_older_build_does_not_serve_state_of_higher_level() -> None:
    """A crash can keep a node from recording the applied level in the ``format`` file."""
    newer = Node(level=NEW).boot()
    with pytest.raises(NewerBuildRequired):
        Node(newer.batches, level=OLD).boot()


@pytest.mark.parametrize("level", [OLD, NEW])
def test_handshake_carries_feature_level(level: int) -> None:
    hello = encode_hello(Hello(PeerIdentity("c-1", N2, 2, max_feature_level=level), N3, Lane.RAFT))
    peer, _ = validate_inbound_handshake(PeerIdentity("c-1", N3, 3), lambda _: None, hello)
    assert peer.max_feature_level == level
