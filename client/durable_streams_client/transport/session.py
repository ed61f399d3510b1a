"""The connection state that a client shares with its handles."""

import asyncio
import os
from collections import defaultdict
from typing import Protocol
from weakref import WeakValueDictionary

from durable_streams_client.errors import ClientClosedError
from durable_streams_client.transport.base import Transport
from durable_streams_client.transport.flush_timer import FlushTimer
from durable_streams_client.transport.send_window import SendWindow

ONE_CLIENT_PER_LOOP = (
    "create one client per process and event loop: in a lifespan hook or post_fork with gunicorn --preload, "
    "or in the child with multiprocessing"
)


class Session:
    """A transport and a default timeout, bound to one process and to the first event loop that uses them."""

    def __init__(self, transport: Transport, default_timeout_s: float) -> None:
        self._transport = transport
        self._default_timeout_s = default_timeout_s
        self._pid = os.getpid()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._closed = False
        self._send_windows: defaultdict[int, SendWindow] = defaultdict(SendWindow)
        self._flush_timers: WeakValueDictionary[float, FlushTimer] = WeakValueDictionary()

    @property
    def transport(self) -> Transport:
        """The transport to the cluster.

        Raises:
            ClientClosedError: The session is closed, or belongs to another process or event loop.
        """
        self.check_usable()
        return self._transport

    def check_usable(self) -> None:
        """Raise ClientClosedError if the session is closed, or belongs to another process or event loop."""
        if self._closed:
            raise ClientClosedError("this client was closed")
        if self._pid != os.getpid():
            raise ClientClosedError(f"this client was created in another process; {ONE_CLIENT_PER_LOOP}")
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._loop = loop
        elif self._loop is not loop:
            raise ClientClosedError(f"this client was used on another event loop; {ONE_CLIENT_PER_LOOP}")

    def send_window(self, path: str) -> SendWindow:
        """Return the window that this client's producers share on the shard of ``path``."""
        return self._send_windows[self._transport.shard_of(path)]

    def flush_timer(self, interval_s: float) -> FlushTimer:
        """Return the timer that this client's producers share if they linger for ``interval_s`` seconds."""
        return self._flush_timers.setdefault(interval_s, FlushTimer(interval_s))

    def timeout(self, timeout_s: float | None = None) -> float:
        """Return ``timeout_s``, or the default if it is None. Zero is a valid timeout."""
        return self._default_timeout_s if timeout_s is None else timeout_s

    async def aclose(self) -> None:
        """Close the transport. Calls in flight fail."""
        if not self._closed:
            self._closed = True
            for timer in list(self._flush_timers.values()):
                timer.tick()  # Lingering producers fail now, instead of at the next tick.
            await self._transport.aclose()


class HasSession(Protocol):
    """An object that has a session, such as a ``Client``.

    Lower layers use this type in annotations, because importing ``Client`` would create an import cycle.
    """

    @property
    def session(self) -> Session:
        """The client's session."""
        ...
