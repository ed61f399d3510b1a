"""Execution of the live reads that arrive on a link."""

import asyncio
from functools import partial
from typing import Any

from msgspec.structs import replace

from durable_streams_cluster.api.interface import OffsetSentinel, Page, ReadRejected, StreamService
from durable_streams_cluster.routing.endpoint import Endpoint
from durable_streams_cluster.routing.link_replies import ReplyThrottle
from durable_streams_cluster.routing.messages import Follow, FollowPage, encode
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import NotFound
from durable_streams_cluster.telemetry.metrics import Metrics

IDLE_REREAD_S = 3600.0
"""Interval at which a live read of a stream without a TTL reads again, even without a notification."""
READER_MODE = "follow"
"""The key of live reads in ``Metrics.live_readers``."""


class _LiveRead:
    """The position of a live read."""

    __slots__ = ("at", "id", "is_waiting", "stream_id")

    def __init__(self, request: Follow) -> None:
        self.id = request.id
        self.at: Offset | OffsetSentinel = request.at or OffsetSentinel.NOW
        self.stream_id = ""
        self.is_waiting = False
        """Whether the read's task waits at the tail, so that notifications may push their pages."""


class FollowExecutor:
    """The executor of one link's live reads."""

    def __init__(self, link: Endpoint[Any], streams: StreamService, throttle: ReplyThrottle, metrics: Metrics) -> None:
        self._link = link
        self._streams = streams
        self._throttle = throttle
        self._metrics = metrics
        self._loop = asyncio.get_running_loop()

    async def follow(self, request: Follow) -> ReadRejected | None:
        """Send a stream's pages until it is closed, or return why it cannot be read.

        The first read is linearizable, so a client that comes from another member never sees an older state. So is one
        read per half TTL, which renews the TTL.
        """
        live, live_readers = _LiveRead(request), self._metrics.live_readers
        renewal_due_s, was_up_to_date = self._loop.time(), None
        live_readers[READER_MODE] = live_readers.get(READER_MODE, 0) + 1
        try:
            with self._streams.watch(request.path) as watch:
                watch.set_callback(partial(self._push, live))
                while True:
                    started_s = self._loop.time()
                    renews = started_s >= renewal_due_s
                    read = partial(self._streams.read, request.path, live.at, linearizable=renews)
                    page = await self._throttle.read_when_sendable(request.id, read, None)
                    if not isinstance(page, Page):
                        return page
                    if live.stream_id not in ("", page.stream_id):
                        return NotFound()
                    if renews:
                        renewal_due_s = started_s + (page.ttl_s / 2 if page.ttl_s else IDLE_REREAD_S)
                    if page.records or page.closed or page.up_to_date != was_up_to_date:
                        self._link.send(encode(FollowPage(request.id, replace(page, encoded={}))), request.id)
                    if page.closed:
                        return None
                    live.at, live.stream_id, was_up_to_date = page.next, page.stream_id, page.up_to_date
                    del page
                    live.is_waiting = was_up_to_date
                    if not await watch.wait(renewal_due_s - self._loop.time() if was_up_to_date else 0):
                        renewal_due_s = 0.0 if was_up_to_date else renewal_due_s
                    live.is_waiting = False
        finally:
            live_readers[READER_MODE] -= 1

    def _push(self, live: _LiveRead, page: Page | None) -> bool:
        """Send the page of a notification if it continues the live read. Otherwise the read's task takes over."""
        if page is None or not live.is_waiting or page.closed:
            return False
        size = page.next.position - page.start.position
        if page.start != live.at or page.stream_id != live.stream_id or not self._link.has_capacity(size, live.id):
            return False
        live.at = page.next
        self._metrics.read_bytes += size
        self._link.send(encode(FollowPage(live.id, replace(page, encoded={}) if page.encoded else page)), live.id)
        return True
