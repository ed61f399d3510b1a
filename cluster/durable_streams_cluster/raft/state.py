"""The mutable state of one member, and the transitions that several roles share."""

from collections.abc import Callable, Iterable
from enum import Enum
from typing import Final

import msgspec

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import MAX_ENTRY_BYTES, MIB
from durable_streams_cluster.raft.clock_skew import ClockSkewDetector
from durable_streams_cluster.raft.log import RaftLog
from durable_streams_cluster.raft.membership import Membership, MembershipHistory, ReplicaId, decode
from durable_streams_cluster.raft.messages import DiskPressure, Entry, EntryKind, HardState, Message, Outgoing
from durable_streams_cluster.raft.progress import Progress
from durable_streams_cluster.raft.read_index import ReadContext, ReadIndexQueue
from durable_streams_cluster.raft.ready import Event, LeaderChanged, MembershipChanged, SteppedDown
from durable_streams_cluster.raft.storage_health import StorageHealth


class Role(Enum):
    """A member's role (thesis 3.3; thesis 9.6 for the pre-candidate)."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


LEADER: Final = Role.LEADER
"""Every step compares the role several times, and a global is faster to look up than an enum member."""


class RaftConfig(msgspec.Struct, frozen=True):
    """Timeouts and size limits of the core. Times are in ticks, whose duration the caller defines."""

    heartbeat_ticks: int = 3
    election_ticks: int = 30
    """Minimum election timeout. The actual timeout is randomized between this value and twice this value."""
    stall_ticks: int = 60
    """A member is stalled if a storage operation takes this long (see ``storage_health``)."""
    max_message_bytes: int = MAX_ENTRY_BYTES
    """Maximum size of the entries in one message. A larger entry is sent alone."""
    max_inflight_messages: int = 64
    max_inflight_bytes: int = 6 * MIB
    """Maximum bytes in flight to one follower; the last message may exceed it.

    A connection buffers 8 MiB. With a window larger than that, half of all messages were dropped and resent.
    """
    max_apply_bytes: int = 4 * MIB
    """Maximum size of the committed entries in one ``Ready``."""
    max_backlog_bytes: int = 32 * MIB
    """A follower drops new entries while more committed bytes than this wait in memory to be applied."""
    cache_bytes: int = 4 * MIB
    """Size of the cache of applied entries, which serves followers that lag slightly."""

    def __post_init__(self) -> None:
        assert 0 < self.heartbeat_ticks * 3 <= self.election_ticks, "election timeout must tolerate two lost heartbeats"


class RaftState:
    """The state that the role modules operate on. ``random(n)`` returns an integer in ``[0, n)``."""

    def __init__(
        self,
        replica_id: ReplicaId,
        membership: Membership,
        hard_state: HardState,
        log: RaftLog,
        config: RaftConfig,
        random: Callable[[int], int],
    ) -> None:
        self.node, self._instance_id = replica_id
        self.memberships = MembershipHistory(membership)
        self.membership: Membership
        """The effective membership."""
        self.voters: tuple[NodeId, ...]
        """The voters of the effective membership."""
        self.is_sole_voter: bool
        """Whether this node is the only voter."""
        self.peers: tuple[NodeId, ...]
        """All other members, including learners."""
        self.hard_state = hard_state
        self.log = log
        self.config = config
        self._random = random
        self.role = Role.FOLLOWER
        self.leader: NodeId | None = None
        self._leader_term = Term(0)
        """The term of ``leader``, tracked because the same node can be elected again in a later term."""
        self.election_elapsed = 0
        """Ticks since the last message from the leader, the start of an election, or the leader's last quorum check."""
        self.election_timeout = self.random_election_timeout()
        self.votes: dict[NodeId, bool] = {}
        self.disk_pressure = DiskPressure.NORMAL
        """This node's disk pressure, set by the caller."""
        self.storage = StorageHealth(config.stall_ticks)
        self.is_leader_suspected = False
        """Whether the connection to the leader broke and the leader has sent nothing since."""
        # Leader state.
        self.progress: dict[NodeId, Progress] = {}
        self.reads = ReadIndexQueue()
        self.term_start_index = Index(0)
        """The index of the leader's first entry in its term."""
        self.heartbeat_elapsed = 0
        self.transferee: NodeId | None = None
        self.transfer_elapsed = 0
        self.slow_elapsed = 0
        """Ticks for which this leader's syncs have been far slower than another voter's storage."""
        self.campaigned_for_transfer = False
        """Whether the previous leader requested this node's latest election."""
        self.leader_durable_index = Index(0)
        """The leader's last durable index, according to its latest heartbeat."""
        self.cluster_ms = 0
        """The highest known cluster time. The caller sets it on the leader, and heartbeats carry it to followers."""
        self.clock_skew = ClockSkewDetector(self.node)
        # Output for the next Ready.
        self.send_now: list[Outgoing] = []
        self.send_once_durable: list[Outgoing] = []
        self.events: list[Event] = []
        self.failed_reads: list[ReadContext] = []
        self._record_memberships(log.unapplied())
        self._cache_members()

    @property
    def term(self) -> Term:
        """The current term."""
        return self.hard_state.term

    @property
    def other_voters(self) -> tuple[NodeId, ...]:
        """The voters other than this node."""
        return tuple(voter for voter in self.voters if voter != self.node)

    @property
    def may_campaign(self) -> bool:
        """Whether this node may campaign: it is a voter, or its removal is not known to be committed.

        The second case prevents a deadlock (thesis 4.2.2). Suppose that n2, the leader of two, removes itself and
        crashes before n1 has the entry. n1 cannot win the vote of n2, whose log is newer, so only n2 can be elected.
        """
        return self._is_voter_in(self.membership) or self._is_voter_in(self.memberships.at(self.log.committed))

    def _is_voter_in(self, membership: Membership) -> bool:
        """Return whether the membership has a voter with this node's name and instance ID.

        The name alone is not enough. Suppose that n1 bootstraps a cluster, others join, and n1 is wiped and rejoins.
        While it replays the log, it would reach the membership in which n1 was the only voter, and elect itself.
        """
        member = membership.member(self.node)
        return member is not None and member.is_voter and member.instance_id in (0, self._instance_id)

    @property
    def has_active_leader(self) -> bool:
        """Whether this node is the leader, or had contact with one within the minimum election timeout."""
        if self.leader is None or self.role is LEADER:
            return self.leader is not None
        return self.election_elapsed < self.config.election_ticks and not self.is_leader_suspected

    def send(self, to: NodeId, message: Message) -> None:
        """Queue a message that does not depend on pending writes."""
        self.send_now.append(Outgoing(to, message))

    def send_after_persist(self, to: NodeId, message: Message) -> None:
        """Queue a message to be sent once all state changes so far are durable."""
        self.send_once_durable.append(Outgoing(to, message))

    def random_election_timeout(self) -> int:
        """Return a randomized election timeout in ticks, which makes split votes rare (thesis 3.4)."""
        return self.config.election_ticks + self._random(self.config.election_ticks)

    def suspect_leader(self) -> None:
        """Shorten the election timeout because the connection to the leader broke.

        A live leader clears the suspicion with its next heartbeat. Otherwise, its process is probably gone, so this
        node starts a pre-vote early and grants those of others. A new leader is elected only if a majority has lost its
        connections too; a single partitioned node fails the pre-vote.
        """
        if self.role is Role.FOLLOWER and self.leader is not None and not self.is_leader_suspected:
            self.is_leader_suspected = True
            jitter = self._random(self.config.election_ticks // 3)
            self.election_timeout = min(
                self.election_timeout, self.election_elapsed + self.config.heartbeat_ticks + 1 + jitter
            )

    def record_leader_contact(self) -> None:
        """Reset the election timer after a message from the leader."""
        self.election_elapsed = 0
        if self.is_leader_suspected:
            self.is_leader_suspected = False
            self.election_timeout = self.random_election_timeout()

    # ---------------------------------------------------------------------------------------------------- membership

    def adopt_memberships(self, entries: Iterable[Entry]) -> None:
        """Adopt the memberships in entries that are now in the log. Entries that were seen before are skipped."""
        if self._record_memberships(entries):
            self._on_membership_changed()

    def truncate_memberships(self, index: Index) -> None:
        """Roll back the memberships in the entries truncated from ``index`` onward (thesis 4.1)."""
        if self.memberships.latest_index >= index:
            self.memberships.truncate(index)
            self._on_membership_changed()

    def restore_membership(self, membership: Membership) -> None:
        """Adopt the membership of a snapshot."""
        self.memberships.restore(membership)
        self._on_membership_changed()

    def _record_memberships(self, entries: Iterable[Entry]) -> bool:
        before = self.memberships.latest_index
        for entry in entries:
            if entry.kind is EntryKind.MEMBERSHIP and entry.index > self.memberships.latest_index:
                self.memberships.append(entry.index, decode(entry.data))
        return self.memberships.latest_index > before

    def _cache_members(self) -> None:
        self.membership = self.memberships.latest
        self.voters = self.membership.voters
        self.is_sole_voter = self.voters == (self.node,) and self._is_voter_in(self.membership)
        self.peers = tuple(node for node in self.membership.nodes if node != self.node)

    def _on_membership_changed(self) -> None:
        if self.memberships.latest != self.membership:
            self._cache_members()
            self.events.append(MembershipChanged(self.membership))

    # ---------------------------------------------------------------------------------------------------------- roles

    def become_follower(self, term: Term, leader: NodeId | None, reason: str) -> None:
        """Become a follower in ``term``. ``reason`` is reported if this node steps down as leader."""
        assert term >= self.term
        if self.role is LEADER:
            self.events.append(SteppedDown(self.term, reason))
            self.failed_reads += self.reads.drain()
            self.progress = {}
            self.transferee = None
        if term > self.term:
            self.hard_state = HardState(term)
        self.role = Role.FOLLOWER
        self.votes = {}
        self.is_leader_suspected = False
        self.election_elapsed = 0
        self.election_timeout = self.random_election_timeout()
        self.set_leader(leader)

    def set_leader(self, leader: NodeId | None) -> None:
        """Record the leader of the current term, or None if it is unknown, and emit an event if it changed."""
        self.is_leader_suspected = self.is_leader_suspected and leader == self.leader
        if leader != self.leader or (leader is not None and self._leader_term != self.term):
            self.leader = leader
            self._leader_term = self.term
            self.events.append(LeaderChanged(leader, self.term))
