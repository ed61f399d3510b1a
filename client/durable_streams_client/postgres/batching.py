"""Division of replicated transactions into appends, without I/O."""

from collections import deque
from dataclasses import dataclass

from msgspec.structs import replace

from durable_streams_client.postgres.position import MAX_POSITION_BYTES, Position

TARGET_BATCH_BYTES = 256 * 1024
"""The size at which a batch is sent even though another one is in flight."""


@dataclass(slots=True)
class Batch:
    """The events of one append, and the position after them.

    Attributes:
        transactions: The number of transactions that end in this batch.
        commit_time_s: The Unix time at which its first transaction committed, or None if it is part of a snapshot.
    """

    events: list[bytes]
    position: Position
    transactions: int = 0
    commit_time_s: float | None = None


class TransactionBatcher:
    """A buffer that joins small transactions, and splits only those that exceed one append.

    Attributes:
        ready: The sealed batches, in order. The caller removes them.
        open_events: The events of the current transaction that are in no batch yet.
    """

    def __init__(self, start: Position, max_append_bytes: int) -> None:
        self._start = start
        self._max_bytes = max_append_bytes - MAX_POSITION_BYTES
        self.ready: deque[Batch] = deque()
        self.open_events: list[bytes] = []
        self._open_bytes = 0
        self._commit_lsn = 0
        self._commit_time_s = 0.0
        self._changes = 0
        """The number of changes of the current transaction that have been added or skipped."""
        self._written_changes = 0
        """The number of its changes that an earlier session has written."""
        self._committed: list[bytes] = []
        self._committed_bytes = 0
        self._committed_lsn = 0
        self._transactions = 0
        self._first_commit_time_s = 0.0

    @property
    def oldest_commit_time_s(self) -> float | None:
        """The commit time of the oldest buffered event, or None if nothing is buffered."""
        if self.ready:
            return self.ready[0].commit_time_s
        if self._committed:
            return self._first_commit_time_s
        return self._commit_time_s if self.open_events else None

    def begin(self, commit_lsn: int, commit_time_s: float) -> None:
        """Start the transaction whose commit record is at ``commit_lsn``."""
        self._commit_lsn, self._commit_time_s, self._changes = commit_lsn, commit_time_s, 0
        self._written_changes = self._start.changes if commit_lsn == self._start.lsn else 0

    def skip_written_change(self) -> bool:
        """Count the next change and return True if the stream already contains it."""
        if self._changes >= self._written_changes:
            return False
        self._changes += 1
        return True

    def add(self, events: list[bytes], *, ends_change: bool = True) -> None:
        """Add events that must stay in one append. A change that spans several calls is repeated after a restart."""
        size = sum(map(len, events)) + len(events)
        if self._committed_bytes + self._open_bytes + size > self._max_bytes:
            self.seal()
            if events and self.open_events and self._open_bytes + size > self._max_bytes:
                position = replace(self._start, lsn=self._commit_lsn, changes=self._changes)
                self.ready.append(Batch(self.open_events, position, 0, self._commit_time_s))
                self.open_events, self._open_bytes = [], 0
        self.open_events += events
        self._open_bytes += size
        self._changes += ends_change

    def commit(self, end_lsn: int) -> None:
        """End the current transaction, whose commit record ends at ``end_lsn``."""
        if not self.open_events:
            return
        if not self._committed:
            self._first_commit_time_s = self._commit_time_s
        self._committed += self.open_events
        self._committed_bytes += self._open_bytes
        self._committed_lsn = end_lsn
        self._transactions += 1
        self.open_events, self._open_bytes = [], 0
        if self._committed_bytes >= TARGET_BATCH_BYTES:
            self.seal()

    def seal(self) -> None:
        """Move the complete transactions, if there are any, to ``ready``."""
        if self._committed:
            position = replace(self._start, lsn=self._committed_lsn, changes=0)
            self.ready.append(Batch(self._committed, position, self._transactions, self._first_commit_time_s))
            self._committed, self._committed_bytes, self._transactions = [], 0, 0
