"""Live reads that continue when the wait for a page is cancelled."""

import asyncio
from abc import abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator

from durable_streams_client._internal.tasks import discard_exception
from durable_streams_client.types import Page


class LiveRead(AsyncIterator[Page]):
    """The pages of one request. Cancelling the wait for a page neither ends the request nor loses the page.

    Each page is preceded by a turn of the event loop, so a consumer with a backlog starves no other task. Dropping the
    last reference ends the request.
    """

    @abstractmethod
    def abandon(self) -> None:
        """End the request. The iteration ends after the next page if that has arrived, and otherwise at once."""

    @abstractmethod
    async def aclose(self) -> None:
        """End the request and the iteration, even if another task waits for a page."""


class GeneratorRead(LiveRead):
    """A ``LiveRead`` of a generator, which a cancellation would end. This costs one task per page."""

    def __init__(self, pages: AsyncGenerator[Page]) -> None:
        self._pages: AsyncGenerator[Page] | None = pages
        self._fetch: asyncio.Task[Page] | None = None

    async def __anext__(self) -> Page:
        while True:
            fetch = self._fetch
            if fetch is None:
                if self._pages is None:
                    raise StopAsyncIteration
                self._fetch = asyncio.create_task(_read_page(self._pages))
                self._fetch.add_done_callback(discard_exception)
            elif not fetch.done():
                await asyncio.wait([fetch])
            else:
                self._fetch = None
                if not fetch.cancelled():
                    return fetch.result()

    def abandon(self) -> None:
        """Cancel the fetch, unless it has finished."""
        self._pages = None  # The event loop closes a dropped generator.
        if self._fetch is not None:
            self._fetch.cancel()

    async def aclose(self) -> None:
        """Cancel the fetch, and close the generator."""
        pages = self._pages
        self.abandon()
        if self._fetch is not None:
            await asyncio.wait([self._fetch])
            self._fetch = None
        if pages is not None:
            await pages.aclose()


async def _read_page(pages: AsyncGenerator[Page]) -> Page:
    # A task that ran `anext` directly would still refer to the generator after it has finished.
    return await anext(pages)
