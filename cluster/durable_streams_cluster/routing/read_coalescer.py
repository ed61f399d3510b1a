"""The sharing of one upstream request by concurrent identical reads."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from durable_streams_cluster.api.interface import Page, ReadRejected, ReadStart
from durable_streams_cluster.common.single_flight import SingleFlight

ReadKey = tuple[str, ReadStart, int | None, int | None]
"""The path, start position, page size and limit of a read."""
_Read = Coroutine[Any, Any, Page | ReadRejected]


class ReadCoalescer:
    """A coalescer of linearizable reads.

    A caller never joins a read that is already in flight, because that read could miss a write that was acknowledged
    before the call. The caller joins the next read instead, which starts when the current one ends. A read is
    cancelled when its last caller leaves.
    """

    def __init__(self, read_upstream: Callable[[ReadKey, float], _Read]) -> None:
        """Create the coalescer. ``read_upstream`` also receives the event loop time of the first caller's arrival."""
        self._read_upstream = read_upstream
        self._inflight: dict[ReadKey, asyncio.Event] = {}
        """For each key with an upstream read in flight, an event that is set when that read ends."""
        self._next_reads = SingleFlight[ReadKey, Page | ReadRejected]()
        """The reads that have not been sent yet, and that callers may therefore still join."""

    async def read(self, key: ReadKey) -> Page | ReadRejected:
        """Return the result of an upstream read that starts after this call."""
        return await self._next_reads.run(key, partial(self._read_next, key, asyncio.get_running_loop().time()))

    async def _read_next(self, key: ReadKey, arrived_s: float) -> Page | ReadRejected:
        if key in self._inflight:
            await self._inflight[key].wait()
        self._next_reads.forget(key)
        self._inflight[key] = asyncio.Event()
        try:
            return await self._read_upstream(key, arrived_s)
        finally:
            self._inflight.pop(key).set()
