"""Detection of overload, and the size of the write queue at which new writes must then be rejected.

Without this, a queue can grow until every write commits only after its client has timed out. The retries then keep the
queue full.

The queue is observed in *passes*. A pass ends when the writes that were queued at its start have completed, and the
next one starts then. With group commit, a pass is usually one sync or one round of replication, however large it is.

Delay alone does not show overload. During an election, or on a disk with a high latency, writes wait although rejecting
some would not help the others. Under overload, passes become longer because each leaves a larger queue to the next.
"""

from typing import NamedTuple

from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.named_limits import Limit, Usage
from durable_streams_cluster.streams.commands import Command, is_sheddable

TARGET_DELAY_MS = 1_000
"""An overloaded queue holds as many bytes as complete in this time."""
MIN_QUEUED_WRITES = 4
"""The number of writes that an overloaded queue holds whatever their size."""
MIN_OVERLOADED_PASS_MS = 100
"""The shortest pass that can show overload. The durations of shorter ones vary too much."""
MIN_GROWING_BYTES = 128 * 1024
"""The smallest queue whose growth shows overload. On a busy host, that of a few dozen clients grows by chance."""
STANDING_PASS_MS = 3_000
"""Two consecutive passes this long show overload without growth, which timeouts or other limits may prevent."""
MIN_STANDING_GROWTH = 0.95
"""A queue that ends such a pass with a smaller fraction of its initial size is draining."""
STALL_FACTOR = 3
"""A pass has stalled, as in an election, if it takes this many times longer than the previous one predicts."""
MAX_SIZE_RATIO = 4
"""A small pass consists mostly of fixed latency, so it does not predict that a far larger one takes far longer."""
MAX_LIMIT_DECLINE = 4
"""The limit ends if it falls by this factor. A shorter queue then only lowers the throughput, and not the delay."""
RECOVERY_MS = 5_000
"""The limit also ends once the queue has been less than half full for this long."""


class _Pass(NamedTuple):
    duration_ms: int
    initial_bytes: int
    completed_bytes: int


class LoadShedder:
    """The limit on a queue of writes under overload: those that a node has admitted, or has routed to one shard.

    Attributes:
        limit_bytes: The limit, or None without overload.
    """

    def __init__(self) -> None:
        self.limit_bytes: int | None = None
        self._highest_limit_bytes = 0
        self._expires_ms = 0
        self._previous: _Pass | None = None
        self._first_growing_pass_ms: int | None = None
        """The duration of the pass with which the queue began to grow, or of a later one that has stalled."""
        # The current pass. There is none while no writes remain.
        self._remaining_writes = 0
        self._started_ms = 0
        self._initial_bytes = 0
        self._completed_bytes = 0

    @property
    def is_idle(self) -> bool:
        """Whether there is neither a limit nor a pass, so that writes which leave an empty queue need no report."""
        return self.limit_bytes is None and self._remaining_writes <= 0

    def measure(self, queued_bytes: int) -> Usage:
        """Return the use of the limit."""
        return Usage(0, 0) if self.limit_bytes is None else Usage(queued_bytes, self.limit_bytes)

    def check(self, command: Command, queued_writes: int, queued_bytes: int) -> None:
        """Raise Overloaded if the queue must not take a command."""
        if self.limit_bytes is None or queued_bytes < self.limit_bytes or queued_writes < MIN_QUEUED_WRITES:
            return
        # ``WriteShares`` checks a principal's write against its share. Checking the total too would reject the writes
        # of all principals while the backlog of one of them drains.
        if current_principal.get() is None and is_sheddable(command):
            raise Overloaded(Limit.WRITE_QUEUE)

    def on_completed(self, now_ms: int, writes: int, size_bytes: int, queued_writes: int, queued_bytes: int) -> None:
        """Record that a batch of writes has completed, and what remains in the queue after it."""
        if self.limit_bytes is not None:
            self.expire(now_ms, queued_bytes + size_bytes)
        if self._remaining_writes:
            self._completed_bytes += size_bytes
            # Writes can also leave the queue without completing, for example after a timeout.
            self._remaining_writes = min(self._remaining_writes - writes, queued_writes)
            if self._remaining_writes > 0:
                return
            self._end_pass(now_ms, queued_bytes)
        self._remaining_writes = queued_writes
        self._started_ms = now_ms
        self._initial_bytes = queued_bytes
        self._completed_bytes = 0

    def expire(self, now_ms: int, queued_bytes: int) -> None:
        """End the limit if the overload is over. Call this periodically, because an idle queue completes no writes."""
        if self.limit_bytes is not None and 2 * queued_bytes >= self.limit_bytes:
            self._expires_ms = now_ms + RECOVERY_MS
        elif now_ms >= self._expires_ms:
            self.limit_bytes = None

    def _end_pass(self, now_ms: int, queued_bytes: int) -> None:
        current = _Pass(max(1, now_ms - self._started_ms), max(1, self._initial_bytes), self._completed_bytes)
        previous = self._previous or current._replace(duration_ms=MIN_OVERLOADED_PASS_MS)
        self._previous = current
        if self.limit_bytes is not None:
            self._adjust_limit(self.limit_bytes, previous, current)
        elif self._detect_overload(previous, current, queued_bytes):
            self.limit_bytes = 1 + current.completed_bytes * TARGET_DELAY_MS // current.duration_ms
            self._highest_limit_bytes = self.limit_bytes
            self._expires_ms = now_ms + TARGET_DELAY_MS  # After a wrong prediction, the limit ends soon.
            self._first_growing_pass_ms = None

    def _detect_overload(self, previous: _Pass, current: _Pass, queued_bytes: int) -> bool:
        """Track the growth of the queue, and return whether it is overloaded."""
        size_ratio = min(current.initial_bytes / previous.initial_bytes, MAX_SIZE_RATIO)
        expected_ms = previous.duration_ms * max(1, size_ratio)
        has_stalled = not current.completed_bytes or current.duration_ms > STALL_FACTOR * expected_ms
        growth = queued_bytes / current.initial_bytes
        is_standing = min(previous.duration_ms, current.duration_ms) >= STANDING_PASS_MS
        if is_standing and not has_stalled and growth >= MIN_STANDING_GROWTH:
            return True
        if growth <= 1:
            self._first_growing_pass_ms = None
            return False
        if has_stalled or self._first_growing_pass_ms is None:
            self._first_growing_pass_ms = current.duration_ms
        if queued_bytes < MIN_GROWING_BYTES:
            return False
        if current.duration_ms < max(MIN_OVERLOADED_PASS_MS, 2 * self._first_growing_pass_ms):
            return False
        # The limit must be in place before the next pass, in which the queue will grow by the same factor.
        return growth * queued_bytes * current.duration_ms > current.completed_bytes * TARGET_DELAY_MS

    def _adjust_limit(self, limit_bytes: int, previous: _Pass, current: _Pass) -> None:
        """Follow the throughput of two passes. A write waits for two, and under a limit their sizes alternate."""
        duration_ms = previous.duration_ms + current.duration_ms
        target_bytes = (previous.completed_bytes + current.completed_bytes) * TARGET_DELAY_MS // duration_ms
        if duration_ms > TARGET_DELAY_MS or target_bytes > limit_bytes:  # Short passes may just show a low demand.
            limit_bytes = min(target_bytes, 2 * limit_bytes)
        self._highest_limit_bytes = max(self._highest_limit_bytes, limit_bytes)
        is_effective = MAX_LIMIT_DECLINE * limit_bytes > self._highest_limit_bytes
        self.limit_bytes = limit_bytes if is_effective else None
