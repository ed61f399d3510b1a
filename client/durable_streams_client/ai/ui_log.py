"""The storage of a chat of Vercel's AI SDK: a log with one record per request, and a stream for each recent response.

``ui_transcript`` defines the records. Each includes the result of the previous response, so a reader needs only the
log, the newest response and the few responses that were too large to copy.

Reads enforce no size limit, so that a chat can always be opened. They decode one page at a time in a thread, because
the event loop must keep renewing the leases of other responses.

A response has a stream of its own because the official transport reads a stream from its start until it is closed.
"""

import asyncio
import contextlib
import re
from http import HTTPStatus

from durable_streams_client.ai.chat_limits import Meter
from durable_streams_client.ai.chats import MAX_CHAT_BYTES, WRITE_TIMEOUT_S, RequestError, retry_write
from durable_streams_client.ai.chunks import JSON_TYPE, Chunk, encode_chunks
from durable_streams_client.ai.format_version import has_supported_format, require_supported_format
from durable_streams_client.ai.ui_interruptions import Message
from durable_streams_client.ai.ui_messages import ABORT_CHUNK, UIMessageBuilder, end_chunks
from durable_streams_client.ai.ui_transcript import Transcript, encode_compaction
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
from durable_streams_client.types import START, Page

MAX_COPIED_BYTES = 256 * 1024
"""The size of the largest result that is copied to the log. A larger one might not fit into an append."""
READ_GRACE_MS = 60_000
"""The minimum retention of a response after its end, because pages may still be reading it."""
_RESPONSE_ID = re.compile("[0-9a-f]{32}")


class Compactor:
    """A compactor of responses with progress updates. It moves their messages to the log, and deletes their streams."""

    def __init__(self) -> None:
        self._deletions: set[asyncio.Task[None]] = set()

    async def compact(self, log: Stream, response: Stream, builder: UIMessageBuilder, meter: Meter) -> None:
        """Try to compact a response that ``builder`` has read from its start.

        Every reader that reaches the end calls this, because the writer may have crashed. The append is conditional, so
        the first reader wins. If the cluster rejects it, the response's stream remains in use.
        """
        if builder.terminal is None or not builder.has_progress:
            return
        with contextlib.suppress(DurableStreamError):
            page = await log.read(tail=1, timeout_s=WRITE_TIMEOUT_S)
            records = await meter.to_thread(page.json)
            last = records[-1] if records else {}
            if not has_supported_format(last):
                return
            if last.get("responseId") != builder.initial["metadata"]["responseId"] or "terminal" in last:
                return
            record = await meter.to_thread(encode_compaction, last, builder.initial, builder.message, builder.terminal)
            await log.append(record, if_match=page.next_offset, timeout_s=WRITE_TIMEOUT_S)
            deletion = asyncio.create_task(self._delete_later(response))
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
            await response.delete(timeout_s=WRITE_TIMEOUT_S)


class UIChatLog:
    """One request's view of a stored chat. It is empty until ``refresh`` is called."""

    def __init__(self, client: Client, stream: Stream, compactor: Compactor, meter: Meter) -> None:
        self._client = client
        self._compactor = compactor
        self._tail = START
        self._logged_bytes = 0
        """The size of the log and of the retained results."""
        self.stream = stream
        self.meter = meter
        self.was_created = False
        """Whether this request has created the log."""
        self.transcript = Transcript()
        self.terminal: Chunk | None = None
        """The chunk that has ended the newest response."""

    @property
    def exists(self) -> bool:
        """Whether the log has been created."""
        return self._tail != START

    @property
    def is_streaming(self) -> bool:
        """Whether the newest response is in flight."""
        return self.transcript.result is not None and self.terminal is None

    def response(self, response_id: str) -> Stream:
        """Return the stream of a response. The ``-`` segment keeps it on the log's shard."""
        if not (isinstance(response_id, str) and _RESPONSE_ID.fullmatch(response_id)):
            raise RequestError("the response ID must be the metadata.responseId of an assistant message")
        return self._client.stream(f"{self.stream.path}/-/{response_id}", content_type=JSON_TYPE)

    async def refresh(self) -> None:
        """Read the new records and the newest response. A missing chat has no messages."""
        await self._read_records()
        while True:
            newest_id = self.transcript.newest_id
            self.terminal = self.transcript.compacted.get(newest_id)
            if self.transcript.extended_message is None or self.terminal is not None:
                return
            builder = await self._read_response()
            if builder is not None:
                if builder.terminal is None or not builder.has_progress:
                    return
                await self._compactor.compact(self.stream, self.response(newest_id), builder, self.meter)
            # A new record has the result of a response that was compacted or deleted.
            if not await self._read_records():
                return

    def encode(self, messages: list[Message], response_id: str, *, is_update: bool) -> bytes:
        """Return the record that makes ``messages`` the conversation.

        Raises:
            RequestError: The chat is full. An update is exempt, so that the backend can moderate any chat.
        """
        result_bytes = self.transcript.measure_result()
        retains_result = result_bytes > MAX_COPIED_BYTES and self.transcript.newest_id not in self.transcript.compacted
        record = self.transcript.encode(messages, response_id, is_update=is_update, retains_result=retains_result)
        size_bytes = self._logged_bytes + len(record) + (result_bytes if retains_result else 0)
        if size_bytes > MAX_CHAT_BYTES and not is_update:
            raise RequestError(
                f"The chat would exceed {MAX_CHAT_BYTES // 2**20} MiB. Send a smaller message, or start a new chat.",
                HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
            )
        return record

    async def commit(self, record: bytes, response_id: str) -> bool:
        """Append a record, unless the log has grown since ``refresh``. Return whether it was stored.

        The response's stream is deleted if the log certainly does not refer to it.
        """

        async def append() -> None:
            with contextlib.suppress(OffsetMismatchError):  # An earlier attempt may have been committed.
                await self.stream.append(record, if_match=self._tail, timeout_s=WRITE_TIMEOUT_S)

        try:
            await retry_write(append)
        except DurableStreamError as error:
            if not error.maybe_applied:
                await self._discard_response(response_id)
            raise
        await self._read_records()
        if response_id in self.transcript.response_ids:
            return True
        await self._discard_response(response_id)
        return False

    async def confirm_replay(self, replay_id: str) -> None:
        """Delete the new stream of a replay and raise StreamNotFoundError if the chat was deleted meanwhile."""
        try:
            await self.stream.head()
        except StreamNotFoundError:
            await self._discard_response(replay_id)
            raise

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

        await retry_write(close)

    async def delete_old_responses(self) -> None:
        """Try to delete the streams of responses whose messages are in the log. The next request repeats this."""
        old_ids = set(self.transcript.response_ids[:-2]).difference(self.transcript.retained_ids)
        old_ids.update(self.transcript.compacted)
        if not old_ids:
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
        previous_tail = self._tail
        with contextlib.suppress(StreamNotFoundError):
            async for page in self.meter.read_pages(self.stream, self._tail):
                for record in await self.meter.to_thread(page.json):
                    require_supported_format(record)
                    if self.transcript.retains_result(record):
                        await self._read_response()
                        self._logged_bytes += await self.meter.to_thread(self.transcript.measure_result)
                    self.transcript.apply(record)
                self._logged_bytes += sum(map(len, page.bodies))
                self._tail = page.next_offset
        return self._tail != previous_tail

    async def _read_response(self) -> UIMessageBuilder | None:
        """Read the response to the last applied record. Return its builder, unless its stream is missing."""
        assert self.transcript.extended_message is not None
        builder = UIMessageBuilder(self.transcript.extended_message)

        def feed(page: Page) -> None:
            builder.feed(page.json(), is_last=page.closed)

        exists = True
        try:
            async for page in self.meter.read_pages(self.response(self.transcript.response_ids[-1]), START):
                await self.meter.to_thread(feed, page)
        except StreamNotFoundError:
            builder.feed([], is_last=True)
            exists = False
        self.transcript.result = builder.message
        self.terminal = builder.terminal
        return builder if exists else None
