"""The long polls with which idle pages of Vercel's AI SDK wait for the next record of their chats."""

from collections import OrderedDict
from contextlib import suppress
from typing import NamedTuple

from durable_streams_client.ai.chats.format_version import require_supported_format
from durable_streams_client.ai.chats.json_incremental import parse_page
from durable_streams_client.ai.chats.store import Chat
from durable_streams_client.ai.chats.user_limits import RequestMeter
from durable_streams_client.ai.chats.watcher import ChatWatcher
from durable_streams_client.errors import StreamNotFoundError
from durable_streams_client.streams.keep_alive import RENEWALS_PER_TTL
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import NOW, Offset

MAX_CACHED_TAILS = 20_000


class _Tail(NamedTuple):
    """The end of a chat's log, and the IDs in its last record. An empty log has an empty ``newest_id``."""

    offset: Offset
    newest_id: str
    retained_ids: list[str]


class ChangePoller:
    """The polls of one backend. None of them holds a request to the cluster while it waits.

    A record can take megabytes, so its IDs are cached. The poll of an unchanged chat without a TTL costs one ``head``.
    """

    def __init__(self, watcher: ChatWatcher) -> None:
        self._watcher = watcher
        self._tails: OrderedDict[str, _Tail] = OrderedDict()
        """An LRU cache by path. A stream that is created again never repeats an offset."""

    async def wait_for_change(self, chat: Chat, after: str, meter: RequestMeter) -> str:
        """Return the ID of the newest record once it is not ``after``. That of a missing chat is an empty string."""
        with self._watcher.register(chat.stream.path) as waiter:
            while True:
                newest_id, renewal_interval_s = await self._check(chat, meter)
                if newest_id != after:
                    return newest_id
                meter.mark_waiting()
                await waiter.wait(renewal_interval_s)
                await meter.throttle()

    async def _check(self, chat: Chat, meter: RequestMeter) -> tuple[str, float | None]:
        """Renew a chat's TTL. Return the ID of its newest record, and the seconds until the next renewal, if any."""
        try:
            head = await chat.stream.head()  # The TTL setting may have changed since the chat was created.
            tail = await self._find_tail(chat.stream, head.offset, meter)
            if not head.ttl_s:
                return tail.newest_id, None
            # The log must not outlive its responses.
            for response_id in filter(None, (tail.newest_id, *tail.retained_ids)):
                await meter.throttle()
                with suppress(StreamNotFoundError):  # An update has no response.
                    await chat.child(response_id).read(NOW)
            await chat.stream.read(NOW)
        except StreamNotFoundError:
            return "", None
        return tail.newest_id, head.ttl_s / RENEWALS_PER_TTL

    async def _find_tail(self, log: Stream, offset: Offset, meter: RequestMeter) -> _Tail:
        tail = self._tails.pop(log.path, None)
        if tail is None or tail.offset != offset:
            stream_page = await meter.read(log, tail=1)
            records = await meter.compute(parse_page, stream_page)
            last = records[-1] if records else {}
            require_supported_format(last)
            tail = _Tail(stream_page.next_offset, last.get("responseId", ""), last.get("retained", []))
        self._tails[log.path] = tail
        if len(self._tails) > MAX_CACHED_TAILS:
            self._tails.popitem(last=False)
        return tail
