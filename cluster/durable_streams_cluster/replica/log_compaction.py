"""Log compaction policy: decide how many applied entries to retain. This module does no I/O."""

from collections import deque
from collections.abc import Callable, Iterable

from durable_streams_cluster.common.ids import Index
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.raft import Entry

RETAINED_LOG_BYTES = 16 * MIB
"""Approximate size of the applied entries to retain, so that a slow follower does not need a snapshot."""
MAX_PINNED_LOG_BYTES = 16 * RETAINED_LOG_BYTES
"""Limit on the log size retained for a follower that is catching up, since it might never finish."""
SOLE_MEMBER_DIVISOR = 16
"""A node without peers retains this many times less log, so that it deletes most entries before they are flushed."""
MIN_ENTRY_BYTES = 250
"""Minimum accounted size of an entry. An idle cluster appends an empty entry every ten seconds to record time."""


class LogRetention:
    """Tracker of log entry sizes, which chooses the compaction index."""

    def __init__(self, sizes: Iterable[tuple[Index, int]]) -> None:
        """Create a tracker. ``sizes`` describes the existing log in segments, each as its first index and bytes."""
        self._sizes = deque(sizes)
        self._bytes = sum(size for _, size in self._sizes)

    def on_appended(
        self,
        entries: Iterable[Entry],
        applied: Index,
        oldest_needed: Callable[[], Index | None],
        snapshot_bytes: int,
        *,
        has_peers: bool,
    ) -> Index | None:
        """Account for newly appended entries, and return the compaction index if compaction is due.

        Args:
            entries: The new entries, in order. They replace all entries with the same or a higher index.
            applied: The applied index. Unapplied entries are always retained.
            oldest_needed: Returns the oldest index from which a follower will continue, if any. The log is retained
                from there.
            snapshot_bytes: The size of the largest snapshot sent to a follower. The follower then needs the entries
                after the snapshot, so up to this many bytes of log are retained for it. Otherwise it would need another
                snapshot at once, indefinitely. This limit is sufficient whenever the log grows more slowly than a
                snapshot is transferred.
            has_peers: Whether the cluster has other members, including learners.

        Returns:
            The first index to retain, or None until the log exceeds twice the size to retain.
        """
        for entry in entries:
            while self._sizes and self._sizes[-1][0] >= entry.index:
                self._bytes -= self._sizes.pop()[1]
            size = max(MIN_ENTRY_BYTES, len(entry.data))
            self._sizes.append((entry.index, size))
            self._bytes += size
        retained_bytes = RETAINED_LOG_BYTES if has_peers else RETAINED_LOG_BYTES // SOLE_MEMBER_DIVISOR
        if self._bytes <= 2 * retained_bytes:
            return None
        needed_index = oldest_needed() if self._bytes <= max(MAX_PINNED_LOG_BYTES, snapshot_bytes) else None
        limit = applied if needed_index is None else min(applied, needed_index)
        while self._bytes > retained_bytes and len(self._sizes) > 1 and self._sizes[0][0] < limit:
            self._bytes -= self._sizes.popleft()[1]
        # The log found at startup is tracked in segments, and the first remaining one may start after the applied
        # index.
        return min(self._sizes[0][0], limit)
