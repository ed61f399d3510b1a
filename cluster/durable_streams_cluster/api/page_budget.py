"""The memory budget of the pages that requests hold.

A page counts for as long as anything refers to its records, whichever protocol or feature reads it. A caller must
therefore drop its page before it reads the next one. Otherwise callers can wait for each other until they time out.

Once a response is in a connection's buffer, it counts against ``backpressure.ResponseBudget`` instead.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

from durable_streams_cluster.api.interface import Page, ReadRejected
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.named_limits import Limit, Usage, fullest
from durable_streams_cluster.common.work_queue import SIZE_CLASS_LIMITS, SIZE_CLASSES, WorkQueue, size_class
from durable_streams_cluster.streams.view import Record, estimate_memory

SMALL_PAGE_BYTES = SIZE_CLASS_LIMITS[0]
"""A page of at most this size does not count and never waits for memory."""
MAX_LOADS = 2
"""Maximum number of pages per size class that are loaded concurrently."""


class PageBudget:
    """A limit on the memory of pages. Each size class has its own, so that huge appends do not delay ordinary pages."""

    def __init__(self, class_bytes: int, timeout_s: float) -> None:
        """Create the budget. The pages of each size class may use ``class_bytes`` plus one page."""
        self._timeout_s = timeout_s
        self._shares = [_Share(class_bytes) for _ in SIZE_CLASSES]
        self._permits = WorkQueue(MAX_LOADS)

    @property
    def held_bytes(self) -> int:
        """The memory of the pages that are held or being loaded."""
        return sum(share.held_bytes for share in self._shares)

    def measure(self) -> Usage:
        """Return the usage of the fullest size class."""
        return fullest(Usage(share.held_bytes, share.max_bytes) for share in self._shares)

    @asynccontextmanager
    async def reserve(self, size_bytes: int) -> AsyncIterator[None]:
        """Wait until a page of ``size_bytes`` may be loaded. Load it and call ``charge`` inside the context.

        Raises:
            Overloaded: The memory did not become free within ``timeout_s``.
        """
        share = self._shares[size_class(size_bytes)]
        try:
            async with asyncio.timeout(self._timeout_s), self._permits.permit(size_bytes):
                await share.acquire(size_bytes)
                try:
                    yield
                finally:
                    share.release(size_bytes)
        except TimeoutError:
            raise Overloaded(Limit.PAGE_BYTES) from None

    async def fetch(self, read: Callable[[], Awaitable[Page | ReadRejected]]) -> Page | ReadRejected:
        """Return the result of a read from another process, whose size is not known in advance.

        If the budget is used up, drop the page, wait for memory, and read it again. Raises like ``reserve``.
        """
        result = await read()
        if not isinstance(result, Page) or isinstance(result.records, _ChargedRecords):
            return result
        size = result.size
        if size <= SMALL_PAGE_BYTES or not self._shares[size_class(size)].is_full:
            self.charge(result)
            return result
        del result
        async with self.reserve(size):
            result = await read()
            if isinstance(result, Page):
                self.charge(result)
            return result

    def charge(self, page: Page) -> None:
        """Count a page against the budget until the last reference to it, or to a copy of it, is dropped."""
        if (size := page.size) > SMALL_PAGE_BYTES and not isinstance(page.records, _ChargedRecords):
            page.records = _ChargedRecords(page.records, self._shares[size_class(size)])


class _Share:
    """The budget of one size class."""

    def __init__(self, max_bytes: int) -> None:
        self.held_bytes = 0
        self.max_bytes = max_bytes
        self._released = asyncio.Event()

    @property
    def is_full(self) -> bool:
        return self.held_bytes > self.max_bytes

    async def acquire(self, size_bytes: int) -> None:
        while self.is_full:
            self._released.clear()
            await self._released.wait()
        self.held_bytes += size_bytes

    def release(self, size_bytes: int) -> None:
        self.held_bytes -= size_bytes
        self._released.set()


class _ChargedRecords(list[Record]):
    """The records of a page, which return their memory to the budget when they are freed."""

    def __init__(self, records: list[Record], share: _Share) -> None:
        super().__init__(records)
        self._loop = asyncio.get_running_loop()
        self._share = share
        self._memory_bytes = estimate_memory(records)
        share.held_bytes += self._memory_bytes

    def __del__(self) -> None:
        # Any thread can drop the last reference. RuntimeError means that the event loop is closed.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._share.release, self._memory_bytes)
