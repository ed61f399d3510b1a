"""Protection against jumps of the wall clock, which decides when a stream with Stream-Expires-At expires."""

import logging

from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.replica.cluster_time import Now

JUMP_MS = 5_000
"""A larger change of the wall clock relative to the monotonic clock counts as a jump rather than drift."""
PATIENCE_MS = 600_000
"""Time for which a jump must persist before it is trusted. A wrongly set clock is usually corrected sooner."""

log = logging.getLogger(__name__)


class WallClock:
    """Filter that delays forward jumps of the wall clock, because a stream that expires early cannot be restored.

    A backward jump takes effect at once. A forward jump takes effect only after ``GRACE_PERIOD_MS``; until then, time
    advances with the monotonic clock. Undoing a backward jump within the grace period does not count as a forward jump.
    The reading at process start is trusted, because there is nothing to compare it with.
    """

    def __init__(self, steady_ms: int, wall_ms: int) -> None:
        self._ahead_ms = wall_ms - steady_ms
        """The trusted difference between wall time and monotonic time."""
        self._doubted_since_ms: int | None = None
        self._doubted_gain_ms = 0
        """The size of the untrusted forward jump. Another jump restarts the grace period."""
        self._behind_since_ms: int | None = None

    @property
    def doubted(self) -> bool:
        """Whether the system clock has jumped forward and is not trusted yet."""
        return self._doubted_since_ms is not None

    def believe(self, steady_ms: int, wall_ms: int) -> int:
        """Return the Unix time in milliseconds to use for expiry, given the current readings of both clocks."""
        gained_ms = wall_ms - steady_ms - self._ahead_ms
        if gained_ms <= JUMP_MS:
            self._doubted_since_ms = None
            if gained_ms >= -JUMP_MS or self._is_behind_for_long(steady_ms):
                self._ahead_ms += gained_ms
                self._behind_since_ms = None
            return wall_ms
        if self._doubted_since_ms is None or abs(gained_ms - self._doubted_gain_ms) > JUMP_MS:
            self._doubted_since_ms, self._doubted_gain_ms = steady_ms, gained_ms
            log.warning(
                "wall clock jumped forward; ignoring the jump for Stream-Expires-At, check the system's time service",
                extra={"fields": {"jump_s": gained_ms // 1000, "grace_period_s": PATIENCE_MS // 1000}},
            )
        if steady_ms - self._doubted_since_ms >= PATIENCE_MS:
            log.warning("wall clock jump persisted; trusting it", extra={"fields": {"jump_s": gained_ms // 1000}})
            self._ahead_ms += gained_ms
            self._doubted_since_ms = None
            return wall_ms
        return steady_ms + self._ahead_ms

    def _is_behind_for_long(self, steady_ms: int) -> bool:
        if self._behind_since_ms is None:
            self._behind_since_ms = steady_ms
        return steady_ms - self._behind_since_ms >= PATIENCE_MS


class NodeClock:
    """The node's monotonic clock, paired with its wall clock as filtered by ``WallClock``."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.steady_ms = clock.steady_ms
        self.steady_ns = clock.steady_ns
        self.wall = WallClock(clock.steady_ms(), clock.wall_ms())

    def now(self) -> Now:
        """Read both clocks."""
        steady_ms = self.steady_ms()
        return Now(steady_ms, self.wall.believe(steady_ms, self._clock.wall_ms()))
