"""Fan-out to the SSE readers at a stream's tail: new data is read and encoded once, then written to every reader.

On its own, each reader needs a wakeup, a task step, a read and an encoded event per append. With a thousand readers of
one stream, that is most of their cost. Waiting readers therefore join a ``_TailGroup``. A reader that the group cannot
serve, for any reason, is woken and continues independently from its own position.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.api.interface import Page, ReadSource, Watch
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.http_api import caching, sse

SLICE_READERS = 100
"""The number of readers written to before yielding to the event loop. A slice takes one or two milliseconds."""
SLICE_BYTES = 1 << 20
"""A slice also ends after this many bytes."""
EVENT_CACHE_BYTES = 256 * 1024
"""Size limit of the per-broadcast cache of events, which differ only in their cursors. Clients control the cursors."""

Push = Callable[[bytes, bytes], bool]
"""Writes part of a response body immediately. Takes the raw bytes and the same bytes framed as an HTTP/1.1 chunk.

Returns False without writing if the client has disconnected or has not read the previous data.
"""

_EXTENSION = "durable-streams.push"

log = logging.getLogger(__name__)


def push_extension(push: Push) -> dict[str, dict[object, object]]:
    """Return the ASGI scope extensions through which ``http_server`` provides a ``Push``."""
    return {_EXTENSION: {"push": push}}


def get_push(scope: Mapping[str, Any]) -> Push | None:
    """Return the request's ``Push``, or None if the server does not provide one."""
    push: Push | None = scope.get("extensions", {}).get(_EXTENSION, {}).get("push")
    return push


class ReaderPosition:
    """The position of a reader that has caught up with the tail."""

    __slots__ = ("cursor", "page", "push", "sent_ms", "watch")

    def __init__(self, watch: Watch, push: Push | None, page: Page, cursor: str, sent_ms: int) -> None:
        """Record the position. ``watch`` must have been entered before ``page`` was read."""
        self.watch = watch
        self.push = push
        self.page = page
        """The last page sent to the reader."""
        self.cursor = cursor
        self.sent_ms = sent_ms
        """Monotonic time of the last write to the reader."""


class Fanout:
    """The groups of tailing SSE readers of one application."""

    def __init__(self, streams: ReadSource, budget: ResponseBudget, clock: Clock) -> None:
        self.streams = streams
        self.budget = budget
        self.clock = clock
        self.groups: dict[tuple[str, str], _TailGroup] = {}
        """Keyed by path and stream ID."""

    async def wait(self, path: str, position: ReaderPosition, until_ms: int, deadline_ms: int, idle_ms: int) -> bool:
        """Wait like ``Watch.wait``, while new data may be pushed to the reader.

        Args:
            path: The stream's path.
            position: The reader's position. Updated in place after each push.
            until_ms: Monotonic time at which the wait ends if nothing is pushed.
            deadline_ms: Monotonic time at which the wait ends regardless of pushes.
            idle_ms: Each push extends the wait to this long after the push.

        Returns:
            True if the reader was woken, False on timeout.
        """
        watch, page = position.watch, position.page
        timeout_s = max(0, until_ms - self.clock.monotonic_ms()) / 1000
        if position.push is None or watch.has_changed:
            return await watch.wait(timeout_s)
        group = self.groups.get((path, page.stream_id))
        if group is not None and page.next.position < group.offset.position:
            group.disband()  # The group was created at an offset past the tail, which may never be reached.
            group = None
        if group is None:
            group = _TailGroup(self, path, page)
        elif group.offset != page.next:
            return await watch.wait(timeout_s)  # This reader is briefly ahead of the group.
        group.members[position] = None
        # The group's watch is already active, so no notification is lost when the reader's watch is suspended. On the
        # way out, the reader's watch is resumed before it leaves the group.
        watch.__exit__(None, None, None)
        try:
            # Readers of a busy stream stay in the group. Otherwise each would issue its own read, possibly ten thousand
            # at once.
            while not await watch.wait(timeout_s):
                previous_until_ms, until_ms = until_ms, min(deadline_ms, position.sent_ms + idle_ms)
                if until_ms <= previous_until_ms:  # Nothing was pushed during the wait, or the deadline has passed.
                    return False
                timeout_s = max(0, until_ms - self.clock.monotonic_ms()) / 1000
            return True
        finally:
            watch.__enter__()
            group.leave(position)


class _TailGroup:
    """The readers that wait at the tail of one stream."""

    def __init__(self, fanout: Fanout, path: str, page: Page) -> None:
        """Create the group. The caller's watch must not have fired since ``page`` was read."""
        self.offset = page.next
        self.members: dict[ReaderPosition, None] = {}
        self._fanout = fanout
        self._path = path
        self._stream_id = page.stream_id
        self._task: asyncio.Task[None] | None = None
        self._has_changed = False
        """Whether the stream has changed since the last read began."""
        self._watch = fanout.streams.watch(path)
        self._watch.set_callback(self._on_change)
        self._watch.__enter__()
        fanout.groups[path, page.stream_id] = self

    def leave(self, position: ReaderPosition) -> None:
        """Remove a reader, and close the group if it was the last one."""
        self.members.pop(position, None)
        if not self.members:
            self._close()

    def _on_change(self) -> None:
        self._has_changed = True
        if self._task is None:
            self._task = asyncio.ensure_future(self._run())

    async def _run(self) -> None:
        try:
            while self._has_changed and self.members:
                self._has_changed = False
                page = await self._read_next_page()
                if page is None:
                    break
                if page.records:
                    await self._broadcast(page)
            else:
                return
        except Exception:
            log.exception("SSE fan-out failed", extra={"fields": {"path": self._path}})
        finally:
            self._task = None
        self.disband()

    async def _read_next_page(self) -> Page | None:
        """Read the next page. Return None if it cannot be broadcast and each reader must handle it on its own."""
        fanout = self._fanout
        try:
            page = await fanout.streams.read(self._path, self.offset, fanout.budget.page_bytes(), linearizable=False)
        except ClusterError:
            return None
        if not isinstance(page, Page) or page.stream_id != self._stream_id:
            return None
        can_broadcast = page.up_to_date and not page.closed and page.size <= sse.SLICE_BYTES
        return page if can_broadcast and fanout.budget.can_send(page.size) else None

    async def _broadcast(self, page: Page) -> None:
        fanout = self._fanout
        wall_ms, now_ms = fanout.clock.wall_ms(), fanout.clock.monotonic_ms()
        event_cache: dict[str, tuple[str, bytes, bytes]] = {}  # Keyed by the reader's previous cursor.
        empty_page = replace(page, records=[], encoded={})
        members, self.offset = self.members, page.next  # Readers that join from now on already have this page.
        page_size = page.size
        count = size = 0
        for position in list(members):
            if position not in members:
                continue
            event = event_cache.get(position.cursor)
            if event is None:
                cursor = caching.advance_cursor(position.cursor, wall_ms)
                body = sse.event(page, cursor)
                if len(event_cache) * len(body) > EVENT_CACHE_BYTES:
                    event_cache.clear()
                event = event_cache[position.cursor] = cursor, body, b"%x\r\n%b\r\n" % (len(body), body)
            cursor, body, chunk = event
            assert position.push is not None
            if fanout.budget.can_send(page_size) and position.push(body, chunk):
                position.page, position.cursor, position.sent_ms = empty_page, cursor, now_ms
            else:
                del members[position]
                _detach(position)
            count, size = count + 1, size + len(body)
            if count >= SLICE_READERS or size >= SLICE_BYTES:
                count = size = 0
                await asyncio.sleep(0)
        if not members:
            self._close()

    def disband(self) -> None:
        """Wake all readers so that they continue independently, and close the group."""
        members = list(self.members)
        self.members.clear()  # Clear in place: a broadcast may be in progress and must skip these readers.
        for position in members:
            _detach(position)
        self._close()

    def _close(self) -> None:
        key = (self._path, self._stream_id)
        if self._fanout.groups.get(key) is self:
            del self._fanout.groups[key]
            self._watch.__exit__(None, None, None)


def _detach(position: ReaderPosition) -> None:
    """Resume the reader's own watch before the group's watch ends, and wake the reader."""
    position.watch.__enter__()
    position.watch.wake()
