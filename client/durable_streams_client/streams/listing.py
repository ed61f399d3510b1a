"""Listings of streams, and the live first page of a listing in descending order."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from functools import partial
from random import SystemRandom

from durable_streams_client import errors
from durable_streams_client._internal.retry import Backoff
from durable_streams_client.streams.prefix import is_transient, repeat_until_fatal
from durable_streams_client.transport.retry_warning import RetryWarning
from durable_streams_client.transport.session import Session
from durable_streams_client.types import ListedStream

LIST_PAGE_SIZE = 1000
"""The largest page that a server returns."""
REFRESH_INTERVAL_S = 0.25
"""The minimum pause between two listings of a live page. One listing covers all changes during the pause."""


async def iterate_listing(
    session: Session,
    prefix: str,
    *,
    after: str = "",
    forks_of: str = "",
    descending: bool,
    limit: int | None,
    timeout_s: float | None = None,
) -> AsyncGenerator[Sequence[ListedStream]]:
    """Yield pages with up to ``limit`` streams in total, or all if that is None. See ``Client.list``."""
    count = 0
    while count != limit:
        page_size = LIST_PAGE_SIZE if limit is None else min(limit - count, LIST_PAGE_SIZE)
        page = await session.transport.list_streams(
            prefix, after, page_size, session.timeout(timeout_s), forks_of=forks_of, descending=descending
        )
        yield page.streams
        if page.next is None:
            return
        count += len(page.streams)
        after = page.next


class NewestFollower:
    """The streams with the highest paths under a prefix, which are listed again whenever they change.

    An event never modifies the page; it only marks the page as stale. Listings are linearizable and run one at a time,
    so a page is never older than the previous one. A change that a listing misses is reported after that listing has
    started, and therefore causes another.
    """

    def __init__(self, session: Session, prefix: str, limit: int) -> None:
        self._session = session
        self._prefix = prefix
        self._limit = limit
        self._has_missed_changes = False
        self._highest_changed_path = ""
        """The highest path that has changed since the last listing started, or an empty string."""
        self._has_news = asyncio.Event()
        self._watch_backoff = Backoff(SystemRandom().random)
        self._watch_warning = RetryWarning(session.retry_log, prefix)
        self._listing_backoff = Backoff(SystemRandom().random)
        self._listing_warning = RetryWarning(session.retry_log, prefix)

    async def pages(self) -> AsyncGenerator[list[ListedStream]]:
        """Yield each new state of the page. Closing the generator cancels all requests."""
        attempt = partial(self._session.transport.watch_changes, self._prefix, self._on_change)
        watch = asyncio.create_task(repeat_until_fatal(attempt, self._watch_backoff, self._watch_warning))
        watch.add_done_callback(lambda _: self._has_news.set())
        page: list[ListedStream] | None = None
        try:
            while not watch.done():
                if not self._is_stale(page or []):
                    self._has_news.clear()
                    await self._has_news.wait()
                    continue
                listed = await self._try_listing()
                if listed is not None and listed != page:
                    page = listed
                    yield list(page)  # The caller may modify its copy.
                await asyncio.sleep(REFRESH_INTERVAL_S)
            raise watch.result()
        finally:
            watch.cancel()
            await asyncio.wait([watch])

    def _on_change(self, path: str | None) -> None:
        if path is None:
            self._watch_backoff.reset()
            self._watch_warning.reset()
            self._has_missed_changes = True
        else:
            self._highest_changed_path = max(self._highest_changed_path, path)
        self._has_news.set()

    def _is_stale(self, page: list[ListedStream]) -> bool:
        if self._has_missed_changes:
            return True
        if len(page) < self._limit:
            return bool(self._highest_changed_path)
        return self._highest_changed_path >= page[-1].path

    async def _try_listing(self) -> list[ListedStream] | None:
        """Return the current page. After a transient error, back off and return None."""
        self._has_missed_changes = False
        self._highest_changed_path = ""
        batches = iterate_listing(self._session, self._prefix, descending=True, limit=self._limit)
        try:
            page = [stream async for batch in batches for stream in batch]
        except errors.DurableStreamError as error:
            if not is_transient(error):
                raise
            self._listing_warning.record_failure(error)
            self._has_missed_changes = True
            await asyncio.sleep(self._listing_backoff.next_delay_s(getattr(error, "retry_after_s", 0.0)))
            return None
        self._listing_backoff.reset()
        self._listing_warning.reset()
        return page
