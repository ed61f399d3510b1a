"""Snapshot installation is atomic: a follower serves either its previous state or the complete snapshot."""

import pytest

from durable_streams_cluster.common.errors import FromNewerBuild
from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.raft import FEATURE_LEVEL, EntryId, RequestVote, Room
from durable_streams_cluster.replica import log_compaction
from durable_streams_cluster.replica.forwarding import RETRANSMIT_TICKS
from durable_streams_cluster.replica.messages import ChunkTaken, PeerMessage, SnapshotChunk
from durable_streams_cluster.replica.snapshots import FORGET_TICKS, SEND_TIMEOUT_TICKS, SnapshotInstalled, SnapshotSent
from durable_streams_cluster.storage import keys
from durable_streams_cluster.streams.commands import Create
from durable_streams_cluster.streams.outcomes import Appended, Created
from tests.cluster.replica.harness import Node, append, create
from tests.cluster.replica.lagging_follower import (  # noqa: F401
    BODY,
    NOT_HEARD_TICKS,
    agree,
    everything,
    far_behind,
    lagging,
    short_logs,
)
from tests.cluster.replica.three_replicas import Trio


def test_who_lacks_what_is_compacted_gets_the_state() -> None:
    trio = lagging()
    follower = trio.nodes["n3"]
    assert follower.content("old") == b"first"
    trio.cut.clear()
    trio.tick(20)
    assert trio.saw(SnapshotInstalled) == ["n3"]
    assert len(trio.saw(SnapshotSent)) == 1
    assert follower.content("old") is None
    assert follower.content("kept") == trio.leader.content("kept")
    assert follower.content("new") == b""
    agree(trio)
    assert isinstance(trio.done(append("kept", b"after"), at="n3"), Appended)
    assert (follower.content("kept") or b"").endswith(b"after")
    agree(trio)


def without_its_end(trio: Trio) -> list[PeerMessage]:
    """Deliver a snapshot to ``n3`` except for its final chunk, and return a list with the withheld chunk."""
    stuck: list[PeerMessage] = []

    def holds_the_last(sender: str, to: str, message: PeerMessage) -> bool:
        if isinstance(message, SnapshotChunk) and message.final and not stuck:
            stuck.append(message)
            return False
        return True

    trio.passes = holds_the_last
    trio.cut.clear()
    trio.tick(3)
    return stuck


def test_a_sender_holds_the_log_that_the_follower_will_want() -> None:
    trio = lagging()
    stuck = without_its_end(trio)
    assert stuck
    for _ in range(100):
        trio.done(append("kept", BODY))
    trio.passes = lambda sender, to, message: True
    trio.nodes["n3"].replica.deliver(trio.leader.replica.identity.node, stuck)
    trio.tick(20)
    assert trio.saw(SnapshotInstalled) == ["n3"], "one snapshot should be enough"
    agree(trio)


def test_what_is_appended_while_a_snapshot_travels_is_held_up_to_its_size(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test (simulator seed 1957): with less log retained, each snapshot required another one."""
    trio = lagging(600)
    monkeypatch.setattr(log_compaction, "MAX_PINNED_LOG_BYTES", 50_000)
    stuck = without_its_end(trio)
    for _ in range(300):
        trio.done(append("kept", BODY))
    trio.nodes["n3"].replica.deliver(trio.leader.replica.identity.node, stuck)
    trio.tick(20)
    assert trio.saw(SnapshotInstalled) == ["n3"], "one snapshot should be enough"
    for _ in range(100):
        trio.done(append("kept", BODY))
    agree(trio)
    assert trio.saw(SnapshotInstalled) == ["n3"]


def test_a_snapshot_takes_its_time_while_somebody_waits_at_who_gets_it() -> None:
    """Regression test: retransmitting a write after three seconds discarded the partially received snapshot.

    A longer transfer could never finish while the follower had requests pending.
    """
    trio = lagging(600)
    stuck: list[PeerMessage] = []

    def holds_the_last(sender: str, to: str, message: PeerMessage) -> bool:
        if isinstance(message, SnapshotChunk) and message.final:
            stuck.append(message)
            return False
        return True

    trio.passes = holds_the_last
    trio.cut.clear()
    trio.nodes["n3"].propose(append("kept", b"pending"))
    trio.tick(3)
    assert stuck
    trio.tick(RETRANSMIT_TICKS + 10)
    trio.passes = lambda sender, to, message: True
    assert len(stuck) == 1
    trio.nodes["n3"].replica.deliver(trio.leader.replica.identity.node, stuck)
    trio.settle()
    assert trio.saw(SnapshotInstalled) == ["n3"], "one snapshot should be enough"
    agree(trio)


def test_an_attempt_that_fails_begins_anew_and_leaves_nothing() -> None:
    trio = lagging(600)
    lost = 0

    def loses_one(sender: str, to: str, message: PeerMessage) -> bool:
        nonlocal lost
        if isinstance(message, SnapshotChunk) and message.number == 1 and lost < 2:
            lost += 1
            return False
        return True

    trio.passes = loses_one
    trio.cut.clear()
    trio.tick(3 * SEND_TIMEOUT_TICKS)
    assert lost == 2
    assert trio.saw(SnapshotInstalled) == ["n3"]
    agree(trio)


def test_what_came_of_an_attempt_before_the_disk_was_full_gives_its_room_back() -> None:
    trio = lagging(600)
    policy = trio.nodes["n3"].policy
    came = set[int]()

    def fills(_: str, to: str, message: PeerMessage) -> bool:
        if isinstance(message, SnapshotChunk):
            came.add(message.number)
            if message.number > 1:
                policy.disk_pressure = lambda _: Room.NONE
        return True

    trio.passes = fills
    trio.cut.clear()
    trio.tick(20)
    assert {0, 1, 2} <= came
    with pytest.raises(AssertionError, match="key from an obsolete epoch"):
        everything(trio.nodes["n3"])
    trio.tick(FORGET_TICKS + 20)
    everything(trio.nodes["n3"])
    assert not trio.saw(SnapshotInstalled)
    trio.passes, policy.disk_pressure = lambda *_: True, lambda _: Room.PLENTY
    trio.tick(SEND_TIMEOUT_TICKS)
    assert trio.saw(SnapshotInstalled) == ["n3"]
    agree(trio)


def test_one_that_is_whole_waits_for_a_turn_however_long() -> None:
    """The next step can be delayed for a long time, for example by a memtable flush."""
    trio = lagging(600)
    node = trio.nodes["n3"]
    trio.cut.clear()
    for _ in range(1000):
        if node.replica._snapshots._complete is not None:
            break
        for each in trio.nodes.values():
            each.replica.tick()
        trio.round()
    assert node.replica._snapshots._complete is not None
    for _ in range(SEND_TIMEOUT_TICKS):
        node.replica.tick()
    assert not node.replica._snapshots.receiver.has_more, "the snapshot should not be garbage-collected"
    trio.settle()
    assert trio.saw(SnapshotInstalled) == ["n3"]
    agree(trio)


def test_a_node_that_dies_while_a_snapshot_arrives_shows_what_it_did_and_gets_another() -> None:
    trio = lagging(600)
    trio.passes = lambda sender, to, message: not (isinstance(message, SnapshotChunk) and message.number == 2)
    trio.cut.clear()
    trio.tick(5)
    trio.restart("n3")
    trio.tick(5)
    assert trio.nodes["n3"].content("old") == b"first"
    assert trio.nodes["n3"].content("kept") == b"first"
    trio.passes = lambda sender, to, message: True
    for node in trio.nodes.values():
        node.replica.lost(trio.nodes["n3"].replica.identity.node)
    trio.tick(20)
    assert trio.saw(SnapshotInstalled) == ["n3"]
    agree(trio)


def test_a_node_that_dies_after_an_install_goes_on_from_it() -> None:
    trio = lagging()
    trio.cut.clear()
    while not trio.saw(SnapshotInstalled):
        trio.tick()
    trio.restart("n3")
    trio.tick(30)
    assert trio.saw(SnapshotInstalled) == ["n3"], "no second snapshot should be needed"
    agree(trio)


def test_another_leader_in_the_middle_sends_its_own() -> None:
    trio = lagging(600)
    first = trio.leader.replica.identity.node
    trio.passes = lambda sender, to, message: not (isinstance(message, SnapshotChunk) and message.number > 1)
    trio.cut.clear()
    trio.tick(3)
    trio.passes = lambda sender, to, message: True
    trio.cut.add(first)
    trio.tick(100)
    assert trio.leader.replica.identity.node != first
    assert trio.saw(SnapshotInstalled) == ["n3"]
    trio.cut.clear()
    trio.tick(50)
    agree(trio)


def test_pieces_that_come_twice_or_late_change_nothing() -> None:
    trio = lagging(600)
    seen: list[tuple[str, PeerMessage]] = []

    def notes(sender: str, to: str, message: PeerMessage) -> bool:
        if isinstance(message, SnapshotChunk):
            seen.append((sender, message))
            for of, old in seen:
                trio.nodes[to].replica.deliver(trio.nodes[of].replica.identity.node, [old])
        return (
            not isinstance(message, ChunkTaken)
            or trio.nodes[to].replica.deliver(  # type: ignore[func-returns-value]
                trio.nodes[sender].replica.identity.node, [message, message]
            )
            is None
        )

    trio.passes = notes
    trio.cut.clear()
    trio.tick(20)
    assert len(seen) > 2
    assert trio.saw(SnapshotInstalled) == ["n3"]
    agree(trio)


def test_a_write_whose_outcome_went_into_a_snapshot_is_said_to_be_unknown() -> None:
    trio = Trio().boot()
    trio.done(create("s"))
    follower = trio.nodes["n3"]
    leader = trio.leader
    assert follower is not leader
    token = object()
    follower.propose(append("s", b"mine"), token)
    trio._send("n3", follower.turn())
    trio.cut.add("n3")
    trio.tick(NOT_HEARD_TICKS)
    for _ in range(100):
        trio.done(append("s", BODY))
    unknown: list[object] = []
    turn = follower.turn

    def noting() -> object:
        effects = turn()
        unknown.extend(effects.unknown)
        return effects

    follower.turn = noting  # type: ignore[method-assign,assignment]
    trio.cut.clear()
    trio.tick(20)
    assert trio.saw(SnapshotInstalled) == ["n3"]
    assert unknown == [token]
    assert (leader.content("s") or b"").count(b"mine") == 1


def test_forks_and_sessions_come_along() -> None:
    trio = lagging(60)
    from_stream = Create("fork", "text/plain", None, None, False, b"", None)
    assert isinstance(trio.done(from_stream), Created)
    trio.cut.clear()
    agree(trio)


def test_the_state_of_a_newer_build_stops_the_node_before_it_is_shown() -> None:
    trio = lagging()
    follower = trio.nodes["n3"]
    follower.replica.levels.own = trio.leader.replica.store.applied.level - 1
    trio.cut.clear()
    with pytest.raises(FromNewerBuild, match=r"the snapshot from n. needs feature level"):
        trio.tick(20)
    assert follower.content("old") == b"first"


def test_a_piece_that_comes_in_the_turn_of_a_new_term_is_swept_all_the_same() -> None:
    trio = lagging(4000)
    far_behind(trio, 1)
    node, leader = trio.nodes["n3"], trio.leader.replica
    receiver, term = node.replica._snapshots.receiver, leader.core.term
    trio.cut.add("n3")
    receiver.forget()
    trio.settle()
    everything(node)
    of = EntryId(term, Index(1))
    again = SnapshotChunk(term, 99, 0, of, ((keys.listing("x", 0), b""),), 0)
    node.replica.deliver(leader.identity.node, [again, RequestVote(Term(term + 1), of, transfer=True)])
    trio.settle()
    everything(node)


def test_who_leads_first_after_an_install_and_a_restart_knows_that_the_cluster_is_not_new() -> None:
    """Regression test: with an empty log, the leader chose the highest level at once, which stopped older builds."""
    trio = lagging()
    trio.cut.clear()
    while not trio.saw(SnapshotInstalled):
        trio.tick()
    before = trio.nodes["n3"]
    assert before.replica.log.first > before.replica.log.last
    trio.nodes["n3"] = node = Node(before.batches, name="n3", voters=("n1", "n2", "n3"), level=FEATURE_LEVEL + 1)
    trio.tick(10)
    trio.leader.replica.transfer_to(node.replica.identity.node)
    trio.settle()
    assert trio.leader is node
    assert node.replica.levels.used == FEATURE_LEVEL
