"""The appends that a claim has read before their turn, so that a backlog does not cost one request per append.

A buffered append may have been deleted since. The worker therefore delivers it only after the server has confirmed the
acknowledgement that starts its attempt. A stream is read ahead only after such a confirmation, which other servers and
older nodes never give. This module may thus rely on the format of this server's offsets.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

from durable_streams_client._internal.offsets import advance, count_bytes_between
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.session import Session
from durable_streams_client.types import Offset, Page, PendingStream, ReadBounds

MAX_CLAIM_BYTES = 4 * 1024 * 1024
"""The limit of a claim's buffers. Its streams get equal shares."""
MAX_STREAM_BYTES = 256 * 1024
APPEND_OVERHEAD_BYTES = 512
"""The estimated memory of a buffered append without its data."""
MIN_APPENDS = 4
"""Fewer appends are read one by one. Over HTTP, reading ahead takes two requests."""
MAX_MESSAGES = 100
TIMEOUT_S = 2.0
"""The time limit of each request. After a failure, the caller's own read deals with the cause."""


@dataclass(slots=True)
class _Buffer:
    """The state of one stream."""

    appends: deque[Page] = field(default_factory=deque)
    last_append_bytes: int = 0
    """The size of the latest append, which predicts that of the next ones."""
    is_confirmed: bool = False
    resume_at: Offset = ""
    """The offset before which the stream cannot be read ahead."""


class ReadAhead:
    """The buffers of one claim, by path."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._buffers: dict[str, _Buffer] = {}
        self._buffered_bytes = 0

    def record_append(self, path: str, append: Page) -> None:
        """Note the append that the worker processes next."""
        if path not in self._buffers:
            self._buffers[path] = _Buffer()
        self._buffers[path].last_append_bytes = sum(map(len, append.bodies))

    def record_start(self, path: str, *, is_confirmed: bool) -> None:
        """Note the server's response to the start of an attempt."""
        if not is_confirmed:
            self.drop(path)
        elif buffer := self._buffers.get(path):
            buffer.is_confirmed = True

    def is_confirmed(self, path: str) -> bool:
        """Return whether the server has confirmed the start of the stream's latest attempt."""
        return path in self._buffers and self._buffers[path].is_confirmed

    def drop(self, path: str) -> None:
        """Forget a stream."""
        if buffer := self._buffers.pop(path, None):
            self._clear(buffer)

    async def take(self, stream: PendingStream, stream_count: int) -> Page | None:
        """Return the append at the cursor of one of ``stream_count`` streams, or None if the caller must read it."""
        buffer = self._buffers.get(stream.path)
        if buffer is None or not buffer.is_confirmed:
            return None
        if buffer.appends and buffer.appends[0].offset != stream.offset:
            self._clear(buffer)
        if not buffer.appends and stream.offset >= buffer.resume_at:
            await self._fill(buffer, stream, min(MAX_STREAM_BYTES, MAX_CLAIM_BYTES // stream_count))
        if not buffer.appends:
            return None
        append = buffer.appends.popleft()
        self._buffered_bytes -= _measure(append)
        return append

    def _clear(self, buffer: _Buffer) -> None:
        self._buffered_bytes -= sum(map(_measure, buffer.appends))
        buffer.appends.clear()

    async def _fill(self, buffer: _Buffer, stream: PendingStream, max_bytes: int) -> None:
        max_bytes = min(max_bytes, MAX_CLAIM_BYTES - self._buffered_bytes)
        limit = min(MAX_MESSAGES, max_bytes // (buffer.last_append_bytes + APPEND_OVERHEAD_BYTES))
        backlog_bytes = count_bytes_between(stream.offset, stream.tail)
        if limit < MIN_APPENDS or backlog_bytes < MIN_APPENDS * buffer.last_append_bytes:
            return
        transport = self._session.transport
        timeout_s = min(TIMEOUT_S, self._session.timeout())
        try:
            page = await transport.read(stream.path, stream.offset, max_bytes, timeout_s, ReadBounds(limit=limit))
            bodies = await transport.split_page(stream.path, page, timeout_s)
        except DurableStreamError:
            buffer.resume_at = stream.tail
            return
        if not bodies or advance(page.offset, sum(map(len, bodies))) != page.next_offset:
            buffer.resume_at = page.next_offset  # The page is compacted, or spans two generations.
            return
        if self._buffers.get(stream.path) is not buffer:
            return
        # Other streams may have filled their buffers meanwhile. The caller takes the first append at once.
        free_bytes = min(max_bytes, MAX_CLAIM_BYTES - self._buffered_bytes)
        for append in _split(page, bodies):
            free_bytes -= _measure(append)
            if free_bytes < 0 and buffer.appends:
                break
            buffer.appends.append(append)
            self._buffered_bytes += _measure(append)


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


def _measure(append: Page) -> int:
    return APPEND_OVERHEAD_BYTES + len(append.bodies[0])
