"""The rules that keep leadership away from a member whose storage is stalled or slow. All times are in ticks.

The caller measures the storage, and followers report their delay in heartbeat replies. A leader hands over only to a
voter that is ``SLOWDOWN_FACTOR`` times as fast, so leadership stays where it is if all disks are equally slow.
"""

from typing import NamedTuple

SLOWDOWN_FACTOR = 3
"""The ratio of two delays at which one member counts as far slower than the other."""
SLOW_TICKS = 4
"""A shorter delay never counts as slow."""
SLOW_LEADER_TICKS = 200
"""Time for which a leader's syncs must be far slower than a follower's before it transfers leadership."""
PROBATION_TICKS = 600
"""Time for which a member still reports a stall that has ended, so that leadership does not return to it at once."""
STALLED_ELECTION_DELAY = 3
"""Additional election timeouts for which a stalled member waits before it campaigns, so that a healthy one wins.

It must campaign eventually, because it may be the only member whose log can win an election.
"""


class StorageDelay(NamedTuple):
    """A measurement of the local storage."""

    pending_ticks: int = 0
    """The age of the oldest unfinished operation."""
    sync_ticks: int = 0
    """The typical duration of recent syncs."""


NO_DELAY = StorageDelay()


def is_far_slower(delay_ticks: int, other_ticks: int) -> bool:
    """Return whether a member with the first delay is far slower than a member with the second."""
    return delay_ticks >= SLOW_TICKS and delay_ticks >= SLOWDOWN_FACTOR * other_ticks


class StorageHealth:
    """The state of this member's storage.

    Attributes:
        delay: The latest measurement.
        is_stalled: Whether an operation has been unfinished for ``RaftConfig.stall_ticks``.
        reported_ticks: The delay that this member reports to the leader.
    """

    def __init__(self, stall_ticks: int) -> None:
        self.delay = NO_DELAY
        self.is_stalled = False
        self.reported_ticks = 0
        self._stall_ticks = stall_ticks
        self._probation_ticks = 0

    def tick(self, delay: StorageDelay) -> None:
        """Record the measurement of this tick."""
        self.delay = delay
        self.is_stalled = delay.pending_ticks >= self._stall_ticks
        self.reported_ticks = max(delay)
        if self.is_stalled:
            self._probation_ticks = PROBATION_TICKS
        elif self._probation_ticks:
            self._probation_ticks -= 1
            self.reported_ticks = max(self.reported_ticks, self._stall_ticks)
