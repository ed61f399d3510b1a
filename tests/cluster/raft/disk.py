"""An in-memory disk. Writes are visible immediately, and a crash keeps only a prefix of the unsynced ones."""

from collections import deque
from copy import copy

import msgspec

from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.raft import ZERO_ENTRY_ID, Entry, EntryId, HardState, Membership, Ready


class StateMachine(msgspec.Struct, frozen=True):
    """A state machine that consists of the last applied entry and a digest of all applied entries."""

    applied: EntryId = ZERO_ENTRY_ID
    digest: int = 0
    membership: Membership | None = None
    """The applied membership. None on a joining node that has not received one yet."""


class Batch(msgspec.Struct, frozen=True):
    """An atomic write batch."""

    ready: Ready | None = None
    snapshot_state: StateMachine | None = None
    """The state machine that came with ``ready.snapshot``."""
    machine: StateMachine | None = None
    keep_from: Index | None = None


class DiskImage:
    """The contents of a disk."""

    def __init__(self, membership: Membership | None) -> None:
        self.hard_state = HardState()
        self.machine = StateMachine(membership=membership)
        self.entries: dict[Index, Entry] = {}
        self.first = Index(1)
        self.last = Index(0)

    def copy(self) -> DiskImage:
        clone = copy(self)
        clone.entries = dict(self.entries)
        return clone

    def write(self, batch: Batch) -> None:
        if batch.ready is not None:
            self._write_ready(batch.ready, batch.snapshot_state)
        if batch.machine is not None:
            self.machine = batch.machine
        if batch.keep_from is not None:
            for number in range(self.first, batch.keep_from):
                del self.entries[Index(number)]
            self.first = batch.keep_from

    def _write_ready(self, ready: Ready, snapshot_state: StateMachine | None) -> None:
        self.hard_state = ready.hard_state or self.hard_state
        if ready.snapshot is not None:
            assert snapshot_state is not None
            assert snapshot_state.applied == ready.snapshot.last
            self.machine = snapshot_state
            self.entries.clear()
            self.first = Index(ready.snapshot.last.index + 1)
            self.last = ready.snapshot.last.index
        if ready.entries:
            start = ready.entries[0].index
            assert start <= max(self.last, self.machine.applied.index) + 1
            if not self.entries:
                self.first = start
            for number in range(start, self.last + 1):
                del self.entries[Index(number)]
            self.entries |= {entry.index: entry for entry in ready.entries}
            self.last = ready.entries[-1].index

    def contains(self, entry: EntryId) -> bool:
        """Return whether the entry is in the log or already applied."""
        stored = self.entries.get(entry.index)
        return stored.term == entry.term if stored is not None else entry.index <= self.machine.applied.index

    @property
    def end(self) -> Index:
        """The last index in the log or the state machine."""
        return max(self.last, self.machine.applied.index)


class Disk:
    """A ``LogReader`` that reads unsynced writes but keeps only synced ones across a crash."""

    def __init__(self, membership: Membership | None) -> None:
        self.visible = DiskImage(membership)
        self.durable = DiskImage(membership)
        self.unsynced: deque[Batch] = deque()

    @property
    def first(self) -> Index:
        return self.visible.first

    @property
    def last(self) -> Index:
        return self.visible.last

    def entry(self, index: Index) -> Entry | None:
        return self.visible.entries.get(index)

    def term(self, index: Index) -> Term | None:
        stored = self.visible.entries.get(index)
        return stored.term if stored is not None else None

    def write(self, batch: Batch) -> None:
        self.visible.write(batch)
        self.unsynced.append(batch)

    def sync(self, ready_seq: int) -> None:
        """Make all batches up to Ready sequence number ``ready_seq`` durable."""
        while any(batch.ready is not None and batch.ready.ready_seq <= ready_seq for batch in self.unsynced):
            self.durable.write(self.unsynced.popleft())

    def count_unsynced(self, ready_seq: int) -> int:
        """Return the number of unsynced batches up to Ready sequence number ``ready_seq``."""
        positions = [
            position
            for position, batch in enumerate(self.unsynced, 1)
            if batch.ready and batch.ready.ready_seq <= ready_seq
        ]
        return max(positions, default=0)

    def crash(self, keep: int = 0) -> None:
        """Lose the unsynced batches, except the first ``keep``, which reached the disk without being reported."""
        for _ in range(min(keep, len(self.unsynced))):
            self.durable.write(self.unsynced.popleft())
        self.unsynced.clear()
        if not self.durable.entries:
            self.durable.first = Index(1)
            self.durable.last = Index(0)
        self.visible = self.durable.copy()
