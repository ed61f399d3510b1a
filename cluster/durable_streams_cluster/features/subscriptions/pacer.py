"""Fair division of the event loop's time among the owners of subscriptions."""

import asyncio
from collections import Counter, OrderedDict, deque

UNITS_PER_ITERATION = 200
"""Work that one event loop iteration admits. A unit is about one stream lookup or one pattern match, 20 to 100 µs."""
SEGMENTS_PER_UNIT = 32
"""Path segments that a pattern match splits and indexes in one unit of work."""


def match_units(path: str) -> int:
    """Return the work of matching a path against a pattern, in units."""
    return 1 + path.count("/") // SEGMENTS_PER_UNIT


class Pacer:
    """A shared bound on the subscription work that runs in one iteration of the event loop.

    It is not enough for each task to yield periodically: a thousand such tasks still make one iteration a thousand
    slices long. Once the budget is used up, tasks wait here, and their owners are served round-robin.
    """

    def __init__(self) -> None:
        self._remaining = self._share = UNITS_PER_ITERATION
        self._spent: Counter[str | None] = Counter()
        self._waiters: OrderedDict[str | None, deque[tuple[asyncio.Future[None], int]]] = OrderedDict()

    async def acquire(self, owner: str | None, units: int = 1) -> None:
        """Wait until ``owner`` may do this much work. Return without yielding while it is within its share."""
        if units <= min(self._remaining, self._share - self._spent[owner]):
            self._remaining -= units
            self._spent[owner] += units
            return
        loop = asyncio.get_running_loop()
        if not self._waiters:
            loop.call_soon(self._refill)
        waiter: asyncio.Future[None] = loop.create_future()
        self._waiters.setdefault(owner, deque()).append((waiter, units))
        await waiter

    def _refill(self) -> None:
        self._remaining = UNITS_PER_ITERATION
        self._share = UNITS_PER_ITERATION // len(self._waiters)
        self._spent.clear()
        admitted_units = 0
        while self._waiters and admitted_units < UNITS_PER_ITERATION:
            owner, queue = self._waiters.popitem(last=False)
            waiter, units = queue.popleft()
            if queue:
                self._waiters[owner] = queue
            if not waiter.done():  # Skip cancelled waiters.
                waiter.set_result(None)
                admitted_units += units
        if self._waiters:
            asyncio.get_running_loop().call_soon(self._refill)
