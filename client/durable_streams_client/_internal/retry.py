"""Retry timing. The caller supplies the time and the randomness."""

from collections.abc import Callable

FIRST_S, MOST_S = 0.05, 2.0
"""The initial and maximum delay between attempts. An election takes about a second."""


LONG_S = 1.0
"""An attempt that takes this long was blocked, for example by an election, and the next one may be too."""


def may_end_in_time(took_s: float, left_s: float) -> bool:
    """Return whether a retry of a write is likely to finish before the deadline.

    A retry that times out would turn a definite failure into an unknown outcome.

    Args:
        took_s: The duration of the last attempt, which certainly had no effect, in seconds.
        left_s: The time until the deadline, in seconds.
    """
    return took_s < LONG_S or left_s > took_s


class Backoff:
    """Exponential backoff with jitter."""

    def __init__(self, chance: Callable[[], float]) -> None:
        """Initialize the backoff. ``chance`` returns random numbers from 0 to 1."""
        self._chance = chance
        self._next_s = FIRST_S

    def wait_s(self, asked_s: float = 0.0) -> float:
        """Return the next delay in seconds. It is at least ``asked_s``, the delay that the server requested."""
        bound, self._next_s = self._next_s, min(self._next_s * 2, MOST_S)
        return max(asked_s, bound * (0.5 + 0.5 * self._chance()))

    def reset(self) -> None:
        """Return to the initial delay after a success."""
        self._next_s = FIRST_S
