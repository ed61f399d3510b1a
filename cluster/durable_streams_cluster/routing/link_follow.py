"""Execution of the live reads that arrive on a link."""

from functools import partial

from msgspec.structs import replace

from durable_streams_cluster.api.interface import OffsetSentinel, Page, ReadRejected, StreamService
from durable_streams_cluster.api.live_cursor import LiveCursor
from durable_streams_cluster.routing.link_replies import ReplyThrottle
from durable_streams_cluster.routing.messages import Follow, FollowPage, encode

READER_MODE = "follow"
"""The key of live reads in ``Metrics.live_readers``."""


async def follow_stream(request: Follow, streams: StreamService, throttle: ReplyThrottle) -> ReadRejected | None:
    """Send a stream's pages until it is closed, or return why it cannot be read."""
    live_readers = throttle.metrics.live_readers
    push = partial(_push, throttle, request.id)
    live_readers[READER_MODE] = live_readers.get(READER_MODE, 0) + 1
    try:
        with LiveCursor(streams, request.path, request.at or OffsetSentinel.NOW) as cursor:
            while isinstance(page := await throttle.read_when_sendable(request.id, cursor.read, None), Page):
                cursor.advance(page)  # Even an empty page may report a new lifetime.
                throttle.link.send(encode(FollowPage(request.id, replace(page, encoded={}))), request.id)
                if page.closed:
                    return None
                del page  # An idle read must not hold its last page.
                await cursor.wait(push=push)
            return page
    finally:
        live_readers[READER_MODE] -= 1


def _push(throttle: ReplyThrottle, request_id: int, page: Page) -> bool:
    """Send a page if the link has capacity for it. The last page is left to the task, which must then end."""
    size = page.next.position - page.start.position
    if page.closed or not throttle.link.has_capacity(size, request_id):
        return False
    throttle.metrics.read_bytes += size
    throttle.link.send(encode(FollowPage(request_id, replace(page, encoded={}) if page.encoded else page)), request_id)
    return True
