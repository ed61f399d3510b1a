"""A request's turn in its user's queue.

A turn ends as soon as its request waits for anything but a read or a computation. No caller releases it, so an upload,
a hook, a write or a long poll cannot hold it by mistake. The steps of one request must not overlap.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

SLOW_READ_S = 1.0
"""The time for which a read keeps the turn. A slow cluster must not make a user's requests wait for each other."""


class Turn:
    """The queues in which one request has its turn. All requests take them in the same order."""

    def __init__(self, queues: Sequence[asyncio.Semaphore]) -> None:
        self._queues = queues
        self._held_count = 0
        self._scheduled_release: asyncio.Handle | None = None

    @asynccontextmanager
    async def hold(self, count: int, timeout_s: float | None = None) -> AsyncIterator[None]:
        """Hold the first ``count`` queues during a step, or until the timeout. An immediate next step keeps them."""
        loop = asyncio.get_running_loop()
        self._schedule_release(None)
        self._release(count)
        try:
            for queue in self._queues[self._held_count : count]:
                await queue.acquire()
                self._held_count += 1
            if timeout_s is not None:  # A slow read keeps the first queue. More reads would slow the cluster further.
                self._schedule_release(loop.call_later(timeout_s, self._release, 1))
            yield
        finally:
            self._schedule_release(loop.call_soon(self._release))

    def _schedule_release(self, handle: asyncio.Handle | None) -> None:
        if self._scheduled_release is not None:
            self._scheduled_release.cancel()
        self._scheduled_release = handle

    def _release(self, kept_count: int = 0) -> None:
        while self._held_count > kept_count:
            self._held_count -= 1
            self._queues[self._held_count].release()
