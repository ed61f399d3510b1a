"""Snapshot chunk transfer: retransmission, flow control and rate limiting."""

import pytest

from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.replica import snapshots
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.messages import ChunkTaken, PeerMessage, SnapshotChunk
from durable_streams_cluster.replica.snapshots import (
    RESEND_TICKS,
    SEND_TIMEOUT_TICKS,
    SLOW_BYTES,
    WINDOW_BYTES,
    SnapshotInstalled,
)
from durable_streams_cluster.storage.kv import WriteBatch
from tests.cluster.replica.harness import append
from tests.cluster.replica.lagging_follower import NOT_HEARD_TICKS, agree, far_behind, lagging, pieces, short_logs  # noqa: F401

SLOW_TICKS = WINDOW_BYTES // SLOW_BYTES


@pytest.mark.slow
def test_a_broken_connection_costs_what_was_under_way_only() -> None:
    trio = lagging(4000)
    far_behind(trio, 6)
    seen = pieces(trio)
    trio.leader.replica.lost(trio.nodes["n3"].replica.identity.node)
    trio.tick(20)
    assert seen[0][1] == 7
    assert len({attempt for attempt, _ in seen}) == 1
    assert trio.saw(SnapshotInstalled) == ["n3"]
    agree(trio)


@pytest.mark.slow
@pytest.mark.parametrize("reached", [0, 6])
def test_who_cannot_be_reached_is_sent_one_piece_a_tick(reached: int) -> None:
    """Each send fails at once. If that triggered another step, the leader would spin in a busy loop."""
    trio = lagging(4000)
    far_behind(trio, reached)
    tried = 0

    def breaks(sender: str, to: str, message: PeerMessage) -> bool:
        nonlocal tried
        if isinstance(message, SnapshotChunk):
            tried += 1
            trio.nodes[sender].replica.lost(trio.nodes[to].replica.identity.node)
        return not isinstance(message, SnapshotChunk)

    trio.passes = breaks
    trio.leader.replica.lost(trio.nodes["n3"].replica.identity.node)
    trio.tick(20)
    assert 10 < tried <= 20
    trio.passes = lambda sender, to, message: True
    trio.tick(20)
    assert trio.saw(SnapshotInstalled) == ["n3"]
    agree(trio)


@pytest.mark.slow
def test_an_answer_that_was_lost_is_given_again() -> None:
    trio = lagging(4000)
    trio.passes = lambda sender, to, message: not (isinstance(message, ChunkTaken) and message.number > 4)
    trio.cut.clear()
    trio.tick(5)
    trio.passes = lambda sender, to, message: True
    seen = pieces(trio)
    trio.leader.replica.lost(trio.nodes["n3"].replica.identity.node)
    trio.tick(20)
    assert seen[0][1] == 5
    assert len({attempt for attempt, _ in seen}) == 1
    assert trio.saw(SnapshotInstalled) == ["n3"]
    agree(trio)


@pytest.mark.slow
@pytest.mark.parametrize("reached", [0, 1, 6])
def test_who_was_started_anew_in_the_middle_gets_another_attempt_at_once(reached: int) -> None:
    trio = lagging(4000)
    far_behind(trio, reached)
    trio.restart("n3")
    trio.leader.replica.lost(trio.nodes["n3"].replica.identity.node)
    seen = pieces(trio)
    trio.tick(40)
    assert len({attempt for attempt, number in seen if number == 0}) == 1
    assert trio.saw(SnapshotInstalled) == ["n3"]
    agree(trio)


@pytest.mark.slow
def test_a_snapshot_leaves_room_for_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "BYTES_PER_TICK", 300_000)
    trio = lagging(4000)
    seen = pieces(trio)
    trio.cut.clear()
    by_tick = []
    while not trio.saw(SnapshotInstalled):
        before = len(seen)
        trio.tick()
        by_tick.append(len(seen) - before)
    assert max(by_tick) <= 2, "at most two chunks of 256 KiB fit the rate limit"
    assert sum(by_tick) > 10
    agree(trio)


def test_of_large_appends_one_is_under_way_at_a_time() -> None:
    """Regression test: four large chunks overflowed a slow link's queue, so every attempt failed after the third."""
    trio = lagging()
    for _ in range(6):
        trio.done(append("kept", bytes(2 * MIB)))
    under_way = 0

    def takes(_: str, __: str, message: PeerMessage) -> bool:
        nonlocal under_way
        if isinstance(message, SnapshotChunk):
            under_way += sum(len(value) for _, value in message.pairs)
        return not isinstance(message, ChunkTaken)

    trio.passes = takes
    trio.cut.clear()
    trio.tick(5)
    assert 2 * MIB < under_way <= 2 * MIB + snapshots.WINDOW_BYTES
    trio.passes = lambda *_: True
    trio.leader.replica.lost(trio.nodes["n3"].replica.identity.node)
    trio.tick(40)
    assert trio.saw(SnapshotInstalled) == ["n3"]
    agree(trio)


def test_a_large_piece_is_not_sent_again_while_it_is_under_way() -> None:
    """Regression test: on a slow link, the duplicate filled the queue, and the transfer restarted indefinitely."""
    trio = lagging()
    for _ in range(3):
        trio.done(append("kept", bytes(16 * MIB)))
    under_way: list[SnapshotChunk] = []

    def takes(_: str, __: str, message: PeerMessage) -> bool:
        if isinstance(message, SnapshotChunk):
            under_way.append(message)
        return not isinstance(message, ChunkTaken)

    trio.passes = takes
    trio.cut.clear()
    trio.tick(RESEND_TICKS + 16 * MIB // SLOW_BYTES - 10)
    assert len({each.number for each in under_way}) == len(under_way)
    trio.tick(60)
    assert len({each.number for each in under_way}) < len(under_way)


@pytest.mark.slow
def test_pieces_that_were_dropped_without_a_word_are_sent_again() -> None:
    trio = lagging(4000)
    far_behind(trio, 6)
    seen = pieces(trio)
    trio.tick(RESEND_TICKS + SLOW_TICKS + 5)
    assert len({attempt for attempt, _ in seen}) == 1
    assert trio.saw(SnapshotInstalled) == ["n3"]
    agree(trio)


@pytest.mark.slow
def test_what_came_while_the_store_took_no_write_is_taken_then() -> None:
    """Regression test: the node forgot its leader during the stall and dropped chunks until the next heartbeat."""
    trio = lagging(4000)
    node = trio.nodes["n3"]
    seen = pieces(trio)
    trio.cut.clear()
    while not any(number > 5 for _, number in seen):
        for each in trio.nodes.values():
            each.replica.tick()
        trio.round()
    turn, node.turn = node.turn, lambda: Effects(WriteBatch())  # type: ignore[method-assign]
    for _ in range(3):
        trio.round()
    for _ in range(NOT_HEARD_TICKS + 30):
        node.replica.tick()
    node.turn = turn  # type: ignore[method-assign]
    trio.tick(20)
    assert len({attempt for attempt, _ in seen}) == 1
    assert trio.saw(SnapshotInstalled) == ["n3"]
    agree(trio)


@pytest.mark.slow
def test_who_is_gone_for_good_is_given_up_though_it_hardly_got_anything() -> None:
    trio = lagging(4000)
    far_behind(trio, 1)
    trio.cut.add("n3")
    leader = trio.leader.replica
    for _ in range(SEND_TIMEOUT_TICKS + SLOW_TICKS + 10):
        leader.lost(trio.nodes["n3"].replica.identity.node)
        trio.tick()
    assert leader._snapshots.sender.hold is None, "the snapshot should no longer be pinned"
