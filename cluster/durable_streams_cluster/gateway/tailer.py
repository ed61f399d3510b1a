"""One upstream live read per watched stream, shared by all of the gateway's readers.

The read resumes transparently after a leader change or a switch to another node. Readers at the tail receive each new
page with its notification. Readers that lag slightly read from the ``tail_cache``.
"""

import asyncio
import logging

from durable_streams_client import errors, types
from durable_streams_client.transport.grpc.follower import Follower, LiveRead
from durable_streams_client.types import NOW
from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.api.watch import NotificationQueue, Notify
from durable_streams_cluster.gateway import convert
from durable_streams_cluster.gateway.tail_cache import TailCache
from durable_streams_cluster.telemetry.metrics import LatencySampler

log = logging.getLogger(__name__)

LINGER_S = 10.0
"""Time that a tailer keeps running after its last reader leaves, because a long-poll client usually returns soon.

Tailers of streams with a TTL do not linger, because their open upstream read would keep renewing the TTL.
"""
MAX_LINGERING_TAILERS = 1000
"""If the pool has more tailers than this, a tailer stops as soon as its last reader leaves.

Each tailer holds an upstream read, and a node allows a limited number of them (``grpc_api.follow``).
"""
UNREACHABLE_TIMEOUT_S = 15.0
"""Live reads fail when no node has been reachable for this long."""
MIN_BACKOFF_S, MAX_BACKOFF_S = 0.05, 1.0
"""Bounds of the exponential backoff between attempts."""
MAX_CACHE_BYTES = 2 * 1024 * 1024
"""Maximum size of one stream's tail cache."""


class TailerPool:
    """The gateway's tailers, one per watched stream, and the memory budget that their caches share."""

    def __init__(self, follower: Follower, max_bytes: int, delivery_sampler: LatencySampler) -> None:
        """Create an empty pool whose caches may hold ``max_bytes`` in total."""
        self._follower = follower
        self._max_bytes = max_bytes
        self._tailers: dict[str, Tailer] = {}
        """Tailers by path, from least to most recently updated."""
        self._size = 0
        self.notifications = NotificationQueue(delivery_sampler)
        self.follow_errors = 0
        """Number of upstream reads that failed before the end of their stream."""

    def __len__(self) -> int:
        return len(self._tailers)

    def get(self, path: str) -> "Tailer | None":
        """Return the stream's tailer, or None if it has none."""
        return self._tailers.get(path)

    def observe(self, path: str, page: Page) -> None:
        """Tell the stream's tail cache, if there is one, about a page that was read directly from the cluster."""
        tailer = self._tailers.get(path)
        if tailer is not None:
            tailer.cache.observe(page)

    def register(self, path: str, token: object, notify: Notify) -> None:
        """Register a reader's callback for changes to a stream, and start a tailer if necessary.

        ``token`` is any hashable object that identifies the reader. Pass the same object to :meth:`remove`.
        """
        tailer = self._tailers.get(path)
        if tailer is None:
            tailer = self._tailers[path] = Tailer(path, self._follower, self)
        tailer.add(token, notify)

    def remove(self, path: str, token: object) -> None:
        """Unregister a reader. Unknown readers are ignored."""
        tailer = self._tailers.get(path)
        if tailer is not None:
            tailer.remove(token)

    def on_cache_resized(self, tailer: "Tailer", delta_bytes: int) -> None:
        """Account for a change in a cache's size, and empty the least recently updated caches while over budget."""
        if self._tailers.get(tailer.path) is tailer:
            self._tailers[tailer.path] = self._tailers.pop(tailer.path)
        self._size += delta_bytes
        candidates = iter(self._tailers.values())
        while self._size > self._max_bytes and (victim := next(candidates, None)) is not None:
            self._size -= victim.cache.size
            victim.cache.trim(0)

    def discard(self, tailer: "Tailer") -> None:
        """Remove a tailer that has finished or has no readers, and release its cache."""
        if self._tailers.get(tailer.path) is tailer:
            del self._tailers[tailer.path]
        self._size -= tailer.cache.size
        tailer.cache.clear()

    async def aclose(self) -> None:
        """Stop all tailers and wait for their tasks to finish."""
        tailers = tuple(self._tailers.values())
        for tailer in tailers:
            tailer.stop()
        await asyncio.gather(*(tailer.task for tailer in tailers), return_exceptions=True)


class Tailer:
    """An upstream read that follows one stream from its tail, fills a cache and notifies readers.

    Pages arrive through a callback. The tailer's task only restarts the read after it has ended.
    """

    def __init__(self, path: str, follower: Follower, pool: TailerPool) -> None:
        self.path = path
        self.cache = TailCache()
        self.error: errors.DurableStreamError | None = None
        """The error to report to readers while the cluster is unreachable or rejects the gateway's token."""
        self._follower = follower
        self._pool = pool
        self._readers: dict[object, Notify] = {}
        self._read: LiveRead | None = None
        self._linger_timer: asyncio.TimerHandle | None = None
        self._failing_since_s: float | None = None
        """Event loop time of the first failure since the last page was received."""
        self._backoff_s = MIN_BACKOFF_S
        """Delay before the next attempt."""
        self.task = asyncio.ensure_future(self._run())

    def add(self, reader: object, notify: Notify) -> None:
        """Register a reader. ``notify`` is called whenever the stream may have changed."""
        self._readers[reader] = notify
        if self._linger_timer is not None:
            self._linger_timer.cancel()
            self._linger_timer = None

    def remove(self, reader: object) -> None:
        """Unregister a reader. Unknown readers are ignored: they may belong to an earlier tailer of this path."""
        if self._readers.pop(reader, None) is None or self._readers:
            return
        if self.cache.end is None or self.cache.ttl_s is not None or len(self._pool) > MAX_LINGERING_TAILERS:
            self.stop()
        else:
            self._linger_timer = asyncio.get_running_loop().call_later(LINGER_S, self.stop)

    def stop(self) -> None:
        """Cancel the upstream read and leave the pool."""
        if self._read is not None:
            self._read.cancel()
        self.task.cancel()
        self._pool.discard(self)

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                await self._follow()
            except Exception as error:
                self._pool.follow_errors += 1
                self._failing_since_s = loop.time() if self._failing_since_s is None else self._failing_since_s
                self._on_failure(error, loop.time() - self._failing_since_s)
            else:
                if not self._readers:
                    self._pool.discard(self)
                    return
                # The stream is closed. Its readers will notice and leave. Any that remain are reading a new stream at
                # the same path.
                self._backoff_s = MAX_BACKOFF_S
                self._reset_cache()
            await asyncio.sleep(self._backoff_s)
            self._backoff_s = min(2 * self._backoff_s, MAX_BACKOFF_S)

    async def _follow(self) -> None:
        """Read pages into the cache until the stream is closed."""
        offset = str(self.cache.end) if self.cache.end is not None else NOW
        ended: asyncio.Queue[Exception | None] = asyncio.Queue()
        self._read = self._follower.start(self.path, offset, 0, self._on_page, ended.put_nowait)
        if (error := await ended.get()) is not None:
            raise error

    def _on_page(self, received: types.Page) -> None:
        page = convert.to_page(received)
        self._failing_since_s, self._backoff_s, self.error = None, MIN_BACKOFF_S, None
        old_size = self.cache.size
        if self.cache.add(page):
            self.cache.trim(MAX_CACHE_BYTES)
            self._pool.on_cache_resized(self, self.cache.size - old_size)
            self._notify_readers(page if page.records and page.up_to_date and page.is_contiguous else None)

    def _on_failure(self, error: Exception, failing_for_s: float) -> None:
        match error:
            case errors.DurableStreamError(retryable=True):
                if failing_for_s >= UNREACHABLE_TIMEOUT_S:
                    self.error = error
                    self._notify_readers()
            case errors.AuthenticationError() | errors.PermissionDeniedError():
                self.error = error
                self._reset_cache()
            case errors.DurableStreamError():  # The stream was deleted or replaced.
                self.error = None
                self._reset_cache()
            case _:
                if not failing_for_s:
                    log.error(
                        "upstream follow failed unexpectedly; will retry",
                        exc_info=error,
                        extra={"fields": {"path": self.path}},
                    )
                self._reset_cache()

    def _reset_cache(self) -> None:
        """Clear the cache and notify the readers, which then read directly from the cluster."""
        old_size = self.cache.size
        self.cache.clear()
        self._pool.on_cache_resized(self, -old_size)
        self._notify_readers()

    def _notify_readers(self, page: Page | None = None) -> None:
        self._pool.notifications.put(self.path, self._readers, page)
        self._pool.notifications.deliver_soon()
