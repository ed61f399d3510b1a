"""Log compaction policy: decide how many applied entries to retain. This module does no I/O."""

from collections import deque
from collections.abc import Iterable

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
        self._retained_bytes = RETAINED_LOG_BYTES

    def set_has_peers(self, *, has_peers: bool) -> None:
        """Set whether the cluster has other members, including learners. A sole member retains less."""
        self._retained_bytes = RETAINED_LOG_BYTES if has_peers else RETAINED_LOG_BYTES // SOLE_MEMBER_DIVISOR

    def on_appended(self, entries: Iterable[Entry]) -> bool:
        """Account for new entries, which replace all entries with the same or a higher index.

        Returns:
            Whether compaction is due, because the log exceeds twice the size to retain.
        """
        for entry in entries:
            while self._sizes and self._sizes[-1][0] >= entry.index:
                self._bytes -= self._sizes.pop()[1]
            size = len(entry.data)
            if size < MIN_ENTRY_BYTES:  # noqa: PLR1730 (max() is much slower)
                size = MIN_ENTRY_BYTES
            self._sizes.append((entry.index, size))
            self._bytes += size
        return self._bytes > 2 * self._retained_bytes

    def discard(self, keep_from: Index) -> None:
        """Stop tracking the entries before ``keep_from``, which are deleted whatever their size."""
        while self._sizes and self._sizes[0][0] < keep_from:
            self._bytes -= self._sizes.popleft()[1]

    def compact(self, applied: Index, oldest_needed: Index | None, snapshot_bytes: int) -> Index:
        """Stop tracking the entries that need not be retained, and return the first index to retain.

        Args:
            applied: The applied index. Unapplied entries are always retained.
            oldest_needed: The oldest index from which a follower will continue, if any. The log is retained from there.
            snapshot_bytes: The size of the largest snapshot sent to a follower. The follower then needs the entries
                after the snapshot, so up to this many bytes of log are retained for it. Otherwise it would need another
                snapshot at once, indefinitely. This limit is sufficient whenever the log grows more slowly than a
                snapshot is transferred.
        """
        is_pinned = self._bytes <= max(MAX_PINNED_LOG_BYTES, snapshot_bytes)
        limit = min(applied, oldest_needed) if is_pinned and oldest_needed is not None else applied
        while self._bytes > self._retained_bytes and len(self._sizes) > 1 and self._sizes[0][0] < limit:
            self._bytes -= self._sizes.popleft()[1]
        # The log found at startup is tracked in segments, and the first remaining one may start after the applied
        # index.
        return min(self._sizes[0][0], limit)
