"""Group commit that waits for the writers who were just answered, as long as that pays. Pure.

Writers who send their next append when the last one is answered fall into two parts, of which each waits while the
entry of the other is replicated: an append takes two rounds, and each round is paid for by half of them. If the leader
waits a moment for those it has answered, all share one. This is PostgreSQL's ``commit_delay`` with nothing to be set: a
wait ends as soon as so many are back, one writer alone never waits, and where they do not come it is seldom tried.
"""

from durable_streams_cluster.limits import KIB

MOST_WRITES, MOST_BYTES = 64, 64 * KIB
"""More take so long by themselves that it is better to take in one part while the other is replicated."""
ROUNDS, LONGEST_MS = 2, 10
"""A wait lasts at most so many times as long as the last entry took to be committed, and at most so long."""
LONGEST_PAUSE = 255
"""Rounds without a wait, after many in vain."""


class Gathering:
    """Of one leader. Times are of its steady clock; ``waiting`` counts the writes that are in no entry."""

    def __init__(self) -> None:
        self._writes = self._bytes = self._since_ms = 0
        """Of the entries under way."""
        self.expected = 0
        """So many writes are waited for; 0: none are."""
        self._until_ms = 0
        self._pause = self._next_pause = 0
        """Rounds without a wait: from now on, and after the next one that is in vain."""

    def appended(self, writes: int, size: int, now_ms: int) -> None:
        """An entry of so many writes and bytes is under way."""
        self._writes += writes
        self._bytes += size
        self._since_ms = now_ms

    def committed(self, waiting: int, now_ms: int) -> None:
        """No entry is under way; whoever had a write in one is answered now."""
        writes, size, self._writes, self._bytes = self._writes, self._bytes, 0, 0
        if not (writes and 1 < writes + waiting <= MOST_WRITES and size <= MOST_BYTES):
            return
        if now_ms == self._since_ms:
            return  # The shortest wait that a timer can end is longer than the round that it would spare.
        if self._pause:
            self._pause -= 1
        else:
            round_ms = now_ms - self._since_ms + 1  # Rounded up.
            self.expected, self._until_ms = writes + waiting, now_ms + min(ROUNDS * round_ms, LONGEST_MS)

    def left_ms(self, waiting: int, now_ms: int) -> int:
        """For how long more writes are waited for; 0: not at all."""
        return max(0, self._until_ms - now_ms) if waiting < self.expected else 0

    def end(self, waiting: int) -> None:
        """Nobody is waited for any more.

        One wait in vain weighs as much as five that were not: writes that come by their own clock are often enough as
        many as were expected, and gain nothing by it.
        """
        if waiting < self.expected:
            self._pause, self._next_pause = self._next_pause, min(2 * self._next_pause + 4, LONGEST_PAUSE)
        elif self.expected:
            self._next_pause = self._next_pause * 7 // 8
        self.expected = 0
