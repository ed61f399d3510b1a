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
    LogTruncated,
    Member,
    Membership,
    Role,
    SnapshotNeeded,
    SteppedDown,
    VoteReply,
)
from durable_streams_cluster.raft.membership import decode
from durable_streams_cluster.raft.quorum import is_majority
from durable_streams_cluster.replica.messages import Envelope, SnapshotChunk
from durable_streams_cluster.replica.snapshots import SnapshotInstalled, SnapshotSent
from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.codecs import (
    decode_applied,
    decode_entry,
    decode_hard_state,
    decode_install_epochs,
    decode_membership,
)
from durable_streams_cluster.storage.kv import ColumnFamily, Delete, DeleteRange, Put, WriteBatch

if TYPE_CHECKING:
    from tests.simulation.node import Node, NodeProcess

APPLIED_STATE_KEY = keys.APPLIED_STATE
HARD_STATE_KEY = keys.HARD_STATE
VOTE_WRITTEN = NodeId("vote written")
VOTE_SENT = NodeId("vote sent")
INSTALL_EPOCHS_KEY = keys.INSTALL_EPOCHS
MEMBERSHIP_KEY = keys.MEMBERSHIP
CHUNK_SENT = NodeId("snapshot chunk sent")


class _StoreModel:
    """A model of a node's store, reconstructed from its writes."""

    def __init__(self, instance_id: int, applied_membership: Membership) -> None:
        self.instance_id = instance_id
        """Instance ID of the data directory."""
        self.applied_membership = applied_membership
        """The membership as of the last applied entry."""
        self.logged_memberships: dict[int, Membership] = {}
        """The memberships in the log, by entry index."""
        self.log: dict[int, bytes] = {}
        self.batch_of: dict[int, int] = {}
        """Number of the batch that wrote each entry. It is kept when the entry is deleted."""
        self.dropped: dict[int, bytes] = {}
        """Entries deleted by the latest batch, which may both apply and compact an entry."""
        self.applied = 0
        self.data: dict[bytes, int] = {}
        self.epoch_checksums: dict[int | None, int] = {}
        """Sum of the checksums in ``data``, by install epoch. Keys without an epoch count under None."""
        self.epoch = 0

    @property
    def effective_membership(self) -> Membership:
        """The latest membership in the log, even if uncommitted, or else the applied one."""
        return (
            self.logged_memberships[max(self.logged_memberships)]
            if self.logged_memberships
            else self.applied_membership
        )

    @property
    def checksum(self) -> int:
        """Checksum of the visible data. Replicas with the same applied index must agree on it."""
        return self.epoch_checksums.get(self.epoch, 0) + self.epoch_checksums.get(None, 0)

    def put(self, key: bytes, checksum: int) -> None:
        """Record the checksum of a key and its value. A checksum of 0 deletes the key."""
        delta = checksum - self.data.get(key, 0)
        epoch = keys.epoch_of(key)
        self.epoch_checksums[epoch] = self.epoch_checksums.get(epoch, 0) + delta
        if checksum:
            self.data[key] = checksum
        else:
            self.data.pop(key, None)


class Observer:
    """Invariant checker that raises AssertionError at the first violation."""

    def __init__(self) -> None:
        self.coverage: Counter[str] = Counter()
        self._stores: dict[NodeId, _StoreModel] = {}
        self._nodes: dict[NodeId, Node] = {}
        self._wiped: dict[int, tuple[_StoreModel, int]] = {}
        """Each wiped store and its number of durable batches, by instance ID."""
        self._chunk_link: tuple[NodeId, NodeId] | None = None
        self._committed: dict[int, tuple[bytes, int]] = {}
        """Each applied entry and an upper bound of its commit term: the highest leader term at its first apply."""
        self._cluster_ms = 0
        self._checksums: dict[int, int] = {0: 0}
        self._leaders: dict[Term, NodeId] = {}
        self._voter: Node | None = None
        self._waiters: dict[NodeId | None, asyncio.Future[None]] = {}
        """Futures for awaited events, by key.

        The key is a node's ID for its next applied entry, None for the next election, or one of ``VOTE_WRITTEN``,
        ``VOTE_SENT`` and ``CHUNK_SENT``.
        """
        self.max_applied = 0
        """The highest index that any node has applied."""
        self.logged_wall_ms: list[int] = []
        """The wall time of each entry that any node has written to its log, in the order of the writes."""

    # ---------------------------------------------------------------------------------------------------------- writes

    def on_start(self, node: Node) -> None:
        """Rebuild the model of a starting node's store, which may have lost unsynced writes."""
        assert node.identity is not None
        store = self._stores[node.name] = _StoreModel(node.identity.instance_id, node.identity.initial_membership)
        self._nodes[node.name] = node
        for batch_number, batch in enumerate(node.disk.batches):
            self._replay_batch(store, batch, batch_number)
        expected = self._checksums.get(store.applied)
        assert expected is None or expected == store.checksum, f"{node.name} restarted with different state"

    def on_wipe(self, node: Node) -> None:
        """Record that a node's disk was erased, including the entries that it had acknowledged."""
        store = self._stores.pop(node.name, None)
        if store is not None:
            self._wiped[store.instance_id] = store, node.disk.durable

    def on_write(self, node: Node, batch: WriteBatch) -> None:
        """Check a write: all nodes must apply the same entries and reach the same state."""
        store = self._stores[node.name]
        applied_before = store.applied
        epoch = store.epoch
        applied_membership = store.applied_membership
        last_change_index = max(store.logged_memberships, default=0)
        memberships = [store.effective_membership]
        self._replay_batch(store, batch, len(node.disk.batches))
        if VOTE_WRITTEN in self._waiters:
            self._detect_vote(node, batch)
        if store.epoch != epoch:
            self.coverage["snapshot installed"] += 1
            applied_before = store.applied
        is_leader = node.core is not None and node.core.role is Role.LEADER
        if not is_leader:
            # A follower can apply an entry before the leader does, if the leader's store stalled. The entry may then
            # have been committed under any node's membership.
            memberships = [other.effective_membership for other in self._stores.values()]
        memberships.append(store.effective_membership)
        for index in range(applied_before + 1, store.applied + 1):
            allowed = memberships
            if is_leader and index < last_change_index:
                # The leader may have committed this entry before it appended the membership change.
                allowed = [applied_membership, *memberships]
            self._check_applied_entry(node.name, index, store.log.get(index) or store.dropped.get(index), allowed)
        if store.applied != applied_before or store.epoch != epoch:
            self._notify(node.name)
            expected = self._checksums.setdefault(store.applied, store.checksum)
            assert expected == store.checksum, (
                f"{node.name} diverged from other replicas at or before entry {store.applied}"
            )

    def _detect_vote(self, node: Node, batch: WriteBatch) -> None:
        for op in batch.ops:
            if (
                isinstance(op, Put)
                and op.key == HARD_STATE_KEY
                and decode_hard_state(op.value).vote not in (None, node.name)
            ):
                self._voter = node
                self._notify(VOTE_WRITTEN)

    def _check_applied_entry(
        self, node: NodeId, index: int, entry: bytes | None, memberships: list[Membership]
    ) -> None:
        assert entry is not None, f"{node} applied entry {index} without having it in its log"
        expected, _ = self._committed.setdefault(index, (entry, max(self._leaders)))
        assert expected == entry, f"{node} applied a different entry at index {index} than other nodes"
        if index > self.max_applied:
            self.max_applied = index
            holders_by_membership = [
                [member.node for member in membership.members if self._is_durable_on(member, index, entry)]
                for membership in memberships
            ]
            assert any(
                is_majority(holders, membership.voters)
                for holders, membership in zip(holders_by_membership, memberships, strict=True)
            ), f"{node} applied entry {index}, which is durable only on {max(holders_by_membership, key=len)}"
            cluster_ms = decode_entry(index, entry).cluster_ms
            assert cluster_ms >= self._cluster_ms, (
                f"cluster time decreased from {self._cluster_ms} to {cluster_ms} in entry {index}"
            )
            self._cluster_ms = cluster_ms

    def _is_durable_on(self, member: Member, index: int, entry: bytes) -> bool:
        """Return whether the entry is durable on this member, or was durable when its disk was erased."""
        if self.is_member(member):
            store = self._stores[member.node]
            durable = self._nodes[member.node].disk.durable
        elif member.instance_id in self._wiped:
            store, durable = self._wiped[member.instance_id]
        else:
            return False
        stored = store.log.get(index) or store.dropped.get(index)
        return stored == entry and store.batch_of[index] < durable

    def is_member(self, member: Member) -> bool:
        """Return whether the node with this member's name still has the member's instance ID."""
        store = self._stores.get(member.node)
        return store is not None and store.instance_id == member.instance_id

    def is_newest(self, node: Node) -> bool:
        """Return whether the node has applied every entry that any node has applied."""
        return node.name in self._stores and self._stores[node.name].applied == self.max_applied

    def is_intact(self, member: Member) -> bool:
        """Return whether this member's data directory is neither wiped nor corrupt."""
        node = self._nodes.get(member.node)
        return self.is_member(member) and node is not None and not (node.disk.corrupt_keys or node.needs_repair)

    def memberships(self) -> list[Membership]:
        """Return every membership that any node may consider effective, now or after a restart."""
        return [
            membership
            for store in self._stores.values()
            for membership in (store.applied_membership, *store.logged_memberships.values())
        ]

    def _replay_batch(self, store: _StoreModel, batch: WriteBatch, batch_number: int) -> None:
        store.dropped.clear()
        for op in batch.ops:
            if op.family is ColumnFamily.LOG:
                self._replay_log_op(store, op, batch_number)
            elif isinstance(op, Put):
                if op.key == APPLIED_STATE_KEY:
                    store.applied = decode_applied(op.value).index
                elif op.key == INSTALL_EPOCHS_KEY:
                    store.epoch = decode_install_epochs(op.value).current
                else:
                    if op.key == MEMBERSHIP_KEY:
                        store.applied_membership = decode_membership(op.value)
                    store.put(op.key, crc32(op.value, crc32(keys.with_epoch(op.key, 0))) or 1)
            elif isinstance(op, Delete):
                store.put(op.key, 0)
            elif isinstance(op, DeleteRange):
                for key in [key for key in store.data if op.start <= key < op.end]:
                    store.put(key, 0)

    def _replay_log_op(self, store: _StoreModel, op: object, batch_number: int) -> None:
        if isinstance(op, Put) and op.key != HARD_STATE_KEY:
            index = keys.entry_index(op.key)
            store.log[index] = op.value
            store.batch_of[index] = batch_number
            entry = decode_entry(index, op.value)
            self.logged_wall_ms.append(entry.wall_ms)
            store.logged_memberships.pop(index, None)
            if entry.kind is EntryKind.MEMBERSHIP:
                store.logged_memberships[index] = decode(entry.data)
        elif isinstance(op, DeleteRange):
            start = keys.entry_index(op.start)
            end = keys.entry_index(op.end)
            if start <= store.applied:
                self.coverage["log compaction"] += 1
            for index in [index for index in store.log if start <= index < end]:
                store.dropped[index] = store.log.pop(index)
                store.logged_memberships.pop(index, None)

    # ---------------------------------------------------------------------------------------------------------- events

    async def next_leader(self) -> None:
        """Wait until a node is elected."""
        await self._wait(None)

    async def next_apply(self, node: NodeId) -> None:
        """Wait until ``node`` applies an entry, for at most one second."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._wait(node), 1.0)

    async def next_vote_written(self) -> Node:
        """Wait until a node writes its vote for another node, and return the voter."""
        await self._wait(VOTE_WRITTEN)
        assert self._voter is not None
        return self._voter

    async def next_vote_sent(self) -> Node:
        """Wait until a node sends a granted vote, and return the voter."""
        await self._wait(VOTE_SENT)
        assert self._voter is not None
        return self._voter

    async def next_chunk(self) -> tuple[NodeId, NodeId]:
        """Wait until a snapshot chunk is sent, and return its sender and receiver."""
        await self._wait(CHUNK_SENT)
        assert self._chunk_link is not None
        return self._chunk_link

    def on_send(self, node: Node, outbox: list[Envelope]) -> None:
        """Inspect a node's outgoing messages for awaited events."""
        if CHUNK_SENT in self._waiters:
            for envelope in outbox:
                if isinstance(envelope.message, SnapshotChunk):
                    self._chunk_link = node.name, envelope.to
                    self._notify(CHUNK_SENT)
        if VOTE_SENT in self._waiters and any(
            isinstance(envelope.message, VoteReply) and envelope.message.granted and not envelope.message.pre_vote
            for envelope in outbox
        ):
            self._voter = node
            self._notify(VOTE_SENT)

    async def _wait(self, key: NodeId | None) -> None:
        waiter = self._waiters.get(key)
        if waiter is None or waiter.done():
            waiter = self._waiters[key] = asyncio.get_running_loop().create_future()
        await asyncio.shield(waiter)

    def _notify(self, key: NodeId | None) -> None:
        waiter = self._waiters.pop(key, None)
        if waiter is not None and not waiter.done():
            waiter.set_result(None)

    def on_events(self, process: NodeProcess, events: list[Event | SnapshotSent | SnapshotInstalled]) -> None:
        """Trace and count a node's Raft events, and check the election invariants."""
        name = process.node.name
        for event in events:
            process.node.world.log_event(name, event)
            match event:
                case BecameLeader():
                    other = self._leaders.setdefault(event.term, name)
                    assert other == name, f"{name} and {other} are both leaders in term {event.term}"
                    self._notify(None)
                    if len(self._leaders) > 1:
                        self.coverage["leader change"] += 1
                    self._check_leader_completeness(process, event.term)
                case SteppedDown():
                    self.coverage[f"stepped down: {_step_down_label(event.reason)}"] += 1
                case LogTruncated():
                    self.coverage["log truncation"] += 1
                case SnapshotSent():
                    self.coverage["snapshot sent"] += 1
                case SnapshotNeeded():
                    self.coverage["snapshot needed"] += 1
                case _:
                    pass

    def _check_leader_completeness(self, process: NodeProcess, term: int) -> None:
        """Assert that a new leader has every entry committed in an earlier term (Raft's leader completeness).

        A paused candidate may win its election after a later term already has a leader. It may lack that leader's
        entries.
        """
        store = self._stores[process.node.name]
        name = process.node.name
        log = store.log
        first = min(store.log, default=store.applied + 1)
        for index in range(max(first, self.max_applied - 200), self.max_applied + 1):
            committed, commit_term = self._committed.get(index, (None, 0))
            assert commit_term >= term or log.get(index) == committed, (
                f"{name} was elected without committed entry {index}"
            )


def _step_down_label(reason: str) -> str:
    for keyword in ("storage", "quorum"):
        if keyword in reason:
            return keyword
    return "higher term"
