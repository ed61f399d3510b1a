"""Backend for TanStack AI. Each chat is one stream of AG-UI events, which all of its pages follow."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection
from copy import deepcopy
from functools import cached_property
from http import HTTPStatus
from types import TracebackType
from typing import Any
from uuid import uuid4

from starlette.responses import Response

from durable_streams_client.ai.chats.answer_writer import NO_STORE, resolve
from durable_streams_client.ai.chats.backend import ChatBackend, Generate, route
from durable_streams_client.ai.chats.chunks import JSON_TYPE, Chunk
from durable_streams_client.ai.chats.errors import RequestError, to_refusal
from durable_streams_client.ai.chats.fields import get_text
from durable_streams_client.ai.chats.store import Chat, validate_client_tools
from durable_streams_client.ai.chats.user_limits import READ_COST_S, WRITE_COST_S, Meter, MeteredResponse, RequestMeter
from durable_streams_client.ai.tanstack.events import (
    RESPONSE_ENDED,
    marker,
    start_marker,
)
from durable_streams_client.ai.tanstack.log import ChatLog
from durable_streams_client.ai.tanstack.messages import Message
from durable_streams_client.ai.tanstack.polls import EventPoller
from durable_streams_client.ai.tanstack.prompt import to_prompt
from durable_streams_client.ai.tanstack.requests import find_new_messages, parse_request, plan_request, plan_update
from durable_streams_client.ai.tanstack.responses import AgUiSink
from durable_streams_client.ai.tanstack.transcript import Status, Transcript
from durable_streams_client.errors import (
    BadRequestError,
    ProducerFencedError,
    RetentionGoneError,
    StreamNotFoundError,
)

BeforeSend = Callable[[list[dict[str, Any]]], Awaitable[Response | None] | Response | None]
OnFinish = Callable[[list[dict[str, Any]], str, Status], object]


class ChatSessions(ChatBackend):
    """Starlette or FastAPI handlers for the requests of TanStack AI's ``useChat``.

    ::

        async with Client("127.0.0.1:4438") as client, ChatSessions(client) as sessions: ...

        @app.post("/api/chats/{chat_id}")
        async def send(chat_id: str, body: dict, user: User) -> Response:
            generate = lambda messages: ag_ui_events(call_model(messages), chat_id)
            return await sessions.send_response(chat_id, body, generate, tenant=user)

    Use the instance as an async context manager for the lifetime of the application.

    Each tenant has separate limits for the methods that return a response. A request over a limit waits or gets 429.
    """

    _default_prefix = "sessions"

    @cached_property
    def _poller(self) -> EventPoller:
        return EventPoller(self._client, self._ttl_s)

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await super().__aexit__(exc_type, exc, traceback)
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
        before_send: BeforeSend | None = None,
        on_finish: OnFinish | None = None,
    ) -> Response:
        """Store what a page's request changes, and write the model's response in the background.

        A new message, an edit or a regeneration first stops the response in flight.

        Args:
            chat_id: The chat ID.
            body: The page's JSON request. To add a message from Python, pass ``{"messages": [message]}``.
            generate: A function that takes the stored messages and returns the response as AG-UI events: mappings,
                pydantic models or SSE text. See ``ag_ui_events`` and ``ag_ui_run_input``.
            tenant: The owner of the chat.
            client_tools: The names of the tools whose results a page may supply.
            before_send: A function that checks a valid request before anything is stored or stopped. It takes the new
                and changed user messages, and may be asynchronous. To refuse the request, it returns the response.
            on_finish: A function that takes the response's stored messages, its ID and its status when it has ended.
                It may be asynchronous. It is not called if this process crashes or the chat is deleted first.

        Returns:
            Status 202 once the request is committed, with the body of ``history_response`` and the
            ``previousResponseId``. Otherwise, 400 if the request is invalid, 403 if it supplies the result of another
            tool or changes its arguments, 409 if it conflicts with another page's, or 413 if it is too large or a quota
            is exhausted.

        Raises:
            DurableStreamError: The chat could not be read or written.
        """
        validate_client_tools(client_tools)
        async with self._limits.admit(tenant, WRITE_COST_S) as meter:
            meter.reserve_answer()
            await meter.charge_upload(body)
            request = await meter.to_thread(parse_request, body)
            return await self._send(
                tenant,
                chat_id,
                request,
                generate,
                meter,
                client_tools=client_tools,
                before_send=before_send,
                on_finish=on_finish,
            )

    async def _send(
        self,
        tenant: str,
        chat_id: str,
        request: Chunk,
        generate: Generate,
        meter: RequestMeter,
        *,
        client_tools: Collection[str],
        before_send: BeforeSend | None,
        on_finish: OnFinish | None,
    ) -> Response:
        chat = self._store.open(tenant, chat_id, meter)
        log = await self._read_log(chat)
        transcript = log.transcript
        await meter.finish_loading()
        check = _SendCheck(before_send, meter)
        if before_send is not None:
            try:
                await check.run(transcript, await meter.to_thread(plan_request, transcript, request, client_tools))
            except _RefusalError as refusal:
                return refusal.response
        await log.create_if_missing()
        sink = AgUiSink(chat, self._writer)
        response_id = sink.producer.id

        async def plan() -> list[Chunk]:
            events = await meter.to_thread(plan_request, transcript, request, client_tools)
            await check.run(transcript, events)
            # Only chatConnection sends `runId`.
            return [*events, {**start_marker(response_id), "requestId": get_text(request, "runId")}]

        try:
            await sink.acquire_lease()
            previous_id = await log.commit(response_id, plan)
            messages = await meter.to_thread(lambda: to_prompt(transcript.build_messages()))
            has_discarded_events = await meter.to_thread(transcript.has_discarded_events)
            sink.set_context(transcript, follows_question=messages[-1]["role"] == "user")
            with contextlib.suppress(ProducerFencedError):  # Another request has already stopped this response.
                await sink.update_final_message()
        except _RefusalError as refusal:
            await sink.producer.aclose()
            return refusal.response
        except RequestError:
            await sink.producer.aclose()
            raise
        except BaseException:
            sink.producer.abort()
            raise

        async def finalize() -> None:
            if on_finish is not None or has_discarded_events or sink.has_discardable_events:
                background = self._store.open(tenant, chat_id, meter.for_background())
                await _finalize(ChatLog(background, self._writer), response_id, on_finish)

        writing = self._writer.start_writing(chat.stream.path, response_id, lambda: generate(messages), sink, finalize)
        meter.hold_until_done(writing)
        await chat.set_title(transcript.title)
        history = await log.encode_history(get_text(request, "after"), previousResponseId=previous_id)
        return MeteredResponse(meter, history, HTTPStatus.ACCEPTED, NO_STORE, JSON_TYPE)

    @route
    async def history_response(self, chat_id: str, *, tenant: str, after: str = "") -> Response:
        """Return the initial state of a page. Creates a missing chat, so that the page can follow its stream.

        Args:
            chat_id: The chat ID.
            tenant: The owner of the chat.
            after: The request's query parameter of that name. With it, the response omits the first ``keep`` messages,
                which the page already has.

        Returns:
            A JSON object with the ``messages``, the ``path`` and ``offset`` at which the page continues to read, the
            ``lastResponseId`` before that offset, and the chat's latest ``responseId``. The messages end before a
            response that the page must build itself, such as one in flight. The status is 400 if the chat ID is
            invalid, and 413 if a quota is exhausted.

        Raises:
            DurableStreamError: The chat could not be read or created.
        """
        async with self._limits.admit(tenant, READ_COST_S) as meter:
            log = await self._read_log(self._store.open(tenant, chat_id, meter))
            await log.create_if_missing()
            return MeteredResponse(meter, await log.encode_history(after), HTTPStatus.OK, NO_STORE, JSON_TYPE)

    @route
    async def events_response(
        self, chat_id: str, offset: str, *, tenant: str, idle: bool = False, timeout_s: float = 15.0
    ) -> Response:
        """Wait for a chat's events after an offset. ``chatConnection`` polls this route unless it has a ``url``.

        All idle polls share one watch of the cluster, for which the client's token needs the scope ``list:tenants/``.

        Args:
            chat_id: The chat ID.
            offset: The request's query parameter of that name.
            tenant: The owner of the chat.
            idle: The request's query parameter of that name, which says that no response is in flight at ``offset``.
            timeout_s: The longest wait, in seconds. A web server's graceful shutdown waits for open polls, so choose
                less than its timeout. ``chatConnection`` gives up after 30 seconds.

        Returns:
            A JSON array of events with the header ``Stream-Next-Offset``, or status 204 after the timeout. The status
            is 400 if the chat ID or the offset is invalid, 404 if the chat does not exist, and 410 if the page must
            load the history again.

        Raises:
            DurableStreamError: The chat could not be read, or the cluster has refused the watch.
        """
        stream = self._store.open(tenant, chat_id).stream
        wait = self._poller.wait_for_commit if idle else self._poller.wait_for_append
        async with self._limits.admit(tenant, READ_COST_S) as meter:
            try:
                async with asyncio.timeout(timeout_s):
                    page = await wait(stream, offset, meter)
            except TimeoutError:
                return Response(None, HTTPStatus.NO_CONTENT, NO_STORE)
            except BadRequestError as error:
                text = '"offset" must be the offset of the history, or the Stream-Next-Offset of the previous poll'
                raise RequestError(text) from error
            except StreamNotFoundError as error:
                raise RequestError("The chat was deleted.", HTTPStatus.NOT_FOUND) from error
            except RetentionGoneError as error:
                raise RequestError("The offset is no longer retained. Load the history.", HTTPStatus.GONE) from error
            headers = {
                **NO_STORE,
                "Stream-Next-Offset": page.next_offset,
                "Access-Control-Expose-Headers": "Stream-Next-Offset, Stream-Closed",
            }
            if page.closed:
                headers["Stream-Closed"] = "true"
            return MeteredResponse(meter, page.data, HTTPStatus.OK, headers, JSON_TYPE)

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
        log = await self._read_log(self._store.open(tenant, chat_id))
        return await asyncio.to_thread(log.transcript.build_messages)

    async def update_messages(
        self, chat_id: str, update: Callable[[list[dict[str, Any]]], list[dict[str, Any]]], *, tenant: str
    ) -> None:
        """Add, replace or remove messages atomically, and show the result in all open pages. Creates a missing chat.

        A change stops the response in flight, and gives each unanswered tool call an error as its result. No page can
        bring back a message or a version that it removes.

        Args:
            chat_id: The chat ID.
            update: A function that takes a copy of the messages and returns the new list, in TanStack AI's
                ``UIMessage`` format. It is called again if the chat changes in the meantime.
            tenant: The owner of the chat.

        Raises:
            ValueError: The chat ID or a message is invalid, or other requests keep changing the chat.
            DurableStreamError: The chat could not be read or written.
        """
        log = await self._read_log(self._store.open(tenant, chat_id))
        await log.create_if_missing()
        update_id = uuid4().hex

        async def plan() -> list[Chunk]:
            messages = update(await asyncio.to_thread(log.transcript.build_messages))
            if not isinstance(messages, list):
                raise TypeError(f"update must return a list of messages, not {type(messages).__name__}")
            events = await asyncio.to_thread(plan_update, log.transcript, messages)
            if not events:
                return []
            # The empty response makes a page stale until it has read the update.
            return [*events, start_marker(update_id), marker(RESPONSE_ENDED, update_id)]

        await log.commit(update_id, plan)
        if update_id in log.transcript.starts:
            await log.chat.set_title(log.transcript.title)

    async def removed_messages(self, chat_id: str, *, tenant: str) -> list[dict[str, Any]]:
        """Read the stored messages and versions that are no longer in the conversation.

        Args:
            chat_id: The chat ID.
            tenant: The owner of the chat.

        Returns:
            The messages in the order of their removal. The versions of an edited message have the same ID.

        Raises:
            ValueError: The chat ID or the tenant is invalid.
            DurableStreamError: The chat could not be read.
        """
        log = await self._read_log(self._store.open(tenant, chat_id))
        return await asyncio.to_thread(log.transcript.build_removed_messages)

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
        async with self._limits.admit(tenant, WRITE_COST_S) as meter:
            await meter.begin_write(0)  # A stop frees memory, so the memory limit must not reject it.
            log = await self._read_log(self._store.open(tenant, chat_id, meter))
            await log.stop(response_id)
        return Response(None, HTTPStatus.NO_CONTENT, NO_STORE)

    async def _read_log(self, chat: Chat) -> ChatLog:
        log = ChatLog(chat, self._writer)
        await log.load()
        return log


class _RefusalError(Exception):
    """The refusal of a request by ``before_send``."""

    def __init__(self, response: Response) -> None:
        super().__init__("before_send has refused the request")
        self.response = response


class _SendCheck:
    """The caller of ``before_send``. After a concurrent change, it calls it again only for unchecked messages."""

    def __init__(self, before_send: BeforeSend | None, meter: Meter) -> None:
        self._meter = meter
        self._before_send = before_send
        self._has_run = False
        self._checked: dict[str, Message] = {}

    async def run(self, transcript: Transcript, events: list[Chunk]) -> None:
        if self._before_send is None:
            return
        messages = await self._meter.to_thread(find_new_messages, transcript, events)
        unchecked = [message for message in messages if message != self._checked.get(message["id"])]
        if self._has_run and not unchecked:
            return
        copies = await self._meter.to_thread(deepcopy, unchecked)
        response = to_refusal(await resolve(self._before_send(copies)))
        if response is not None:
            raise _RefusalError(response)
        self._has_run = True
        self._checked |= {message["id"]: message for message in unchecked}


async def _finalize(log: ChatLog, response_id: str, on_finish: OnFinish | None) -> None:
    """Wait until a response has ended in the store, pass it to the application, and compact the chat."""
    await log.load_after_end(response_id)
    if response_id not in log.transcript.starts:  # The chat was deleted.
        return
    compaction = asyncio.create_task(log.compact())
    try:
        if on_finish is not None:
            messages, status = await log.chat.meter.to_thread(log.transcript.build_answer, response_id)
            await resolve(on_finish(messages, response_id, status))
    finally:
        await compaction
