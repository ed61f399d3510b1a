"""Minimal reproductions of consensus bugs that shipped in other Raft implementations."""

import pytest

from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.raft import (
    ZERO_ENTRY_ID,
    AppendEntries,
    AppendReply,
    EntryId,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Membership,
    RequestVote,
    Role,
    SnapshotMeta,
    VoteReply,
)
from tests.cluster.raft.cluster import Cluster, Packet
from tests.cluster.raft.disk import StateMachine
from tests.cluster.raft.scenarios import (
    ELECTION_TICKS,
    N1,
    N2,
    N3,
    N4,
    N5,
    connect_only,
    elect,
    figure_8,
    format_log,
    heal_and_assert_converged,
    inject,
    make_cluster,
    run_election_timeouts,
    write,
)


def test_old_term_entry_is_not_committed_by_counting_replicas() -> None:
    """LogCabin #44, canonical/raft #220, PySyncObj #169, NATS #7955; Raft paper, figure 8 (d).

    The entry of term 1 is on three of five nodes, but n5, whose last entry is from term 2, can still be elected.
    """
    world = make_cluster(5, noop=False)
    figure_8(world)
    assert world.nodes[N1].core.log.committed == 0
    world.crash(N1)
    world.restart(N5)
    elect(world, N5, N3, N4)
    write(world, N5, "c")
    world.settle()
    assert format_log(world, N3) == "2/1 4/2"
    world.restart(N1)
    heal_and_assert_converged(world)


def test_old_term_entry_commits_with_current_term_entry() -> None:
    """Raft paper, figure 8 (e): once the new entry commits, n5 can no longer be elected."""
    world = make_cluster(5, noop=False)
    figure_8(world)
    write(world, N1, "c")
    world.settle()
    assert world.nodes[N1].core.log.committed == 2
    world.crash(N1)
    world.restart(N5)
    with pytest.raises(AssertionError, match="is not elected"):
        elect(world, N5, N2, N3, N4)
    world.restart(N1)
    heal_and_assert_converged(world)
    assert world.checker.committed_terms[Index(1)] == 1


def test_follower_commits_only_verified_entries() -> None:
    """copycat #265, ScyllaDB #9965, ra #508: the rest of the follower's log may come from another leader."""
    world = make_cluster(5)
    elect(world, N1)
    write(world, N1, "a", "b")
    world.settle()
    connect_only(world, N1, N3)
    write(world, N1, "lost")
    world.settle()
    assert format_log(world, N3) == "1/1 1/2 1/3 1/4"
    elect(world, N2, N4, N5)
    assert (format_log(world, N2), world.nodes[N2].core.log.committed) == ("1/1 1/2 1/3 2/4", 4)
    world.cut_links = {}
    entry = world.nodes[N2].disk.entry(Index(2))
    assert entry is not None
    inject(world, N2, N3, AppendEntries(Term(2), EntryId(Term(1), Index(1)), (entry,), Index(4)))
    world.process_ready(N3)
    assert world.nodes[N3].core.log.committed == 3
    inject(world, N2, N3, AppendEntries(Term(2), EntryId(Term(1), Index(3)), (), Index(4)))
    world.process_ready(N3)
    assert world.nodes[N3].core.log.committed == 3
    heal_and_assert_converged(world)


def test_delayed_append_does_not_truncate_matching_entries() -> None:
    """hashicorp/raft #113, also in PySyncObj 0.3.17: acknowledged entries disappeared."""
    world = make_cluster()
    elect(world, N1)
    write(world, N1, "a")
    world.duplicate((N1, N2))
    write(world, N1, "b", "c")
    late = world.links[N1, N2][1]
    del world.links[N1, N2][1]
    world.settle()
    world.links[N1, N2].append(late)
    world.settle()
    assert format_log(world, N2) == "1/1 1/2 1/3 1/4"
    assert world.nodes[N2].disk.durable.last == 4
    assert not world.counters["truncation"]


@pytest.mark.parametrize("cache", [0, 10_000])
def test_truncated_entries_are_not_served_from_cache(cache: int) -> None:
    """CockroachDB #36353: the entry cache still held entries that another leader had overwritten."""
    world = make_cluster(5, cache=cache)
    elect(world, N1)
    connect_only(world, N1)
    write(world, N1, "a", "b", "c")
    elect(world, N2, N3, N4)
    write(world, N2, "d")
    connect_only(world, N1, N2, N3, N4)
    run_election_timeouts(world)
    assert (format_log(world, N1), world.counters["truncation"]) == ("1/1 2/2 2/3", 1)
    elect(world, N1, N2, N3)
    world.cut_links = {(N2, N5): True, (N3, N5): True, (N4, N5): True}
    run_election_timeouts(world)
    assert format_log(world, N5) == format_log(world, N1) == "1/1 2/2 2/3 3/4"


def test_deposed_leader_cannot_append_in_new_term() -> None:
    """camunda #5360: the old leader appended an entry in the new leader's term."""
    world = make_cluster()
    elect(world, N1)
    core = world.nodes[N1].core
    inject(world, N2, N1, VoteReply(Term(5), Term(5), granted=False))
    assert core.term == 5
    assert not core.may_propose
    with pytest.raises(AssertionError, match="only a leader"):
        core.propose(EntryKind.COMMANDS, b"late", 0, 0)
    world.process_ready(N1)
    assert format_log(world, N1) == "1/1"
    heal_and_assert_converged(world)


def test_ignores_ack_from_older_term() -> None:
    """PySyncObj 0.3.17 (``next_node_idx`` has no term): the acknowledged entries were overwritten meanwhile."""
    world = make_cluster(5)
    elect(world, N1)
    connect_only(world, N1, N3)
    write(world, N1, "a", "b", "c")
    world.deliver((N1, N3))
    world.process_ready(N3)
    late = world.links[N3, N1].pop().message
    assert late == AppendReply(Term(1), Index(4))
    elect(world, N2, N4, N5)
    connect_only(world, N1, N2, N4, N5)
    run_election_timeouts(world)
    elect(world, N1, N2, N4)
    assert format_log(world, N1) == "1/1 2/2 3/3"
    assert format_log(world, N3) == "1/1 1/2 1/3 1/4"
    write(world, N1, "d")
    inject(world, N3, N1, late)
    assert world.nodes[N1].core.status().followers[N3].match == 0
    heal_and_assert_converged(world)


def test_duplicate_vote_counts_once() -> None:
    """PySyncObj 0.3.17 (``votesCount += 1`` for each message): a leader was elected by two of five voters."""
    world = make_cluster(5)
    connect_only(world, N1, N2)
    for _ in range(2 * ELECTION_TICKS):
        world.tick(N1)
        world.process_ready(N1)
    world.cut_links = {}
    inject(world, N2, N1, *[VoteReply(Term(0), Term(1), granted=True, pre_vote=True)] * 5)
    assert world.nodes[N1].core.role is Role.PRE_CANDIDATE
    inject(world, N3, N1, VoteReply(Term(0), Term(1), granted=True, pre_vote=True))
    world.process_ready(N1)
    assert world.nodes[N1].core.role is Role.CANDIDATE
    inject(world, N2, N1, *[VoteReply(Term(1), Term(1), granted=True)] * 5)
    assert world.nodes[N1].core.role is Role.CANDIDATE
    inject(world, N3, N1, VoteReply(Term(1), Term(1), granted=True))
    assert world.nodes[N1].core.role is Role.LEADER


def test_ignores_vote_from_older_term() -> None:
    """The vote belongs to an earlier election, and the voter may have voted for another candidate since."""
    world = make_cluster(5)
    connect_only(world)
    for term in (1, 2):
        world.cut_links = {}
        while world.nodes[N1].core.role is not Role.PRE_CANDIDATE:
            world.tick(N1)
            world.process_ready(N1)
        for name in (N2, N3):
            inject(world, name, N1, VoteReply(Term(term - 1), Term(term), granted=True, pre_vote=True))
        world.process_ready(N1)
        assert (world.nodes[N1].core.role, world.nodes[N1].core.term) == (Role.CANDIDATE, term)
    for name in (N2, N3):
        inject(world, name, N1, VoteReply(Term(1), Term(1), granted=True))
    assert world.nodes[N1].core.role is Role.CANDIDATE
    inject(world, N2, N1, VoteReply(Term(2), Term(2), granted=True))
    assert world.nodes[N1].core.role is Role.CANDIDATE
    inject(world, N3, N1, VoteReply(Term(2), Term(2), granted=True))
    assert world.nodes[N1].core.role is Role.LEADER


def test_heartbeat_reply_from_earlier_run_confirms_no_read() -> None:
    """Round numbers start again after a restart, so only the term distinguishes replies to an earlier run."""
    world = make_cluster()
    elect(world, N1)
    for token in ("a", "b", "c"):
        world.read(N1, token)
        world.process_ready(N1)
    world.deliver((N1, N2), 2)
    world.process_ready(N2)
    late = world.links[N2, N1].pop().message
    assert late == HeartbeatReply(Term(1), 3)
    world.crash(N1)
    world.restart(N1)
    elect(world, N1)
    connect_only(world)
    world.read(N1, "d")
    world.process_ready(N1)
    inject(world, N2, N1, late)
    ready = world.ready(N1)
    assert ready is None or not ready.reads


def test_snapshot_discards_conflicting_log_tail() -> None:
    """A log that extends beyond the snapshot is discarded too, because its length does not prove that it matches."""
    world = make_cluster(5, cache=0)
    elect(world, N1)
    connect_only(world, N1)
    write(world, N1, "a", "b", "c", "d")
    elect(world, N2, N3, N4)
    write(world, N2, "e")
    world.settle()
    world.compact(N2, Index(4))
    world.cut_links = {}
    heal_and_assert_converged(world)
    assert world.counters["snapshot installed"]
    assert world.nodes[N1].core.log.last_id == world.nodes[N2].core.log.last_id


@pytest.mark.parametrize("synced", [True, False])
def test_vote_is_sent_only_if_durable(synced: bool) -> None:
    """PySyncObj #202 (fixed in 0.3.16), etcd #14143 and similar: a member voted again after a restart."""
    world = make_cluster()
    for _ in range(2 * ELECTION_TICKS):
        world.tick(N1)
        world.process_ready(N1)
    for link in ((N1, N2), (N2, N1), (N1, N2)):
        while world.links[link]:
            world.deliver(link)
        world.nodes[N2].stalled = not synced and link == (N1, N2) and world.nodes[N1].core.role is Role.CANDIDATE
        world.process_ready(link[1])
    voted = [packet.message for packet in world.links[N2, N1]]
    assert voted == ([VoteReply(Term(1), Term(1), granted=True)] if synced else [])
    world.crash(N2)
    world.restart(N2)
    assert world.nodes[N2].core.status().hard_state.vote == (N1 if synced else None)
    assert world.nodes[N2].core.term == (1 if synced else 0)
    heal_and_assert_converged(world)


def test_vote_in_known_term_survives_restart() -> None:
    """A variant of the previous test in which the term is persisted before the vote."""
    world = make_cluster()
    inject(world, N3, N2, VoteReply(Term(4), Term(4), granted=False))
    world.process_ready(N2)
    inject(world, N1, N2, RequestVote(Term(4), ZERO_ENTRY_ID))
    world.process_ready(N2)
    world.crash(N2)
    world.restart(N2)
    inject(world, N3, N2, RequestVote(Term(4), ZERO_ENTRY_ID))
    world.process_ready(N2)
    assert [packet.message for packet in world.links[N2, N3]] == [VoteReply(Term(4), Term(4), granted=False)]


def test_entries_are_applied_exactly_once_across_crashes() -> None:
    """etcd 3.5 post-mortem: the applied index was saved separately from the data, and replicas diverged."""
    for keep in range(12):
        world = make_cluster()
        elect(world, N1)
        world.nodes[N2].stalled = True
        for data in ("a", "b", "c"):
            write(world, N1, data)
            world.settle()
        world.crash(N2, keep)
        world.restart(N2)
        heal_and_assert_converged(world)
        assert world.nodes[N2].disk.visible.machine == world.nodes[N1].disk.visible.machine


def test_read_fails_if_leadership_is_lost_in_same_step() -> None:
    """etcd #20418, #21375: the confirmation won a race against the leader change, and the read was stale."""
    world = make_cluster()
    elect(world, N1)
    world.read(N1, "r")
    world.process_ready(N1)
    world.deliver((N1, N2))
    world.process_ready(N2)
    world.links[N3, N1].append(Packet(Heartbeat(Term(2), Index(0), 0)))
    world.deliver((N2, N1))
    world.deliver((N3, N1))
    ready = world.ready(N1)
    assert ready is not None
    assert (ready.reads, ready.failed_reads) == ((), ("r",))


def test_stale_snapshot_does_not_stall_replication() -> None:
    """ra #508, second part: the follower sent no reply from which the leader could resume."""
    world = make_cluster(cache=0)
    elect(world, N1)
    write(world, N1, "a", "b")
    world.settle()
    old = world.nodes[N1].disk.visible.machine
    write(world, N1, "c", "d")
    world.settle()
    before = world.nodes[N3].disk.visible.machine
    inject(world, N1, N3, InstallSnapshot(Term(1), SnapshotMeta(old.applied, Membership.of(*world.names))))
    ready = world.ready(N3)
    assert ready is not None
    assert ready.snapshot is None
    assert [outgoing.message for outgoing in ready.send_now] == [AppendReply(Term(1), Index(5))]
    assert world.nodes[N3].disk.visible.machine == before
    write(world, N1, "e")
    heal_and_assert_converged(world)
    assert world.nodes[N3].core.log.committed == 6


def _snapshot(world: Cluster, machine: StateMachine) -> InstallSnapshot:
    world.nodes[N3].received_snapshots[machine.applied] = machine
    return InstallSnapshot(Term(1), SnapshotMeta(machine.applied, Membership.of(*world.names)))


@pytest.mark.parametrize("newest_first", [False, True])
def test_newer_of_two_pending_snapshots_wins(newest_first: bool) -> None:
    """etcd #18055: this caused a panic. The newer snapshot must win, in either order of arrival."""
    world = make_cluster(cache=0)
    elect(world, N1)
    world.cut_links = {(N1, N3): True}
    write(world, N1, "a", "b")
    world.settle()
    first = _snapshot(world, world.nodes[N1].disk.visible.machine)
    write(world, N1, "c", "d")
    world.settle()
    second = _snapshot(world, world.nodes[N1].disk.visible.machine)
    world.cut_links = {}
    inject(world, N1, N3, *([second, first] if newest_first else [first, second]))
    ready = world.ready(N3)
    assert ready is not None
    assert ready.snapshot == second.meta
    world.process_ready(N3)
    write(world, N1, "e")
    heal_and_assert_converged(world)
    assert world.nodes[N3].disk.visible.machine == world.nodes[N1].disk.visible.machine


def test_sole_voter_never_steps_down() -> None:
    """KAFKA-16144: the only voter failed its own quorum check and resigned."""
    world = make_cluster(1)
    elect(world, N1)
    for _ in range(10 * ELECTION_TICKS):
        world.tick(N1)
        world.process_ready(N1)
    assert world.nodes[N1].core.role is Role.LEADER
    assert world.nodes[N1].core.term == 1


def test_lost_acknowledged_entries_are_not_treated_as_lag() -> None:
    """NATS #7587: a node with a truncated log was treated as merely lagging, and it voted and became the leader."""
    world = make_cluster()
    elect(world, N1)
    write(world, N1, "a", "b", "c")
    world.settle()
    node = world.nodes[N2]
    world.crash(N2)
    node.disk.durable.machine = StateMachine()
    for number in (3, 4):
        del node.disk.durable.entries[Index(number)]
    node.disk.durable.last = Index(2)
    node.disk.crash()
    assert list(world.start(N2)) == [N1], "the leader has a watermark and rejects the node"
    # Even if the node were admitted, it would fail an assertion instead of acting as a lagging follower.
    with pytest.raises(AssertionError, match="acknowledged log entry 4, but its log ends at 2: its disk was replaced"):
        heal_and_assert_converged(world)
