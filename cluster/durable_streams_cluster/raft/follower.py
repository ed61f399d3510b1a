"""The follower's handling of messages from the leader (thesis 3.5)."""

from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.raft import election
from durable_streams_cluster.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Room,
    SnapshotMeta,
    grows,
)
from durable_streams_cluster.raft.ready import Truncated
from durable_streams_cluster.raft.state import RaftState, Role


def hear(state: RaftState, leader: NodeId) -> None:
    """Accept ``leader`` as the leader of the current term, and reset the election timer."""
    assert state.role is not Role.LEADER, f"two leaders in term {state.term}: {state.node} and {leader}"
    if state.role is not Role.FOLLOWER:
        state.become_follower(state.term, leader, "")
    state.know_leader(leader)
    state.hear_leader()


def on_append(state: RaftState, sender: NodeId, message: AppendEntries) -> None:
    """Append the entries if disk space allows and the previous entry matches. Reply once they are durable."""
    hear(state, sender)
    if state.room is Room.NONE and any(map(grows, message.entries)):
        # Entries without commands are still accepted: if a majority dropped a new leader's first entry, reads and
        # membership changes would be blocked until disk space is freed. The reply is not a rejection, because the
        # leader would then probe for a matching entry and resend the following entries in a loop.
        state.send(sender, HeartbeatReply(state.term, 0, Room.NONE, state.clocks.own_ms))
        return
    log = state.log
    if log.backlog_bytes > state.settings.backlog_bytes and message.entries:
        # Backpressure: drop the message as if it were lost. Uncommitted entries are not part of the backlog, because
        # committing them may require further entries.
        return
    if message.previous.index < log.committed:
        # A stale message. All committed entries already match the leader's log.
        if message.wants_answer:
            state.send_durable(sender, AppendReply(state.term, log.committed))
        return
    if not log.has(message.previous):
        assert message.previous.index > log.committed, (
            f"{sender} conflicts with committed entry {message.previous.index}"
        )
        hint = log.conflict_hint(message.previous)
        state.send_durable(sender, AppendReply(state.term, message.previous.index, rejected=True, hint=hint))
        return
    cut = log.merge(message.entries)
    if cut is not None:
        state.events.append(Truncated(cut))
        state.forget_memberships(cut)
    state.note_memberships(message.entries)
    # Commit no further than the end of the message. Later entries are unverified and may be another leader's.
    verified = Index(message.previous.index + len(message.entries))
    log.commit_to(min(message.commit, verified))
    if message.wants_answer:
        state.send_durable(sender, AppendReply(state.term, verified))


def on_heartbeat(state: RaftState, sender: NodeId, message: Heartbeat) -> None:
    """Reset the election timer, advance the commit index and reply."""
    hear(state, sender)
    assert message.commit <= state.log.last, (
        f"this node acknowledged log entry {message.commit}, but its log ends at {state.log.last}: "
        "its disk was replaced"
    )
    state.log.commit_to(message.commit)
    state.leader_has = message.durable
    state.cluster_ms = max(state.cluster_ms, message.cluster_ms)
    state.send(sender, HeartbeatReply(state.term, message.round, state.room, state.clocks.own_ms))


def on_snapshot(state: RaftState, sender: NodeId, message: InstallSnapshot) -> SnapshotMeta | None:
    """Restore from a snapshot and return its metadata, or return None if the log already covers the snapshot."""
    hear(state, sender)
    log, last = state.log, message.meta.last
    taken = None
    if last.index > log.committed:
        if log.has(last):
            log.commit_to(last.index)
        else:
            log.restore(last)
            state.restore_membership(message.meta.membership)
            taken = message.meta
    state.send_durable(sender, AppendReply(state.term, log.committed))
    return taken


def on_timeout_now(state: RaftState, sender: NodeId) -> None:
    """Campaign immediately for a leadership transfer (thesis 3.10), if the sender is the current leader."""
    if state.role is Role.FOLLOWER and state.leader == sender and state.may_stand:
        election.stand(state, transfer=True)
