"""The leader: replication, commitment, check quorum, read index and leadership transfer.

See thesis 3.5, 3.6, 3.10, 6.2, 6.4 and 10.2.1.
"""

from itertools import takewhile

from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.raft import quorum
from durable_streams_cluster.raft.messages import (
    SCANT_BYTES,
    AppendEntries,
    AppendReply,
    EntryId,
    Heartbeat,
    HeartbeatReply,
    Room,
    TimeoutNow,
    grows,
)
from durable_streams_cluster.raft.progress import Progress, State
from durable_streams_cluster.raft.ready import BecameLeader, SnapshotNeeded
from durable_streams_cluster.raft.state import RaftState, Role


def begin(state: RaftState) -> None:
    """Become the leader. Every follower starts in the probe state, because its log is unknown."""
    state.role = Role.LEADER
    state.elapsed = state.heartbeat_elapsed = 0
    state.transferee = None
    state.first_of_term = Index(state.log.last + 1)
    know_members(state)
    state.know_leader(state.node)
    state.events.append(BecameLeader(state.node, state.term))
    send_heartbeats(state)


def know_members(state: RaftState) -> None:
    """Track progress for exactly the current members, so that acknowledgements of removed members no longer count."""
    settings = state.settings
    known = state.progress
    state.progress = {
        peer: known.get(peer) or Progress(Index(state.log.last + 1), settings.window_messages, settings.window_bytes)
        for peer in state.peers
    }


def tick(state: RaftState) -> None:
    """Advance the leader's timers by one tick."""
    state.elapsed += 1
    state.heartbeat_elapsed += 1
    state.transfer_elapsed += 1
    for progress in state.progress.values():
        progress.tick(retries=state.elapsed % state.settings.heartbeat_ticks == 0)
    if state.transfer_elapsed >= state.settings.election_ticks:
        state.transferee = None  # The leadership transfer timed out; resume accepting proposals.
    if state.elapsed >= state.settings.election_ticks:
        state.elapsed = 0
        if not _count_quorum(state):
            state.become_follower(state.term, None, "quorum was not active for an election timeout")
            return
    if state.heartbeat_elapsed >= state.settings.heartbeat_ticks:
        send_heartbeats(state)


def _count_quorum(state: RaftState) -> bool:
    """Return whether a majority responded since the last check, and start a new interval (thesis 6.2)."""
    heard = [state.node, *(peer for peer, progress in state.progress.items() if progress.active)]
    for progress in state.progress.values():
        progress.active, progress.was_active = False, progress.active
    return quorum.is_majority(heard, state.voters)


def send_heartbeats(state: RaftState) -> None:
    """Send every peer a heartbeat that carries the latest read index round."""
    state.heartbeat_elapsed = 0
    durable = state.log.durable if state.log.durable >= state.first_of_term else Index(0)
    for peer, progress in state.progress.items():
        # Cap the commit index at the match index: beyond it, the follower's entries may differ from the leader's.
        commit = min(progress.match, state.log.committed)
        state.send(peer, Heartbeat(state.term, commit, state.reads.round, state.cluster_ms, durable))


def begin_reads(state: RaftState) -> None:
    """Start a read index round for the waiting reads, once an entry of this term is committed (thesis 6.4, step 1)."""
    if state.log.committed >= state.first_of_term and state.reads.begin(state.log.committed):
        send_heartbeats(state)


def send_entries(state: RaftState) -> None:
    """Send each follower its missing entries as flow control allows, or else the new commit index."""
    for peer, progress in state.progress.items():
        while (not progress.paused or progress.nudge) and _send_some(state, peer, progress):
            pass


def may_send(state: RaftState) -> bool:
    """Return whether ``send_entries`` may have entries or a new commit index to send."""
    last, committed = state.log.last, state.log.committed
    for each in state.progress.values():
        if each.nudge or (each.state is State.PROBE and not each.probe_sent):
            return True
        if not each.paused and (each.next <= last or each.commit_sent < committed):
            return True
    return False


def lacks_room(state: RaftState) -> bool:
    """Return whether a majority of voters is active, but only if those with almost full disks are counted.

    Further appends would use up the space that those voters need for deletes. Once they stop accepting entries, nothing
    can commit.
    """
    for each in state.progress.values():  # Fast path: this runs for every append, and disk pressure is rare.
        if each.room >= Room.LOW:
            break
    else:
        return False
    heard = [peer for peer, each in state.progress.items() if each.active or each.was_active]
    roomy = [peer for peer in heard if state.progress[peer].room < Room.LOW]
    count = quorum.is_majority
    return count([state.node, *heard], state.voters) and not count([state.node, *roomy], state.voters)


def _send_scant(state: RaftState, peer: NodeId, progress: Progress) -> bool:
    """Send at most one small message to a follower whose disk is full. Always return False.

    Entries without commands are always sent. Commands are sent only while the quorum is low on disk space: writes that
    only add data are then rejected, and deletes have to commit to free space. Otherwise, the other voters can commit
    without this follower, so its remaining space is preserved.
    """
    log = state.log
    previous = Index(progress.next - 1)
    term = log.term_at(previous)
    found = log.entries(progress.next, SCANT_BYTES) or []
    if found and grows(found[0]) and (len(found[0].data) > SCANT_BYTES or not lacks_room(state)):
        found = []
    # Do not mix commands with other entries: the follower may drop even a small message with commands.
    entries = list(takewhile(lambda each: grows(each) == grows(found[0]), found))
    if term is None or not entries:
        progress.wait()
        return False
    state.send(peer, AppendEntries(state.term, EntryId(term, previous), tuple(entries), log.committed))
    progress.sent(entries[-1].index, sum(len(each.data) for each in entries), log.committed)
    return False


def _send_some(state: RaftState, peer: NodeId, progress: Progress) -> bool:
    """Send at most one message, and return whether more may be sent in this step."""
    if progress.room is Room.NONE:
        return _send_scant(state, peer, progress)
    log = state.log
    previous = Index(progress.next - 1)
    told = progress.commit_sent >= min(log.committed, previous)
    if previous == log.last and told and progress.state is State.REPLICATE and not progress.nudge:
        return False
    term = log.term_at(previous)
    entries = [] if progress.paused else log.entries(progress.next, state.settings.message_bytes)
    if term is None or entries is None:
        progress.wait_for_snapshot()
        state.events.append(SnapshotNeeded(peer))
        return False
    if not entries and told and progress.state is State.REPLICATE and not progress.nudge:
        return False
    size = sum(len(entry.data) for entry in entries)
    if progress.must_wait_alone(size):
        if not progress.nudge:
            return False
        entries, size = [], 0  # The in-flight messages may be lost, which would block the large one forever.
    wants_answer = bool(entries) or progress.state is not State.REPLICATE or progress.nudge
    message = AppendEntries(state.term, EntryId(term, previous), tuple(entries), log.committed, wants_answer)
    state.send(peer, message)
    progress.sent(entries[-1].index if entries else previous, size, log.committed)
    # Reading from disk blocks the step, so send at most one message per step that is not in memory.
    return bool(entries) and log.remembers(progress.next)


def on_append_reply(state: RaftState, sender: NodeId, message: AppendReply) -> None:
    """Update the follower's progress and advance the commit index."""
    progress = state.progress.get(sender)
    if progress is None:
        return  # Acknowledgements from non-members never count.
    progress.active, progress.quiet_ticks = True, 0
    if message.rejected:
        progress.rejected(message.match, state.log.common(message.hint))
        return
    assert message.match <= state.log.last, f"{sender} acknowledged {message.match} of {state.log.last} entries"
    if progress.acked(message.match):
        if progress.state is State.SNAPSHOT and state.log.reaches(progress.match):
            progress.go_on()
        advance_commit(state)
    if state.transferee == sender:
        _hand_over_if_ready(state)


def on_heartbeat_reply(state: RaftState, sender: NodeId, message: HeartbeatReply) -> None:
    """Record that the follower still accepts this term, and schedule the retransmission of lost messages."""
    progress = state.progress.get(sender)
    if progress is None:
        return
    progress.heard(state.log.newest, message.room)
    state.clocks.heard(sender, message.wall_ms)
    state.reads.heard(sender, message.round)
    if state.transferee == sender:
        _hand_over_if_ready(state)  # Resend TimeoutNow, which may have been lost.


def advance_commit(state: RaftState) -> None:
    """Commit the entries that are durable on a majority.

    Only an entry of the current term is committed by counting replicas (thesis 3.6.2, figure 3.7), and earlier entries
    are committed with it. An entry of an older term can be on a majority and still be overwritten by a leader whose log
    ends in a later term. The leader counts itself only for entries that are durable on its own disk.
    """
    match = {peer: progress.match for peer, progress in state.progress.items()}
    index = quorum.committed_index(match | {state.node: state.log.durable}, state.voters)
    if index > state.log.committed and state.log.term_at(index) == state.term:
        state.log.commit_to(index)
        if state.node not in state.voters and index >= state.memberships.newest_index:
            # Step down only after the removal commits: until then, the old membership may still be needed for a
            # majority (thesis 4.2.2).
            resign(state, "this node was removed")


def transfer(state: RaftState, target: NodeId) -> None:
    """Start a leadership transfer, which sends ``TimeoutNow`` once ``target`` has the whole log.

    Proposals are not allowed meanwhile. The transfer is aborted after an election timeout.
    """
    assert state.role is Role.LEADER
    assert target in state.progress
    assert target in state.voters, "cannot transfer leadership to a learner"
    state.transferee = target
    state.transfer_elapsed = 0
    _hand_over_if_ready(state)


def _hand_over_if_ready(state: RaftState) -> None:
    target = state.transferee
    assert target is not None
    if state.progress[target].match == state.log.last:
        state.send(target, TimeoutNow(state.term))


def resign(state: RaftState, reason: str) -> None:
    """Step down immediately, and send ``TimeoutNow`` to the most up-to-date voter, preferring active ones."""
    best = max(state.other_voters, key=lambda peer: (state.progress[peer].active, state.progress[peer].match))
    state.send(best, TimeoutNow(state.term))
    state.become_follower(state.term, None, reason)
