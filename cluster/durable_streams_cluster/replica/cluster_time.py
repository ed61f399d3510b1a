"""Cluster time: the clock for TTLs and retention, which the leader stamps on log entries.

See docs/design/time.md#cluster-time.
"""

import msgspec


class Now(msgspec.Struct, frozen=True, gc=False):
    """Readings of the node's clocks at the start of a step, in milliseconds (``common.clock.Clock``)."""

    monotonic_ms: int
    wall_ms: int


class ClusterTime:
    """The latest known cluster time plus the monotonic time elapsed since. Wall clock jumps have no effect.

    Each heartbeat resynchronizes a follower. Its own clock runs slightly faster or slower than the leader's, so it
    could otherwise be seconds ahead after a day, and would expire every TTL early once it became the leader.
    """

    def __init__(self, base_ms: int, now: Now) -> None:
        self._base_ms = base_ms
        self._monotonic_ms = now.monotonic_ms
        self._reported_ms = 0
        self.is_paused = False
        """Whether the time stands still. It does on a read-only shard, where no writer can renew a TTL or a lease."""

    def at(self, now: Now) -> int:
        """Return the cluster time at ``now``, in milliseconds."""
        elapsed_ms = now.monotonic_ms - self._monotonic_ms
        if self.is_paused or elapsed_ms < 0:
            return self._base_ms
        return self._base_ms + elapsed_ms

    def set_paused(self, is_paused: bool, now: Now) -> None:
        """Stop or resume the clock at ``now``."""
        self.reset(self.at(now), now)
        self.is_paused = is_paused

    def reset(self, base_ms: int, now: Now) -> None:
        """Set the cluster time at ``now`` to ``base_ms``."""
        self._base_ms = base_ms
        self._monotonic_ms = now.monotonic_ms

    def observe(self, cluster_ms: int, now: Now) -> None:
        """Adopt a time reported by a leader, if it is newer than all earlier reports."""
        if cluster_ms > self._reported_ms:
            self._reported_ms = cluster_ms
            self.reset(cluster_ms, now)
