"""Live reads that share multiplexed requests (docs/reference/multiplexed-reads.md#live-reads-of-the-python-sdk).

A reader catches up with plain requests, and joins a multiplexed request at the tail. It leaves when that request ends
or fails, or when the reader falls behind. It then catches up again, which also renews its token and reports any error.
"""

import asyncio
import json
import logging
import math
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from functools import partial
from itertools import count
from typing import Any
from urllib.parse import quote

from durable_streams_client._internal.encoding import dump_json
from durable_streams_client._internal.tasks import race
from durable_streams_client.errors import DurableStreamError, RetentionGoneError
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.http.codec import Headers
from durable_streams_client.transport.http.events import (
    EXACT_DATA_QUERY,
    MAX_ENTRY_BYTES,
    PageDecoder,
    decode_error_event,
)
from durable_streams_client.transport.http.sse import Event
from durable_streams_client.types import Offset, Page

log = logging.getLogger(__name__)

MAX_BUFFERED_BYTES = 1024 * 1024
"""A read leaves its request if a page arrives while its consumer has not taken this many bytes."""
PAGE_OVERHEAD_BYTES = 512
"""The estimated memory of a page without its data."""
JOIN_DELAY_S = 0.05
"""The delay before a request is sent again for a new read. Other reads may join meanwhile."""
LEAVE_DELAY_S = 1.0
"""The delay before a request is sent again without a read that has left. The server continues it until then."""
FIRST_EVENT_TIMEOUT_S = 5.0
"""The server sends a comment at once. It does not arrive through a proxy that buffers responses."""
FALLBACK_S = 10.0
"""The time for which readers use long polls after a request has failed to start."""
UNSUPPORTED_FALLBACK_S = 300.0
"""The same, if no request has ever started. A proxy then probably lacks the route."""

Send = Callable[[str, Headers, bytes], AsyncGenerator[Event]]
"""A function that sends a request, given its base URL, headers and body, and yields the events of the response."""
Spawn = Callable[[Coroutine[Any, Any, None]], "asyncio.Future[None]"]
"""A function that runs a coroutine until the transport closes."""

_Key = tuple[str, tuple[tuple[bytes, bytes], ...]]


class Multiplexer:
    """The live reads of one transport. Reads share a request if they have the same base URL and headers."""

    def __init__(self, send: Send, spawn: Spawn) -> None:
        self._send = send
        self._spawn = spawn
        self._groups: dict[_Key, list[_Group]] = {}
        self._labels = count()
        self._has_succeeded = False
        self._fallback_until_s = -math.inf

    @property
    def is_available(self) -> bool:
        """Whether readers should call ``follow`` instead of sending long polls."""
        return loop_time() >= self._fallback_until_s

    async def follow(
        self, base: str, headers: Headers, path: str, offset: Offset, limit: int | None
    ) -> AsyncGenerator[Page]:
        """Yield the pages after the tail ``offset``, until the stream is closed or the caller must catch up again.

        Raises:
            DurableStreamError: The server has reported an error for this stream.
        """
        read = _Read(str(next(self._labels)), path, offset, limit)
        group = self._find_group(base, headers, read)
        group.add(read)
        try:
            while await read.wait():
                yield read.take()
        finally:
            group.remove(read)

    def _find_group(self, base: str, headers: Headers, read: _Read) -> _Group:
        key = (base, tuple(headers))
        groups = self._groups.setdefault(key, [])
        for group in groups:
            if group.accepts(read):
                return group
        group = _Group(partial(self._send, base, headers), self._spawn, self._record_start)
        groups.append(group)
        group.task.add_done_callback(lambda _: self._forget(key, group))
        return group

    def _forget(self, key: _Key, group: _Group) -> None:
        self._groups[key].remove(group)
        if not self._groups[key]:
            del self._groups[key]

    def _record_start(self, has_succeeded: bool) -> None:
        if has_succeeded:
            self._has_succeeded = True
        else:
            self._fallback_until_s = loop_time() + (FALLBACK_S if self._has_succeeded else UNSUPPORTED_FALLBACK_S)


class _Read:
    """The position of one live read, and the pages that its consumer has not taken."""

    def __init__(self, label: str, path: str, offset: Offset, limit: int | None) -> None:
        self.label = label
        self.path = path
        self._url = quote(path) + EXACT_DATA_QUERY + (f"&limit={limit}" if limit is not None else "")
        self._offset = offset
        self._is_up_to_date = True
        self.entry_bytes = len(dump_json(self.to_entry())) + len(",")
        self._decoder = PageDecoder()
        self._pages: deque[Page] = deque()
        self._buffered_bytes = 0
        self._has_ended = False
        self._error: DurableStreamError | None = None
        self._has_changed = asyncio.Event()

    @property
    def is_full(self) -> bool:
        return self._buffered_bytes >= MAX_BUFFERED_BYTES

    def to_entry(self) -> dict[str, str]:
        return {"id": self.label, "url": self._url, "offset": self._offset}

    def decode(self, event: Event) -> Page | None:
        return self._decoder.decode(event, self._offset)

    def put(self, page: Page) -> None:
        # Every request begins with such a page.
        is_repeated = not page.bodies and not page.closed and page.next_offset == self._offset and self._is_up_to_date
        if is_repeated:
            return
        self._offset = page.next_offset
        self._is_up_to_date = page.up_to_date
        self._pages.append(page)
        self._buffered_bytes += _measure(page)
        self._has_changed.set()

    def end(self, error: DurableStreamError | None) -> None:
        self._has_ended = True
        self._error = error
        self._has_changed.set()

    async def wait(self) -> bool:
        """Return True when there is a page to take, or False at the end. Raise the error that has ended the read."""
        while not self._pages and not self._has_ended:
            self._has_changed.clear()
            await self._has_changed.wait()
        if not self._pages and self._error is not None:
            raise self._error
        return bool(self._pages)

    def take(self) -> Page:
        page = self._pages.popleft()
        self._buffered_bytes -= _measure(page)
        return page


class _Group:
    """The reads that share one request, which is sent again when they change. It ends with its last read.

    A request is replaced only after the server has answered each of its reads, so that changes cannot starve any read.
    Until then, new reads join other groups.
    """

    def __init__(
        self, send: Callable[[bytes], AsyncGenerator[Event]], spawn: Spawn, record_start: Callable[[bool], None]
    ) -> None:
        self._send = send
        self._record_start = record_start
        self._reads: dict[str, _Read] = {}
        self._entry_bytes = 0
        self._unanswered_labels: set[str] = set()
        self._is_answered = asyncio.Event()
        self._is_outdated = asyncio.Event()
        """Set when the current request should be replaced. Each request has its own."""
        self.task = spawn(self._run())
        self.task.add_done_callback(lambda _: self._end_all())

    def accepts(self, read: _Read) -> bool:
        fits = self._entry_bytes + read.entry_bytes <= MAX_ENTRY_BYTES
        return fits and bool(self._reads) and not self._unanswered_labels

    def add(self, read: _Read) -> None:
        self._reads[read.label] = read
        self._entry_bytes += read.entry_bytes
        asyncio.get_running_loop().call_later(JOIN_DELAY_S, self._is_outdated.set)

    def remove(self, read: _Read, error: DurableStreamError | None = None) -> None:
        """End a read that the server may still be serving, unless it has ended."""
        if read.label in self._reads:
            self._end(read, error)
            if self._reads:
                self.task.get_loop().call_later(LEAVE_DELAY_S, self._is_outdated.set)

    def _end(self, read: _Read, error: DurableStreamError | None = None) -> None:
        del self._reads[read.label]
        self._entry_bytes -= read.entry_bytes
        self._mark_answered(read)
        read.end(error)
        if not self._reads:
            self.task.cancel()

    def _end_all(self) -> None:
        for read in list(self._reads.values()):
            self._end(read)

    def _mark_answered(self, read: _Read) -> None:
        self._unanswered_labels.discard(read.label)
        if not self._unanswered_labels:
            self._is_answered.set()

    async def _run(self) -> None:
        await self._is_outdated.wait()
        while self._is_outdated.is_set() and not self._unanswered_labels:
            self._is_outdated = asyncio.Event()
            self._unanswered_labels = set(self._reads)
            self._is_answered.clear()
            body = dump_json({"streams": [read.to_entry() for read in self._reads.values()]})
            await race(self._receive(body), self._wait_until_replaceable())

    async def _wait_until_replaceable(self) -> None:
        await self._is_outdated.wait()
        await self._is_answered.wait()

    async def _receive(self, body: bytes) -> None:
        """Send a request, and handle its events until it ends or fails."""
        has_started = False
        try:
            async with asyncio.timeout(FIRST_EVENT_TIMEOUT_S) as timeout, aclosing(self._send(body)) as events:
                async for event in events:
                    if not self._reads:  # An HTTP client can lose a cancellation while it connects.
                        return
                    if timeout.when() is not None and not timeout.expired():
                        timeout.reschedule(None)
                    if read := self._reads.get(event.id):
                        if not has_started:
                            has_started = True
                            self._record_start(True)
                        self._handle(read, event)
        except (DurableStreamError, TimeoutError) as error:
            log.debug("a multiplexed read has failed", extra={"fields": {"error": repr(error)}})
        if not has_started:
            self._record_start(False)

    def _handle(self, read: _Read, event: Event) -> None:
        if event.type == "error":
            self._handle_error(read, event)
        elif (page := read.decode(event)) is not None:
            self._mark_answered(read)
            if read.is_full:
                self.remove(read)
                return
            read.put(page)
            if page.closed:
                self._end(read)

    def _handle_error(self, read: _Read, event: Event) -> None:
        error = decode_error_event(event, read.path)
        if json.loads(event.data)["retrying"]:
            self.remove(read, error)  # The consumer retries, because it has the timeout and can use another server.
        elif isinstance(error, RetentionGoneError):
            self._end(read)  # Only a plain request reports the earliest retained offset.
        else:
            self._end(read, error)


def _measure(page: Page) -> int:
    return PAGE_OVERHEAD_BYTES + sum(map(len, page.bodies))
