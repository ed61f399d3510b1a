"""The leader: replication, commitment, check quorum, read index and leadership transfer.

See thesis 3.5, 3.6, 3.10, 6.2, 6.4 and 10.2.1.
"""

from collections.abc import Collection
from itertools import takewhile

from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.raft import quorum
from durable_streams_cluster.raft.messages import (
    FULL_DISK_MESSAGE_BYTES,
    AppendEntries,
    AppendReply,
    DiskPressure,
    EntryId,
    Heartbeat,
    HeartbeatReply,
    TimeoutNow,
    consumes_disk_space,
    data_bytes,
)
from durable_streams_cluster.raft.progress import Progress, ProgressState
from durable_streams_cluster.raft.ready import BecameLeader, SlowLeaderTransfer, SnapshotNeeded
from durable_streams_cluster.raft.state import LEADER, RaftState
from durable_streams_cluster.raft.storage_health import SLOW_LEADER_TICKS, is_far_slower


def become_leader(state: RaftState) -> None:
    """Become the leader. Every follower starts in the probe state, because its log is unknown."""
    state.role = LEADER
    state.election_elapsed = state.heartbeat_elapsed = 0
    state.slow_elapsed = 0
    state.transferee = None
    state.term_start_index = Index(state.log.last + 1)
    sync_progress(state)
    state.set_leader(state.node)
    state.events.append(BecameLeader(state.node, state.term))
    send_heartbeats(state)


def sync_progress(state: RaftState) -> None:
    """Track progress for exactly the current members, so that acknowledgements of removed members no longer count."""
    config = state.config
    previous = state.progress
    state.progress = {
        peer: previous.get(peer)
        or Progress(Index(state.log.last + 1), config.max_inflight_messages, config.max_inflight_bytes)
        for peer in state.peers
    }


def tick(state: RaftState, transferring: Collection[NodeId]) -> None:
    """Advance the leader's timers by one tick, and hand over if this node's storage is stalled or slow."""
    if state.storage.is_stalled:
        successor = _find_faster_voter(state, state.storage.delay.pending_ticks, DiskPressure.HIGH)
        if successor is not None:
            # An ordinary transfer waits until the successor has the whole log, which the stall may prevent.
            _step_down(state, successor, "storage stalled")
            return
    state.election_elapsed += 1
    state.heartbeat_elapsed += 1
    state.transfer_elapsed += 1
    retry_full_disk = state.election_elapsed % state.config.heartbeat_ticks == 0
    for peer, progress in state.progress.items():
        progress.tick(retry_full_disk=retry_full_disk, is_transferring=peer in transferring)
    if state.transfer_elapsed >= state.config.election_ticks:
        state.transferee = None  # The leadership transfer timed out; resume accepting proposals.
    if state.election_elapsed >= state.config.election_ticks:
        state.election_elapsed = 0
        if not _check_quorum(state):
            state.become_follower(state.term, None, "quorum was not active for an election timeout")
            return
    if state.heartbeat_elapsed >= state.config.heartbeat_ticks:
        send_heartbeats(state)
    _transfer_if_slow(state)


def _transfer_if_slow(state: RaftState) -> None:
    """Transfer leadership once this node's syncs have been far slower than a voter's for ``SLOW_LEADER_TICKS``.

    Only syncs count, because every member does the same ones. Reads may be slow because this node is the leader.
    """
    successor = _find_faster_voter(state, state.storage.delay.sync_ticks, DiskPressure.NORMAL)
    if successor is None:
        state.slow_elapsed = 0
        return
    state.slow_elapsed += 1
    if state.slow_elapsed >= SLOW_LEADER_TICKS and state.transferee is None:
        state.slow_elapsed = 0
        state.events.append(SlowLeaderTransfer(successor))
        transfer_leadership(state, successor)


def _find_faster_voter(state: RaftState, delay_ticks: int, max_pressure: DiskPressure) -> NodeId | None:
    """Return the best successor among the responsive voters whose storage delay is far below ``delay_ticks``."""
    candidates = [
        peer
        for peer, progress in state.progress.items()
        if is_far_slower(delay_ticks, progress.storage_delay_ticks)
        and peer in state.voters
        and progress.idle_ticks < 2 * state.config.election_ticks
        and progress.disk_pressure <= max_pressure
        and progress.state is not ProgressState.SNAPSHOT
    ]
    return _choose_successor(state, candidates) if candidates else None


def _check_quorum(state: RaftState) -> bool:
    """Return whether a majority responded since the last check, and start a new interval (thesis 6.2)."""
    active = [state.node, *(peer for peer, progress in state.progress.items() if progress.recent_active)]
    for progress in state.progress.values():
        progress.previously_active = progress.recent_active
        progress.recent_active = False
    return quorum.is_majority(active, state.voters)


def send_heartbeats(state: RaftState) -> None:
    """Send every peer a heartbeat that carries the latest read index round."""
    state.heartbeat_elapsed = 0
    durable = state.log.durable if state.log.durable >= state.term_start_index else Index(0)
    for peer, progress in state.progress.items():
        # Cap the commit index at the match index: beyond it, the follower's entries may differ from the leader's.
        commit = min(progress.match, state.log.committed)
        state.send(peer, Heartbeat(state.term, commit, state.reads.round, state.cluster_ms, durable))


def start_read_index_round(state: RaftState) -> None:
    """Start a read index round for the waiting reads, once an entry of this term is committed (thesis 6.4, step 1)."""
    if state.log.committed >= state.term_start_index and state.reads.start_round(state.log.committed):
        send_heartbeats(state)


def send_entries(state: RaftState) -> None:
    """Send each follower its missing entries as flow control allows, or else the new commit index."""
    for peer, progress in state.progress.items():
        while (not progress.is_paused or progress.needs_empty_append) and _maybe_send_append(state, peer, progress):
            pass


def may_send(state: RaftState) -> bool:
    """Return whether ``send_entries`` may have entries or a new commit index to send."""
    last = state.log.last
    committed = state.log.committed
    for progress in state.progress.values():
        if progress.needs_empty_append or (progress.state is ProgressState.PROBE and not progress.probe_sent):
            return True
        if not progress.is_paused and (progress.next <= last or progress.commit_sent < committed):
            return True
    return False


def is_quorum_low_on_disk(state: RaftState) -> bool:
    """Return whether a majority of voters is active, but only if those with almost full disks are counted.

    Further appends would use up the space that those voters need for deletes. Once they stop accepting entries, nothing
    can commit.
    """
    for progress in state.progress.values():  # Fast path: this runs for every append, and disk pressure is rare.
        if progress.disk_pressure >= DiskPressure.HIGH:
            return _is_quorum_lost_without_full_disks(state)
    return False


def _is_quorum_lost_without_full_disks(state: RaftState) -> bool:
    active = [peer for peer, progress in state.progress.items() if progress.recent_active or progress.previously_active]
    with_space = [peer for peer in active if state.progress[peer].disk_pressure < DiskPressure.HIGH]
    is_majority = quorum.is_majority
    return is_majority([state.node, *active], state.voters) and not is_majority([state.node, *with_space], state.voters)


def _send_to_full_follower(state: RaftState, peer: NodeId, progress: Progress) -> bool:
    """Send at most one small message to a follower whose disk is full. Always return False.

    Entries without commands are always sent. Commands are sent only while the quorum is low on disk space: writes that
    only add data are then rejected, and deletes have to commit to free space. Otherwise, the other voters can commit
    without this follower, so its remaining space is preserved.
    """
    log = state.log
    previous = Index(progress.next - 1)
    term = log.term_at(previous)
    candidates = log.entries(progress.next, FULL_DISK_MESSAGE_BYTES) or []
    if (
        candidates
        and consumes_disk_space(candidates[0])
        and (len(candidates[0].data) > FULL_DISK_MESSAGE_BYTES or not is_quorum_low_on_disk(state))
    ):
        candidates = []
    # Do not mix commands with other entries: the follower may drop even a small message with commands.
    entries = list(
        takewhile(lambda entry: consumes_disk_space(entry) == consumes_disk_space(candidates[0]), candidates)
    )
    if term is None or not entries:
        progress.pause_probe()
        return False
    state.send(peer, AppendEntries(state.term, EntryId(term, previous), tuple(entries), log.committed))
    progress.on_sent(entries[-1].index, data_bytes(entries), log.committed)
    return False


def _maybe_send_append(state: RaftState, peer: NodeId, progress: Progress) -> bool:
    """Send at most one message, and return whether more may be sent in this step."""
    if progress.disk_pressure is DiskPressure.FULL:
        return _send_to_full_follower(state, peer, progress)
    log = state.log
    previous = Index(progress.next - 1)
    knows_commit = progress.commit_sent >= min(log.committed, previous)
    if (
        previous == log.last
        and knows_commit
        and progress.state is ProgressState.REPLICATE
        and not progress.needs_empty_append
    ):
        return False
    term = log.term_at(previous)
    entries = (
        [] if previous == log.last or progress.is_paused else log.entries(progress.next, state.config.max_message_bytes)
    )
    if term is None or entries is None:
        progress.become_snapshot()
        state.events.append(SnapshotNeeded(peer))
        return False
    if not entries and knows_commit and progress.state is ProgressState.REPLICATE and not progress.needs_empty_append:
        return False
    size = data_bytes(entries)
    if progress.must_drain_before(size):
        if not progress.needs_empty_append:
            return False
        # The in-flight messages may be lost, which would block the large one forever.
        entries = []
        size = 0
    needs_reply = bool(entries) or progress.state is not ProgressState.REPLICATE or progress.needs_empty_append
    message = AppendEntries(state.term, EntryId(term, previous), tuple(entries), log.committed, needs_reply)
    state.send(peer, message)
    progress.on_sent(entries[-1].index if entries else previous, size, log.committed)
    # Reading from disk blocks the step, so send at most one message per step that is not in memory.
    return bool(entries) and progress.next <= log.last and log.is_in_memory(progress.next)


def on_append_reply(state: RaftState, sender: NodeId, message: AppendReply) -> None:
    """Update the follower's progress and advance the commit index."""
    progress = state.progress.get(sender)
    if progress is None:
        return  # Acknowledgements from non-members never count.
    progress.recent_active = True
    progress.idle_ticks = 0
    if message.rejected:
        progress.on_reject(message.match, state.log.find_conflict_by_term(message.hint))
        return
    assert message.match <= state.log.last, f"{sender} acknowledged {message.match} of {state.log.last} entries"
    if progress.on_ack(message.match):
        if progress.state is ProgressState.SNAPSHOT and state.log.can_replicate_after(progress.match):
            progress.resume()
        if progress.match > state.log.committed:
            advance_commit(state)
    if state.transferee == sender:
        _maybe_send_timeout_now(state)


def on_heartbeat_reply(state: RaftState, sender: NodeId, message: HeartbeatReply) -> None:
    """Record that the follower still accepts this term, and schedule the retransmission of lost messages."""
    progress = state.progress.get(sender)
    if progress is None:
        return
    progress.on_heartbeat_reply(state.log.last_id, message.disk_pressure)
    progress.storage_delay_ticks = message.storage_delay_ticks
    state.clock_skew.record_peer(sender, message.wall_ms)
    state.reads.record_ack(sender, message.round)
    if state.transferee == sender:
        _maybe_send_timeout_now(state)  # Resend TimeoutNow, which may have been lost.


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
        if state.node not in state.voters and index >= state.memberships.latest_index:
            # Step down only after the removal commits: until then, the old membership may still be needed for a
            # majority (thesis 4.2.2).
            _step_down(state, _choose_successor(state, state.other_voters), "this node was removed")


def transfer_leadership(state: RaftState, transferee: NodeId) -> None:
    """Start a leadership transfer, which sends ``TimeoutNow`` once ``transferee`` has the whole log.

    Proposals are not allowed meanwhile. The transfer is aborted after an election timeout.
    """
    assert state.role is LEADER
    assert transferee in state.progress
    assert transferee in state.voters, "cannot transfer leadership to a learner"
    state.transferee = transferee
    state.transfer_elapsed = 0
    _maybe_send_timeout_now(state)


def _maybe_send_timeout_now(state: RaftState) -> None:
    transferee = state.transferee
    assert transferee is not None
    if state.progress[transferee].match == state.log.last:
        state.send(transferee, TimeoutNow(state.term))


def _choose_successor(state: RaftState, voters: Collection[NodeId]) -> NodeId:
    """Return the most up-to-date of ``voters``, preferring active ones."""
    return max(voters, key=lambda peer: (state.progress[peer].recent_active, state.progress[peer].match))


def _step_down(state: RaftState, successor: NodeId, reason: str) -> None:
    """Step down immediately, and ask ``successor`` to campaign."""
    state.send(successor, TimeoutNow(state.term))
    state.become_follower(state.term, None, reason)
