"""The timer that lets the lingering producers of one client flush together.

Most of the cost of a small append is the fixed cost of a gRPC message, a log entry and a delivery to readers. Batches
that are sent at the same moment share these. With a timer for each producer, almost every batch would pay for its own.
"""

import asyncio
import math
from collections.abc import Callable
from contextvars import Context, copy_context


class FlushTimer:
    """A timer that ticks at each multiple of an interval on the event loop's clock, while it has callbacks.

    The processes of one machine share that clock, so their ticks coincide too.
    """

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._callbacks: dict[Callable[[], None], Context] = {}
        self._timer: asyncio.TimerHandle | None = None

    def add(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once, at the next tick."""
        self._callbacks[callback] = copy_context()  # The context holds the caller's trace.
        if self._timer is None:
            loop = asyncio.get_running_loop()
            # The margin keeps a rounding error from repeating the tick that has just passed.
            tick_number = math.floor(loop.time() / self._interval_s + 0.001) + 1
            self._timer = loop.call_at(tick_number * self._interval_s, self.tick)

    def discard(self, callback: Callable[[], None]) -> None:
        """Remove ``callback`` if it is waiting for a tick."""
        self._callbacks.pop(callback, None)
        if not self._callbacks and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def tick(self) -> None:
        """Call the waiting callbacks now."""
        if self._timer is not None:
            self._timer.cancel()
        callbacks = self._callbacks
        self._callbacks = {}
        self._timer = None
        for callback, context in callbacks.items():
            context.run(callback)
