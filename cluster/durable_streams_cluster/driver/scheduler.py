"""Time passes for a group: elections and heartbeats count in ticks.

When the next turn is taken: as soon as the loop can, or after some milliseconds if nothing brings one before.
"""

import asyncio
from collections.abc import Callable

from durable_streams_cluster.replica.replica import Replica

TICK_S = 0.05
"""``raft.Settings`` counts in these."""


class Ticking:
    """Ticks as long as there is another member; one that is by itself needs ticks until it leads.

    Not just one: what is left of a cluster may step down once more, for a member that was removed a moment ago.
    """

    def __init__(self, replica: Replica, go_on: Callable[[], None]) -> None:
        """``go_on`` lets it take a turn."""
        self._replica = replica
        self._go_on = go_on
        self._next: asyncio.Handle | None = None
        self._stopped = False

    def start(self) -> None:
        """Begin."""
        self._tick()

    def stop(self) -> None:
        """No more."""
        self._stopped = True

    def watch(self, _: object) -> None:
        """Something happened: perhaps there are other members now, or this node leads."""
        if self._next is None and self._needs_time:
            self._next = asyncio.get_running_loop().call_soon(self._tick)
        elif self._next is not None and not self._needs_time:
            self._next.cancel()
            self._next = None

    @property
    def _needs_time(self) -> bool:
        group = self._replica.group
        return not (group.by_itself and group.leads)

    def _tick(self) -> None:
        self._next = None
        if self._stopped:
            return
        self._replica.tick()
        self._go_on()
        if self._needs_time:
            self._next = asyncio.get_running_loop().call_later(TICK_S, self._tick)


SLICE = 50
"""Live readers that are woken before the loop gets its turn: some four milliseconds."""


class Turns:
    """Of one driver."""

    def __init__(self, loop: asyncio.AbstractEventLoop, take: Callable[[], None]) -> None:
        self._loop = loop
        self._take = take
        self.due = False
        """The loop takes one next."""
        self.in_time = False
        """One comes in bounded time."""
        self._timer: asyncio.TimerHandle | None = None
        self._at_s = 0.0

    def soon(self) -> None:
        """Take one when the loop comes to it; it serves all that is noted until then."""
        if not self.due:
            self.due = True
            self._loop.call_soon(self._now)

    def within(self, ms: int) -> None:
        """Take one after ``ms``; of all times that are asked for until then, the earliest counts."""
        at_s = self._loop.time() + ms / 1000
        if self.in_time and self._at_s <= at_s:
            return
        if self._timer is not None:
            self._timer.cancel()
        self.in_time, self._at_s = True, at_s
        self._timer = self._loop.call_later(ms / 1000, self._late)

    def _now(self) -> None:
        self.due = False
        self._take()

    def _late(self) -> None:
        self.in_time = False
        self.soon()


def in_slices(loop: asyncio.AbstractEventLoop, callbacks: list[Callable[[], None]]) -> None:
    """Call them all, and let others have their turn in between: each takes a moment."""
    for callback in callbacks[:SLICE]:
        callback()
    if len(callbacks) > SLICE:
        loop.call_soon(in_slices, loop, callbacks[SLICE:])
