"""Fetching of consecutive pages of one stream, across node failures."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from random import SystemRandom
from typing import Self

from durable_streams_client._internal.retry import Backoff
from durable_streams_client.errors import DurableStreamError, StreamNotFoundError, UnavailableError
from durable_streams_client.streams.handle import StreamHandle
from durable_streams_client.transport.retry_warning import RetryWarning
from durable_streams_client.transport.session import Session
from durable_streams_client.types import Offset, Page, ReadBounds


class PageFetcher:
    """An async iterator of a stream's pages, including empty ones. Cancelling a fetch loses no page."""

    def __init__(
        self,
        session: Session,
        stream: StreamHandle,
        resolve_start: Callable[[], Awaitable[Offset]],
        max_bytes: int,
        bounds: ReadBounds,
        retry_timeout_s: float | None,
    ) -> None:
        self._session = session
        self._stream = stream
        self._resolve_start = resolve_start
        self._offset: Offset | None = None
        """The offset of the next page. It runs ahead of the delivered data, so it must never be committed."""
        self._closed = False
        self._max_bytes = max_bytes
        self._bounds = bounds
        self._retry_timeout_s = retry_timeout_s
        self._stream_id = ""
        self._pages: AsyncGenerator[Page, None] | None = None
        self._fetch: asyncio.Future[Page] | None = None
        self._stopped = False
        """Set by ``aclose`` to end an iteration that runs in another task."""
        self._backoff = Backoff(SystemRandom().random)
        self._retry_warning = RetryWarning(session.retry_log, stream.path)

    def resume(self) -> None:
        """Allow fetching again after ``aclose``. The next fetch reconnects."""
        self._stopped = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Page:
        self._session.check_process()
        if self._offset is None:
            self._offset = await self._resolve_start()
        loop = asyncio.get_running_loop()
        failing_since_s: float | None = None
        while not self._closed and not self._stopped:
            try:
                page = await self._fetch_page(self._offset)
            except DurableStreamError as error:
                await self._disconnect()
                if not error.retryable:
                    raise
                wait_s = self._backoff.next_delay_s(getattr(error, "retry_after_s", 0.0))
                # Measure from the first failure: the stream may have been idle for hours before it.
                failing_since_s = failing_since_s if failing_since_s is not None else loop.time()
                if self._retry_timeout_s is not None and loop.time() + wait_s - failing_since_s > self._retry_timeout_s:
                    raise UnavailableError(f"{error}; waited for {self._retry_timeout_s:g} s") from None
                self._retry_warning.record_failure(error)
                await asyncio.sleep(wait_s)
                continue
            self._backoff.reset()
            failing_since_s = None
            if page is not None:
                self._retry_warning.reset()
                self._advance(page)
                return page
        await self._disconnect()
        raise StopAsyncIteration

    async def _fetch_page(self, offset: Offset) -> Page | None:
        if self._pages is None:
            self._pages = self._session.transport.follow(self._stream.path, offset, self._max_bytes, self._bounds)
        pages = self._pages
        fetch = self._fetch = asyncio.ensure_future(anext(pages))
        try:
            return await fetch
        except StopAsyncIteration:  # The server ended this call normally.
            self._pages = None
            return None
        except asyncio.CancelledError:
            # A page arrived as the task was cancelled. Reconnect to fetch it again.
            if fetch.done() and not fetch.cancelled():
                fetch.exception()
                await self._disconnect()
            task = asyncio.current_task()
            if not self._stopped or (task is not None and task.cancelling()):
                raise
            return None
        except DurableStreamError:
            self._pages = None
            raise
        finally:
            self._fetch = None

    def _advance(self, page: Page) -> None:
        if self._stream_id and page.stream_id and page.stream_id != self._stream_id:
            raise StreamNotFoundError(f"stream {self._stream.path!r} was deleted and recreated")
        self._stream_id = page.stream_id or self._stream_id
        self._stream.content_type = page.content_type or self._stream.content_type
        self._offset = page.next_offset
        self._closed = page.closed

    async def aclose(self) -> None:
        """Cancel the underlying request and end any iteration in progress."""
        self._stopped = True
        while (fetch := self._fetch) is not None:
            fetch.cancel()
            await asyncio.wait({fetch})
            await asyncio.sleep(0)  # Let the iterating task observe the cancellation.
        await self._disconnect()

    async def _disconnect(self) -> None:
        pages = self._pages
        self._pages = None
        if pages is not None:
            with contextlib.suppress(DurableStreamError):
                await pages.aclose()
