"""Backend for Vercel's AI SDK, with its default transport or with ``@durable-streams/aisdk-transport``."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Sequence
from contextlib import ExitStack, aclosing, suppress
from functools import cached_property, partial
from http import HTTPStatus
from types import TracebackType
from typing import Any, Literal
from urllib.parse import quote
from uuid import UUID, uuid4, uuid5

from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from durable_streams_client.ai.chat_limits import READ_COST_S, WRITE_COST_S, Meter, MeteredResponse, RequestMeter
from durable_streams_client.ai.chats import (
    MAX_DEPTH,
    WRITE_TIMEOUT_S,
    ChatBackend,
    Generate,
    RequestError,
    exceeds_depth,
    retry_write,
    route,
    to_refusal,
    validate_client_tools,
)
from durable_streams_client.ai.chunk_writer import ChunkWriter
from durable_streams_client.ai.chunks import Chunk, encode_chunk, encode_chunks, repair_surrogates
from durable_streams_client.ai.ui_changes import ChangePoller
from durable_streams_client.ai.ui_interruptions import Message, is_pending_tool
from durable_streams_client.ai.ui_log import MAX_COPIED_BYTES, Compactor, UIChatLog
from durable_streams_client.ai.ui_messages import (
    ABORT_CHUNK,
    TERMINAL_STATUSES,
    UIMessageBuilder,
    end_chunks,
    error_chunk,
    pick,
    replay_chunks,
    start_chunk,
)
from durable_streams_client.ai.ui_progress import ResponseMeter
from durable_streams_client.ai.ui_requests import (
    STALE_TEXT,
    append_question,
    apply_request,
    apply_update,
    copy_messages,
    find_new_messages,
    model_messages,
    parse_request,
)
from durable_streams_client.ai.ui_transcript import Transcript, is_same
from durable_streams_client.ai.user_limits import send_in_parts
from durable_streams_client.ai.writer import NO_STORE, OpenSource, resolve
from durable_streams_client.errors import DurableStreamError, ModelError, StreamNotFoundError
from durable_streams_client.streams.keep_alive import RENEWALS_PER_TTL, KeepAlive
from durable_streams_client.streams.producer import Producer
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import Offset, WriterLease

log = logging.getLogger(__name__)

SSE_HEADERS = {
    # Without no-transform, a compressing proxy such as a Next.js rewrite buffers the whole response.
    "Cache-Control": "no-store, no-transform",
    "X-Accel-Buffering": "no",
    "X-Vercel-AI-UI-Message-Stream": "v1",
}
KEEP_ALIVE_INTERVAL_S = 5.0
"""The longest silence on a connection to a page. ``createChat`` assumes a dead network after 13 seconds."""
MAX_SEND_ATTEMPTS = 20
REPLAY_TTL_S = 600
RESPONSE_TTL_MARGIN_S = 60
"""The time by which a response outlives its chat's log. The two are not renewed at the same moment."""
MAX_TTL_S = 10 * 365 * 24 * 3600
"""The longest TTL that the cluster accepts."""
MAX_CHUNK_DEPTH = MAX_DEPTH - 10
"""The maximum nesting of a chunk. Pages send its content back, a few levels deep in each later request."""
RESERVED_METADATA = ("responseId", "responseStatus")
_DONE_EVENT = b"data: [DONE]\n\n"

OnFinish = Callable[[dict[str, Any], str, str], object]
"""A function that takes the stored message, the response ID and the status. It may be asynchronous."""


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

    Each tenant has separate limits for the methods that return a response. A request over a limit waits or gets 429.
    """

    _default_prefix = "chats"

    @cached_property
    def _compactor(self) -> Compactor:
        return Compactor()

    @cached_property
    def _poller(self) -> ChangePoller:
        return ChangePoller(self._client)

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await super().__aexit__(exc_type, exc, traceback)
        await self._compactor.close()
        await self._poller.close()

    @route
    async def send_response(
        self,
        chat_id: str,
        body: Any,
        generate: Generate,
        *,
        tenant: str,
        client_tools: Collection[str] = (),
        read_url: str | None = None,
        before_send: Callable[[list[dict[str, Any]]], Awaitable[Response | None] | Response | None] | None = None,
        on_finish: OnFinish | None = None,
    ) -> Response:
        """Store the conversation that the page shows, and write the response in the background.

        The content of assistant messages comes from the store. A request removes only the messages that its page has
        shown, or the message that it edits or regenerates and the later ones. They move to ``removed_messages``. A chat
        has one response at a time, so this stops the one that is in flight.

        Args:
            chat_id: The chat ID.
            body: The JSON request of the AI SDK. One that has only the last ``message`` keeps the earlier ones.
            generate: A function that takes the stored messages and returns UI message chunks: mappings, pydantic models
                or SSE text. See ``ui_message_chunks``. It continues if the page disconnects.
            tenant: The owner of the chat.
            client_tools: The names of the tools whose results a page may supply.
            read_url: Only for ``@durable-streams/aisdk-transport``: the base URL at which pages read streams, such as
                ``https://example.com/v1/stream`` or the mount point of a ``ReadProxy``.
            before_send: A function that checks a valid request before anything is stored or stopped. It takes the new
                and changed user messages, and may be asynchronous. To refuse the request, it returns the response.
            on_finish: A function that takes the stored message, the response ID and the status when the response has
                ended. It may be asynchronous. It is not called if this process crashes or the chat is deleted first.

        Returns:
            The UI message stream, or with ``read_url`` its URL in the ``Location`` header. The status is 409 if the
            request conflicts with a change from another tab or the backend, and 413 if it or the chat is too large.

        Raises:
            DurableStreamError: The chat could not be read or written.
        """
        validate_client_tools(client_tools)
        async with self._limits.admit(tenant, WRITE_COST_S) as meter:
            meter.reserve_answer()
            await meter.charge_upload(body)
            request = await meter.to_thread(parse_request, body)

            def change(transcript: Transcript, response_id: str) -> list[Message]:
                return apply_request(transcript, request, response_id, client_tools)

            chat = await self._read_chat(chat_id, tenant, meter)
            await meter.finish_loading()
            if before_send is not None:
                conversation = await meter.to_thread(change, chat.transcript, uuid4().hex)
                new_messages = await meter.to_thread(find_new_messages, chat.transcript, conversation)
                refusal = to_refusal(await resolve(before_send(new_messages)))
                if refusal is not None:
                    return refusal
            response, message, _ = await self._start_response(chat, change, generate, on_finish)
            if read_url is not None:
                return _location_response(read_url, response)
            return _EventStreamResponse(meter, self._follow(meter, chat.stream, response, message))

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
            ValueError: The chat ID is invalid, the chat is full, or ``message_id`` is repeated after a later message.
            DurableStreamError: The chat could not be read or written, for example because a quota is exhausted.
        """
        question = {"id": message_id or uuid4().hex, "role": "user", "parts": [{"type": "text", "text": text}]}
        parse_request({"messages": [question]})

        def change(transcript: Transcript, response_id: str) -> list[Message]:
            request = {
                "messages": append_question(transcript, question),
                "lastResponseId": transcript.newest_id,
                "removedIds": [message["id"] for message in transcript.messages],
            }
            return apply_request(transcript, request, response_id, ())

        chat = await self._read_chat(chat_id, tenant, Meter())
        response, message, writing = await self._start_response(chat, change, generate)
        builder = await _read_to_end(response, message)
        terminal = builder.terminal or ABORT_CHUNK
        if terminal["type"] == "error":
            raise ModelError(f"the response failed: {terminal.get('errorText')}")
        if terminal["type"] == "abort" and await asyncio.shield(writing):  # The writer itself has ended the response.
            raise ModelError("the response was interrupted by a shutdown or by its source")
        return repair_surrogates(builder.message)

    @route
    async def history_response(self, chat_id: str, after: str = "", *, tenant: str) -> Response:
        """Return the messages of a page, which must then resume.

        Args:
            chat_id: The chat ID.
            after: The request's query parameter ``after``. With it, ``createChat`` downloads only what has changed.
            tenant: The owner of the chat.

        Returns:
            A JSON object with ``messages``, and further fields for ``createChat``. A chat that does not exist has no
            messages.

        Raises:
            DurableStreamError: The chat could not be read.
        """
        async with self._limits.admit(tenant, READ_COST_S) as meter:
            chat = await self._read_chat(chat_id, tenant, meter)
            history = await meter.to_thread(_encode_history, chat, after)
            return MeteredResponse(meter, history, 200, NO_STORE, "application/json")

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
        chat = await self._read_chat(chat_id, tenant, Meter())
        return await asyncio.to_thread(copy_messages, chat.transcript.messages)

    async def removed_messages(self, chat_id: str, *, tenant: str) -> list[dict[str, Any]]:
        """Read the messages and versions that a page or the backend has removed or replaced.

        Args:
            chat_id: The chat ID.
            tenant: The owner of the chat.

        Returns:
            ``UIMessage`` objects in the order of their removal, except that the versions of a message are adjacent.
            ``update_messages`` can restore them.

        Raises:
            ValueError: The chat ID is invalid.
            DurableStreamError: The chat could not be read.
        """
        chat = await self._read_chat(chat_id, tenant, Meter())
        return await asyncio.to_thread(lambda: copy_messages(chat.transcript.removed_messages))

    async def update_messages(
        self, chat_id: str, update: Callable[[list[dict[str, Any]]], list[dict[str, Any]]], *, tenant: str
    ) -> None:
        """Add, replace or remove messages atomically, for example for a greeting, an import or moderation.

        A change stops the response in flight. Pages cannot bring back what it removes or replaces.

        Args:
            chat_id: The chat ID. The chat is created if it does not exist.
            update: A function that takes the chat's ``UIMessage`` objects and returns the new list. It may modify its
                argument, and is called again if the chat changes meanwhile.
            tenant: The owner of the chat.

        Raises:
            ValueError: The chat ID or a message is invalid, or other changes have preceded each of 20 attempts.
            TooLargeError: The new and changed messages exceed the server's ``max-append-bytes``.
            DurableStreamError: The chat could not be read or written.
        """
        chat = await self._read_chat(chat_id, tenant, Meter())
        for _ in range(MAX_SEND_ATTEMPTS):
            update_id = uuid4().hex
            old_messages = chat.transcript.messages
            updated = update(await asyncio.to_thread(copy_messages, old_messages))
            messages = await asyncio.to_thread(apply_update, chat.transcript, updated, update_id)
            if is_same(messages, old_messages):
                return
            record = await asyncio.to_thread(chat.encode, messages, update_id, is_update=True)
            if await self._prepare_commit(chat) and await chat.commit(record, update_id):
                await self._finish_commit(chat)
                return
            await chat.refresh()
        raise RequestError(f"cannot update chat {chat_id!r}: it keeps changing; try again", HTTPStatus.CONFLICT)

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
            A response like that of ``send_response``, or status 204 unless the last message is an assistant's.

        Raises:
            DurableStreamError: The chat could not be read.
        """
        async with self._limits.admit(tenant, READ_COST_S) as meter:
            chat = await self._read_chat(chat_id, tenant, meter)
            messages = chat.transcript.messages
            if not messages or messages[-1]["role"] != "assistant":
                return Response(None, 204, NO_STORE)
            response_id = chat.transcript.response_ids[-1]
            message = chat.transcript.extended_message
            if message is None or not chat.is_streaming:
                return await self._replay_last_message(chat, meter, read_url, sdk_version)
            response = chat.response(response_id)
            replay = list(replay_chunks(message, sdk_version))
            if read_url is None:
                return _EventStreamResponse(meter, self._follow(meter, chat.stream, response, message, replay))
            if not message["parts"]:
                return _location_response(read_url, response)
            # The official transport reads only one stream, and that of a continuation lacks the earlier parts.
            meter.reserve_answer()
            encoded = await meter.to_thread(encode_chunk, messages[-1])
            await meter.begin_write(len(encoded))
            copy = await self._start_copy(
                chat, message, lambda: self._follow(meter, chat.stream, response, message, replay)
            )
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
        async with self._limits.admit(tenant, WRITE_COST_S) as meter:
            await self._stop(self._open_chat(chat_id, tenant, meter), response_id)
        return Response(None, 204, NO_STORE)

    @route
    async def changes_response(self, chat_id: str, after: str, *, tenant: str, timeout_s: float = 15.0) -> Response:
        """Wait for a chat's next change. The JavaScript function ``createChat`` polls this route.

        All polls share one watch of the cluster, for which the client's token needs the scope ``list:tenants/``.

        Args:
            chat_id: The chat ID.
            after: The ID of the newest response or update that the page has, or an empty string.
            tenant: The owner of the chat.
            timeout_s: The longest wait, in seconds. A web server's graceful shutdown waits for open polls, so choose
                less than its timeout. ``createChat`` gives up after 60 seconds.

        Returns:
            The JSON object ``{"responseId": ID}`` with the ID of the newest response or update, or an empty string.

        Raises:
            DurableStreamError: The chat could not be read, or the cluster has refused the watch.
        """
        newest = after
        async with self._limits.admit(tenant, READ_COST_S) as meter:
            chat = self._open_chat(chat_id, tenant, meter)
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    newest = await self._poller.wait_for_change(chat, after, meter)
        return JSONResponse({"responseId": newest}, headers=NO_STORE)

    def _open_chat(self, chat_id: str, tenant: str, meter: Meter) -> UIChatLog:
        return UIChatLog(self._client, self._chat_stream(chat_id, tenant), self._compactor, meter)

    async def _read_chat(self, chat_id: str, tenant: str, meter: Meter) -> UIChatLog:
        chat = self._open_chat(chat_id, tenant, meter)
        await chat.refresh()
        return chat

    async def _stop(self, chat: UIChatLog, response_id: str) -> None:
        await chat.stop_response(response_id)
        self._notify_stopped(chat.response(response_id).path, response_id)

    async def _start_response(
        self,
        chat: UIChatLog,
        change: Callable[[Transcript, str], list[Message]],
        generate: Generate,
        on_finish: OnFinish | None = None,
    ) -> tuple[Stream, Message, "asyncio.Task[Offset]"]:
        """Store a request. Return the response's stream, the message that it extends, and the task that writes it.

        ``change`` takes the stored chat and the ID of the response, and returns the new conversation.
        """

        def plan(response_id: str) -> tuple[Message, list[Message], bytes]:
            messages = change(chat.transcript, response_id)
            return messages[-1], model_messages(messages), chat.encode(messages, response_id, is_update=False)

        for _ in range(MAX_SEND_ATTEMPTS):
            response_id = uuid4().hex
            # This comes first, so that a rejected request stops and creates nothing.
            message, prompt, record = await chat.meter.to_thread(plan, response_id)
            await chat.meter.begin_write(len(record))
            if await self._prepare_commit(chat):
                ttl_s = (await chat.stream.head()).ttl_s  # The setting may have changed since the chat was created.
                response_ttl_s = min(ttl_s + RESPONSE_TTL_MARGIN_S, MAX_TTL_S) if ttl_s else None
                # The lease starts before the log refers to the response, so that no crash leaves it open forever.
                response = await self._create_response(chat.response(response_id), message, response_ttl_s)
                with ExitStack() as cleanup:
                    config = self._producer_config(chat.meter.ticks_per_append)
                    producer = response.producer(config=config)  # It renews the lease during the commit.
                    cleanup.callback(producer.abort)
                    if await chat.commit(record, response_id):
                        cleanup.pop_all()
                        break
            await chat.refresh()
        else:
            raise RequestError(STALE_TEXT, HTTPStatus.CONFLICT)
        sink = _UIMessageSink(producer, partial(self._report_failure, response.path))
        finalize = partial(self._finalize, chat.meter, chat.stream, response, message, sink.meter, on_finish)
        writing = self._start_writing(response.path, response_id, lambda: generate(prompt), sink, finalize)
        chat.meter.hold_until_done(writing)
        if ttl_s:
            _renew_while_writing(chat, ttl_s, writing)
        await self._finish_commit(chat)
        return response, message, writing

    async def _finalize(
        self,
        meter: Meter,
        chat_log: Stream,
        response: Stream,
        message: Message,
        progress: ResponseMeter,
        on_finish: OnFinish | None,
    ) -> None:
        """Compact a response, and pass it to the application. Only the store knows which chunks preceded a stop."""
        if on_finish is None and not progress.has_progress:
            return
        try:
            builder = await _read_to_end(response, message)
        except StreamNotFoundError:
            return
        await self._compactor.compact(chat_log, response, builder, meter)
        if on_finish is None:
            return
        stored = repair_surrogates(builder.message)
        await resolve(on_finish(stored, stored["metadata"]["responseId"], stored["metadata"]["responseStatus"]))

    async def _prepare_commit(self, chat: UIChatLog) -> bool:
        """Create the log, or stop the response in flight. Return True if neither was needed."""
        if not chat.exists:
            if chat.was_created:
                raise StreamNotFoundError(f"chat {chat.stream.path!r} was deleted directly after its creation")
            await self._create_chat(chat.stream)
            chat.was_created = True
            return False
        if chat.is_streaming:
            await self._stop(chat, chat.transcript.response_ids[-1])
            return False
        return True

    async def _finish_commit(self, chat: UIChatLog) -> None:
        await self._set_title(chat.stream, _title(chat.transcript.messages))
        await chat.delete_old_responses()

    async def _replay_last_message(
        self, chat: UIChatLog, meter: RequestMeter, read_url: str | None, sdk_version: int
    ) -> Response:
        message = chat.transcript.messages[-1]
        terminal = chat.terminal
        if terminal is None and message["metadata"]["responseStatus"] == "failed":
            # After a backend update, only the status of the message is known.
            terminal = error_chunk("The answer was interrupted.")
        replay = [*replay_chunks(message, sdk_version), terminal or {"type": "finish"}]
        events = await meter.to_thread(_encode_events, replay)
        if read_url is None:
            return MeteredResponse(meter, events + _DONE_EVENT, 200, SSE_HEADERS, "text/event-stream")
        await meter.begin_write(len(events))
        if len(events) > MAX_COPIED_BYTES:
            meter.reserve_answer()
            return _location_response(read_url, await self._start_copy(chat, message, lambda: _iterate(replay)))
        # All loads of the page share one stream.
        shared_id = uuid5(UUID(chat.transcript.response_ids[-1]), str(sdk_version)).hex
        shared = chat.response(shared_id)
        body = encode_chunks(replay)
        await retry_write(lambda: shared.create(ttl_s=REPLAY_TTL_S, body=body, closed=True, timeout_s=WRITE_TIMEOUT_S))
        await chat.confirm_replay(shared_id)
        return _location_response(read_url, shared)

    async def _start_copy(self, chat: UIChatLog, message: Message, open_source: OpenSource) -> Stream:
        """Write a replay to a temporary stream in the background, and return that stream."""
        copy_id = uuid4().hex
        copy = await self._create_response(chat.response(copy_id), message, REPLAY_TTL_S)
        with ExitStack() as cleanup:
            config = self._producer_config(chat.meter.ticks_per_append)
            producer = copy.producer(config=config)  # It renews the lease during the confirmation.
            cleanup.callback(producer.abort)
            await chat.confirm_replay(copy_id)
            cleanup.pop_all()
        sink = _UIMessageSink(producer, partial(self._report_failure, copy.path), is_copy=True)
        writing = self._start_writing(copy.path, copy_id, open_source, sink)
        chat.meter.hold_until_done(writing)
        return copy

    async def _create_response(self, stream: Stream, message: Message, ttl_s: int | None) -> Stream:
        lease = WriterLease(self._lease_duration_s, encode_chunks(end_chunks(error_chunk(self._format_expiry()))))
        body = encode_chunks([start_chunk(message)])
        await retry_write(lambda: stream.create(ttl_s=ttl_s, body=body, lease=lease, timeout_s=WRITE_TIMEOUT_S))
        return stream

    async def _follow(
        self, meter: Meter, chat_log: Stream, response: Stream, message: Message, replay: Sequence[Chunk] = ()
    ) -> AsyncGenerator[bytes, None]:
        """Yield ``replay`` and then a response that extends ``message``, as server-sent events."""
        builder = UIMessageBuilder(message)
        if replay:
            yield await meter.to_thread(_encode_events, replay)
        try:
            async with response.consume() as consumer:
                while builder.terminal is None:
                    # After a disconnect, Starlette cancels this task repeatedly, which would interrupt the cleanup of
                    # the read and leak its connection. Closing the consumer ends the separate task.
                    reading = asyncio.ensure_future(anext(consumer, None))
                    while not (await asyncio.wait([reading], timeout=KEEP_ALIVE_INTERVAL_S))[0]:
                        yield b": keep-alive\n\n"
                    page = reading.result()
                    chunks = builder.feed(page.json() if page else [], is_last=page is None)
                    if builder.terminal is not None:
                        # This precedes the last chunk, so that the page's next load reads no progress updates.
                        await asyncio.shield(self._compactor.compact(chat_log, response, builder, meter))
                    yield _encode_events(chunks)
        except DurableStreamError as error:
            yield _encode_events([error_chunk(self._format_error(error))])
        yield _DONE_EVENT


class _EventStreamResponse(StreamingResponse):
    """An SSE response that closes its generator. Starlette leaves that to the garbage collector after a disconnect."""

    def __init__(self, meter: RequestMeter, events: AsyncGenerator[bytes, None]) -> None:
        super().__init__(events, 200, SSE_HEADERS, "text/event-stream")
        self._meter = meter
        self._events = events

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with aclosing(self._events):
            with self._meter.hold_request():
                await super().__call__(scope, receive, partial(send_in_parts, send))


class _UIMessageSink:
    """The ``writer.ResponseSink`` for UI message chunks. Its producer renews the stream's lease."""

    def __init__(
        self, producer: Producer, report_failure: Callable[[Exception], str], *, is_copy: bool = False
    ) -> None:
        self.producer = producer
        self._writer = ChunkWriter(producer)
        self._report_failure = report_failure
        self._is_copy = is_copy
        """Whether the source is a stored response, which already has the chunks that precede its terminal chunk."""
        self.meter = ResponseMeter()
        self._terminal: Chunk = {"type": "finish"}
        """The source's last chunk. It is written with the close, so that the lease's error cannot follow it."""

    async def append(self, chunk: Chunk) -> None:
        kind = chunk.get("type")
        # pydantic-ai emits `done` for the SSE marker `[DONE]`. It also continues after an error, where pages stop.
        if kind == "done" or self._terminal["type"] != "finish":
            return
        if not self._is_copy:
            self._check_limits(chunk)
            chunk = _protect_metadata(chunk)
            if kind == "error":  # Agent frameworks put an exception's text here.
                chunk = {**chunk, "errorText": self._report_failure(ModelError(str(chunk.get("errorText"))))}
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

    def _check_limits(self, chunk: Chunk) -> None:
        if chunk.keys() == {"type", "id", "delta"} and isinstance(delta := chunk["delta"], str):
            self.meter.add(chunk, len(delta))  # Serializing each token would be too slow.
        elif exceeds_depth(dict(chunk), MAX_CHUNK_DEPTH):
            raise ValueError(f"a {chunk.get('type')!r} chunk is nested more than {MAX_CHUNK_DEPTH} levels deep")
        else:
            self.meter.add(chunk, len(encode_chunk(chunk)))

    async def _close(self, chunks: Sequence[Chunk]) -> Offset:
        return (await self.producer.close_stream(*map(encode_chunk, chunks))).next_offset


async def _read_to_end(response: Stream, message: Message) -> UIMessageBuilder:
    """Read a response that extends ``message`` until it has ended."""
    builder = UIMessageBuilder(message)
    async with response.consume() as consumer:
        async for page in consumer:
            builder.feed(await asyncio.to_thread(page.json), is_last=False)
    builder.feed([], is_last=True)
    return builder


def _renew_while_writing(chat: UIChatLog, ttl_s: int, writing: "asyncio.Task[Offset]") -> None:
    """Keep a chat from expiring during a response. Until that ends, neither its writer nor a page uses the log."""
    retained = [chat.response(response_id) for response_id in chat.transcript.retained_ids]
    keep_alive = KeepAlive(chat.stream, ttl_s, dependencies=retained)
    keep_alive.start(delay_s=ttl_s / RENEWALS_PER_TTL)
    writing.add_done_callback(lambda _: keep_alive.stop())


def _protect_metadata(chunk: Chunk) -> Chunk:
    """Return a chunk of the source without the metadata that would overwrite a message's reserved fields."""
    metadata = chunk.get("messageMetadata")
    if metadata is None:
        return chunk
    allowed = {}
    if isinstance(metadata, dict):
        allowed = {name: value for name, value in metadata.items() if name not in RESERVED_METADATA}
    if allowed != metadata:
        log.warning(
            "ignored message metadata that is not an object or has a reserved name",
            extra={"fields": {"reserved": RESERVED_METADATA}},
        )
    return {**chunk, "messageMetadata": allowed}


async def _iterate(chunks: Sequence[Chunk]) -> AsyncGenerator[Chunk, None]:
    for chunk in chunks:
        yield chunk


def _title(messages: list[Message]) -> str:
    parts: list[Chunk] = next((message["parts"] for message in messages if message["role"] == "user"), [])
    return " ".join(part["text"] for part in parts if part["type"] == "text")


def _encode_history(chat: UIChatLog, after: str) -> bytes:
    changes = chat.transcript.changes_after(after)
    messages = copy_messages(changes.pop("messages"))
    if messages and chat.is_streaming:  # With an unfinished tool call, the page would add the replay to the message.
        messages[-1]["parts"] = [part for part in messages[-1]["parts"] if not is_pending_tool(part)]
    fields = encode_chunk(changes | pick(chat.terminal or {}, "errorText"))
    return b'{"messages":%b,%b' % (encode_chunks(messages), fields.removeprefix(b"{"))


def _encode_events(chunks: Sequence[Chunk]) -> bytes:
    return b"".join(b"data: %b\n\n" % encode_chunk(chunk) for chunk in chunks)


def _location_response(read_url: str, stream: Stream) -> Response:
    url = f"{read_url.rstrip('/')}/{quote(stream.path)}"
    return JSONResponse({"streamUrl": url}, headers={**NO_STORE, "Location": url})
