"""Tests for replication under disk pressure, and for backpressure from a follower's apply backlog."""

from random import Random

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import (
    FULL_DISK_MESSAGE_BYTES,
    AppendEntries,
    DiskPressure,
    EntryId,
    EntryKind,
    Message,
    RaftConfig,
    Remove,
)
from tests.cluster.raft.cluster import Cluster

N1, N2, N3, N4, N5 = (NodeId(f"n{number}") for number in range(1, 6))
CONFIG = RaftConfig(heartbeat_ticks=2, election_ticks=8, stall_ticks=14, cache_bytes=1, max_backlog_bytes=100_000)


def cluster_with_leader(size: int = 3) -> Cluster:
    """Return a cluster whose leader is n1."""
    random = Random(1)
    world = Cluster(size, CONFIG, lambda _, bound: random.randrange(bound))
    for _ in range(30):
        world.tick(N1)
        world.settle()
    assert world.leaders == [N1]
    return world


def sent_entries(world: Cluster, to: NodeId) -> list[str]:
    return [line for line in world.trace if line.startswith(f"{N1}>{to} append") and "/" in line.split(":", 1)[1]]


def test_full_follower_drops_entries_while_others_commit() -> None:
    world = cluster_with_leader()
    last_before = world.nodes[N3].core.log.last
    world.nodes[N3].core.set_disk_pressure(DiskPressure.FULL)
    proposed = [world.propose(N1, b"%d" % number) for number in range(20)][-1]
    world.settle()
    assert world.checker.max_committed == proposed.index
    assert world.nodes[N3].core.log.last == last_before
    assert world.nodes[N2].core.log.last == proposed.index


def test_leader_stops_sending_to_full_follower() -> None:
    world = cluster_with_leader()
    world.nodes[N3].core.set_disk_pressure(DiskPressure.FULL)
    world.propose(N1, b"dropped")
    world.settle()
    sent = len(sent_entries(world, N3))
    for _ in range(10):
        world.propose(N1, b"x")
        world.advance(2 * CONFIG.heartbeat_ticks)
    assert len(sent_entries(world, N3)) == sent
    assert world.nodes[N1].core.status().followers[N3].disk_pressure is DiskPressure.FULL


def test_elections_reads_and_conf_changes_work_with_all_disks_full() -> None:
    """No-op and membership entries need no more space than the votes that are written in any case."""
    world = cluster_with_leader()
    for name in (N1, N2, N3):
        world.nodes[name].core.set_disk_pressure(DiskPressure.FULL)
    world.advance(2 * CONFIG.heartbeat_ticks)
    world.transfer(N1, N2)
    world.advance(2 * CONFIG.heartbeat_ticks)
    assert world.leaders == [N2]
    world.read(N2, "read")
    world.advance(2 * CONFIG.heartbeat_ticks)
    assert world.checker.confirmed_reads == 1
    proposed = world.change_membership(N2, Remove(N3))
    assert isinstance(proposed, EntryId)
    world.advance(2 * CONFIG.heartbeat_ticks)
    assert world.checker.max_committed == proposed.index
    assert world.nodes[N1].core.log.committed == proposed.index


def test_dropped_command_does_not_block_earlier_noop() -> None:
    """The no-op is dropped together with a command in the same window, and the leader resends it separately."""
    world = cluster_with_leader()
    for name in (N2, N3):
        world.nodes[name].core.set_disk_pressure(DiskPressure.FULL)
    for kind in (EntryKind.NOOP, EntryKind.COMMANDS, EntryKind.NOOP):
        world.propose(N1, b"", kind)
    noop = world.nodes[N1].core.log.last - 2
    world.advance(3 * CONFIG.heartbeat_ticks)
    assert world.checker.max_committed == noop
    world.nodes[N2].core.set_disk_pressure(DiskPressure.HIGH)
    world.advance(3 * CONFIG.heartbeat_ticks)
    assert world.checker.max_committed == noop + 2


def test_only_small_commands_are_sent_when_majority_is_full() -> None:
    world = cluster_with_leader()
    for name in (N2, N3):
        world.nodes[name].core.set_disk_pressure(DiskPressure.FULL)
    world.advance(2 * CONFIG.heartbeat_ticks)
    proposed = [world.propose(N1, body) for body in (b"small", b"small", bytes(FULL_DISK_MESSAGE_BYTES + 1), b"after")]
    received: list[list[int]] = []
    step = world.nodes[N2].core.step

    def watch(sender: NodeId, message: Message) -> None:
        if isinstance(message, AppendEntries):
            received.append([entry.index for entry in message.entries])
            world.nodes[N2].core.set_disk_pressure(
                DiskPressure.HIGH
            )  # The real caller sets the pressure for each message.
        step(sender, message)
        world.nodes[N2].core.set_disk_pressure(DiskPressure.FULL)

    world.nodes[N2].core.step = watch  # type: ignore[method-assign]
    world.advance(4 * CONFIG.heartbeat_ticks)
    assert received == [[proposed[0].index, proposed[1].index]]
    assert world.checker.max_committed == proposed[1].index


def test_full_follower_keeps_leader_and_stays_readable() -> None:
    world = cluster_with_leader()
    world.propose(N1, b"stored")
    world.advance(6)
    world.nodes[N3].core.set_disk_pressure(DiskPressure.FULL)
    term = world.nodes[N1].core.term
    world.advance(10 * CONFIG.election_ticks)
    assert (world.leaders, world.nodes[N3].core.term) == ([N1], term)
    world.read(N1, "read")
    world.settle()
    assert world.checker.confirmed_reads == 1
    assert world.nodes[N3].core.log.applied == world.nodes[N1].core.log.committed


def test_follower_drops_entries_until_apply_backlog_shrinks() -> None:
    """Regression: such a follower kept all received entries in memory."""
    world = cluster_with_leader()
    follower_log = world.nodes[N3].core.log
    for _ in range(50):
        world.propose(N1, bytes(10_000))
        for name in (N1, N2):
            world.process_ready(name)
        for link in [link for link, packets in world.links.items() if packets]:
            while world.links[link]:
                world.deliver(link)
        world.ready(N3)  # Nothing is applied.
        world.sync(N3)
    assert CONFIG.max_backlog_bytes < follower_log.backlog_bytes <= CONFIG.max_backlog_bytes + 20_000
    assert world.nodes[N1].core.log.committed >= world.nodes[N1].core.log.last - 1, "the others keep committing"
    world.advance(20)
    assert follower_log.applied == follower_log.last == world.nodes[N1].core.log.last
    assert follower_log.backlog_bytes == 0


def test_follower_catches_up_after_space_is_freed() -> None:
    world = cluster_with_leader()
    world.nodes[N3].core.set_disk_pressure(DiskPressure.FULL)
    for number in range(20):
        world.propose(N1, b"%d" % number)
        world.advance(1)
    world.nodes[N3].core.set_disk_pressure(DiskPressure.HIGH)
    world.advance(3 * CONFIG.heartbeat_ticks)
    assert world.nodes[N3].core.log.last_id == world.nodes[N1].core.log.last_id


def test_snapshot_waits_until_follower_has_space() -> None:
    world = cluster_with_leader()
    world.nodes[N3].core.set_disk_pressure(DiskPressure.FULL)
    for number in range(9):
        world.propose(N1, b"%d" % number)
    world.advance(6)
    world.compact(N1, world.nodes[N1].core.log.applied)
    world.advance(20)
    assert not world.counters["snapshot sent"]
    world.nodes[N3].core.set_disk_pressure(DiskPressure.NORMAL)
    world.advance(20)
    assert world.counters["snapshot sent"] == 1
    assert world.nodes[N3].core.log.last_id == world.nodes[N1].core.log.last_id


def test_full_follower_replies_to_empty_append() -> None:
    """A new leader needs this reply to learn the follower's match index."""
    world = cluster_with_leader()
    world.nodes[N3].core.set_disk_pressure(DiskPressure.FULL)
    core = world.nodes[N3].core
    core.step(N1, AppendEntries(core.term, core.log.last_id, (), core.log.committed))
    world.process_ready(N3)
    assert f"{N3}>{N1} appended t{core.term} match={core.log.last}" == world.trace[-1]


@pytest.mark.parametrize(
    ("size", "pressures", "crashed", "expected"),
    [
        (3, {}, (), False),
        (3, {N2: DiskPressure.HIGH}, (), False),
        (3, {N2: DiskPressure.MODERATE, N3: DiskPressure.MODERATE}, (), False),
        (3, {N2: DiskPressure.HIGH, N3: DiskPressure.HIGH}, (), True),
        (3, {N2: DiskPressure.FULL, N3: DiskPressure.HIGH}, (), True),
        (3, {N2: DiskPressure.HIGH}, (N3,), True),
        (3, {}, (N3,), False),
        (3, {N2: DiskPressure.HIGH}, (N2,), False),
        (5, {N2: DiskPressure.HIGH, N3: DiskPressure.FULL}, (), False),
        (5, {N2: DiskPressure.HIGH, N3: DiskPressure.FULL, N4: DiskPressure.HIGH}, (), True),
        (5, {N2: DiskPressure.HIGH, N3: DiskPressure.FULL}, (N5,), True),
        (1, {}, (), False),
    ],
)
def test_detects_quorum_low_on_disk(
    size: int, pressures: dict[NodeId, DiskPressure], crashed: tuple[NodeId, ...], *, expected: bool
) -> None:
    world = cluster_with_leader(size)
    for name, pressure in pressures.items():
        world.nodes[name].core.set_disk_pressure(pressure)
    world.advance(CONFIG.heartbeat_ticks)
    for name in crashed:
        world.crash(name)
    world.advance(2 * CONFIG.election_ticks + 2)
    assert world.nodes[N1].core.is_quorum_low_on_disk == expected
    assert not any(world.nodes[name].core.is_quorum_low_on_disk for name in world.up if name != N1), (
        "always false on followers"
    )
