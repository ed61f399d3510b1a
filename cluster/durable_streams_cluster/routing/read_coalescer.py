"""The sharing of one upstream request by concurrent identical reads."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from durable_streams_cluster.api.interface import Page, ReadRejected, ReadStart

ReadKey = tuple[str, ReadStart, int | None, int | None]
"""The path, start position, page size and limit of a read."""
_Read = Coroutine[Any, Any, Page | ReadRejected]
_ReadTask = asyncio.Task[Page | ReadRejected]


class ReadCoalescer:
    """A coalescer of linearizable reads.

    A caller never joins a read that is already in flight, because that read could miss a write that was acknowledged
    before the call. The caller joins the next read instead, which starts when the current one ends.
    """

    def __init__(self, read_upstream: Callable[[ReadKey, float], _Read]) -> None:
        """Create the coalescer. ``read_upstream`` also receives the event loop time of the first caller's arrival."""
        self._read_upstream = read_upstream
        self._inflight: dict[ReadKey, _ReadTask] = {}
        """The latest in-flight upstream read for each key."""
        self._queued: dict[ReadKey, _ReadTask] = {}
        """The read that starts when the in-flight one ends. All callers that arrive until then share it."""

    async def read(self, key: ReadKey) -> Page | ReadRejected:
        """Return the result of an upstream read that starts after this call."""
        inflight, now_s = self._inflight.get(key), asyncio.get_running_loop().time()
        if inflight is None:
            shared = self._start(key, now_s)
        elif key in self._queued:
            shared = self._queued[key]
        else:
            shared = self._queued[key] = _create_task(self._read_after(inflight, key, now_s))
        # Avoid ``asyncio.shield``: in Python 3.14 it logs a traceback whenever a read fails after a waiter was
        # cancelled.
        await asyncio.wait({shared})
        return shared.result()

    async def _read_after(self, inflight: _ReadTask, key: ReadKey, arrived_s: float) -> Page | ReadRejected:
        await asyncio.wait({inflight})
        del self._queued[key]
        return await self._start(key, arrived_s)

    def _start(self, key: ReadKey, arrived_s: float) -> _ReadTask:
        task = self._inflight[key] = _create_task(self._read_upstream(key, arrived_s))
        task.add_done_callback(partial(self._on_done, key))
        return task

    def _on_done(self, key: ReadKey, task: _ReadTask) -> None:
        if self._inflight.get(key) is task:
            del self._inflight[key]


def _create_task(read: _Read) -> _ReadTask:
    task: _ReadTask = asyncio.ensure_future(read)
    # Retrieve the exception, because all waiters may have been cancelled.
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    return task
