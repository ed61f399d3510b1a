"""A live reader like those of the HTTP API: it registers a watch, reads linearizably, then reads on each change."""

import asyncio

from durable_streams_cluster.api.interface import From, Page, ReadRejected, Streams
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.streams.offsets import Offset

NEVER_S = 1e6
"""Effectively infinite, so that a timeout cannot hide a lost notification."""


class Watcher:
    """A live read of one stream that records the data it receives."""

    def __init__(self, streams: Streams, path: str = "s", at: Offset | From = From.START) -> None:
        self._streams = streams
        self._path = path
        self._at = at
        self.got = b""
        self.pages: list[Page] = []
        self.ended: Page | ReadRejected | ClusterError | None = None
        """The reason the read ended: the page of a closed or replaced stream, a rejection, or a cluster error."""
        self.is_open = asyncio.Event()
        """Set when the first read has completed."""
        self.task = asyncio.ensure_future(self._run())

    @property
    def stream(self) -> str:
        return self.pages[0].stream if self.pages else ""

    async def _run(self) -> None:
        with self._streams.watch(self._path) as watch:
            woken = False
            while self.ended is None:
                try:
                    page = await self._streams.read(self._path, self._at, fresh=not woken)
                except ClusterError as error:
                    self.ended = error
                    return
                finally:
                    self.is_open.set()
                if not isinstance(page, Page) or page.stream != (self.stream or page.stream):
                    self.ended = page
                    return
                if self.pages and not self.pages[-1].up_to_date:
                    assert page.bodies, "got an empty page after a page that was not up to date"
                self.pages.append(page)
                self.got += b"".join(page.bodies)
                self._at = page.next
                if page.closed:
                    self.ended = page
                woken = True
                if page.up_to_date and not page.closed:
                    assert await watch.wait(NEVER_S), "lost a notification"

    async def leave(self) -> None:
        self.task.cancel()
        await asyncio.wait({self.task})
