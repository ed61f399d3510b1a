"""Backend for TanStack AI. Each chat is one stream of AG-UI events, which all of its pages follow.

A request is stored with the start of its response in one conditional append. Requests are thus serialized across
processes, and a chat has at most one response in flight. ``docs/reference/tanstack-ai.md`` has the rules.

Work that grows with the size of a chat runs in a thread, because the event loop must keep renewing the leases.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Sequence
from copy import copy, deepcopy
from functools import cached_property, partial
from http import HTTPStatus
from types import TracebackType
from typing import Any
from uuid import uuid4

from starlette.responses import Response

from durable_streams_client.ai.ag_ui import (
    RESPONSE_ENDED,
    TERMINAL_TYPES,
    OpenItems,
    WhitespaceBuffer,
    confine_snapshot,
    is_compaction,
    marker,
    sanitize_event,
    start_marker,
    validate_event,
)
from durable_streams_client.ai.ag_ui_compaction import is_discardable
from durable_streams_client.ai.chat_limits import READ_COST_S, WRITE_COST_S, Meter, MeteredResponse, RequestMeter
from durable_streams_client.ai.chats import (
    WRITE_TIMEOUT_S,
    ChatBackend,
    Generate,
    RequestError,
    route,
    to_refusal,
    validate_client_tools,
)
from durable_streams_client.ai.chunk_writer import ChunkWriter
from durable_streams_client.ai.chunks import JSON_TYPE, Chunk, encode_chunk, encode_chunks
from durable_streams_client.ai.providers.fields import get_text
from durable_streams_client.ai.tanstack_events import EventPoller
from durable_streams_client.ai.tanstack_input import count_event_values
from durable_streams_client.ai.tanstack_log import ChatLog, LoadSize, Status, parse_request
from durable_streams_client.ai.tanstack_messages import Message
from durable_streams_client.ai.tanstack_prompt import to_prompt
from durable_streams_client.ai.writer import NO_STORE, resolve, was_ended_by_other_client
from durable_streams_client.errors import (
    BadRequestError,
    DurableStreamError,
    LeaseExpiredError,
    ModelError,
    OffsetMismatchError,
    OutcomeUnknownError,
    OverloadedError,
    ProducerFencedError,
    RetentionGoneError,
    StreamNotFoundError,
)
from durable_streams_client.streams.producer import ProducerConfig
from durable_streams_client.streams.stream import MAX_READ_COUNT, Stream
from durable_streams_client.types import START, Offset, WriterLease

STOP_EPOCH = 1
"""The producer epoch of a stop request. It fences the writer of a response, whose epoch is 0."""
MAX_ATTEMPTS = 20
"""The maximum number of attempts to store a request while other requests change the chat."""
RECENT_REQUEST_COUNT = 10
"""The number of requests that a history lists, so that a page can recognize one whose reply it has lost."""
TRIM_DELAY_S = 10.0
"""The time for which open pages can still read the events that a compaction has discarded."""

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
            stream = self._chat_stream(chat_id, tenant)
            return await self._send(
                stream,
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
        stream: Stream,
        chat_id: str,
        request: Chunk,
        generate: Generate,
        meter: RequestMeter,
        *,
        client_tools: Collection[str],
        before_send: BeforeSend | None,
        on_finish: OnFinish | None,
    ) -> Response:
        log = await _read_log(stream, chat_id, meter)
        await meter.finish_loading()
        check = _SendCheck(before_send, meter)
        if before_send is not None:
            try:
                await check.run(log, await meter.to_thread(log.plan_request, request, client_tools))
            except _RefusalError as refusal:
                return refusal.response
        await self._create_if_missing(stream, log, meter)
        report_failure = partial(self._report_failure, stream.path)
        sink = _AgUiSink(
            stream,
            chat_id,
            self._producer_config(meter.ticks_per_append),
            self._lease_duration_s,
            self._format_expiry(),
            report_failure=report_failure,
        )

        async def plan() -> list[Chunk]:
            events = await meter.to_thread(log.plan_request, request, client_tools)
            await check.run(log, events)
            # Only chatConnection sends `runId`.
            return [*events, {**start_marker(sink.producer.id), "requestId": get_text(request, "runId")}]

        try:
            await sink.acquire_lease()
            previous_id = await self._commit(stream, log, plan, sink.producer.id, meter)
            messages = await meter.to_thread(lambda: to_prompt(log.build_messages()))
            has_discarded_events = await meter.to_thread(log.has_discarded_events)
            sink.set_context(log, follows_question=messages[-1]["role"] == "user")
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
                await _finalize(stream, chat_id, sink.producer.id, on_finish, meter.for_background())

        writing = self._start_writing(stream.path, sink.producer.id, lambda: generate(messages), sink, finalize)
        meter.hold_until_done(writing)
        await self._set_title(stream, log.title)
        after = get_text(request, "after")
        return await _encode_history(stream, log, meter, after, HTTPStatus.ACCEPTED, previousResponseId=previous_id)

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
        stream = self._chat_stream(chat_id, tenant)
        async with self._limits.admit(tenant, READ_COST_S) as meter:
            log = await self._open_log(stream, chat_id, meter)
            return await _encode_history(stream, log, meter, after, HTTPStatus.OK)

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
        stream = self._chat_stream(chat_id, tenant)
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
        log = await _read_log(self._chat_stream(chat_id, tenant), chat_id, Meter())
        return await asyncio.to_thread(log.build_messages)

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
        stream = self._chat_stream(chat_id, tenant)
        meter = Meter()
        log = await self._open_log(stream, chat_id, meter)
        update_id = uuid4().hex

        async def plan() -> list[Chunk]:
            messages = update(await asyncio.to_thread(log.build_messages))
            if not isinstance(messages, list):
                raise TypeError(f"update must return a list of messages, not {type(messages).__name__}")
            events = await asyncio.to_thread(log.plan_update, messages)
            if not events:
                return []
            # The empty response makes a page stale until it has read the update.
            return [*events, start_marker(update_id), marker(RESPONSE_ENDED, update_id)]

        await self._commit(stream, log, plan, update_id, meter)
        if update_id in log.starts:
            await self._set_title(stream, log.title)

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
        log = await _read_log(self._chat_stream(chat_id, tenant), chat_id, Meter())
        return await asyncio.to_thread(log.build_removed_messages)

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
        stream = self._chat_stream(chat_id, tenant)
        async with self._limits.admit(tenant, WRITE_COST_S) as meter:
            await meter.begin_write(0)  # A stop frees memory, so the memory limit must not reject it.
            log = await _read_log(stream, chat_id, meter)
            if response_id and response_id == log.open_items.response_id:
                await self._stop(stream, log, meter)
        return Response(None, HTTPStatus.NO_CONTENT, NO_STORE)

    async def _open_log(self, stream: Stream, chat_id: str, meter: Meter) -> ChatLog:
        log = await _read_log(stream, chat_id, meter)
        await self._create_if_missing(stream, log, meter)
        return log

    async def _create_if_missing(self, stream: Stream, log: ChatLog, meter: Meter) -> None:
        if log.tail == START:
            await self._create_chat(stream)
            await _catch_up(stream, log, meter)

    async def _commit(
        self, stream: Stream, log: ChatLog, plan: Callable[[], Awaitable[list[Chunk]]], response_id: str, meter: Meter
    ) -> str:
        """Append the planned events, which start ``response_id``, and apply them to ``log``.

        Returns:
            The ID of the response before these events.
        """
        for _ in range(MAX_ATTEMPTS):
            previous_id = log.latest_response_id
            events = await plan()  # This comes first, because a request that is rejected must not stop a response.
            if not events:
                return previous_id
            data = await meter.to_thread(encode_chunks, events)
            await meter.begin_write(len(data))
            if log.open_items.response_id:
                await self._stop(stream, log, meter)
            else:
                with contextlib.suppress(OffsetMismatchError, OutcomeUnknownError):
                    result = await stream.append(data, if_match=log.tail, timeout_s=WRITE_TIMEOUT_S)
                    await meter.to_thread(log.extend, events, result.next_offset)
                    return previous_id
            await _catch_up(stream, log, meter)
            if response_id in log.starts:  # An append whose outcome was unknown has been committed.
                return previous_id
        raise RequestError("other requests keep changing the chat; try again", HTTPStatus.CONFLICT)

    async def _stop(self, stream: Stream, log: ChatLog, meter: Meter) -> None:
        """Take over the lease of the response in flight, and then end what its writer has left open."""
        response_id = log.open_items.response_id
        lease = WriterLease(self._lease_duration_s, encode_chunks(log.open_items.stop_events()))
        config = ProducerConfig(delivery_timeout_s=WRITE_TIMEOUT_S)
        try:
            # Concurrent stop requests share this producer, so the cluster stores only one of their batches.
            async with stream.producer(response_id, epoch=STOP_EPOCH, config=config, lease=lease) as producer:
                await _catch_up(stream, log, meter)  # The writer could append until it was fenced.
                if log.open_items.response_id == response_id:
                    await producer.release_lease(*map(encode_chunk, log.open_items.stop_events()))
        except LeaseExpiredError:
            pass  # This request stalled, and the final message of its lease has stopped the response.
        except DurableStreamError as error:
            if not was_ended_by_other_client(error):
                raise
        self._notify_stopped(stream.path, response_id)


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

    async def run(self, log: ChatLog, events: list[Chunk]) -> None:
        if self._before_send is None:
            return
        messages = await self._meter.to_thread(log.find_new_messages, events)
        unchecked = [message for message in messages if message != self._checked.get(message["id"])]
        if self._has_run and not unchecked:
            return
        copies = await self._meter.to_thread(deepcopy, unchecked)
        response = to_refusal(await resolve(self._before_send(copies)))
        if response is not None:
            raise _RefusalError(response)
        self._has_run = True
        self._checked |= {message["id"]: message for message in unchecked}


async def _finalize(stream: Stream, chat_id: str, response_id: str, on_finish: OnFinish | None, meter: Meter) -> None:
    """Wait until a response has ended in the store, pass it to the application, and compact the chat."""
    log = await _read_log(stream, chat_id, meter)
    while log.open_items.response_id == response_id:
        # A stop request may still hold the lease. Otherwise, its expiry appends the error.
        with contextlib.suppress(StreamNotFoundError, RetentionGoneError):
            async with stream.consume(log.tail) as consumer:
                await anext(aiter(consumer), None)
        log = await _read_log(stream, chat_id, meter)
    if response_id not in log.starts:  # The chat was deleted.
        return
    compaction = asyncio.create_task(_compact(stream, log, meter))
    try:
        if on_finish is not None:
            messages, status = await meter.to_thread(log.build_answer, response_id)
            await resolve(on_finish(messages, response_id, status))
    finally:
        await compaction


async def _compact(stream: Stream, log: ChatLog, meter: Meter) -> None:
    """Append a copy of the retained events, and trim the originals. If the chat has changed, its next response does."""
    data = await meter.to_thread(log.plan_compaction)
    if data is None:
        return
    with contextlib.suppress(OffsetMismatchError, StreamNotFoundError):
        await stream.append(data, if_match=log.tail, timeout_s=WRITE_TIMEOUT_S)
        try:
            await asyncio.sleep(TRIM_DELAY_S)
        finally:  # A shutdown cancels only the delay.
            await stream.trim(before=log.tail, timeout_s=WRITE_TIMEOUT_S)


async def _read_log(stream: Stream, chat_id: str, meter: Meter) -> ChatLog:
    """Read a chat without creating it."""
    while True:
        log = ChatLog(chat_id)
        try:
            await _catch_up(stream, log, meter)
        except StreamNotFoundError:
            return ChatLog(chat_id)
        except RetentionGoneError:  # A compaction has trimmed the stream during the read.
            continue
        return log


async def _catch_up(stream: Stream, log: ChatLog, meter: Meter) -> None:
    while True:
        page = await meter.read(stream, log.tail, limit=MAX_READ_COUNT)
        events = await meter.to_thread(page.json)
        if log.tail == START and not page.up_to_date:
            # Skip the events that wait for their trim.
            last_page = await meter.read(stream, tail=1)
            last_events = await meter.to_thread(last_page.json)
            if last_events and is_compaction(last_events[0]):
                page = last_page
                events = last_events
        await meter.to_thread(log.extend, events, page.next_offset)
        log.load_size.size_bytes += sum(map(len, page.bodies))
        if page.up_to_date:
            return


async def _encode_history(
    stream: Stream, log: ChatLog, meter: RequestMeter, after: str, status: int, **fields: str
) -> Response:
    checkpoint = log.find_checkpoint()
    offset = checkpoint.offset
    replay = await meter.to_thread(log.find_replay, checkpoint)
    if replay:
        offset = log.tail
    elif checkpoint.skip_count:  # A start marker ends its append, so this page ends just after it.
        offset = (await stream.read(offset, limit=checkpoint.skip_count)).next_offset
    history = {
        "path": stream.path,
        "offset": offset,
        "lastResponseId": checkpoint.response_id,
        "responseId": log.latest_response_id,
        "isPending": log.is_pending,
        "requestIds": log.request_ids[-RECENT_REQUEST_COUNT:],
        **fields,
    }
    if error := log.find_error(checkpoint):
        history["error"] = error

    def encode() -> bytes:
        messages = log.build_messages(checkpoint)
        keep = log.count_unchanged(messages, after)
        # The encoder holds the GIL, so it gets one message at a time.
        changed = encode_chunks(messages[keep:])
        events = b'"events":%b,' % encode_chunks(replay) if replay else b""
        return b'{"keep":%d,"messages":%b,%b%b' % (keep, changed, events, encode_chunk(history).removeprefix(b"{"))

    return MeteredResponse(meter, await meter.to_thread(encode), status, NO_STORE, JSON_TYPE)


class _AgUiSink:
    """The ``writer.ResponseSink`` for AG-UI. It holds a producer lease on the chat's stream."""

    def __init__(
        self,
        stream: Stream,
        chat_id: str,
        config: ProducerConfig,
        lease_duration_s: float,
        expiry_text: str,
        *,
        report_failure: Callable[[Exception], str],
    ) -> None:
        response_id = uuid4().hex
        self._open_items = OpenItems(chat_id)
        self._open_items.observe(start_marker(response_id))
        self.has_discardable_events = False
        self._whitespace = WhitespaceBuffer()
        self._earlier_messages: Sequence[Chunk] = ()
        self._load_size = LoadSize()
        self._expiry_text = expiry_text
        self._report_failure = report_failure
        self._terminal: Chunk | None = None
        """A terminal event, held back so that it can release the lease if it turns out to be the last event."""
        # Until the response has started, the final message must not disturb another response.
        final_event = {**marker(RESPONSE_ENDED, response_id), "error": expiry_text}
        lease = WriterLease(lease_duration_s, encode_chunks([final_event]))
        self.producer = stream.producer(response_id, config=config, lease=lease)
        self._writer = ChunkWriter(self.producer)

    async def acquire_lease(self) -> None:
        """Wait briefly for the lease. Under backpressure, the producer itself would retry for an hour."""
        try:
            await asyncio.wait_for(self.producer.acquire_lease(), WRITE_TIMEOUT_S)
        except TimeoutError:
            raise OverloadedError("the cluster did not grant the response's lease", WRITE_TIMEOUT_S) from None

    def set_context(self, log: ChatLog, *, follows_question: bool) -> None:
        """Set the state of the chat before the response, and whether the response starts an answer or continues one."""
        self._earlier_messages = log.messages_before_answer
        self._load_size = copy(log.load_size)
        if follows_question:
            self._open_items.expect_answer()

    async def update_final_message(self) -> None:
        """Make the expiry of the lease end all open items with an error."""
        await self.producer.set_final_message(encode_chunks(self._open_items.error_events(self._expiry_text)))

    async def append(self, chunk: Chunk) -> None:
        if chunk.get("type") == "RAW":  # LangGraph's internal events, which contain prompts.
            return
        chunk = sanitize_event(chunk)
        validate_event(chunk)
        self.has_discardable_events |= is_discardable(chunk)
        if chunk.get("type") == "MESSAGES_SNAPSHOT":
            chunk = confine_snapshot(chunk, self._earlier_messages)
            self._charge_snapshot(chunk)
        elif chunk.get("type") in ("RUN_ERROR", "SUBAGENT_ERROR"):  # Agent frameworks put an exception's text here.
            chunk = {**chunk, "message": self._report_failure(ModelError(str(chunk.get("message"))))}
        if self._terminal is not None:
            await self._write(self._terminal)
            self._terminal = None
        if chunk.get("type") != "RUN_STARTED":
            for event in self._open_items.missing_run_start():
                await self._write(event)
        if chunk.get("type") in TERMINAL_TYPES:
            self._terminal = chunk
        else:
            await self._write(self._whitespace.apply(chunk))

    async def finish(self) -> Offset:
        return await self._release(self._open_items.finish_events(self._terminal))

    async def fail(self, text: str) -> Offset:
        return await self._release(self._open_items.error_events(text))

    async def stop(self) -> Offset:
        return await self._release(self._open_items.stop_events())

    def _charge_snapshot(self, snapshot: Chunk) -> None:
        """Fail the response if the chat is full. Each snapshot stores another copy of all that pages have sent."""
        self._load_size.require_capacity()
        self._load_size.size_bytes += len(encode_chunk(snapshot))
        self._load_size.snapshot_value_count += count_event_values(snapshot)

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
