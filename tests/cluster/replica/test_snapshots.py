"""Snapshot installation is atomic: a follower serves either its previous state or the complete snapshot."""

import pytest

from durable_streams_cluster.common.errors import NewerBuildRequired
from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.raft import FEATURE_LEVEL, DiskPressure, EntryId, RequestVote
from durable_streams_cluster.replica import log_compaction
from durable_streams_cluster.replica.forwarding import RETRANSMIT_TICKS
from durable_streams_cluster.replica.messages import PeerMessage, SnapshotChunk, SnapshotChunkAck
from durable_streams_cluster.replica.snapshots import (
    RECEIVE_TIMEOUT_TICKS,
    SEND_TIMEOUT_TICKS,
    SnapshotInstalled,
    SnapshotSent,
)
from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.commands import Create, SetLifetime
from durable_streams_cluster.streams.outcomes import Appended, Created, LifetimeSet
from tests.cluster.replica.harness import Node, append, create
from tests.cluster.replica.lagging_follower import (  # noqa: F401
    BODY,
    INACTIVE_TICKS,
    assert_converged,
    deliver_partial_snapshot,
    dump_state,
    make_lagging_cluster,
    short_logs,
)
from tests.cluster.replica.three_replicas import ReplicaCluster


def test_lagging_follower_gets_snapshot() -> None:
    cluster = make_lagging_cluster()
    follower = cluster.nodes["n3"]
    assert follower.content("old") == b"first"
    cluster.partitioned.clear()
    cluster.tick(20)
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"]
    assert len(cluster.nodes_with_event(SnapshotSent)) == 1
    assert follower.content("old") is None
    assert follower.content("kept") == cluster.leader.content("kept")
    assert follower.content("new") == b""
    assert_converged(cluster)
    assert isinstance(cluster.commit(append("kept", b"after"), at="n3"), Appended)
    assert (follower.content("kept") or b"").endswith(b"after")
    assert_converged(cluster)


def withhold_final_chunk(cluster: ReplicaCluster) -> list[PeerMessage]:
    """Deliver a snapshot to ``n3`` except for its final chunk, and return a list with the withheld chunk."""
    withheld: list[PeerMessage] = []

    def withhold_final(sender: str, to: str, message: PeerMessage) -> bool:
        if isinstance(message, SnapshotChunk) and message.final and not withheld:
            withheld.append(message)
            return False
        return True

    cluster.message_filter = withhold_final
    cluster.partitioned.clear()
    cluster.tick(3)
    return withheld


def test_leader_retains_log_during_transfer() -> None:
    cluster = make_lagging_cluster()
    withheld = withhold_final_chunk(cluster)
    assert withheld
    for _ in range(100):
        cluster.commit(append("kept", BODY))
    cluster.message_filter = lambda sender, to, message: True
    cluster.nodes["n3"].replica.deliver(cluster.leader.replica.identity.node, withheld)
    cluster.tick(20)
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"], "one snapshot should be enough"
    assert_converged(cluster)


def test_leader_retains_log_up_to_snapshot_size(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test (simulator seed 1957): with less log retained, each snapshot required another one."""
    cluster = make_lagging_cluster(600)
    monkeypatch.setattr(log_compaction, "MAX_PINNED_LOG_BYTES", 50_000)
    withheld = withhold_final_chunk(cluster)
    for _ in range(300):
        cluster.commit(append("kept", BODY))
    cluster.nodes["n3"].replica.deliver(cluster.leader.replica.identity.node, withheld)
    cluster.tick(20)
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"], "one snapshot should be enough"
    for _ in range(100):
        cluster.commit(append("kept", BODY))
    assert_converged(cluster)
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"]


def test_write_retransmission_does_not_abort_snapshot() -> None:
    """Regression test: retransmitting a write after three seconds discarded the partially received snapshot.

    A longer transfer could never finish while the follower had requests pending.
    """
    cluster = make_lagging_cluster(600)
    withheld: list[PeerMessage] = []

    def withhold_final(sender: str, to: str, message: PeerMessage) -> bool:
        if isinstance(message, SnapshotChunk) and message.final:
            withheld.append(message)
            return False
        return True

    cluster.message_filter = withhold_final
    cluster.partitioned.clear()
    cluster.nodes["n3"].propose(append("kept", b"pending"))
    cluster.tick(3)
    assert withheld
    cluster.tick(RETRANSMIT_TICKS + 10)
    cluster.message_filter = lambda sender, to, message: True
    assert len(withheld) == 1
    cluster.nodes["n3"].replica.deliver(cluster.leader.replica.identity.node, withheld)
    cluster.settle()
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"], "one snapshot should be enough"
    assert_converged(cluster)


def test_failed_attempt_is_retried_and_cleaned_up() -> None:
    cluster = make_lagging_cluster(600)
    lost = 0

    def drop_second_chunk(sender: str, to: str, message: PeerMessage) -> bool:
        nonlocal lost
        if isinstance(message, SnapshotChunk) and message.number == 1 and lost < 2:
            lost += 1
            return False
        return True

    cluster.message_filter = drop_second_chunk
    cluster.partitioned.clear()
    cluster.tick(3 * SEND_TIMEOUT_TICKS)
    assert lost == 2
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"]
    assert_converged(cluster)


def test_partial_snapshot_on_full_disk_is_deleted() -> None:
    cluster = make_lagging_cluster(600)
    policy = cluster.nodes["n3"].policy
    received = set[int]()

    def fill_disk(_: str, to: str, message: PeerMessage) -> bool:
        if isinstance(message, SnapshotChunk):
            received.add(message.number)
            if message.number > 1:
                policy.disk_pressure = lambda _: DiskPressure.FULL
        return True

    cluster.message_filter = fill_disk
    cluster.partitioned.clear()
    cluster.tick(20)
    assert {0, 1, 2} <= received
    with pytest.raises(AssertionError, match="key from an obsolete epoch"):
        dump_state(cluster.nodes["n3"])
    cluster.tick(RECEIVE_TIMEOUT_TICKS + 20)
    dump_state(cluster.nodes["n3"])
    assert not cluster.nodes_with_event(SnapshotInstalled)
    cluster.message_filter = lambda *_: True
    policy.disk_pressure = lambda _: DiskPressure.NORMAL
    cluster.tick(SEND_TIMEOUT_TICKS)
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"]
    assert_converged(cluster)


def test_complete_snapshot_never_times_out() -> None:
    """The next step can be delayed for a long time, for example by a memtable flush."""
    cluster = make_lagging_cluster(600)
    node = cluster.nodes["n3"]
    cluster.partitioned.clear()
    for _ in range(1000):
        if node.replica._snapshots.complete is not None:
            break
        for member in cluster.nodes.values():
            member.replica.tick()
        cluster.run_round()
    assert node.replica._snapshots.complete is not None
    for _ in range(SEND_TIMEOUT_TICKS):
        node.replica.tick()
    assert not node.replica._snapshots.receiver.sweep(WriteBatch()), "the snapshot should not be garbage-collected"
    cluster.settle()
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"]
    assert_converged(cluster)


def test_crash_during_transfer_preserves_previous_state() -> None:
    cluster = make_lagging_cluster(600)
    cluster.message_filter = lambda sender, to, message: (
        not (isinstance(message, SnapshotChunk) and message.number == 2)
    )
    cluster.partitioned.clear()
    cluster.tick(5)
    cluster.restart("n3")
    cluster.tick(5)
    assert cluster.nodes["n3"].content("old") == b"first"
    assert cluster.nodes["n3"].content("kept") == b"first"
    cluster.message_filter = lambda sender, to, message: True
    for node in cluster.nodes.values():
        node.replica.report_unreachable(cluster.nodes["n3"].replica.identity.node)
    cluster.tick(20)
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"]
    assert_converged(cluster)


def test_installed_snapshot_survives_crash() -> None:
    cluster = make_lagging_cluster()
    cluster.partitioned.clear()
    while not cluster.nodes_with_event(SnapshotInstalled):
        cluster.tick()
    cluster.restart("n3")
    cluster.tick(30)
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"], "no second snapshot should be needed"
    assert_converged(cluster)


def test_new_leader_sends_its_own_snapshot() -> None:
    cluster = make_lagging_cluster(600)
    first = cluster.leader.replica.identity.node
    cluster.message_filter = lambda sender, to, message: not (isinstance(message, SnapshotChunk) and message.number > 1)
    cluster.partitioned.clear()
    cluster.tick(3)
    cluster.message_filter = lambda sender, to, message: True
    cluster.partitioned.add(first)
    cluster.tick(100)
    assert cluster.leader.replica.identity.node != first
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"]
    cluster.partitioned.clear()
    cluster.tick(50)
    assert_converged(cluster)


def test_ignores_duplicate_and_stale_chunks() -> None:
    cluster = make_lagging_cluster(600)
    chunks: list[tuple[str, PeerMessage]] = []

    def duplicate_messages(sender: str, to: str, message: PeerMessage) -> bool:
        if isinstance(message, SnapshotChunk):
            chunks.append((sender, message))
            for source, earlier in chunks:
                cluster.nodes[to].replica.deliver(cluster.nodes[source].replica.identity.node, [earlier])
        return (
            not isinstance(message, SnapshotChunkAck)
            or cluster.nodes[to].replica.deliver(  # type: ignore[func-returns-value]
                cluster.nodes[sender].replica.identity.node, [message, message]
            )
            is None
        )

    cluster.message_filter = duplicate_messages
    cluster.partitioned.clear()
    cluster.tick(20)
    assert len(chunks) > 2
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"]
    assert_converged(cluster)


def test_write_covered_by_snapshot_has_unknown_outcome() -> None:
    cluster = ReplicaCluster().boot()
    cluster.commit(create("s"))
    follower = cluster.nodes["n3"]
    leader = cluster.leader
    assert follower is not leader
    token = object()
    follower.propose(append("s", b"mine"), token)
    cluster._send("n3", follower.step())
    cluster.partitioned.add("n3")
    cluster.tick(INACTIVE_TICKS)
    for _ in range(100):
        cluster.commit(append("s", BODY))
    unknown: list[object] = []
    original_step = follower.step

    def recording_step() -> object:
        effects = original_step()
        unknown.extend(effects.unknown)
        return effects

    follower.step = recording_step  # type: ignore[method-assign,assignment]
    cluster.partitioned.clear()
    cluster.tick(20)
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"]
    assert unknown == [token]
    assert (leader.content("s") or b"").count(b"mine") == 1


def test_snapshot_includes_forks_and_sessions() -> None:
    cluster = make_lagging_cluster(60)
    from_stream = Create("fork", "text/plain", None, None, False, b"", None)
    assert isinstance(cluster.commit(from_stream), Created)
    cluster.partitioned.clear()
    assert_converged(cluster)


def test_snapshot_includes_changed_lifetime() -> None:
    cluster = make_lagging_cluster()
    assert isinstance(cluster.commit(SetLifetime("kept", None, 2**50)), LifetimeSet)
    for _ in range(100):  # Moves the change out of the retained log.
        cluster.commit(append("new", BODY))
    cluster.partitioned.clear()
    assert_converged(cluster)
    assert cluster.nodes_with_event(SnapshotInstalled) == ["n3"]
    view = StreamReader(cluster.nodes["n3"].kv)
    _, meta = view.find_live("kept")
    assert (meta.ttl_s, meta.expires_at_ms) == (None, 2**50)
    assert [len(view.due_expiries(wall=wall, until_ms=2**62, limit=9)) for wall in (False, True)] == [0, 1]


def test_snapshot_from_newer_build_stops_node_before_install() -> None:
    cluster = make_lagging_cluster()
    follower = cluster.nodes["n3"]
    follower.replica.levels.supported = cluster.leader.replica.store.applied.feature_level - 1
    cluster.partitioned.clear()
    with pytest.raises(NewerBuildRequired, match=r"the snapshot from n. needs feature level"):
        cluster.tick(20)
    assert follower.content("old") == b"first"


def test_snapshot_with_unknown_kind_of_key_is_not_reported_as_corruption() -> None:
    """Regression: the follower marked its intact store as corrupt."""
    cluster = make_lagging_cluster()
    batch = WriteBatch()
    batch.put(ColumnFamily.DATA, b"?unknown", b"")
    cluster.leader.kv.write(batch)
    cluster.partitioned.clear()
    with pytest.raises(NewerBuildRequired, match="unknown key"):
        cluster.tick(20)
    assert cluster.nodes["n3"].content("old") == b"first"


def test_chunk_staged_during_term_change_is_garbage_collected() -> None:
    cluster = make_lagging_cluster(4000)
    deliver_partial_snapshot(cluster, 1)
    node = cluster.nodes["n3"]
    leader = cluster.leader.replica
    receiver = node.replica._snapshots.receiver
    term = leader.core.term
    cluster.partitioned.add("n3")
    receiver.discard()
    cluster.settle()
    dump_state(node)
    last = EntryId(term, Index(1))
    chunk = SnapshotChunk(term, 99, 0, last, ((keys.listing("x", 0), b""),), 0)
    node.replica.deliver(leader.identity.node, [chunk, RequestVote(Term(term + 1), last, transfer=True)])
    cluster.settle()
    dump_state(node)


def test_leader_with_empty_log_after_snapshot_keeps_feature_level() -> None:
    """Regression test: with an empty log, the leader chose the highest level at once, which stopped older builds."""
    cluster = make_lagging_cluster()
    cluster.partitioned.clear()
    while not cluster.nodes_with_event(SnapshotInstalled):
        cluster.tick()
    before = cluster.nodes["n3"]
    assert before.replica.log.first > before.replica.log.last
    cluster.nodes["n3"] = node = Node(before.batches, name="n3", voters=("n1", "n2", "n3"), level=FEATURE_LEVEL + 1)
    cluster.tick(10)
    cluster.leader.replica.transfer_leadership(node.replica.identity.node)
    cluster.settle()
    assert cluster.leader is node
    assert node.replica.levels.active == FEATURE_LEVEL
