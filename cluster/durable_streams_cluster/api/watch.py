"""Change notifications for live readers: the ``Watch`` implementation, and the queue that delivers to watches.

A notification of a small append carries the new page, so that a reader at the tail does not have to read it. A reader
that cannot use the page, for whatever reason, reads from its own offset instead.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from typing import Protocol, Self

from msgspec.structs import replace

from durable_streams_cluster.api.future import resolve_if_pending
from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.telemetry.metrics import LatencySampler, StopTimer

MAX_PAGE_BYTES = 64 * KIB
"""Maximum size of a page in a notification. Readers encode it without yielding to the event loop."""
MAX_QUEUED_BYTES = 8 * MIB
"""Maximum total size of the pages in queued notifications. Further notifications carry no page."""
WATCHES_PER_SLICE = 256
"""Number of watches that are notified before yielding to the event loop, which takes about 5 ms."""
PAGE_BYTES_PER_WATCH = 4 * KIB
"""Large pages shorten a slice: a watch's weight is 1, plus 1 for every this many bytes in its page."""

Notify = Callable[[Page | None], None]
"""Reports a change to a stream. The argument is the page that was appended, or None if readers must read."""

_Timers = tuple[StopTimer, ...]


class WatchRegistry(Protocol):
    """A registry of callbacks for changes to streams."""

    def register(self, path: str, token: object, notify: Notify) -> None:
        """Call ``notify`` whenever the stream at ``path`` may have changed, until ``remove`` is called.

        A second registration with the same ``token`` replaces the first.
        """
        ...

    def remove(self, path: str, token: object) -> None:
        """Remove a registration, if it exists."""
        ...


class PathWatch:
    """A ``Watch`` on one path."""

    __slots__ = ("_future", "_path", "_registry", "has_changed")

    def __init__(self, registry: WatchRegistry, path: str) -> None:
        self._registry = registry
        self._path = path
        self.has_changed = False
        """Whether the stream has changed since the last ``wait``."""
        self._future: asyncio.Future[None] | None = None

    def __enter__(self) -> Self:
        self._registry.register(self._path, self, lambda _page: self.wake())
        return self

    def __exit__(self, *exc: object) -> None:
        self._registry.remove(self._path, self)

    def wake(self) -> None:
        """Signal a change, which ends the current or next wait."""
        self.has_changed = True
        if self._future is not None:
            resolve_if_pending(self._future)

    def set_callback(self, callback: Notify) -> None:
        """Pass notifications to ``callback`` instead of signaling a change (see ``Watch.set_callback``)."""
        self._registry.register(self._path, self, callback)

    async def wait(self, timeout_s: float) -> bool:
        """Wait for a change since the last ``wait``. Return False if ``timeout_s`` seconds pass without one."""
        if not self.has_changed:
            loop = asyncio.get_running_loop()
            self._future = loop.create_future()
            timer = loop.call_later(timeout_s, resolve_if_pending, self._future)
            try:
                await self._future
            finally:
                timer.cancel()
                self._future = None
        changed = self.has_changed
        self.has_changed = False
        return changed


class NotificationQueue:
    """A queue that delivers notifications in order, and yields to the event loop between slices of them.

    A stream has at most one queued notification. Later ones are merged into it, so if readers outnumber what the node
    can serve, each receives fewer and larger pages.
    """

    def __init__(self, sampler: LatencySampler | None = None) -> None:
        """Create an empty queue. ``sampler`` times each change until all its watches have been notified."""
        self._sampler = sampler
        self._queued = OrderedDict[str, tuple[Mapping[object, Notify], Page | None, int, _Timers]]()
        """For each path: its watches, the page, its size in bytes, and the timers of sampled changes."""
        self._queued_bytes = 0
        self._current: tuple[Iterator[Notify], Page | None, int, _Timers] | None = None
        """The notification that the last slice interrupted: the remaining watches, page, weight and timers."""
        self._is_scheduled = False

    def put(
        self, path: str, watches: Mapping[object, Notify], page: Page | None, changed_ns: int | None = None
    ) -> None:
        """Queue a notification. Call ``deliver`` after the last one of a batch.

        Args:
            path: The stream's path.
            watches: The stream's callbacks. Those that it contains at the time of delivery are called.
            page: The appends that extended the stream to its current tail, or None if the change is unknown.
            changed_ns: The monotonic time of the change. None means now.
        """
        timers: _Timers = ()
        if path in self._queued:
            _, earlier, earlier_size, timers = self._queued[path]
            self._queued_bytes -= earlier_size
            page = _concatenate(earlier, page)
        size = page.next.position - page.start.position if page is not None else 0
        if size > MAX_PAGE_BYTES or self._queued_bytes + size > MAX_QUEUED_BYTES:
            page = None
            size = 0
        self._queued_bytes += size
        if (sampler := self._sampler) is not None and watches:
            if sampler.skip:
                sampler.skip -= 1
            else:
                timers += (sampler.start(changed_ns),)
        self._queued[path] = watches, page, size, timers

    def deliver(self) -> None:
        """Deliver the first slice of notifications now, and the rest in later iterations of the event loop."""
        if self._queued and not self._is_scheduled:
            self._deliver_slice()

    def deliver_soon(self) -> None:
        """Deliver in the next iteration of the event loop, for a caller that cannot tell where a batch ends."""
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._deliver_slice)

    def _deliver_slice(self) -> None:
        remaining_watches = WATCHES_PER_SLICE
        while self._current is not None or self._queued:
            if self._current is None:
                watches, page, size, timers = self._queued.popitem(last=False)[1]
                self._queued_bytes -= size
                self._current = iter(tuple(watches.values())), page, 1 + size // PAGE_BYTES_PER_WATCH, timers
            callbacks, page, weight, timers = self._current
            for notify in callbacks:
                notify(page)
                remaining_watches -= weight
                if remaining_watches <= 0:
                    self._is_scheduled = True
                    asyncio.get_running_loop().call_soon(self._deliver_slice)
                    return
            self._current = None
            for stop in timers:  # Stop after the readers that were just woken have run.
                asyncio.get_running_loop().call_soon(stop, None)
        self._is_scheduled = False


def _concatenate(first: Page | None, second: Page | None) -> Page | None:
    """Return the two pages as one, or None unless the second one continues the first."""
    if first is None or second is None or first.stream_id != second.stream_id or first.next != second.start:
        return None
    if first.generation_starts != second.generation_starts:
        return None
    records = first.records + second.records
    return replace(second, start=first.start, records=records, after_cr=first.after_cr, encoded={})
