"""The asyncio protocol of one connection in the pool."""

import asyncio
import select
import sys

from aiohttp.client_proto import ResponseHandler
from aiohttp.http import HttpVersion11, RawResponseMessage
from aiohttp.streams import StreamReader


class PooledProtocol(ResponseHandler):
    """A connection that stays open after a HEAD, and closes itself when it has been idle for too long."""

    _idle_timer: asyncio.TimerHandle | None = None

    def start_idling(self, max_idle_s: float) -> None:
        """End the current exchange, and close the connection unless another one starts in time."""
        # aiohttp may restart the read timer after the end of a large body. That timer would fail a later request.
        self.read_timeout = None
        self.start_timeout()  # Without a timeout, this only stops the timer.
        if self.is_connected():
            # The pool's own timer does not keep the pool alive, so a client that was dropped would leak its sockets.
            self._idle_timer = self._loop.call_later(max_idle_s, self.abort)

    def stop_idling(self) -> bool:
        """Start an exchange, and return whether the connection can carry it.

        An event loop that was blocked has not yet seen the end of an idle connection. A write on that connection would
        have an unknown outcome.
        """
        if self._idle_timer is None or self.transport is None:
            return True
        self._cancel_idle_timer()
        return not self.should_close and not _is_readable(self.transport.get_extra_info("socket").fileno())

    def feed_data(self, data: tuple[RawResponseMessage, StreamReader], size: int = 0) -> None:
        """Receive the head of a response."""
        # Without Content-Length, aiohttp expects a body that ends with the connection, even in response to HEAD.
        if self._skip_payload and _is_persistent(data[0]):
            self._should_close = False
        super().feed_data(data, size)

    def connection_lost(self, exc: BaseException | None) -> None:
        """Handle the end of the connection."""
        self._cancel_idle_timer()
        super().connection_lost(exc)

    def _cancel_idle_timer(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None


def _is_persistent(response: RawResponseMessage) -> bool:
    """Return whether the server keeps the connection open after this response (RFC 9112 9.3)."""
    options = ",".join(response.headers.getall("connection", ())).lower()
    return response.version >= HttpVersion11 and "close" not in options


def _is_readable(descriptor: int) -> bool:
    if sys.platform == "win32":
        return bool(select.select([descriptor], [], [], 0)[0])
    poll = select.poll()  # ``select`` rejects descriptors above 1023.
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(0))
