"""Forwarding of writes and reads to the leader: retransmission, ordering and rejection."""

from functools import partial

import msgspec
import pytest

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import MAX_ENTRY_BYTES, MIB
from durable_streams_cluster.raft import Entry, EntryId, EntryKind, Membership
from durable_streams_cluster.raft.messages import AppendEntries, Heartbeat, TimeoutNow, entry_crc
from durable_streams_cluster.replica import proposer
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.forwarding import BYTES_PER_TICK, RETRANSMIT_TICKS, ForwardSequencer
from durable_streams_cluster.replica.identity import ReplicaIdentity
from durable_streams_cluster.replica.messages import (
    ForwardedBatch,
    ForwardRejection,
    ReadIndexRequest,
    ReadIndexResponse,
    RejectReason,
)
from durable_streams_cluster.replica.read_barrier import ReadBarrier, ReadBarrierQueue
from durable_streams_cluster.replica.replica import Replica
from durable_streams_cluster.storage.codecs import Origin, Proposal, encode_proposals
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.streams.commands import (
    Command,
    Delete,
    RenewLease,
    SetWriteMode,
    WriteMode,
    consumes_disk_space,
    estimate_size,
)
from durable_streams_cluster.transport import codec
from durable_streams_proto.slots import REVOCATION_STREAM
from tests.cluster.replica.harness import Policy, append, create, step
from tests.cluster.replica.three_replicas import ReplicaCluster

LEADER = NodeId("n1")
HERE = NodeId("n2")
NEXT = NodeId("n3")
TERM = Term(1)


class Follower:
    """A follower replica whose leader is simulated by the test."""

    def __init__(self, run_id: int = 9) -> None:
        self.kv = MemoryKv()
        members = Membership.of(LEADER, HERE, "n3")
        self.replica = Replica(
            ReplicaIdentity(node=HERE, initial_membership=members, run_id=run_id),
            self.kv,
            Now(0, 0),
            random=lambda _: 0,
        )
        self.last = EntryId(Term(0), Index(0))
        self.leader_last = Index(0)
        self.replica.deliver(LEADER, [Heartbeat(TERM, Index(0), 0)])
        self.step()

    def propose(self, command: Command, token: object) -> None:
        self.replica.propose(command, token, estimate_size(command), 0)

    def step(self) -> Effects:
        effects = step(self.replica, Now(0, 0))
        self.kv.write(effects.batch)
        self.replica.on_written()
        if effects.must_sync:
            self.replica.on_durable(effects.ready_seq)
        return effects

    def tick(self) -> Effects:
        """Advance one tick and deliver a heartbeat from the leader."""
        self.replica.tick()
        self.replica.deliver(LEADER, [Heartbeat(TERM, self.last.index, 0, 0, self.leader_last)])
        return self.step()

    def commit(self, proposal: Proposal, steps: int = 2) -> Effects:
        """Replicate and commit a proposal. The follower applies it in the second step, once it is durable."""
        index = Index(self.last.index + 1)
        bare = Entry(TERM, index, EntryKind.COMMANDS, 1, 0, 0, encode_proposals([proposal]))
        entry = Entry(TERM, index, EntryKind.COMMANDS, 1, 0, 0, bare.data, entry_crc(bare))
        self.replica.deliver(LEADER, [AppendEntries(TERM, self.last, (entry,), index)])
        self.last = EntryId(TERM, index)
        return [self.step() for _ in range(steps)][-1]


def forwarded(effects: Effects) -> list[Proposal]:
    batches = [envelope.message for envelope in effects.outbox if isinstance(envelope.message, ForwardedBatch)]
    return [proposal for batch in batches for proposal in batch.proposals]


def summarize_rejections(rejections: list[ForwardRejection]) -> list[tuple[RejectReason, tuple[int, ...]]]:
    return [(rejection.reason, rejection.sequences) for rejection in rejections]


def test_retransmits_dropped_write_while_later_writes_complete() -> None:
    follower = Follower()
    follower.propose(Delete("dropped"), "dropped")
    (dropped,) = forwarded(follower.step())
    resent: list[Proposal] = []
    for number in range(2 * RETRANSMIT_TICKS):
        follower.propose(Delete(f"{number}"), number)
        (other,) = (item for item in forwarded(follower.step()) if item != dropped)
        follower.commit(other)
        resent += forwarded(follower.tick())
        if dropped in resent:
            return
    raise AssertionError("the dropped write was never retransmitted")


def test_does_not_retransmit_before_applying_leader_log() -> None:
    """With slow disks, retransmitting writes that are already in the log would add load and delay later writes."""
    follower = Follower()
    follower.propose(Delete("s"), "mine")
    (proposal,) = forwarded(follower.step())
    follower.leader_last = Index(3)
    for _ in range(5 * RETRANSMIT_TICKS):
        assert not forwarded(follower.tick())
    for number in range(3):
        assert not forwarded(follower.step())
        follower.commit(Proposal(Origin(77, number + 1), Delete("other")))
    assert forwarded(follower.tick()) == [proposal], "the write is missing from the applied log, so it was lost"


def test_large_write_gets_longer_retransmit_timeout() -> None:
    follower = Follower()
    follower.propose(append("s", bytes(16 * MIB)), "large")
    assert forwarded(follower.step())
    for _ in range(RETRANSMIT_TICKS + 16 * MIB // BYTES_PER_TICK):
        assert not forwarded(follower.tick())
    assert any(forwarded(follower.tick()) for _ in range(3)), "the write should be retransmitted eventually"


def test_small_write_does_not_overtake_rejected_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: the leader accepted the small writes of a batch and rejected the large ones before them.

    After an election, all open writes go to the new leader in one batch. The rejected writes were resent and stored out
    of order.
    """
    monkeypatch.setattr(proposer, "MAX_INFLIGHT_BYTES", 6_000)
    cluster = ReplicaCluster().boot()
    term = cluster.leader.replica.core.term
    sizes = (3_000, 3_000, 10, 3_000, 10)
    batch = tuple(Proposal(Origin(77, number), append("s", bytes(size))) for number, size in enumerate(sizes, 1))
    assert summarize_rejections(
        cluster.leader.replica.proposer.accept(ForwardedBatch(batch, term, 1, 0), Policy())
    ) == [(RejectReason.OVERLOADED, (2, 3, 4, 5))]
    cluster.settle()
    assert summarize_rejections(
        cluster.leader.replica.proposer.accept(ForwardedBatch(batch[1:], term, 2, 0), Policy())
    ) == [(RejectReason.OVERLOADED, (4, 5))]


@pytest.mark.parametrize(
    "command", [RenewLease("s"), append(REVOCATION_STREAM, b"1"), SetWriteMode(WriteMode.READ_ONLY)]
)
def test_heartbeat_or_operator_action_is_accepted_after_rejected_write(
    command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposer, "MAX_INFLIGHT_BYTES", 6_000)
    leader = ReplicaCluster().boot().leader.replica
    commands = append("s", bytes(4_500)), append("s", b"x"), command, append("s", b"y")
    batch = tuple(Proposal(Origin(77, number), each) for number, each in enumerate(commands, 1))
    rejections = leader.proposer.accept(ForwardedBatch(batch, leader.core.term, 1, 0), Policy())
    assert summarize_rejections(rejections) == [(RejectReason.OVERLOADED, (2, 4))]


def deliver_forwarded(cluster: ReplicaCluster, sender: str, effects: Effects) -> None:
    """Deliver only the forwarded batches of ``effects``."""
    for envelope in effects.outbox:
        if isinstance(envelope.message, ForwardedBatch):
            cluster.nodes[envelope.to].replica.deliver(NodeId(sender), [envelope.message])


def test_preserves_order_during_failed_leadership_transfer() -> None:
    """Regression test: the leader rejected one write, aborted the transfer, and accepted the next write first."""
    cluster = ReplicaCluster().boot()
    cluster.commit(create("s"))
    leader = cluster.leader
    writer_name, transferee = (name for name, node in cluster.nodes.items() if node is not leader)
    cluster.message_filter = lambda sender, to, message: not isinstance(message, TimeoutNow)
    assert leader.replica.transfer_leadership(NodeId(transferee))
    cluster.tick(29)
    assert not leader.replica.core.may_propose
    writer = cluster.nodes[writer_name]
    writer.propose(append("s", b"first,"), "first")
    deliver_forwarded(cluster, writer_name, writer.step())
    leader_effects = leader.step()
    writer.propose(append("s", b"second,"), "second")
    deliver_forwarded(cluster, writer_name, writer.step())
    leader.monotonic_ms += 50
    leader.replica.tick()
    assert leader.replica.core.may_propose
    cluster._send(leader.replica.identity.node, leader_effects)
    cluster.tick(3)
    assert writer.content("s") == b"first,second,"


def test_rejects_batch_after_gap() -> None:
    """Regression test: a stalled leader dropped a batch, which was resent three seconds later, after its successor."""
    cluster = ReplicaCluster().boot()
    cluster.commit(create("s"))
    writer_name = next(name for name, node in cluster.nodes.items() if node is not cluster.leader)
    writer = cluster.nodes[writer_name]
    cluster.message_filter = lambda sender, to, message: not isinstance(message, ForwardedBatch)
    writer.propose(append("s", b"first,"), "first")
    cluster.run_round()
    cluster.message_filter = lambda sender, to, message: True
    writer.propose(append("s", b"second,"), "second")
    cluster.tick(5)
    assert writer.content("s") == b"first,second,"


def test_rejects_rest_of_attempt_after_overload(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposer, "MAX_INFLIGHT_BYTES", 6_000)
    leader = ReplicaCluster().boot().leader.replica
    accept = partial(leader.proposer.accept, policy=Policy())
    small, large = (Proposal(Origin(77, number), append("s", bytes(size))) for number, size in enumerate((0, 9_000), 1))

    def batch(proposal: Proposal, run: int, number: int) -> ForwardedBatch:
        return ForwardedBatch((proposal,), leader.core.term, run, number)

    assert not accept(batch(small, 1, 0))
    assert summarize_rejections(accept(batch(large, 2, 0))) == [(RejectReason.OVERLOADED, (2,))]
    assert summarize_rejections(accept(batch(small, 2, 1))) == [(RejectReason.OVERLOADED, (1,))]
    assert not accept(batch(small, 1, 1)), "a batch from an older attempt should be ignored"
    assert not accept(batch(small, 3, 0))


@pytest.mark.parametrize("reason", [RejectReason.OVERLOADED, RejectReason.FULL])
def test_lost_rejection_does_not_reorder_writes(reason: RejectReason) -> None:
    """Regression test: the later write was accepted, the first was retransmitted, and both were acknowledged."""
    cluster = ReplicaCluster().boot()
    cluster.commit(create("s"))
    policy = cluster.leader.policy
    writer = next(node for node in cluster.nodes.values() if node is not cluster.leader)
    cluster.message_filter = lambda sender, to, message: not isinstance(message, ForwardRejection)
    policy.admit_forwarded = lambda command, size: reason
    writer.propose(append("s", b"first,"), "first")
    cluster.tick()
    cluster.message_filter = lambda sender, to, message: True
    policy.admit_forwarded = lambda command, size: command
    writer.propose(append("s", b"second,"), "second")
    cluster.tick(2 * RETRANSMIT_TICKS)
    writer.propose(append("s", b"third,"), "third")
    cluster.tick(2)
    assert writer.content("s") == b"first,third,", "the second write should have been rejected"
    assert not writer.replica.pending


def test_full_cluster_rejects_writes_promptly_after_election() -> None:
    """Regression test: writes that may be in a log are resent for 15 s. Newer writes were too, so it never ended."""
    cluster = ReplicaCluster().boot()
    cluster.commit(create("s"))
    old_leader = cluster.leader
    writer = cluster.nodes["n3"]
    assert old_leader is cluster.nodes["n1"]
    for node in cluster.nodes.values():
        node.policy.admit_forwarded = lambda command, _: RejectReason.FULL if consumes_disk_space(command) else command
    cluster.partitioned = {"n1"}
    writer.replica.report_unreachable(NodeId("n1"))
    rejected = list[object]()
    execute = writer.execute

    def recording_execute(effects: Effects) -> None:
        execute(effects)
        rejected.extend(token for token, _ in effects.rejections)

    writer.execute = recording_execute  # type: ignore[method-assign]
    sent = list[object]()
    for tick in range(100):
        for number in range(50):
            sent.append((tick, number))
            writer.propose(append("s", bytes(MAX_ENTRY_BYTES // 20)), sent[-1])
        cluster.tick()
    assert len(rejected) > len(sent) - 500
    writer.propose(Delete("s"), "delete")
    cluster.tick(2)
    assert "delete" in writer.outcomes


def test_late_rejection_from_old_leader_does_not_reorder_writes() -> None:
    """Regression test: the old leader's late rejection made the follower resend only the second of two writes.

    The new leader had rejected both, and then accepted the second one first.
    """
    follower = Follower()
    for name in ("first", "second"):
        follower.propose(append("s", name.encode()), name)
        follower.step()
    follower.replica.deliver(NEXT, [Heartbeat(Term(2), Index(0), 0)])
    assert len(forwarded(follower.step())) == 2
    follower.replica.deliver(LEADER, [ForwardRejection(RejectReason.NOT_LEADER, (2,), 9, 2, 2)])
    assert not forwarded(follower.tick())


def test_rejects_batch_for_other_term() -> None:
    """Such a batch may follow rejected writes. Its sender resends all open writes to the leader of the current term."""
    leader = ReplicaCluster().boot().leader.replica
    batch = (Proposal(Origin(77, 1), append("s", b"x")),)
    assert summarize_rejections(
        leader.proposer.accept(ForwardedBatch(batch, Term(leader.core.term + 1), 1, 0), Policy())
    ) == [(RejectReason.NOT_LEADER, (1,))]
    assert not leader.proposer.accept(ForwardedBatch(batch, leader.core.term, 1, 0), Policy())


def test_retransmits_read_index_request_while_writes_complete() -> None:
    follower = Follower()
    follower.replica.read(ReadBarrier("dropped", 0))
    requests = [item for item in follower.step().outbox if isinstance(item.message, ReadIndexRequest)]
    assert len(requests) == 1
    for number in range(2 * RETRANSMIT_TICKS):
        follower.propose(Delete(f"{number}"), number)
        follower.commit(forwarded(follower.step())[-1])
        resent_requests = [
            item.message for item in follower.tick().outbox if isinstance(item.message, ReadIndexRequest)
        ]
        if resent_requests:
            follower.replica.deliver(LEADER, [ReadIndexResponse(resent_requests[0].request_id, follower.last.index)])
            follower.step()
            assert not follower.replica.pending
            return
    raise AssertionError("the dropped read index request was never retransmitted")


def test_large_write_is_forwarded_alone() -> None:
    """Regression test: large messages are sent separately, so a later write overtook one and both were acknowledged."""
    follower = Follower()
    commands = [append("s", bytes(size)) for size in (10, 20, 2 * MIB, 3 * MIB, 30, 40)]
    for number, command in enumerate(commands):
        follower.propose(command, number)
    sent = []
    while batch := forwarded(follower.step()):
        sent.append([item.command for item in batch])
        assert not forwarded(follower.step()), "the next write should wait for those in flight"
        effects = [follower.commit(proposal, steps=1) for proposal in batch]
        assert effects[-1].has_more == (len(sent) < 4)
    assert sent == [commands[:2], commands[2:3], commands[3:4], commands[4:]]


def test_ignores_responses_to_previous_run() -> None:
    follower = Follower()
    follower.propose(Delete("s"), "mine")
    follower.replica.read(ReadBarrier("read", 0))
    sent = follower.step().outbox
    (request,) = (item.message for item in sent if isinstance(item.message, ReadIndexRequest))
    previous_run = Follower(run_id=8)
    previous_run.replica.read(ReadBarrier("read", 0))
    (old_request,) = (item.message for item in previous_run.step().outbox if isinstance(item.message, ReadIndexRequest))
    follower.replica.deliver(
        LEADER,
        [ForwardRejection(RejectReason.OVERLOADED, (1,), 8, 2, 1), ReadIndexResponse(old_request.request_id, Index(0))],
    )
    effects = follower.step()
    assert (effects.rejections, follower.replica.pending) == ([], 2)
    follower.replica.deliver(
        LEADER,
        [ForwardRejection(RejectReason.OVERLOADED, (1,), 9, 2, 1), ReadIndexResponse(request.request_id, Index(0))],
    )
    assert follower.step().rejections == [("mine", RejectReason.OVERLOADED)]
    assert not follower.replica.pending


def test_leader_without_quorum_appends_once_within_inflight_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Regression test: while followers answered only heartbeats, the leader re-appended its writes every 3 s."""
    monkeypatch.setattr(proposer, "MAX_INFLIGHT_BYTES", 6_000)
    cluster = ReplicaCluster().boot()
    cluster.commit(create("s"))
    leader = cluster.leader
    cluster.message_filter = lambda sender, to, message: not (isinstance(message, AppendEntries) and message.entries)
    for number in range(10):
        leader.propose(append("s", b"%d" % number + bytes(1_999)), number)
        cluster.tick()
    cluster.tick(3 * RETRANSMIT_TICKS)
    assert cluster.leader is leader
    log = leader.replica.core.log
    assert log.last - log.committed <= 4
    cluster.message_filter = lambda *_: True
    cluster.tick(20)
    assert leader.content("s") == b"".join(b"%d" % number + bytes(1_999) for number in range(10))


def test_abandoned_reads_on_lagging_node_do_not_leak() -> None:
    barriers = ReadBarrierQueue(1)
    for now_ms in range(100):
        barriers.add(ReadBarrier(now_ms, now_ms))
        (request,) = barriers.start_requests()
        barriers.on_response(request[0], Index(10))
        barriers.abandon(now_ms + 1)
    assert not barriers._awaiting_apply


def test_leader_rejects_only_the_write_that_it_cannot_decode() -> None:
    """Later writes wait for a new attempt. Otherwise a newer leader could store the rejected write after them."""
    follower = Follower()
    for path in ("before", "newer", "after"):
        follower.propose(Delete(path), path)
    sequencer = ForwardSequencer()
    accepted: list[str] = []
    failed: list[tuple[object, RejectReason]] = []
    effects = follower.step()
    for _ in range(2):
        ((_, _, payload),) = codec.pack(each for each in effects.outbox if isinstance(each.message, ForwardedBatch))
        packet = msgspec.msgpack.decode(payload)
        for _, command in packet[1][0][1]:
            if "newer" in command:
                command.append("unknown field")
        (batch,) = codec.unpack(msgspec.msgpack.encode(packet)).messages
        assert isinstance(batch, ForwardedBatch)
        rejections = sequencer.accept(batch, lambda proposal: accepted.append(proposal.command.path))
        assert ("after" in accepted) == (not rejections)
        follower.replica.deliver(LEADER, [*rejections])
        failed += follower.step().rejections
        effects = follower.tick()
    assert accepted == ["before", "after"]
    assert failed == [("newer", RejectReason.UNKNOWN_FORMAT)]
