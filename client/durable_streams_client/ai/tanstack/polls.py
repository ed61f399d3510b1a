"""The long polls with which pages of TanStack AI read the events of their chats."""

from durable_streams_client.ai.chats.chunks import encode_chunks
from durable_streams_client.ai.chats.json_incremental import parse_page
from durable_streams_client.ai.chats.user_limits import RequestMeter
from durable_streams_client.ai.chats.watcher import ChatWatcher
from durable_streams_client.ai.tanstack.events import (
    MESSAGES_REPLACED,
    RESERVED_PREFIX,
    is_compaction,
    is_replacement,
    require_supported_events,
)
from durable_streams_client.ai.tanstack.live_tails import LiveTails
from durable_streams_client.streams.keep_alive import RENEWALS_PER_TTL
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import Offset, Page

RELOAD_EVENTS = encode_chunks([{"type": "CUSTOM", "name": MESSAGES_REPLACED, "value": {}}])
"""The body of a poll after which the page loads the history."""


class EventPoller:
    """The polls of one backend. Each returns one stream page."""

    def __init__(self, watcher: ChatWatcher, ttl_s: int | None) -> None:
        self._watcher = watcher
        self._ttl_s = ttl_s
        self._tails = LiveTails()

    async def wait_for_commit(self, stream: Stream, offset: Offset, meter: RequestMeter) -> Page:
        """Return the events after an offset at which no response is in flight. The wait holds no cluster request."""
        with self._watcher.register(stream.path) as waiter:
            while True:
                stream_page = await meter.read(stream, offset)
                if _ends_poll(stream_page):
                    return stream_page
                offset = stream_page.next_offset
                ttl_s = stream_page.ttl_s or self._ttl_s  # Over HTTP, a stream page has no TTL.
                renewal_interval_s = ttl_s / RENEWALS_PER_TTL if ttl_s else None
                meter.mark_waiting()
                await waiter.wait(renewal_interval_s)
                await meter.throttle()

    async def wait_for_append(self, stream: Stream, offset: Offset, meter: RequestMeter) -> Page:
        """Return the events after any offset. The polls of a chat share one live read."""
        while True:
            if self._tails.find(stream, offset) is None:
                stream_page = await meter.read(stream, offset)
                if _ends_poll(stream_page):
                    return stream_page
                offset = stream_page.next_offset
            tail = self._tails.find(stream, offset) or self._tails.open(stream, offset, meter)
            meter.mark_waiting()
            if (buffered := await tail.read(offset)) is not None:
                return buffered
            await meter.throttle()

    async def close(self) -> None:
        """End the live reads."""
        await self._tails.close()


async def encode_page(stream_page: Page, meter: RequestMeter) -> bytes:
    """Return the body of a poll. After a replacement, a page loads the history instead, so it gets no other events."""
    data = stream_page.data
    if RESERVED_PREFIX.encode() not in data:  # Parsing the tokens for each poll would be too slow.
        return data

    def encode() -> bytes:
        events = parse_page(stream_page)
        require_supported_events(events)
        if any(map(is_replacement, events)):
            return RELOAD_EVENTS
        return encode_chunks([event for event in events if not is_compaction(event)])

    return await meter.compute(encode)


def _ends_poll(stream_page: Page) -> bool:
    return any(stream_page.bodies) or stream_page.closed
