"""The storage of a chat of Vercel's AI SDK: a log with one record per request, and a stream for each recent response.

A record is ``{"responseId": ID, "keep": COUNT, "messages": [...]}``. It keeps the first ``COUNT`` messages and replaces
the others. A part is null if it equals the part at the same position before the record, so each part is stored once.
The last message is the one that the response extends. The next record includes the result, so a reader needs only the
log and the newest response.

A response has a stream of its own because the official transport reads a stream from its start until it is closed.
"""

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable

from durable_streams_client._internal.retry import RequestKind
from durable_streams_client.ai.chats import WRITE_TIMEOUT_S, RequestError
from durable_streams_client.ai.chunks import JSON_TYPE, Chunk, encode_chunk, encode_chunks
from durable_streams_client.ai.ui_messages import ABORT_CHUNK, Message, Part, UIMessageBuilder, end_chunks
from durable_streams_client.client import Client
from durable_streams_client.errors import (
    DurableStreamError,
    LeaseExpiredError,
    OffsetMismatchError,
    OverloadedError,
    QuotaExceededError,
    StreamClosedError,
    StreamFullError,
    StreamNotFoundError,
)
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.retry_loop import retry_request
from durable_streams_client.types import START

READ_GRACE_MS = 60_000
"""The minimum retention of a response after its end, because pages may still be reading it."""
_RESPONSE_ID = re.compile("[0-9a-f]{32}")


class UIChatLog:
    """One request's view of a stored chat. It is empty until ``refresh`` is called."""

    def __init__(self, client: Client, stream: Stream) -> None:
        self._client = client
        self._tail = START
        self.stream = stream
        self.logged: list[Message] = []
        """The messages at the start of the newest response."""
        self.messages: list[Message] = []
        """The messages, including what the newest response has written so far."""
        self.used_ids: set[str] = set()
        """The IDs of all messages, including removed ones."""
        self.response_ids: list[str] = []
        self.terminal: Chunk | None = None
        """The chunk that has ended the newest response."""

    @property
    def exists(self) -> bool:
        """Whether the log has been created."""
        return self._tail != START

    @property
    def is_streaming(self) -> bool:
        """Whether the newest response is in flight."""
        return bool(self.response_ids) and self.terminal is None

    def response(self, response_id: str) -> Stream:
        """Return the stream of a response. The ``-`` segment keeps it on the log's shard."""
        if not (isinstance(response_id, str) and _RESPONSE_ID.fullmatch(response_id)):
            raise RequestError("the response ID must be the metadata.responseId of an assistant message")
        return self._client.stream(f"{self.stream.path}/-/{response_id}", content_type=JSON_TYPE)

    async def refresh(self) -> None:
        """Read the new records and the newest response. A missing chat has no messages."""
        await self._read_records()
        while self.response_ids:
            builder = UIMessageBuilder(self.logged[-1])
            try:
                page = await self.response(self.response_ids[-1]).read_all()
                builder.feed(page.json(), is_last=page.closed)
            except StreamNotFoundError:
                if await self._read_records():  # A later request has deleted the response.
                    continue
                builder.feed([], is_last=True)
            self.messages, self.terminal = [*self.logged[:-1], builder.message], builder.terminal
            return

    async def commit(self, messages: list[Message], response_id: str) -> bool:
        """Store the messages, unless the log has grown since ``refresh``. Return whether they were stored.

        The response's stream is deleted if the log certainly does not refer to it.
        """
        pairs = enumerate(zip(self.logged, messages, strict=False))
        keep = next((index for index, (old, new) in pairs if old != new), len(self.logged))
        changed = []
        for position, message in enumerate(messages[keep:], keep):
            old = self._logged_parts(position)
            parts = [None if old.get(index) == part else part for index, part in enumerate(message["parts"])]
            changed.append({**message, "parts": parts})
        record = encode_chunk({"responseId": response_id, "keep": keep, "messages": changed})

        async def append() -> None:
            with contextlib.suppress(OffsetMismatchError):  # An earlier attempt may have been committed.
                await self.stream.append(record, if_match=self._tail, timeout_s=WRITE_TIMEOUT_S)

        try:
            await _retry(append)
        except DurableStreamError as error:
            if not error.maybe_applied:
                await self._discard_response(response_id)
            raise
        await self._read_records()
        if response_id in self.response_ids:
            return True
        await self._discard_response(response_id)
        return False

    async def stop_response(self, response_id: str) -> None:
        """Close the stream of a response, unless the response has ended."""
        response = self.response(response_id)

        async def close() -> None:
            with contextlib.suppress(StreamClosedError, StreamNotFoundError, LeaseExpiredError):
                try:
                    await response.append(encode_chunks(end_chunks(ABORT_CHUNK)), close=True, timeout_s=WRITE_TIMEOUT_S)
                except (OverloadedError, QuotaExceededError, StreamFullError):
                    # A stop must work even if nothing more can be stored.
                    await response.close(timeout_s=WRITE_TIMEOUT_S)

        await _retry(close)

    async def delete_old_responses(self) -> None:
        """Try to delete the streams of responses whose messages are in the log. The next request repeats this."""
        if not (old_ids := set(self.response_ids[:-2])):
            return
        prefix = f"{self.stream.path}/-/"
        with contextlib.suppress(DurableStreamError):
            changed_at_ms = {
                listed.path.removeprefix(prefix): listed.last_append_at_ms or listed.created_at_ms
                async for listed in self._client.list(prefix, timeout_s=WRITE_TIMEOUT_S)
            }
            cutoff_ms = max(changed_at_ms.values(), default=0) - READ_GRACE_MS
            expired = [name for name, at_ms in changed_at_ms.items() if name in old_ids and at_ms <= cutoff_ms]
            await asyncio.gather(*map(self._discard_response, expired))

    async def _discard_response(self, response_id: str) -> None:
        with contextlib.suppress(DurableStreamError):
            await self.response(response_id).delete(timeout_s=WRITE_TIMEOUT_S)

    async def _read_records(self) -> bool:
        """Apply the new records, and return whether there were any."""
        try:
            page = await self.stream.read_all(self._tail)
        except StreamNotFoundError:
            return False
        self._tail, records = page.next_offset, page.json()
        for record in records:
            for position, message in enumerate(record["messages"], record["keep"]):
                old = self._logged_parts(position)
                message["parts"] = [part or old[index] for index, part in enumerate(message["parts"])]
                self.used_ids.add(message["id"])
            self.logged[record["keep"] :] = record["messages"]
            self.response_ids.append(record["responseId"])
        return bool(records)

    def _logged_parts(self, position: int) -> dict[int, Part]:
        return dict(enumerate(self.logged[position]["parts"])) if position < len(self.logged) else {}


async def _retry(write: Callable[[], Awaitable[None]]) -> None:
    """Repeat an idempotent write until its outcome is known, for example after a leader change."""
    await retry_request(write, RequestKind.DEDUPLICATED_WRITE, loop_time() + WRITE_TIMEOUT_S)
