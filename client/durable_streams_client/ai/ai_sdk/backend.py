"""Backend for Vercel's AI SDK, with its default transport or with ``@durable-streams/aisdk-transport``."""

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from http import HTTPStatus
from types import TracebackType
from typing import Any, Literal
from uuid import UUID, uuid4, uuid5

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from durable_streams_client._internal.tasks import discard_exception, wait_shielded
from durable_streams_client.ai.ai_sdk.access import AccessCheck, wait_for_access_end
from durable_streams_client.ai.ai_sdk.attempt_limiter import AttemptLimiter
from durable_streams_client.ai.ai_sdk.changes import ChangePoller
from durable_streams_client.ai.ai_sdk.compaction import Compactor
from durable_streams_client.ai.ai_sdk.completion import (
    MAX_DIRECT_ATTEMPTS,
    AnswerStatus,
    Completion,
    find_answer_state,
    stop_failed_answer,
)
from durable_streams_client.ai.ai_sdk.direct_reads import location_response, start_copy, store_replay
from durable_streams_client.ai.ai_sdk.interruptions import Message, is_pending_tool
from durable_streams_client.ai.ai_sdk.log import MAX_COPIED_BYTES, Change, ChatLog
from durable_streams_client.ai.ai_sdk.messages import error_chunk, pick, replay_chunks
from durable_streams_client.ai.ai_sdk.progress import ResponseMeter
from durable_streams_client.ai.ai_sdk.recovery import AnswerJob, AnswerRecovery, JobStatus
from durable_streams_client.ai.ai_sdk.requests import (
    append_question,
    apply_attempt,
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
from durable_streams_client.ai.ai_sdk.transcript import is_empty_failure
from durable_streams_client.ai.chats.answer_writer import DEFAULT_ERROR_TEXT, OpenSource, resolve
from durable_streams_client.ai.chats.backend import ChatBackend, OwnTenant
from durable_streams_client.ai.chats.chunks import JSON_TYPE, Chunk, encode_chunk, encode_chunks, repair_surrogates
from durable_streams_client.ai.chats.errors import NO_STORE, UNWRITABLE_CHAT_ERRORS, RequestError, to_refusal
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
from durable_streams_client.ai.chats.user_limits import MeteredResponse, RequestMeter
from durable_streams_client.errors import (
    DurableStreamError,
    ModelError,
    RetentionGoneError,
    StreamNotFoundError,
    UnavailableError,
)
from durable_streams_client.streams.keep_alive import RECHECK_INTERVAL_S, RENEWALS_PER_TTL, KeepAlive

_RESPONSE_ID = re.compile("[0-9a-f]{32}")

_StartingAttempt = asyncio.Task[tuple[Message, asyncio.Task[None]]]
"""A task that stores an attempt. It returns the message that the response extends, and the task that writes it."""


@dataclass(frozen=True, kw_only=True)
class AiSdkFinishContext:
    """The argument of ``on_finish`` for ``AiSdkChats``.

    Attributes:
        message: The stored assistant message. After a continuation, it includes the earlier parts.
        response_id: The ID of the response.
        status: ``finished``, ``stopped`` or ``failed``.
        chat_id: The chat ID.
        tenant: The owner of the chat.
        user: The user who has sent the request.
    """

    message: dict[str, Any]
    response_id: str
    status: Status
    chat_id: str
    tenant: str
    user: str


class _NotStartableError(Exception):
    """The signal that ends a commit because the answer must not get another response."""

    def __init__(self, state: AnswerStatus) -> None:
        self.state = state


class AiSdkChats(ChatBackend):
    """The backend of the AI SDK's ``useChat``, versions 6 and 7, for Starlette or FastAPI.

    Use the instance as an async context manager for the lifetime of the application::

        @app.api_route("/api/chat{path:path}", methods=["GET", "POST", "DELETE"], include_in_schema=False)
        async def chat(request: Request, user: str = Depends(authenticate)) -> Response:
            return await chats.dispatch_request(request, generate, user=user)
    """

    _default_prefix = "chats"
    _recovery: AnswerRecovery | None = None

    @cached_property
    def _compactor(self) -> Compactor:
        return Compactor()

    @cached_property
    def _poller(self) -> ChangePoller:
        return ChangePoller(self._watcher)

    @cached_property
    def _attempt_limiter(self) -> AttemptLimiter:
        return AttemptLimiter(self._limits.max_answers)

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._recovery is not None:
            await self._recovery.stop()
        await super().__aexit__(exc_type, exc, traceback)
        await self._compactor.close()

    async def dispatch_request(
        self,
        request: Request,
        generate: Generate,
        *,
        user: str | None,
        tenant: str | OwnTenant = OwnTenant.USER,
        has_access: Callable[[], object] | None = None,
        client_tools: Collection[str] = (),
        before_send: BeforeSend | None = None,
        on_finish: Callable[[AiSdkFinishContext], object] | None = None,
        read_url: str | None = None,
        sdk_version: Literal[6, 7] = 6,
    ) -> Response:
        """Serve any request of a page. Route all ``GET``, ``POST`` and ``DELETE`` requests under one path to it.

        The functions may be asynchronous. ``generate``, ``has_access`` and ``on_finish`` run in the background, so they
        must not use a resource that ends with the request, such as its database session.

        Args:
            request: The request. Its route must end with ``{path:path}``, as in ``/api/chat{path:path}``.
            generate: A function that takes a ``GenerateContext``, and returns an async iterable of UI message chunks:
                mappings, pydantic models or SSE text. See ``ui_message_chunks``.
            user: The authenticated user. Limits apply per user. If it is None or empty, the request gets status 401.
            tenant: The owner of the chats, such as an organization. Its users share all of them. If the argument is
                omitted, each user is their own tenant. The IDs of users and tenants share one namespace.
            has_access: A function that returns whether the user is still signed in and belongs to the tenant. It is
                called every five seconds while the request follows another member's answer. A false result or an
                exception ends that HTTP response with an error. Without the function, it ends after 60 seconds.
            client_tools: The names of the tools whose results a page may supply.
            before_send: A function that takes a ``SendContext`` before anything is stored or stopped. To refuse the
                request, it returns the HTTP response for the page.
            on_finish: A function that takes an ``AiSdkFinishContext`` when a response has ended. It is not called
                if this process crashes or the chat is deleted first.
            read_url: The base URL at which pages read answers directly, such as ``https://example.com/v1/stream`` or
                the mount point of a ``ReadProxy``.
            sdk_version: The lowest major version of ``ai`` among the pages. Only with 7 can a replay restore a tool
                call's ``approval.approved`` and ``approval.reason``.

        Returns:
            The HTTP response. Invalid input gets status 400, a conflict 409, an exhausted quota or an oversized message
            413, a message during another member's answer 423, a user's excess requests 429, and an unavailable cluster
            503.

        Raises:
            TypeError: The route has no parameter ``path``, or ``tenant`` is given but empty.
            ValueError: ``recover`` is active with a different ``generate``.
            DurableStreamError: The cluster has refused the backend, for example because its token lacks a scope.
        """
        if self._recovery is not None:
            self._recovery.require_same_agent(generate)
        hooks = Hooks(generate, client_tools, before_send, on_finish)
        routes: Routes = {
            "POST /": partial(self._send, hooks, read_url, self._recovery),
            "GET /:id": self._load_history,
            "GET /:id/stream": partial(self._resume, read_url, sdk_version, has_access),
            "POST /:id/stop": self._stop,
            "GET /:id/changes": self._serve_changes,
        }
        return await self._dispatch(request, routes, user, tenant)

    @asynccontextmanager
    async def recover(
        self,
        generate: Generate,
        *,
        max_attempts: int = 5,
        retry_delay_s: float = 20.0,
        on_finish: Callable[[AiSdkFinishContext], object] | None = None,
        on_exhausted: Callable[[AnswerJob], object] | None = None,
    ) -> AsyncIterator[None]:
        """Continue the answers that a deployment, a crash or an error interrupts, even if no page is open.

        Enter the context in the lifespan of every process::

            async with AiSdkChats(client) as chats, chats.recover(run_agent):
                yield

        All backends with the same ``prefix`` continue each other's answers, so each agent, application and environment
        needs its own prefix. After the start, errors of the worker are logged, and the worker starts again.

        Args:
            generate: The function that you pass to ``dispatch_request``. In an attempt, its context has no request.
            max_attempts: The number of responses that the workers may start for one answer. Progress does not reset
                the count. One rolling deployment can use several attempts.
            retry_delay_s: The interval at which the worker checks an attempt, and starts the next one if it has failed.
                It is from 1 to 3,600 seconds.
            on_finish: As for ``dispatch_request``. It is called only for the responses that the worker starts.
            on_exhausted: A function that takes an ``AnswerJob`` whose answer has failed and has no attempt left. It may
                be asynchronous, and may run more than once for an answer. By default, an error is logged.

        Returns:
            An async context manager. Its exit stops the worker, but not the answers in flight.

        Raises:
            PermissionDeniedError: The token lacks a scope on ``answer-jobs/`` or ``wakes/``.
            DurableStreamError: The cluster has refused the subscription. An outage is only logged.
            ValueError: An argument is out of range, or the prefix contains ``*``, ``%`` or ``~``.
            RuntimeError: Recovery is already on, or the backend is closed.
        """
        if self._recovery is not None or self._writer.is_shutting_down:
            raise RuntimeError("cannot start recovery: it is already on, or the chat backend is closed")
        if not (isinstance(max_attempts, int) and max_attempts > 0):
            raise ValueError(f"max_attempts must be a positive integer, got {max_attempts!r}")
        self._recovery = AnswerRecovery(
            self._client,
            generate,
            partial(self._recover_answer, Hooks(generate, on_finish=on_finish), max_attempts),
            prefix=self._prefix,
            answer_lease_s=self._writer.lease_duration_s,
            retry_delay_s=retry_delay_s,
            on_exhausted=on_exhausted,
        )
        try:
            await self._recovery.start()
            yield
        finally:
            await self._recovery.stop()
            self._recovery = None

    async def ask(self, chat_id: str, text: str, *, tenant: str, user: str, message_id: str | None = None) -> str:
        """Store a user's question, and let the worker of ``recover`` answer it. The call does not wait for the answer.

        Like a page's question, it stops the same user's response in flight. While the worker runs ``max_answers``
        attempts for the user, the question waits for its answer.

        Args:
            chat_id: The chat ID. The chat is created if it does not exist, even if its user has deleted it.
            text: The text of the question.
            tenant: The owner of the chat.
            user: The user who owns the question and its answer.
            message_id: The ID of the question. With the same ID and text, the call is safe to repeat while the chat
                exists. Defaults to a random ID.

        Returns:
            The ID of the question.

        Raises:
            ChatBusyError: Another member's answer is in progress.
            ValueError: An argument is invalid, the chat is full, or another message has this ID.
            DurableStreamError: A request to the cluster has failed. The question may still be stored and answered.
            RuntimeError: The call is outside the context of ``recover``.
        """
        if self._recovery is None:
            raise RuntimeError("ask needs recovery; call it inside `async with chats.recover(generate)`")
        # A job with invalid IDs would fail in every delivery.
        _validate_user(user)
        chat = self._store.open(tenant, chat_id)
        job = AnswerJob(chat_id=chat.id, question_id=message_id or uuid4().hex, tenant=tenant, user=user)
        async with self._recovery.queue_after(job):
            await self.add_question(chat_id, text, tenant=tenant, user=user, message_id=job.question_id)
        return job.question_id

    async def add_question(
        self, chat_id: str, text: str, *, tenant: str, user: str, message_id: str | None = None
    ) -> str:
        """Store a user's question without answering it. Call this before you queue a job for ``complete_answer``.

        Like a page's question, it stops the same user's response in flight.

        Args:
            chat_id: The chat ID. The chat is created if it does not exist.
            text: The text of the question.
            tenant: The owner of the chat.
            user: The user who owns the question and its answer.
            message_id: The ID of the question. A repeated call with the same ID and text changes nothing. Defaults to
                a random ID.

        Returns:
            The ID of the question.

        Raises:
            ChatBusyError: Another member's answer is in progress.
            ValueError: An argument is invalid, the chat is full, or another message has this ID.
            DurableStreamError: The chat could not be read or written, for example because a quota is exhausted.
        """
        _validate_user(user)
        question_id = message_id or uuid4().hex
        question = repair_surrogates({"id": question_id, "role": "user", "parts": [{"type": "text", "text": text}]})
        log = await self._read_log(self._store.open(tenant, chat_id))

        async def change(_update_id: str) -> list[Message]:
            if log.transcript.has_stored(question):
                return log.transcript.messages
            log.require_available(user)
            return await asyncio.to_thread(append_question, log.transcript, question)

        await log.update(change, user)
        return question_id

    async def complete_answer(
        self,
        chat_id: str,
        question_id: str,
        generate: Generate,
        *,
        tenant: str,
        user: str,
        on_finish: Callable[[AiSdkFinishContext], object] | None = None,
    ) -> Completion:
        """Bring the answer to a stored question to its end. It is safe to repeat the call, in any process.

        The call starts an answer that has never existed, waits for one that is running, and continues one that has
        failed. It starts at most one response, and all calls together start at most three for each answer. Cancelling
        the call does not stop the answer.

        Args:
            chat_id: The chat ID.
            question_id: The result of ``add_question``, or the ``question_id`` that ``generate`` has received.
            generate: As for ``dispatch_request``. Its context has no request.
            tenant: The owner of the chat.
            user: The user on whose behalf the answer runs.
            on_finish: As for ``dispatch_request``. It is called only for a response that this call starts.

        Returns:
            The answer, or the reason why there is nothing to do.

        Raises:
            ModelError: The response has failed. Repeat the call to continue the answer.
            ValueError: An argument is invalid, or the chat is full.
            DurableStreamError: The chat could not be read or written, or this backend is shutting down.
        """
        _validate_user(user)
        chat = self._store.open(tenant, chat_id)
        job = AnswerJob(chat_id=chat_id, question_id=question_id, tenant=tenant, user=user)
        try:
            return await self._complete_answer(chat, job, Hooks(generate, on_finish=on_finish))
        except StreamNotFoundError, RetentionGoneError:
            # The stream of an old response is deleted even though its chat remains.
            log = await self._read_log(chat)
            if log.transcript.find(question_id) is not None:
                raise
            return Completion("missing")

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

    async def _send(
        self,
        hooks: Hooks[AiSdkFinishContext],
        read_url: str | None,
        recovery: AnswerRecovery | None,
        context: RouteContext,
    ) -> Response:
        meter = context.meter
        self._require_open()
        meter.reserve_answer()

        async def read_stored(body: Chunk) -> StoredContent:
            log = await self._read_log(self._store.open(context.tenant, body.get("id"), meter))
            return StoredContent(log.transcript.all_versions)

        body = await read_json_object(context.request, meter, read_stored)
        chat = self._store.open(context.tenant, body.get("id"), meter)
        parsed = await meter.compute(parse_request, body)
        log = await self._read_log(chat)

        async def change(response_id: str) -> list[Message]:
            log.require_available(context.user)
            return await meter.compute(
                apply_request, log.transcript, parsed, response_id, hooks.client_tools, context.user, self._file_origins
            )

        origin = Origin(chat_id=chat.id, tenant=context.tenant, user=context.user, body=body, request=context.request)
        if hooks.before_send is not None:
            new_messages = await meter.compute(find_new_messages, log.transcript, await change(uuid4().hex))
            refusal = to_refusal(await resolve(hooks.before_send(SendContext(new_messages=new_messages, **origin))))
            if refusal is not None:
                return refusal
        message, _ = await self._start_response(log, change, hooks, origin, recovery)
        if read_url is not None:
            return location_response(read_url, chat.child(message["metadata"]["responseId"]))
        return EventStreamResponse(meter, follow_response(self._writer, self._compactor, chat, message))

    async def _load_history(self, context: RouteContext) -> Response:
        log = await self._read_log(self._open_chat(context))
        # The writer may have crashed, or may not have got that far yet. After an attempt, its caller decides.
        if self._recovery is None and log.transcript.newest_id == log.transcript.requested_response_id:
            with suppress(DurableStreamError):  # A chat must stay readable while the cluster rejects writes.
                await log.undo_failed_regeneration()
        history = await context.meter.compute(_encode_history, log, context.query("after"), context.user)
        return MeteredResponse(context.meter, history, HTTPStatus.OK, NO_STORE, JSON_TYPE)

    async def _resume(
        self, read_url: str | None, sdk_version: int, has_access: AccessCheck | None, context: RouteContext
    ) -> Response:
        """Replay the newest assistant message, even if it has finished. The request does not say what the page has."""
        meter = context.meter
        chat = self._open_chat(context)
        log = await self._read_log(chat)
        messages = log.transcript.messages
        if not messages or messages[-1]["role"] != "assistant":
            return Response(None, HTTPStatus.NO_CONTENT, NO_STORE)
        message = log.transcript.extended_message
        if message is None or not log.is_streaming:
            return await self._replay_last_message(log, meter, read_url, sdk_version)
        replay = list(replay_chunks(message, sdk_version))
        follow = partial(follow_response, self._writer, self._compactor, chat, message, replay)
        if read_url is None:
            if log.transcript.belongs_to(message, context.user):
                return EventStreamResponse(meter, follow())
            return EventStreamResponse(meter, follow(partial(wait_for_access_end, has_access)))
        if not message["parts"]:
            return location_response(read_url, chat.child(log.transcript.newest_id))
        # The official transport reads only one stream, and that of a continuation lacks the earlier parts.
        meter.reserve_answer()
        encoded = await meter.compute(encode_chunk, messages[-1])
        await meter.begin_write(len(encoded))
        return location_response(read_url, await start_copy(self._writer, chat, message, follow))

    async def _stop(self, context: RouteContext) -> Response:
        chat = self._open_chat(context)
        response_id = context.query("response_id")
        if not _RESPONSE_ID.fullmatch(response_id):
            raise RequestError("response_id must be the metadata.responseId of an assistant message")
        if not await stop_response(self._writer, chat, response_id):
            await self._prevent_attempts(chat, response_id)
        return Response(None, HTTPStatus.NO_CONTENT, NO_STORE)

    async def _prevent_attempts(self, chat: Chat, response_id: str) -> None:
        """Store the stop of a response that has failed. A chat that is full or deleted cannot get an attempt either."""
        with suppress(*UNWRITABLE_CHAT_ERRORS):
            log = await self._read_log(chat)

            async def change(_update_id: str) -> list[Message]:
                return stop_failed_answer(log.transcript, response_id)

            await log.update(change)
            answer = log.transcript.last_answer
            if answer is not None and answer["metadata"]["responseId"] == response_id:
                await log.undo_failed_regeneration()

    async def _serve_changes(self, context: RouteContext) -> Response:
        """Respond with the ID of the newest response or update once it differs from ``after``."""
        newest_id = context.query("after")
        async with self._long_poll(context):
            newest_id = await self._poller.wait_for_change(self._open_chat(context), newest_id, context.meter)
        return JSONResponse({"responseId": newest_id}, headers=NO_STORE)

    async def _complete_answer(self, chat: Chat, job: AnswerJob, hooks: Hooks[AiSdkFinishContext]) -> Completion:
        log = await self._read_log(chat)
        try:
            message, writing = await wait_shielded(self._start_attempt(log, job, hooks, MAX_DIRECT_ATTEMPTS))
        except _NotStartableError as refusal:
            state = refusal.state
        else:
            await asyncio.wait([writing])  # The task includes on_finish.
            return await _wait_for_answer(chat, message)
        if state == "streaming":
            assert log.transcript.extended_message is not None
            return await _wait_for_answer(chat, log.transcript.extended_message)
        if state == "exhausted":
            await log.undo_failed_regeneration()
        if state in ("finished", "stopped"):
            return Completion(state, repair_surrogates(log.transcript.messages[-1]))
        return Completion(state)

    async def _recover_answer(self, hooks: Hooks[AiSdkFinishContext], max_attempts: int, job: AnswerJob) -> JobStatus:
        """Act like ``complete_answer`` within the user's limit, but return as soon as the answer is running."""
        log = await self._read_log(self._store.open(job.tenant, job.chat_id))
        state = find_answer_state(log.transcript, job.question_id, job.user, max_attempts)
        if state == "exhausted":
            await log.undo_failed_regeneration()
        if state != "startable":
            return state
        if not self._attempt_limiter.try_acquire(job.tenant, job.user):
            return "postponed"
        starting = self._start_attempt(log, job, hooks, max_attempts)
        # The attempt continues if this delivery is cancelled, so its tasks release the permit.
        starting.add_done_callback(partial(self._release_after_attempt, job))
        try:
            await wait_shielded(starting)
        except _NotStartableError as refusal:
            return refusal.state
        return "streaming"

    def _release_after_attempt(self, job: AnswerJob, starting: _StartingAttempt) -> None:
        """Release an attempt's permit when its response has ended, or at once if it has failed to start."""
        release = partial(self._attempt_limiter.release, job.tenant, job.user)
        if starting.cancelled() or starting.exception() is not None:
            release()
            return
        _, writing = starting.result()
        writing.add_done_callback(lambda _: release())

    def _start_attempt(
        self, log: ChatLog, job: AnswerJob, hooks: Hooks[AiSdkFinishContext], max_attempts: int
    ) -> _StartingAttempt:
        """Start a response without a request. The task raises ``_NotStartableError`` if the answer must not get one.

        Await the task with ``wait_shielded``. A cancellation during the commit would use up an attempt, and leave its
        response without a writer.
        """

        async def change(response_id: str) -> list[Message]:
            state = find_answer_state(log.transcript, job.question_id, job.user, max_attempts)
            if state != "startable":
                raise _NotStartableError(state)
            if self._writer.is_shutting_down:
                raise UnavailableError("cannot start a response: the chat backend is shutting down")
            return await asyncio.to_thread(apply_attempt, log.transcript, job.question_id, response_id, job.user)

        origin = Origin(chat_id=job.chat_id, tenant=job.tenant, user=job.user, body={}, request=None)
        starting = self._writer.run_in_background(self._start_response(log, change, hooks, origin), "chat attempt")
        starting.add_done_callback(discard_exception)
        return starting

    async def _read_log(self, chat: Chat) -> ChatLog:
        log = ChatLog(chat, self._writer, self._compactor)
        await log.refresh()
        return log

    async def _start_response(
        self,
        log: ChatLog,
        change: Change,
        hooks: Hooks[AiSdkFinishContext],
        origin: Origin,
        recovery: AnswerRecovery | None = None,
    ) -> tuple[Message, asyncio.Task[None]]:
        """Store a request. Return the message that its response extends, and the task that writes the response.

        With ``recovery``, the response leaves a job.
        """
        chat = log.chat
        prompt: list[Message] = []

        async def plan(response_id: str) -> list[Message]:
            nonlocal prompt
            conversation = await change(response_id)
            prompt = await chat.meter.compute(model_messages, conversation)
            return conversation

        messages, producer, ttl_s = await log.start_response(plan, origin["user"], is_attempt=origin["request"] is None)
        message = messages[-1]
        response_id = message["metadata"]["responseId"]
        path = chat.child(response_id).path
        question_id = next((stored["id"] for stored in reversed(messages) if stored["role"] == "user"), "")
        context = GenerateContext(messages=prompt, question_id=question_id, **origin)
        call_model: OpenSource = partial(hooks.generate, context)
        sink = UIMessageSink(producer, partial(self._writer.report_failure, path))
        background = self._store.open(origin["tenant"], chat.id)
        undoes_failure = bool(log.transcript.regenerated) and recovery is None and origin["request"] is not None
        finalize = partial(
            self._finalize, background, message, sink.meter, hooks.on_finish, origin, undoes_failure=undoes_failure
        )
        if recovery is None:
            writing = self._writer.start_writing(path, response_id, call_model, sink, finalize)
        else:
            job = AnswerJob(chat_id=chat.id, question_id=question_id, tenant=origin["tenant"], user=origin["user"])
            leased = recovery.prepare_job(job)
            call_model = partial(leased.hold_before, call_model)
            finalize = partial(leased.append_before, finalize)
            writing = self._writer.start_writing(path, response_id, call_model, sink, finalize)
            writing.add_done_callback(lambda _: leased.stop_heartbeats())  # A cancelled task does not finalize.
        chat.meter.start_answer(writing)
        _renew_while_writing(log, ttl_s, writing)
        await log.tidy()
        return message, writing

    async def _finalize(
        self,
        chat: Chat,
        message: Message,
        progress: ResponseMeter,
        on_finish: Callable[[AiSdkFinishContext], object] | None,
        origin: Origin,
        *,
        undoes_failure: bool,
    ) -> None:
        """Compact a response, and pass it to the application. Only the store knows which chunks preceded a stop.

        With ``undoes_failure``, the response is a regeneration that no backend will continue.
        """
        if on_finish is None and not progress.has_progress and not undoes_failure:
            return
        try:
            builder = await read_to_end(chat, message)
        except StreamNotFoundError:
            return
        await self._compactor.compact(chat, builder)
        if undoes_failure and is_empty_failure(builder.message):
            with suppress(DurableStreamError):  # The next load of the history tries again.
                log = await self._read_log(chat)
                if log.transcript.newest_id == message["metadata"]["responseId"]:
                    await log.undo_failed_regeneration()
        if on_finish is None:
            return
        stored = await asyncio.to_thread(repair_surrogates, builder.message)
        context = AiSdkFinishContext(
            message=stored,
            response_id=stored["metadata"]["responseId"],
            status=stored["metadata"]["responseStatus"],
            chat_id=chat.id,
            tenant=origin["tenant"],
            user=origin["user"],
        )
        await resolve(on_finish(context))

    async def _replay_last_message(
        self, log: ChatLog, meter: RequestMeter, read_url: str | None, sdk_version: int
    ) -> Response:
        message = log.transcript.messages[-1]
        terminal = log.terminal
        if terminal is None and message["metadata"]["responseStatus"] == "failed":
            # After a backend update, only the status of the message is known.
            terminal = error_chunk(DEFAULT_ERROR_TEXT)
        replay = [*replay_chunks(message, sdk_version), terminal or {"type": "finish"}]
        events = await meter.compute(encode_events, replay)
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


def _validate_user(user: object) -> None:
    if not (isinstance(user, str) and user):
        raise ValueError(f"the user must be a non-empty string, got {user!r}")


async def _wait_for_answer(chat: Chat, message: Message) -> Completion:
    """Wait for the end of the response that extends ``message``. Raise ``ModelError`` if it fails."""
    builder = await read_to_end(chat, message)
    if builder.terminal is not None and builder.terminal["type"] == "error":
        raise ModelError(f"the response failed: {builder.terminal.get('errorText')}")
    answer = repair_surrogates(builder.message)
    return Completion(answer["metadata"]["responseStatus"], answer)


async def _iterate(chunks: Sequence[Chunk]) -> AsyncGenerator[Chunk]:
    for chunk in chunks:
        yield chunk


def _renew_while_writing(log: ChatLog, ttl_s: int | None, writing: asyncio.Task[None]) -> None:
    """Keep a chat from expiring during a response. Until that ends, neither its writer nor a page uses the log."""
    retained = [log.chat.child(response_id) for response_id in log.transcript.retained_ids]
    keep_alive = KeepAlive(log.chat.stream, ttl_s, dependencies=retained)
    # A chat without a TTL can get one during the response.
    keep_alive.start(delay_s=ttl_s / RENEWALS_PER_TTL if ttl_s else RECHECK_INTERVAL_S)
    writing.add_done_callback(lambda _: keep_alive.stop())


def _encode_history(log: ChatLog, after: str, user: str) -> bytes:
    changes = log.transcript.changes_after(after)
    messages = copy_messages(changes.pop("messages"))
    if messages and log.is_streaming:  # With an unfinished tool call, the page would add the replay to the message.
        messages[-1]["parts"] = [part for part in messages[-1]["parts"] if not is_pending_tool(part)]
    answer = log.transcript.last_answer
    changes["isOwnResponse"] = answer is None or log.transcript.belongs_to(answer, user)
    changes["requestedResponseId"] = log.transcript.requested_response_id
    fields = encode_chunk(changes | pick(log.terminal or {}, "errorText"))
    return b'{"messages":%b,%b' % (encode_chunks(messages), fields.removeprefix(b"{"))
