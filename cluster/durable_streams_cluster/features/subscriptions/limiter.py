"""A concurrency limiter with a global limit and per-key limits.

A request acquires all its permits atomically and holds none while it waits. It therefore delays only requests that need
the same keys.

Nested semaphores would not work. A request that held the last permit of a host while it waited for a permit of its
owner would block all other owners from that host.

Slow requests under a few keys could still take every permit. The second half of the permits is therefore reserved for
keys that hold almost none.
"""

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

RESERVED_PERMITS_PER_KEY = 2
"""Once half of all permits are in use, a key gets another one only if it holds fewer than this."""


class KeyLimit(NamedTuple):
    """A concurrency limit for one key, such as a host or an owner."""

    kind: str
    name: str
    limit: int
    """Maximum number of concurrent holders for this kind and name."""


class ConcurrencyLimiter:
    """Limiter that serves requests for the same keys in FIFO order, and different sets of keys round-robin."""

    def __init__(self, limit: int) -> None:
        """Create a limiter that allows ``limit`` concurrent holders in total."""
        self._limit = limit
        self._in_use = 0
        self._in_use_by_key: Counter[KeyLimit] = Counter()
        self._waiters: dict[tuple[KeyLimit, ...], deque[asyncio.Future[None]]] = {}

    @asynccontextmanager
    async def acquire(self, *key_limits: KeyLimit) -> AsyncIterator[None]:
        """Hold one global permit and one permit of each key, acquired atomically."""
        if key_limits in self._waiters or not self._has_capacity(key_limits):
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiters.setdefault(key_limits, deque()).append(waiter)
            try:
                await waiter
            except asyncio.CancelledError:
                if not waiter.cancelled():  # The permits were granted just before the cancellation.
                    self._release(key_limits)
                raise
        else:
            self._grant(key_limits)
        try:
            yield
        finally:
            self._release(key_limits)

    def _has_capacity(self, key_limits: tuple[KeyLimit, ...]) -> bool:
        share = self._limit if 2 * self._in_use < self._limit else RESERVED_PERMITS_PER_KEY
        return self._in_use < self._limit and all(
            self._in_use_by_key[key_limit] < min(key_limit.limit, share) for key_limit in key_limits
        )

    def _grant(self, key_limits: tuple[KeyLimit, ...]) -> None:
        self._in_use += 1
        self._in_use_by_key.update(key_limits)

    def _release(self, key_limits: tuple[KeyLimit, ...]) -> None:
        self._in_use -= 1
        for key_limit in key_limits:
            self._in_use_by_key[key_limit] -= 1
            if not self._in_use_by_key[key_limit]:
                del self._in_use_by_key[key_limit]
        while (
            self._in_use < self._limit
            and (next_limits := next(filter(self._has_capacity, self._waiters), None)) is not None
        ):
            self._admit_next(next_limits)

    def _admit_next(self, key_limits: tuple[KeyLimit, ...]) -> None:
        """Admit the first waiter for these keys, and move their queue to the end of the round-robin order."""
        queue = self._waiters.pop(key_limits)
        while queue:
            waiter = queue.popleft()
            if not waiter.done():  # Skip cancelled waiters.
                self._grant(key_limits)
                waiter.set_result(None)
                break
        if queue:
            self._waiters[key_limits] = queue
