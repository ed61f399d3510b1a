"""The local replica: Raft core, log and stream state machine on one store, combined into one sans-I/O machine."""

from collections.abc import Callable, Collection

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import (
    AppendEntries,
    AppendReply,
    Entry,
    EntryId,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    MembershipChanged,
    Outgoing,
    RaftConfig,
    RaftCore,
    ReadContext,
    Ready,
    ReplicaId,
    SnapshotMeta,
    StartupState,
    SteppedDown,
    StorageDelay,
)
from durable_streams_cluster.raft.membership import decode
from durable_streams_cluster.raft.progress import ProgressState
from durable_streams_cluster.raft.storage_health import NO_DELAY
from durable_streams_cluster.replica.apply import Applier
from durable_streams_cluster.replica.cluster_time import ClusterTime, Now
from durable_streams_cluster.replica.conf_change import ConfChangeQueue, MembershipApplied
from durable_streams_cluster.replica.consistency_check import check_consistency
from durable_streams_cluster.replica.durability_gate import DurabilityGate
from durable_streams_cluster.replica.effects import Abandoned, CountReady, Effects, RemoteRead
from durable_streams_cluster.replica.feature_level import FeatureLevelApplied, FeatureLevels
from durable_streams_cluster.replica.follower_admission import FollowerAdmission
from durable_streams_cluster.replica.forwarding import ProposalForwarder
from durable_streams_cluster.replica.identity import ReplicaIdentity
from durable_streams_cluster.replica.log_compaction import LogRetention
from durable_streams_cluster.replica.messages import (
    INSTANCE_BOUND_MESSAGES,
    Envelope,
    ForwardedBatch,
    ForwardRejection,
    PeerMessage,
    ReadIndexRequest,
    ReadIndexResponse,
    SnapshotChunk,
    SnapshotChunkAck,
    StateHash,
)
from durable_streams_cluster.replica.policy import AdmissionPolicy, Prepare
from durable_streams_cluster.replica.proposals import ProposalQueue
from durable_streams_cluster.replica.proposer import Proposer
from durable_streams_cluster.replica.read_barrier import ReadBarrier, ReadBarrierQueue
from durable_streams_cluster.replica.snapshot_transfer import SnapshotTransfer
from durable_streams_cluster.replica.snapshots import ReceivedSnapshot, SnapshotInstalled
from durable_streams_cluster.storage.kv import KvView, WriteBatch
from durable_streams_cluster.storage.raft_log import RaftLogStore
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams.commands import Command
from durable_streams_cluster.streams.group_state import WRITABLE

MIN_WRITES_TO_SEND_FIRST = 32
"""The number of unresolved local writes from which a leader spends an extra step to send before it applies."""
_INITIAL_LEADERLESS_TICKS = 1_000_000
"""The initial ``leaderless_ticks`` of a node that has peers."""


class Replica[W, R]:
    """One member of the Raft group. The package docstring describes how to drive it.

    ``W`` and ``R`` are the types of the caller's tokens for writes and reads.

    Attributes:
        store: The stream state. Readers use ``store.committed``.
        startup_state: The term and log position at which this run started (``raft.rollback_detection``).
        conf_changes: Accepts configuration changes; their results appear in ``Effects.conf_changes``.
        leaderless_ticks: Ticks since a leader was last known.
    """

    def __init__(
        self,
        identity: ReplicaIdentity,
        kv: KvView,
        now: Now,
        *,
        random: Callable[[int], int],
        config: RaftConfig | None = None,
    ) -> None:
        self.identity = identity
        self.store = StreamStore(kv)
        self.log = RaftLogStore(kv)
        applied = self.store.applied
        self.core = RaftCore(
            ReplicaId(identity.node, identity.instance_id),
            self.store.membership() or identity.initial_membership,
            self.log.hard_state(),
            self.log,
            EntryId(Term(applied.term), Index(applied.index)),
            random=random,
            config=config,
        )
        self.startup_state = StartupState(identity.run_id, self.core.term, self.core.log.last_id)
        self.time = ClusterTime(applied.cluster_ms, now)
        self.levels = FeatureLevels(identity.max_feature_level, applied.feature_level)
        self.conf_changes = ConfChangeQueue(self.core)
        self.leaderless_ticks = 0 if self.is_sole_voter else _INITIAL_LEADERLESS_TICKS
        self._proposals = ProposalQueue[W](identity.run_id)
        self._barriers = ReadBarrierQueue[R](identity.run_id)
        self.proposer = Proposer(
            core=self.core, log=self.log, time=self.time, levels=self.levels, proposals=self._proposals
        )
        self._forwarder = ProposalForwarder(self._proposals, self._barriers)
        self._follower_admission = FollowerAdmission()
        self._applier = Applier(self.store, self._proposals, self.levels)
        self._snapshots = SnapshotTransfer(kv=kv, view=self.store.committed, core=self.core, levels=self.levels)
        self._retention = LogRetention(self.log.estimate_sizes())
        self._compact_before = Index(0)
        self._gate = DurabilityGate()
        self._must_record_time = False
        self._has_postponed_apply = False
        self._inbox: list[tuple[NodeId, PeerMessage]] = []
        self._visible = Index(applied.index)
        """The newest entry whose effects readers can see."""
        self._deferred: tuple[Entry, ...] = ()
        """Entries committed in the step that installed a snapshot. They are applied once that batch is written."""
        self._on_membership_changed()

    # State

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader."""
        return self.core.is_leader

    @property
    def is_active_leader(self) -> bool:
        """Whether this node is the leader and readers can see everything committed in earlier terms."""
        return self.core.is_up_to_date_at(self._visible)

    @property
    def is_sole_voter(self) -> bool:
        """Whether this node is the only voter."""
        return self.core.is_sole_voter

    @property
    def is_sole_member(self) -> bool:
        """Whether this node is the only voter and there are no learners."""
        return self.is_sole_voter and len(self.core.membership.nodes) == 1

    @property
    def pending(self) -> int:
        """The number of unresolved local writes and reads."""
        return len(self._proposals) + len(self._barriers)

    @property
    def has_unsent_writes(self) -> bool:
        """Whether some local writes have been neither appended nor forwarded."""
        return self._proposals.has_unsent

    @property
    def queued_messages(self) -> int:
        """The number of peer messages that wait for the next step."""
        return len(self._inbox)

    @property
    def has_stale_epochs(self) -> bool:
        """Whether the store may hold an incomplete snapshot, or the state that a snapshot replaced."""
        return self._snapshots.receiver.has_stale_epochs

    def is_wall_clock_untrusted(self, now: Now) -> bool:
        """Return whether the other voters' wall clocks contradict this node's."""
        return self.core.clock_skew.is_untrusted(self.core.membership.voters, now.monotonic_ms, now.wall_ms)

    def is_replicating_with(self, peers: Collection[NodeId]) -> bool:
        """Return whether this node's writes depend on log entries that travel to or from one of ``peers``.

        A snapshot does not count: it can take hours, and clients are better served by an error.
        """
        if not self.is_leader:
            return self.core.leader in peers and not self._snapshots.receiver.is_receiving
        return any(
            node in peers and node in self.core.membership.voters and follower.state is not ProgressState.SNAPSHOT
            for node, follower in self.core.status().followers.items()
        )

    # Input

    def tick(self, transferring: Collection[NodeId] = (), storage_delay: StorageDelay = NO_DELAY) -> None:
        """Advance the timers for elections, heartbeats and retransmission by one tick.

        Args:
            transferring: The peers to or from which a slow transfer is making progress. Their retransmission timers
                stand still, because the first copy of a message may be in transit.
            storage_delay: The caller's current measurement of the local storage.
        """
        self.leaderless_ticks = self.leaderless_ticks + 1 if self.core.leader is None else 0
        self._forwarder.tick(
            is_leader=self.is_leader,
            applied=self._visible,
            leader_last=self.core.leader_durable_index,
            is_transferring=self.core.leader in transferring,
        )
        self._snapshots.tick(transferring)
        self.core.tick(transferring, storage_delay)
        self.conf_changes.tick()
        self.proposer.update_feature_level(self.core.cluster_ms)

    def filter_stale_instance(self, sender: NodeId, instance_id: int, messages: list[PeerMessage]) -> list[PeerMessage]:
        """Drop the messages that a stale instance of a member must not be trusted with.

        A node that has a member's name but another data directory has lost what the member promised, so its votes and
        acknowledgements do not count. Its other messages do: it may have replaced the member and become the leader in
        a configuration that this node has not received yet.
        """
        member = self.core.membership.member(sender)
        if member is None or member.instance_id in (0, instance_id):
            return messages
        return [message for message in messages if not isinstance(message, INSTANCE_BOUND_MESSAGES)]

    def deliver(self, sender: NodeId, messages: list[PeerMessage]) -> None:
        """Queue a peer's messages for the next step."""
        for message in messages:
            if type(message) is AppendReply and self.is_leader and not self._inbox:
                self.core.step(sender, message)  # Every second reply commits nothing and needs no step.
            else:
                self._inbox.append((sender, message))

    def process_heartbeats(self, sender: NodeId, messages: list[PeerMessage], now: Now) -> list[PeerMessage]:
        """Process the current term's heartbeats and their replies without a step, and return the other messages.

        The caller uses this while the store accepts no writes. Otherwise, a pause would look like a network partition.
        """
        self.core.clock_skew.record_local(now.monotonic_ms, now.wall_ms)
        remaining: list[PeerMessage] = []
        for message in messages:
            if isinstance(message, Heartbeat | HeartbeatReply) and message.term == self.core.term:
                self.core.step(sender, message)
            else:
                remaining.append(message)
        return remaining

    def report_unreachable(self, peer: NodeId) -> bool:
        """Report that messages to ``peer`` may have been lost. Return whether it was the leadership transferee."""
        was_transferee = self.core.status().transferee == peer
        self.core.report_unreachable(peer)
        self._snapshots.sender.report_unreachable(peer)
        self._forwarder.report_unreachable(peer)
        return was_transferee

    def propose(self, command: Command, token: W, encoded_bytes: int, monotonic_ms: int) -> None:
        """Queue a command, whose ``estimate_size`` is ``encoded_bytes``.

        ``token`` comes back in ``Effects.completions``, ``rejections`` or ``unknown``.
        """
        self._proposals.add(command, token, encoded_bytes, monotonic_ms)

    def withdraw(self, predicate: Callable[[W, int], bool]) -> list[W]:
        """Remove the writes that are certainly in no log and match ``predicate``. Return their tokens.

        ``predicate`` takes a write's token and the monotonic time, in milliseconds, at which the write was queued.
        """
        withdrawn = self._proposals.reject_unsent(lambda pending: predicate(pending.token, pending.since_ms))
        return [pending.token for pending in withdrawn]

    def read(self, barrier: ReadBarrier[R]) -> None:
        """Queue a read barrier. ``on_written`` returns its token when the read may proceed."""
        self._barriers.add(barrier)

    def start_remote_read(self, sender: NodeId, request_id: int) -> None:
        """Start the read index round for a follower's request from ``Effects.remote_reads``."""
        self.core.read_index(ReadContext(sender, request_id))

    def transfer_leadership(self, node: NodeId) -> bool:
        """Start a leadership transfer. Return False unless this node is the leader and ``node`` is another voter."""
        is_valid = self.is_leader and node != self.identity.node and node in self.core.membership.voters
        if is_valid:
            self.core.transfer_leadership(node)
        return is_valid

    def record_time(self, now: Now, *, required: bool) -> bool:
        """Request an entry that only records cluster time, and return whether the next step will append one.

        The entry is needed only if time has advanced, and either ``required`` is set or a stream has a TTL. It is also
        needed after the feature level has risen, because the members learn the level from the log.
        """
        if self.is_active_leader and self.time.at(now) > self.store.applied.cluster_ms:
            has_level_risen = self.levels.active > self.levels.applied
            self._must_record_time = required or has_level_risen or self.store.committed.has_ttl_streams()
        return self._must_record_time

    def compact_log(self, keep_from: Index) -> None:
        """Delete the entries before the applied entry ``keep_from``, at the latest when the next one is appended."""
        assert keep_from <= self.core.log.applied
        self._compact_before = keep_from

    def abandon_requests(
        self, *, reads_before_ms: int, writes_before_ms: int, include_sent: bool = True
    ) -> Abandoned[W, R]:
        """Stop tracking requests that have waited since before the given times on the monotonic clock.

        With ``include_sent=False``, keep the writes that a leader may have received.
        """
        withdrawn, unknown = self._proposals.abandon(writes_before_ms, include_sent=include_sent)
        return Abandoned(withdrawn=withdrawn, unknown=unknown, reads=self._barriers.abandon(reads_before_ms))

    def on_written(self) -> list[R]:
        """Report that the step's batch is in the store. Return the tokens of the reads that may now proceed."""
        self.store.commit()
        self._visible = Index(self.store.committed.applied.index)
        return self._barriers.take_ready(self._visible)

    def on_durable(self, ready_seq: int) -> None:
        """Report that the batches of all Readys up to ``ready_seq`` are durable."""
        self._gate.release(ready_seq)
        self.core.persisted(ready_seq)

    def close(self) -> None:
        """Release the store's iterators."""
        self._snapshots.sender.cancel_all()

    # Steps

    def step(
        self,
        now: Now,
        *,
        admission: AdmissionPolicy,
        prepare: Prepare,
        count_ready: CountReady = lambda _proposals: None,
        syncing: bool = False,
    ) -> Effects[W]:
        """Process all queued input, append or forward writes, and apply committed entries.

        Args:
            now: The current time.
            admission: Decides which of the peers' writes this node accepts.
            prepare: Expands each command that this node appends as the leader.
            count_ready: Holds back commands until the data that they read is in the store's cache.
            syncing: Whether a sync is in flight.
        """
        core = self.core
        effects: Effects[W] = Effects(WriteBatch())
        deferred = self._deferred
        snapshot = self._snapshots.complete
        if deferred:
            self._deferred = ()
            snapshot = None
            self._apply(effects, deferred, count_ready)
        elif snapshot is not None:
            self._snapshots.complete = None
            meta = SnapshotMeta(snapshot.last, snapshot.membership or self.identity.initial_membership)
            core.step(snapshot.sender, InstallSnapshot(snapshot.term, meta))
        is_leader = core.is_leader
        if self._inbox or not is_leader:  # A node without a leader still has to report its disk pressure.
            self._receive_all(effects, now, admission)
            is_leader = core.is_leader
        term = core.term
        leader = core.leader
        self._snapshots.receiver.set_term(term)
        self._forwarder.set_leader(term, leader)
        if not is_leader:
            self.time.observe(core.cluster_ms, now)
            if leader is not None:
                for request in self._forwarder.take_messages():
                    effects.outbox.append(Envelope(leader, request))
        elif core.may_propose:
            self._step_leader(effects, now, prepare, count_ready, syncing=syncing)
        ready = core.ready()
        if snapshot is not None:
            self._install(effects, ready, snapshot, now)
        if ready is not None:
            self._handle_ready(effects, ready, count_ready, can_apply=not deferred)
        if (is_read_only := self.store.applied.group.write_mode is not WRITABLE) != self.time.is_paused:
            self.time.set_paused(is_read_only, now)
        if self._applier.hashes.has_pending:
            check_consistency(core, self._applier.hashes, effects)
        if self.conf_changes.completions:
            effects.conf_changes = self.conf_changes.completions
            self.conf_changes.completions = []
        effects.outbox += self._gate.take_released()
        has_snapshot_work = self._snapshots.advance(effects)
        can_send = self.proposer.has_more if is_leader else leader is not None and self._forwarder.has_more
        can_apply = core.log.has_entries_to_apply and not effects.waits_for_disk
        has_more = can_apply or self.conf_changes.has_more or has_snapshot_work
        effects.has_more = has_more or can_send or bool(self._deferred)
        return effects

    def idle_ms(self, monotonic_ms: int, *, syncing: bool) -> int | None:
        """Return for how long a step would do no more than the much cheaper ``take_urgent``.

        This applies to two of a leader's three steps per entry (after its own fsync, and after a reply that commits
        nothing), and to one of a follower's two (after its fsync).

        Returns:
            The time in milliseconds, 0 if no step is needed until the next input, or None if a step is needed now.
        """
        if self._inbox or self.core.has_ready:
            return None
        if self.core.may_propose:
            return None if self.conf_changes.has_more else self.proposer.delay_ms(monotonic_ms, syncing=syncing)
        return None if self._proposals.has_unsent else 0

    def take_urgent(self) -> list[Envelope]:
        """Remove and return the messages that need no step and must not wait, such as heartbeats."""
        messages = self._gate.take_released()
        if urgent := self.core.take_urgent_messages():
            messages += _to_envelopes(urgent)
        return messages

    def _receive_all(self, effects: Effects[W], now: Now, admission: AdmissionPolicy) -> None:
        """Process the peers' messages. The replies report this node's wall time and disk pressure."""
        self.core.clock_skew.record_local(now.monotonic_ms, now.wall_ms)
        self.core.set_disk_pressure(self._follower_admission.begin_step(self.core.term, admission))
        for sender, message in self._inbox:
            self._receive(effects, sender, message, admission)
        self._inbox.clear()

    def _receive(self, effects: Effects[W], sender: NodeId, message: PeerMessage, admission: AdmissionPolicy) -> None:
        match message:
            case AppendEntries() if message.entries:
                self._follower_admission.step_entries(self.core, sender, message, admission)
            case AppendEntries() | AppendReply():
                self.core.step(sender, message)
            case ForwardedBatch():
                effects.outbox += [
                    Envelope(sender, rejection) for rejection in self.proposer.accept(message, admission)
                ]
            case ForwardRejection():
                effects.rejections += self._forwarder.on_rejection(message)
            case ReadIndexRequest(request_id, renew_paths, check_paths):
                if not self.is_leader:
                    effects.outbox.append(Envelope(sender, ReadIndexResponse(request_id, None)))
                elif renew_paths or check_paths:
                    effects.remote_reads.append(RemoteRead(sender, request_id, renew_paths, check_paths))
                else:
                    self.start_remote_read(sender, request_id)
            case ReadIndexResponse():
                self._forwarder.on_read_index(message)
            case SnapshotChunk():
                # A chunk that does not fit is dropped. The sender times out and restarts the transfer later.
                if self._snapshots.accepts(message) and self._follower_admission.admit_chunk(message, admission):
                    self._snapshots.on_chunk(effects, sender, message)
            case SnapshotChunkAck():
                self._snapshots.on_ack(effects, sender, message)
            case StateHash():
                self._applier.hashes.on_peer_hash(sender, message.window_hash)
            case InstallSnapshot():
                pass  # Only ``step`` passes this to the core, once all chunks are stored.
            case _:
                self.core.step(sender, message)

    def _step_leader(
        self, effects: Effects[W], now: Now, prepare: Prepare, count_ready: CountReady, *, syncing: bool
    ) -> None:
        cluster_ms = self.proposer.begin_step(now, record_time=self._must_record_time)
        self._must_record_time = False
        self.conf_changes.step(cluster_ms, now)
        for request_id, _ in self._barriers.start_requests():
            self.core.read_index(ReadContext(None, request_id))
        effects.batch_delay_ms = self.proposer.append(now, prepare, count_ready, syncing=syncing)

    def _install(self, effects: Effects[W], ready: Ready | None, snapshot: ReceivedSnapshot, now: Now) -> None:
        """Switch to a received snapshot if the core accepted it. Nothing else is applied in that step."""
        ack = Envelope(snapshot.sender, snapshot.ack)
        if ready is None or ready.snapshot is None:
            self._snapshots.receiver.discard()
            effects.outbox.append(ack)
            return
        self._snapshots.receiver.install(effects.batch, snapshot)
        self.store.switch_epoch(snapshot.applied, snapshot.epoch)
        self._applier.reset(snapshot.sessions, snapshot.applied.evicted_session_index)
        if snapshot.applied.feature_level > self.levels.applied:
            self.levels.applied = snapshot.applied.feature_level
            effects.events.append(FeatureLevelApplied(snapshot.applied.feature_level))
        self.time.reset(max(self.time.at(now), snapshot.applied.cluster_ms), now)
        self._retention = LogRetention([])
        self._on_membership_changed()
        self._deferred = ready.committed
        effects.unknown += [pending.token for pending in self._proposals.on_snapshot(self._applier.sessions)]
        effects.state_replaced = True
        effects.events.append(SnapshotInstalled(snapshot.sender, snapshot.last))
        if snapshot.membership is not None:
            effects.events.append(MembershipApplied(snapshot.membership))
        self._gate.hold(ready.ready_seq, [ack])

    def _handle_ready(self, effects: Effects[W], ready: Ready, count_ready: CountReady, *, can_apply: bool) -> None:
        if ready.must_sync:
            self.log.stage(effects.batch, ready)
            effects.must_sync = True
            effects.ready_seq = ready.ready_seq
        for event in ready.events:
            effects.events.append(event)
            self._snapshots.on_event(event)
            if isinstance(event, SteppedDown):
                self.proposer.reset()
            elif isinstance(event, MembershipChanged):
                self._on_membership_changed()
        if ready.send_now:
            effects.outbox += _to_envelopes(ready.send_now)
        if ready.send_once_durable:
            self._gate.hold(ready.ready_seq, _to_envelopes(ready.send_once_durable))
        for context, index in ready.reads:
            self._resolve_read(effects, context, index)
        for context in ready.failed_reads:
            self._resolve_read(effects, context, None)
        if not can_apply:
            # Deleting a stream that the deferred entries created would leave some of its keys in this batch.
            self.core.requeue_unapplied()
        elif ready.committed and ready.snapshot is None:
            self._apply_or_postpone(effects, ready, count_ready)
        if not self.core.is_leader and not self.core.log.has_entries_to_apply:
            self.conf_changes.reset()  # Only after applying: a leader may have just applied its own removal.
        if self._compact_before > self.log.first:
            self._retention.discard(self._compact_before)
            self.log.compact(effects.batch, self._compact_before)
        if self._retention.on_appended(ready.entries):
            snapshots = self._snapshots
            keep_from = self._retention.compact(
                self.core.log.applied, snapshots.oldest_needed_index(), snapshots.sender.sent_bytes
            )
            self.log.compact(effects.batch, keep_from)

    def _resolve_read(self, effects: Effects[W], context: ReadContext, index: Index | None) -> None:
        if context.requester is None:
            self._barriers.on_response(context.request_id, index)
        else:
            effects.outbox.append(Envelope(context.requester, ReadIndexResponse(context.request_id, index)))

    def _apply_or_postpone(self, effects: Effects[W], ready: Ready, count_ready: CountReady) -> None:
        """Apply the committed entries, unless a busy leader should first send its messages.

        The followers then learn the commit index before the leader applies, and serve their live readers meanwhile.
        The next step always applies.
        """
        is_busy_leader = ready.send_now and len(self._proposals) >= MIN_WRITES_TO_SEND_FIRST and self.core.is_leader
        if is_busy_leader and not self._has_postponed_apply:
            self._has_postponed_apply = True
            self.core.requeue_unapplied()
        else:
            self._has_postponed_apply = False
            self._apply(effects, ready.committed, count_ready)

    def _apply(self, effects: Effects[W], entries: tuple[Entry, ...], count_ready: CountReady) -> None:
        applied_count = self._applier.apply(effects, entries, count_ready)
        for entry in entries[:applied_count]:
            if entry.kind is EntryKind.MEMBERSHIP:
                applied = MembershipApplied(decode(entry.data))
                effects.events.append(applied)
                self.conf_changes.on_applied(EntryId(entry.term, entry.index), applied.membership)
        if applied_count:
            newest = entries[applied_count - 1].index
            self.core.applied(newest)
            self.proposer.on_applied(newest)
        if applied_count < len(entries):
            self.core.requeue_unapplied()

    def _on_membership_changed(self) -> None:
        self._applier.hashes.is_disabled = self.is_sole_member
        self._retention.set_has_peers(has_peers=len(self.core.membership.members) > 1)


def _to_envelopes(messages: tuple[Outgoing, ...]) -> list[Envelope]:
    return [Envelope(outgoing.to, outgoing.message) for outgoing in messages]
