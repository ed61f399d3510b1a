"""Backend for Vercel's AI SDK, with its default transport or with ``@durable-streams/aisdk-transport``."""

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import cached_property, partial
from types import TracebackType
from typing import Any, Literal
from uuid import UUID, uuid4, uuid5

from starlette.responses import JSONResponse, Response

from durable_streams_client.ai.ai_sdk.changes import ChangePoller
from durable_streams_client.ai.ai_sdk.compaction import Compactor
from durable_streams_client.ai.ai_sdk.direct_reads import location_response, start_copy, store_replay
from durable_streams_client.ai.ai_sdk.interruptions import Message, is_pending_tool
from durable_streams_client.ai.ai_sdk.log import MAX_COPIED_BYTES, Change, ChatLog
from durable_streams_client.ai.ai_sdk.messages import (
    ABORT_CHUNK,
    error_chunk,
    pick,
    replay_chunks,
)
from durable_streams_client.ai.ai_sdk.progress import ResponseMeter
from durable_streams_client.ai.ai_sdk.requests import (
    append_question,
    apply_request,
    apply_update,
    copy_messages,
    find_new_messages,
    model_messages,
    parse_request,
)
from durable_streams_client.ai.ai_sdk.responses import (
    DONE_EVENT,
    SSE_HEADERS,
    EventStreamResponse,
    UIMessageSink,
    encode_events,
    follow_response,
    read_to_end,
    stop_response,
)
from durable_streams_client.ai.chats.answer_writer import NO_STORE, resolve
from durable_streams_client.ai.chats.backend import ChatBackend, Generate, route
from durable_streams_client.ai.chats.chunks import Chunk, encode_chunk, encode_chunks, repair_surrogates
from durable_streams_client.ai.chats.errors import RequestError, to_refusal
from durable_streams_client.ai.chats.store import Chat, validate_client_tools
from durable_streams_client.ai.chats.user_limits import READ_COST_S, WRITE_COST_S, MeteredResponse, RequestMeter
from durable_streams_client.errors import ModelError, StreamNotFoundError
from durable_streams_client.streams.keep_alive import RENEWALS_PER_TTL, KeepAlive
from durable_streams_client.types import Offset

_RESPONSE_ID = re.compile("[0-9a-f]{32}")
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

            log = await self._read_log(self._store.open(tenant, chat_id, meter))
            await meter.finish_loading()

            async def change(response_id: str) -> list[Message]:
                return await meter.to_thread(apply_request, log.transcript, request, response_id, client_tools)

            if before_send is not None:
                new_messages = await meter.to_thread(find_new_messages, log.transcript, await change(uuid4().hex))
                refusal = to_refusal(await resolve(before_send(new_messages)))
                if refusal is not None:
                    return refusal
            message, _ = await self._start_response(log, change, generate, on_finish)
            if read_url is not None:
                return location_response(read_url, log.chat.child(message["metadata"]["responseId"]))
            return EventStreamResponse(meter, follow_response(self._writer, self._compactor, log.chat, message))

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
        log = await self._read_log(self._store.open(tenant, chat_id))

        async def change(response_id: str) -> list[Message]:
            request = {
                "messages": append_question(log.transcript, question),
                "lastResponseId": log.transcript.newest_id,
                "removedIds": [message["id"] for message in log.transcript.messages],
            }
            return await asyncio.to_thread(apply_request, log.transcript, request, response_id, ())

        message, writing = await self._start_response(log, change, generate)
        builder = await read_to_end(log.chat, message)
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
            log = await self._read_log(self._store.open(tenant, chat_id, meter))
            history = await meter.to_thread(_encode_history, log, after)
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
        log = await self._read_log(self._store.open(tenant, chat_id))
        return await asyncio.to_thread(copy_messages, log.transcript.messages)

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
        log = await self._read_log(self._store.open(tenant, chat_id))
        return await asyncio.to_thread(lambda: copy_messages(log.transcript.removed_messages))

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
        log = await self._read_log(self._store.open(tenant, chat_id))

        async def change(update_id: str) -> list[Message]:
            updated = update(await asyncio.to_thread(copy_messages, log.transcript.messages))
            return await asyncio.to_thread(apply_update, log.transcript, updated, update_id)

        await log.update(change)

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
            chat = self._store.open(tenant, chat_id, meter)
            log = await self._read_log(chat)
            messages = log.transcript.messages
            if not messages or messages[-1]["role"] != "assistant":
                return Response(None, 204, NO_STORE)
            message = log.transcript.extended_message
            if message is None or not log.is_streaming:
                return await self._replay_last_message(log, meter, read_url, sdk_version)
            replay = list(replay_chunks(message, sdk_version))
            follow = partial(follow_response, self._writer, self._compactor, chat, message, replay)
            if read_url is None:
                return EventStreamResponse(meter, follow())
            if not message["parts"]:
                return location_response(read_url, chat.child(log.transcript.newest_id))
            # The official transport reads only one stream, and that of a continuation lacks the earlier parts.
            meter.reserve_answer()
            encoded = await meter.to_thread(encode_chunk, messages[-1])
            await meter.begin_write(len(encoded))
            return location_response(read_url, await start_copy(self._writer, chat, message, follow))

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
            chat = self._store.open(tenant, chat_id, meter)
            if not (isinstance(response_id, str) and _RESPONSE_ID.fullmatch(response_id)):
                raise RequestError("the response ID must be the metadata.responseId of an assistant message")
            await stop_response(self._writer, chat, response_id)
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
            chat = self._store.open(tenant, chat_id, meter)
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    newest = await self._poller.wait_for_change(chat, after, meter)
        return JSONResponse({"responseId": newest}, headers=NO_STORE)

    async def _read_log(self, chat: Chat) -> ChatLog:
        log = ChatLog(chat, self._writer, self._compactor)
        await log.refresh()
        return log

    async def _start_response(
        self, log: ChatLog, change: Change, generate: Generate, on_finish: OnFinish | None = None
    ) -> tuple[Message, "asyncio.Task[Offset]"]:
        """Store a request. Return the message that its response extends, and the task that writes the response."""
        chat = log.chat
        messages, producer, ttl_s = await log.start_response(change)
        message = messages[-1]
        response_id = message["metadata"]["responseId"]
        path = chat.child(response_id).path

        async def call_model() -> AsyncIterable[Any]:
            return generate(await chat.meter.to_thread(model_messages, messages))

        sink = UIMessageSink(producer, partial(self._writer.report_failure, path))
        finalize = partial(self._finalize, chat, message, sink.meter, on_finish)
        writing = self._writer.start_writing(path, response_id, call_model, sink, finalize)
        chat.meter.hold_until_done(writing)
        if ttl_s:
            _renew_while_writing(log, ttl_s, writing)
        await log.tidy()
        return message, writing

    async def _finalize(
        self, chat: Chat, message: Message, progress: ResponseMeter, on_finish: OnFinish | None
    ) -> None:
        """Compact a response, and pass it to the application. Only the store knows which chunks preceded a stop."""
        if on_finish is None and not progress.has_progress:
            return
        try:
            builder = await read_to_end(chat, message)
        except StreamNotFoundError:
            return
        await self._compactor.compact(chat, builder)
        if on_finish is None:
            return
        stored = repair_surrogates(builder.message)
        await resolve(on_finish(stored, stored["metadata"]["responseId"], stored["metadata"]["responseStatus"]))

    async def _replay_last_message(
        self, log: ChatLog, meter: RequestMeter, read_url: str | None, sdk_version: int
    ) -> Response:
        message = log.transcript.messages[-1]
        terminal = log.terminal
        if terminal is None and message["metadata"]["responseStatus"] == "failed":
            # After a backend update, only the status of the message is known.
            terminal = error_chunk("The answer was interrupted.")
        replay = [*replay_chunks(message, sdk_version), terminal or {"type": "finish"}]
        events = await meter.to_thread(encode_events, replay)
        if read_url is None:
            return MeteredResponse(meter, events + DONE_EVENT, 200, SSE_HEADERS, "text/event-stream")
        await meter.begin_write(len(events))
        if len(events) > MAX_COPIED_BYTES:
            meter.reserve_answer()
            copy = await start_copy(self._writer, log.chat, message, lambda: _iterate(replay))
            return location_response(read_url, copy)
        # All loads of the page share one stream.
        shared_id = uuid5(UUID(log.transcript.newest_id), str(sdk_version)).hex
        return location_response(read_url, await store_replay(log.chat, shared_id, replay))


async def _iterate(chunks: Sequence[Chunk]) -> AsyncGenerator[Chunk, None]:
    for chunk in chunks:
        yield chunk


def _renew_while_writing(log: ChatLog, ttl_s: int, writing: "asyncio.Task[Offset]") -> None:
    """Keep a chat from expiring during a response. Until that ends, neither its writer nor a page uses the log."""
    retained = [log.chat.child(response_id) for response_id in log.transcript.retained_ids]
    keep_alive = KeepAlive(log.chat.stream, ttl_s, dependencies=retained)
    keep_alive.start(delay_s=ttl_s / RENEWALS_PER_TTL)
    writing.add_done_callback(lambda _: keep_alive.stop())


def _encode_history(log: ChatLog, after: str) -> bytes:
    changes = log.transcript.changes_after(after)
    messages = copy_messages(changes.pop("messages"))
    if messages and log.is_streaming:  # With an unfinished tool call, the page would add the replay to the message.
        messages[-1]["parts"] = [part for part in messages[-1]["parts"] if not is_pending_tool(part)]
    fields = encode_chunk(changes | pick(log.terminal or {}, "errorText"))
    return b'{"messages":%b,%b' % (encode_chunks(messages), fields.removeprefix(b"{"))
