"""Backend for TanStack AI with ``@durable-streams/tanstack-ai-transport``. Each chat is one stream."""

import contextlib
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Literal
from urllib.parse import quote
from uuid import uuid4

from starlette.responses import Response

from durable_streams_client._internal.encoding import dump_json
from durable_streams_client.ai.chunks import JSON_TYPE, Chunk
from durable_streams_client.ai.writer import DEFAULT_ERROR_TEXT, DRAIN_TIMEOUT_S, STOP_EVENT, ResponseWriter
from durable_streams_client.client import Client
from durable_streams_client.errors import PermissionDeniedError, StreamExistsError, StreamNotFoundError
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import START, Offset, Page

Message = dict[str, Any]
NO_STORE = {"Cache-Control": "no-store"}
ROLES = ("user", "assistant", "system", "tool")


class ChatSessions(ResponseWriter):
    """Starlette or FastAPI handlers for the requests of TanStack AI's ``useChat``.

    ::

        async with Client("127.0.0.1:4438") as client, ChatSessions(client) as sessions: ...

        @app.post("/api/chat")
        async def chat(id: str, body: dict) -> Response:
            events = ag_ui_events(await call_model(body["messages"]), id)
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
        drain_timeout_s: float = DRAIN_TIMEOUT_S,
        format_error: Callable[[Exception], str] = lambda _: DEFAULT_ERROR_TEXT,
    ) -> None:
        """Configure how chats are stored.

        Args:
            client: The client for the cluster.
            prefix: The path prefix. A chat's stream is ``PREFIX/CHAT_ID``.
            ttl_s: The time after its last read or append at which a chat expires, in seconds. None means never.
            drain_timeout_s: How long exiting the context waits for responses in flight, in seconds. Responses that are
                still running are then stopped and marked as finished.
            format_error: A function that converts an exception to the error text for readers. The default returns a
                generic message, because exceptions can contain secrets.
        """
        super().__init__(drain_timeout_s, format_error)
        self._client = client
        self._prefix = prefix
        self._ttl_s = ttl_s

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
            new_messages: The messages from the browser. Messages whose ID is already in the stream are skipped.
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
        now_ms = round(datetime.now(UTC).timestamp() * 1000)
        # To regenerate a response, the browser resends the message. Storing it again would duplicate its text.
        unstored_messages = await _filter_new_messages(stream, list(new_messages))
        echo_chunks = [chunk for message in unstored_messages for chunk in message_echo_chunks(message, now_ms)]
        start_offset = await _append_chunks(stream, echo_chunks) if echo_chunks else (await stream.head()).offset
        write_task = self._start_writing(stream, start_offset, source, _AgUiProtocol(), close_stream=False)
        if mode == "immediate":
            return Response(None, 202, NO_STORE)
        await write_task
        return Response(None, 200, NO_STORE)

    async def stop_response(self, chat_id: str) -> Response:
        """Stop a chat's responses in flight, regardless of which process writes them.

        This also marks runs as finished whose writer was killed before it could do so.

        Args:
            chat_id: The chat ID.

        Returns:
            An empty response with status 204, even if the chat does not exist.

        Raises:
            ValueError: The chat ID is empty.
            DurableStreamError: The stop event could not be stored.
        """
        stream, open_items = self._chat_stream(chat_id), _OpenItems()
        with contextlib.suppress(StreamNotFoundError):
            with contextlib.suppress(PermissionDeniedError):
                async for page in _read_pages(stream):
                    for chunk in page.json():
                        open_items.observe(chunk)
            await _append_chunks(stream, [STOP_EVENT, *open_items.part_end_events(), *open_items.run_end_events()])
        return Response(None, 204, NO_STORE)

    async def materialize_snapshot(self, chat_id: str, offset: Offset = START) -> tuple[list[Message], Offset]:
        """Read a chat and build its messages, for use as a browser's initial state. Creates a missing chat.

        Args:
            chat_id: The chat ID.
            offset: The offset to read from. Defaults to the start of the stream.

        Returns:
            The messages, and the offset just after them, from which the browser continues reading.

        Raises:
            ValueError: The chat ID is empty.
            DurableStreamError: The stream could not be created or read.
        """
        messages: list[Message] = []
        async for page in _read_pages(await self.open(chat_id), offset):
            messages, offset = apply_events(messages, page.json()), page.next_offset
        return messages, offset

    def _chat_stream(self, chat_id: str) -> Stream:
        if not chat_id:
            raise ValueError("the chat ID must not be empty")
        return self._client.stream(f"{self._prefix}/{quote(chat_id, safe='')}", content_type=JSON_TYPE)


async def _read_pages(stream: Stream, offset: Offset = START) -> AsyncIterator[Page]:
    """Yield the pages from ``offset`` up to the current tail."""
    while True:
        page = await stream.read(offset)
        yield page
        if page.up_to_date:
            return
        offset = page.next_offset


async def _filter_new_messages(stream: Stream, messages: list[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Return the messages that are not in the stream yet, or all of them if the client may not read it."""
    ids = {message["id"]: dump_json(message["id"]) for message in messages if isinstance(message.get("id"), str)}
    stored_ids = set[object]()
    with contextlib.suppress(PermissionDeniedError):
        async for page in _read_pages(stream):
            if any(encoded_id in page.data for encoded_id in ids.values()):
                stored_ids |= {chunk.get("messageId") for chunk in page.json()} & ids.keys()
    return [
        message for message in messages if not isinstance(message.get("id"), str) or message["id"] not in stored_ids
    ]


async def _append_chunks(stream: Stream, chunks: Sequence[Chunk]) -> Offset:
    """Append chunks exactly once, and return the offset just after them."""
    async with stream.producer() as producer:
        acks = [await producer.append(chunk) for chunk in chunks]
    return acks[-1].result().next_offset


class _OpenItems:
    """The runs, messages and tool calls that have started but not ended.

    Unless their end events are written, browsers show them as in progress forever.
    """

    def __init__(self) -> None:
        self._runs: dict[object, Chunk] = {}
        self.last_run: Chunk = {}
        """The IDs of the most recently started run."""
        self._parts: dict[tuple[str, object], Chunk] = {}

    def observe(self, chunk: Chunk) -> None:
        """Update the state with an AG-UI event."""
        match chunk.get("type"):
            case "RUN_STARTED":
                self.last_run = {key: chunk[key] for key in ("threadId", "runId") if key in chunk}
                self._runs[chunk.get("runId")] = self.last_run
            case "RUN_FINISHED" | "RUN_ERROR":
                self._runs.pop(chunk.get("runId"), None)
            case "TEXT_MESSAGE_START" | "TOOL_CALL_START" as start_type:
                id_field = "messageId" if start_type == "TEXT_MESSAGE_START" else "toolCallId"
                end_type = start_type.replace("START", "END")
                self._parts[end_type, chunk.get(id_field)] = {"type": end_type, id_field: chunk.get(id_field)}
            case "TEXT_MESSAGE_END" | "TOOL_CALL_END" as end_type:
                self._parts.pop(
                    (end_type, chunk.get("messageId" if end_type == "TEXT_MESSAGE_END" else "toolCallId")), None
                )
            case _:
                pass

    def part_end_events(self) -> list[Chunk]:
        """Return the end events for the open messages and tool calls."""
        return list(self._parts.values())

    def run_end_events(self) -> list[Chunk]:
        """Return the ``RUN_FINISHED`` events for the open runs."""
        return [{"type": "RUN_FINISHED", "finishReason": "stop", **run} for run in self._runs.values()]


class _AgUiProtocol:
    """The ``writer.FrontendProtocol`` for AG-UI."""

    def __init__(self) -> None:
        self._open_items = _OpenItems()

    def process(self, chunk: Chunk) -> Chunk | None:
        if chunk.get("type") == "RAW":  # LangGraph's internal events, which contain prompts.
            return None
        self._open_items.observe(chunk)
        return sanitize_chunk(chunk)

    def error_chunks(self, text: str) -> Sequence[Chunk]:
        return (
            *self._open_items.part_end_events(),
            {"type": "RUN_ERROR", "message": text, **self._open_items.last_run},
        )

    def stop_chunks(self) -> Sequence[Chunk]:
        return (
            *self._open_items.part_end_events(),
            {"type": "RUN_FINISHED", "finishReason": "stop", **self._open_items.last_run},
        )


def message_echo_chunks(message: Mapping[str, Any], now_ms: int) -> list[Chunk]:
    """Convert a user's message to AG-UI events, so that every reader of the chat sees it. Only text is kept."""
    role = message.get("role")
    fields = {"messageId": message.get("id") or uuid4().hex, "model": "client", "timestamp": now_ms}
    text = "".join(_part_text(part) for part in message.get("parts") or () if part.get("type") == "text")
    start = {"type": "TEXT_MESSAGE_START", "role": role if role in ROLES else "user", **fields}
    content = [{"type": "TEXT_MESSAGE_CONTENT", "delta": text, **fields}] if text else []
    return [start, *content, {"type": "TEXT_MESSAGE_END", **fields}]


def _part_text(part: Mapping[str, Any]) -> str:
    text = part.get("content", part.get("text"))
    return text if isinstance(text, str) else ""


def sanitize_chunk(chunk: Chunk) -> Chunk:
    """Remove fields that browsers must not see, or that would make the stream grow quadratically.

    ``rawEvent`` can contain the whole prompt, and some models repeat the entire text so far in ``content`` with each
    token.
    """
    has_delta = chunk.get("type") == "TEXT_MESSAGE_CONTENT" and "delta" in chunk
    dropped = ("rawEvent", "content") if has_delta else ("rawEvent",)
    return {key: value for key, value in chunk.items() if key not in dropped}


def apply_events(messages: Sequence[Message], chunks: Iterable[Chunk]) -> list[Message]:
    """Apply AG-UI events to a chat's messages and return the result. Text and tool calls are supported."""
    by_id = {message["id"]: {**message, "parts": [*message["parts"]]} for message in messages}
    last_id = next(reversed(by_id), "")
    calls = _index_tool_calls(by_id.values())
    for chunk in chunks:
        message_id = chunk.get("messageId", last_id)
        match chunk.get("type"):
            case "MESSAGES_SNAPSHOT":
                by_id = {
                    snapshot_message["id"]: _with_parts(snapshot_message)
                    for snapshot_message in chunk.get("messages") or ()
                }
                calls = _index_tool_calls(by_id.values())
            case "TEXT_MESSAGE_START":
                role = "assistant" if chunk.get("role") == "tool" else chunk.get("role", "assistant")
                by_id.setdefault(message_id, {"id": message_id, "role": role, "parts": []})
                last_id = message_id
            case "TEXT_MESSAGE_CONTENT":
                message = by_id.setdefault(message_id, {"id": message_id, "role": "assistant", "parts": []})
                delta = chunk.get("delta", chunk.get("content", ""))
                if message["parts"] and message["parts"][-1]["type"] == "text":
                    last = message["parts"][-1]
                    message["parts"][-1] = {**last, "content": last["content"] + delta}
                else:
                    message["parts"].append({"type": "text", "content": delta})
            case "TOOL_CALL_START":
                parent_id = chunk.get("parentMessageId") or chunk["toolCallId"]
                message = by_id.setdefault(parent_id, {"id": parent_id, "role": "assistant", "parts": []})
                calls[chunk["toolCallId"]] = message["parts"], len(message["parts"])
                message["parts"].append(_tool_call_part(chunk["toolCallId"], chunk["toolCallName"]))
            case "TOOL_CALL_ARGS" if chunk["toolCallId"] in calls:
                parts, index = calls[chunk["toolCallId"]]
                parts[index] = {**parts[index], "arguments": parts[index]["arguments"] + chunk["delta"]}
            case _:
                pass
    return list(by_id.values())


def _index_tool_calls(messages: Iterable[Message]) -> dict[str, tuple[list[Chunk], int]]:
    """Map each tool call ID to its list of parts and its index there, for appending argument fragments."""
    return {
        part["id"]: (message["parts"], index)
        for message in messages
        for index, part in enumerate(message["parts"])
        if part.get("type") == "tool-call"
    }


def _with_parts(message: Mapping[str, Any]) -> Message:
    """Convert a snapshot's message to TanStack's ``parts`` format. AG-UI has ``content`` and ``toolCalls``."""
    if message.get("parts") is not None:
        return {**message, "parts": [*message["parts"]]}
    rest = {key: value for key, value in message.items() if key not in ("content", "toolCalls")}
    text, calls = message.get("content"), message.get("toolCalls") or ()
    parts = [{"type": "text", "content": text}] if isinstance(text, str) and text else []
    return {**rest, "parts": [*parts, *(_tool_call_part(call["id"], **call["function"]) for call in calls)]}


def _tool_call_part(id_: str, name: str, arguments: str = "") -> Chunk:
    return {"type": "tool-call", "id": id_, "name": name, "arguments": arguments}
