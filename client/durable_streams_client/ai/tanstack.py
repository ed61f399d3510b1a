"""Backend for TanStack AI. Each chat is one stream of AG-UI events, which all of its pages follow.

A request is stored with the start of its response in one conditional append. Requests are thus serialized across
processes, and a chat has at most one response in flight. ``docs/reference/tanstack-ai.md`` has the rules.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from http import HTTPStatus
from typing import Any
from uuid import uuid4

from starlette.responses import JSONResponse, Response

from durable_streams_client.ai.ag_ui import (
    RESPONSE_ENDED,
    RESPONSE_STARTED,
    TERMINAL_TYPES,
    OpenItems,
    marker,
    sanitize_event,
)
from durable_streams_client.ai.chats import (
    WRITE_TIMEOUT_S,
    ChatBackend,
    Generate,
    RequestError,
    route,
    validate_messages,
)
from durable_streams_client.ai.chunk_writer import ChunkWriter
from durable_streams_client.ai.chunks import Chunk, encode_chunk, encode_chunks
from durable_streams_client.ai.tanstack_log import ChatLog, is_valid_message
from durable_streams_client.ai.writer import NO_STORE, was_ended_by_other_client
from durable_streams_client.errors import (
    DurableStreamError,
    LeaseExpiredError,
    OffsetMismatchError,
    OutcomeUnknownError,
    OverloadedError,
    ProducerFencedError,
    StreamNotFoundError,
)
from durable_streams_client.streams.producer import ProducerConfig
from durable_streams_client.streams.stream import MAX_READ_COUNT, Stream
from durable_streams_client.types import Offset, WriterLease

STOP_EPOCH = 1
"""The producer epoch of a stop request. It fences the writer of a response, whose epoch is 0."""
MAX_ATTEMPTS = 20
"""The maximum number of attempts to store a request while other requests change the chat."""


class ChatSessions(ChatBackend):
    """Starlette or FastAPI handlers for the requests of TanStack AI's ``useChat``.

    ::

        async with Client("127.0.0.1:4438") as client, ChatSessions(client) as sessions: ...

        @app.post("/api/chats/{chat_id}")
        async def send(chat_id: str, body: dict, user: User) -> Response:
            generate = lambda messages: ag_ui_events(call_model(messages), chat_id)
            return await sessions.send_response(chat_id, body, generate, tenant=user)

    Use the instance as an async context manager for the lifetime of the application.
    """

    _default_prefix = "sessions"

    @route
    async def send_response(self, chat_id: str, body: Any, generate: Generate, *, tenant: str) -> Response:
        """Store what a page's request changes, and write the model's response in the background.

        A new message, an edit or a regeneration first stops the response in flight.

        Args:
            chat_id: The chat ID.
            body: The page's JSON request. To add a message from Python, pass ``{"messages": [message]}``.
            generate: A function that takes the stored messages and returns the response as AG-UI events: mappings,
                pydantic models or SSE text. See ``ag_ui_events`` and ``ag_ui_run_input``.
            tenant: The owner of the chat.

        Returns:
            Status 202 with the body of ``history_response``, once the request is committed. Otherwise, 400 if the
            request is invalid, 409 if it conflicts with another page's, or 413 if it is too large or a quota is
            exhausted.

        Raises:
            DurableStreamError: The chat could not be read or written.
        """
        validate_messages(body, is_valid_message)
        stream = self._chat_stream(chat_id, tenant)
        log = await self._open_log(stream, chat_id)
        old_title = log.title
        sink = _AgUiSink(stream, chat_id, self._producer_config, self._lease_duration_s, self._format_expiry())
        try:
            await sink.acquire_lease()
            await self._store_request(stream, log, body, sink.producer.id)
            with contextlib.suppress(ProducerFencedError):  # Another request has already stopped this response.
                await sink.update_final_message()
        except RequestError:
            await sink.producer.aclose()
            raise
        except BaseException:
            sink.producer.abort()
            raise
        messages = log.build_messages()
        self._start_writing(stream.path, sink.producer.id, lambda: generate(messages), sink)
        if log.title != old_title:
            await self._set_title(stream, log.title)
        return await _encode_history(stream, log, HTTPStatus.ACCEPTED)

    @route
    async def history_response(self, chat_id: str, *, tenant: str) -> Response:
        """Return the initial state of a page. Creates a missing chat, so that the page can follow its stream.

        Args:
            chat_id: The chat ID.
            tenant: The owner of the chat.

        Returns:
            A JSON object with the ``messages``, the ``path`` and ``offset`` at which the page continues to read, the
            ``lastResponseId`` before that offset, and the chat's latest ``responseId``. The messages end before a
            response that the page must build itself, such as one in flight. The status is 400 if the chat ID is
            invalid, and 413 if a quota is exhausted.

        Raises:
            DurableStreamError: The chat could not be read or created.
        """
        stream = self._chat_stream(chat_id, tenant)
        return await _encode_history(stream, await self._open_log(stream, chat_id), HTTPStatus.OK)

    async def messages(self, chat_id: str, *, tenant: str) -> list[dict[str, Any]]:
        """Read a chat's messages, including the stored part of a response in flight.

        Args:
            chat_id: The chat ID.
            tenant: The owner of the chat.

        Returns:
            The messages in TanStack AI's ``UIMessage`` format. A missing chat has none.

        Raises:
            ValueError: The chat ID or the tenant is invalid.
            DurableStreamError: The chat could not be read.
        """
        log = ChatLog(chat_id)
        with contextlib.suppress(StreamNotFoundError):
            await _catch_up(self._chat_stream(chat_id, tenant), log)
        return log.build_messages()

    @route
    async def stop_response(self, chat_id: str, response_id: str, *, tenant: str) -> Response:
        """Stop one response, regardless of which process writes it. None of its events follows the end of its run.

        Args:
            chat_id: The chat ID.
            response_id: The ID of the response. If that response is not in flight, nothing happens.
            tenant: The owner of the chat.

        Returns:
            An empty response with status 204, even if the chat does not exist, or 400 if the chat ID is invalid.

        Raises:
            DurableStreamError: The chat could not be read, or the end events could not be stored.
        """
        stream, log = self._chat_stream(chat_id, tenant), ChatLog(chat_id)
        with contextlib.suppress(StreamNotFoundError):
            await _catch_up(stream, log)
        if response_id and response_id == log.open_items.response_id:
            await self._stop(stream, log)
        return Response(None, HTTPStatus.NO_CONTENT, NO_STORE)

    async def _open_log(self, stream: Stream, chat_id: str) -> ChatLog:
        log = ChatLog(chat_id)
        try:
            await _catch_up(stream, log)
        except StreamNotFoundError:
            await self._create_chat(stream)
            await _catch_up(stream, log := ChatLog(chat_id))
        return log

    async def _store_request(self, stream: Stream, log: ChatLog, body: Chunk, response_id: str) -> None:
        """Append the changes of a request and the start of its response, and apply them to ``log``."""
        for _ in range(MAX_ATTEMPTS):
            # This comes first, because a request that is rejected must not stop a response.
            events = [*log.plan_request(body), marker(RESPONSE_STARTED, response_id)]
            if log.open_items.response_id:
                await self._stop(stream, log)
            else:
                with contextlib.suppress(OffsetMismatchError, OutcomeUnknownError):
                    result = await stream.append(encode_chunks(events), if_match=log.tail, timeout_s=WRITE_TIMEOUT_S)
                    log.extend(events, result.next_offset)
                    return
            await _catch_up(stream, log)
            if log.open_items.response_id == response_id:  # An append whose outcome was unknown has been committed.
                return
        raise RequestError("other requests keep changing the chat; try again", HTTPStatus.CONFLICT)

    async def _stop(self, stream: Stream, log: ChatLog) -> None:
        """Take over the lease of the response in flight, and then end what its writer has left open."""
        response_id = log.open_items.response_id
        lease = WriterLease(self._lease_duration_s, encode_chunks(log.open_items.stop_events()))
        config = ProducerConfig(delivery_timeout_s=WRITE_TIMEOUT_S)
        try:
            # Concurrent stop requests share this producer, so the cluster stores only one of their batches.
            async with stream.producer(response_id, epoch=STOP_EPOCH, config=config, lease=lease) as producer:
                await _catch_up(stream, log)  # The writer could append until it was fenced.
                if log.open_items.response_id == response_id:
                    await producer.release_lease(*map(encode_chunk, log.open_items.stop_events()))
        except LeaseExpiredError:
            pass  # This request stalled, and the final message of its lease has stopped the response.
        except DurableStreamError as error:
            if not was_ended_by_other_client(error):
                raise
        self._notify_stopped(stream.path, response_id)


async def _catch_up(stream: Stream, log: ChatLog) -> None:
    while True:
        page = await stream.read(log.tail, limit=MAX_READ_COUNT)
        log.extend(page.json(), page.next_offset)
        if page.up_to_date:
            return


async def _encode_history(stream: Stream, log: ChatLog, status: int) -> Response:
    checkpoint = log.find_checkpoint()
    offset = checkpoint.offset
    if checkpoint.skip_count:  # A start marker ends its append, so this page ends just after it.
        offset = (await stream.read(offset, limit=checkpoint.skip_count)).next_offset
    history = {
        "messages": log.build_messages(checkpoint),
        "path": stream.path,
        "offset": offset,
        "lastResponseId": checkpoint.response_id,
        "responseId": log.latest_response_id,
    }
    return JSONResponse(history, status, NO_STORE)


class _AgUiSink:
    """The ``writer.ResponseSink`` for AG-UI. It holds a producer lease on the chat's stream."""

    def __init__(
        self, stream: Stream, chat_id: str, config: ProducerConfig, lease_duration_s: float, expiry_text: str
    ) -> None:
        response_id = uuid4().hex
        self._open_items = OpenItems(chat_id)
        self._open_items.observe(marker(RESPONSE_STARTED, response_id))
        self._expiry_text = expiry_text
        self._terminal: Chunk | None = None
        """A terminal event, held back so that it can release the lease if it turns out to be the last event."""
        # Until the response has started, the final message must not disturb another response.
        lease = WriterLease(lease_duration_s, encode_chunks([marker(RESPONSE_ENDED, response_id)]))
        self.producer = stream.producer(response_id, config=config, lease=lease)
        self._writer = ChunkWriter(self.producer)

    async def acquire_lease(self) -> None:
        """Wait briefly for the lease. Under backpressure, the producer itself would retry for an hour."""
        try:
            await asyncio.wait_for(self.producer.acquire_lease(), WRITE_TIMEOUT_S)
        except TimeoutError:
            raise OverloadedError("the cluster did not grant the response's lease", WRITE_TIMEOUT_S) from None

    async def update_final_message(self) -> None:
        """Make the expiry of the lease end all open items with an error."""
        await self.producer.set_final_message(encode_chunks(self._open_items.error_events(self._expiry_text)))

    async def append(self, chunk: Chunk) -> None:
        if chunk.get("type") == "RAW":  # LangGraph's internal events, which contain prompts.
            return
        if self._terminal is not None:
            await self._write(self._terminal)
            self._terminal = None
        if chunk.get("type") != "RUN_STARTED":
            for event in self._open_items.missing_run_start():
                await self._write(event)
        if chunk.get("type") in TERMINAL_TYPES:
            self._terminal = sanitize_event(chunk)
        else:
            await self._write(sanitize_event(chunk))

    async def finish(self) -> Offset:
        return await self._release(self._open_items.finish_events(self._terminal))

    async def fail(self, text: str) -> Offset:
        return await self._release(self._open_items.error_events(text))

    async def stop(self) -> Offset:
        return await self._release(self._open_items.stop_events())

    async def _write(self, event: Chunk) -> None:
        encode_chunk(event)  # An event that cannot be stored must fail before it starts or ends a part.
        if self._open_items.observe(event):
            # The final message must end a part before its start is stored, and until its end is stored. At worst it
            # repeats an end event, which pages ignore.
            await self.producer.flush()
            await self.update_final_message()
        await self._writer.write(event)

    async def _release(self, events: Sequence[Chunk]) -> Offset:
        if self._open_items.missing_run_start():
            # A recreated stream would accept the first batch of a producer, but it rejects a change to the lease.
            await self.update_final_message()
        return (await self.producer.release_lease(*map(encode_chunk, events))).next_offset
