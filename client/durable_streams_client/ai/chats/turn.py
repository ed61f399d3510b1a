"""A request's turn in its user's queue.

A turn ends as soon as its request waits for anything but a read or a computation. No caller releases it, so an upload,
a hook, a write or a long poll cannot hold it by mistake.
"""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

SLOW_READ_S = 0.02
"""The time for which a read keeps the turn. A slow cluster must not make a user's requests wait for each other."""


class Turn:
    """The queues in which one request has its turn. Its steps must not overlap."""

    def __init__(self) -> None:
        self._held: list[asyncio.Semaphore] = []
        self._scheduled_release: asyncio.Handle | None = None

    @asynccontextmanager
    async def hold(self, queues: list[asyncio.Semaphore], timeout_s: float = math.inf) -> AsyncIterator[None]:
        """Run a step in the request's turn, which it gives up after the timeout. An immediate next step keeps it."""
        loop = asyncio.get_running_loop()
        self._schedule_release(None)
        try:
            for queue in queues:
                if queue not in self._held:
                    await queue.acquire()
                    self._held.append(queue)
            if timeout_s < math.inf:
                self._schedule_release(loop.call_later(timeout_s, self._release))
            yield
        finally:
            self._schedule_release(loop.call_soon(self._release))

    def _schedule_release(self, handle: asyncio.Handle | None) -> None:
        if self._scheduled_release is not None:
            self._scheduled_release.cancel()
        self._scheduled_release = handle

    def _release(self) -> None:
        while self._held:
            self._held.pop().release()
