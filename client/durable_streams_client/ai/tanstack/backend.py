"""Backend for TanStack AI. Each chat is one stream of AG-UI events, which all of its pages follow."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection
from copy import deepcopy
from dataclasses import dataclass
from functools import cached_property, partial
from http import HTTPStatus
from types import TracebackType
from typing import Any
from uuid import uuid4

from starlette.requests import Request
from starlette.responses import Response

from durable_streams_client.ai.chats.answer_writer import resolve
from durable_streams_client.ai.chats.backend import ChatBackend, OwnTenant
from durable_streams_client.ai.chats.chunks import JSON_TYPE, Chunk
from durable_streams_client.ai.chats.errors import NO_STORE, RequestError, to_refusal
from durable_streams_client.ai.chats.fields import get_text
from durable_streams_client.ai.chats.hooks import (
    BeforeSend,
    Generate,
    GenerateContext,
    Hooks,
    Origin,
    SendContext,
    Status,
)
from durable_streams_client.ai.chats.json_validation import read_json_object
from durable_streams_client.ai.chats.long_keys import StoredContent
from durable_streams_client.ai.chats.routes import RouteContext, Routes
from durable_streams_client.ai.chats.store import Chat
from durable_streams_client.ai.chats.user_limits import Meter, MeteredResponse
from durable_streams_client.ai.tanstack.events import RESPONSE_ENDED, marker, start_marker
from durable_streams_client.ai.tanstack.input import resolve_resume
from durable_streams_client.ai.tanstack.log import ChatLog
from durable_streams_client.ai.tanstack.messages import Message
from durable_streams_client.ai.tanstack.polls import RELOAD_EVENTS, EventPoller, encode_page
from durable_streams_client.ai.tanstack.prompt import to_prompt
from durable_streams_client.ai.tanstack.requests import find_new_messages, parse_request, plan_request, plan_update
from durable_streams_client.ai.tanstack.responses import AgUiSink, mark_generating
from durable_streams_client.ai.tanstack.transcript import Transcript
from durable_streams_client.errors import (
    BadRequestError,
    ChatBusyError,
    ProducerFencedError,
    RetentionGoneError,
)

_INVALID_OFFSET_TEXT = '"offset" must be the offset of the history, or the Stream-Next-Offset of the previous poll'


@dataclass(frozen=True, kw_only=True)
class TanStackFinishContext:
    """The argument of ``on_finish`` for ``TanStackChats``.

    Attributes:
        messages: The stored messages that the response has added or changed.
        response_id: The ID of the response.
        status: ``finished``, ``stopped`` or ``failed``.
        chat_id: The chat ID.
        tenant: The owner of the chat.
        user: The user who has sent the request.
    """

    messages: list[dict[str, Any]]
    response_id: str
    status: Status
    chat_id: str
    tenant: str
    user: str


class TanStackChats(ChatBackend):
    """The backend of TanStack AI's ``useChat``, for Starlette or FastAPI.

    Use the instance as an async context manager for the lifetime of the application::

        @app.api_route("/api/chat{path:path}", methods=["GET", "POST", "DELETE"], include_in_schema=False)
        async def chat(request: Request, user: str = Depends(authenticate)) -> Response:
            return await chats.dispatch_request(request, generate, user=user)
    """

    _default_prefix = "sessions"

    @cached_property
    def _poller(self) -> EventPoller:
        return EventPoller(self._watcher, self._ttl_s)

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await super().__aexit__(exc_type, exc, traceback)
        await self._poller.close()

    async def dispatch_request(
        self,
        request: Request,
        generate: Generate,
        *,
        user: str | None,
        tenant: str | OwnTenant = OwnTenant.USER,
        client_tools: Collection[str] = (),
        before_send: BeforeSend | None = None,
        on_finish: Callable[[TanStackFinishContext], object] | None = None,
    ) -> Response:
        """Serve any request of a page. Route all ``GET``, ``POST`` and ``DELETE`` requests under one path to it.

        The functions may be asynchronous. ``generate`` and ``on_finish`` run in the background, so they must not use a
        resource that ends with the request, such as its database session.

        Args:
            request: The request. Its route must end with ``{path:path}``, as in ``/api/chat{path:path}``.
            generate: A function that takes a ``GenerateContext``, and returns an async iterable of AG-UI events:
                mappings, pydantic models or SSE text. See ``ag_ui_events`` and ``ag_ui_run_input``.
            user: The authenticated user. Limits apply per user. If it is None or empty, the request gets status 401.
            tenant: The owner of the chats, such as an organization. Its users share all of them. If the argument is
                omitted, each user is their own tenant. The IDs of users and tenants share one namespace.
            client_tools: The names of the tools whose results a page may supply.
            before_send: A function that takes a ``SendContext`` before anything is stored or stopped. To refuse the
                request, it returns the HTTP response for the page.
            on_finish: A function that takes a ``TanStackFinishContext`` when a response has ended. It is not called
                if this process crashes or the chat is deleted first.

        Returns:
            The HTTP response. Invalid input gets status 400, a conflict 409, an exhausted quota or an oversized message
            413, a user's excess requests 429, and an unavailable cluster 503.

        Raises:
            TypeError: The route has no parameter ``path``, or ``tenant`` is given but empty.
            DurableStreamError: The cluster has refused the backend, for example because its token lacks a scope.
        """
        hooks = Hooks(generate, client_tools, before_send, on_finish)
        routes: Routes = {
            "GET /:id": self._load_history,
            "POST /:id": partial(self._send, hooks),
            "GET /:id/events": self._serve_events,
            "POST /:id/stop/:responseId": self._stop,
        }
        return await self._dispatch(request, routes, user, tenant)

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

    async def _send(self, hooks: Hooks[TanStackFinishContext], context: RouteContext) -> Response:
        meter = context.meter
        chat = self._open_chat(context)
        self._require_open()
        meter.reserve_answer()

        async def read_stored(_: Chunk) -> StoredContent:
            transcript = (await self._read_log(chat)).transcript
            versions = [*transcript.builder.removed, *transcript.builder.messages]
            return StoredContent(versions, transcript.find_interrupts().values())

        body = await read_json_object(context.request, meter, read_stored)
        parsed = await meter.compute(parse_request, body)
        log = await self._read_log(chat)
        origin = Origin(chat_id=chat.id, tenant=context.tenant, user=context.user, body=body, request=context.request)
        check = _SendCheck(hooks.before_send, origin, meter)

        async def plan() -> list[Chunk]:
            events = await meter.compute(
                plan_request, log.transcript, parsed, hooks.client_tools, context.user, self._file_origins
            )
            if "resume" in body:  # `generate` passes this field to the agent.
                resume = await meter.compute(resolve_resume, log.transcript.find_interrupts(), body["resume"])
                origin["body"] = {**body, "resume": resume}
            await check.run(log.transcript, events)
            return events

        try:
            if hooks.before_send is not None:
                await plan()
            await log.create_if_missing()
            previous_id = await self._start_response(log, plan, hooks, origin)
        except _RefusalError as refusal:
            return refusal.response
        await chat.set_title(log.transcript.title)
        history = await log.encode_history(get_text(parsed, "after"), context.user, previousResponseId=previous_id)
        return MeteredResponse(meter, history, HTTPStatus.ACCEPTED, NO_STORE, JSON_TYPE)

    async def _start_response(
        self,
        log: ChatLog,
        plan: Callable[[], Awaitable[list[Chunk]]],
        hooks: Hooks[TanStackFinishContext],
        origin: Origin,
    ) -> str:
        """Store a request, and write its response in the background. Return the ID of the previous response."""
        chat = log.chat
        transcript = log.transcript
        stream_id = await log.find_stream_id()
        sink = AgUiSink(chat, self._writer, stream_id)
        response_id = sink.producer.id

        async def plan_start() -> list[Chunk]:
            # Only chatConnection sends `runId`. TypeScript finds the start of the response by `appendOffset`.
            fields = {"requestId": get_text(origin["body"], "runId"), "appendOffset": transcript.tail}
            return [*await plan(), {**start_marker(response_id), **fields, "user": origin["user"]}]

        try:
            await sink.acquire_lease()
            previous_id = await log.commit(response_id, plan_start, stream_id=stream_id)
            messages = await chat.meter.compute(lambda: to_prompt(transcript.build_messages()))
            has_discarded_events = await chat.meter.compute(transcript.has_discarded_events)
            sink.set_context(transcript, follows_question=messages[-1]["role"] == "user")
            with contextlib.suppress(ProducerFencedError):  # Another request has already stopped this response.
                await sink.update_final_message()
        except _RefusalError, RequestError, ChatBusyError:
            await sink.producer.aclose()
            raise
        except BaseException:
            sink.producer.abort()
            raise
        ended = asyncio.Event()

        async def finalize() -> None:
            ended.set()
            needs_compaction = has_discarded_events or sink.has_discardable_events
            if hooks.on_finish is not None or needs_compaction or transcript.regenerated:
                background = self._store.open(origin["tenant"], chat.id)
                await _finalize(ChatLog(background, self._writer), response_id, hooks.on_finish, origin)

        call_model = partial(hooks.generate, GenerateContext(messages=messages, **origin))
        writing = self._writer.start_writing(chat.stream.path, response_id, call_model, sink, finalize)
        chat.meter.start_answer(writing)
        self._writer.run_in_background(mark_generating(self._writer, chat, response_id, ended), "generating marker")
        return previous_id

    async def _load_history(self, context: RouteContext) -> Response:
        """Respond with the initial state of a page. Create a missing chat, so that the page can follow its stream."""
        log = await self._read_log(self._open_chat(context))
        await log.create_if_missing()
        await log.undo_failed_regeneration()  # Its writer may have crashed.
        history = await log.encode_history(context.query("after"), context.user)
        return MeteredResponse(context.meter, history, HTTPStatus.OK, NO_STORE, JSON_TYPE)

    async def _serve_events(self, context: RouteContext) -> Response:
        """Serve a long poll for events. With ``idle``, the page says that no response is in flight at its offset."""
        stream = self._open_chat(context).stream
        if not context.query("offset"):
            raise RequestError(_INVALID_OFFSET_TEXT)
        wait = self._poller.wait_for_commit if context.query("idle") == "true" else self._poller.wait_for_append
        async with self._long_poll(context):
            try:
                stream_page = await wait(stream, context.query("offset"), context.meter)
            except BadRequestError as error:
                raise RequestError(_INVALID_OFFSET_TEXT) from error
            except RetentionGoneError:  # The chat was compacted or created again.
                return Response(RELOAD_EVENTS, HTTPStatus.OK, NO_STORE, JSON_TYPE)
            headers = {
                **NO_STORE,
                "Stream-Next-Offset": stream_page.next_offset,
                "Access-Control-Expose-Headers": "Stream-Next-Offset, Stream-Closed",
            }
            if stream_page.closed:
                headers["Stream-Closed"] = "true"
            data = await encode_page(stream_page, context.meter)
            return MeteredResponse(context.meter, data, HTTPStatus.OK, headers, JSON_TYPE)
        return Response(None, HTTPStatus.NO_CONTENT, NO_STORE)

    async def _stop(self, context: RouteContext) -> Response:
        log = await self._read_log(self._open_chat(context))
        await log.stop(context.params["responseId"])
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

    def __init__(self, before_send: BeforeSend | None, origin: Origin, meter: Meter) -> None:
        self._origin = origin
        self._meter = meter
        self._before_send = before_send
        self._has_run = False
        self._checked: dict[str, Message] = {}

    async def run(self, transcript: Transcript, events: list[Chunk]) -> None:
        if self._before_send is None:
            return
        messages = await self._meter.compute(find_new_messages, transcript, events)
        unchecked = [message for message in messages if message != self._checked.get(message["id"])]
        if self._has_run and not unchecked:
            return
        copies = await self._meter.compute(deepcopy, unchecked)
        refusal = to_refusal(await resolve(self._before_send(SendContext(new_messages=copies, **self._origin))))
        if refusal is not None:
            raise _RefusalError(refusal)
        self._has_run = True
        self._checked |= {message["id"]: message for message in unchecked}


async def _finalize(
    log: ChatLog, response_id: str, on_finish: Callable[[TanStackFinishContext], object] | None, origin: Origin
) -> None:
    """Wait until a response has ended in the store, undo a failed regeneration, call ``on_finish``, and compact."""
    await log.load_after_end(response_id)
    if response_id not in log.transcript.starts:  # The chat was deleted.
        return
    await log.undo_failed_regeneration()
    compaction = asyncio.create_task(log.compact())
    try:
        if on_finish is not None:
            messages, status = await log.chat.meter.compute(log.transcript.build_answer, response_id)
            context = TanStackFinishContext(
                messages=messages,
                response_id=response_id,
                status=status,
                chat_id=log.chat.id,
                tenant=origin["tenant"],
                user=origin["user"],
            )
            await resolve(on_finish(context))
    finally:
        await compaction
