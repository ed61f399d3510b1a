"""Forwarding of writes and reads to the leader: retransmission, ordering and rejection."""

from functools import partial

import pytest

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import MAX_ENTRY_BYTES, MIB
from durable_streams_cluster.raft import Entry, EntryId, EntryKind, Membership
from durable_streams_cluster.raft.messages import AppendEntries, Heartbeat, TimeoutNow, entry_crc
from durable_streams_cluster.replica import proposer
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.forwarding import BYTES_PER_TICK, RETRANSMIT_TICKS
from durable_streams_cluster.replica.identity import ReplicaIdentity
from durable_streams_cluster.replica.messages import AskRead, Forward, ReadAnswer, Reason, Refused
from durable_streams_cluster.replica.read_barrier import Barrier, Barriers
from durable_streams_cluster.replica.replica import Replica
from durable_streams_cluster.storage.codecs import Origin, Proposal, encode_proposals
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.streams.commands import Delete, grows
from tests.cluster.replica.harness import Policy, append, create, step
from tests.cluster.replica.three_replicas import Trio

LEADER, HERE, NEXT = NodeId("n1"), NodeId("n2"), NodeId("n3")
TERM = Term(1)


class Follower:
    """A follower replica whose leader is simulated by the test."""

    def __init__(self, life: int = 9) -> None:
        self.kv = MemoryKv()
        members = Membership.of(LEADER, HERE, "n3")
        self.replica = Replica(
            ReplicaIdentity(node=HERE, initial_membership=members, run_id=life), self.kv, Now(0, 0), random=lambda _: 0
        )
        self.last = EntryId(Term(0), Index(0))
        self.leader_has = Index(0)
        self.replica.deliver(LEADER, [Heartbeat(TERM, Index(0), 0)])
        self.turn()

    def turn(self) -> Effects:
        effects = step(self.replica, Now(0, 0))
        self.kv.write(effects.batch)
        self.replica.written()
        if effects.must_sync:
            self.replica.durable(effects.ticket)
        return effects

    def tick(self) -> Effects:
        """Advance one tick and deliver a heartbeat from the leader."""
        self.replica.tick()
        self.replica.deliver(LEADER, [Heartbeat(TERM, self.last.index, 0, 0, self.leader_has)])
        return self.turn()

    def commit(self, proposal: Proposal, turns: int = 2) -> Effects:
        """Replicate and commit a proposal. The follower applies it in the second step, once it is durable."""
        index = Index(self.last.index + 1)
        bare = Entry(TERM, index, EntryKind.COMMANDS, 1, 0, 0, encode_proposals([proposal]))
        entry = Entry(TERM, index, EntryKind.COMMANDS, 1, 0, 0, bare.data, entry_crc(bare))
        self.replica.deliver(LEADER, [AppendEntries(TERM, self.last, (entry,), index)])
        self.last = EntryId(TERM, index)
        return [self.turn() for _ in range(turns)][-1]


def forwarded(effects: Effects) -> list[Proposal]:
    letters = [each.message for each in effects.outbox if isinstance(each.message, Forward)]
    return [proposal for letter in letters for proposal in letter.proposals]


def refused(answers: list[Refused]) -> list[tuple[Reason, tuple[int, ...]]]:
    return [(each.reason, each.sequences) for each in answers]


def test_a_write_is_given_again_though_others_are_answered() -> None:
    follower = Follower()
    follower.replica.propose(Delete("dropped"), "dropped", 0)
    (dropped,) = forwarded(follower.turn())
    again: list[Proposal] = []
    for number in range(2 * RETRANSMIT_TICKS):
        follower.replica.propose(Delete(f"{number}"), number, 0)
        (other,) = (each for each in forwarded(follower.turn()) if each != dropped)
        follower.commit(other)
        again += forwarded(follower.tick())
        if dropped in again:
            return
    raise AssertionError("the dropped write was never retransmitted")


def test_what_is_only_late_is_not_given_again() -> None:
    """With slow disks, retransmitting writes that are already in the log would add load and delay later writes."""
    follower = Follower()
    follower.replica.propose(Delete("s"), "mine", 0)
    (mine,) = forwarded(follower.turn())
    follower.leader_has = Index(3)
    for _ in range(5 * RETRANSMIT_TICKS):
        assert not forwarded(follower.tick())
    for number in range(3):
        assert not forwarded(follower.turn())
        follower.commit(Proposal(Origin(77, number + 1), Delete("other")))
    assert forwarded(follower.tick()) == [mine], "the write is missing from the applied log, so it was lost"


def test_a_large_write_is_not_given_again_while_it_is_under_way() -> None:
    follower = Follower()
    follower.replica.propose(append("s", bytes(16 * MIB)), "large", 0)
    assert forwarded(follower.turn())
    for _ in range(RETRANSMIT_TICKS + 16 * MIB // BYTES_PER_TICK):
        assert not forwarded(follower.tick())
    assert any(forwarded(follower.tick()) for _ in range(3)), "the write should be retransmitted eventually"


def test_nothing_small_overtakes_what_found_no_room(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: the leader accepted the small writes of a batch and rejected the large ones before them.

    After an election, all open writes go to the new leader in one batch. The rejected writes were resent and stored out
    of order.
    """
    monkeypatch.setattr(proposer, "MAX_INFLIGHT_BYTES", 6_000)
    trio = Trio().boot()
    term = trio.leader.replica.core.term
    sizes = (3_000, 3_000, 10, 3_000, 10)
    letter = tuple(Proposal(Origin(77, number), append("s", bytes(size))) for number, size in enumerate(sizes, 1))
    assert refused(trio.leader.replica.proposer.accept(Forward(letter, term, 1, 0), Policy())) == [
        (Reason.OVERLOADED, (2, 3, 4, 5))
    ]
    trio.settle()
    assert refused(trio.leader.replica.proposer.accept(Forward(letter[1:], term, 2, 0), Policy())) == [
        (Reason.OVERLOADED, (4, 5))
    ]


def carried(trio: Trio, sender: str, effects: Effects) -> None:
    """Deliver only the forwarded batches of ``effects``."""
    for each in effects.outbox:
        if isinstance(each.message, Forward):
            trio.nodes[each.to].replica.deliver(NodeId(sender), [each.message])


def test_writes_keep_their_order_while_a_leader_tries_to_hand_over() -> None:
    """Regression test: the leader rejected one write, aborted the transfer, and accepted the next write first."""
    trio = Trio().boot()
    trio.done(create("s"))
    leader = trio.leader
    here, hangs = (name for name, node in trio.nodes.items() if node is not leader)
    trio.passes = lambda sender, to, message: not isinstance(message, TimeoutNow)
    assert leader.replica.transfer_to(NodeId(hangs))
    trio.tick(29)
    assert not leader.replica.core.may_propose
    writer = trio.nodes[here]
    writer.propose(append("s", b"first,"), "first")
    carried(trio, here, writer.turn())
    answer = leader.turn()
    writer.propose(append("s", b"second,"), "second")
    carried(trio, here, writer.turn())
    leader.steady_ms += 50
    leader.replica.tick()
    assert leader.replica.core.may_propose
    trio._send(leader.replica.identity.node, answer)
    trio.tick(3)
    assert writer.content("s") == b"first,second,"


def test_nothing_is_taken_behind_a_letter_that_was_dropped() -> None:
    """Regression test: a stalled leader dropped a batch, which was resent three seconds later, after its successor."""
    trio = Trio().boot()
    trio.done(create("s"))
    here = next(name for name, node in trio.nodes.items() if node is not trio.leader)
    writer = trio.nodes[here]
    trio.passes = lambda sender, to, message: not isinstance(message, Forward)
    writer.propose(append("s", b"first,"), "first")
    trio.round()
    trio.passes = lambda sender, to, message: True
    writer.propose(append("s", b"second,"), "second")
    trio.tick(5)
    assert writer.content("s") == b"first,second,"


def test_nothing_is_taken_behind_a_letter_that_found_no_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposer, "MAX_INFLIGHT_BYTES", 6_000)
    group = Trio().boot().leader.replica
    accept = partial(group.proposer.accept, policy=Policy())
    small, large = (Proposal(Origin(77, number), append("s", bytes(size))) for number, size in enumerate((0, 9_000), 1))

    def letter(proposal: Proposal, run: int, number: int) -> Forward:
        return Forward((proposal,), group.core.term, run, number)

    assert not accept(letter(small, 1, 0))
    assert refused(accept(letter(large, 2, 0))) == [(Reason.OVERLOADED, (2,))]
    assert refused(accept(letter(small, 2, 1))) == [(Reason.OVERLOADED, (1,))]
    assert not accept(letter(small, 1, 1)), "a batch from an older attempt should be ignored"
    assert not accept(letter(small, 3, 0))


@pytest.mark.parametrize("reason", [Reason.OVERLOADED, Reason.FULL])
def test_a_write_whose_refusal_was_lost_does_not_come_behind_a_later_one(reason: Reason) -> None:
    """Regression test: the later write was accepted, the first was retransmitted, and both were acknowledged."""
    trio = Trio().boot()
    trio.done(create("s"))
    policy = trio.leader.policy
    writer = next(node for node in trio.nodes.values() if node is not trio.leader)
    trio.passes = lambda sender, to, message: not isinstance(message, Refused)
    policy.check_forwarded = lambda command, size: reason
    writer.propose(append("s", b"first,"), "first")
    trio.tick()
    trio.passes = lambda sender, to, message: True
    policy.check_forwarded = lambda command, size: None
    writer.propose(append("s", b"second,"), "second")
    trio.tick(2 * RETRANSMIT_TICKS)
    writer.propose(append("s", b"third,"), "third")
    trio.tick(2)
    assert writer.content("s") == b"first,third,", "the second write should have been rejected"
    assert not writer.replica.pending


def test_where_no_disk_has_room_writes_are_refused_at_once_also_after_an_election() -> None:
    """Regression test: writes that may be in a log are resent for 15 s. Newer writes were too, so it never ended."""
    trio = Trio().boot()
    trio.done(create("s"))
    former, writer = trio.leader, trio.nodes["n3"]
    assert former is trio.nodes["n1"]
    for node in trio.nodes.values():
        node.policy.check_forwarded = lambda command, _: Reason.FULL if grows(command) else None
    trio.cut = {"n1"}
    writer.replica.lost(NodeId("n1"))
    told = list[object]()
    carry_out = writer.carry_out

    def noted(effects: Effects) -> None:
        carry_out(effects)
        told.extend(token for token, _ in effects.refusals)

    writer.carry_out = noted  # type: ignore[method-assign]
    given = list[object]()
    for tick in range(100):
        for number in range(50):
            given.append((tick, number))
            writer.propose(append("s", bytes(MAX_ENTRY_BYTES // 20)), given[-1])
        trio.tick()
    assert len(told) > len(given) - 500
    writer.propose(Delete("s"), "delete")
    trio.tick(2)
    assert "delete" in writer.answers


def test_a_former_leader_that_refuses_late_changes_no_order() -> None:
    """Regression test: the old leader's late rejection made the follower resend only the second of two writes.

    The new leader had rejected both, and then accepted the second one first.
    """
    follower = Follower()
    for name in ("first", "second"):
        follower.replica.propose(append("s", name.encode()), name, 0)
        follower.turn()
    follower.replica.deliver(NEXT, [Heartbeat(Term(2), Index(0), 0)])
    assert len(forwarded(follower.turn())) == 2
    follower.replica.deliver(LEADER, [Refused(Reason.NOT_LEADER, (2,), 9, 2, 2)])
    assert not forwarded(follower.tick())


def test_what_was_sent_to_a_leader_of_another_term_is_not_taken() -> None:
    """Such a batch may follow rejected writes. Its sender resends all open writes to the leader of the current term."""
    leader = Trio().boot().leader.replica
    letter = (Proposal(Origin(77, 1), append("s", b"x")),)
    assert refused(leader.proposer.accept(Forward(letter, Term(leader.core.term + 1), 1, 0), Policy())) == [
        (Reason.NOT_LEADER, (1,))
    ]
    assert not leader.proposer.accept(Forward(letter, leader.core.term, 1, 0), Policy())


def test_a_question_is_asked_again_though_writes_are_answered() -> None:
    follower = Follower()
    follower.replica.read(Barrier("dropped", 0))
    questions = [each for each in follower.turn().outbox if isinstance(each.message, AskRead)]
    assert len(questions) == 1
    for number in range(2 * RETRANSMIT_TICKS):
        follower.replica.propose(Delete(f"{number}"), number, 0)
        follower.commit(forwarded(follower.turn())[-1])
        asked = [each.message for each in follower.tick().outbox if isinstance(each.message, AskRead)]
        if asked:
            follower.replica.deliver(LEADER, [ReadAnswer(asked[0].number, follower.last.index)])
            follower.turn()
            assert not follower.replica.pending
            return
    raise AssertionError("the dropped read index request was never retransmitted")


def test_nothing_overtakes_a_large_write_nor_is_overtaken_by_it() -> None:
    """Regression test: large messages are sent separately, so a later write overtook one and both were acknowledged."""
    follower = Follower()
    commands = [append("s", bytes(size)) for size in (10, 20, 2 * MIB, 3 * MIB, 30, 40)]
    for number, command in enumerate(commands):
        follower.replica.propose(command, number, 0)
    given = []
    while letter := forwarded(follower.turn()):
        given.append([each.command for each in letter])
        assert not forwarded(follower.turn()), "the next write should wait for those in flight"
        effects = [follower.commit(proposal, turns=1) for proposal in letter]
        assert effects[-1].more == (len(given) < 4)
    assert given == [commands[:2], commands[2:3], commands[3:4], commands[4:]]


def test_what_an_earlier_life_is_told_is_nothing_to_this_one() -> None:
    follower = Follower()
    follower.replica.propose(Delete("s"), "mine", 0)
    follower.replica.read(Barrier("read", 0))
    sent = follower.turn().outbox
    (question,) = (each.message for each in sent if isinstance(each.message, AskRead))
    earlier = Follower(life=8)
    earlier.replica.read(Barrier("read", 0))
    (before,) = (each.message for each in earlier.turn().outbox if isinstance(each.message, AskRead))
    follower.replica.deliver(LEADER, [Refused(Reason.OVERLOADED, (1,), 8, 2, 1), ReadAnswer(before.number, Index(0))])
    effects = follower.turn()
    assert (effects.refusals, follower.replica.pending) == ([], 2)
    follower.replica.deliver(LEADER, [Refused(Reason.OVERLOADED, (1,), 9, 2, 1), ReadAnswer(question.number, Index(0))])
    assert follower.turn().refusals == [("mine", Reason.OVERLOADED)]
    assert not follower.replica.pending


def test_a_leader_that_cannot_commit_appends_its_writes_once_and_no_more_than_has_room(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Regression test: while followers answered only heartbeats, the leader re-appended its writes every 3 s."""
    monkeypatch.setattr(proposer, "MAX_INFLIGHT_BYTES", 6_000)
    trio = Trio().boot()
    trio.done(create("s"))
    leader = trio.leader
    trio.passes = lambda sender, to, message: not (isinstance(message, AppendEntries) and message.entries)
    for number in range(10):
        leader.propose(append("s", b"%d" % number + bytes(1_999)), number)
        trio.tick()
    trio.tick(3 * RETRANSMIT_TICKS)
    assert trio.leader is leader
    log = leader.replica.core.log
    assert log.last - log.committed <= 4
    trio.passes = lambda *_: True
    trio.tick(20)
    assert leader.content("s") == b"".join(b"%d" % number + bytes(1_999) for number in range(10))


def test_reads_that_were_given_up_at_a_node_that_stays_behind_leave_nothing() -> None:
    barriers = Barriers(1)
    for now_ms in range(100):
        barriers.add(Barrier(now_ms, now_ms))
        asked = barriers.ask()
        assert asked is not None
        barriers.answered(asked[0], Index(10))
        barriers.give_up(now_ms + 1)
    assert not barriers._reached
