"""Cluster-wide Raft safety invariants (thesis figure 3.2; thesis 6.4 for reads)."""

from zlib import crc32

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import (
    AppendEntries,
    AppendReply,
    Entry,
    EntryId,
    EntryKind,
    Heartbeat,
    Outgoing,
    RaftCore,
    Ready,
    RequestVote,
    Role,
    Status,
    TimeoutNow,
    VoteReply,
    entry_crc,
)
from durable_streams_cluster.raft.membership import decode
from durable_streams_cluster.raft.progress import ProgressState
from tests.cluster.raft.disk import Disk, DiskImage, StateMachine


class Checker:
    """Observes every step of every member and asserts the safety properties."""

    def __init__(self, disks: dict[NodeId, Disk]) -> None:
        self._disks = disks
        self._leaders: dict[Term, NodeId] = {}
        self._seen: dict[EntryId, tuple[int, Term | None]] = {}
        """The checksum and the predecessor's term of every entry that any member has had."""
        self.committed_terms: dict[Index, Term] = {}
        """The term of each committed index."""
        self.max_committed = Index(0)
        """The highest committed index."""
        self._applied: dict[Index, StateMachine] = {Index(0): StateMachine()}
        self._min_read_indexes: dict[object, Index] = {}
        """The highest committed index at the start of each pending read."""
        self.confirmed_reads = 0

    def on_step(self, node: NodeId, core: RaftCore, before: Status, after: Status, cores: list[RaftCore]) -> None:
        """Check election safety, leader completeness and newly committed entries after a member's step."""
        if after.role is Role.LEADER:
            first = self._leaders.setdefault(after.hard_state.term, node)
            assert first == node, f"two leaders in term {after.hard_state.term}: {first} and {node}"
            if before.role is not Role.LEADER or before.hard_state.term != after.hard_state.term:
                self._check_leader_completeness(core, Index(1))
        for number in range(before.committed + 1, after.committed + 1):
            index = Index(number)
            term = core.log.term_at(index)
            if term is not None:
                self._on_commit(EntryId(term, index), core, cores)

    def _on_commit(self, entry: EntryId, committer: RaftCore, cores: list[RaftCore]) -> None:
        previous = self.committed_terms.get(entry.index)
        if previous is not None:
            assert previous == entry.term, (
                f"{entry} is committed, but term {previous} was already committed at that index"
            )
            return
        assert entry.index == self.max_committed + 1, f"{entry} is committed with a gap after {self.max_committed}"
        voters = committer.membership.voters
        holders = [node for node in voters if self._disks[node].durable.contains(entry)]
        assert 2 * len(holders) > len(voters), f"{entry} is committed, but durable only on {holders} of {voters}"
        self.committed_terms[entry.index] = entry.term
        self.max_committed = entry.index
        for core in cores:
            if core.role is Role.LEADER and core.term >= committer.term:
                self._check_leader_completeness(core, entry.index)

    def _check_leader_completeness(self, leader: RaftCore, start: Index) -> None:
        """Check leader completeness: every committed entry is in the log of each later leader."""
        for number in range(max(start, leader.log.committed + 1), self.max_committed + 1):
            index = Index(number)
            assert leader.log.term_at(index) == self.committed_terms[index], (
                f"a leader lacks {self.committed_terms[index]}/{index}"
            )

    def on_ready(self, core: RaftCore, ready: Ready) -> None:
        """Check log matching by induction: an entry always has the same content and the same predecessor."""
        if not ready.entries:
            return
        previous = core.log.term_at(Index(ready.entries[0].index - 1))
        for entry in ready.entries:
            crc, before = self._seen.setdefault(EntryId(entry.term, entry.index), (entry.crc, previous))
            assert crc == entry.crc, f"entry {entry.term}/{entry.index} has two different contents"
            assert None in (before, previous) or before == previous, f"two predecessors of {entry.term}/{entry.index}"
            assert entry_crc(entry) == entry.crc
            previous = entry.term

    def apply(self, machine: StateMachine, entry: Entry) -> StateMachine:
        """Apply an entry and return the new state. Check that all members apply the same entries, in order, once."""
        assert entry.index == machine.applied.index + 1, f"{entry.index} applied after {machine.applied.index}"
        assert self.committed_terms[entry.index] == entry.term
        digest = crc32(b"%d/%d %s" % (entry.term, entry.index, entry.data), machine.digest)
        membership = decode(entry.data) if entry.kind is EntryKind.MEMBERSHIP else machine.membership
        new_state = StateMachine(EntryId(entry.term, entry.index), digest, membership)
        self._check_state(new_state)
        return new_state

    def _check_state(self, machine: StateMachine) -> None:
        """Check that a state matches that of every other member at the same applied index."""
        previous = self._applied.setdefault(machine.applied.index, machine)
        assert machine.applied == previous.applied, f"two entries applied at {machine.applied.index}"
        assert machine.digest == previous.digest, f"two states at {machine.applied.index}"
        if previous.membership is None:
            self._applied[machine.applied.index] = machine
        elif machine.membership is not None:
            assert machine.membership == previous.membership, f"two memberships at {machine.applied.index}"

    def on_read_start(self, token: object) -> None:
        """Record the start of a read."""
        self._min_read_indexes[token] = self.max_committed

    def on_read_confirmed(self, token: object, index: Index) -> None:
        """Check that the read index covers everything that was committed before the read started."""
        min_index = self._min_read_indexes.pop(token)
        assert index >= min_index, f"read {token} got index {index}, but {min_index} was committed before it started"
        assert index <= self.max_committed
        self.confirmed_reads += 1

    def on_read_failed(self, token: object) -> None:
        """Discard a failed read."""
        self._min_read_indexes.pop(token)

    def on_send(self, node: NodeId, core: RaftCore, outgoing: Outgoing) -> None:
        """Check that the state a message relies on is durable when the message is sent (thesis 3.3)."""
        disk = self._disks[node].durable
        message = outgoing.message
        match message:
            case RequestVote(pre_vote=False):
                _assert_vote_durable(disk, message.term, node)
                # A former candidate may have had those entries truncated by a new leader. Its request can no longer
                # win.
                is_candidate = core.role is Role.CANDIDATE and core.term == message.term
                assert not is_candidate or message.last.index == 0 or disk.contains(message.last)
            case VoteReply(granted=True, pre_vote=False):
                _assert_vote_durable(disk, message.term, outgoing.to)
            case AppendEntries() | Heartbeat() | TimeoutNow():
                assert disk.hard_state.term >= message.term
                if isinstance(message, Heartbeat) and message.durable:
                    entry_id = EntryId(message.term, message.durable)
                    assert disk.hard_state.term > message.term or disk.contains(entry_id), (
                        f"{node} claims {entry_id} is durable"
                    )
            case AppendReply():
                assert disk.hard_state.term >= message.term
                if not message.rejected and disk.hard_state.term == message.term:
                    assert disk.end >= message.match, f"{node} acked {message.match}, but durable index is {disk.end}"
            case _:
                pass


def _assert_vote_durable(disk: DiskImage, term: Term, vote: NodeId) -> None:
    durable = disk.hard_state
    assert durable.term > term or (durable.term == term and durable.vote == vote), f"{vote} in {term}: {durable}"


def check_transition(before: Status, after: Status) -> None:
    """Assert the invariants between two states of a node that did not crash in between.

    1. The term never decreases, and a vote never changes within a term (thesis 3.3).
    2. The commit and applied indexes never decrease, and applied <= committed <= last.
    3. A leader's log only grows during its term (thesis 3.5, leader append-only).
    4. A leader is not one of its own followers, and only a leader has followers.
    5. A follower's match index never exceeds the leader's last index.
    """
    old = before.hard_state
    new = after.hard_state
    assert new.term >= old.term
    assert new.term > old.term or old.vote in (None, new.vote)
    assert after.committed >= before.committed
    assert after.applied >= before.applied
    assert after.applied <= after.committed <= after.last.index
    assert after.durable <= after.last.index
    is_leader = after.role is Role.LEADER
    if is_leader and before.role is Role.LEADER and new.term == old.term:
        assert after.last.index >= before.last.index
    assert not is_leader or after.last.term <= new.term
    assert not is_leader or (after.leader is not None and after.leader not in after.followers)
    assert bool(after.followers) <= is_leader
    assert after.transferee is None or after.transferee in after.followers
    for follower in after.followers.values():
        assert follower.match < follower.next
        assert follower.match <= after.last.index
        assert follower.state is not ProgressState.REPLICATE or follower.next <= after.last.index + 1
