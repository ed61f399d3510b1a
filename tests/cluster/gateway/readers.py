"""A live reader like those of the HTTP API: it registers a watch, reads linearizably, then reads on each change."""

import asyncio

from durable_streams_cluster.api.interface import OffsetSentinel, Page, ReadRejected, StreamService
from durable_streams_cluster.api.page_reservation import release_page
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.streams.offsets import Offset

WAIT_TIMEOUT_S = 1e6
"""Effectively infinite, so that a timeout cannot hide a lost notification."""


class LiveReader:
    """A live read of one stream that records the data it receives."""

    def __init__(
        self, streams: StreamService, path: str = "s", offset: Offset | OffsetSentinel = OffsetSentinel.START
    ) -> None:
        self._streams = streams
        self._path = path
        self._offset = offset
        self.data = b""
        self.pages: list[Page] = []
        self.end_reason: Page | ReadRejected | ClusterError | None = None
        """The reason the read ended: the page of a closed or replaced stream, a rejection, or a cluster error."""
        self.opened = asyncio.Event()
        """Set when the first read has completed."""
        self.task = asyncio.ensure_future(self._run())

    @property
    def stream_id(self) -> str:
        return self.pages[0].stream_id if self.pages else ""

    async def _run(self) -> None:
        with self._streams.watch(self._path) as watch:
            is_follow_up = False
            while self.end_reason is None:
                try:
                    page = await self._streams.read(self._path, self._offset, linearizable=not is_follow_up)
                except ClusterError as error:
                    self.end_reason = error
                    return
                finally:
                    self.opened.set()
                if not isinstance(page, Page) or page.stream_id != (self.stream_id or page.stream_id):
                    self.end_reason = page
                    return
                if self.pages and not self.pages[-1].up_to_date:
                    assert page.bodies, "got an empty page after a page that was not up to date"
                release_page()
                self.pages.append(page)
                self.data += b"".join(page.bodies)
                self._offset = page.next
                if page.closed:
                    self.end_reason = page
                is_follow_up = True
                if page.up_to_date and not page.closed:
                    assert await watch.wait(WAIT_TIMEOUT_S), "lost a notification"

    async def stop(self) -> None:
        self.task.cancel()
        await asyncio.wait({self.task})
