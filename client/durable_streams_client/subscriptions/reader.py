"""The reads of a stream that a worker holds. It reads ahead, so that a backlog does not cost one request per append.

A buffered append may have been deleted since. The worker therefore delivers it only after the server has confirmed the
start of its attempt. Other servers never confirm one, so this module may rely on the format of this server's offsets.
"""

import asyncio
import logging
from dataclasses import replace

from durable_streams_client._internal.offsets import count_bytes_between, is_same_generation
from durable_streams_client._internal.tasks import discard_exception
from durable_streams_client.errors import DurableStreamError, RetentionGoneError, StreamNotFoundError
from durable_streams_client.streams.keep_alive import MIN_INTERVAL_S, RECHECK_INTERVAL_S, KeepAlive
from durable_streams_client.streams.stream import Stream
from durable_streams_client.subscriptions.batches import MAX_BATCH_SIZE, count_fitting, slice_appends
from durable_streams_client.transport.session import Session
from durable_streams_client.types import NOW, Appends, Offset, Page, ReadBounds, StreamGrant

MIN_APPENDS = 4
"""Without batches, fewer appends are read one by one."""
BATCHES_PER_READ = 2
MIN_READ_MESSAGES = 100
"""The size of a read ahead, unless its batches are larger."""
TIMEOUT_S = 2.0
"""The time limit of a request whose failure the next ordinary read deals with."""

log = logging.getLogger(__name__)


class AppendReader:
    """The reader of one granted stream. It also renews the stream's TTL, whose expiry would delete the messages.

    Attributes:
        is_buffered: Whether the latest append was read ahead.
        batch_size: The maximum number of messages in a batch.
        max_bytes: The maximum size of a read, and so of a batch. A single message may exceed it.
    """

    def __init__(
        self, session: Session, subscription: str, grant: StreamGrant, max_bytes: int, batch_size: int = 1
    ) -> None:
        self._session = session
        self._stream = Stream(session, grant.path)
        self._fields = {"subscription": subscription, "stream": grant.path}
        self._tail = grant.tail
        self.max_bytes = max_bytes
        self.batch_size = batch_size
        self._is_confirmed = grant.is_started or batch_size > 1
        self._buffer: Appends | None = None
        self._next_read: tuple[Offset, asyncio.Task[Appends | None]] | None = None
        self._last_append_bytes = 0
        """The size of the latest append, which predicts that of the next ones."""
        self._resume_at: Offset = ""
        """The offset before which the stream cannot be read ahead."""
        self._keep_alive: KeepAlive | None = None
        self.is_buffered = False

    async def read(self, offset: Offset) -> Page | None:
        """Return the append at an offset, or None if there is none. The offsets of successive calls must follow."""
        if self._next_read is not None and self._next_read[0] == offset:
            self._buffer = await self._next_read[1]
            self._next_read = None
        elif self._find(offset) is None:
            self._buffer = await self._read_ahead(offset)
        index = self._find(offset)
        page = None if self._buffer is None or index is None else slice_appends(self._buffer, index, index + 1).page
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
            has_no_ttl = page.stream_id and page.ttl_s is None  # A page from HTTP has neither field.
            self._keep_alive.start(RECHECK_INTERVAL_S if has_no_ttl else MIN_INTERVAL_S)
        return page

    def peek(self, offset: Offset) -> Appends | None:
        """Return the buffered appends from an offset on."""
        index = self._find(offset)
        if self._buffer is None or index is None:
            return None
        return slice_appends(self._buffer, index, len(self._buffer.sizes))

    def prefetch(self, offset: Offset) -> None:
        """Start the read for the batch at an offset, unless the buffer can fill it."""
        index = self._find(offset)
        if self._buffer is not None and index is not None:
            count = len(self._buffer.sizes)
            is_filled = count - index >= min(self.batch_size, count // BATCHES_PER_READ)
            if is_filled or self._buffer.page.next_offset >= self._tail:
                return
        if self._may_read_ahead(offset) and (self._next_read is None or self._next_read[0] != offset):
            self._cancel_next_read()
            self._next_read = offset, asyncio.create_task(self._read_ahead(offset))
            self._next_read[1].add_done_callback(discard_exception)

    def record_start(self, *, is_confirmed: bool) -> None:
        """Note the server's response to the start of an attempt."""
        self._is_confirmed = is_confirmed
        if not is_confirmed:
            self._buffer = None
            self._cancel_next_read()

    async def is_shard_available(self) -> bool:
        """Return whether the stream's tail is readable, which never depends on the bucket."""
        try:
            await self._session.transport.read(self._stream.path, NOW, 0, min(TIMEOUT_S, self._session.timeout()))
        except DurableStreamError:
            return False
        return True

    def close(self) -> None:
        """Stop reading, and renewing the TTL."""
        self._cancel_next_read()
        if self._keep_alive is not None:
            self._keep_alive.stop()

    async def _read_retained(self, offset: Offset) -> Page | None:
        try:
            return await self._stream.read(offset, limit=1)
        except RetentionGoneError as error:
            fields = self._fields | {"from": offset, "to": error.offset}
            log.warning("unprocessed data is no longer retained; skipping it", extra={"fields": fields})
            return await self._stream.read(error.offset, limit=1) if error.offset else None

    def _find(self, offset: Offset) -> int | None:
        """Return the index of the buffered append at an offset."""
        if self._buffer is None or not self._buffer.page.offset <= offset < self._buffer.page.next_offset:
            return None
        return count_fitting(self._buffer.sizes, count_bytes_between(self._buffer.page.offset, offset))

    def _cancel_next_read(self) -> None:
        if self._next_read is not None:
            self._next_read[1].cancel()
            self._next_read = None

    def _may_read_ahead(self, offset: Offset) -> bool:
        if not (self._is_confirmed and self._resume_at <= offset < self._tail):
            return False
        readable_bytes = min(self.max_bytes, count_bytes_between(offset, self._tail))
        return self.batch_size > 1 or 0 < MIN_APPENDS * self._last_append_bytes <= readable_bytes

    async def _read_ahead(self, offset: Offset) -> Appends | None:
        if not self._may_read_ahead(offset):
            return None
        transport = self._session.transport
        path = self._stream.path
        timeout_s = self._session.timeout() if self.batch_size > 1 else min(TIMEOUT_S, self._session.timeout())
        limit = min(max(BATCHES_PER_READ * self.batch_size, MIN_READ_MESSAGES), MAX_BATCH_SIZE)
        try:
            appends = await transport.read_appends(path, offset, limit, self.max_bytes, timeout_s)
            page = appends.page
            first_end = page.next_offset if len(page.bodies) == 1 else page.offset
            if not is_same_generation(first_end, page.next_offset):  # The start of a stream has no generation.
                first_end = (await transport.read(path, offset, 0, timeout_s, ReadBounds(limit=1))).next_offset
        except DurableStreamError:
            self._resume_at = self._tail
            return None
        is_contiguous = count_bytes_between(offset, page.next_offset) == sum(appends.sizes)
        if not (page.bodies and is_contiguous and is_same_generation(first_end, page.next_offset)):
            self._resume_at = page.next_offset  # The page is compacted, or spans two generations.
            return None
        count = count_fitting(appends.sizes, count_bytes_between(offset, self._tail))
        # The server ends a page with the append that reaches the limit. If it took all, the others have one message.
        single_count = limit - 1 if len(page.bodies) == limit else 0
        return slice_appends(Appends(replace(page, offset=offset), appends.sizes, single_count), 0, max(count, 1))
