"""The implementation of ``Watch`` on top of any source of change notifications."""

import asyncio
from collections.abc import Callable
from typing import Protocol, Self

from durable_streams_cluster.api.future import resolve_if_pending


class WatchRegistry(Protocol):
    """A registry of callbacks for changes to streams."""

    def register(self, path: str, token: object, wake: Callable[[], None]) -> None:
        """Call ``wake`` whenever the stream at ``path`` may have changed, until ``remove`` is called."""
        ...

    def remove(self, path: str, token: object) -> None:
        """Remove a registration, if it exists."""
        ...


class PathWatch:
    """A ``Watch`` on one path."""

    __slots__ = ("_callback", "_future", "_path", "_registry", "has_changed")

    def __init__(self, registry: WatchRegistry, path: str) -> None:
        self._registry = registry
        self._path = path
        self.has_changed = False
        """Whether the stream has changed since the last ``wait``."""
        self._callback: Callable[[], None] | None = None
        self._future: asyncio.Future[None] | None = None

    def __enter__(self) -> Self:
        self._registry.register(self._path, self, self.wake)
        return self

    def __exit__(self, *exc: object) -> None:
        self._registry.remove(self._path, self)
        self._callback = None  # Break the reference cycle: the callback usually refers to this watch.

    def wake(self) -> None:
        """Signal a change, which ends the current or next wait."""
        self.has_changed = True
        if self._callback is not None:
            self._callback()
        if self._future is not None and not self._future.done():
            self._future.set_result(None)

    def set_callback(self, callback: Callable[[], None]) -> None:
        """Also call ``callback`` on every change until the context exits."""
        self._callback = callback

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
        changed, self.has_changed = self.has_changed, False
        return changed
