"""A replica whose state diverges from the majority detects this and stops."""

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.replica.state_hash import (
    MAX_RETAINED_HASHES,
    WINDOW_ENTRIES,
    HashMismatch,
    StateHasher,
    WindowHash,
)
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.streams.outcomes import Deleted, NotFound, Outcome
from tests.cluster.replica.harness import append, create
from tests.cluster.replica.three_replicas import NAMES, ReplicaCluster


def run_appends(cluster: ReplicaCluster, rounds: int) -> None:
    for number in range(rounds):
        cluster.commit(append("s", b"%d" % number), at=f"n{number % 3 + 1}")
        cluster.tick()


def test_identical_replicas_have_equal_hashes() -> None:
    cluster = ReplicaCluster().boot()
    cluster.commit(create("s"))
    run_appends(cluster, 3 * WINDOW_ENTRIES)
    cluster.restart("n2")
    run_appends(cluster, 3 * WINDOW_ENTRIES)


def corrupt_state(cluster: ReplicaCluster, name: str) -> None:
    """Corrupt a node's state by making a stream's tail one byte too long, and restart the node."""
    node = cluster.nodes[name]
    view = node.replica.store.committed
    ref = view.find("s")
    assert ref is not None
    meta = view.meta(ref)
    assert meta is not None
    batch = WriteBatch()
    batch.put(ColumnFamily.DATA, keys.meta(ref.slot, 0, ref.id), codecs.encode_meta(replace(meta, tail=meta.tail + 1)))
    node.batches.append(batch)
    node.synced = len(node.batches)
    cluster.restart(name)
    cluster.tick(10)


def follower_of(cluster: ReplicaCluster) -> str:
    return next(name for name, node in cluster.nodes.items() if node is not cluster.leader)


def run_until_divergence(cluster: ReplicaCluster) -> str:
    """Append until a node stops because it disagrees with the majority, and return its name."""
    with pytest.raises(CorruptData, match=r"differs from that of the majority \(n\d, n\d\): this node has") as raised:
        run_appends(cluster, 3 * WINDOW_ENTRIES)
    others = str(raised.value).partition(" majority (")[2][:6]
    return next(name for name in NAMES if name not in others)


def test_corrupt_follower_stops() -> None:
    cluster = ReplicaCluster().boot()
    cluster.commit(create("s"))
    run_appends(cluster, 10)
    corrupted = follower_of(cluster)
    corrupt_state(cluster, corrupted)
    assert run_until_divergence(cluster) == corrupted


def test_corrupt_leader_stops() -> None:
    """Regression test: the followers used to stop, and were then restored from the corrupt leader."""
    cluster = ReplicaCluster().boot()
    cluster.commit(create("s"))
    run_appends(cluster, 10)
    corrupted = follower_of(cluster)
    corrupt_state(cluster, corrupted)
    assert cluster.leader.replica.transfer_leadership(NodeId(corrupted))
    cluster.tick(5)
    assert cluster.leader is cluster.nodes[corrupted]
    assert run_until_divergence(cluster) == corrupted


def test_mismatch_without_majority_is_reported_but_not_fatal() -> None:
    cluster = ReplicaCluster().boot()
    cluster.commit(create("s"))
    run_appends(cluster, 10)
    corrupted = follower_of(cluster)
    corrupt_state(cluster, corrupted)
    partitioned = next(name for name in NAMES if name != corrupted and cluster.nodes[name] is not cluster.leader)
    cluster.partitioned = {partitioned}
    connected = [name for name in NAMES if name != partitioned]
    for number in range(3 * WINDOW_ENTRIES):
        cluster.commit(append("s", b"%d" % number), at=connected[number % 2])
    assert sorted(cluster.nodes_with_event(HashMismatch)) == connected  # Each node reports the mismatch once.
    cluster.partitioned = set()
    assert run_until_divergence(cluster) == corrupted


def make_hasher(*outcomes: Outcome) -> StateHasher:
    hasher = StateHasher()
    hasher.finish_entry(Index(WINDOW_ENTRIES))
    for outcome in outcomes:
        hasher.update([outcome], [])
    return hasher


VOTERS = (NodeId("n1"), NodeId("n2"), NodeId("n3"))


def test_compares_hashes_in_either_arrival_order() -> None:
    window = Index(2 * WINDOW_ENTRIES)
    first = make_hasher(NotFound())
    first.finish_entry(window)
    (remote,) = first.compare(VOTERS, is_leader=True)
    assert not first.compare(VOTERS, is_leader=True)  # A hash is broadcast only once.
    late = make_hasher(NotFound())
    late.on_peer_hash(VOTERS[0], remote)
    late.finish_entry(window)
    assert not late.compare(VOTERS, is_leader=False)
    assert not late.mismatches
    for is_late in (False, True):
        other = make_hasher(Deleted(soft=True))
        if not is_late:
            other.finish_entry(window)
        other.on_peer_hash(VOTERS[0], remote)
        if is_late:
            other.finish_entry(window)
        (local,) = other.compare(VOTERS, is_leader=False)
        assert local.last_index == remote.last_index
        assert local.crc != remote.crc
        assert other.mismatches == [HashMismatch(window, VOTERS[0])]
        other.on_peer_hash(VOTERS[1], remote)
        with pytest.raises(CorruptData):
            other.compare(VOTERS, is_leader=False)


def test_learners_do_not_count_toward_majority() -> None:
    window = Index(2 * WINDOW_ENTRIES)
    local = make_hasher(NotFound())
    local.finish_entry(window)
    for other in ("n4", "n5"):
        local.on_peer_hash(NodeId(other), WindowHash(window, 0))
    assert len(local.compare(VOTERS, is_leader=True)) == 1


def test_skips_window_started_by_previous_run() -> None:
    hasher = StateHasher()
    hasher.update([NotFound()], [])
    hasher.finish_entry(Index(WINDOW_ENTRIES))
    assert not hasher.compare(VOTERS, is_leader=True)
    hasher.finish_entry(Index(2 * WINDOW_ENTRIES))
    assert len(hasher.compare(VOTERS, is_leader=True)) == 1


def test_retained_hashes_are_bounded() -> None:
    hasher = make_hasher()
    for number in range(2, 10 * MAX_RETAINED_HASHES):
        hasher.on_peer_hash(NodeId("n1"), WindowHash(Index(number * WINDOW_ENTRIES), 1))
        hasher.finish_entry(Index(number * WINDOW_ENTRIES))
        hasher.compare(VOTERS, is_leader=False)
    assert len(hasher._local) == len(hasher._broadcast_indexes) == MAX_RETAINED_HASHES
    assert len(hasher._remote) == 4 * MAX_RETAINED_HASHES
    assert not hasher._pending
