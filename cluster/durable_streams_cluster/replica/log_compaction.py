"""How much of the log is kept once it is applied. Pure."""

from collections import deque
from collections.abc import Callable, Iterable

from durable_streams_cluster.common.ids import Index
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.raft import Entry

KEPT_LOG_BYTES = 16 * MIB
"""Applied entries of about this size are kept, so that a slow follower need not take a snapshot."""
HELD_LOG_BYTES = 16 * KEPT_LOG_BYTES
"""And no more than so much for one that catches up: it might never come to its end."""
LEAST_BYTES = 250
"""Of an entry: one that only keeps the time has no data, and an idle cluster writes one each ten seconds."""


class KeptLog:
    """Sizes of the entries in the log."""

    def __init__(self, sizes: Iterable[tuple[Index, int]]) -> None:
        """``sizes`` are of what is there already, in pieces: where each begins, and bytes."""
        self._sizes = deque(sizes)
        self._bytes = sum(size for _, size in self._sizes)

    def handed_over(
        self, entries: Iterable[Entry], applied: Index, held: Callable[[], Index | None], snapshot_bytes: int
    ) -> Index | None:
        """These go to the disk now, in place of any with the same index or a later one.

        Args:
            entries: In order.
            applied: What is not is kept.
            held: Gives an entry that is kept with all behind it: a follower has it, or will, and goes on there.
            snapshot_bytes: How much of the state was sent to a follower, which then needs the entries since. So much
                is held for it, too: were the log cut meanwhile, it would need the next snapshot at once, and for ever.
                What is appended more slowly than a snapshot travels is always held by that.

        Returns:
            From which entry on the log is to be kept, once there is twice as much as that.
        """
        for entry in entries:
            while self._sizes and self._sizes[-1][0] >= entry.index:
                self._bytes -= self._sizes.pop()[1]
            size = max(LEAST_BYTES, len(entry.data))
            self._sizes.append((entry.index, size))
            self._bytes += size
        if self._bytes <= 2 * KEPT_LOG_BYTES:
            return None
        hold = held() if self._bytes <= max(HELD_LOG_BYTES, snapshot_bytes) else None
        upto = applied if hold is None else min(applied, hold)
        while self._bytes > KEPT_LOG_BYTES and len(self._sizes) > 1 and self._sizes[0][0] < upto:
            self._bytes -= self._sizes.popleft()[1]
        # What was there at the start is in pieces, and the first that is left may begin behind what is applied.
        return min(self._sizes[0][0], upto)
