"""The reads of a stream that a worker holds. It reads ahead, so that a backlog does not cost one request per append.

A buffered append may have been deleted since. The worker therefore delivers it only after the server has confirmed the
start of its attempt. Other servers never confirm one, so this module may rely on the format of this server's offsets.
"""

import logging
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import accumulate, islice

from durable_streams_client._internal.offsets import advance, count_bytes_between
from durable_streams_client.errors import DurableStreamError, RetentionGoneError, StreamNotFoundError
from durable_streams_client.streams.keep_alive import KeepAlive
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.session import Session
from durable_streams_client.types import NOW, Offset, Page, ReadBounds, StreamGrant

MIN_APPENDS = 4
"""Fewer appends are read one by one. Over HTTP, reading ahead takes two requests."""
MAX_MESSAGES = 100
TIMEOUT_S = 2.0
"""The time limit of a request whose failure the next ordinary read deals with."""

log = logging.getLogger(__name__)


class AppendReader:
    """The reader of one granted stream. It also renews the stream's TTL, whose expiry would delete the messages.

    Attributes:
        is_buffered: Whether the latest append was read ahead.
    """

    def __init__(self, session: Session, subscription: str, grant: StreamGrant, max_bytes: int) -> None:
        self._session = session
        self._stream = Stream(session, grant.path)
        self._fields = {"subscription": subscription, "stream": grant.path}
        self._tail = grant.tail
        self._max_bytes = max_bytes
        self._is_confirmed = grant.is_started
        self._buffer: deque[Page] = deque()
        self._last_append_bytes = 0
        """The size of the latest append, which predicts that of the next ones."""
        self._resume_at: Offset = ""
        """The offset before which the stream cannot be read ahead."""
        self._keep_alive: KeepAlive | None = None
        self.is_buffered = False

    async def read(self, offset: Offset) -> Page | None:
        """Return the append at an offset, or None if there is none. The offsets of successive calls must follow."""
        page = self._buffer.popleft() if self._buffer else await self._read_ahead(offset)
        self.is_buffered = page is not None
        try:
            page = page or await self._read_retained(offset)
        except StreamNotFoundError, RetentionGoneError:  # The next grant has the new offset, if work remains.
            log.warning("unprocessed data was deleted; skipping it", extra={"fields": self._fields})
        if page is None or not page.bodies:
            return None
        self._last_append_bytes = sum(map(len, page.bodies))
        if self._keep_alive is None:
            self._keep_alive = KeepAlive(self._stream, page.ttl_s)
            self._keep_alive.start()
        return page

    def record_start(self, *, is_confirmed: bool) -> None:
        """Note the server's response to the start of an attempt."""
        self._is_confirmed = is_confirmed
        if not is_confirmed:
            self._buffer.clear()

    async def is_shard_available(self) -> bool:
        """Return whether the stream's tail is readable, which never depends on the bucket."""
        try:
            await self._session.transport.read(self._stream.path, NOW, 0, min(TIMEOUT_S, self._session.timeout()))
        except DurableStreamError:
            return False
        return True

    def close(self) -> None:
        """Stop renewing the TTL."""
        if self._keep_alive is not None:
            self._keep_alive.stop()

    async def _read_retained(self, offset: Offset) -> Page | None:
        try:
            return await self._stream.read(offset, limit=1)
        except RetentionGoneError as error:
            fields = self._fields | {"from": offset, "to": error.offset}
            log.warning("unprocessed data is no longer retained; skipping it", extra={"fields": fields})
            return await self._stream.read(error.offset, limit=1) if error.offset else None

    async def _read_ahead(self, offset: Offset) -> Page | None:
        if not (self._is_confirmed and self._last_append_bytes) or offset < self._resume_at:
            return None
        if min(self._max_bytes, count_bytes_between(offset, self._tail)) < MIN_APPENDS * self._last_append_bytes:
            return None
        transport = self._session.transport
        path = self._stream.path
        timeout_s = min(TIMEOUT_S, self._session.timeout())
        try:
            bounds = ReadBounds(limit=min(MAX_MESSAGES, self._max_bytes // self._last_append_bytes))
            page = await transport.read(path, offset, self._max_bytes, timeout_s, bounds)
            bodies = await transport.split_page(path, page, timeout_s)
        except DurableStreamError:
            self._resume_at = self._tail
            return None
        if not bodies or advance(page.offset, sum(map(len, bodies))) != page.next_offset:
            self._resume_at = page.next_offset  # The page is compacted, or spans two generations.
            return None
        appends = _split(page, bodies)
        first = next(appends)
        # Over HTTP, the server chooses the size of the page.
        count = sum(size <= self._max_bytes for size in accumulate(map(len, bodies[1:])))
        self._buffer.extend(islice(appends, count))
        return first


def _split(page: Page, bodies: Sequence[bytes]) -> Iterator[Page]:
    """Yield the page that a read of each single append would have returned."""
    is_text = page.content_type.lower().startswith("text/")
    has_grpc_fields = bool(page.stream_id)
    remaining_bytes = sum(map(len, bodies))
    offset = page.offset
    after_cr = page.after_cr
    for index, body in enumerate(bodies):
        if index:
            after_cr = has_grpc_fields and is_text and bodies[index - 1].endswith(b"\r") and body.startswith(b"\n")
        remaining_bytes -= len(body)
        next_offset = advance(offset, len(body))
        lag_bytes = page.lag_bytes
        if lag_bytes is not None and remaining_bytes:
            lag_bytes = lag_bytes + remaining_bytes if has_grpc_fields else None
        yield replace(
            page,
            bodies=(body,),
            offset=offset,
            next_offset=next_offset,
            up_to_date=page.up_to_date and not remaining_bytes,
            closed=page.closed and not remaining_bytes,
            lag_bytes=lag_bytes,
            after_cr=after_cr,
        )
        offset = next_offset
