"""The leader's write path: admit local and forwarded writes, batch them (group commit), and append them to the log."""

from collections import deque
from functools import partial

from durable_streams_cluster.common.formats import MIN_FEATURE_LEVEL
from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.common.limits import MAX_ENTRY_BYTES, MAX_INFLIGHT_BYTES, URGENT_HEADROOM
from durable_streams_cluster.raft import EntryKind, RaftCore
from durable_streams_cluster.replica.cluster_time import ClusterTime, Now
from durable_streams_cluster.replica.effects import CountReady
from durable_streams_cluster.replica.feature_level import FeatureLevels
from durable_streams_cluster.replica.forwarding import ForwardSequencer, reject_as_non_leader
from durable_streams_cluster.replica.messages import ForwardedBatch, ForwardRejection, RejectReason
from durable_streams_cluster.replica.policy import AdmissionPolicy, Prepare
from durable_streams_cluster.replica.proposals import ProposalQueue
from durable_streams_cluster.storage.codecs import Origin, Proposal, encode_proposals
from durable_streams_cluster.storage.raft_log import RaftLogStore
from durable_streams_cluster.streams.commands import Append, estimate_size, is_expensive_to_apply, may_use_headroom

MAX_BATCH_DELAY_MS = 20
"""Maximum time that writes wait for the entry in flight; several times the commit latency of a nearby quorum."""
MAX_EXPENSIVE_COMMANDS_PER_ENTRY = 16
"""Maximum number of expensive commands (``is_expensive_to_apply``) in one entry, which is applied without yielding.

One delete can drop a chain of 65 streams, so an entry drops about a thousand at most.
"""
_NO_ORIGIN = Origin()


class Proposer[W]:
    """Builder of the leader's log entries. It is idle on a follower.

    Attributes:
        leader_since_ms: The cluster time at which this node last became the leader.
    """

    def __init__(
        self,
        *,
        core: RaftCore,
        log: RaftLogStore,
        time: ClusterTime,
        levels: FeatureLevels,
        proposals: ProposalQueue[W],
    ) -> None:
        self.leader_since_ms = 0
        self._local = proposals
        self._core = core
        self._log = log
        self._time = time
        self._levels = levels
        self._term: Term | None = None
        self._forwarded: deque[tuple[Proposal, int]] = deque()
        """Accepted writes from followers that are not in an entry yet, with their sizes."""
        self._sequencer = ForwardSequencer()
        self._unapplied: deque[tuple[Index, int]] = deque()
        """Index and size of each entry that this leader appended and has not applied."""
        self.unapplied_bytes = 0
        self._appended_ms = 0
        """The monotonic time of the last append of commands."""
        self._is_throttled = False
        """The last ``append`` left local writes queued because too much was unapplied."""

    def accept(self, forward: ForwardedBatch, policy: AdmissionPolicy) -> list[ForwardRejection]:
        """Queue a follower's writes, and return the rejections to send back.

        Writes are also queued during a leadership transfer. If they were rejected and the transfer then failed, writes
        sent after them would overtake them.
        """
        if not self._core.is_leader or forward.term != self._core.term:
            return [reject_as_non_leader(forward)]
        return self._sequencer.accept(forward, partial(self._admit, policy))

    def _admit(self, policy: AdmissionPolicy, proposal: Proposal) -> RejectReason | None:
        size = estimate_size(proposal.command)
        if self.unapplied_bytes and self.unapplied_bytes + size > MAX_INFLIGHT_BYTES:
            has_headroom = self.unapplied_bytes + size <= URGENT_HEADROOM * MAX_INFLIGHT_BYTES
            if not (has_headroom and may_use_headroom(proposal.command)):
                return RejectReason.OVERLOADED
        command = policy.admit_forwarded(proposal.command, size)
        if isinstance(command, RejectReason):
            return command
        self._forwarded.append((proposal if command is proposal.command else Proposal(proposal.origin, command), size))
        self.unapplied_bytes += size
        return None

    def begin_step(self, now: Now, *, record_time: bool) -> int:
        """Start a leader's step, before any other proposal, and return the cluster time of the step.

        ``record_time`` appends an entry with only the time.
        """
        if self._term != self._core.term:
            self._begin_term(now)
        cluster_ms = self._time.at(now)
        self._core.advance_cluster_time(cluster_ms)
        if record_time:
            self._core.propose(EntryKind.NOOP, b"", cluster_ms, now.wall_ms)
        return cluster_ms

    def _begin_term(self, now: Now) -> None:
        """Restart the cluster clock, and append the no-op that commits the entries of earlier terms.

        The clock starts above the newest timestamp in the log, applied or not, and no lower than the previous leader's
        heartbeats. It therefore never goes back, and this leader's timestamps are distinguishable from earlier ones.
        """
        last = self._log.entry(self._log.last) if self._log.last else None
        newest = max(self._time.at(now), self._core.cluster_ms, last.cluster_ms + 1 if last is not None else 0)
        self._time.reset(newest, now)
        self._term = self._core.term
        self.leader_since_ms = newest
        # The stored log can be empty after a snapshot. The cluster is not new then, so the level must not jump.
        fallback_level = MIN_FEATURE_LEVEL if self._core.log.last else None
        self._levels.begin_term(last.feature_level if last is not None else fallback_level)
        self.update_feature_level(newest)
        self._core.propose(EntryKind.NOOP, b"", newest, now.wall_ms)

    def update_feature_level(self, cluster_ms: int) -> None:
        """Raise the level of new entries once all members support it. Call this periodically."""
        if self._core.is_leader:
            peers = [node for node in self._core.membership.nodes if node != self._core.node]
            self._levels.maybe_raise(peers, cluster_ms)
            self._core.feature_level = self._levels.active

    @property
    def is_batching(self) -> bool:
        """Whether this node is the leader and would delay a new write to share an entry with later ones.

        An entry costs the leader and each follower as much time as 20 small appends (measured). Only one is therefore
        in flight at a time.
        """
        return self._core.has_uncommitted and self._core.may_propose

    def delay_ms(self, monotonic_ms: int, *, syncing: bool) -> int | None:
        """Return how many milliseconds ``append`` would delay the queued writes, or None if it has work to do now."""
        if not (self._forwarded or self._local.has_unsent):
            return 0
        if not self._core.has_uncommitted:
            return None
        delay_ms = max(0, self._appended_ms + MAX_BATCH_DELAY_MS - monotonic_ms)
        return delay_ms if delay_ms or syncing else None

    def append(self, now: Now, prepare: Prepare, count_ready: CountReady, *, syncing: bool) -> int:
        """Append the queued local and forwarded writes, or delay them for a larger batch.

        Local writes stay queued while too many bytes are unapplied (backpressure). Without a quorum, they then time out
        as certainly not stored, which frees their share of the admission limits.

        Forwarded writes stay queued from the first one whose stream is being loaded from disk. A local write has
        waited for that before it was proposed.

        With a distant quorum, rounds overlap: writes wait at most ``MAX_BATCH_DELAY_MS`` for the entry in flight. While
        the local disk is still ``syncing`` that entry, they keep waiting, since another entry could only queue for the
        disk.

        Returns:
            How many more milliseconds the writes may be delayed; 0 if none are delayed or they wait for the fsync.
        """
        local = self._local
        self._is_throttled = False
        delay_ms = self.delay_ms(now.monotonic_ms, syncing=syncing)
        if delay_ms is not None:
            return delay_ms
        self._appended_ms = now.monotonic_ms
        while local.has_unsent:
            if self._is_full:
                self._is_throttled = True
                break
            self._append_batch([pending.proposal for pending in local.take(MAX_ENTRY_BYTES)], now, prepare)
        if self._forwarded:
            self._append_forwarded(now, prepare, count_ready)
        return 0

    def _append_forwarded(self, now: Now, prepare: Prepare, count_ready: CountReady) -> None:
        remaining = count_ready(proposal for proposal, _ in self._forwarded)
        if remaining is None:
            remaining = len(self._forwarded)
        while remaining:
            batch: list[Proposal] = []
            batch_bytes = 0
            while remaining and (not batch or batch_bytes + self._forwarded[0][1] <= MAX_ENTRY_BYTES):
                proposal, size = self._forwarded.popleft()
                remaining -= 1
                batch.append(proposal)
                batch_bytes += size
                self.unapplied_bytes -= size  # Counted per entry from here on.
            self._append_batch(batch, now, prepare)

    def _append_batch(self, proposals: list[Proposal], now: Now, prepare: Prepare) -> None:
        """Append the writes as one entry, or as several if that would take too long to apply."""
        prepared: list[Proposal] = []
        prepared_paths: set[str] = set()
        cluster_ms = self._time.at(now)
        expensive_count = 0
        for proposal in proposals:
            command = proposal.command
            if type(command) is Append:
                if command.path in prepared_paths:
                    prepared.append(proposal)  # Any expiry of this stream is already in the batch.
                    continue
                prepared_paths.add(command.path)
            commands = prepare(command, cluster_ms)
            command = commands[-1]
            if len(commands) > 1 or type(command) is not Append:
                expiries = commands[:-1]
                new_expensive_count = len(expiries) + is_expensive_to_apply(command)
                if expensive_count + new_expensive_count > MAX_EXPENSIVE_COMMANDS_PER_ENTRY:
                    self._append_entry(prepared, cluster_ms, now)
                    prepared = []
                    expensive_count = 0
                expensive_count += new_expensive_count
                prepared += [Proposal(_NO_ORIGIN, expiry) for expiry in expiries]
            prepared.append(proposal if command is proposal.command else Proposal(proposal.origin, command))
        if prepared:
            self._append_entry(prepared, cluster_ms, now)

    def _append_entry(self, proposals: list[Proposal], cluster_ms: int, now: Now) -> None:
        data = encode_proposals(proposals)
        entry = self._core.propose(EntryKind.COMMANDS, data, cluster_ms, now.wall_ms)
        self._unapplied.append((entry.index, len(data)))
        self.unapplied_bytes += len(data)

    @property
    def _is_full(self) -> bool:
        return self.unapplied_bytes >= MAX_INFLIGHT_BYTES

    @property
    def has_more(self) -> bool:
        """Whether writes that ``append`` left queued can be appended now."""
        return self._is_throttled and self._core.may_propose and not self._is_full

    def on_applied(self, index: Index) -> None:
        """Release the byte budget of all entries up to ``index``."""
        while self._unapplied and self._unapplied[0][0] <= index:
            self.unapplied_bytes -= self._unapplied.popleft()[1]

    def reset(self) -> None:
        """Drop the leader's state after stepping down. Followers resend their writes to the next leader."""
        self._forwarded.clear()
        self._unapplied.clear()
        self.unapplied_bytes = 0
        self._is_throttled = False
