"""Leadership moves away from stalled or slow storage, and stays where it is if no member is much faster."""

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import RaftConfig, StorageDelay
from durable_streams_cluster.raft.storage_health import SLOW_LEADER_TICKS
from tests.cluster.raft.cluster import Cluster

CONFIG = RaftConfig(heartbeat_ticks=3, election_ticks=10, stall_ticks=20)
N1 = NodeId("n1")
N2 = NodeId("n2")
N3 = NodeId("n3")
STALLED = StorageDelay(pending_ticks=CONFIG.stall_ticks)


def run(cluster: Cluster, ticks: int, **delays: StorageDelay) -> None:
    """Advance all members, with the given measurements of their storage."""
    for _ in range(ticks):
        for name in cluster.up:
            cluster.tick(name, delays.get(name))
            cluster.process_ready(name)
        cluster.settle()


@pytest.fixture
def cluster() -> Cluster:
    """Return a cluster that n1 leads. The members time out in the order of their names."""
    cluster = Cluster(3, CONFIG, lambda name, bound: 4 * (int(name[1:]) - 1) % bound)
    run(cluster, 15)
    assert list(cluster.leaders) == [N1]
    return cluster


def syncs(ticks: int) -> StorageDelay:
    return StorageDelay(sync_ticks=ticks)


def test_slow_leader_transfers_to_fast_voter(cluster: Cluster) -> None:
    run(cluster, SLOW_LEADER_TICKS - 1, n1=syncs(6), n2=syncs(6))
    assert list(cluster.leaders) == [N1]
    run(cluster, 1, n1=syncs(6), n2=syncs(6))
    assert list(cluster.leaders) == [N3]


@pytest.mark.parametrize(("leader", "followers"), [(3, 0), (10, 4), (10, 10)])
def test_leader_stays_unless_far_slower(cluster: Cluster, leader: int, followers: int) -> None:
    run(cluster, SLOW_LEADER_TICKS + 10, n1=syncs(leader), n2=syncs(followers), n3=syncs(followers))
    assert cluster.nodes[N1].core.term == 1


def test_leader_stays_if_slowness_is_interrupted(cluster: Cluster) -> None:
    run(cluster, SLOW_LEADER_TICKS - 1, n1=syncs(10))
    run(cluster, 1)
    run(cluster, 10, n1=syncs(10))
    assert cluster.nodes[N1].core.term == 1


def test_leadership_does_not_return_to_members_that_just_stalled(cluster: Cluster) -> None:
    run(cluster, 5, n2=STALLED, n3=STALLED)
    run(cluster, 5)
    run(cluster, 5, n1=STALLED)
    assert list(cluster.leaders) == [N1]
    run(cluster, 1, n1=StorageDelay(pending_ticks=3 * CONFIG.stall_ticks))
    assert list(cluster.leaders) == [N2], "a stall that does not end is worse"


def test_stalled_member_lets_healthy_one_win_election(cluster: Cluster) -> None:
    cluster.crash(N1, 0)
    run(cluster, 25, n2=STALLED)
    assert list(cluster.leaders) == [N3]


def test_stalled_member_ignores_transfer(cluster: Cluster) -> None:
    run(cluster, 1, n2=STALLED)
    cluster.transfer(N1, N2)
    run(cluster, 5, n2=STALLED)
    assert list(cluster.leaders) == [N1]


def test_stalled_member_is_elected_if_no_other_can_be(cluster: Cluster) -> None:
    cluster.crash(N1, 0)
    run(cluster, 60, n2=STALLED, n3=STALLED)
    assert list(cluster.leaders) == [N2]
