"""Compaction of a response with progress updates: its message moves to the chat's log, and its stream is deleted."""

import asyncio
import contextlib

from durable_streams_client.ai.ai_sdk.messages import UIMessageBuilder
from durable_streams_client.ai.ai_sdk.transcript import encode_compaction
from durable_streams_client.ai.chats.format_version import has_supported_format
from durable_streams_client.ai.chats.json_incremental import parse_page
from durable_streams_client.ai.chats.store import OPTIONAL_TIMEOUT_S, Chat
from durable_streams_client.errors import (
    DurableStreamError,
)
from durable_streams_client.streams.stream import Stream

READ_GRACE_MS = 60_000
"""The minimum retention of a response after its end, because pages may still be reading it."""


class Compactor:
    """A compactor of responses with progress updates. It moves their messages to the log, and deletes their streams."""

    def __init__(self) -> None:
        self._deletions: set[asyncio.Task[None]] = set()

    async def compact(self, chat: Chat, builder: UIMessageBuilder) -> None:
        """Try to compact a response that ``builder`` has read from its start.

        Every reader that reaches the end calls this, because the writer may have crashed. The append is conditional, so
        the first reader wins. If the cluster rejects it, the response's stream remains in use.
        """
        if builder.terminal is None or not builder.has_progress:
            return
        response_id = builder.initial["metadata"]["responseId"]
        with contextlib.suppress(DurableStreamError):
            stream_page = await chat.stream.read(tail=1, timeout_s=OPTIONAL_TIMEOUT_S)
            records = await chat.meter.compute(parse_page, stream_page)
            last = records[-1] if records else {}
            if not has_supported_format(last):
                return
            if last.get("responseId") != response_id or "terminal" in last:
                return
            record = await chat.meter.compute(
                encode_compaction, last, builder.initial, builder.message, builder.terminal
            )
            await chat.stream.append(record, if_match=stream_page.next_offset, timeout_s=OPTIONAL_TIMEOUT_S)
            deletion = asyncio.create_task(self._delete_later(chat.child(response_id)))
            self._deletions.add(deletion)
            deletion.add_done_callback(self._deletions.discard)

    async def close(self) -> None:
        """Cancel the pending deletions. A later request to each chat makes up for them."""
        for deletion in self._deletions:
            deletion.cancel()
        await asyncio.gather(*self._deletions, return_exceptions=True)

    async def _delete_later(self, response: Stream) -> None:
        await asyncio.sleep(READ_GRACE_MS / 1000)
        with contextlib.suppress(DurableStreamError):
            await response.delete(timeout_s=OPTIONAL_TIMEOUT_S)
