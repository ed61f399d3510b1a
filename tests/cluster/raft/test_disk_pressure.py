"""Tests for replication under disk pressure, and for backpressure from a follower's apply backlog."""

from random import Random

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import (
    SCANT_BYTES,
    AppendEntries,
    EntryId,
    EntryKind,
    Message,
    Remove,
    Room,
    Settings,
)
from tests.cluster.raft.cluster import Cluster

N1, N2, N3, N4, N5 = (NodeId(f"n{number}") for number in range(1, 6))
SETTINGS = Settings(heartbeat_ticks=2, election_ticks=8, stall_ticks=14, cache_bytes=1, backlog_bytes=100_000)


def led(size: int = 3) -> Cluster:
    """Return a cluster whose leader is n1."""
    random = Random(1)
    world = Cluster(size, SETTINGS, lambda _, below: random.randrange(below))
    for _ in range(30):
        world.tick(N1)
        world.settle()
    assert world.leaders == [N1]
    return world


def sent_entries(world: Cluster, to: NodeId) -> list[str]:
    return [line for line in world.trace if line.startswith(f"{N1}>{to} append") and "/" in line.split(":", 1)[1]]


def test_it_takes_no_entries_and_the_others_commit() -> None:
    world = led()
    held = world.nodes[N3].core.log.last
    world.nodes[N3].core.know_room(Room.NONE)
    made = [world.propose(N1, b"%d" % number) for number in range(20)][-1]
    world.settle()
    assert world.checker.top == made.index
    assert world.nodes[N3].core.log.last == held
    assert world.nodes[N2].core.log.last == made.index


def test_a_leader_that_knows_sends_it_nothing() -> None:
    world = led()
    world.nodes[N3].core.know_room(Room.NONE)
    world.propose(N1, b"dropped")
    world.settle()
    sent = len(sent_entries(world, N3))
    for _ in range(10):
        world.propose(N1, b"x")
        world.advance(2 * SETTINGS.heartbeat_ticks)
    assert len(sent_entries(world, N3)) == sent
    assert world.nodes[N1].core.status().followers[N3].room is Room.NONE


def test_a_leader_is_elected_and_serves_where_no_disk_has_room() -> None:
    """No-op and membership entries need no more space than the votes that are written in any case."""
    world = led()
    for name in (N1, N2, N3):
        world.nodes[name].core.know_room(Room.NONE)
    world.advance(2 * SETTINGS.heartbeat_ticks)
    world.transfer(N1, N2)
    world.advance(2 * SETTINGS.heartbeat_ticks)
    assert world.leaders == [N2]
    world.read(N2, "read")
    world.advance(2 * SETTINGS.heartbeat_ticks)
    assert world.checker.answered == 1
    made = world.change(N2, Remove(N3))
    assert isinstance(made, EntryId)
    world.advance(2 * SETTINGS.heartbeat_ticks)
    assert world.checker.top == made.index
    assert world.nodes[N1].core.log.committed == made.index


def test_what_was_refused_with_it_does_not_keep_an_entry_that_does_not_grow() -> None:
    """The no-op is dropped together with a command in the same window, and the leader resends it separately."""
    world = led()
    for name in (N2, N3):
        world.nodes[name].core.know_room(Room.NONE)
    for kind in (EntryKind.NOOP, EntryKind.COMMANDS, EntryKind.NOOP):
        world.propose(N1, b"", kind)
    noop = world.nodes[N1].core.log.last - 2
    world.advance(3 * SETTINGS.heartbeat_ticks)
    assert world.checker.top == noop
    world.nodes[N2].core.know_room(Room.LOW)
    world.advance(3 * SETTINGS.heartbeat_ticks)
    assert world.checker.top == noop + 2


def test_commands_are_sent_to_it_where_a_majority_has_no_room_and_only_little() -> None:
    world = led()
    for name in (N2, N3):
        world.nodes[name].core.know_room(Room.NONE)
    world.advance(2 * SETTINGS.heartbeat_ticks)
    made = [world.propose(N1, body) for body in (b"small", b"small", bytes(SCANT_BYTES + 1), b"after")]
    asked: list[list[int]] = []
    step = world.nodes[N2].core.step

    def watch(sender: NodeId, message: Message) -> None:
        if isinstance(message, AppendEntries):
            asked.append([each.index for each in message.entries])
            world.nodes[N2].core.know_room(Room.LOW)  # The real caller sets the pressure for each message.
        step(sender, message)
        world.nodes[N2].core.know_room(Room.NONE)

    world.nodes[N2].core.step = watch  # type: ignore[method-assign]
    world.advance(4 * SETTINGS.heartbeat_ticks)
    assert asked == [[made[0].index, made[1].index]]
    assert world.checker.top == made[1].index


def test_it_keeps_its_leader_and_what_it_has_can_be_read() -> None:
    world = led()
    world.propose(N1, b"stored")
    world.advance(6)
    world.nodes[N3].core.know_room(Room.NONE)
    term = world.nodes[N1].core.term
    world.advance(10 * SETTINGS.election_ticks)
    assert (world.leaders, world.nodes[N3].core.term) == ([N1], term)
    world.read(N1, "read")
    world.settle()
    assert world.checker.answered == 1
    assert world.nodes[N3].core.log.applied == world.nodes[N1].core.log.committed


def test_a_follower_that_does_not_come_to_apply_takes_no_more_until_it_does() -> None:
    """Regression: such a follower kept all received entries in memory."""
    world = led()
    held = world.nodes[N3].core.log
    for _ in range(50):
        world.propose(N1, bytes(10_000))
        for name in (N1, N2):
            world.turn(name)
        for link in [link for link, packets in world.links.items() if packets]:
            while world.links[link]:
                world.deliver(link)
        world.ready(N3)  # Nothing is applied.
        world.sync(N3)
    assert SETTINGS.backlog_bytes < held.backlog_bytes <= SETTINGS.backlog_bytes + 20_000
    assert world.nodes[N1].core.log.committed >= world.nodes[N1].core.log.last - 1, "the others keep committing"
    world.advance(20)
    assert held.applied == held.last == world.nodes[N1].core.log.last
    assert held.backlog_bytes == 0


def test_it_catches_up_when_there_is_room_again() -> None:
    world = led()
    world.nodes[N3].core.know_room(Room.NONE)
    for number in range(20):
        world.propose(N1, b"%d" % number)
        world.advance(1)
    world.nodes[N3].core.know_room(Room.LOW)
    world.advance(3 * SETTINGS.heartbeat_ticks)
    assert world.nodes[N3].core.log.newest == world.nodes[N1].core.log.newest


def test_one_that_needs_a_snapshot_is_sent_none_before_there_is_room() -> None:
    world = led()
    world.nodes[N3].core.know_room(Room.NONE)
    for number in range(9):
        world.propose(N1, b"%d" % number)
    world.advance(6)
    world.compact(N1, world.nodes[N1].core.log.applied)
    world.advance(20)
    assert not world.marks["snapshot sent"]
    world.nodes[N3].core.know_room(Room.PLENTY)
    world.advance(20)
    assert world.marks["snapshot sent"] == 1
    assert world.nodes[N3].core.log.newest == world.nodes[N1].core.log.newest


def test_what_an_empty_message_asks_is_answered_on_a_full_disk() -> None:
    """A new leader needs this reply to learn the follower's match index."""
    world = led()
    world.nodes[N3].core.know_room(Room.NONE)
    core = world.nodes[N3].core
    core.step(N1, AppendEntries(core.term, core.log.newest, (), core.log.committed))
    world.turn(N3)
    assert f"{N3}>{N1} appended t{core.term} match={core.log.last}" == world.trace[-1]


@pytest.mark.parametrize(
    ("size", "pressures", "crashed", "expected"),
    [
        (3, {}, (), False),
        (3, {N2: Room.LOW}, (), False),
        (3, {N2: Room.ENOUGH, N3: Room.ENOUGH}, (), False),
        (3, {N2: Room.LOW, N3: Room.LOW}, (), True),
        (3, {N2: Room.NONE, N3: Room.LOW}, (), True),
        (3, {N2: Room.LOW}, (N3,), True),
        (3, {}, (N3,), False),
        (3, {N2: Room.LOW}, (N2,), False),
        (5, {N2: Room.LOW, N3: Room.NONE}, (), False),
        (5, {N2: Room.LOW, N3: Room.NONE, N4: Room.LOW}, (), True),
        (5, {N2: Room.LOW, N3: Room.NONE}, (N5,), True),
        (1, {}, (), False),
    ],
)
def test_whether_too_few_have_room(
    size: int, pressures: dict[NodeId, Room], crashed: tuple[NodeId, ...], *, expected: bool
) -> None:
    world = led(size)
    for name, pressure in pressures.items():
        world.nodes[name].core.know_room(pressure)
    world.advance(SETTINGS.heartbeat_ticks)
    for name in crashed:
        world.crash(name)
    world.advance(2 * SETTINGS.election_ticks + 2)
    assert world.nodes[N1].core.lacks_room == expected
    assert not any(world.nodes[name].core.lacks_room for name in world.up if name != N1), "always false on followers"
