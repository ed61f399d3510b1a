"""The memory budget of the pages that requests hold.

A large page is charged to the task that holds it (``api.page_reservation``).

Once a response is handed to a connection, it counts against ``backpressure.ResponseBudget`` instead.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from functools import partial

from durable_streams_cluster.api.interface import Page, ReadRejected
from durable_streams_cluster.api.page_reservation import PageReservation, reset_reservation
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.fairness import MAX_SHARE, current_principal
from durable_streams_cluster.common.named_limits import Limit, Usage, fullest
from durable_streams_cluster.common.single_flight import SingleFlight
from durable_streams_cluster.common.work_queue import SIZE_CLASSES, WorkQueue, size_class
from durable_streams_cluster.resources.page_memory import MAX_EXPANSION, SMALL_PAGE_BYTES, max_encoded_bytes
from durable_streams_cluster.streams.records import estimate_memory

MAX_LOADS = 2
"""Maximum number of pages per size class that are loaded concurrently."""


class PageBudget:
    """A limit on the memory of pages and their cached encodings, which no single principal can exhaust.

    Each size class has its own capacity, so that huge appends do not delay ordinary pages. A page that several tasks
    hold counts once, for the principal of the first task.
    """

    def __init__(self, class_bytes: int, timeout_s: float) -> None:
        """Create the budget. The pages of each size class may use ``class_bytes`` plus two pages."""
        self._timeout_s = timeout_s
        self._classes = [_SizeClass(class_bytes) for _ in SIZE_CLASSES]
        self._charges: dict[Hashable, _Charge] = {}
        self._builds = SingleFlight[_Charge, None]()
        self._permits = WorkQueue(MAX_LOADS)

    @property
    def held_bytes(self) -> int:
        """The memory of the pages that are held or being loaded."""
        return sum(each.held_bytes for each in self._classes)

    def measure(self) -> Usage:
        """Return the usage of the fullest size class."""
        return fullest(Usage(each.held_bytes, each.capacity) for each in self._classes)

    async def load(
        self, key: Hashable, size: int, cached: Callable[[], Page | None], build: Callable[[], Awaitable[Page | None]]
    ) -> Page | None:
        """Wait for memory, and return a page that the current task then holds.

        Args:
            key: The values that determine the page's content. Tasks with the same key share one page.
            size: The expected size of the page, in bytes.
            cached: Returns the page if it is in a cache.
            build: Builds the page. If it returns None, so does this method.

        Raises:
            Overloaded: The memory did not become free within ``timeout_s``.
        """
        reservation = reset_reservation()
        try:
            charge = await self._acquire(reservation, key, size, MAX_EXPANSION * size)
            if charge.page is None:
                self._set_page(charge, cached())
            if charge.page is None:
                await self._builds.run(charge, partial(self._build, charge, size, build))
        except BaseException:
            reservation.release()
            raise
        page = charge.page
        if page is None or page.size <= SMALL_PAGE_BYTES:
            reservation.release()
        return page

    async def fetch(self, read: Callable[[], Awaitable[Page | ReadRejected]]) -> Page | ReadRejected:
        """Return the result of a read from another process. The current task holds the page if it is large.

        The size is not known in advance. If the page does not fit, drop it, wait for memory, and read it again. Raises
        like ``load``.
        """
        result = await read()
        if not isinstance(result, Page) or (size := result.size) <= SMALL_PAGE_BYTES:
            return result
        reservation = reset_reservation()
        memory_bytes = _estimate_page_memory(result)
        if id(result) not in self._charges and not self._classes[size_class(size)].can_start(memory_bytes):
            del result
            try:
                await self._acquire(reservation, object(), size, memory_bytes)
                result = await read()
            except BaseException:
                reservation.release()
                raise
        if isinstance(result, Page) and (size := result.size) > SMALL_PAGE_BYTES:
            # Concurrent readers receive the same object. Its ID is unique while the charge refers to it.
            charge = self._reserve(_Request(reservation, id(result), current_principal.get(), size, memory_bytes))
            self._set_page(charge, result)
        else:
            reservation.release()
        return result

    async def _acquire(self, reservation: PageReservation, key: Hashable, size: int, memory_bytes: int) -> _Charge:
        """Attach ``reservation`` to the charge of ``key``. A new charge waits until the principal has capacity."""
        request = _Request(reservation, key, current_principal.get(), size, memory_bytes)
        pages = self._classes[size_class(size)]
        if key in self._charges or pages.can_start(memory_bytes):
            return self._reserve(request)
        granted: asyncio.Future[_Charge] = asyncio.get_running_loop().create_future()
        backlog = pages.backlogs.setdefault(request.principal, {})
        backlog[granted] = request
        try:
            async with asyncio.timeout(self._timeout_s):
                return await granted
        except TimeoutError:
            raise Overloaded(Limit.PAGE_BYTES) from None
        finally:
            if backlog.pop(granted, None) is not None:
                if not backlog:
                    del pages.backlogs[request.principal]
                self._grant(pages)

    def _grant(self, pages: _SizeClass) -> None:
        """Start the waiting reads that have capacity now. A principal that is served moves to the end of the queue."""
        for principal, backlog in tuple(pages.backlogs.items()):
            waiting_count = len(backlog)
            while backlog:
                granted, request = next(iter(backlog.items()))
                if not granted.cancelled():
                    if request.key not in self._charges and not pages.has_capacity(principal, request.memory_bytes):
                        break
                    granted.set_result(self._reserve(request))
                del backlog[granted]
            if len(backlog) < waiting_count:
                del pages.backlogs[principal]
                if backlog:
                    pages.backlogs[principal] = backlog

    def _reserve(self, request: _Request) -> _Charge:
        """Move the reservation of the request's task to the request's key, even if there is no capacity."""
        charge = self._charges.get(request.key)
        if charge is None:
            pages = self._classes[size_class(request.size)]
            charge = _Charge(request.key, request.principal, pages, request.memory_bytes)
            self._charges[request.key] = charge
            pages.add(request.principal, request.memory_bytes)
        charge.reservation_count += 1
        request.reservation.release()
        request.reservation.on_release = partial(self._release, charge)
        return charge

    def _release(self, charge: _Charge) -> None:
        charge.reservation_count -= 1
        if not charge.reservation_count:
            del self._charges[charge.key]
            charge.page = None  # A traceback may still refer to the charge.
            self._resize(charge, 0)

    async def _build(self, charge: _Charge, size: int, build: Callable[[], Awaitable[Page | None]]) -> None:
        async with self._permits.permit(size):
            self._set_page(charge, await build())

    def _set_page(self, charge: _Charge, page: Page | None) -> None:
        """Replace the memory that was reserved for a page with what the page can take."""
        if page is not None and charge.page is None and charge.reservation_count:
            charge.page = page
            self._resize(charge, _estimate_page_memory(page))

    def _resize(self, charge: _Charge, memory_bytes: int) -> None:
        charge.pages.add(charge.principal, memory_bytes - charge.memory_bytes)
        charge.memory_bytes = memory_bytes
        self._grant(charge.pages)


class _SizeClass:
    """The memory that the pages of one size class take, and the reads that wait for it."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self._held_by: dict[str | None, int] = {}
        self.held_bytes = 0
        self.backlogs: dict[str | None, dict[asyncio.Future[_Charge], _Request]] = {}
        """The waiting reads of each principal, in the order of the principals' turns."""

    def can_start(self, memory_bytes: int) -> bool:
        """Return whether the current principal has capacity for a page and no earlier read that waits."""
        principal = current_principal.get()
        return principal not in self.backlogs and self.has_capacity(principal, memory_bytes)

    def has_capacity(self, principal: str | None, memory_bytes: int) -> bool:
        """Return whether the principal may hold another page.

        The shares are those of ``FairCapacity``. But one page can exceed the whole capacity, so a principal's only page
        is also admitted if a single other principal has filled it.
        """
        own = self._held_by.get(principal, 0)
        if not own:
            return self.held_bytes < self.capacity or len(self._held_by) <= 1
        share = 1 if principal is None else MAX_SHARE
        return own + memory_bytes <= share * (self.capacity - (self.held_bytes - own))

    def add(self, principal: str | None, change: int) -> None:
        self.held_bytes += change
        if own := self._held_by.pop(principal, 0) + change:
            self._held_by[principal] = own


@dataclass(eq=False, slots=True)
class _Charge:
    """The memory of one page, which is held or being loaded."""

    key: Hashable
    principal: str | None
    pages: _SizeClass
    memory_bytes: int
    reservation_count: int = 0
    page: Page | None = None


@dataclass(frozen=True, slots=True)
class _Request:
    """A task's request to hold a page."""

    reservation: PageReservation
    key: Hashable
    principal: str | None
    size: int
    memory_bytes: int


def _estimate_page_memory(page: Page) -> int:
    return estimate_memory(page.records) + max_encoded_bytes(page, page.size)
