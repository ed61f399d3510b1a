"""One upstream live read per watched stream, shared by all of the gateway's readers.

The read resumes transparently after a leader change or a switch to another node. Readers are notified of new data and
read it from the ``tail_cache``.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable

from durable_streams_client import errors
from durable_streams_client.transport.base import Transport
from durable_streams_client.types import NOW
from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.gateway import convert
from durable_streams_cluster.gateway.tail_cache import Recent

log = logging.getLogger(__name__)

LINGER_S = 10.0
"""Time that a tailer keeps running after its last reader leaves, because the next long-poll usually follows at once.

Tailers of streams with a TTL do not linger, since an open read renews the TTL.
"""
MANY = 1000
"""Tailers do not linger while there are more than this many.

Each one holds a gRPC call, and a node allows 10,000 calls across all its clients.
"""
CUT_OFF_S = 15.0
"""Live reads fail when no node has been reachable for this long (DESIGN: Cut off)."""
FIRST_WAIT_S, MOST_WAIT_S = 0.05, 1.0
"""Bounds of the exponential backoff between attempts."""
TAIL_BYTES = 2 * 1024 * 1024
"""Maximum size of one stream's tail cache."""


class Tails:
    """The gateway's tailers, one per watched stream, and the memory budget that their caches share."""

    def __init__(self, transport: Transport, most_bytes: int) -> None:
        """Create an empty pool whose caches may hold ``most_bytes`` in total."""
        self._transport = transport
        self._most_bytes = most_bytes
        self._tails: dict[str, Tail] = {}
        """Tailers by path, from least to most recently updated."""
        self._size = 0
        self.broken = 0
        """Number of upstream reads that failed before the end of their stream."""

    def __len__(self) -> int:
        return len(self._tails)

    def of(self, path: str) -> "Tail | None":
        """Return the stream's tailer, or None if it has none."""
        return self._tails.get(path)

    def hear(self, path: str, page: Page) -> None:
        """Report a page that was read directly from the cluster to the stream's tail cache, if there is one."""
        tail = self._tails.get(path)
        if tail is not None:
            tail.recent.hear(page)

    def register(self, path: str, token: object, wake: Callable[[], None]) -> None:
        """Register a reader's callback for changes to a stream, and start a tailer if necessary."""
        tail = self._tails.get(path)
        if tail is None:
            tail = self._tails[path] = Tail(path, self._transport, self)
        tail.add(token, wake)

    def remove(self, path: str, token: object) -> None:
        """Unregister a reader. Unknown readers are ignored."""
        tail = self._tails.get(path)
        if tail is not None:
            tail.remove(token)

    def took(self, tail: "Tail", more_bytes: int) -> None:
        """Account for a change in a cache's size, and empty the least recently updated caches while over budget."""
        if self._tails.get(tail.path) is tail:
            self._tails[tail.path] = self._tails.pop(tail.path)
        self._size += more_bytes
        others = iter(self._tails.values())
        while self._size > self._most_bytes and (other := next(others, None)) is not None:
            self._size -= other.recent.size
            other.recent.keep(0)

    def drop(self, tail: "Tail") -> None:
        """Remove a tailer that has finished or has no readers, and release its cache."""
        if self._tails.get(tail.path) is tail:
            del self._tails[tail.path]
        self._size -= tail.recent.size
        tail.recent.forget()

    async def aclose(self) -> None:
        """Stop all tailers and wait for their tasks to finish."""
        tails = tuple(self._tails.values())
        for tail in tails:
            tail.end()
        await asyncio.gather(*(tail.task for tail in tails), return_exceptions=True)


class Tail:
    """A background task that follows one stream from its tail, fills a cache and notifies readers."""

    def __init__(self, path: str, transport: Transport, tails: Tails) -> None:
        self.path = path
        self.recent = Recent()
        self.lost: errors.DurableStreamError | None = None
        """The error to report to readers while the cluster is unreachable or rejects the gateway's token."""
        self._transport = transport
        self._tails = tails
        self._readers: dict[object, Callable[[], None]] = {}
        self._lingering: asyncio.TimerHandle | None = None
        self._broken_s: float | None = None
        """Event loop time of the first failure since the last page was received."""
        self._wait_s = FIRST_WAIT_S
        """Delay before the next attempt."""
        self.task = asyncio.ensure_future(self._run())

    def add(self, reader: object, wake: Callable[[], None]) -> None:
        """Register a reader. ``wake`` is called whenever the stream may have changed."""
        self._readers[reader] = wake
        if self._lingering is not None:
            self._lingering.cancel()
            self._lingering = None

    def remove(self, reader: object) -> None:
        """Unregister a reader. Unknown readers are ignored: they may belong to an earlier tailer of this path."""
        if self._readers.pop(reader, None) is None or self._readers:
            return
        if self.recent.end is None or self.recent.ttl_s is not None or len(self._tails) > MANY:
            self.end()
        else:
            self._lingering = asyncio.get_running_loop().call_later(LINGER_S, self.end)

    def end(self) -> None:
        """Cancel the upstream read and leave the pool."""
        self.task.cancel()
        self._tails.drop(self)

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                await self._follow()
            except Exception as error:
                self._tails.broken += 1
                self._broken_s = loop.time() if self._broken_s is None else self._broken_s
                self._failed(error, loop.time() - self._broken_s)
            else:
                if not self._readers:
                    self._tails.drop(self)
                    return
                # The stream is closed. Its readers will notice and leave. Any that remain are reading a new stream at
                # the same path.
                self._wait_s = MOST_WAIT_S
                self._begin_anew()
            await asyncio.sleep(self._wait_s)
            self._wait_s = min(2 * self._wait_s, MOST_WAIT_S)

    async def _follow(self) -> None:
        """Read pages into the cache until the stream is closed."""
        at = self.recent.end
        pages = self._transport.follow(self.path, str(at) if at is not None else NOW, 0)
        async with contextlib.aclosing(pages):
            async for page in pages:
                self._take(convert.page_of(page))
                del page

    def _take(self, page: Page) -> None:
        self._broken_s, self._wait_s, self.lost = None, FIRST_WAIT_S, None
        before = self.recent.size
        if self.recent.add(page):
            self.recent.keep(TAIL_BYTES)
            self._tails.took(self, self.recent.size - before)
            self._wake()

    def _failed(self, error: Exception, for_s: float) -> None:
        match error:
            case errors.DurableStreamError(retryable=True):
                if for_s >= CUT_OFF_S:
                    self.lost = error
                    self._wake()
            case errors.AuthenticationError() | errors.PermissionDeniedError():
                self.lost = error
                self._begin_anew()
            case errors.DurableStreamError():  # The stream was deleted or replaced.
                self.lost = None
                self._begin_anew()
            case _:
                if not for_s:
                    log.error(
                        "upstream follow failed unexpectedly; will retry",
                        exc_info=error,
                        extra={"fields": {"path": self.path}},
                    )
                self._begin_anew()

    def _begin_anew(self) -> None:
        """Clear the cache and notify the readers, which then read directly from the cluster."""
        before = self.recent.size
        self.recent.forget()
        self._tails.took(self, -before)
        self._wake()

    def _wake(self) -> None:
        for wake in tuple(self._readers.values()):
            wake()
