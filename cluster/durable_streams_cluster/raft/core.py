"""The Raft core: a state machine without clock, disk or network (thesis chapter 3), modeled on etcd-io/raft.

Role-specific behavior is in ``follower``, ``election`` and ``leader``. This module handles what all roles share: terms,
``Ready`` batches and the tracking of durable state.
"""

from collections import deque
from collections.abc import Callable, Collection, Sequence

import msgspec

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import election, follower, leader
from durable_streams_cluster.raft import membership as members
from durable_streams_cluster.raft.log import LogReader, RaftLog
from durable_streams_cluster.raft.membership import ConfChangeRejection, Membership, ReplicaId
from durable_streams_cluster.raft.messages import (
    AppendEntries,
    AppendReply,
    DiskPressure,
    Entry,
    EntryId,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    Outgoing,
    RequestVote,
    SnapshotMeta,
    TimeoutNow,
    VoteReply,
    entry_crc,
)
from durable_streams_cluster.raft.progress import ProgressState
from durable_streams_cluster.raft.read_index import ReadContext
from durable_streams_cluster.raft.ready import Ready
from durable_streams_cluster.raft.rollback_detection import RollbackDetector
from durable_streams_cluster.raft.state import LEADER, RaftConfig, RaftState, Role
from durable_streams_cluster.raft.status import FollowerStatus, Status
from durable_streams_cluster.raft.storage_health import NO_DELAY, STALLED_ELECTION_DELAY, StorageDelay, is_far_slower

FEATURE_LEVEL = 3
"""The highest feature level that this build can apply; see ``replica.feature_level``."""


class _PendingWrite(msgspec.Struct, frozen=True):
    ready_seq: int
    hard_state: HardState


class RaftCore:
    """The local member of one Raft group, comparable to etcd's ``RawNode``.

    The caller runs this loop:

    1. Feed input with ``tick``, ``step``, ``propose`` or ``read_index``.
    2. Call ``ready`` and process the result as described in ``Ready``.
    3. Call ``persisted`` when the write batch is durable, and ``applied`` when the committed entries are applied.
    """

    def __init__(
        self,
        replica_id: ReplicaId,
        membership: Membership,
        hard_state: HardState,
        reader: LogReader,
        applied: EntryId,
        *,
        random: Callable[[int], int],
        config: RaftConfig | None = None,
    ) -> None:
        """Initialize the core from persistent state.

        Args:
            replica_id: The identity of this replica.
            membership: The membership at the applied index.
            hard_state: The stored term and vote.
            reader: The stored log.
            applied: The last entry applied to the caller's state machine.
            random: Returns a random integer in ``[0, n)`` for the argument ``n``.
            config: Timeouts and size limits.
        """
        config = config or RaftConfig()
        self.log = RaftLog(reader, applied, config.cache_bytes)
        self._state = RaftState(replica_id, membership, hard_state, self.log, config, random)
        self.clock_skew = self._state.clock_skew
        """The clock skew detector. The caller feeds it this node's clock readings."""
        self.feature_level = FEATURE_LEVEL
        """The feature level that this node records in the entries it proposes."""
        self.rollback_detector = RollbackDetector()
        """Detector of peers with stale data directories. Its ``check`` must be called for each new connection."""
        self._submitted_hard_state = hard_state
        self._durable_hard_state = hard_state
        self._ready_seq = 0
        self._pending_writes: deque[_PendingWrite] = deque()
        self._snapshot: SnapshotMeta | None = None

    # -------------------------------------------------------------------------------------------------------- status

    @property
    def role(self) -> Role:
        """This node's current role."""
        return self._state.role

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader."""
        return self._state.role is LEADER

    @property
    def node(self) -> NodeId:
        """This node's ID."""
        return self._state.node

    @property
    def term(self) -> Term:
        """The current term."""
        return self._state.hard_state.term

    @property
    def leader(self) -> NodeId | None:
        """The leader of the current term, or None if it is unknown."""
        return self._state.leader

    @property
    def may_propose(self) -> bool:
        """Whether this node is the leader and no leadership transfer is in progress."""
        return self._state.role is LEADER and self._state.transferee is None

    @property
    def was_leadership_transferred(self) -> bool:
        """Whether this node leads because the previous leader transferred leadership to it."""
        return self._state.role is LEADER and self._state.campaigned_for_transfer

    @property
    def disk_pressure(self) -> DiskPressure:
        """This node's disk pressure, as last set by ``set_disk_pressure``."""
        return self._state.disk_pressure

    @property
    def is_quorum_low_on_disk(self) -> bool:
        """Whether too few voters have free disk space to form a quorum. Always False unless this node is the leader."""
        return leader.is_quorum_low_on_disk(self._state)

    @property
    def has_uncommitted(self) -> bool:
        """Whether the log has entries that are not known to be committed."""
        return self.log.committed < self.log.last

    @property
    def cluster_ms(self) -> int:
        """The highest known cluster time, in milliseconds."""
        return self._state.cluster_ms

    @property
    def leader_durable_index(self) -> Index:
        """The leader's last durable index according to its latest heartbeat, or 0 if unknown."""
        return self._state.leader_durable_index

    def is_up_to_date_at(self, applied: Index) -> bool:
        """Return whether this node is the leader and ``applied`` includes all entries committed in earlier terms."""
        return self._state.role is LEADER and applied >= self._state.term_start_index

    def status(self) -> Status:
        """Return a snapshot of the current state."""
        state = self._state
        return Status(
            state.role,
            state.hard_state,
            state.leader,
            self.log.last_id,
            self.log.durable,
            self.log.committed,
            self.log.applied,
            state.transferee,
            {
                peer: FollowerStatus(
                    progress.match,
                    progress.next,
                    progress.state,
                    progress.recent_active or progress.previously_active,
                    progress.idle_ticks,
                    progress.disk_pressure,
                    is_far_slower(progress.storage_delay_ticks, state.storage.delay.sync_ticks),
                )
                for peer, progress in state.progress.items()
            },
        )

    @property
    def is_sole_voter(self) -> bool:
        """Whether this node is the only voter."""
        return self._state.is_sole_voter

    @property
    def membership(self) -> Membership:
        """The effective membership: the latest one in the log, committed or not."""
        return self._state.membership

    @property
    def applied_membership(self) -> Membership:
        """The membership at the applied index. Unlike the effective membership, it cannot be rolled back."""
        return self._state.memberships.applied

    @property
    def min_active_match(self) -> Index | None:
        """The lowest match index of the active followers that do not need a snapshot, or None if there are none.

        These followers still need the entries after this index.
        """
        return min(
            (
                progress.match
                for progress in self._state.progress.values()
                if (progress.recent_active or progress.previously_active)
                and progress.state is not ProgressState.SNAPSHOT
            ),
            default=None,
        )

    # -------------------------------------------------------------------------------------------------------- events

    def tick(self, transferring: Collection[NodeId] = (), storage_delay: StorageDelay = NO_DELAY) -> None:
        """Advance the logical clock by one tick.

        Args:
            transferring: The peers to which nothing is retransmitted.
            storage_delay: The caller's current measurement of the local storage.
        """
        state = self._state
        state.storage.tick(storage_delay)
        if state.role is LEADER:
            leader.tick(state, transferring)
            return
        state.election_elapsed += 1
        if not state.may_campaign:
            if state.leader is not None and state.election_elapsed >= state.election_timeout:
                # A non-voter never campaigns, so only this clears its leader.
                state.become_follower(state.term, None, "")
            return
        timeout_ticks = state.election_timeout
        if state.storage.is_stalled:
            timeout_ticks += STALLED_ELECTION_DELAY * state.config.election_ticks
        # Do not campaign while the hard state is still being written. The pending vote does not count yet, and the next
        # one would not reach the disk any sooner.
        if (
            state.is_sole_voter or state.election_elapsed >= timeout_ticks
        ) and state.hard_state == self._durable_hard_state:
            election.start_pre_vote(state)

    def step(self, sender: NodeId, message: Message) -> None:
        """Process a message from ``sender``."""
        # Accept messages from any sender: it may be missing from this node's membership, because it was added recently
        # or has been removed (thesis 4.1).
        state = self._state
        term = state.term
        is_current_leader = state.role is LEADER and message.term == term
        acks_current_term = (
            is_current_leader and isinstance(message, AppendReply) and message.match >= state.term_start_index
        )
        self.rollback_detector.observe(sender, message, acks_current_term=acks_current_term)
        if message.term < term:
            self._handle_lower_term(sender, message)
            return
        if message.term > term and not self._handle_higher_term(sender, message):
            return
        match message:
            case AppendEntries():
                follower.on_append(state, sender, message)
            case AppendReply() if state.role is LEADER:
                leader.on_append_reply(state, sender, message)
            case Heartbeat():
                follower.on_heartbeat(state, sender, message)
            case HeartbeatReply() if state.role is LEADER:
                leader.on_heartbeat_reply(state, sender, message)
            case RequestVote():
                election.on_request_vote(state, sender, message)
            case VoteReply():
                election.on_vote_reply(state, sender, message)
            case InstallSnapshot():
                self._snapshot = follower.on_snapshot(state, sender, message) or self._snapshot
            case TimeoutNow():
                follower.on_timeout_now(state, sender)
            case _:
                pass  # A reply addressed to a role that this node no longer has.

    def _handle_lower_term(self, sender: NodeId, message: Message) -> None:
        """Handle a message from an older term: reject requests with the current term, and ignore replies."""
        state = self._state
        match message:
            case AppendEntries() | Heartbeat() | InstallSnapshot():
                state.send_after_persist(sender, AppendReply(state.term, Index(0), rejected=True))
            case RequestVote():
                state.send_after_persist(
                    sender, VoteReply(state.term, message.term, granted=False, pre_vote=message.pre_vote)
                )
            case VoteReply(pre_vote=True):
                # The sender's term may lag. The reply is matched to the pre-vote by its request term instead.
                election.on_vote_reply(state, sender, message)
            case _:
                pass

    def _handle_higher_term(self, sender: NodeId, message: Message) -> bool:
        """Handle the higher term of a message. Return False if both the message and its term must be ignored."""
        state = self._state
        match message:
            case RequestVote(pre_vote=True):
                return True  # A pre-vote never changes the term.
            case RequestVote(transfer=False) if state.has_active_leader:
                # Thesis 4.2.3: a partitioned or removed node must not depose a leader that the others can still reach.
                return False
            case AppendEntries() | Heartbeat() | InstallSnapshot():
                state.become_follower(message.term, sender, f"{sender} is the leader in term {message.term}")
            case _:
                state.become_follower(message.term, None, f"{sender} has higher term {message.term}")
        return True

    def propose(self, kind: EntryKind, data: bytes, cluster_ms: int, wall_ms: int) -> EntryId:
        """Append an entry in the current term and return its ID. Once committed, it appears in ``Ready.committed``."""
        assert self.may_propose, "only a leader with no leadership transfer in progress may propose"
        assert kind is not EntryKind.MEMBERSHIP
        return self._append(kind, data, cluster_ms, wall_ms)

    def check_conf_change(self) -> ConfChangeRejection | None:
        """Return the reason why this node cannot change the membership now, or None if it can.

        Only one change may be in flight (thesis 4.1), because a second one would build on a membership that may still
        be truncated. A new leader must also commit an entry of its own term first (Ongaro's correction of 2015). Until
        then, its log and another member's log may hold different uncommitted changes from earlier leaders, and the
        majorities of those memberships need not overlap.
        """
        state = self._state
        if state.role is not LEADER:
            return ConfChangeRejection.NOT_LEADER
        if state.transferee is not None:
            return ConfChangeRejection.TRANSFER_IN_PROGRESS
        if state.log.committed < state.term_start_index:
            return ConfChangeRejection.NO_COMMIT_IN_TERM
        if state.log.committed < state.memberships.latest_index:
            return ConfChangeRejection.IN_FLIGHT
        return None

    def propose_membership(self, membership: Membership, cluster_ms: int, wall_ms: int) -> EntryId:
        """Append a membership entry, which takes effect immediately. ``check_conf_change`` must have returned None."""
        assert self.check_conf_change() is None
        assert members.count_voter_changes(self._state.membership, membership) <= 1, (
            "only one voter may change at a time"
        )
        entry_id = self._append(EntryKind.MEMBERSHIP, members.encode(membership), cluster_ms, wall_ms)
        self._state.adopt_memberships(self.log.unapplied()[-1:])
        leader.sync_progress(self._state)
        return entry_id

    def _append(self, kind: EntryKind, data: bytes, cluster_ms: int, wall_ms: int) -> EntryId:
        term = self._state.hard_state.term
        index = Index(self.log.last + 1)
        unsealed = Entry(term, index, kind, self.feature_level, cluster_ms, wall_ms, data)
        self.log.append(Entry(term, index, kind, self.feature_level, cluster_ms, wall_ms, data, entry_crc(unsealed)))
        return EntryId(term, index)

    def read_index(self, context: ReadContext) -> None:
        """Request a read index for a linearizable read. The result appears in ``Ready.reads`` or ``failed_reads``."""
        if self._state.role is LEADER:
            self._state.reads.add(context)
        else:
            self._state.failed_reads.append(context)

    def transfer_leadership(self, node: NodeId) -> None:
        """Start a leadership transfer to ``node`` (thesis 3.10). Proposals are not allowed until it ends."""
        leader.transfer_leadership(self._state, node)

    def advance_cluster_time(self, cluster_ms: int) -> None:
        """Advance the cluster time that the leader sends in heartbeats."""
        if cluster_ms > self._state.cluster_ms:  # noqa: PLR1730 (every step calls this, and max() is much slower)
            self._state.cluster_ms = cluster_ms

    def set_disk_pressure(self, pressure: DiskPressure) -> None:
        """Set this node's disk pressure, which is reported to the leader and decides whether entries are accepted."""
        self._state.disk_pressure = pressure

    def report_unreachable(self, node: NodeId) -> None:
        """Report that messages to ``node`` were lost. The leader stops pipelining to it until it responds."""
        if node == self._state.leader:
            self._state.suspect_leader()
        progress = self._state.progress.get(node)
        if progress is not None:
            progress.on_unreachable()

    def report_snapshot_done(self, node: NodeId) -> None:
        """Report that a snapshot transfer to ``node`` succeeded or failed. The leader then probes the follower."""
        progress = self._state.progress.get(node)
        if progress is not None and progress.state is ProgressState.SNAPSHOT:
            # The snapshot may have arrived even if its reply was lost. Probe at the end of the log, because a probe can
            # only refer to an entry that is not compacted.
            progress.become_probe(Index(self.log.last + 1))
            progress.probe_sent = True  # Wait for the next heartbeat, so that a failed snapshot is not retried at once.

    # -------------------------------------------------------------------------------------------------------- ready

    def ready(self) -> Ready | None:
        """Return the work that the caller must do now, or None if there is none."""
        state = self._state
        reads: Sequence[tuple[ReadContext, Index]] = ()
        if state.role is LEADER:
            if state.reads.has_pending:
                leader.start_read_index_round(state)
                reads = state.reads.take_confirmed(state.node, state.voters)
            leader.send_entries(state)
        hard_state = state.hard_state if state.hard_state != self._submitted_hard_state else None
        entries = self.log.take_unstable(self._ready_seq + 1)
        snapshot = self._snapshot
        self._snapshot = None
        if hard_state is not None or entries or snapshot is not None:
            self._ready_seq += 1
            self._submitted_hard_state = state.hard_state
            self._pending_writes.append(_PendingWrite(self._ready_seq, state.hard_state))
        committed = self.log.take_committed(state.config.max_apply_bytes)
        now = state.send_now
        later = state.send_once_durable
        if later and not self._pending_writes:
            now = now + later
            later = []
        has_work = hard_state or entries or snapshot or now or later or committed or reads or state.failed_reads
        if not has_work and not state.events:
            return None
        ready = Ready(
            self._ready_seq,
            hard_state,
            snapshot,
            entries,
            tuple(now),
            tuple(later),
            committed,
            self.log.committed,
            tuple(reads),
            tuple(state.failed_reads),
            tuple(state.events),
        )
        state.send_now = []
        state.send_once_durable = []
        state.failed_reads = []
        state.events = []
        return ready

    def take_urgent_messages(self) -> tuple[Outgoing, ...]:
        """Remove and return the messages that need no write, such as heartbeats.

        The caller uses this instead of ``ready`` while the store cannot accept writes.
        """
        urgent = tuple(self._state.send_now)
        self._state.send_now = []
        return urgent

    def persisted(self, ready_seq: int) -> None:
        """Report that every ``Ready`` up to sequence number ``ready_seq`` is durable."""
        while self._pending_writes and self._pending_writes[0].ready_seq <= ready_seq:
            self._durable_hard_state = self._pending_writes.popleft().hard_state
        self.log.persisted(ready_seq)
        state = self._state
        if state.role is Role.CANDIDATE and self._durable_hard_state == state.hard_state:
            election.on_vote_persisted(state)
        if state.role is LEADER:
            leader.advance_commit(state)

    def applied(self, index: Index) -> None:
        """Report that the state machine has applied all entries up to ``index``."""
        self.log.mark_applied(index)
        self._state.memberships.mark_applied(index)

    def requeue_unapplied(self) -> None:
        """Deliver the committed entries that the caller has not reported as applied again in the next ``Ready``."""
        self.log.requeue_unapplied()

    @property
    def has_ready(self) -> bool:
        """Whether ``ready`` may return work. False positives are possible."""
        state = self._state
        log = self.log
        if state.send_now or state.send_once_durable or state.failed_reads or state.events or log.has_entries_to_apply:
            return True
        if log.submitted < log.last or self._snapshot is not None or state.hard_state != self._submitted_hard_state:
            return True
        return state.role is LEADER and leader.may_send(state)
