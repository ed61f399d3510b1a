"""Protection against jumps of the wall clock, which decides when a stream with Stream-Expires-At expires."""

import logging

from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.replica.cluster_time import Now

JUMP_THRESHOLD_MS = 5_000
"""A larger change of the wall clock relative to the monotonic clock counts as a jump rather than drift."""
GRACE_PERIOD_MS = 600_000
"""Time for which a jump must persist before it is trusted. A wrongly set clock is usually corrected sooner."""

log = logging.getLogger(__name__)


class WallClock:
    """Filter that delays forward jumps of the wall clock, because a stream that expires early cannot be restored.

    A backward jump takes effect at once. A forward jump takes effect only after ``GRACE_PERIOD_MS``; until then, time
    advances with the monotonic clock. Undoing a backward jump within the grace period does not count as a forward jump.
    The reading at process start is trusted, because there is nothing to compare it with.
    """

    def __init__(self, monotonic_ms: int, wall_ms: int) -> None:
        self._offset_ms = wall_ms - monotonic_ms
        """The trusted difference between wall time and monotonic time."""
        self._untrusted_since_ms: int | None = None
        self._untrusted_jump_ms = 0
        """The size of the untrusted forward jump. Another jump restarts the grace period."""
        self._backward_since_ms: int | None = None

    @property
    def is_untrusted(self) -> bool:
        """Whether the system clock has jumped forward and is not trusted yet."""
        return self._untrusted_since_ms is not None

    def trusted_ms(self, monotonic_ms: int, wall_ms: int) -> int:
        """Return the Unix time in milliseconds to use for expiry, given the current readings of both clocks."""
        jump_ms = wall_ms - monotonic_ms - self._offset_ms
        if jump_ms <= JUMP_THRESHOLD_MS:
            self._untrusted_since_ms = None
            if jump_ms >= -JUMP_THRESHOLD_MS or self._has_backward_jump_persisted(monotonic_ms):
                self._offset_ms += jump_ms
                self._backward_since_ms = None
            return wall_ms
        if self._untrusted_since_ms is None or abs(jump_ms - self._untrusted_jump_ms) > JUMP_THRESHOLD_MS:
            self._untrusted_since_ms = monotonic_ms
            self._untrusted_jump_ms = jump_ms
            log.warning(
                "wall clock jumped forward; ignoring the jump for Stream-Expires-At, check the system's time service",
                extra={"fields": {"jump_s": jump_ms // 1000, "grace_period_s": GRACE_PERIOD_MS // 1000}},
            )
        if monotonic_ms - self._untrusted_since_ms >= GRACE_PERIOD_MS:
            log.warning("wall clock jump persisted; trusting it", extra={"fields": {"jump_s": jump_ms // 1000}})
            self._offset_ms += jump_ms
            self._untrusted_since_ms = None
            return wall_ms
        return monotonic_ms + self._offset_ms

    def _has_backward_jump_persisted(self, monotonic_ms: int) -> bool:
        if self._backward_since_ms is None:
            self._backward_since_ms = monotonic_ms
        return monotonic_ms - self._backward_since_ms >= GRACE_PERIOD_MS


class NodeClock:
    """The node's monotonic clock, paired with its wall clock as filtered by ``WallClock``."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.monotonic_ms = clock.monotonic_ms
        self.monotonic_ns = clock.monotonic_ns
        self.wall = WallClock(clock.monotonic_ms(), clock.wall_ms())

    def now(self) -> Now:
        """Read both clocks."""
        monotonic_ms = self.monotonic_ms()
        return Now(monotonic_ms, self.wall.trusted_ms(monotonic_ms, self._clock.wall_ms()))
