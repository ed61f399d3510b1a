"""The connection state that a client shares with its handles."""

import asyncio
import os
from collections import defaultdict
from collections.abc import Callable
from typing import Protocol
from weakref import WeakValueDictionary

from durable_streams_client._internal.processes import INHERITED_OBJECT, ProcessLocal
from durable_streams_client.errors import ClientClosedError
from durable_streams_client.transport.base import Transport
from durable_streams_client.transport.flush_timer import FlushTimer
from durable_streams_client.transport.retry_warning import RetryLog
from durable_streams_client.transport.send_window import SendWindow


class Session:
    """A transport and a default timeout, bound to one process and to the first event loop that uses them.

    Clients and handles call ``for_this_process``, and so work in a forked child. Objects with state of their own keep
    their session, and so fail there. If two processes shared a producer's ID, the cluster would discard the batches of
    one as duplicates.
    """

    def __init__(self, create_transport: Callable[[], Transport], default_timeout_s: float) -> None:
        self._create_transport = create_transport
        self._transport = create_transport()
        self._default_timeout_s = default_timeout_s
        self._pid = os.getpid()
        self._per_process = ProcessLocal(self, Session._create_replacement)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._closed = False
        self._expects_own_server = False
        self._send_windows: defaultdict[int, SendWindow] = defaultdict(SendWindow)
        self._flush_timers: WeakValueDictionary[float, FlushTimer] = WeakValueDictionary()
        self.retry_log = RetryLog()

    def for_this_process(self) -> Session:
        """Return this session, or the one that replaces it in a forked child."""
        return self._per_process.get()

    def _create_replacement(self) -> Session:
        replacement = Session(self._create_transport, self._default_timeout_s)
        replacement._per_process = self._per_process
        replacement._closed = self._closed
        if self._expects_own_server:
            replacement.expect_own_server()
        return replacement

    def expect_own_server(self) -> None:
        """Assume that the target is this project's server, in this process and in forked children."""
        self._expects_own_server = True
        self._transport.expect_own_server()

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
        self.check_process()
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._transport.prepare()
            self._loop = loop
        elif self._loop is not loop:
            raise ClientClosedError(
                "this client was used on another event loop; create one client per loop, such as in a lifespan hook"
            )

    def check_process(self) -> None:
        """Raise ClientClosedError if the session belongs to another process."""
        if self._pid != os.getpid():
            raise ClientClosedError(INHERITED_OBJECT)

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
