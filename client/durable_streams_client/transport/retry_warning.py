"""The warning about a reader that keeps retrying."""

import logging
import math

from durable_streams_client.transport.clock import loop_time

log = logging.getLogger(__name__)

WARN_AFTER_S = 10.0
"""Shorter outages, such as elections and restarts, are not logged."""
MIN_INTERVAL_S = 60.0
"""The minimum time between two warnings of one client, which may have thousands of readers."""


class RetryLog:
    """The rate-limited log that the readers of one client share."""

    def __init__(self) -> None:
        self._next_warning_s = -math.inf

    def try_warn(self, path: str, error: Exception) -> bool:
        """Log a warning if the rate limit allows it, and return whether it did."""
        if loop_time() < self._next_warning_s:
            return False
        self._next_warning_s = loop_time() + MIN_INTERVAL_S
        log.warning("a reader keeps retrying: cannot read %r: %s", path, error)
        return True


class RetryWarning:
    """A tracker of one reader's failures, which warns once per outage."""

    def __init__(self, retry_log: RetryLog, path: str) -> None:
        self._retry_log = retry_log
        self._path = path
        self._failing_since_s: float | None = None
        self._has_warned = False

    def record_failure(self, error: Exception) -> None:
        """Record a failure that the reader will retry."""
        if self._failing_since_s is None:
            self._failing_since_s = loop_time()
        if not self._has_warned and loop_time() - self._failing_since_s >= WARN_AFTER_S:
            self._has_warned = self._retry_log.try_warn(self._path, error)

    def reset(self) -> None:
        """End the outage, because the reader has made progress."""
        self._failing_since_s = None
        self._has_warned = False


def warn_of_interrupted_prefix(prefix: str, error: Exception) -> None:
    """Log a failure that the server retries within an open response, where the reader would not notice it."""
    log.warning("reads under a prefix are delayed: the server is retrying %r: %s", prefix, error)
