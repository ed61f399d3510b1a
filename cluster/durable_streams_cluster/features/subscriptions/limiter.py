"""A concurrency limiter with a global limit and per-key quotas.

A request acquires all its slots atomically and holds none while it waits. It therefore delays only requests that need
the same quotas.

Nested semaphores would not work. A request that held the last slot of a host while it waited for a slot of its owner
would block all other owners from that host.
"""

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple


class Share(NamedTuple):
    """A concurrency limit for one key, such as a host or an owner."""

    kind: str
    name: str
    most: int
    """Maximum number of concurrent holders for this kind and name."""


class Places:
    """Limiter that serves requests for the same quotas in FIFO order, and different sets of quotas round-robin."""

    def __init__(self, most: int) -> None:
        """Create a limiter that allows ``limit`` concurrent holders in total."""
        self._most = most
        self._all = 0
        self._taken: Counter[Share] = Counter()
        self._waiting: dict[tuple[Share, ...], deque[asyncio.Future[None]]] = {}

    @asynccontextmanager
    async def take(self, *shares: Share) -> AsyncIterator[None]:
        """Hold one global slot and one slot of each quota, acquired atomically."""
        if shares in self._waiting or not self._has_room(shares):
            turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting.setdefault(shares, deque()).append(turn)
            try:
                await turn
            except asyncio.CancelledError:
                if not turn.cancelled():  # The slots were granted just before the cancellation.
                    self._give_back(shares)
                raise
        else:
            self._give(shares)
        try:
            yield
        finally:
            self._give_back(shares)

    def _has_room(self, shares: tuple[Share, ...]) -> bool:
        return self._all < self._most and all(self._taken[each] < each.most for each in shares)

    def _give(self, shares: tuple[Share, ...]) -> None:
        self._all += 1
        self._taken.update(shares)

    def _give_back(self, shares: tuple[Share, ...]) -> None:
        self._all -= 1
        for each in shares:
            self._taken[each] -= 1
            if not self._taken[each]:
                del self._taken[each]
        while self._all < self._most and (next_in := next(filter(self._has_room, self._waiting), None)) is not None:
            self._let_in(next_in)

    def _let_in(self, shares: tuple[Share, ...]) -> None:
        """Admit the first waiter for these quotas, and move their queue to the end of the round-robin order."""
        waiting = self._waiting.pop(shares)
        while waiting:
            turn = waiting.popleft()
            if not turn.done():  # Skip cancelled waiters.
                self._give(shares)
                turn.set_result(None)
                break
        if waiting:
            self._waiting[shares] = waiting
