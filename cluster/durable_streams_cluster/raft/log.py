"""The core's view of the Raft log: the stored entries plus an in-memory tail that may not be durable yet."""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Protocol

from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.raft.messages import NOTHING, Entry, EntryId

READ_AT_ONCE = 64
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
        self._restored = NOTHING
        """The last entry of the latest snapshot restored in this run. Earlier entries can no longer be read."""
        self.last = max(reader.last, applied.index)
        self.handed = self.last
        """The last index that was passed to the caller for writing."""
        self.durable = self.last
        self._handed_committed = applied.index
        self.backlog_bytes = 0
        """The size of the entries that are committed but not applied."""
        self._tail: list[Entry] = []
        self._kept_bytes = 0
        """The memory used by the applied entries in ``_tail``."""
        self._outstanding: deque[tuple[int, Index, Index]] = deque()
        """Writes that are not durable yet, as (Ready sequence number, first overwritten index, last index).

        A write that overwrites nothing has its last index plus one as the second item.
        """
        self._rewritten: Index | None = None
        """The first previously submitted index that the next write overwrites, if any."""
        for number in range(applied.index + 1, reader.last + 1):
            entry = reader.entry(Index(number))
            assert entry is not None, "the log has a gap"
            self._tail.append(entry)
        self.last_term = self._tail[-1].term if self._tail else (reader.term(self.last) or applied.term)

    @property
    def newest(self) -> EntryId:
        """The term and index of the last entry."""
        return EntryId(self.last_term, self.last)

    @property
    def first(self) -> Index:
        """The index of the oldest readable entry, in memory or on disk."""
        in_memory, on_disk = self._first_in_memory, self._reader.first
        reaches = on_disk <= self._reader.last and self._reader.last + 1 >= in_memory
        return Index(max(on_disk, self._restored.index + 1)) if reaches and on_disk < in_memory else in_memory

    @property
    def _first_in_memory(self) -> Index:
        return Index(self.last - len(self._tail) + 1)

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

    def has(self, entry: EntryId) -> bool:
        """Return whether the log contains this entry. A compacted entry whose term is unknown does not match."""
        return self.term_at(entry.index) == entry.term

    def reaches(self, index: Index) -> bool:
        """Return whether a follower whose log ends at ``index`` can catch up without a snapshot."""
        return index + 1 >= self.first and self.term_at(index) is not None

    def entries(self, start: Index, max_bytes: int) -> list[Entry] | None:
        """Return up to ``max_bytes`` of entries from ``start``, or None if ``start`` is compacted.

        The first entry is returned even if it exceeds the limit.
        """
        if start < self.first:
            return None
        found: list[Entry] = []
        size = 0
        for entry in self._from(start):
            size += len(entry.data)
            if found and size > max_bytes:
                break
            found.append(entry)
        return found

    def _from(self, start: Index) -> Iterator[Entry]:
        in_memory = self._first_in_memory
        read_to = min(in_memory, start + READ_AT_ONCE)
        for number in range(start, read_to):
            entry = self._reader.entry(Index(number))
            assert entry is not None, "the log has a gap"
            yield entry
        if read_to >= in_memory:
            for place in range(max(start, in_memory) - in_memory, len(self._tail)):
                yield self._tail[place]

    def remembers(self, index: Index) -> bool:
        """Return whether the entries from ``index`` onward are in memory."""
        return index >= self._first_in_memory

    def conflict_hint(self, previous: EntryId) -> EntryId:
        """Return the last local entry that may match the log of a leader whose entry ``previous`` is missing here.

        Terms never decrease along a log, so local entries with a higher term than ``previous`` cannot match.
        """
        index = Index(min(previous.index - 1, self.last))
        while index > self.committed and (self.term_at(index) or 0) > previous.term:
            index = Index(index - 1)
        return EntryId(self.term_at(index) or Term(0), index) if index > 0 else NOTHING

    def common(self, hint: EntryId) -> Index:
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
        cut: Index | None = None
        for place, entry in enumerate(entries):
            if entry.index <= self.last:
                known = self.term_at(entry.index)
                if known == entry.term or (known is None and entry.index <= self.applied):
                    continue
                self._truncate(entry.index)
                cut = entry.index
            for fresh in entries[place:]:
                self.append(fresh)
            break
        return cut

    def _truncate(self, index: Index) -> None:
        assert index > self.committed, f"cannot truncate committed entry {index}"
        while self.last >= index:
            self._tail.pop()
            self.last = Index(self.last - 1)
        self.last_term = self._tail[-1].term if self._tail else self._applied_term
        if index <= self.handed:
            self._rewritten = index if self._rewritten is None else min(index, self._rewritten)
        self.handed = min(self.handed, self.last)
        self.durable = min(self.durable, self.last)

    def restore(self, last: EntryId) -> None:
        """Reset the log to start after a snapshot that includes all entries up to ``last``."""
        assert last.index > self.committed
        self._tail.clear()
        self._kept_bytes = self.backlog_bytes = 0
        # Committed entries stay durable, as entries or in the snapshot. Everything after them is replaced.
        self.durable = min(self.durable, self.committed)
        self.last, self.last_term = last.index, last.term
        self.committed = self.applied = self.handed = self._handed_committed = last.index
        self._applied_term = last.term
        self._restored = last
        self._rewritten = Index(0)

    # ------------------------------------------------------------------------------------- durable, committed, applied

    def hand_out(self, number: int) -> tuple[Entry, ...]:
        """Return the entries that still have to be written, and record them as part of Ready ``number``."""
        fresh = self._slice(self.handed, self.last)
        if fresh or self._rewritten is not None:
            rewritten = self._rewritten if self._rewritten is not None else Index(self.last + 1)
            self._outstanding.append((number, rewritten, self.last))
            self._rewritten = None
        self.handed = self.last
        return fresh

    def persisted(self, number: int) -> None:
        """Mark the writes up to Ready ``number`` as durable, except for entries that are overwritten later."""
        reached: Index | None = None
        while self._outstanding and self._outstanding[0][0] <= number:
            reached = self._outstanding.popleft()[2]
        if reached is None:
            return
        rewritten = [first for _, first, _ in self._outstanding]
        if self._rewritten is not None:
            rewritten.append(self._rewritten)
        stable = min([reached, self.handed, *(Index(first - 1) for first in rewritten)])
        self.durable = max(self.durable, stable)

    def commit_to(self, index: Index) -> None:
        """Advance the commit index to ``index``. It never decreases."""
        assert index <= self.last
        if index > self.committed:
            self.backlog_bytes += sum(len(entry.data) for entry in self._slice(self.committed, index))
            self.committed = index

    def hand_out_committed(self, max_bytes: int | None = None) -> tuple[Entry, ...]:
        """Return the next committed entries to apply: up to ``max_bytes``, but at least one if any are waiting."""
        upto = self.committed
        if upto == self._handed_committed:
            return ()
        if max_bytes is not None:
            size = 0
            for entry in self._slice(self._handed_committed, self.committed):
                size += len(entry.data)
                if size > max_bytes and entry.index > self._handed_committed + 1:
                    upto = Index(entry.index - 1)
                    break
        fresh = self._slice(self._handed_committed, upto)
        self._handed_committed = upto
        return fresh

    def take_back(self) -> None:
        """Make ``hand_out_committed`` return all unapplied entries again."""
        self._handed_committed = self.applied

    def unapplied(self) -> tuple[Entry, ...]:
        """Return the entries after the applied index."""
        return self._slice(self.applied, self.last)

    @property
    def has_committed(self) -> bool:
        """Whether ``hand_out_committed`` would return entries."""
        return self.committed > self._handed_committed

    def mark_applied(self, index: Index) -> None:
        """Advance the applied index to ``index``, and evict the applied entries that exceed the cache size.

        A late report for entries that a snapshot has since replaced is ignored.
        """
        assert index <= self.committed
        if index <= self._restored.index:
            return
        assert index >= self.applied
        for entry in self._slice(self.applied, index):
            self._kept_bytes += _cost(entry)
            self.backlog_bytes -= len(entry.data)
            self._applied_term = entry.term
        self.applied = index
        released = 0
        while self._kept_bytes > self._cache_bytes:
            self._kept_bytes -= _cost(self._tail[released])
            released += 1
        del self._tail[:released]

    def _slice(self, after: Index, upto: Index) -> tuple[Entry, ...]:
        if after >= upto:
            return ()
        first = self._first_in_memory
        assert after >= first - 1
        return tuple(self._tail[after - first + 1 : upto - first + 1])

    def check(self) -> None:
        """Assert the invariants."""
        assert self.applied <= self.committed <= self.last
        assert self.durable <= self.handed <= self.last
        assert self._first_in_memory <= self.applied + 1
        assert self._restored.index <= self.applied
        assert self.backlog_bytes == sum(len(entry.data) for entry in self._slice(self.applied, self.committed))
        for place, entry in enumerate(self._tail):
            assert entry.index == self._first_in_memory + place


def _cost(entry: Entry) -> int:
    """Return the approximate memory usage of an entry, in bytes."""
    return len(entry.data) + 128
