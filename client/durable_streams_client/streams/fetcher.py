"""Fetching of consecutive pages of one stream, across node failures."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from random import SystemRandom
from typing import Self

from durable_streams_client._internal.retry import Backoff
from durable_streams_client.errors import DurableStreamError, StreamNotFoundError, UnavailableError
from durable_streams_client.streams.handle import StreamHandle
from durable_streams_client.transport.live_read import GeneratorRead, LiveRead
from durable_streams_client.transport.retry_warning import RetryWarning
from durable_streams_client.transport.session import Session
from durable_streams_client.types import Offset, Page, ReadBounds

ABANDON_AFTER_S = 1.0
"""The time for which a request continues after its caller is cancelled."""


class PageFetcher:
    """An async iterator of a stream's pages, including empty ones. Cancelling a fetch loses no page.

    A caller that returns soon after a timeout waits for the same request. If each timeout ended the request, a timeout
    shorter than a round trip would never deliver a page, and a read from ``NOW`` would skip the appends in between.
    """

    def __init__(
        self,
        session: Session,
        stream: StreamHandle,
        resolve_start: Callable[[], Awaitable[Offset]],
        max_bytes: int,
        bounds: ReadBounds,
        retry_timeout_s: float | None,
        on_retry: Callable[[DurableStreamError], None] = lambda _: None,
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
        self._on_retry = on_retry
        self._stream_id = ""
        self._pages: LiveRead | None = None
        self._abandon_timer: asyncio.TimerHandle | None = None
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
        failing_since_s: float | None = None
        while not self._closed and not self._stopped:
            try:
                page = await self._fetch_page(self._offset)
            except DurableStreamError as error:
                if not error.retryable:
                    raise
                wait_s = self._backoff.next_delay_s(getattr(error, "retry_after_s", 0.0))
                # Measure from the first failure: the stream may have been idle for hours before it.
                now_s = asyncio.get_running_loop().time()
                failing_since_s = failing_since_s if failing_since_s is not None else now_s
                if self._retry_timeout_s is not None and now_s + wait_s - failing_since_s > self._retry_timeout_s:
                    raise UnavailableError(f"{error}; waited for {self._retry_timeout_s:g} s") from None
                self._retry_warning.record_failure(error)
                self._on_retry(error)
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
        """Return the next page, or None if the request has ended without an error."""
        if self._pages is None:
            self._pages = self._connect(offset)
        pages = self._pages
        self._cancel_abandon_timer()
        try:
            return await anext(pages)
        except asyncio.CancelledError:
            self._cancel_abandon_timer()
            self._abandon_timer = asyncio.get_running_loop().call_later(ABANDON_AFTER_S, pages.abandon)
            raise
        except StopAsyncIteration:
            self._forget(pages)
            return None
        except DurableStreamError:
            self._forget(pages)
            raise

    def _connect(self, offset: Offset) -> LiveRead:
        pages = self._session.transport.follow(self._stream.path, offset, self._max_bytes, self._bounds)
        return pages if isinstance(pages, LiveRead) else GeneratorRead(pages)

    def _forget(self, pages: LiveRead) -> None:
        if self._pages is pages:  # Otherwise another task has reconnected.
            self._pages = None

    def _cancel_abandon_timer(self) -> None:
        if self._abandon_timer is not None:
            self._abandon_timer.cancel()
            self._abandon_timer = None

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
        self._cancel_abandon_timer()
        await self._disconnect()

    async def _disconnect(self) -> None:
        pages = self._pages
        self._pages = None
        if pages is not None:
            with contextlib.suppress(DurableStreamError):
                await pages.aclose()
