"""Direct delivery to an SSE reader at the tail: the watch's callback writes each new page to the connection.

This needs no task switch and no read. If a page cannot be pushed, for any reason, the reader's task resumes and
continues from the last pushed offset.
"""

from collections.abc import Callable, Mapping
from typing import Any

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.api.interface import Page, Watch
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.http_api import caching, sse
from durable_streams_cluster.telemetry.metrics import Metrics

Push = Callable[[bytes], bool]
"""Writes part of a response body immediately.

Returns False without writing if the client has disconnected or has not read the previous data.
"""

_EXTENSION = "durable-streams.push"


def push_extension(push: Push) -> dict[str, dict[object, object]]:
    """Return the ASGI scope extensions through which ``http_server`` provides a ``Push``."""
    return {_EXTENSION: {"push": push}}


def get_push(scope: Mapping[str, Any]) -> Push | None:
    """Return the request's ``Push``, or None if the server does not provide one."""
    push: Push | None = scope.get("extensions", {}).get(_EXTENSION, {}).get("push")
    return push


class SsePusher:
    """The position of one SSE reader, which advances as pages are pushed to it.

    Attributes:
        offset: The offset after the last page sent.
        cursor: The cursor for control events.
        sent_ms: Monotonic time of the last write to the reader.
    """

    __slots__ = ("_budget", "_clock", "_metrics", "_push", "_stream_id", "cursor", "offset", "sent_ms")

    def __init__(
        self, push: Push | None, budget: ResponseBudget, clock: Clock, metrics: Metrics, first_page: Page, cursor: str
    ) -> None:
        """Start at the beginning of ``first_page``. Without ``push``, every notification ends the wait."""
        self._push = push
        self._budget = budget
        self._clock = clock
        self._metrics = metrics
        self._stream_id = first_page.stream_id
        self.offset = first_page.start
        self.cursor = cursor
        self.sent_ms = clock.monotonic_ms()

    async def wait(self, watch: Watch, until_ms: int, deadline_ms: int, idle_ms: int) -> bool:
        """Wait like ``Watch.wait``, and push new pages meanwhile.

        Args:
            watch: The reader's watch.
            until_ms: Monotonic time at which the wait ends if nothing is pushed.
            deadline_ms: Monotonic time at which the wait ends regardless of pushes.
            idle_ms: Each push extends the wait to this long after the push.

        Returns:
            True if the reader was woken, False on timeout.
        """
        if self._push is not None:
            watch.set_callback(self._try_push)
        try:
            while not await watch.wait(max(0, until_ms - self._clock.monotonic_ms()) / 1000):
                previous_until_ms, until_ms = until_ms, min(deadline_ms, self.sent_ms + idle_ms)
                if until_ms <= previous_until_ms:  # Nothing was pushed during the wait, or the deadline has passed.
                    return False
                self.advance_cursor()
            return True
        finally:
            watch.set_callback(None)

    def advance_cursor(self) -> None:
        """Advance the cursor to the current interval."""
        self.cursor = caching.advance_cursor(self.cursor, self._clock.wall_ms())

    def _try_push(self, page: Page | None) -> bool:
        if page is None or page.closed or page.stream_id != self._stream_id:
            return False
        if page.start != self.offset and (page := page.slice_from(self.offset)) is None:
            return False
        event = sse.event(page, self.cursor)
        assert self._push is not None
        if not (self._budget.can_send(len(event)) and self._push(event)):
            return False
        self._metrics.read_bytes += page.next.position - page.start.position  # Cheaper than ``page.size``.
        self.offset, self.sent_ms = page.next, self._clock.monotonic_ms()
        return True
