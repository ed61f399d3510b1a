"""Helpers for hand-written scenarios: elections, partitions and delayed messages."""

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import EntryId, Message, RaftConfig, Role
from tests.cluster.raft.cluster import Cluster, Packet, format_entry_id

N1, N2, N3, N4, N5 = (NodeId(f"n{number}") for number in range(1, 6))
ELECTION_TICKS = 10


def make_cluster(size: int = 3, *, noop: bool = True, cache: int = 10_000) -> Cluster:
    """Return a cluster in which every member has the longest election timeout, so that the test picks the leader."""
    config = RaftConfig(heartbeat_ticks=3, election_ticks=ELECTION_TICKS, stall_ticks=1000, cache_bytes=cache)
    return Cluster(size, config, lambda _, bound: bound - 1, noop=noop)


def elect(world: Cluster, name: NodeId, *voters: NodeId) -> None:
    """Elect ``name`` with these voters (default: all others). All links outside this group stay cut."""
    voters = voters or tuple(other for other in world.up if other != name)
    group = {name, *voters}
    world.cut_links = {link: True for link in world.links if not group.issuperset(link)}
    for voter in voters:
        for _ in range(3 * ELECTION_TICKS):
            if world.nodes[voter].core.role is Role.LEADER or world.nodes[voter].core._state.has_active_leader:
                world.tick(voter)
                world.process_ready(voter)
    for packets in world.links.values():
        packets.clear()
    for _ in range(4 * ELECTION_TICKS):
        world.tick(name)
        world.settle()
        if world.nodes[name].core.role is Role.LEADER:
            return
    raise AssertionError(f"{name} is not elected: {world.trace}")


def connect_only(world: Cluster, *names: NodeId) -> None:
    """Cut all links except those among these nodes."""
    world.cut_links = {link: True for link in world.links if not set(names).issuperset(link)}


def write(world: Cluster, name: NodeId, *data: str) -> None:
    for payload in data:
        world.propose(name, payload.encode())
    world.process_ready(name)


def inject(world: Cluster, sender: NodeId, to: NodeId, *messages: Message) -> None:
    """Deliver messages that the sender could have sent, all before the recipient's next ``Ready``."""
    world.process_ready(to)
    world.cut_links.pop((sender, to), None)
    for message in messages:
        world.links[sender, to].appendleft(Packet(message))
        world.deliver((sender, to))


def format_log(world: Cluster, name: NodeId) -> str:
    raft_log = world.nodes[name].core.log
    return " ".join(
        format_entry_id(EntryId(raft_log.term_at(Index(n)) or Term(0), Index(n))) for n in range(1, raft_log.last + 1)
    )


def run_election_timeouts(world: Cluster) -> None:
    """Run all clocks for several election timeouts."""
    for _ in range(4 * ELECTION_TICKS):
        for name in world.up:
            world.tick(name)
        world.settle()


def heal_and_assert_converged(world: Cluster) -> None:
    """Restore all links, and assert that there is one leader and that all logs and states converge."""
    world.cut_links = {}
    run_election_timeouts(world)
    assert len(world.leaders) == 1
    cores = [world.nodes[name].core for name in world.up]
    assert len({core.log.last_id for core in cores}) == 1
    assert {core.log.committed for core in cores} == {cores[0].log.last}
    assert len({world.nodes[name].disk.visible.machine for name in world.up}) == 1


def figure_8(world: Cluster) -> None:
    """Play figure 8 of the Raft paper (thesis 3.7) up to (c): n1 leads again, and a majority has its old entry."""
    elect(world, N1)
    connect_only(world, N1, N2)
    write(world, N1, "a")
    world.deliver((N1, N2))
    world.process_ready(N2)
    world.crash(N1)
    elect(world, N5, N3, N4)
    connect_only(world)
    write(world, N5, "b")
    world.crash(N5)
    world.restart(N1)
    elect(world, N1, N2, N3)
    assert [format_log(world, name) for name in (N1, N2, N3)] == ["1/1"] * 3
