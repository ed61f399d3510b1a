"""Retry timing. The caller supplies the time and the randomness."""

from collections.abc import Callable

INITIAL_BACKOFF_S, MAX_BACKOFF_S = 0.05, 2.0
"""The initial and maximum delay between attempts. An election takes about a second."""


SLOW_ATTEMPT_S = 1.0
"""An attempt that takes this long was blocked, for example by an election, and the next one may be too."""


def has_time_to_retry(last_attempt_s: float, remaining_s: float) -> bool:
    """Return whether a retry of a write is likely to finish before the deadline.

    A retry that times out would turn a definite failure into an unknown outcome.

    Args:
        last_attempt_s: The duration of the last attempt, which certainly had no effect, in seconds.
        remaining_s: The time until the deadline, in seconds.
    """
    return last_attempt_s < SLOW_ATTEMPT_S or remaining_s > last_attempt_s


class Backoff:
    """Exponential backoff with jitter."""

    def __init__(self, random: Callable[[], float]) -> None:
        """Initialize the backoff. ``random`` returns random numbers from 0 to 1."""
        self._random = random
        self._next_s = INITIAL_BACKOFF_S

    def next_delay_s(self, retry_after_s: float = 0.0) -> float:
        """Return the next delay in seconds. It is at least ``retry_after_s``, the delay that the server requested."""
        bound, self._next_s = self._next_s, min(self._next_s * 2, MAX_BACKOFF_S)
        return max(retry_after_s, bound * (0.5 + 0.5 * self._random()))

    def reset(self) -> None:
        """Return to the initial delay after a success."""
        self._next_s = INITIAL_BACKOFF_S
