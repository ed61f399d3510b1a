"""Execution of the live reads that arrive on a link."""

from functools import partial
from typing import Any

from msgspec.structs import replace

from durable_streams_cluster.api.interface import OffsetSentinel, Page, ReadRejected, StreamService
from durable_streams_cluster.api.live_cursor import LiveCursor
from durable_streams_cluster.routing.endpoint import Endpoint
from durable_streams_cluster.routing.link_replies import ReplyThrottle
from durable_streams_cluster.routing.messages import Follow, FollowPage, encode
from durable_streams_cluster.telemetry.metrics import Metrics

READER_MODE = "follow"
"""The key of live reads in ``Metrics.live_readers``."""


class FollowExecutor:
    """The executor of one link's live reads."""

    def __init__(self, link: Endpoint[Any], streams: StreamService, throttle: ReplyThrottle, metrics: Metrics) -> None:
        self._link = link
        self._streams = streams
        self._throttle = throttle
        self._metrics = metrics

    async def follow(self, request: Follow) -> ReadRejected | None:
        """Send a stream's pages until it is closed, or return why it cannot be read."""
        live_readers, push = self._metrics.live_readers, partial(self._push, request.id)
        live_readers[READER_MODE] = live_readers.get(READER_MODE, 0) + 1
        try:
            with LiveCursor(self._streams, request.path, request.at or OffsetSentinel.NOW) as cursor:
                while isinstance(page := await self._throttle.read_when_sendable(request.id, cursor.read, None), Page):
                    if cursor.advance(page):
                        self._link.send(encode(FollowPage(request.id, replace(page, encoded={}))), request.id)
                    if page.closed:
                        return None
                    del page  # An idle read must not hold its last page.
                    await cursor.wait(push=push)
                return page
        finally:
            live_readers[READER_MODE] -= 1

    def _push(self, request_id: int, page: Page) -> bool:
        """Send a page if the link has capacity for it. The last page is left to the task, which must then end."""
        size = page.next.position - page.start.position
        if page.closed or not self._link.has_capacity(size, request_id):
            return False
        self._metrics.read_bytes += size
        self._link.send(encode(FollowPage(request_id, replace(page, encoded={}) if page.encoded else page)), request_id)
        return True
