"""Injectable clocks. This is the only server module that imports ``time``."""

import time
from typing import Protocol


class Clock(Protocol):
    """A monotonic clock and a wall clock. Readings of one must never be compared with readings of the other."""

    def monotonic_ms(self) -> int:
        """Return monotonic time in milliseconds. It never goes backward or jumps, and its origin is arbitrary."""
        ...

    def monotonic_ns(self) -> int:
        """Return monotonic time in nanoseconds, for measuring durations."""
        ...

    def wall_ms(self) -> int:
        """Return Unix time in milliseconds. It may jump in either direction."""
        ...


class SystemClock:
    """The operating system's clocks."""

    def monotonic_ms(self) -> int:
        """Return monotonic time in milliseconds."""
        return time.monotonic_ns() // 1_000_000

    def monotonic_ns(self) -> int:
        """Return monotonic time in nanoseconds."""
        return time.monotonic_ns()

    def wall_ms(self) -> int:
        """Return Unix time in milliseconds."""
        return time.time_ns() // 1_000_000

    def sleep(self, duration_s: float) -> None:
        """Block the calling thread. Only offline commands, which have no event loop, may do this."""
        time.sleep(duration_s)
