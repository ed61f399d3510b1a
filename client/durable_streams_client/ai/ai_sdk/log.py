"""The storage of a chat of Vercel's AI SDK: a log with one record per request, and a stream for each recent response.

``transcript`` defines the records. Each includes the result of the previous response, so a reader needs only the
log, the newest response and the few responses that were too large to copy.

Reads enforce no size limit, so that a chat can always be opened. They decode one stream page at a time in a thread,
because the event loop must keep renewing the leases of other responses.

A response has a stream of its own because the official transport reads a stream from its start until it is closed.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from http import HTTPStatus
from typing import NamedTuple
from uuid import uuid4

from durable_streams_client.ai.ai_sdk.compaction import READ_GRACE_MS, Compactor
from durable_streams_client.ai.ai_sdk.interruptions import Message
from durable_streams_client.ai.ai_sdk.messages import UIMessageBuilder
from durable_streams_client.ai.ai_sdk.requests import STALE_TEXT
from durable_streams_client.ai.ai_sdk.responses import create_response, stop_response
from durable_streams_client.ai.ai_sdk.transcript import RecordHeader, Transcript
from durable_streams_client.ai.chats.answer_writer import ResponseWriter
from durable_streams_client.ai.chats.chunks import Chunk
from durable_streams_client.ai.chats.errors import UNWRITABLE_CHAT_ERRORS, RequestError
from durable_streams_client.ai.chats.format_version import require_supported_format
from durable_streams_client.ai.chats.json_incremental import parse_page
from durable_streams_client.ai.chats.json_validation import MAX_CHAT_BYTES, is_same
from durable_streams_client.ai.chats.lifetime import align_response
from durable_streams_client.ai.chats.store import OPTIONAL_TIMEOUT_S, Chat, child_ttl_s
from durable_streams_client.errors import (
    ChatBusyError,
    DurableStreamError,
    OffsetMismatchError,
    StreamNotFoundError,
)
from durable_streams_client.streams.producer import Producer
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import START, Offset, Page

MAX_COPIED_BYTES = 256 * 1024
"""The size of the largest result that is copied to the log. A larger one might not fit into an append."""
MAX_COMMIT_ATTEMPTS = 20

Change = Callable[[str], Awaitable[list[Message]]]
"""A function that takes the ID of a record and returns the conversation. It is called again if the chat changes."""


class StartedResponse(NamedTuple):
    """A committed request.

    Attributes:
        messages: The stored conversation. The response extends its last message.
        producer: The holder of the response's lease. The caller must pass it to a writer at once.
        ttl_s: The TTL of the chat.
    """

    messages: list[Message]
    producer: Producer
    ttl_s: int | None


class ChatLog:
    """One request's view of a stored chat. It is empty until ``refresh`` is called."""

    def __init__(self, chat: Chat, writer: ResponseWriter, compactor: Compactor) -> None:
        self._writer = writer
        self._compactor = compactor
        self._tail = START
        self._logged_bytes = 0
        """The size of the log and of the retained results."""
        self._was_created = False
        """Whether this request has created the log."""
        self.chat = chat
        self.transcript = Transcript()
        self.terminal: Chunk | None = None
        """The chunk that has ended the newest response."""

    @property
    def is_streaming(self) -> bool:
        """Whether the newest response is in flight."""
        return self.transcript.result is not None and self.terminal is None

    def require_available(self, user: str) -> None:
        """Raise ``ChatBusyError`` if another user's response is in flight."""
        if self.is_streaming and not self.transcript.belongs_to(self.transcript.messages[-1], user):
            raise ChatBusyError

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
                await self._compactor.compact(self.chat, builder)
            # A new record has the result of a response that was compacted or deleted.
            if not await self._read_records():
                return

    async def start_response(self, change: Change, user: str, *, is_attempt: bool) -> StartedResponse:
        """Store a request atomically, after stopping the response in flight, and create the stream of its response."""
        for _ in range(MAX_COMMIT_ATTEMPTS):
            response_id = uuid4().hex
            # This comes first, so that a rejected request stops and creates nothing.
            messages = await change(response_id)
            header = RecordHeader(responseId=response_id, isUpdate=False, user=user)
            if is_attempt:
                header["isAttempt"] = True
            record = await self.chat.meter.compute(self._encode, messages, header)
            if await self._prepare_commit():
                await self.chat.meter.begin_write(len(record))
                ttl_s = (await self.chat.stream.head()).ttl_s  # The setting may have changed since the chat's creation.
                # The lease starts before the log refers to the response, so that no crash leaves it open forever.
                response = await create_response(self._writer, self.chat, response_id, messages[-1], child_ttl_s(ttl_s))
                with contextlib.ExitStack() as cleanup:
                    config = self._writer.producer_config(self.chat.meter.ticks_per_append)
                    producer = response.producer(config=config)  # It renews the lease during the commit.
                    cleanup.callback(producer.abort)
                    try:
                        await align_response(self.chat, response)
                    except DurableStreamError:
                        await self._discard_response(response_id)
                        raise
                    if await self._append(record, response_id):
                        cleanup.pop_all()
                        return StartedResponse(messages, producer, ttl_s)
            await self.refresh()
        raise RequestError(STALE_TEXT, HTTPStatus.CONFLICT)

    async def update(self, change: Change, user: str | None = None) -> None:
        """Store an update by the backend atomically, after stopping the response in flight, unless it is empty.

        With ``user``, the update adds a question on behalf of that user.
        """
        for _ in range(MAX_COMMIT_ATTEMPTS):
            update_id = uuid4().hex
            messages = await change(update_id)
            if is_same(messages, self.transcript.messages):
                return
            header = RecordHeader(responseId=update_id, isUpdate=True)
            if user is not None:
                header["user"] = user
            record = await self.chat.meter.compute(self._encode, messages, header)
            if await self._prepare_commit() and await self._append(record, update_id):
                await self.tidy()
                return
            await self.refresh()
        raise RequestError(f'cannot update chat "{self.chat.id}": it keeps changing; try again', HTTPStatus.CONFLICT)

    async def undo_failed_regeneration(self) -> None:
        """Restore what the newest response has removed, if it is a regeneration that has failed before any output.

        The caller must know that no backend will continue the response. A chat that has changed meanwhile stays as is.
        """

        async def change(_update_id: str) -> list[Message]:
            return self.transcript.plan_restoration() or self.transcript.messages

        if self.transcript.plan_restoration() is not None:
            with contextlib.suppress(*UNWRITABLE_CHAT_ERRORS):
                await self.update(change)
                await self.refresh()

    async def tidy(self) -> None:
        """Store the title, and start to delete the responses that the log contains. Each commit repeats this."""
        await self.chat.set_title(_title(self.transcript.messages))
        old_ids = set(self.transcript.response_ids[:-2]).difference(self.transcript.retained_ids)
        old_ids.update(self.transcript.compacted)
        if old_ids:  # A page must not wait for a listing, which queues behind those of the sidebars.
            self._writer.run_in_background(self._delete_responses(old_ids), "deletion of old responses")

    async def _delete_responses(self, old_ids: set[str]) -> None:
        with contextlib.suppress(DurableStreamError):
            children = await self.chat.list_children(timeout_s=OPTIONAL_TIMEOUT_S)
            changed_at_ms = {name: child.last_append_at_ms or child.created_at_ms for name, child in children.items()}
            cutoff_ms = max(changed_at_ms.values(), default=0) - READ_GRACE_MS
            expired = [name for name, at_ms in changed_at_ms.items() if name in old_ids and at_ms <= cutoff_ms]
            await asyncio.gather(*map(self._discard_response, expired))

    async def _prepare_commit(self) -> bool:
        """Create the log, or stop the response in flight. Return True if neither was needed."""
        if self._tail == START:
            if self._was_created:
                raise StreamNotFoundError(f"chat {self.chat.stream.path!r} was deleted directly after its creation")
            await self.chat.create()
            self._was_created = True
            return False
        if self.is_streaming:
            await stop_response(self._writer, self.chat, self.transcript.newest_id)
            return False
        return True

    def _encode(self, messages: list[Message], header: RecordHeader) -> bytes:
        """Return the record that makes ``messages`` the conversation.

        Raises:
            RequestError: The chat is full. A record without a user is exempt, so that any chat can be moderated.
        """
        result_bytes = self.transcript.measure_result()
        retains_result = result_bytes > MAX_COPIED_BYTES and self.transcript.newest_id not in self.transcript.compacted
        record = self.transcript.encode(messages, header, retains_result=retains_result)
        size_bytes = self._logged_bytes + len(record) + (result_bytes if retains_result else 0)
        if size_bytes > MAX_CHAT_BYTES and "user" in header:
            raise RequestError(
                f"The chat would exceed {MAX_CHAT_BYTES // 2**20} MiB. Send a smaller message, or start a new chat.",
                HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
            )
        return record

    async def _append(self, record: bytes, response_id: str) -> bool:
        """Append a record, unless the log has grown since ``refresh``. Return whether it was stored.

        The response's stream is deleted if the log certainly does not refer to it.
        """

        async def append() -> None:
            with contextlib.suppress(OffsetMismatchError):  # An earlier attempt may have been committed.
                await self.chat.stream.append(record, if_match=self._tail)

        try:
            await self.chat.retry_write(append)
        except DurableStreamError as error:
            if not error.maybe_applied:
                await self._discard_response(response_id)
            raise
        await self._read_records()
        if response_id in self.transcript.response_ids:
            return True
        await self._discard_response(response_id)
        return False

    async def _discard_response(self, response_id: str) -> None:
        with contextlib.suppress(DurableStreamError):
            await self.chat.child(response_id).delete(timeout_s=OPTIONAL_TIMEOUT_S)

    async def _read_stream_pages(self, stream: Stream, offset: Offset) -> AsyncIterator[Page]:
        while True:
            stream_page = await self.chat.meter.read(stream, offset)
            yield stream_page
            if stream_page.up_to_date or stream_page.closed:
                return
            offset = stream_page.next_offset

    async def _read_records(self) -> bool:
        """Apply the new records, and return whether there were any."""
        previous_tail = self._tail
        with contextlib.suppress(StreamNotFoundError):
            async for stream_page in self._read_stream_pages(self.chat.stream, self._tail):
                for record in await self.chat.meter.compute(parse_page, stream_page):
                    require_supported_format(record)
                    if self.transcript.retains_result(record):
                        await self._read_response()
                        self._logged_bytes += await self.chat.meter.compute(self.transcript.measure_result)
                    self.transcript.apply(record)
                self._logged_bytes += sum(map(len, stream_page.bodies))
                self._tail = stream_page.next_offset
        return self._tail != previous_tail

    async def _read_response(self) -> UIMessageBuilder | None:
        """Read the response to the last applied record. Return its builder, unless its stream is missing."""
        assert self.transcript.extended_message is not None
        builder = await self.chat.meter.compute(UIMessageBuilder, self.transcript.extended_message)

        def feed(stream_page: Page) -> None:
            builder.feed(stream_page.json(), is_last=stream_page.closed)

        exists = True
        try:
            async for stream_page in self._read_stream_pages(self.chat.child(self.transcript.response_ids[-1]), START):
                await self.chat.meter.compute(feed, stream_page)
        except StreamNotFoundError:
            builder.feed([], is_last=True)
            exists = False
        self.transcript.result = builder.message
        self.terminal = builder.terminal
        return builder if exists else None


def _title(messages: list[Message]) -> str:
    parts: list[Chunk] = next((message["parts"] for message in messages if message["role"] == "user"), [])
    return " ".join(part["text"] for part in parts if part["type"] == "text")
