"""Helpers for tests in which a follower needs entries that the other members have compacted."""

import pytest

from durable_streams_cluster.replica import log_compaction
from durable_streams_cluster.replica.messages import PeerMessage, SnapshotChunk
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import ColumnFamily
from durable_streams_cluster.streams.commands import Delete
from durable_streams_cluster.streams.outcomes import Created
from tests.cluster.replica.harness import Node, append, create
from tests.cluster.replica.three_replicas import ReplicaCluster

BODY = bytes(1_000)
INACTIVE_TICKS = 60
"""After this many ticks, the leader no longer retains its log for a partitioned follower."""


@pytest.fixture(autouse=True)
def short_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_compaction, "RETAINED_LOG_BYTES", 20_000)


def make_lagging_cluster(appends: int = 100) -> ReplicaCluster:
    """Return a cluster in which ``n3`` is partitioned, needs a snapshot, and still has the deleted stream ``old``."""
    cluster = ReplicaCluster().boot()
    for path in ("old", "kept"):
        assert isinstance(cluster.commit(create(path, ttl_s=3600)), Created)
        cluster.commit(append(path, b"first"))
    cluster.tick(10)
    cluster.partitioned.add("n3")
    cluster.tick(INACTIVE_TICKS)
    cluster.commit(Delete("old"))
    batch_size = max(1, appends // 100)  # About 100 log entries, however large the snapshot is.
    for number in range(appends):
        cluster.leader.propose(append("kept", b"%d" % (number % 10) + BODY), object())
        if number % batch_size == 0:
            cluster.settle()
    cluster.commit(create("new"))
    cluster.tick(2)
    assert cluster.leader.replica.core.log.first > 10
    return cluster


def dump_state(node: Node) -> dict[bytes, bytes]:
    """Return the node's data with install epochs normalized, and assert that no other epoch has keys left."""
    installs = node.kv.get(ColumnFamily.DATA, keys.INSTALL_EPOCHS)
    epoch = codecs.decode_install_epochs(installs).current if installs is not None else 0
    state = {}
    for key, value in node.kv.scan(ColumnFamily.DATA, b"", b"\xff"):
        assert keys.epoch_of(key) in (None, epoch), f"key from an obsolete epoch: {key!r}"
        if key[:1] != b"I":
            state[keys.with_epoch(key, 0)] = value
    return state


def assert_converged(cluster: ReplicaCluster) -> None:
    cluster.tick(20)
    first, second, third = (dump_state(node) for node in cluster.nodes.values())
    assert first == second == third


def record_chunks(cluster: ReplicaCluster) -> list[tuple[int, int]]:
    """Return a list that records the attempt and number of every chunk sent from now on."""
    chunks: list[tuple[int, int]] = []
    previous_filter = cluster.message_filter

    def record(sender: str, to: str, message: PeerMessage) -> bool:
        if isinstance(message, SnapshotChunk):
            chunks.append((message.attempt, message.number))
        return previous_filter(sender, to, message)

    cluster.message_filter = record
    return chunks


def deliver_partial_snapshot(cluster: ReplicaCluster, last_chunk: int) -> None:
    """Deliver the snapshot to ``n3`` up to chunk ``last_chunk``, and drop the later chunks."""
    cluster.message_filter = lambda sender, to, message: (
        not (isinstance(message, SnapshotChunk) and message.number > last_chunk)
    )
    cluster.partitioned.clear()
    cluster.tick(5)
    cluster.message_filter = lambda sender, to, message: True
