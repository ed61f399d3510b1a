"""Backend for Vercel's AI SDK, with its default transport or with ``@durable-streams/aisdk-transport``."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from http import HTTPStatus
from typing import Any, Literal
from urllib.parse import quote
from uuid import UUID, uuid4, uuid5

from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from durable_streams_client.ai.chats import WRITE_TIMEOUT_S, ChatBackend, Generate, RequestError, route
from durable_streams_client.ai.chunk_writer import ChunkWriter
from durable_streams_client.ai.chunks import Chunk, encode_chunk, encode_chunks, repair_surrogates
from durable_streams_client.ai.ui_log import UIChatLog
from durable_streams_client.ai.ui_messages import (
    ABORT_CHUNK,
    TERMINAL_STATUSES,
    Message,
    UIMessageBuilder,
    end_chunks,
    error_chunk,
    is_unfinished_tool,
    replay_chunks,
    start_chunk,
)
from durable_streams_client.ai.ui_requests import STALE_TEXT, apply_request, model_messages, validate_request
from durable_streams_client.ai.writer import NO_STORE
from durable_streams_client.errors import DurableStreamError, ModelError, StreamNotFoundError
from durable_streams_client.streams.producer import Producer
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import NOW, Offset, WriterLease

SSE_HEADERS = {
    # Without no-transform, a compressing proxy such as a Next.js rewrite buffers the whole response.
    "Cache-Control": "no-store, no-transform",
    "X-Accel-Buffering": "no",
    "X-Vercel-AI-UI-Message-Stream": "v1",
}
KEEP_ALIVE_INTERVAL_S = 15.0
"""The longest silence on a connection to a page. A Next.js rewrite closes one that is idle for 30 seconds."""
MISSING_CHAT_POLL_S = 1.0
MAX_SEND_ATTEMPTS = 20
REPLAY_TTL_S = 600
_DONE_EVENT = b"data: [DONE]\n\n"


class UIMessageStreams(ChatBackend):
    """Starlette or FastAPI handlers that store the chats of the AI SDK's ``useChat``.

    ::

        async with Client("127.0.0.1:4438") as client, UIMessageStreams(client) as chats: ...

        @app.post("/api/chat")
        async def send(body: dict, user: User) -> Response:
            return await chats.send_response(body.get("id"), body, generate, tenant=user)

        @app.get("/api/chat/{id}/stream")
        async def resume(id: str, user: User) -> Response:
            return await chats.resume_response(id, tenant=user)

    The metadata of each assistant message has a ``responseId`` and a ``responseStatus``, which is ``streaming``,
    ``finished``, ``stopped`` or ``failed``. Use the instance as an async context manager for the lifetime of the
    application. Each handler responds with status 400 to invalid input, and with 413 to an exhausted quota.
    """

    _default_prefix = "chats"

    @route
    async def send_response(
        self, chat_id: str, body: Any, generate: Generate, *, tenant: str, read_url: str | None = None
    ) -> Response:
        """Store a new message, an edit, a regeneration or tool answers, and write the response in the background.

        A chat has one response at a time, so this stops the one that is in flight.

        Args:
            chat_id: The chat ID.
            body: The JSON request of the AI SDK.
            generate: A function that takes the stored messages and returns UI message chunks: mappings, pydantic models
                or SSE text. See ``ui_message_chunks``. It continues if the page disconnects.
            tenant: The owner of the chat.
            read_url: Only for ``@durable-streams/aisdk-transport``: the base URL at which pages read streams, such as
                ``https://example.com/v1/stream`` or the mount point of a ``ReadProxy``.

        Returns:
            The UI message stream, or with ``read_url`` its URL in the ``Location`` header. The status is 409 if the
            request conflicts with a change from another tab, and 413 if it is too large.

        Raises:
            DurableStreamError: The chat could not be read or written.
        """
        response, message, _ = await self._start_response(chat_id, body, generate, tenant)
        if read_url is not None:
            return _location_response(read_url, response)
        return _EventStreamResponse(self._follow(response, message))

    async def send(
        self, chat_id: str, text: str, generate: Generate, *, tenant: str, message_id: str | None = None
    ) -> dict[str, Any]:
        """Add a user message from Python, such as a background job, and wait for the end of its response.

        Args:
            chat_id: The chat ID.
            text: The text of the message.
            generate: As for ``send_response``.
            tenant: The owner of the chat.
            message_id: The ID of the message. A retry with the same ID regenerates the answer. Defaults to a random ID.

        Returns:
            The assistant message. If a user has stopped the response, its ``responseStatus`` is ``stopped``.

        Raises:
            ModelError: The response failed, or a shutdown interrupted it.
            ValueError: The chat ID is invalid, or ``message_id`` is repeated after a later message.
            DurableStreamError: The chat could not be read or written, for example because a quota is exhausted.
        """
        question = {"id": message_id or uuid4().hex, "role": "user", "parts": [{"type": "text", "text": text}]}
        response, message, writing = await self._start_response(chat_id, {"messages": [question]}, generate, tenant)
        builder = UIMessageBuilder(message)
        async with response.consume() as consumer:
            builder.feed([chunk async for chunk in consumer.iter_json()], is_last=True)
        terminal = builder.terminal or ABORT_CHUNK
        if terminal["type"] == "error":
            raise ModelError(f"the response failed: {terminal.get('errorText')}")
        if terminal["type"] == "abort" and await asyncio.shield(writing):  # The writer itself has ended the response.
            raise ModelError("the response was interrupted by a shutdown or by its source")
        return repair_surrogates(builder.message)

    @route
    async def history_response(self, chat_id: str, *, tenant: str) -> Response:
        """Return the initial messages of a page, which must then resume.

        Args:
            chat_id: The chat ID.
            tenant: The owner of the chat.

        Returns:
            The JSON object ``{"messages": [...]}``. A chat that does not exist has no messages.

        Raises:
            DurableStreamError: The chat could not be read.
        """
        chat = await self._read_chat(chat_id, tenant)
        messages = repair_surrogates(chat.messages)
        if chat.is_streaming:  # With an unfinished tool call, the page would add the replay to the message.
            messages[-1]["parts"] = [part for part in messages[-1]["parts"] if not is_unfinished_tool(part)]
        return JSONResponse({"messages": messages}, headers=NO_STORE)

    async def messages(self, chat_id: str, *, tenant: str) -> list[dict[str, Any]]:
        """Read a chat.

        Args:
            chat_id: The chat ID.
            tenant: The owner of the chat.

        Returns:
            The AI SDK's ``UIMessage`` objects, including the stored part of a response in flight.

        Raises:
            ValueError: The chat ID is invalid.
            DurableStreamError: The chat could not be read.
        """
        return repair_surrogates((await self._read_chat(chat_id, tenant)).messages)

    @route
    async def resume_response(
        self, chat_id: str, *, tenant: str, read_url: str | None = None, sdk_version: Literal[6, 7] = 6
    ) -> Response:
        """Replay the newest assistant message, and follow its response if that is in flight.

        The request does not say what the page has, so a finished message is replayed too. It replaces the page's copy,
        and does not execute tools that have a result.

        Args:
            chat_id: The chat ID.
            tenant: The owner of the chat.
            read_url: As for ``send_response``.
            sdk_version: The lowest major version of ``ai`` among the pages. Only with 7 can the replay restore a tool
                call's ``approval.approved`` and ``approval.reason``.

        Returns:
            A response like that of ``send_response``, or status 204 if the chat has no messages.

        Raises:
            DurableStreamError: The chat could not be read.
        """
        chat = await self._read_chat(chat_id, tenant)
        if not chat.messages:
            return Response(None, 204, NO_STORE)
        response, message = chat.response(chat.response_ids[-1]), chat.logged[-1]
        if chat.terminal is not None:
            replay = [*replay_chunks(chat.messages[-1], sdk_version), chat.terminal]
            if read_url is None:
                return Response(_encode_events(replay) + _DONE_EVENT, 200, SSE_HEADERS, "text/event-stream")
            # All loads of the page share one stream.
            response = chat.response(uuid5(UUID(chat.response_ids[-1]), str(sdk_version)).hex)
            await response.create(
                ttl_s=REPLAY_TTL_S, body=encode_chunks(replay), closed=True, timeout_s=WRITE_TIMEOUT_S
            )
            return _location_response(read_url, response)
        replay = list(replay_chunks(message, sdk_version))
        if read_url is None:
            return _EventStreamResponse(self._follow(response, message, replay))
        if not message["parts"]:
            return _location_response(read_url, response)
        # The official transport reads only one stream, and that of a continuation lacks the message's earlier parts.
        copy_id = uuid4().hex
        copy = await self._create_response(chat.response(copy_id), replay, REPLAY_TTL_S)
        sink = _UIMessageSink(copy.producer(config=self._producer_config), is_copy=True)
        self._start_writing(copy.path, copy_id, lambda: self._follow(response, message), sink)
        return _location_response(read_url, copy)

    @route
    async def stop_response(self, chat_id: str, response_id: str, *, tenant: str) -> Response:
        """Stop one response for all readers, regardless of which process writes it.

        Args:
            chat_id: The chat ID.
            response_id: The ``metadata.responseId`` of the assistant message. A page has it before the first token.
            tenant: The owner of the chat.

        Returns:
            An empty response with status 204, even if the response has already ended.

        Raises:
            DurableStreamError: The response's stream could not be closed.
        """
        await self._stop(self._open_chat(chat_id, tenant), response_id)
        return Response(None, 204, NO_STORE)

    @route
    async def changes_response(self, chat_id: str, after: str, *, tenant: str) -> Response:
        """Wait up to 15 seconds for a chat's next response. The JavaScript function ``syncChat`` polls this route.

        Args:
            chat_id: The chat ID.
            after: The ID of the newest response that the page has, or an empty string.
            tenant: The owner of the chat.

        Returns:
            The JSON object ``{"responseId": ID}`` with the newest response's ID, which is empty if there is none.

        Raises:
            DurableStreamError: The chat could not be read.
        """
        chat, newest = self._open_chat(chat_id, tenant), after
        try:
            async with asyncio.timeout(KEEP_ALIVE_INTERVAL_S), chat.stream.consume(tail=1) as consumer:
                async for record in consumer.iter_json():
                    if (newest := record["responseId"]) != after:
                        break
                    if self._ttl_s is not None:  # This read has renewed the log, which must not outlive the response.
                        await chat.response(newest).read(NOW)
        except TimeoutError:
            pass
        except StreamNotFoundError:
            newest = ""
            await asyncio.sleep(MISSING_CHAT_POLL_S)
        return JSONResponse({"responseId": newest}, headers=NO_STORE)

    def _open_chat(self, chat_id: str, tenant: str) -> UIChatLog:
        return UIChatLog(self._client, self._chat_stream(chat_id, tenant))

    async def _read_chat(self, chat_id: str, tenant: str) -> UIChatLog:
        chat = self._open_chat(chat_id, tenant)
        await chat.refresh()
        return chat

    async def _stop(self, chat: UIChatLog, response_id: str) -> None:
        await chat.stop_response(response_id)
        self._notify_stopped(chat.response(response_id).path, response_id)

    async def _start_response(
        self, chat_id: str, body: Any, generate: Generate, tenant: str
    ) -> tuple[Stream, Message, "asyncio.Task[Offset]"]:
        """Store a request. Return the response's stream, the message that it extends, and the task that writes it."""
        validate_request(body)
        chat = await self._read_chat(chat_id, tenant)
        old_title = _title(chat.messages)
        messages, response_id, response = await self._commit_request(chat, body)
        sink = _UIMessageSink(response.producer(config=self._producer_config))
        writing = self._start_writing(response.path, response_id, lambda: generate(model_messages(messages)), sink)
        if _title(chat.logged) != old_title:
            await self._set_title(chat.stream, _title(chat.logged))
        await chat.delete_old_responses()
        return response, messages[-1], writing

    async def _commit_request(self, chat: UIChatLog, body: Chunk) -> tuple[list[Message], str, Stream]:
        """Append a request to the log. Return the new messages, and the ID and the stream of the response."""
        for _ in range(MAX_SEND_ATTEMPTS):
            response_id = uuid4().hex
            # This comes first, so that a rejected request stops and creates nothing.
            messages = apply_request(chat.messages, chat.used_ids, body, response_id)
            if not chat.exists:
                await self._create_chat(chat.stream)
            elif chat.is_streaming:
                await self._stop(chat, chat.response_ids[-1])
            else:
                # The lease starts before the log refers to the response, so that no crash leaves it open forever.
                chunks = [start_chunk(messages[-1])]
                response = await self._create_response(chat.response(response_id), chunks, self._ttl_s)
                if await chat.commit(messages, response_id):
                    return messages, response_id, response
            await chat.refresh()
        raise RequestError(STALE_TEXT, HTTPStatus.CONFLICT)

    async def _create_response(self, stream: Stream, chunks: Sequence[Chunk], ttl_s: int | None) -> Stream:
        lease = WriterLease(self._lease_duration_s, encode_chunks(end_chunks(error_chunk(self._format_expiry()))))
        await stream.create(ttl_s=ttl_s, body=encode_chunks(chunks), lease=lease, timeout_s=WRITE_TIMEOUT_S)
        return stream

    async def _follow(
        self, response: Stream, message: Message, replay: Sequence[Chunk] = ()
    ) -> AsyncGenerator[bytes, None]:
        """Yield ``replay`` and then a response that extends ``message``, as server-sent events."""
        builder = UIMessageBuilder(message)
        yield _encode_events(replay)
        try:
            async with response.consume() as consumer:
                while builder.terminal is None:
                    # After a disconnect, Starlette cancels this task repeatedly, which would interrupt the cleanup of
                    # the read and leak its connection. Closing the consumer ends the separate task.
                    reading = asyncio.ensure_future(anext(consumer, None))
                    while not (await asyncio.wait([reading], timeout=KEEP_ALIVE_INTERVAL_S))[0]:
                        yield b": keep-alive\n\n"
                    page = reading.result()
                    yield _encode_events(builder.feed(page.json() if page else [], is_last=page is None))
        except DurableStreamError as error:
            yield _encode_events([error_chunk(self._format_error(error))])
        yield _DONE_EVENT


class _EventStreamResponse(StreamingResponse):
    """An SSE response that closes its generator. Starlette leaves that to the garbage collector after a disconnect."""

    def __init__(self, events: AsyncGenerator[bytes, None]) -> None:
        super().__init__(events, 200, SSE_HEADERS, "text/event-stream")
        self._events = events

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with aclosing(self._events):
            await super().__call__(scope, receive, send)


class _UIMessageSink:
    """The ``writer.ResponseSink`` for UI message chunks. Its producer renews the stream's lease."""

    def __init__(self, producer: Producer, *, is_copy: bool = False) -> None:
        self.producer = producer
        self._writer = ChunkWriter(producer)
        self._is_copy = is_copy
        """Whether the source is a stored response, which already has the chunks that precede its terminal chunk."""
        self._terminal: Chunk = {"type": "finish"}
        """The source's last chunk. It is written with the close, so that the lease's error cannot follow it."""

    async def append(self, chunk: Chunk) -> None:
        kind = chunk.get("type")
        # pydantic-ai emits `done` for the SSE marker `[DONE]`. It also continues after an error, where pages stop.
        if kind == "done" or self._terminal["type"] != "finish":
            return
        if kind in TERMINAL_STATUSES:
            self._terminal = {name: value for name, value in chunk.items() if name != "messageMetadata"}
        elif kind != "start":  # The stream already has a start chunk, with the ID of the stored message.
            await self._writer.write(chunk)
            return
        if metadata := chunk.get("messageMetadata"):
            await self._writer.write({"type": "message-metadata", "messageMetadata": metadata})

    async def finish(self) -> Offset:
        return await self._close([self._terminal] if self._is_copy else end_chunks(self._terminal))

    async def fail(self, text: str) -> Offset:
        chunks = end_chunks(error_chunk(text))
        # Over HTTP, a stream that was recreated at this path would accept a producer's first batch. It has no lease, so
        # it rejects this request.
        await self.producer.set_final_message(encode_chunks(chunks))
        return await self._close(chunks)

    async def stop(self) -> Offset:
        return await self._close(end_chunks(ABORT_CHUNK))

    async def _close(self, chunks: Sequence[Chunk]) -> Offset:
        return (await self.producer.close_stream(*map(encode_chunk, chunks))).next_offset


def _title(messages: list[Message]) -> str:
    return " ".join(part["text"] for first in messages[:1] for part in first["parts"] if part["type"] == "text")


def _encode_events(chunks: Sequence[Chunk]) -> bytes:
    return b"".join(b"data: %b\n\n" % encode_chunk(chunk) for chunk in chunks)


def _location_response(read_url: str, stream: Stream) -> Response:
    url = f"{read_url.rstrip('/')}/{quote(stream.path)}"
    return JSONResponse({"streamUrl": url}, headers={**NO_STORE, "Location": url})
