"""One upstream live read per watched stream, shared by all of the readers in this process.

The read resumes transparently after a leader change or a switch to another member. Readers at the tail receive each new
page with its notification. Readers that lag slightly read from the ``tail_cache``.
"""

import asyncio
from collections.abc import Callable
from contextvars import copy_context

from durable_streams_cluster.api.interface import Page, ReadRejected
from durable_streams_cluster.api.watch import NotificationQueue, Notify
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.routing.client_link import OnFollowEnd
from durable_streams_cluster.routing.tail_cache import TailCache
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.telemetry.metrics import LatencySampler

LINGER_S = 10.0
"""Time that a tailer keeps running after its last reader leaves, because a long-poll client usually returns soon.

Tailers of streams with a TTL do not linger, because their open upstream read would keep renewing the TTL.
"""
MAX_LINGERING_TAILERS = 1000
"""If the pool has more tailers than this, a tailer stops as soon as its last reader leaves.

Each tailer holds an upstream read, and a link allows a limited number of them.
"""
UNREACHABLE_TIMEOUT_S = 15.0
"""Live reads fail when no member has been reachable for this long."""
MIN_BACKOFF_S = 0.05
MAX_BACKOFF_S = 1.0
"""Bounds of the exponential backoff between attempts."""
MAX_CACHE_BYTES = 2 * 1024 * 1024
"""Maximum size of one stream's tail cache."""

StartFollow = Callable[[str, Offset | None, Callable[[Page], None], OnFollowEnd], Callable[[], None]]
"""Starts an upstream read of a path, at an offset or the tail, and returns its cancel function. Raises ClusterError."""


class TailerPool:
    """The tailers of one shard, one per watched stream, and the memory budget that their caches share."""

    def __init__(self, start_follow: StartFollow, max_bytes: int, delivery_sampler: LatencySampler) -> None:
        """Create an empty pool whose caches may hold ``max_bytes`` in total."""
        self._start_follow = start_follow
        self._max_bytes = max_bytes
        self._tailers: dict[str, Tailer] = {}
        """Tailers by path, from least to most recently updated."""
        self._size = 0
        self._find_successor: Callable[[str], TailerPool] | None = None
        self.notifications = NotificationQueue(delivery_sampler)
        self.follow_errors = 0
        """Number of upstream reads that failed before the end of their stream."""

    def __len__(self) -> int:
        return len(self._tailers)

    def get(self, path: str) -> Tailer | None:
        """Return the stream's tailer, or None if it has none."""
        return self._tailers.get(path)

    def observe(self, path: str, page: Page) -> None:
        """Tell the stream's tail cache, if there is one, about a page that was read directly from the shard."""
        tailer = self._tailers.get(path)
        if tailer is not None:
            tailer.cache.observe(page)

    def register(self, path: str, token: object, notify: Notify) -> None:
        """Register a reader's callback for changes to a stream, and start a tailer if necessary.

        ``token`` is any hashable object that identifies the reader. Pass the same object to :meth:`remove`.
        """
        if self._find_successor is not None:
            self._find_successor(path).register(path, token, notify)
            return
        tailer = self._tailers.get(path)
        if tailer is None:
            tailer = self._tailers[path] = Tailer(path, self._start_follow, self)
            tailer.resume()
        tailer.add(token, notify)

    def remove(self, path: str, token: object) -> None:
        """Unregister a reader. Unknown readers are ignored."""
        if self._find_successor is not None:
            self._find_successor(path).remove(path, token)
        elif (tailer := self._tailers.get(path)) is not None:
            tailer.remove(token)

    def hand_over(self, find_successor: Callable[[str], TailerPool]) -> None:
        """Move all current and future readers to the pool that ``find_successor`` returns for their path.

        The first page of a new tailer notifies its readers, so they miss no change.
        """
        self._find_successor = find_successor
        for path, tailer in self._tailers.items():
            for token, notify in tailer.readers.items():
                self.register(path, token, notify)
        self.close()

    def on_cache_resized(self, tailer: Tailer, delta_bytes: int) -> None:
        """Account for a change in a cache's size, and empty the least recently updated caches while over budget."""
        if self._tailers.get(tailer.path) is tailer:
            self._tailers[tailer.path] = self._tailers.pop(tailer.path)
        self._size += delta_bytes
        if self._size <= self._max_bytes:
            return
        candidates = iter(self._tailers.values())
        while self._size > self._max_bytes and (victim := next(candidates, None)) is not None:
            self._size -= victim.cache.memory_bytes
            victim.cache.trim(0)

    def discard(self, tailer: Tailer) -> None:
        """Remove a tailer that has finished or has no readers, and release its cache."""
        if self._tailers.get(tailer.path) is tailer:
            del self._tailers[tailer.path]
        self._size -= tailer.cache.memory_bytes
        tailer.cache.clear()

    def resume(self) -> None:
        """Restart the upstream reads that have ended, without waiting for their backoff."""
        for tailer in tuple(self._tailers.values()):
            tailer.resume()

    def close(self) -> None:
        """Stop all tailers."""
        for tailer in tuple(self._tailers.values()):
            tailer.stop()


class Tailer:
    """An upstream read that follows one stream from its tail, fills a cache and notifies readers."""

    def __init__(self, path: str, start_follow: StartFollow, pool: TailerPool) -> None:
        self.path = path
        self.cache = TailCache()
        self.error: ClusterError | None = None
        """The error to report to readers while the shard is unreachable or refuses the read."""
        self._start_follow = start_follow
        self._pool = pool
        self._context = copy_context()
        """The context of the first reader, whose principal is charged for every attempt."""
        self.readers: dict[object, Notify] = {}
        self._cancel_follow: Callable[[], None] | None = None
        """Cancels the upstream read. None while there is none."""
        self._linger_timer: asyncio.TimerHandle | None = None
        self._retry_timer: asyncio.TimerHandle | None = None
        self._failing_since_s: float | None = None
        """Event loop time of the first failure since the last page was received."""
        self._backoff_s = MIN_BACKOFF_S
        """Delay before the next attempt."""

    def add(self, reader: object, notify: Notify) -> None:
        """Register a reader. ``notify`` is called whenever the stream may have changed."""
        self.readers[reader] = notify
        if self._linger_timer is not None:
            self._linger_timer.cancel()
            self._linger_timer = None

    def remove(self, reader: object) -> None:
        """Unregister a reader. Unknown readers are ignored: they may belong to an earlier tailer of this path."""
        if self.readers.pop(reader, None) is None or self.readers:
            return
        if self.cache.end is None or self.cache.ttl_s is not None or len(self._pool) > MAX_LINGERING_TAILERS:
            self.stop()
        else:
            self._linger_timer = asyncio.get_running_loop().call_later(LINGER_S, self.stop)

    def resume(self) -> None:
        """Start the upstream read after the last page received, unless it is running."""
        if self._cancel_follow is not None:
            return
        if self._retry_timer is not None:
            self._retry_timer.cancel()
        try:
            self._cancel_follow = self._context.run(
                self._start_follow, self.path, self.cache.end, self._on_page, self._on_end
            )
        except ClusterError as error:
            self._on_end(error)

    def stop(self) -> None:
        """Cancel the upstream read and leave the pool."""
        if self._cancel_follow is not None:
            self._cancel_follow()
        for timer in (self._linger_timer, self._retry_timer):
            if timer is not None:
                timer.cancel()
        self._pool.discard(self)

    def _on_page(self, page: Page) -> None:
        self._failing_since_s = None
        self._backoff_s = MIN_BACKOFF_S
        self.error = None
        cache = self.cache
        old_size = cache.memory_bytes
        if cache.add(page):
            if cache.size > MAX_CACHE_BYTES:
                cache.trim(MAX_CACHE_BYTES)
            self._pool.on_cache_resized(self, cache.memory_bytes - old_size)
            self._notify_readers(page if page.records and page.up_to_date and page.is_contiguous else None)
            if self._linger_timer is not None and page.ttl_s is not None:  # The stream has just been given a TTL.
                self._linger_timer.cancel()
                self._linger_timer = asyncio.get_running_loop().call_later(0, self.stop)

    def _on_end(self, reason: Exception | ReadRejected | None) -> None:
        self._cancel_follow = None
        loop = asyncio.get_running_loop()
        if reason is not None:
            self._pool.follow_errors += 1
            self._on_failure(reason, loop.time())
        elif self.readers:
            # The stream is closed. Its readers will notice and leave. Any that remain are reading a new stream at the
            # same path.
            self._backoff_s = MAX_BACKOFF_S
            self._reset_cache()
        else:
            self.stop()
            return
        self._retry_timer = loop.call_later(self._backoff_s, self.resume)
        self._backoff_s = min(2 * self._backoff_s, MAX_BACKOFF_S)

    def _on_failure(self, reason: Exception | ReadRejected, now_s: float) -> None:
        if not isinstance(reason, ClusterError):  # The stream was deleted or replaced.
            self._failing_since_s = self.error = None
            self._reset_cache()
        elif not reason.retryable:
            self.error = reason
            self._reset_cache()
        elif self._failing_since_s is None:
            self._failing_since_s = now_s
        elif now_s - self._failing_since_s >= UNREACHABLE_TIMEOUT_S:
            self.error = reason
            self._notify_readers()

    def _reset_cache(self) -> None:
        """Clear the cache and notify the readers, which then read directly from the shard."""
        old_size = self.cache.memory_bytes
        self.cache.clear()
        self._pool.on_cache_resized(self, -old_size)
        self._notify_readers()

    def _notify_readers(self, page: Page | None = None) -> None:
        self._pool.notifications.put(self.path, self.readers, page)
        self._pool.notifications.deliver_soon()
