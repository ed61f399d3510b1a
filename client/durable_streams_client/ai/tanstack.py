"""Backend for TanStack AI with ``@durable-streams/tanstack-ai-transport``. Each chat is one stream."""

import asyncio
import contextlib
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Mapping, Sequence
from typing import Any, Literal, NamedTuple
from uuid import uuid4

from starlette.responses import Response

from durable_streams_client.ai.ag_ui import (
    RESPONSE_STARTED,
    TERMINAL_TYPES,
    OpenItems,
    is_marker,
    marker,
    sanitize_event,
)
from durable_streams_client.ai.chunk_writer import ChunkWriter
from durable_streams_client.ai.chunks import JSON_TYPE, Chunk, encode_chunk, encode_chunks, repair_surrogates
from durable_streams_client.ai.paths import escape_segment
from durable_streams_client.ai.tanstack_messages import (
    Message,
    MessageBuilder,
    echo_events,
    find_resent_message,
    needs_library,
)
from durable_streams_client.ai.writer import (
    DEFAULT_ERROR_TEXT,
    DRAIN_TIMEOUT_S,
    FLUSH_INTERVAL_S,
    LEASE_DURATION_S,
    NO_STORE,
    ResponseWriter,
    was_ended_by_other_client,
)
from durable_streams_client.client import Client
from durable_streams_client.errors import (
    DurableStreamError,
    LeaseExpiredError,
    OffsetMismatchError,
    OutcomeUnknownError,
    PermissionDeniedError,
    StreamExistsError,
    TooLargeError,
)
from durable_streams_client.streams.producer import Producer, ProducerConfig
from durable_streams_client.streams.stream import MAX_READ_COUNT, Stream
from durable_streams_client.types import START, Offset, WriterLease

STOP_EPOCH = 1
"""The producer epoch of a stop request. It fences the writer of a response, whose epoch is 0."""
MAX_REPLACE_ATTEMPTS = 5
"""The maximum number of attempts to append a ``MESSAGES_SNAPSHOT`` while other requests extend the chat."""


class ChatSessions(ResponseWriter):
    """Starlette or FastAPI handlers for the requests of TanStack AI's ``useChat``.

    ::

        async with Client("127.0.0.1:4438") as client, ChatSessions(client) as sessions: ...

        @app.post("/api/chat")
        async def chat(id: str, body: dict) -> Response:
            events = ag_ui_events(call_model(body["messages"]), id)
            return await sessions.durable_chat_session_response(id, body["messages"][-1:], events)

    Call ``open`` before the browser subscribes, because a missing stream ends its subscription permanently. Use the
    instance as an async context manager for the lifetime of the application.
    """

    def __init__(
        self,
        client: Client,
        *,
        prefix: str = "sessions",
        ttl_s: int | None = None,
        flush_interval_s: float = FLUSH_INTERVAL_S,
        drain_timeout_s: float = DRAIN_TIMEOUT_S,
        lease_duration_s: float = LEASE_DURATION_S,
        format_error: Callable[[Exception], str] = lambda _: DEFAULT_ERROR_TEXT,
    ) -> None:
        """Configure how chats are stored.

        Args:
            client: The client for the cluster.
            prefix: The path prefix. A chat's stream is ``PREFIX/CHAT_ID``.
            ttl_s: The time after its last read or append at which a chat expires, in seconds. None means never.
            flush_interval_s: The interval at which the deltas of all responses are sent together, in seconds. The first
                token and all chunks other than deltas are sent at once. With 0, every delta is.
            drain_timeout_s: How long exiting the context waits for responses in flight, in seconds. Responses that are
                still running are then stopped and marked as finished.
            lease_duration_s: How long after the death of this process its responses end with an error, in seconds.
            format_error: A function that converts an exception to the error text for readers. The default returns a
                generic message, because exceptions can contain secrets.
        """
        super().__init__(flush_interval_s, drain_timeout_s, lease_duration_s, format_error)
        self._client = client
        self._prefix = prefix
        self._ttl_s = ttl_s

    def stream_path(self, chat_id: str) -> str:
        """Return the path of a chat's stream, without percent-encoding.

        Args:
            chat_id: The chat ID.

        Returns:
            ``PREFIX/CHAT_ID``. An ID that is not valid in a path, such as ``..``, is escaped.

        Raises:
            ValueError: The chat ID is empty.
        """
        return f"{self._prefix}/{escape_segment(chat_id)}"

    async def open(self, chat_id: str) -> Stream:
        """Create a chat's stream if it does not exist.

        Args:
            chat_id: The chat ID.

        Returns:
            The chat's stream.

        Raises:
            ValueError: The chat ID is empty.
            DurableStreamError: The stream could not be created.
        """
        stream = self._chat_stream(chat_id)
        with contextlib.suppress(StreamExistsError):  # Another client created it with a different TTL.
            await stream.create(ttl_s=self._ttl_s)
        return stream

    async def durable_chat_session_response(
        self,
        chat_id: str,
        new_messages: Iterable[Mapping[str, Any]],
        source: AsyncIterable[Any],
        *,
        mode: Literal["immediate", "await"] = "immediate",
    ) -> Response:
        """Append the user's messages to a chat, and write the model's response after them in the background.

        Args:
            chat_id: The chat ID.
            new_messages: The last messages from the browser. Of a message that is already in the stream, only new tool
                results are stored. Resending the user's last message stops the responses in flight, and replaces the
                response to that message.
            source: The response, as AG-UI events: mappings, pydantic models or SSE text. See ``ag_ui_events``.
            mode: ``"immediate"`` returns as soon as the user's messages are committed. ``"await"`` returns after the
                whole response has been written.

        Returns:
            An empty response, with status 202 in ``"immediate"`` mode and 200 in ``"await"`` mode.

        Raises:
            ValueError: The chat ID is empty.
            DurableStreamError: The user's messages, or in ``"await"`` mode the response, could not be stored.
        """
        stream = await self.open(chat_id)
        messages = list(new_messages)
        history = await _read_history(stream)
        if history.has_response_in_flight and find_resent_message(history.messages, messages) is not None:
            await self.stop_response(chat_id)
            history = await _read_history(stream)
        echo = await _prepare_echo(stream, history, messages)
        sink = _AgUiSink(stream, chat_id, self._producer_config, self._lease_duration_s, self._format_expiry())
        try:
            await sink.start(echo)
        except BaseException:
            sink.producer.abort()
            raise
        write_task = self._start_writing(stream.path, sink.producer.id, lambda: source, sink)
        if mode == "immediate":
            return Response(None, 202, NO_STORE)
        await asyncio.shield(write_task)
        return Response(None, 200, NO_STORE)

    async def stop_response(self, chat_id: str) -> Response:
        """Stop a chat's responses in flight, regardless of which process writes them.

        This fences their writers, so no event of these responses follows the end of their runs.

        Args:
            chat_id: The chat ID.

        Returns:
            An empty response with status 204, even if the chat does not exist.

        Raises:
            ValueError: The chat ID is empty.
            DurableStreamError: The chat could not be read, or the end events could not be stored.
        """
        try:
            await _stop_responses(self._chat_stream(chat_id), OpenItems(chat_id), self._lease_duration_s)
        except LeaseExpiredError:
            pass  # This request stalled, and the final message of its lease has stopped the responses.
        except DurableStreamError as error:  # A concurrent stop request can take over from this one.
            if not was_ended_by_other_client(error):
                raise
        return Response(None, 204, NO_STORE)

    async def materialize_snapshot(self, chat_id: str, offset: Offset = START) -> tuple[list[Message], Offset]:
        """Read a chat and build its messages, for use as a browser's initial state. Creates a missing chat.

        The snapshot ends before a response that is in flight, and before the first one with subagents, activities,
        structured output, UI resources or interrupts. TanStack AI builds those from the stream.

        Args:
            chat_id: The chat ID.
            offset: The offset to read from. Defaults to the start of the stream.

        Returns:
            The page's ``initialMessages``, and the offset just after them, which is its ``initialOffset``.

        Raises:
            ValueError: The chat ID is empty.
            DurableStreamError: The stream could not be created or read.
        """
        stream = await self.open(chat_id)
        builder, open_items = MessageBuilder(), OpenItems(chat_id)
        pending: list[Chunk] = []
        # The builder has applied everything up to `event_count` events after `offset`.
        page_offset, event_count = offset, 0

        def apply_pending() -> None:
            for event in pending:
                builder.apply(event)
            pending.clear()

        async for events, next_offset in _read_events(stream, offset):
            usable_count = next((index for index, event in enumerate(events) if needs_library(event)), len(events))
            for index, event in enumerate(events[:usable_count]):
                if is_marker(event, RESPONSE_STARTED) and not open_items.producer_ids:
                    apply_pending()
                    offset, event_count = page_offset, index
                open_items.observe(event)
                pending.append(event)
            if usable_count < len(events):
                break
            page_offset = next_offset
            if not open_items.producer_ids:
                apply_pending()
                offset, event_count = page_offset, 0
        if event_count:  # The marker begins an append, so this page ends just before it.
            offset = (await stream.read(offset, limit=event_count)).next_offset
        return repair_surrogates(builder.messages), offset

    def _chat_stream(self, chat_id: str) -> Stream:
        return self._client.stream(self.stream_path(chat_id), content_type=JSON_TYPE)


async def _read_events(stream: Stream, offset: Offset = START) -> AsyncIterator[tuple[list[Chunk], Offset]]:
    """Yield the events of each page from ``offset`` up to the current tail, with the offset just after them."""
    while True:
        page = await stream.read(offset, limit=MAX_READ_COUNT)
        offset = page.next_offset
        yield page.json(), offset
        if page.up_to_date:
            return


class _History(NamedTuple):
    """A chat's messages at one offset.

    Attributes:
        messages: The messages.
        tail: The offset just after them.
        is_complete: False if the client may not read the chat, or if only TanStack AI can build some messages.
        has_response_in_flight: Whether a response has started and not ended.
    """

    messages: list[Message]
    tail: Offset
    is_complete: bool
    has_response_in_flight: bool


async def _read_history(stream: Stream) -> _History:
    builder, open_items = MessageBuilder(), OpenItems(stream.path)
    tail, is_complete = START, True
    try:
        async for events, next_offset in _read_events(stream):
            tail = next_offset
            for event in events:
                builder.apply(event)
                open_items.observe(event)
                is_complete = is_complete and not needs_library(event)
    except PermissionDeniedError:
        is_complete = False
    return _History(builder.messages, tail, is_complete, bool(open_items.producer_ids))


async def _prepare_echo(stream: Stream, history: _History, new_messages: Sequence[Chunk]) -> list[Chunk]:
    """Append a ``MESSAGES_SNAPSHOT`` if the browser's messages need one, and return the events that remain to append.

    That event replaces all messages on every page, so it is appended only if the chat has not grown since it was read.
    It would also cut off a response in flight. If it cannot be appended, plain events are used, which erase nothing.
    """
    for _ in range(MAX_REPLACE_ATTEMPTS):
        can_replace = history.is_complete and not history.has_response_in_flight
        echo = echo_events(history.messages, new_messages, can_replace_history=can_replace)
        if not echo or echo[0]["type"] != "MESSAGES_SNAPSHOT":
            return echo
        try:
            await stream.append(encode_chunks(echo), if_match=history.tail)
        except (OffsetMismatchError, OutcomeUnknownError):  # If the append was committed, the new history includes it.
            history = await _read_history(stream)
        except TooLargeError:
            break
        else:
            return []
    return echo_events(history.messages, new_messages, can_replace_history=False)


async def _stop_responses(stream: Stream, open_items: OpenItems, lease_duration_s: float) -> None:
    """Take over the lease of each response in flight, and then end what its writer has left open."""
    producers: dict[str, Producer] = {}
    offset = START
    async with contextlib.AsyncExitStack() as stack:
        while True:
            async for events, next_offset in _read_events(stream, offset):
                offset = next_offset
                for event in events:
                    open_items.observe(event)
            unfenced = [producer_id for producer_id in open_items.producer_ids if producer_id not in producers]
            if not unfenced:
                break
            # A writer can append until it is fenced, so the stream is read again afterwards.
            lease = WriterLease(lease_duration_s, encode_chunks(open_items.stop_events()))
            for producer_id in unfenced:
                producer = stream.producer(producer_id, epoch=STOP_EPOCH, lease=lease)
                producers[producer_id] = await stack.enter_async_context(producer)
        if open_items.producer_ids:
            # Concurrent stop requests share producers, and the cluster stores only one batch per producer. Requests
            # that have seen different responses must not be deduplicated, so the newest response's producer is used.
            await producers[open_items.producer_ids[-1]].release_lease(*map(encode_chunk, open_items.stop_events()))


class _AgUiSink:
    """The ``writer.ResponseSink`` for AG-UI. It holds a producer lease on the chat's stream."""

    def __init__(
        self, stream: Stream, chat_id: str, config: ProducerConfig, lease_duration_s: float, expiry_text: str
    ) -> None:
        producer_id = uuid4().hex
        self._start_marker = marker(RESPONSE_STARTED, producer_id)
        self._open_items = OpenItems(chat_id)
        self._open_items.observe(self._start_marker)
        self._expiry_text = expiry_text
        self._terminal: Chunk | None = None
        """A terminal event, held back so that it can release the lease if it turns out to be the last event."""
        lease = WriterLease(lease_duration_s, self._final_message())
        self.producer = stream.producer(producer_id, config=config, lease=lease)
        self._writer = ChunkWriter(self.producer)

    async def start(self, echo: Sequence[Chunk]) -> None:
        """Commit the browser's messages, and then the start marker in an append of its own."""
        for events in (echo, [self._start_marker]):
            for event in events:
                await self.producer.append(encode_chunk(event))
            await self.producer.flush()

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
            await self.producer.set_final_message(self._final_message())
        await self._writer.write(event)

    def _final_message(self) -> bytes:
        return encode_chunks(self._open_items.error_events(self._expiry_text))

    async def _release(self, events: Sequence[Chunk]) -> Offset:
        return (await self.producer.release_lease(*map(encode_chunk, events))).next_offset
