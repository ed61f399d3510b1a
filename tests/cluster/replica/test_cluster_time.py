"""Cluster time follows the leader's clock, regardless of drift on a follower."""

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import Membership
from durable_streams_cluster.raft.messages import Heartbeat
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.replica.identity import ReplicaIdentity
from durable_streams_cluster.replica.replica import Replica
from durable_streams_cluster.storage.memory import MemoryKv
from tests.cluster.replica.harness import step

LEADER = NodeId("n1")
HERE = NodeId("n2")
DAY_MS = 86_400_000


class Follower:
    def __init__(self) -> None:
        members = Membership.of(LEADER, HERE, "n3")
        self.kv = MemoryKv()
        self.replica = Replica(
            ReplicaIdentity(node=HERE, initial_membership=members, run_id=9), self.kv, Now(0, 0), random=lambda _: 0
        )

    def receive_heartbeat(self, cluster_ms: int, monotonic_ms: int) -> None:
        self.replica.deliver(LEADER, [Heartbeat(Term(1), Index(0), 0, cluster_ms)])
        self.kv.write(step(self.replica, Now(monotonic_ms, 0)).batch)
        self.replica.on_written()

    def time(self, monotonic_ms: int) -> int:
        return self.replica.time.at(Now(monotonic_ms, 0))


def test_heartbeats_correct_fast_follower_clock() -> None:
    """A drift of 100 ppm is nine seconds per day. As the leader, this node would expire every TTL that much early."""
    follower = Follower()
    for cluster_ms in range(0, DAY_MS, DAY_MS // 100):
        follower.receive_heartbeat(cluster_ms, cluster_ms + cluster_ms // 10_000)
    last = DAY_MS // 100 * 99
    monotonic_ms = last + last // 10_000
    assert follower.time(monotonic_ms) == last
    assert follower.time(monotonic_ms + 2_000) == last + 2_000, "time should advance from the last heartbeat"


def test_delayed_heartbeat_does_not_move_time_back() -> None:
    follower = Follower()
    follower.receive_heartbeat(5_000, 100)
    follower.receive_heartbeat(4_000, 200)
    assert follower.time(200) == 5_100
