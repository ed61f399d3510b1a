"""The core's view of the Raft log: the stored entries plus an in-memory tail that may not be durable yet."""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Protocol

from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.raft.messages import ZERO_ENTRY_ID, Entry, EntryId, data_bytes

MAX_DISK_READ_ENTRIES = 64
"""Maximum number of entries read from disk for one message. A 600-byte entry in RocksDB's memory takes 2.5 µs."""


class LogReader(Protocol):
    """Read access to the stored log, which is contiguous from ``first`` to ``last`` and empty if ``first > last``.

    It includes the entries of every ``Ready`` written so far, durable or not.
    """

    @property
    def first(self) -> Index:
        """The index of the oldest retained entry."""
        ...

    @property
    def last(self) -> Index:
        """The index of the last entry."""
        ...

    def entry(self, index: Index) -> Entry | None:
        """Return the entry at ``index``, or None if it is outside the log."""
        ...

    def term(self, index: Index) -> Term | None:
        """Return the term at ``index``, or None if it is unknown. It may also be known for ``first - 1``."""
        ...


class RaftLog:
    """The log, with recent entries in memory and older ones on disk, and its durable, commit and applied indexes.

    Memory holds every unapplied entry, plus up to ``cache_bytes`` of applied entries for followers that lag slightly.

    Invariants (see ``check``):

    1. applied <= committed <= last, and durable <= submitted <= last.
    2. The in-memory tail is contiguous, ends at ``last``, and includes every entry after ``applied``.
    3. No entry at or below ``committed`` is ever truncated.
    4. The disk is never read for entries that are in memory or that a snapshot replaced, because it may still hold
       stale versions of them.
    """

    def __init__(self, reader: LogReader, applied: EntryId, cache_bytes: int = 0) -> None:
        """Load the stored entries after ``applied``, which the caller stores atomically with the state machine."""
        self._reader = reader
        self._cache_bytes = cache_bytes
        self.applied = applied.index
        self.committed = applied.index
        self._applied_term = applied.term
        self._restored = ZERO_ENTRY_ID
        """The last entry of the latest snapshot restored in this run. Earlier entries can no longer be read."""
        self.last = max(reader.last, applied.index)
        self.submitted = self.last
        """The last index that was passed to the caller for writing."""
        self.durable = self.last
        self._applying = applied.index
        self.backlog_bytes = 0
        """The size of the entries that are committed but not applied."""
        self._tail: list[Entry] = []
        self._first_in_memory = Index(applied.index + 1)
        """The index of the first entry in ``_tail``, or ``last + 1`` if it is empty."""
        self._cached_bytes = 0
        """The memory used by the applied entries in ``_tail``."""
        self._pending_writes: deque[tuple[int, Index, Index]] = deque()
        """Writes that are not durable yet, as (Ready sequence number, first overwritten index, last index).

        A write that overwrites nothing has its last index plus one as the second item.
        """
        self._overwrite_from: Index | None = None
        """The first previously submitted index that the next write overwrites, if any."""
        for number in range(applied.index + 1, reader.last + 1):
            entry = reader.entry(Index(number))
            assert entry is not None, "the log has a gap"
            self._tail.append(entry)
        self.last_term = self._tail[-1].term if self._tail else (reader.term(self.last) or applied.term)

    @property
    def last_id(self) -> EntryId:
        """The term and index of the last entry."""
        return EntryId(self.last_term, self.last)

    @property
    def first(self) -> Index:
        """The index of the oldest readable entry, in memory or on disk."""
        in_memory = self._first_in_memory
        on_disk = self._reader.first
        is_contiguous = on_disk <= self._reader.last and self._reader.last + 1 >= in_memory
        return Index(max(on_disk, self._restored.index + 1)) if is_contiguous and on_disk < in_memory else in_memory

    # ------------------------------------------------------------------------------------------------------- reading

    def term_at(self, index: Index) -> Term | None:
        """Return the term at ``index``: 0 for index 0, and None if the entry is compacted or beyond the end."""
        if index == self.last:
            return self.last_term
        if index == 0:
            return Term(0)
        if index >= self._first_in_memory:
            return self._tail[index - self._first_in_memory].term if index < self.last else None
        if index == self.applied:
            return self._applied_term
        if index == self._restored.index:
            return self._restored.term
        return self._reader.term(index) if index > self._restored.index else None

    def contains(self, entry: EntryId) -> bool:
        """Return whether the log contains this entry. A compacted entry whose term is unknown does not match."""
        return self.term_at(entry.index) == entry.term

    def can_replicate_after(self, index: Index) -> bool:
        """Return whether a follower whose log ends at ``index`` can catch up without a snapshot."""
        return index + 1 >= self.first and self.term_at(index) is not None

    def entries(self, start: Index, max_bytes: int) -> list[Entry] | None:
        """Return up to ``max_bytes`` of entries from ``start``, or None if ``start`` is compacted.

        The first entry is returned even if it exceeds the limit.
        """
        if start == self.last >= self._first_in_memory:
            return self._tail[-1:]  # The usual case: a follower needs only the newest entry.
        if start < self.first:
            return None
        result: list[Entry] = []
        size = 0
        for entry in self._iter_from(start):
            size += len(entry.data)
            if result and size > max_bytes:
                break
            result.append(entry)
        return result

    def _iter_from(self, start: Index) -> Iterator[Entry]:
        in_memory = self._first_in_memory
        read_to = min(in_memory, start + MAX_DISK_READ_ENTRIES)
        for number in range(start, read_to):
            entry = self._reader.entry(Index(number))
            assert entry is not None, "the log has a gap"
            yield entry
        if read_to >= in_memory:
            for position in range(max(start, in_memory) - in_memory, len(self._tail)):
                yield self._tail[position]

    def is_in_memory(self, index: Index) -> bool:
        """Return whether the entries from ``index`` onward are in memory."""
        return index >= self._first_in_memory

    def conflict_hint(self, previous: EntryId) -> EntryId:
        """Return the last local entry that may match the log of a leader whose entry ``previous`` is missing here.

        Terms never decrease along a log, so local entries with a higher term than ``previous`` cannot match.
        """
        index = Index(min(previous.index - 1, self.last))
        while index > self.committed and (self.term_at(index) or 0) > previous.term:
            index = Index(index - 1)
        return EntryId(self.term_at(index) or Term(0), index) if index > 0 else ZERO_ENTRY_ID

    def find_conflict_by_term(self, hint: EntryId) -> Index:
        """Return the last index at which this log may match that of a follower that sent the rejection ``hint``."""
        index = Index(min(hint.index, self.last))
        while index > 0:
            term = self.term_at(index)
            if term is None or term <= hint.term:
                break
            index = Index(index - 1)
        return index

    # ------------------------------------------------------------------------------------------------------- changing

    def append(self, entry: Entry) -> None:
        """Append one entry."""
        assert entry.index == self.last + 1
        assert entry.term >= self.last_term
        self._tail.append(entry)
        self.last = entry.index
        self.last_term = entry.term

    def merge(self, entries: Sequence[Entry]) -> Index | None:
        """Merge entries from the leader. The entry before the first one must already be in the log.

        Only a conflict truncates the log. A message may be delayed or duplicated, so the entries after it may be newer
        than the message.

        Returns:
            The first truncated index, or None if nothing was truncated.
        """
        truncated_from: Index | None = None
        for position, entry in enumerate(entries):
            if entry.index <= self.last:
                local_term = self.term_at(entry.index)
                if local_term == entry.term or (local_term is None and entry.index <= self.applied):
                    continue
                self._truncate(entry.index)
                truncated_from = entry.index
            for new_entry in entries[position:]:
                self.append(new_entry)
            break
        return truncated_from

    def _truncate(self, index: Index) -> None:
        assert index > self.committed, f"cannot truncate committed entry {index}"
        while self.last >= index:
            self._tail.pop()
            self.last = Index(self.last - 1)
        self.last_term = self._tail[-1].term if self._tail else self._applied_term
        if index <= self.submitted:
            self._overwrite_from = index if self._overwrite_from is None else min(index, self._overwrite_from)
        self.submitted = min(self.submitted, self.last)
        self.durable = min(self.durable, self.last)

    def restore(self, last: EntryId) -> None:
        """Reset the log to start after a snapshot that includes all entries up to ``last``."""
        assert last.index > self.committed
        self._tail.clear()
        self._first_in_memory = Index(last.index + 1)
        self._cached_bytes = self.backlog_bytes = 0
        # Committed entries stay durable, as entries or in the snapshot. Everything after them is replaced.
        self.durable = min(self.durable, self.committed)
        self.last = last.index
        self.last_term = last.term
        self.committed = self.applied = self.submitted = self._applying = last.index
        self._applied_term = last.term
        self._restored = last
        self._overwrite_from = Index(0)

    # ------------------------------------------------------------------------------------- durable, committed, applied

    def take_unstable(self, ready_seq: int) -> tuple[Entry, ...]:
        """Return the entries that still have to be written, and record them as part of Ready ``ready_seq``."""
        if self.submitted == self.last and self._overwrite_from is None:
            return ()
        entries = self._slice(self.submitted, self.last)
        overwrite_from = self._overwrite_from if self._overwrite_from is not None else Index(self.last + 1)
        self._pending_writes.append((ready_seq, overwrite_from, self.last))
        self._overwrite_from = None
        self.submitted = self.last
        return entries

    def persisted(self, ready_seq: int) -> None:
        """Mark the writes up to Ready ``ready_seq`` as durable, except for entries that are overwritten later."""
        last_written: Index | None = None
        while self._pending_writes and self._pending_writes[0][0] <= ready_seq:
            last_written = self._pending_writes.popleft()[2]
        if last_written is None:
            return
        stable = min(last_written, self.submitted)
        for _, overwrite_from, _ in self._pending_writes:
            stable = min(stable, Index(overwrite_from - 1))
        if self._overwrite_from is not None:
            stable = min(stable, Index(self._overwrite_from - 1))
        if stable > self.durable:  # noqa: PLR1730 (max() is much slower)
            self.durable = stable

    def commit_to(self, index: Index) -> None:
        """Advance the commit index to ``index``. It never decreases."""
        assert index <= self.last
        if index > self.committed:
            self.backlog_bytes += data_bytes(self._slice(self.committed, index))
            self.committed = index

    def take_committed(self, max_bytes: int | None = None) -> tuple[Entry, ...]:
        """Return the next committed entries to apply: up to ``max_bytes``, but at least one if any are waiting."""
        end = self.committed
        if end == self._applying:
            return ()
        if max_bytes is not None and self.backlog_bytes > max_bytes:
            size = 0
            for entry in self._slice(self._applying, self.committed):
                size += len(entry.data)
                if size > max_bytes and entry.index > self._applying + 1:
                    end = Index(entry.index - 1)
                    break
        entries = self._slice(self._applying, end)
        self._applying = end
        return entries

    def requeue_unapplied(self) -> None:
        """Make ``take_committed`` return all unapplied entries again."""
        self._applying = self.applied

    def unapplied(self) -> tuple[Entry, ...]:
        """Return the entries after the applied index."""
        return self._slice(self.applied, self.last)

    @property
    def has_entries_to_apply(self) -> bool:
        """Whether ``take_committed`` would return entries."""
        return self.committed > self._applying

    def mark_applied(self, index: Index) -> None:
        """Advance the applied index to ``index``, and evict the applied entries that exceed the cache size.

        A late report for entries that a snapshot has since replaced is ignored.
        """
        assert index <= self.committed
        if index <= self._restored.index:
            return
        assert index >= self.applied
        for entry in self._slice(self.applied, index):
            self._cached_bytes += _memory_size(entry)
            self.backlog_bytes -= len(entry.data)
            self._applied_term = entry.term
        self.applied = index
        evicted = 0
        while self._cached_bytes > self._cache_bytes:
            self._cached_bytes -= _memory_size(self._tail[evicted])
            evicted += 1
        del self._tail[:evicted]
        self._first_in_memory = Index(self._first_in_memory + evicted)

    def _slice(self, after: Index, end: Index) -> tuple[Entry, ...]:
        if after >= end:
            return ()
        first = self._first_in_memory
        assert after >= first - 1
        return tuple(self._tail[after - first + 1 : end - first + 1])

    def check(self) -> None:
        """Assert the invariants."""
        assert self.applied <= self.committed <= self.last
        assert self.durable <= self.submitted <= self.last
        assert self._first_in_memory == self.last - len(self._tail) + 1 <= self.applied + 1
        assert self._restored.index <= self.applied
        assert self.backlog_bytes == data_bytes(self._slice(self.applied, self.committed))
        for position, entry in enumerate(self._tail):
            assert entry.index == self._first_in_memory + position


def _memory_size(entry: Entry) -> int:
    """Return the approximate memory usage of an entry, in bytes."""
    return len(entry.data) + 128
