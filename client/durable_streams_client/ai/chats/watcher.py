"""One watch of all tenants' streams, which wakes the polls of a backend's idle pages.

The watch reports creations, closures, deletions and new metadata, but no appends, so each commit also replaces its
chat's metadata. An event is only a hint to read the chat. If one is lost, a later poll finds the change.
"""

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from random import SystemRandom

from durable_streams_client._internal.retry import Backoff
from durable_streams_client.ai.chats.errors import UNAVAILABLE_TEXT, RequestError
from durable_streams_client.client import Client
from durable_streams_client.errors import DurableStreamError, OverloadedError, PermissionDeniedError
from durable_streams_client.streams.prefix import repeat_until_fatal
from durable_streams_client.transport.retry_warning import RetryWarning
from durable_streams_proto.scopes import TENANTS_PREFIX

log = logging.getLogger(__name__)

WAKE_INTERVAL_S = 0.005
"""The pause between the polls that are woken after a reconnection, which avoids a thundering herd."""
STALLED_POLL_S = 10.0
"""A poll that ends after this long without having read the cluster reports an outage, instead of no change."""


class Revision:
    """The identity of a period in which the watch has reported no change of a path."""


class Waiter:
    """One poll's registration for the changes of a chat."""

    def __init__(self) -> None:
        self.has_waited = False
        """Whether the poll has finished its first read."""
        self._is_woken = asyncio.Event()
        self._error: Exception | None = None

    def wake(self) -> None:
        """End the current or the next ``wait``."""
        self._is_woken.set()

    def fail(self, error: Exception) -> None:
        """Make ``wait`` report the permanent failure of the watch."""
        self._error = error
        self.wake()

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait until the chat may have changed since the previous call, or for a timeout. Raises DurableStreamError."""
        self.has_waited = True
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._is_woken.wait()
        self._is_woken.clear()
        if isinstance(self._error, PermissionDeniedError):
            text = f"cannot watch the chats for changes: the backend's token needs the scope list:{TENANTS_PREFIX}"
            raise PermissionDeniedError(text) from self._error
        if self._error is not None:
            raise DurableStreamError(f"cannot watch the chats for changes: {self._error}") from self._error


class ChatWatcher:
    """The watch and its waiters. The first poll starts the watch, and so does the first poll after a failure."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._waiters: dict[str, set[Waiter]] = {}
        self._revisions: dict[str, Revision] = {}
        self._stale_waiters: dict[Waiter, None] = {}
        """The queue of the waiters that may have missed an event."""
        self._backoff = Backoff(SystemRandom().random)
        self._retry_warning = RetryWarning(client.session.retry_log, TENANTS_PREFIX)
        self._was_accepted = False
        self._watching: asyncio.Task[None] | None = None
        self._waking: asyncio.Task[None] | None = None

    @contextmanager
    def register(self, path: str, linger_s: float = 0) -> Iterator[Waiter]:
        """Collect the events of a chat, or of the prefix of a tenant's chats. Register first, and then read.

        The path keeps its revision for ``linger_s`` after the block, unless it changes.

        Raises:
            RequestError: The poll was cancelled while its first read was stalled.
        """
        if self._watching is None or self._watching.done():
            self._watching = asyncio.create_task(self._watch(), name="chat watch")
        waiter = Waiter()
        waiters = self._waiters.setdefault(path, set())
        waiters.add(waiter)
        loop = asyncio.get_running_loop()
        started_at_s = loop.time()
        try:
            yield waiter
        except asyncio.CancelledError:
            if not waiter.has_waited and loop.time() - started_at_s >= STALLED_POLL_S:
                raise RequestError(UNAVAILABLE_TEXT, HTTPStatus.SERVICE_UNAVAILABLE) from None
            raise
        finally:
            if linger_s:
                loop.call_later(linger_s, self._unregister, path, waiter)
            else:
                self._unregister(path, waiter)

    def get_revision(self, path: str) -> Revision:
        """Return the same object until a path may have changed. Without a registration, it always may have."""
        if path not in self._waiters:
            return Revision()
        return self._revisions.setdefault(path, Revision())

    async def close(self) -> None:
        """End the watch."""
        tasks = [task for task in (self._watching, self._waking) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _unregister(self, path: str, waiter: Waiter) -> None:
        self._stale_waiters.pop(waiter, None)
        self._waiters[path].remove(waiter)
        if not self._waiters[path]:
            del self._waiters[path]
            self._revisions.pop(path, None)

    async def _watch(self) -> None:
        while True:
            self._was_accepted = False
            error = await repeat_until_fatal(self._attempt_watch, self._backoff, self._retry_warning)
            if not self._was_accepted:  # Otherwise, the token may have expired, and the client may have a new one.
                break
        for waiter in self._list_waiters():
            waiter.fail(error)

    async def _attempt_watch(self) -> None:
        try:
            await self._client.session.transport.watch_changes(TENANTS_PREFIX, self._on_change)
        except OverloadedError as error:
            log.warning("cannot watch the chats; idle pages see changes late", extra={"fields": {"error": str(error)}})
            raise

    def _on_change(self, path: str | None) -> None:
        if path is not None:
            tenant_prefix = path.partition("/-/")[0].rpartition("/")[0] + "/"
            for changed_path in (path, tenant_prefix):
                self._revisions.pop(changed_path, None)
                for waiter in self._waiters.get(changed_path, ()):
                    waiter.wake()
            return
        self._revisions.clear()
        self._was_accepted = True
        self._backoff.reset()
        self._retry_warning.reset()
        self._stale_waiters |= dict.fromkeys(self._list_waiters())
        if self._waking is None or self._waking.done():
            self._waking = asyncio.create_task(self._wake_stale_waiters())

    async def _wake_stale_waiters(self) -> None:
        while self._stale_waiters:
            waiter = next(iter(self._stale_waiters))
            del self._stale_waiters[waiter]
            waiter.wake()
            await asyncio.sleep(WAKE_INTERVAL_S)

    def _list_waiters(self) -> list[Waiter]:
        return [waiter for waiters in self._waiters.values() for waiter in waiters]
