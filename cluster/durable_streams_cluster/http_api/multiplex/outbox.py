"""The unsent events of one multiplexed response.

The events of one event loop iteration share a socket write. Reads wait before they load a page, not after, so a client
that reads slowly holds few pages however many streams it follows.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import ExitStack

import msgspec

from durable_streams_cluster.common.asgi import Send
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.http_api.large_event import LargeEvent
from durable_streams_cluster.http_api.push import Push
from durable_streams_cluster.resources.backpressure import ResponseBudget

MAX_BUFFERED_BYTES = 128 * KIB
"""Streams at the tail add no events while this many bytes are buffered."""
LIVE_PAGE_BYTES = 4 * KIB
CATCH_UP_PAGE_BYTES = 64 * KIB
"""The page sizes of a stream that is assumed to be at the tail, and of one that is known to be catching up."""
LIVE_TURNS = 8
"""Number of pages for streams at the tail that are loaded concurrently."""
TURN_TIMEOUT_S = 0.1
"""Time after which a blocked read, for example on a shard that is down, passes its turn on."""


def encode_event(name: str, label: str, fields: object) -> bytes:
    """Return an event whose data is ``fields`` as JSON."""
    return b"event: %b\ndata:%b\nid:%b\n\n" % (name.encode(), msgspec.json.encode(fields), label.encode())


class Outbox:
    """The buffer and the flow control of one response body. Buffered bytes count against the response budget."""

    def __init__(self, send: Send, push: Push | None, budget: ResponseBudget) -> None:
        """Create the outbox. It writes with ``push`` if the server provides one and the client keeps up."""
        self._send = send
        self._push = push
        self._budget = budget
        self._principal = current_principal.get()
        self._loop = asyncio.get_running_loop()
        self._events: list[bytes] = []
        self._large_events: deque[tuple[bytes, LargeEvent]] = deque()
        """The large events, each with the events before it. They all precede ``_events``."""
        self._size = 0
        """The size of ``_events`` and ``_large_events``."""
        self._is_disconnected = False
        self._is_sending = True
        """Whether ``send`` is in progress, or has not sent the first part of the body yet, which cannot be pushed."""
        self._is_closed = False
        self._needs_send = asyncio.Event()
        self._has_progressed = asyncio.Event()
        self._live_turns = asyncio.Semaphore(LIVE_TURNS)
        self._catch_up_turn = asyncio.Semaphore(1)

    @property
    def is_full(self) -> bool:
        """Whether events that can wait should not be added now."""
        return self._size >= MAX_BUFFERED_BYTES

    def add(self, events: bytes) -> None:
        """Buffer complete events, even if the outbox is full. Drop them if it is closed."""
        if self._is_closed:
            return
        if not self._events:
            self._loop.call_soon(self._flush)
        self._events.append(events)
        self._size += len(events)
        self._budget.charge(self._principal, len(events))

    def add_large(self, event: LargeEvent) -> None:
        """Buffer a large event, like :meth:`add`. The caller must add the rest of it at once.

        The outbox sends the event, so that it is completed even if its read is stopped.
        """
        if self._is_closed:
            return
        self._large_events.append((b"".join(self._events), event))
        self._events = []
        self._charge(event.size)

    async def put(self, name: str, label: str, fields: object) -> None:
        """Add one event with JSON data, and then wait until the outbox has space for more."""
        self.add(encode_event(name, label, fields))
        await self._wait_while(lambda: self.is_full)

    async def read_in_turn[T](self, read: Callable[[int], Awaitable[T]], *, is_catching_up: bool) -> T:
        """Wait for a turn to load a page, and return the result of calling ``read`` with the page size.

        Streams that are catching up wait until everything has been sent, so they cannot fill the outbox.
        """
        turns = self._catch_up_turn if is_catching_up else self._live_turns
        await turns.acquire()
        with ExitStack() as turn:
            turn.callback(turns.release)
            await self._wait_while(lambda: bool(self._size or self._is_sending) if is_catching_up else self.is_full)
            turn.callback(self._loop.call_later(TURN_TIMEOUT_S, turn.close).cancel)
            return await read(CATCH_UP_PAGE_BYTES if is_catching_up else LIVE_PAGE_BYTES)

    def close(self) -> None:
        """Let :meth:`run` end the response after the buffered events."""
        self._is_closed = True
        self._needs_send.set()

    def on_disconnect(self) -> None:
        """Stop encoding large events."""
        self._is_disconnected = True

    async def run(self) -> None:
        """Send the events that cannot be pushed, until the outbox is closed."""
        try:
            has_more = True
            while has_more:
                await self._needs_send.wait()
                self._needs_send.clear()
                has_more = not self._is_closed
                self._is_sending = True
                while self._large_events:
                    await self._send_large_event()
                    if self._is_disconnected:
                        return
                with self._budget.hold(self._size):
                    await self._send({"type": "http.response.body", "body": self._take(), "more_body": has_more})
                self._is_sending = False
                self._has_progressed.set()
        finally:
            self._is_closed = True
            self._large_events.clear()
            self._discard()

    async def _send_large_event(self) -> None:
        earlier_events, event = self._large_events.popleft()
        if earlier_events:
            await self._send({"type": "http.response.body", "body": earlier_events, "more_body": True})
        self._charge(-len(earlier_events) - event.size)  # The event charges itself from here on.
        del earlier_events
        self._has_progressed.set()
        await event.send(self._send, lambda: self._is_disconnected)

    def _charge(self, change: int) -> None:
        self._size += change
        self._budget.charge(self._principal, change)

    def _flush(self) -> None:
        if not self._events:
            return
        can_push = not (self._is_sending or self._large_events)
        if can_push and self._push is not None and self._push(b"".join(self._events)):
            self._discard()
        else:
            self._needs_send.set()

    def _take(self) -> bytes:
        body = b"".join(self._events)
        self._discard()
        return body

    def _discard(self) -> None:
        self._budget.charge(self._principal, -self._size)
        self._events = []
        self._size = 0
        self._has_progressed.set()

    async def _wait_while(self, is_blocked: Callable[[], bool]) -> None:
        while is_blocked():
            self._has_progressed.clear()
            await self._has_progressed.wait()
