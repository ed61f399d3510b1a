"""Warnings about failures that can recur with every request."""

import logging
import math
import time

INTERVAL_S = 60.0


class ThrottledLog:
    """A logger that emits at most one warning per minute."""

    def __init__(self, name: str) -> None:
        self._log = logging.getLogger(name)
        self._next_warning_s = -math.inf

    def warning(self, message: str, *arguments: object) -> None:
        """Log a warning if the rate limit allows it."""
        now_s = time.monotonic()
        if now_s >= self._next_warning_s:
            self._next_warning_s = now_s + INTERVAL_S
            self._log.warning(message, *arguments, stacklevel=2)
