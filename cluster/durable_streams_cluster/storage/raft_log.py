"""Entries and hard state on a ``Kv``: what the Raft core reads back, and what a turn stages."""

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.raft import Entry, HardState, Ready
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import Family, KvView, WriteBatch

PIECES = 256
"""Of a log, to judge its size."""


class RaftLogStore:
    """A ``raft.LogReader``. The log on disk is ``first`` .. ``last``, without a hole."""

    def __init__(self, kv: KvView) -> None:
        """Read the bounds of the log.

        Raises:
            CorruptData: an entry is missing between the first and the last.
        """
        self._kv = kv
        low, high = keys.entry(0), keys.entry(keys.MAX_U64)
        first = next(iter(kv.scan(Family.LOG, low, high)), None)
        last = next(iter(kv.scan(Family.LOG, low, high, reverse=True)), None)
        self.first = Index(keys.entry_index(first[0]) if first else 1)
        self.last = Index(keys.entry_index(last[0]) if last else 0)

    def sizes(self) -> list[tuple[Index, int]]:
        """About how much the log holds: where each of a few hundred pieces of it begins, and its bytes.

        To read all of a log of small entries would take longer than the rest of a start. One entry of a piece is read,
        and the others are taken to be like it, or like the one before if that is smaller: large ones may be rare.
        """
        pieces: list[tuple[Index, int]] = []
        step = max(1, (self.last - self.first + 1) // PIECES)
        before = 0
        for index in range(self.first, self.last + 1, step):
            size = len(self._kv.get(Family.LOG, keys.entry(index)) or b"")
            others = min(step, self.last + 1 - index) - 1
            pieces.append((Index(index), size + others * min(size, before or size)))
            before = size
        return pieces

    def hard_state(self) -> HardState:
        """Term and vote as last stored; the initial ones on an empty disk."""
        value = self._kv.get(Family.LOG, keys.HARD_STATE)
        if value is None:
            if self.last:
                raise CorruptData("the store has a log but no term. Next step: restore this node")
            return HardState()
        return codecs.decode_hard_state(value)

    def term(self, index: Index) -> Term | None:
        """The term of a stored entry, None outside the log."""
        entry = self.entry(index)
        return entry.term if entry is not None else None

    def entry(self, index: Index) -> Entry | None:
        """One stored entry, None outside the log; raises ``CorruptData``."""
        if not self.first <= index <= self.last:
            return None
        value = self._kv.get(Family.LOG, keys.entry(index))
        if value is None:
            raise CorruptData(f"log entry {index} is missing between its neighbours")
        return codecs.decode_entry(index, value)

    def stage(self, batch: WriteBatch, ready: Ready) -> None:
        """Put what ``ready`` must persist into the turn's batch."""
        if ready.hard_state is not None:
            batch.put(Family.LOG, keys.HARD_STATE, codecs.encode_hard_state(ready.hard_state))
        if ready.snapshot is not None:
            batch.delete_range(Family.LOG, keys.entry(0), keys.entry(self.last + 1))
            self.last = ready.snapshot.last.index
            self.first = Index(self.last + 1)
        if ready.entries and ready.entries[-1].index < self.last:
            # Another leader's entries take the place of some here, and there are fewer of them.
            start, end = keys.entry(ready.entries[-1].index + 1), keys.entry(self.last + 1)
            batch.delete_range(Family.LOG, start, end)
            self.last = ready.entries[-1].index
        if ready.entries and self.first > self.last:
            self.first = ready.entries[0].index  # Empty, it began anywhere: behind what a snapshot had brought.
        for entry in ready.entries:
            batch.put(Family.LOG, keys.entry(entry.index), codecs.encode_entry(entry))
            self.last = max(self.last, entry.index)

    def compact(self, batch: WriteBatch, keep_from: Index) -> None:
        """Drop the entries before ``keep_from``; their effect is in the state that the same log of writes holds."""
        if keep_from > self.first:
            batch.delete_range(Family.LOG, keys.entry(self.first), keys.entry(keep_from))
            self.first = keep_from
