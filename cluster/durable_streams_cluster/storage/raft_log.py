"""Storage of Raft log entries and hard state in a ``Kv``."""

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.raft import Entry, HardState, Ready
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import ColumnFamily, KvView, WriteBatch

SIZE_SAMPLES = 256
"""The approximate number of entries sampled to estimate the size of a log."""


class RaftLogStore:
    """A ``raft.LogReader`` that also stages log writes. The stored log is contiguous from ``first`` to ``last``."""

    def __init__(self, kv: KvView) -> None:
        """Read the first and last index of the log.

        Raises:
            CorruptData: The key of the first or last entry is invalid.
        """
        self._kv = kv
        low = keys.entry(0)
        high = keys.entry(keys.MAX_U64)
        first = next(iter(kv.scan(ColumnFamily.LOG, low, high)), None)
        last = next(iter(kv.scan(ColumnFamily.LOG, low, high, reverse=True)), None)
        self.first = Index(keys.entry_index(first[0]) if first else 1)
        self.last = Index(keys.entry_index(last[0]) if last else 0)

    def estimate_sizes(self) -> list[tuple[Index, int]]:
        """Estimate the size of the log as a few hundred segments, each a pair of first index and bytes.

        Reading a whole log of small entries would dominate startup time, so only the first entry of each segment is
        read. The other entries are assumed to have the size of that sample or of the previous one, whichever is
        smaller, because a large entry may be an outlier.
        """
        segments: list[tuple[Index, int]] = []
        stride = max(1, (self.last - self.first + 1) // SIZE_SAMPLES)
        previous_size = 0
        for index in range(self.first, self.last + 1, stride):
            size = len(self._kv.get(ColumnFamily.LOG, keys.entry(index)) or b"")
            unsampled = min(stride, self.last + 1 - index) - 1
            segments.append((Index(index), size + unsampled * min(size, previous_size or size)))
            previous_size = size
        return segments

    def hard_state(self) -> HardState:
        """Return the stored term and vote, or the initial hard state if the store is empty."""
        value = self._kv.get(ColumnFamily.LOG, keys.HARD_STATE)
        if value is None:
            if self.last:
                raise CorruptData("the store has log entries but no hard state. Next step: restore this node")
            return HardState()
        return codecs.decode_hard_state(value)

    def term(self, index: Index) -> Term | None:
        """Return the term of the entry at ``index``, or None if the index is outside the log."""
        entry = self.entry(index)
        return entry.term if entry is not None else None

    def entry(self, index: Index) -> Entry | None:
        """Return the entry at ``index``, or None if the index is outside the log.

        Raises:
            CorruptData: The entry is missing or corrupt.
        """
        if not self.first <= index <= self.last:
            return None
        value = self._kv.get(ColumnFamily.LOG, keys.entry(index))
        if value is None:
            raise CorruptData(f"log entry {index} is missing from the middle of the log")
        return codecs.decode_entry(index, value)

    def stage(self, batch: WriteBatch, ready: Ready) -> None:
        """Add the writes that persist ``ready`` to ``batch``."""
        if ready.hard_state is not None:
            batch.put(ColumnFamily.LOG, keys.HARD_STATE, codecs.encode_hard_state(ready.hard_state))
        if ready.snapshot is not None:
            batch.delete_range(ColumnFamily.LOG, keys.entry(0), keys.entry(self.last + 1))
            self.last = ready.snapshot.last.index
            self.first = Index(self.last + 1)
        if ready.entries and ready.entries[-1].index < self.last:
            # A new leader's entries replace a longer conflicting suffix, so delete the rest of that suffix.
            start = keys.entry(ready.entries[-1].index + 1)
            end = keys.entry(self.last + 1)
            batch.delete_range(ColumnFamily.LOG, start, end)
            self.last = ready.entries[-1].index
        if ready.entries and self.first > self.last:
            self.first = ready.entries[0].index  # An empty log can start at any index after a snapshot.
        for entry in ready.entries:
            batch.put(ColumnFamily.LOG, keys.entry(entry.index), codecs.encode_entry(entry))
            if entry.index > self.last:  # noqa: PLR1730 (max() is much slower)
                self.last = entry.index

    def compact(self, batch: WriteBatch, keep_from: Index) -> None:
        """Add the deletion of the entries before ``keep_from`` to ``batch``.

        No sync is needed first, because the writes that applied those entries precede the deletion in the same WAL.
        """
        if keep_from > self.first:
            batch.delete_range(ColumnFamily.LOG, keys.entry(self.first), keys.entry(keep_from))
            self.first = keep_from
