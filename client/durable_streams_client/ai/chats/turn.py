"""A request's queue turn: the permits with which it may read or compute.

A turn ends as soon as its request waits for anything but a read or a computation. No caller releases it, so an upload,
a hook, a write or a long poll cannot hold it by mistake. The phases of one request must not overlap.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from enum import Enum, auto

SLOW_READ_S = 1.0
"""The time for which a read keeps the turn. A slow cluster must not make a user's requests wait for each other."""


class Queue(Enum):
    """The queues in which a request waits for a permit. A phase that needs one also needs all earlier ones."""

    READ = auto()
    """Limits a user's concurrent reads from the cluster."""
    COMPUTE = auto()
    """Admits one request of a user at a time, so that a user has only one place in the following queues."""
    LARGE_REQUEST = auto()
    """Limits the large requests of all users that read or compute at once."""
    THREAD = auto()
    """Lets one of those large requests compute in a thread."""


QUEUE_ORDER = tuple(Queue)
"""All requests acquire their permits in this order, which prevents deadlocks."""


class Turn:
    """The permits that one request holds. A turn without queues never waits."""

    def __init__(self, queues: Mapping[Queue, asyncio.Semaphore]) -> None:
        self._semaphores = [queues[queue] for queue in QUEUE_ORDER] if queues else []
        self._held_count = 0
        self._scheduled_release: asyncio.Handle | None = None

    @asynccontextmanager
    async def hold_through(self, last_queue: Queue, timeout_s: float | None = None) -> AsyncIterator[None]:
        """Hold a permit of each queue up to and including ``last_queue`` during a phase.

        The permits are released in the event loop's next iteration after the phase. A phase that follows immediately
        therefore keeps those that it needs.

        Args:
            last_queue: The last queue that the phase needs.
            timeout_s: The time after which a slow read releases all permits except that of ``Queue.READ``. It keeps
                that one because more reads would slow the cluster further.
        """
        loop = asyncio.get_running_loop()
        needed_count = _count_through(last_queue)
        self._schedule_release(None)
        self._release(kept_count=needed_count)
        try:
            for semaphore in self._semaphores[self._held_count : needed_count]:
                await semaphore.acquire()
                self._held_count += 1
            if timeout_s is not None:
                self._schedule_release(loop.call_later(timeout_s, self._release, _count_through(Queue.READ)))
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
            self._semaphores[self._held_count].release()


def _count_through(last_queue: Queue) -> int:
    """Return the number of queues up to and including this one."""
    return QUEUE_ORDER.index(last_queue) + 1
