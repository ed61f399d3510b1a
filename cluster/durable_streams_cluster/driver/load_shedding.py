"""Detection of a standing queue of writes, and the queue length at which new writes must then be rejected.

Without this, a queue can grow until every write commits only after its client has timed out. The retries then keep the
queue full. The design follows CoDel (RFC 8289): it ignores a burst that drains, and reacts to a delay that persists.

Delay alone does not show overload. During an election, or on a very slow disk, writes wait although rejecting some
would not help the others. The delay must therefore also span several *rounds*, which are steps that complete writes.
"""

from collections import deque
from typing import NamedTuple

TARGET_DELAY_MS = 1_000
MIN_ROUNDS = 4
"""Without overload, a write waits for the round in progress and for its own, and for one more if it is forwarded."""
MIN_QUEUE_LIMIT = 4
RECOVERY_MS = 5_000
"""The limit ends once the queue has been less than half full for this long."""


class _Round(NamedTuple):
    ended_ms: int
    completed_total: int
    queued: int


class LoadShedder:
    """The limit on this node's proposed writes under overload.

    Attributes:
        queue_limit: The number of writes that were completed within the last target delay, or None without overload.
    """

    def __init__(self) -> None:
        self.queue_limit: int | None = None
        self._rounds: deque[_Round] = deque()
        """The recent rounds. The first is the latest one that precedes both the target delay and ``MIN_ROUNDS``."""
        self._completed_total = 0
        self._busy_at_ms = 0

    def on_round(self, now_ms: int, completed: int, queued: int) -> None:
        """Record that a step has completed some writes, after which ``queued`` writes remain."""
        self._completed_total += completed
        rounds = self._rounds
        if not queued and self.queue_limit is None:
            rounds.clear()
            return
        rounds.append(_Round(now_ms, self._completed_total, queued))
        while len(rounds) > MIN_ROUNDS + 1 and now_ms - rounds[1].ended_ms >= TARGET_DELAY_MS:
            rounds.popleft()
        first = rounds[0]
        if len(rounds) <= MIN_ROUNDS or now_ms - first.ended_ms < TARGET_DELAY_MS:
            return
        recently_completed = self._completed_total - first.completed_total
        is_standing = recently_completed < first.queued
        if is_standing or self.queue_limit is not None:
            self.queue_limit = max(MIN_QUEUE_LIMIT, recently_completed)
            if is_standing or 2 * (queued + completed) >= self.queue_limit:
                self._busy_at_ms = now_ms

    def expire(self, now_ms: int) -> None:
        """End the limit if the overload is over. Call this periodically, because an idle node has no rounds."""
        if self.queue_limit is not None and now_ms - self._busy_at_ms >= RECOVERY_MS:
            self.queue_limit = None
            self._rounds.clear()
