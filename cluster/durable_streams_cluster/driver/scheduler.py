"""Scheduling of replica steps on the event loop."""

import asyncio
from collections.abc import Callable


class StepScheduler:
    """Coalescer of step requests: one step serves all requests made before it runs.

    Attributes:
        is_due: A step is queued on the event loop.
        has_deadline: A timer will queue a step.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, step: Callable[[], None]) -> None:
        self._loop = loop
        self._step = step
        self.is_due = False
        self.has_deadline = False
        self._timer: asyncio.TimerHandle | None = None
        self._deadline_s = 0.0

    def run_now(self) -> None:
        """Run a step at once. It replaces the queued step, if any."""
        self.is_due = False
        self._step()

    def run_soon(self) -> None:
        """Run a step in the next iteration of the event loop."""
        if not self.is_due:
            self.is_due = True
            self._loop.call_soon(self._run_if_due)

    def run_within(self, delay_ms: int) -> None:
        """Run a step after ``delay_ms``, unless an earlier deadline is already set."""
        deadline_s = self._loop.time() + delay_ms / 1000
        if self.has_deadline and self._deadline_s <= deadline_s:
            return
        if self._timer is not None:
            self._timer.cancel()
        self.has_deadline = True
        self._deadline_s = deadline_s
        self._timer = self._loop.call_later(delay_ms / 1000, self._on_deadline)

    def _run_if_due(self) -> None:
        if self.is_due:
            self.run_now()

    def _on_deadline(self) -> None:
        self.has_deadline = False
        self.run_soon()
