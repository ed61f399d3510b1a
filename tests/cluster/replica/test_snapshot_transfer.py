"""Snapshot chunk transfer: retransmission, flow control and rate limiting."""

import pytest

from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.replica import snapshots
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.messages import PeerMessage, SnapshotChunk, SnapshotChunkAck
from durable_streams_cluster.replica.snapshots import (
    RESEND_TICKS,
    SEND_TIMEOUT_TICKS,
    SnapshotInstalled,
)
from durable_streams_cluster.storage.kv import WriteBatch
from tests.cluster.replica.harness import append
from tests.cluster.replica.lagging_follower import (  # noqa: F401
    INACTIVE_TICKS,
    assert_converged,
    deliver_partial_snapshot,
    make_lagging_cluster,
    record_chunks,
    short_logs,
)


@pytest.mark.slow
def test_resumes_from_first_unacked_chunk_after_disconnect() -> None:
    cluster = make_lagging_cluster(4000)
    deliver_partial_snapshot(cluster, 6)
    chunks = record_chunks(cluster)
    cluster.leader.replica.report_unreachable(cluster.nodes["n3"].replica.identity.node)
    cluster.tick(20)
    assert chunks[0][1] == 7
    assert len({attempt for attempt, _ in chunks}) == 1
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"]
    assert_converged(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("reached", [0, 6])
def test_unreachable_follower_gets_one_chunk_per_tick(reached: int) -> None:
    """Each send fails at once. If that triggered another step, the leader would spin in a busy loop."""
    cluster = make_lagging_cluster(4000)
    deliver_partial_snapshot(cluster, reached)
    send_count = 0

    def fail_chunk_sends(sender: str, to: str, message: PeerMessage) -> bool:
        nonlocal send_count
        if isinstance(message, SnapshotChunk):
            send_count += 1
            cluster.nodes[sender].replica.report_unreachable(cluster.nodes[to].replica.identity.node)
        return not isinstance(message, SnapshotChunk)

    cluster.message_filter = fail_chunk_sends
    cluster.leader.replica.report_unreachable(cluster.nodes["n3"].replica.identity.node)
    cluster.tick(20)
    assert 10 < send_count <= 20
    cluster.message_filter = lambda sender, to, message: True
    cluster.tick(20)
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"]
    assert_converged(cluster)


@pytest.mark.slow
def test_resends_chunks_after_lost_ack() -> None:
    cluster = make_lagging_cluster(4000)
    cluster.message_filter = lambda sender, to, message: (
        not (isinstance(message, SnapshotChunkAck) and message.number > 4)
    )
    cluster.partitioned.clear()
    cluster.tick(5)
    cluster.message_filter = lambda sender, to, message: True
    chunks = record_chunks(cluster)
    cluster.leader.replica.report_unreachable(cluster.nodes["n3"].replica.identity.node)
    cluster.tick(20)
    assert chunks[0][1] == 5
    assert len({attempt for attempt, _ in chunks}) == 1
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"]
    assert_converged(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("reached", [0, 1, 6])
def test_follower_restart_starts_new_attempt_immediately(reached: int) -> None:
    cluster = make_lagging_cluster(4000)
    deliver_partial_snapshot(cluster, reached)
    cluster.restart("n3")
    cluster.leader.replica.report_unreachable(cluster.nodes["n3"].replica.identity.node)
    chunks = record_chunks(cluster)
    cluster.tick(40)
    assert len({attempt for attempt, number in chunks if number == 0}) == 1
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"]
    assert_converged(cluster)


@pytest.mark.slow
def test_snapshot_is_rate_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "BYTES_PER_TICK", 300_000)
    cluster = make_lagging_cluster(4000)
    chunks = record_chunks(cluster)
    cluster.partitioned.clear()
    by_tick = []
    while not cluster.nodes_with_event(SnapshotInstalled):
        before = len(chunks)
        cluster.tick()
        by_tick.append(len(chunks) - before)
    assert max(by_tick) <= 2, "at most two chunks of 256 KiB fit the rate limit"
    assert sum(by_tick) > 10
    assert_converged(cluster)


def test_large_appends_stay_within_the_window() -> None:
    """Regression test: four large chunks overflowed a slow network's queue, so every attempt failed after the third."""
    cluster = make_lagging_cluster()
    for _ in range(6):
        cluster.commit(append("kept", bytes(2 * MIB)))
    in_flight = 0

    def drop_acks(_: str, __: str, message: PeerMessage) -> bool:
        nonlocal in_flight
        if isinstance(message, SnapshotChunk):
            in_flight += sum(len(value) for _, value in message.pairs)
        return not isinstance(message, SnapshotChunkAck)

    cluster.message_filter = drop_acks
    cluster.partitioned.clear()
    cluster.tick(5)
    assert 0 < in_flight <= snapshots.WINDOW_BYTES + snapshots.CHUNK_BYTES
    cluster.message_filter = lambda *_: True
    cluster.leader.replica.report_unreachable(cluster.nodes["n3"].replica.identity.node)
    cluster.tick(40)
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"]
    assert_converged(cluster)


def test_does_not_resend_chunk_that_is_in_transit() -> None:
    """Regression test: on a slow network, the duplicate filled the queue, and the transfer restarted indefinitely."""
    cluster = make_lagging_cluster()
    for _ in range(3):
        cluster.commit(append("kept", bytes(16 * MIB)))
    in_flight: list[SnapshotChunk] = []

    def drop_acks(_: str, __: str, message: PeerMessage) -> bool:
        if isinstance(message, SnapshotChunk):
            in_flight.append(message)
        return not isinstance(message, SnapshotChunkAck)

    cluster.message_filter = drop_acks
    cluster.partitioned.clear()
    cluster.tick(20)
    cluster.tick(2 * SEND_TIMEOUT_TICKS, transferring=cluster.nodes)
    assert len({chunk.number for chunk in in_flight}) == len(in_flight)
    assert len({chunk.attempt for chunk in in_flight}) == 1
    cluster.tick(RESEND_TICKS)
    assert len({chunk.number for chunk in in_flight}) < len(in_flight)


@pytest.mark.slow
def test_resends_silently_dropped_chunks() -> None:
    cluster = make_lagging_cluster(4000)
    deliver_partial_snapshot(cluster, 6)
    chunks = record_chunks(cluster)
    cluster.tick(RESEND_TICKS + 5)
    assert len({attempt for attempt, _ in chunks}) == 1
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"]
    assert_converged(cluster)


@pytest.mark.slow
def test_accepts_chunks_queued_during_write_stall() -> None:
    """Regression test: the node forgot its leader during the stall and dropped chunks until the next heartbeat."""
    cluster = make_lagging_cluster(4000)
    node = cluster.nodes["n3"]
    chunks = record_chunks(cluster)
    cluster.partitioned.clear()
    while not any(number > 5 for _, number in chunks):
        for member in cluster.nodes.values():
            member.replica.tick()
        cluster.run_round()
    original_step, node.step = node.step, lambda: Effects(WriteBatch())  # type: ignore[method-assign]
    for _ in range(3):
        cluster.run_round()
    for _ in range(INACTIVE_TICKS + 30):
        node.replica.tick()
    node.step = original_step  # type: ignore[method-assign]
    cluster.tick(20)
    assert len({attempt for attempt, _ in chunks}) == 1
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"]
    assert_converged(cluster)


@pytest.mark.slow
def test_transfer_to_dead_follower_times_out_despite_restarts() -> None:
    cluster = make_lagging_cluster(4000)
    deliver_partial_snapshot(cluster, 1)
    cluster.partitioned.add("n3")
    leader = cluster.leader.replica
    for _ in range(SEND_TIMEOUT_TICKS + 10):
        leader.report_unreachable(cluster.nodes["n3"].replica.identity.node)
        cluster.tick()
    assert leader._snapshots.sender.pinned_index is None, "the snapshot should no longer be pinned"
