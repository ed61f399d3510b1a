"""A timer for verdicts about a node, which does not blame the node for a busy event loop.

``grpc.aio`` needs several turns (iterations) of the event loop to start a call or to deliver a response. If each turn
is slow, an ordinary timer fires first, however fast the node is.
"""

import asyncio
from collections.abc import Callable

CALL_TURNS = 16
"""The turns that are allowed for the start of a call and its first response, which need about half as many."""
RESPONSE_TURNS = 4
"""The turns that are allowed for the delivery of a response that has already arrived."""


class TurnTimer:
    """A timer that fires at its deadline, but not before the event loop has made a number of turns.

    It divides the time into that many steps, each of which takes at least one turn. Shorter turns do not delay it.
    """

    def __init__(self, delay_s: float, turns: int, callback: Callable[[], object]) -> None:
        self._loop = asyncio.get_running_loop()
        self._deadline_s = self._loop.time() + delay_s
        self._step_s = delay_s / turns
        self._steps_left = turns
        self._callback = callback
        self._step: asyncio.TimerHandle | None = None
        self._schedule_step()

    def shorten(self, deadline_s: float) -> None:
        """Move the deadline to this event loop time, if that is earlier and the timer is still running."""
        if self._step is not None and deadline_s < self._deadline_s:
            self._step.cancel()
            self._deadline_s = deadline_s
            self._schedule_step()

    def cancel(self) -> None:
        """Stop the timer."""
        if self._step is not None:
            self._step.cancel()
            self._step = None

    def _schedule_step(self) -> None:
        due_s = self._deadline_s - self._step_s * (self._steps_left - 1)
        self._step = self._loop.call_at(due_s, self._on_step)

    def _on_step(self) -> None:
        self._steps_left -= 1
        if self._steps_left:
            self._schedule_step()
        else:
            self._step = None
            self._callback()
