"""Fair sharing of workers between principals, and between small and large jobs."""

import asyncio
import heapq
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from itertools import count

from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.common.single_flight import retrieve_exception
from durable_streams_cluster.common.threads import compute

SIZE_CLASS_LIMITS = (64 * KIB, 2 * MIB, 64 * MIB)
"""The largest job in each size class, in bytes. One more class holds all larger jobs."""
SIZE_CLASSES = range(len(SIZE_CLASS_LIMITS) + 1)


def size_class(size_bytes: int) -> int:
    """Return the size class of a job, which is one of ``SIZE_CLASSES``."""
    return bisect_left(SIZE_CLASS_LIMITS, size_bytes)


class WorkQueue:
    """A concurrency limit that serves principals in turns, and under which a small job never waits for a large one.

    Each size class has its own permits. Within a class, the principals with waiting jobs get one permit each in
    round-robin order. A principal's jobs start in the order of their virtual finish times (self-clocked fair queueing),
    so a small job overtakes a backlog of larger ones but cannot starve them. A job belongs to ``current_principal``.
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

    async def run_in_thread[T](self, size_bytes: int, job: Callable[[], T]) -> T:
        """Wait for a permit, and return the result of running ``job`` in a thread."""
        return await self.run_uncancellable(size_bytes, partial(compute, job))

    async def run_uncancellable[T](self, size_bytes: int, start: Callable[[], Awaitable[T]]) -> T:
        """Wait for a permit, start a job that cannot be cancelled, such as work in a thread, and return its result.

        The job keeps the permit if the caller is cancelled. Otherwise a client could occupy every thread by abandoning
        its requests.
        """
        queue = self._classes[size_class(size_bytes)]
        await queue.acquire(size_bytes)
        task = asyncio.ensure_future(start())
        task.add_done_callback(lambda _: queue.release())
        task.add_done_callback(retrieve_exception)
        await asyncio.wait({task})
        try:
            return task.result()
        finally:
            del task  # Otherwise an exception and this frame would form a cycle that holds the job's input.


class _ClassQueue:
    """The permits and the waiting jobs of one size class."""

    def __init__(self, permits: int) -> None:
        self._free_permits = permits
        self._backlogs: OrderedDict[str | None, _Backlog] = OrderedDict()
        """The principals that have waiting jobs, in the order of their turns."""

    async def acquire(self, size_bytes: int) -> None:
        if self._free_permits:
            self._free_permits -= 1
            return
        granted = self._backlogs.setdefault(current_principal.get(), _Backlog()).add(size_bytes)
        try:
            await granted
        except asyncio.CancelledError:
            if not granted.cancelled():  # The permit was granted just before the cancellation.
                self.release()
            raise

    def release(self) -> None:
        while self._backlogs:
            principal, backlog = self._backlogs.popitem(last=False)
            if backlog.grant_next():
                self._backlogs[principal] = backlog
                return
        self._free_permits += 1


class _Backlog:
    """The waiting jobs of one principal in one size class."""

    def __init__(self) -> None:
        self._virtual_time = 0
        """The virtual finish time, in bytes, of the job that left the backlog last."""
        self._arrivals = count()
        self._waiters: list[tuple[int, int, asyncio.Future[None]]] = []
        """A heap, ordered by virtual finish time and then by arrival."""

    def add(self, size_bytes: int) -> asyncio.Future[None]:
        """Add a job, and return the future that is resolved when the job gets a permit."""
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiters, (self._virtual_time + max(size_bytes, 1), next(self._arrivals), granted))
        return granted

    def grant_next(self) -> bool:
        """Give a permit to the next job that was not cancelled. Return whether there was one."""
        while self._waiters:
            self._virtual_time, _, granted = heapq.heappop(self._waiters)
            if not granted.cancelled():
                granted.set_result(None)
                return True
        return False
