"""The retry rules of all transports. The caller supplies the time and the randomness.

A request is resent if the last attempt certainly had no effect. After an ambiguous failure, a write is resent only if
the server deduplicates it. Being idempotent in the HTTP sense is not enough: another client can recreate a stream
between two attempts, and the second ``DELETE`` then deletes the new stream.
"""

from collections.abc import Callable
from enum import Enum, auto

from durable_streams_client.errors import (
    DurableStreamError,
    LeaseExpiredError,
    OutcomeUnknownError,
    SequenceGapError,
    StorageFullError,
)

INITIAL_BACKOFF_S = 0.05
MAX_BACKOFF_S = 2.0
"""The initial and maximum delay between attempts. An election takes about a second."""


SLOW_ATTEMPT_S = 1.0
"""An attempt that takes this long was blocked, for example by an election, and the next one may be too."""

MAX_RESTARTS = 10
"""The maximum number of restarts of a write after other code has cancelled the task that sends it.

Without a limit, a program that cancels its tasks until none is left would never exit.
"""


class RequestKind(Enum):
    """The classes of requests, by what a second attempt would do."""

    READ = auto()
    WRITE = auto()
    """A write that could take effect again."""
    DEDUPLICATED_WRITE = auto()
    """A write that the server recognizes, by a producer sequence number or an idempotency key."""


def to_unknown_outcome(error: DurableStreamError) -> DurableStreamError:
    """Convert the last error of a write to an unknown outcome, because an earlier attempt may have taken effect.

    A rejection applies only to the last attempt. For example, a closed stream rejects even the batches that it holds.
    A sequence gap keeps its class if the stream knows the producer, because the producer can still fill the gap.
    An expired lease is definitive, because the server still reports the batches that it holds as duplicates.
    """
    if isinstance(error, OutcomeUnknownError | LeaseExpiredError):
        return error
    if isinstance(error, SequenceGapError) and error.expected_seq > 0:
        error.maybe_applied = True
        return error
    return OutcomeUnknownError(f"an earlier attempt may have taken effect; the last one failed: {error}", error)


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
        bound = self._next_s
        self._next_s = min(self._next_s * 2, MAX_BACKOFF_S)
        return max(retry_after_s, bound * (0.5 + 0.5 * self._random()))

    def reset(self) -> None:
        """Return to the initial delay after a success."""
        self._next_s = INITIAL_BACKOFF_S


class RetryState:
    """The retry decisions for one unary request.

    Attributes:
        maybe_applied: Whether a failed attempt may have taken effect.
    """

    def __init__(self, kind: RequestKind, deadline_s: float, random: Callable[[], float]) -> None:
        self._kind = kind
        self._deadline_s = deadline_s
        self._backoff = Backoff(random)
        self.maybe_applied = False

    def on_failure(self, error: DurableStreamError, started_s: float, now_s: float) -> float:
        """Record that the attempt that began at ``started_s`` failed, and return the delay before the next one.

        Raises:
            DurableStreamError: The request must not be sent again. This is the error to report.
        """
        delay_s = self._backoff.next_delay_s(getattr(error, "retry_after_s", 0.0))
        remaining_s = self._deadline_s - now_s - delay_s
        if error.maybe_applied:
            self.maybe_applied = self._kind is not RequestKind.READ
            can_retry = self._kind is not RequestKind.WRITE
        else:
            can_retry = error.retryable and not isinstance(error, StorageFullError)
            if self._kind is not RequestKind.READ and not self.maybe_applied:
                can_retry = can_retry and has_time_to_retry(now_s - started_s, remaining_s)
        if can_retry and remaining_s > 0:
            return delay_s
        raise (to_unknown_outcome(error) if self.maybe_applied else error) from None
