"""The cursor of a live read, which SSE, long-poll, the ``Follow`` RPC and links share.

A reader with its own task follows a stream like this::

    with LiveCursor(streams, path, start) as cursor:
        while isinstance(page := await cursor.read(), Page):
            if cursor.advance(page):
                await send(page)
            if page.closed or cursor.is_cancelled:
                break
            del page  # The wait returns its memory to the page budget.
            await cursor.wait(push=try_send)

A cursor that has reached the tail is *parked*. While it is parked, it *pushes* the page of each notification to the
reader, which needs no task switch and no read. If a page cannot be pushed, for any reason, the cursor becomes *stale*,
and the reader continues with a read from the cursor's position.
"""

import asyncio
import logging
from collections.abc import Callable
from math import inf
from typing import Self

from durable_streams_cluster.api.interface import OffsetSentinel, Page, ReadRejected, ReadSource, ReadStart
from durable_streams_cluster.api.page_reservation import release_page
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import NotFound

IDLE_RENEWAL_S = 3600.0
"""Interval between the linearizable reads of a stream without a TTL."""

PushPage = Callable[[Page], bool]
"""Sends a page to the client without waiting. Returns False, having sent nothing, if that is not possible now."""

log = logging.getLogger(__name__)


class LiveCursor:
    """The position of one live read in one stream, and the rules that keep the read complete and in order.

    Use it as a context manager. Entering it registers a watch before the first read, so that no change is missed.

    The first read is linearizable, so a client that comes from another node never sees an older state. One read per
    half TTL is also linearizable, because that renews the TTL: a stream with a live reader does not expire. If a
    page shows that the TTL has been set or shortened, the next renewal moves forward.

    Attributes:
        path: The stream's path.
        position: The start of the next page. It is an offset once the cursor has advanced.
        stream_id: The ID of the stream that the first read found, or empty before that read.
        is_cancelled: Whether ``cancel`` was called or the context has exited.
        is_parked: Whether the reader has everything up to the tail, and waits for the next change.
    """

    __slots__ = (
        "_has_timed_out",
        "_is_behind",
        "_limit",
        "_notified_page",
        "_on_stale",
        "_push",
        "_renewal_due_s",
        "_renewal_waiter",
        "_renewed_s",
        "_streams",
        "_ttl_s",
        "_was_up_to_date",
        "_watch",
        "is_cancelled",
        "is_parked",
        "path",
        "position",
        "stream_id",
    )

    def __init__(
        self,
        streams: ReadSource,
        path: str,
        start: ReadStart,
        limit: int | None = None,
        on_stale: Callable[[], None] | None = None,
    ) -> None:
        """Create a cursor at ``start``.

        Args:
            streams: The source of pages and notifications.
            path: The stream's path.
            start: The position of the first page.
            limit: The maximum number of messages per page, as for ``ReadSource.read``.
            on_stale: Called whenever another read becomes necessary. A reader that calls ``wait`` does not need it.
        """
        self._streams = streams
        self._watch = streams.watch(path)
        self._limit = limit
        self._on_stale = on_stale
        self.path = path
        self.position = start
        self.stream_id = ""
        self.is_cancelled = self.is_parked = False
        self._push: PushPage | None = None
        self._notified_page: Page | None = None
        """The page of the notification that ended the last wait, which the next ``read`` returns."""
        self._is_behind = True
        """False only if the reader has advanced past the page that it read last, and that page reached the tail."""
        self._was_up_to_date: bool | None = None
        self._has_timed_out = False
        self._renewal_due_s = -inf
        """The event loop time from which the next read is linearizable."""
        self._renewed_s = -inf
        self._ttl_s: int | None = None
        """The TTL from which ``_renewal_due_s`` was computed."""
        self._renewal_waiter: asyncio.Future[None] | None = None

    def __enter__(self) -> Self:
        self._watch.__enter__()
        self._watch.set_callback(self._on_notification)
        return self

    def __exit__(self, *exc: object) -> None:
        # A notification that is being delivered may still arrive. The callbacks may also form a reference cycle.
        self._on_stale = self._push = self._notified_page = None
        self.is_cancelled = True
        self.is_parked = False
        self._watch.__exit__(*exc)

    @property
    def renewal_delay_s(self) -> float:
        """The time until the TTL must be renewed. It is negative if the renewal is overdue."""
        return self._renewal_due_s - asyncio.get_running_loop().time()

    async def read(self, max_bytes: int | None = None, *, may_renew: bool = True) -> Page | ReadRejected:
        """Return the page at ``position``. Call ``advance`` to move past it; otherwise the next read repeats it.

        Args:
            max_bytes: A page size below the default. It does not apply to the page of a notification, which is small.
            may_renew: If false, the read never waits for the leader. The caller must then call ``renew`` itself.

        Returns:
            The page, or why the stream cannot be read. The result is ``NotFound`` if the stream has been replaced.

        Raises:
            ClusterError: The node cannot serve the read.
        """
        page = self._notified_page
        self._notified_page = None
        has_timed_out = self._has_timed_out
        self._is_behind = True
        self.is_parked = self._has_timed_out = self._watch.has_changed = False
        if page is not None:
            return page
        # A timeout may hide a partition. After a notification, the data is known to be local.
        linearizable = may_renew and (has_timed_out or self.renewal_delay_s <= 0)
        return await self._read_at(self.position, max_bytes, linearizable=linearizable)

    async def renew(self) -> Page | ReadRejected:
        """Look up the stream linearizably, which renews its TTL. Return an empty page at its tail, or a rejection.

        The lookup may run concurrently with ``read`` and with pushes. Call it before the first read, and again after
        each ``wait_for_renewal``.
        """
        result = await self._read_at(OffsetSentinel.NOW, None, linearizable=True)
        if self.position is OffsetSentinel.NOW and isinstance(result, Page):
            self.position = result.next
        return result

    async def wait_for_renewal(self) -> None:
        """Wait until the TTL must be renewed."""
        loop = asyncio.get_running_loop()
        self._renewal_waiter = loop.create_future()
        timer = loop.call_later(max(0, self.renewal_delay_s), self._wake_renewal_waiter)
        try:
            await self._renewal_waiter
        finally:
            timer.cancel()

    def advance(self, page: Page) -> bool:
        """Move past the page that ``read`` returned. Return whether the page tells the client anything new."""
        is_new = bool(page.records) or page.closed or page.up_to_date != self._was_up_to_date
        self.position = page.next
        self._was_up_to_date = page.up_to_date
        self._is_behind = not page.up_to_date
        return is_new

    def park(self, push: PushPage | None) -> bool:
        """Pass new pages to ``push`` until the cursor becomes stale. Return False if it needs another read first."""
        self._push = push
        self.is_parked = not (self._is_behind or self._watch.has_changed or self.is_cancelled)
        return self.is_parked

    async def wait(self, timeout_s: float = inf, push: PushPage | None = None) -> bool:
        """Wait until the cursor needs another read or is cancelled, and pass new pages to ``push`` meanwhile.

        Without ``push``, a new page ends the wait, and the next ``read`` returns it from memory. The wait
        ends the task's reservation for its last page (``page_reservation.release_page``).

        Returns:
            False if ``timeout_s`` seconds have passed first. A read that follows such a wait is linearizable.
        """
        release_page()
        if not self.park(push):
            await asyncio.sleep(0)  # A long catch-up must not block the event loop.
            return True
        renewal_delay_s = self.renewal_delay_s
        try:
            self._has_timed_out = not await self._watch.wait(max(0, min(timeout_s, renewal_delay_s)))
        finally:
            self.is_parked = False
        return not self._has_timed_out or renewal_delay_s < timeout_s

    def mark_stale(self) -> None:
        """Stop pushing, and make the reader read again."""
        self.is_parked = False
        self._notified_page = None
        self._watch.wake()
        if self._on_stale is not None:
            self._on_stale()

    def cancel(self) -> None:
        """Stop pushing, and end the current wait and all later ones. The reader may still read a final page."""
        self.is_cancelled = True
        self.mark_stale()

    async def _read_at(self, at: ReadStart, max_bytes: int | None, *, linearizable: bool) -> Page | ReadRejected:
        started_s = asyncio.get_running_loop().time()
        result = await self._streams.read(self.path, at, max_bytes, limit=self._limit, linearizable=linearizable)
        if not isinstance(result, Page):
            return result
        # All streams share the zero offset, so a valid offset does not prove that the stream is the same.
        if self.stream_id not in ("", result.stream_id):
            return NotFound()
        self.stream_id = result.stream_id
        if linearizable:
            self._renewed_s = started_s
            self._schedule_renewal(result.ttl_s)
        elif result.ttl_s != self._ttl_s and self._is_shorter(result.ttl_s):
            self._schedule_renewal(result.ttl_s)
            self._wake_renewal_waiter()
        return result

    def _is_shorter(self, ttl_s: int | None) -> bool:
        """Return whether a TTL needs an earlier renewal. A longer one is ignored, because a page may be stale."""
        return ttl_s is not None and (self._ttl_s is None or ttl_s < self._ttl_s)

    def _schedule_renewal(self, ttl_s: int | None) -> None:
        self._ttl_s = ttl_s
        self._renewal_due_s = self._renewed_s + (ttl_s / 2 if ttl_s else IDLE_RENEWAL_S)

    def _wake_renewal_waiter(self) -> None:
        if self._renewal_waiter is not None and not self._renewal_waiter.done():
            self._renewal_waiter.set_result(None)

    def _on_notification(self, page: Page | None) -> None:
        # Only a read can cut a page to the limit.
        if page is None or not self.is_parked or page.stream_id != self.stream_id or self._limit is not None:
            page = None
        elif page.ttl_s != self._ttl_s and self._is_shorter(page.ttl_s):
            page = None  # The read schedules the renewal.
        elif page.start != self.position:
            assert isinstance(self.position, Offset)
            page = page.slice_from(self.position)
        push = self._push
        try:
            if page is not None and push is not None and push(page):
                self.position = page.next
                return
        except Exception:  # The stream's other readers must still be notified.
            log.exception("failed to push a page", extra={"fields": {"path": self.path}})
        self.mark_stale()
        if push is None:
            # The waiting task is about to take the page. A reader that refused it could hold it indefinitely.
            self._notified_page = page
