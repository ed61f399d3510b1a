"""Fair sharing of workers between small and large jobs."""

import asyncio
import heapq
from bisect import bisect_left
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count

from durable_streams_cluster.common.limits import KIB, MIB

SIZE_CLASS_LIMITS = (64 * KIB, 2 * MIB, 64 * MIB)
"""The largest job in each size class, in bytes. One more class holds all larger jobs."""
SIZE_CLASSES = range(len(SIZE_CLASS_LIMITS) + 1)


def size_class(size_bytes: int) -> int:
    """Return the size class of a job, which is one of ``SIZE_CLASSES``."""
    return bisect_left(SIZE_CLASS_LIMITS, size_bytes)


class WorkQueue:
    """A concurrency limit under which a small job never waits for a much larger one.

    Each size class has its own permits. Within a class, jobs start in the order of their virtual finish times
    (self-clocked fair queueing), so a small job overtakes a backlog of larger ones but cannot starve them.
    """

    def __init__(self, permits_per_class: int = 1) -> None:
        self._classes = [_ClassQueue(permits_per_class) for _ in SIZE_CLASSES]

    @asynccontextmanager
    async def permit(self, size_bytes: int) -> AsyncIterator[None]:
        """Wait for a permit for a job that processes ``size_bytes``, and hold it for the duration of the context."""
        queue = self._classes[size_class(size_bytes)]
        await queue.acquire(size_bytes)
        try:
            yield
        finally:
            queue.release()


class _ClassQueue:
    """The permits and the waiting jobs of one size class."""

    def __init__(self, permits: int) -> None:
        self._free_permits = permits
        self._virtual_time = 0
        """The virtual finish time, in bytes, of the job that left the queue last."""
        self._arrivals = count()
        self._waiters: list[tuple[int, int, asyncio.Future[None]]] = []
        """A heap, ordered by virtual finish time and then by arrival."""

    async def acquire(self, size_bytes: int) -> None:
        if self._free_permits:
            self._free_permits -= 1
            return
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiters, (self._virtual_time + max(size_bytes, 1), next(self._arrivals), granted))
        try:
            await granted
        except asyncio.CancelledError:
            if not granted.cancelled():  # The permit was granted just before the cancellation.
                self.release()
            raise

    def release(self) -> None:
        while self._waiters:
            self._virtual_time, _, granted = heapq.heappop(self._waiters)
            if not granted.cancelled():
                granted.set_result(None)
                return
        self._free_permits += 1
