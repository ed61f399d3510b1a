"""The newest stream pages of the chats that are being answered, so that a poll sends no request to the cluster."""

import asyncio
from dataclasses import replace

from durable_streams_client.ai.chats.user_limits import RequestMeter
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import Offset, Page

LINGER_S = 1.0
"""The time for which a live read stays open for a page's next poll."""
MAX_BUFFERED_BYTES = 32 * 1024
"""The buffer of one live read. Older and larger stream pages are read from the cluster, and charged to the user."""


class LiveTail:
    """One live read, and its recent stream pages."""

    def __init__(self, stream: Stream, offset: Offset, meter: RequestMeter) -> None:
        self._next_offset = offset
        self._stream_pages: dict[Offset, Page] = {}
        """By start offset, oldest first."""
        self._buffered_bytes = 0
        self._changed = asyncio.Event()
        self._error: DurableStreamError | None = None
        self._waiter_count = 0
        self._linger: asyncio.TimerHandle | None = None
        self.task = asyncio.create_task(self._follow(stream, meter))
        self.task.add_done_callback(lambda _: self._changed.set())

    def has(self, offset: Offset) -> bool:
        """Return whether ``read`` accepts an offset."""
        return not self.task.done() and (offset == self._next_offset or offset in self._stream_pages)

    async def read(self, offset: Offset) -> Page | None:
        """Wait for the data after an offset. Return None if the caller must read it from the cluster instead."""
        self._waiter_count += 1
        if self._linger is not None:
            self._linger.cancel()
        try:
            if offset == self._next_offset:
                await self._changed.wait()
        finally:
            self._waiter_count -= 1
            if self._waiter_count == 0:
                self._linger = asyncio.get_running_loop().call_later(LINGER_S, self.task.cancel)
        if self._error is not None:
            raise self._error
        stream_pages = []
        while offset in self._stream_pages:
            stream_pages.append(self._stream_pages[offset])
            offset = stream_pages[-1].next_offset
        if not stream_pages:
            return None
        bodies = tuple(body for stream_page in stream_pages for body in stream_page.bodies)
        return replace(stream_pages[-1], bodies=bodies)

    async def _follow(self, stream: Stream, meter: RequestMeter) -> None:
        try:
            with meter.count_as_open():  # A waiting poll does not count, so this bounds the user's live reads.
                async with stream.consume(self._next_offset) as consumer:
                    async for stream_page in consumer:
                        if stream_page.next_offset != self._next_offset:
                            self._add(stream_page)
        except DurableStreamError as error:
            self._error = error

    def _add(self, stream_page: Page) -> None:
        self._stream_pages[self._next_offset] = stream_page
        self._next_offset = stream_page.next_offset
        self._buffered_bytes += sum(map(len, stream_page.bodies))
        while self._buffered_bytes > MAX_BUFFERED_BYTES:
            oldest = self._stream_pages.pop(next(iter(self._stream_pages)))
            self._buffered_bytes -= sum(map(len, oldest.bodies))
        self._changed.set()
        self._changed.clear()


class LiveTails:
    """The live reads of one backend."""

    def __init__(self) -> None:
        self._tails: dict[str, list[LiveTail]] = {}

    def find(self, stream: Stream, offset: Offset) -> LiveTail | None:
        """Return the oldest live read that has an offset. The others then lose their polls, and end."""
        return next((tail for tail in self._tails.get(stream.path, ()) if tail.has(offset)), None)

    def open(self, stream: Stream, offset: Offset, meter: RequestMeter) -> LiveTail:
        """Start a live read. The caller must read from it at once."""

        def forget(_: object) -> None:
            self._tails[stream.path].remove(tail)
            if not self._tails[stream.path]:
                del self._tails[stream.path]

        tail = LiveTail(stream, offset, meter)
        tail.task.add_done_callback(forget)
        self._tails.setdefault(stream.path, []).append(tail)
        return tail

    async def close(self) -> None:
        """End all live reads."""
        tasks = [tail.task for tails in self._tails.values() for tail in tails]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
