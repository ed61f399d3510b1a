"""The follower's handling of messages from the leader (thesis 3.5)."""

from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.raft import election
from durable_streams_cluster.raft.messages import (
    AppendEntries,
    AppendReply,
    DiskPressure,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    SnapshotMeta,
    consumes_disk_space,
)
from durable_streams_cluster.raft.ready import LogTruncated
from durable_streams_cluster.raft.state import LEADER, RaftState, Role


def accept_leader(state: RaftState, leader: NodeId) -> None:
    """Accept ``leader`` as the leader of the current term, and reset the election timer."""
    assert state.role is not LEADER, f"two leaders in term {state.term}: {state.node} and {leader}"
    if state.role is not Role.FOLLOWER:
        state.become_follower(state.term, leader, "")
    state.set_leader(leader)
    state.record_leader_contact()


def on_append(state: RaftState, sender: NodeId, message: AppendEntries) -> None:
    """Append the entries if disk space allows and the previous entry matches. Reply once they are durable."""
    accept_leader(state, sender)
    if state.disk_pressure is DiskPressure.FULL and any(map(consumes_disk_space, message.entries)):
        # Entries without commands are still accepted: if a majority dropped a new leader's first entry, reads and
        # membership changes would be blocked until disk space is freed. The reply is not a rejection, because the
        # leader would then probe for a matching entry and resend the following entries in a loop.
        _send_heartbeat_reply(state, sender, 0)
        return
    log = state.log
    if log.backlog_bytes > state.config.max_backlog_bytes and message.entries:
        # Backpressure: drop the message as if it were lost. Uncommitted entries are not part of the backlog, because
        # committing them may require further entries.
        return
    if message.previous.index < log.committed:
        # A stale message. All committed entries already match the leader's log.
        if message.needs_reply:
            state.send_after_persist(sender, AppendReply(state.term, log.committed))
        return
    if not log.contains(message.previous):
        assert message.previous.index > log.committed, (
            f"{sender} conflicts with committed entry {message.previous.index}"
        )
        hint = log.conflict_hint(message.previous)
        state.send_after_persist(sender, AppendReply(state.term, message.previous.index, rejected=True, hint=hint))
        return
    truncated_from = log.merge(message.entries)
    if truncated_from is not None:
        state.events.append(LogTruncated(truncated_from))
        state.truncate_memberships(truncated_from)
    state.adopt_memberships(message.entries)
    # Commit no further than the end of the message. Later entries are unverified and may be another leader's.
    verified = Index(message.previous.index + len(message.entries))
    log.commit_to(min(message.commit, verified))
    if message.needs_reply:
        state.send_after_persist(sender, AppendReply(state.term, verified))


def on_heartbeat(state: RaftState, sender: NodeId, message: Heartbeat) -> None:
    """Reset the election timer, advance the commit index and reply."""
    accept_leader(state, sender)
    assert message.commit <= state.log.last, (
        f"this node acknowledged log entry {message.commit}, but its log ends at {state.log.last}: "
        "its disk was replaced"
    )
    state.log.commit_to(message.commit)
    state.leader_durable_index = message.durable
    state.cluster_ms = max(state.cluster_ms, message.cluster_ms)
    _send_heartbeat_reply(state, sender, message.round)


def _send_heartbeat_reply(state: RaftState, leader: NodeId, read_round: int) -> None:
    wall_ms = state.clock_skew.local_wall_ms
    state.send(
        leader, HeartbeatReply(state.term, read_round, state.disk_pressure, wall_ms, state.storage.reported_ticks)
    )


def on_snapshot(state: RaftState, sender: NodeId, message: InstallSnapshot) -> SnapshotMeta | None:
    """Restore from a snapshot and return its metadata, or return None if the log already covers the snapshot."""
    accept_leader(state, sender)
    log = state.log
    last = message.meta.last
    restored = None
    if last.index > log.committed:
        if log.contains(last):
            log.commit_to(last.index)
        else:
            log.restore(last)
            state.restore_membership(message.meta.membership)
            restored = message.meta
    state.send_after_persist(sender, AppendReply(state.term, log.committed))
    return restored


def on_timeout_now(state: RaftState, sender: NodeId) -> None:
    """Campaign immediately for a leadership transfer (thesis 3.10), if the sender is the current leader."""
    if state.role is Role.FOLLOWER and state.leader == sender and state.may_campaign and not state.storage.is_stalled:
        election.campaign(state, transfer=True)
