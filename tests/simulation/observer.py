"""Safety invariants across nodes, checked on every disk write, and coverage counters for Raft events."""

import asyncio
import contextlib
from collections import Counter
from typing import TYPE_CHECKING
from zlib import crc32

from durable_streams_cluster.common.ids import NodeId, Term
from durable_streams_cluster.raft import (
    BecameLeader,
    EntryKind,
    Event,
    Member,
    Membership,
    Role,
    SnapshotNeeded,
    SteppedDown,
    Truncated,
    VoteReply,
)
from durable_streams_cluster.raft.membership import decode
from durable_streams_cluster.raft.quorum import is_majority
from durable_streams_cluster.replica.messages import Addressed, SnapshotChunk
from durable_streams_cluster.replica.snapshots import SnapshotInstalled, SnapshotSent
from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.codecs import (
    decode_applied,
    decode_entry,
    decode_hard_state,
    decode_installs,
    decode_membership,
)
from durable_streams_cluster.storage.kv import Delete, DeleteRange, Family, Put, WriteBatch

if TYPE_CHECKING:
    from tests.simulation.node import Life, Node

STATE = keys.APPLIED_STATE
HARD = keys.HARD_STATE
VOTE, TOLD = NodeId("vote written"), NodeId("vote sent")
INSTALLS, MEMBERS = keys.INSTALLS, keys.MEMBERSHIP
CHUNK = NodeId("snapshot chunk sent")


class _Seen:
    """A model of a node's store, reconstructed from its writes."""

    def __init__(self, incarnation: int, base: Membership) -> None:
        self.incarnation = incarnation
        """Instance ID of the data directory."""
        self.base = base
        """The membership as of the last applied entry."""
        self.changes: dict[int, Membership] = {}
        """The memberships in the log, by entry index."""
        self.log: dict[int, bytes] = {}
        self.batch_of: dict[int, int] = {}
        """Number of the batch that wrote each entry. It is kept when the entry is deleted."""
        self.dropped: dict[int, bytes] = {}
        """Entries deleted by the latest batch, which may both apply and compact an entry."""
        self.applied = 0
        self.data: dict[bytes, int] = {}
        self.sums: dict[int | None, int] = {}
        """Sum of the checksums in ``data``, by install epoch. Keys without an epoch count under None."""
        self.epoch = 0

    @property
    def newest(self) -> Membership:
        """The effective configuration."""
        return self.changes[max(self.changes)] if self.changes else self.base

    @property
    def sum(self) -> int:
        """Checksum of the visible data. Replicas with the same applied index must agree on it."""
        return self.sums.get(self.epoch, 0) + self.sums.get(None, 0)

    def put(self, key: bytes, piece: int) -> None:
        """Record the checksum of a key and its value. A checksum of 0 deletes the key."""
        change = piece - self.data.get(key, 0)
        epoch = keys.epoch_of(key)
        self.sums[epoch] = self.sums.get(epoch, 0) + change
        if piece:
            self.data[key] = piece
        else:
            self.data.pop(key, None)


class Observer:
    """Invariant checker that raises AssertionError at the first violation."""

    def __init__(self) -> None:
        self.marks: Counter[str] = Counter()
        self._seen: dict[NodeId, _Seen] = {}
        self._nodes: dict[NodeId, Node] = {}
        self._lost: dict[int, tuple[_Seen, int]] = {}
        """Each wiped store and its number of durable batches, by instance ID."""
        self._chunk: tuple[NodeId, NodeId] | None = None
        self._committed: dict[int, tuple[bytes, int]] = {}
        """Each applied entry, with the highest leader term when it was first applied (at least its commit term)."""
        self._stamp = 0
        self._sums: dict[int, int] = {0: 0}
        self._leaders: dict[Term, NodeId] = {}
        self._voter: Node | None = None
        self._waits: dict[NodeId | None, asyncio.Future[None]] = {}
        """Futures for awaited events. A node ID means that the node applies an entry; None means an election."""
        self.top = 0
        """The highest index that any node has applied."""

    # ---------------------------------------------------------------------------------------------------------- writes

    def starts(self, node: "Node") -> None:
        """Rebuild the model of a starting node's store, which may have lost unsynced writes."""
        assert node.identity is not None
        seen = self._seen[node.name] = _Seen(node.identity.incarnation, node.identity.first_membership)
        self._nodes[node.name] = node
        for number, batch in enumerate(node.disk.batches):
            self._take(seen, batch, number)
        expected = self._sums.get(seen.applied)
        assert expected is None or expected == seen.sum, f"{node.name} restarted with different state"

    def lost(self, node: "Node") -> None:
        """Record that a node's disk was erased, including the entries that it had acknowledged."""
        seen = self._seen.pop(node.name, None)
        if seen is not None:
            self._lost[seen.incarnation] = seen, node.disk.durable

    def written(self, node: "Node", batch: WriteBatch) -> None:
        """Check a write: all nodes must apply the same entries and reach the same state."""
        seen = self._seen[node.name]
        before, epoch, forces = seen.applied, seen.epoch, [seen.newest]
        self._take(seen, batch, len(node.disk.batches))
        if VOTE in self._waits:
            self._votes(node, batch)
        if seen.epoch != epoch:
            self.marks["snapshot installed"] += 1
            before = seen.applied
        if node.core is None or node.core.role is not Role.LEADER:
            # A follower applies an entry first only if the leader's store stalled. Any node's configuration may be the
            # one that committed it.
            forces = [each.newest for each in self._seen.values()]
        forces.append(seen.newest)
        for index in range(before + 1, seen.applied + 1):
            self._applies(node.name, index, seen.log.get(index) or seen.dropped.get(index), forces)
        if seen.applied != before or seen.epoch != epoch:
            self._happened(node.name)
            known_sum = self._sums.setdefault(seen.applied, seen.sum)
            assert known_sum == seen.sum, f"{node.name} diverged from other replicas at or before entry {seen.applied}"

    def _votes(self, node: "Node", batch: WriteBatch) -> None:
        for op in batch.ops:
            if isinstance(op, Put) and op.key == HARD and decode_hard_state(op.value).vote not in (None, node.name):
                self._voter = node
                self._happened(VOTE)

    def _applies(self, node: NodeId, index: int, entry: bytes | None, forces: list[Membership]) -> None:
        assert entry is not None, f"{node} applied entry {index} without having it in its log"
        known, _ = self._committed.setdefault(index, (entry, max(self._leaders)))
        assert known == entry, f"{node} applied a different entry at index {index} than other nodes"
        if index > self.top:
            self.top = index
            keepers = [[each.node for each in force.members if self._keeps(each, index, entry)] for force in forces]
            assert any(is_majority(keep, force.voters) for keep, force in zip(keepers, forces, strict=True)), (
                f"{node} applied entry {index}, which is durable only on {max(keepers, key=len)}"
            )
            stamp = decode_entry(index, entry).cluster_ms
            assert stamp >= self._stamp, f"cluster time decreased from {self._stamp} to {stamp} in entry {index}"
            self._stamp = stamp

    def _keeps(self, member: Member, index: int, entry: bytes) -> bool:
        """Return whether the entry is durable on this member, or was durable when its disk was erased."""
        if self.is_member(member):
            seen, durable = self._seen[member.node], self._nodes[member.node].disk.durable
        elif member.incarnation in self._lost:
            seen, durable = self._lost[member.incarnation]
        else:
            return False
        found = seen.log.get(index) or seen.dropped.get(index)
        return found == entry and seen.batch_of[index] < durable

    def is_member(self, member: Member) -> bool:
        """Return whether the node with this member's name still has the member's instance ID."""
        seen = self._seen.get(member.node)
        return seen is not None and seen.incarnation == member.incarnation

    def is_whole(self, member: Member) -> bool:
        """Return whether this member's data directory is neither wiped nor corrupt."""
        node = self._nodes.get(member.node)
        return self.is_member(member) and node is not None and not (node.disk.bad or node.marked)

    def memberships(self) -> list[Membership]:
        """Return every membership that any node may consider effective, now or after a restart."""
        return [each for seen in self._seen.values() for each in (seen.base, *seen.changes.values())]

    def _take(self, seen: _Seen, batch: WriteBatch, number: int) -> None:
        seen.dropped.clear()
        for op in batch.ops:
            if op.family is Family.LOG:
                self._take_log(seen, op, number)
            elif isinstance(op, Put):
                if op.key == STATE:
                    seen.applied = decode_applied(op.value).index
                elif op.key == INSTALLS:
                    seen.epoch = decode_installs(op.value).current
                else:
                    if op.key == MEMBERS:
                        seen.base = decode_membership(op.value)
                    seen.put(op.key, crc32(op.value, crc32(keys.with_epoch(op.key, 0))) or 1)
            elif isinstance(op, Delete):
                seen.put(op.key, 0)
            elif isinstance(op, DeleteRange):
                for key in [key for key in seen.data if op.start <= key < op.end]:
                    seen.put(key, 0)

    def _take_log(self, seen: _Seen, op: object, number: int) -> None:
        if isinstance(op, Put) and op.key != HARD:
            index = keys.entry_index(op.key)
            seen.log[index], seen.batch_of[index] = op.value, number
            entry = decode_entry(index, op.value)
            seen.changes.pop(index, None)
            if entry.kind is EntryKind.MEMBERSHIP:
                seen.changes[index] = decode(entry.data)
        elif isinstance(op, DeleteRange):
            start, end = keys.entry_index(op.start), keys.entry_index(op.end)
            if start <= seen.applied:
                self.marks["log compaction"] += 1
            for index in [index for index in seen.log if start <= index < end]:
                seen.dropped[index] = seen.log.pop(index)
                seen.changes.pop(index, None)

    # ---------------------------------------------------------------------------------------------------------- events

    async def next_leader(self) -> None:
        """Wait until a node is elected."""
        await self._wait(None)

    async def next_apply(self, node: NodeId) -> None:
        """Wait until ``node`` applies an entry, for at most one second."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._wait(node), 1.0)

    async def next_vote(self) -> "Node":
        """Wait until a node writes its vote for another node, and return the voter."""
        await self._wait(VOTE)
        assert self._voter is not None
        return self._voter

    async def next_told(self) -> "Node":
        """Wait until a node sends a granted vote, and return the voter."""
        await self._wait(TOLD)
        assert self._voter is not None
        return self._voter

    async def next_chunk(self) -> tuple[NodeId, NodeId]:
        """Wait until a snapshot chunk is sent, and return its sender and receiver."""
        await self._wait(CHUNK)
        assert self._chunk is not None
        return self._chunk

    def sent(self, node: "Node", outbox: list[Addressed]) -> None:
        """Inspect a node's outgoing messages for awaited events."""
        if CHUNK in self._waits:
            for each in outbox:
                if isinstance(each.message, SnapshotChunk):
                    self._chunk = node.name, each.to
                    self._happened(CHUNK)
        if TOLD in self._waits and any(
            isinstance(each.message, VoteReply) and each.message.granted and not each.message.pre for each in outbox
        ):
            self._voter = node
            self._happened(TOLD)

    async def _wait(self, key: NodeId | None) -> None:
        waits = self._waits.get(key)
        if waits is None or waits.done():
            waits = self._waits[key] = asyncio.get_running_loop().create_future()
        await asyncio.shield(waits)

    def _happened(self, key: NodeId | None) -> None:
        waits = self._waits.pop(key, None)
        if waits is not None and not waits.done():
            waits.set_result(None)

    def events(self, life: "Life", events: list[Event | SnapshotSent | SnapshotInstalled]) -> None:
        """Trace and count a node's Raft events, and check the election invariants."""
        name = life.node.name
        for event in events:
            life.node.world.note(name, event)
            match event:
                case BecameLeader():
                    other = self._leaders.setdefault(event.term, name)
                    assert other == name, f"{name} and {other} are both leaders in term {event.term}"
                    self._happened(None)
                    if len(self._leaders) > 1:
                        self.marks["leader change"] += 1
                    self._is_complete(life, event.term)
                case SteppedDown():
                    self.marks[f"stepped down: {_short(event.reason)}"] += 1
                case Truncated():
                    self.marks["log truncation"] += 1
                case SnapshotSent():
                    self.marks["snapshot sent"] += 1
                case SnapshotNeeded():
                    self.marks["snapshot needed"] += 1
                case _:
                    pass

    def _is_complete(self, life: "Life", term: int) -> None:
        """Assert that a new leader has every entry committed in an earlier term (Raft's leader completeness).

        A paused candidate may win its election after a later term already has a leader. It may lack that leader's
        entries.
        """
        seen, name = self._seen[life.node.name], life.node.name
        log, first = seen.log, min(seen.log, default=seen.applied + 1)
        for index in range(max(first, self.top - 200), self.top + 1):
            committed, newest = self._committed.get(index, (None, 0))
            assert newest >= term or log.get(index) == committed, f"{name} was elected without committed entry {index}"


def _short(reason: str) -> str:
    for words in ("disk", "quorum"):
        if words in reason:
            return words
    return "higher term"
