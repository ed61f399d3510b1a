"""Direct delivery to an SSE reader at the tail: each page that its ``LiveCursor`` pushes is written at once."""

from collections.abc import Callable

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.api.live_cursor import PushPage
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.http_api import caching, sse
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.telemetry.metrics import Metrics

Push = Callable[[bytes], bool]
"""Writes part of a response body immediately.

Returns False without writing if the client has disconnected or has not read the previous data.
"""

PUSH_KEY = "durable-streams.push"
"""The ASGI scope key under which ``http_server`` provides a ``Push``."""


class SsePusher:
    """The writer of the pages that are pushed to one SSE reader.

    Attributes:
        cursor: The ``streamCursor`` of control events.
        sent_ms: Monotonic time of the last write to the reader.
    """

    __slots__ = ("_budget", "_clock", "_metrics", "_push", "_wants_base64", "cursor", "sent_ms")

    def __init__(
        self,
        push: Push | None,
        budget: ResponseBudget,
        clock: Clock,
        metrics: Metrics,
        cursor: str,
        *,
        wants_base64: bool,
    ) -> None:
        self._wants_base64 = wants_base64
        self._push = push
        self._budget = budget
        self._clock = clock
        self._metrics = metrics
        self.cursor = cursor
        self.sent_ms = clock.monotonic_ms()

    @property
    def push_page(self) -> PushPage | None:
        """The function that pushes a page, or None if the server provides no ``Push``."""
        return self._try_push if self._push is not None else None

    def advance_cursor(self) -> None:
        """Advance the ``streamCursor`` to the current interval."""
        self.cursor = caching.advance_cursor(self.cursor, self._clock.wall_ms())

    def _try_push(self, page: Page) -> bool:
        if page.closed:  # The reader's task must end the response.
            return False
        if self._wants_base64:
            page = sse.as_binary(page)
        if "sse" not in page.encoded and not sse.is_small(page):
            return False
        event = sse.event(page, self.cursor)
        assert self._push is not None
        if not (self._budget.can_send(len(event)) and self._push(event)):
            return False
        self._metrics.read_bytes += page.next.position - page.start.position  # Cheaper than ``page.size``.
        self.sent_ms = self._clock.monotonic_ms()
        return True
