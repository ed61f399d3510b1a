"""A follower with a full disk rejects entries, serves the data that it has, and catches up when space is freed."""

from functools import partial

import pytest

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.driver.leader_transfer import choose_transferee
from durable_streams_cluster.raft import (
    FULL_DISK_MESSAGE_BYTES,
    ZERO_ENTRY_ID,
    AppendEntries,
    DiskPressure,
    Entry,
    EntryId,
    EntryKind,
)
from durable_streams_cluster.replica import log_compaction
from durable_streams_cluster.replica.follower_admission import FollowerAdmission
from durable_streams_cluster.replica.messages import PeerMessage, SnapshotChunk
from durable_streams_cluster.replica.read_barrier import ReadBarrier
from durable_streams_cluster.replica.snapshots import SEND_TIMEOUT_TICKS, SnapshotInstalled, SnapshotSent
from durable_streams_cluster.streams.commands import Delete
from durable_streams_cluster.streams.outcomes import Deleted
from tests.cluster.replica.harness import Policy, append, create
from tests.cluster.replica.three_replicas import NAMES, ReplicaCluster

T1 = Term(1)
T2 = Term(2)


def make_append(size: int, term: Term = T1) -> AppendEntries:
    return AppendEntries(
        term, ZERO_ENTRY_ID, (Entry(term, Index(1), EntryKind.COMMANDS, 1, 0, 0, bytes(size)),), Index(0)
    )


def make_chunk(size: int) -> SnapshotChunk:
    return SnapshotChunk(T1, 1, 0, EntryId(T1, Index(9)), ((b"k", bytes(size - 1)),), 0)


class Follower:
    """A ``FollowerAdmission`` on a disk with ``free`` bytes."""

    def __init__(self, free: int) -> None:
        self.admission = FollowerAdmission()
        self.policy = Policy()
        self.policy.disk_pressure = lambda incoming: DiskPressure.FULL if incoming > free else DiskPressure.HIGH
        self.policy.has_emergency_space = lambda _: False
        self.begin_step = partial(self.admission.begin_step, policy=self.policy)
        self.admit_chunk = partial(self.admission.admit_chunk, policy=self.policy)


class FakeCore:
    """A fake Raft core that records the disk pressure in effect for each message."""

    def __init__(self) -> None:
        self.term = T1
        self.disk_pressure = DiskPressure.NORMAL
        self.pressures: list[DiskPressure] = []

    def set_disk_pressure(self, pressure: DiskPressure) -> None:
        self.disk_pressure = pressure

    def step(self, sender: NodeId, message: AppendEntries) -> None:
        self.pressures.append(self.disk_pressure)


def deliver_entry(follower: Follower, size: int, term: Term = T1, core: FakeCore | None = None) -> DiskPressure:
    core = core or FakeCore()
    follower.admission.step_entries(core, NodeId("n2"), make_append(size, term), follower.policy)  # type: ignore[arg-type]
    (pressure,) = core.pressures
    return pressure


def test_counts_all_bytes_accepted_in_one_step() -> None:
    follower = Follower(100)
    assert follower.begin_step(T1) is DiskPressure.HIGH
    assert deliver_entry(follower, 60) is DiskPressure.HIGH
    assert deliver_entry(follower, 60) is DiskPressure.FULL
    assert follower.begin_step(T1) is DiskPressure.HIGH, "a new step should reset the accepted bytes"
    assert follower.admit_chunk(make_chunk(60))
    assert not follower.admit_chunk(make_chunk(60))
    assert follower.admit_chunk(make_chunk(40)), "a rejected chunk should not be counted"


def test_reports_full_until_rejected_entry_fits() -> None:
    follower = Follower(100)
    assert deliver_entry(follower, 200) is DiskPressure.FULL
    assert follower.begin_step(T1) is DiskPressure.FULL, "otherwise the leader would resend the entry in vain"
    assert follower.begin_step(T2) is DiskPressure.HIGH, "a new leader may not have the entry"
    follower.policy.disk_pressure = lambda incoming: DiskPressure.FULL if incoming > 300 else DiskPressure.HIGH
    assert follower.begin_step(T1) is DiskPressure.HIGH
    assert deliver_entry(follower, 200) is DiskPressure.HIGH
    follower.policy.disk_pressure = lambda incoming: DiskPressure.FULL if incoming > 100 else DiskPressure.HIGH
    assert follower.begin_step(T1) is DiskPressure.HIGH, "the entry was accepted, so its size no longer counts"


def test_remembers_largest_rejected_message() -> None:
    follower = Follower(100)
    assert deliver_entry(follower, 200) is DiskPressure.FULL
    assert deliver_entry(follower, 10) is DiskPressure.FULL, "the preceding entry is missing"
    follower.policy.disk_pressure = lambda incoming: DiskPressure.FULL if incoming > 150 else DiskPressure.HIGH
    assert follower.begin_step(T1) is DiskPressure.FULL


def test_stale_term_does_not_affect_pressure() -> None:
    follower = Follower(100)
    core = FakeCore()
    core.term = T2
    assert deliver_entry(follower, 200, T2) is DiskPressure.FULL
    assert deliver_entry(follower, 10, T1, core) is DiskPressure.NORMAL, "the pressure should be unchanged"
    assert follower.begin_step(T2) is DiskPressure.FULL


def test_full_disk_accepts_small_entries_but_reports_full() -> None:
    follower = Follower(-1)
    core = FakeCore()
    follower.policy.has_emergency_space = lambda incoming: incoming <= FULL_DISK_MESSAGE_BYTES + 100
    assert deliver_entry(follower, FULL_DISK_MESSAGE_BYTES, core=core) is DiskPressure.HIGH
    assert core.disk_pressure is DiskPressure.FULL
    assert deliver_entry(follower, 101) is DiskPressure.FULL, "earlier bytes of the same step should count"
    follower.begin_step(T1)
    assert deliver_entry(follower, FULL_DISK_MESSAGE_BYTES + 1) is DiskPressure.FULL


def set_pressure(cluster: ReplicaCluster, name: str, pressure: DiskPressure = DiskPressure.FULL) -> None:
    cluster.nodes[name].policy.disk_pressure = lambda _: pressure


def follower_of(cluster: ReplicaCluster) -> str:
    return next(name for name in NAMES if cluster.nodes[name] is not cluster.leader)


def test_full_follower_serves_only_linearizable_reads() -> None:
    cluster = ReplicaCluster().boot()
    cluster.commit(create("s"))
    cluster.commit(append("s", b"had "))
    cluster.tick(5)
    name = follower_of(cluster)
    node = cluster.nodes[name]
    set_pressure(cluster, name)
    cluster.tick(5)
    node.replica.read(ReadBarrier("read", node.monotonic_ms))
    completed = completed_reads(cluster, name)
    assert "read" in completed
    assert node.content("s") == b"had "
    cluster.commit(append("s", b"new "))
    node.replica.read(ReadBarrier("later", node.monotonic_ms))
    assert "later" not in completed_reads(cluster, name), "the follower lacks an acknowledged write"
    set_pressure(cluster, name, DiskPressure.HIGH)
    assert "later" in completed_reads(cluster, name)
    assert node.content("s") == b"had new "


def test_full_follower_does_not_confirm_skewed_leader_clock() -> None:
    cluster = ReplicaCluster().boot()
    cluster.commit(create("s"))
    leader = cluster.leader
    leader.wall_ms += 3_600_000
    set_pressure(cluster, follower_of(cluster))
    cluster.tick(10)
    for number in range(20):
        cluster.commit(append("s", b"%d" % number))
        core = leader.replica.core
        assert core.clock_skew.is_untrusted(core.membership.voters, leader.monotonic_ms, leader.wall_ms)
        cluster.tick()


def completed_reads(cluster: ReplicaCluster, name: str) -> list[object]:
    """Run 20 ticks, and return the tokens of the reads that passed the barrier on this node."""
    node = cluster.nodes[name]
    completed = list[object]()
    written = node.replica.on_written

    def recording_written() -> list[object]:
        tokens = written()
        completed.extend(tokens)
        return tokens

    node.replica.on_written = recording_written  # type: ignore[method-assign]
    cluster.tick(20)
    node.replica.on_written = written  # type: ignore[method-assign]
    return completed


def test_full_follower_does_not_campaign() -> None:
    cluster = ReplicaCluster().boot()
    set_pressure(cluster, follower_of(cluster))
    leader = cluster.leader
    term = cluster.leader.replica.core.term
    for number in range(20):
        cluster.commit(create(f"s{number}"))
        cluster.tick(10)
    assert (cluster.leader, cluster.leader.replica.core.term) == (leader, term)


def test_rejected_snapshot_is_resent_after_space_is_freed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_compaction, "RETAINED_LOG_BYTES", 20_000)
    cluster = ReplicaCluster().boot()
    name = follower_of(cluster)
    cluster.commit(create("s"))
    cluster.partitioned = {name}
    cluster.tick(60)  # The leader stops retaining its log for the follower.
    for _ in range(100):
        cluster.commit(append("s", bytes(1000)))
    cluster.partitioned = set()
    chunks: list[SnapshotChunk] = []

    def fill_disk_on_chunk(sender: str, to: str, sent: PeerMessage) -> bool:
        if isinstance(sent, SnapshotChunk):
            chunks.append(sent)
            set_pressure(cluster, name)
        return True

    cluster.message_filter = fill_disk_on_chunk
    cluster.tick(60)
    assert chunks, "the transfer should have started"
    assert not cluster.nodes_with_event(SnapshotInstalled)
    cluster.tick(SEND_TIMEOUT_TICKS)
    chunk_count = len(chunks)
    cluster.tick(SEND_TIMEOUT_TICKS)
    assert len(chunks) == chunk_count, "the transfer should not restart while the disk is full"
    cluster.message_filter = lambda *_: True
    set_pressure(cluster, name, DiskPressure.NORMAL)
    cluster.tick(60)
    assert cluster.nodes_with_event(SnapshotInstalled) == [name]
    assert cluster.nodes_with_event(SnapshotSent)
    assert cluster.nodes[name].content("s") == cluster.leader.content("s")


def test_transferee_choice_prefers_free_space() -> None:
    cluster = ReplicaCluster().boot()
    cluster.commit(create("s"))
    replica = cluster.leader.replica
    one, other = (name for name in NAMES if cluster.nodes[name] is not cluster.leader)
    assert choose_transferee(replica.core) in (one, other)
    for name, healthy in ((one, other), (other, one)):
        set_pressure(cluster, name, DiskPressure.MODERATE)
        set_pressure(cluster, healthy, DiskPressure.NORMAL)
        cluster.tick(5)
        assert (
            choose_transferee(replica.core) == choose_transferee(replica.core, DiskPressure.NORMAL) == NodeId(healthy)
        )
    set_pressure(cluster, one, DiskPressure.HIGH)
    set_pressure(cluster, other, DiskPressure.HIGH)
    cluster.tick(5)
    assert choose_transferee(replica.core, DiskPressure.NORMAL) is None
    assert choose_transferee(replica.core) in (one, other), "a leader that shuts down still needs a transferee"


def test_transferee_choice_prefers_caught_up_voter() -> None:
    cluster = ReplicaCluster().boot()
    replica = cluster.leader.replica
    one, other = (name for name in NAMES if cluster.nodes[name] is not cluster.leader)
    set_pressure(cluster, one, DiskPressure.MODERATE)
    cluster.tick(5)
    cluster.message_filter = lambda _, to, sent: to != other or not isinstance(sent, AppendEntries)
    cluster.commit(create("s"))
    cluster.tick(5)
    assert choose_transferee(replica.core) == NodeId(one)
    assert choose_transferee(replica.core, DiskPressure.NORMAL) == NodeId(other), (
        "a low-disk transfer needs a healthy disk"
    )
    set_pressure(cluster, one, DiskPressure.HIGH)
    cluster.tick(5)
    assert choose_transferee(replica.core) == NodeId(other)


def test_delete_and_transfer_work_when_all_disks_are_full() -> None:
    cluster = ReplicaCluster().boot()
    cluster.commit(create("s"))
    cluster.tick(5)
    for name in NAMES:
        set_pressure(cluster, name)
    cluster.tick(5)
    token = object()
    cluster.leader.propose(Delete("s"), token)
    cluster.tick(10)
    assert isinstance(cluster.leader.outcomes[token], Deleted)
    old_leader = cluster.leader
    replica = cluster.leader.replica
    transferee = choose_transferee(replica.core)
    assert transferee is not None
    assert replica.transfer_leadership(transferee)
    cluster.tick(10)
    assert cluster.leader is cluster.nodes[transferee] is not old_leader
    assert cluster.leader.content("s") is None
