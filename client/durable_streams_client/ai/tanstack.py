"""For pages with TanStack AI and the connection of ``@durable-streams/tanstack-ai-transport``: one stream a chat."""

import contextlib
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Literal
from urllib.parse import quote
from uuid import uuid4

from starlette.responses import Response

from durable_streams_client._internal.encoding import dumped
from durable_streams_client.ai.chunks import JSON_TYPE, Chunk
from durable_streams_client.ai.writer import DRAIN_S, FAILED, STOP, Writing
from durable_streams_client.client import Client
from durable_streams_client.errors import PermissionDeniedError, StreamExistsError, StreamNotFoundError
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import START, Offset, Page

Message = dict[str, Any]
NO_STORE = {"Cache-Control": "no-store"}
ROLES = ("user", "assistant", "system", "tool")


class ChatSessions(Writing):
    """What a page with ``useChat`` of TanStack AI sends, as responses of Starlette or FastAPI.

    ::

        async with Client("127.0.0.1:4438") as client, ChatSessions(client) as sessions: ...

        @app.post("/api/chat")
        async def chat(id: str, body: dict) -> Response:
            answer = ag_ui_events(await ask(body["messages"]), id)
            return await sessions.durable_chat_session_response(id, body["messages"][-1:], answer)

    Before the page opens, ``open`` has to be called: a stream that is not there ends the page's subscription for good.
    """

    def __init__(
        self,
        client: Client,
        *,
        prefix: str = "sessions",
        ttl_s: int | None = None,
        drain_s: float = DRAIN_S,
        describe: Callable[[Exception], str] = lambda _: FAILED,
    ) -> None:
        """Where chats are kept.

        Args:
            client: of the cluster.
            prefix: of the streams' paths; the chat's id follows.
            ttl_s: seconds after the last read or message at which a chat is gone; None: it stays.
            drain_s: see ``Writing``.
            describe: see ``Writing``.
        """
        super().__init__(drain_s, describe)
        self._client = client
        self._prefix = prefix
        self._ttl_s = ttl_s

    async def open(self, chat: str) -> Stream:
        """The stream of a chat, which is there afterwards."""
        stream = self._stream(chat)
        with contextlib.suppress(StreamExistsError):  # With another lifetime: somebody else made it.
            await stream.create(ttl_s=self._ttl_s)
        return stream

    async def durable_chat_session_response(
        self,
        chat: str,
        new_messages: Iterable[Mapping[str, Any]],
        source: AsyncIterable[Any],
        *,
        mode: Literal["immediate", "await"] = "immediate",
    ) -> Response:
        """Store what the page said, for all who look at the chat, and write the answer behind it.

        Args:
            chat: its id.
            new_messages: of the page; those that are in the stream already are not stored again.
            source: events of AG-UI, see ``chunks.chunks_of``.
            mode: ``await`` answers when the answer is written.
        """
        stream = await self.open(chat)
        now_ms = round(datetime.now(UTC).timestamp() * 1000)
        # Who wants another answer sends the message again: its text would stand there twice.
        new = await _unknown(stream, list(new_messages))
        said = [chunk for message in new for chunk in message_echo_chunks(message, now_ms)]
        since = await _appended(stream, said) if said else (await stream.head()).offset
        written = self._begin(stream, since, source, _Endings(), closes=False)
        if mode == "immediate":
            return Response(None, 202, NO_STORE)
        await written
        return Response(None, 200, NO_STORE)

    async def stop_response(self, chat: str) -> Response:
        """End what is being written, whichever process writes it; also where that was killed, and cannot say so."""
        stream, begun = self._stream(chat), _Begun()
        with contextlib.suppress(StreamNotFoundError):
            with contextlib.suppress(PermissionDeniedError):
                async for page in _pages(stream):
                    for chunk in page.json():
                        begun.saw(chunk)
            await _appended(stream, [STOP, *begun.ends(), *begun.runs()])
        return Response(None, 204, NO_STORE)

    async def materialize_snapshot(self, chat: str, offset: Offset = START) -> tuple[list[Message], Offset]:
        """All messages of a chat, and the offset behind them: what a page begins with, and reads on from."""
        messages: list[Message] = []
        async for page in _pages(await self.open(chat), offset):
            messages, offset = fold(messages, page.json()), page.next_offset
        return messages, offset

    def _stream(self, chat: str) -> Stream:
        if not chat:
            raise ValueError("a chat has an id")
        return self._client.stream(f"{self._prefix}/{quote(chat, safe='')}", content_type=JSON_TYPE)


async def _pages(stream: Stream, offset: Offset = START) -> AsyncIterator[Page]:
    """What there is."""
    while True:
        page = await stream.read(offset)
        yield page
        if page.up_to_date:
            return
        offset = page.next_offset


async def _unknown(stream: Stream, messages: list[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Those that are not in a chat yet; all, where it may not be read."""
    ids = {each["id"]: dumped(each["id"]) for each in messages if isinstance(each.get("id"), str)}
    found = set[object]()
    with contextlib.suppress(PermissionDeniedError):
        async for page in _pages(stream):
            if any(name in page.data for name in ids.values()):
                found |= {chunk.get("messageId") for chunk in page.json()} & ids.keys()
    return [each for each in messages if not isinstance(each.get("id"), str) or each["id"] not in found]


async def _appended(stream: Stream, chunks: Sequence[Chunk]) -> Offset:
    """Append them, once each whatever fails in between; the offset behind them."""
    async with stream.producer() as producer:
        told = [await producer.append(chunk) for chunk in chunks]
    return told[-1].result().next_offset


class _Begun:
    """What has begun and not ended: pages would show it as going on for ever."""

    def __init__(self) -> None:
        self._runs: dict[object, Chunk] = {}
        self.run: Chunk = {}
        """The last one that began."""
        self._parts: dict[tuple[str, object], Chunk] = {}

    def saw(self, chunk: Chunk) -> None:
        """An event of AG-UI."""
        match chunk.get("type"):
            case "RUN_STARTED":
                self.run = {key: chunk[key] for key in ("threadId", "runId") if key in chunk}
                self._runs[chunk.get("runId")] = self.run
            case "RUN_FINISHED" | "RUN_ERROR":
                self._runs.pop(chunk.get("runId"), None)
            case "TEXT_MESSAGE_START" | "TOOL_CALL_START" as begun:
                of = "messageId" if begun == "TEXT_MESSAGE_START" else "toolCallId"
                end = begun.replace("START", "END")
                self._parts[end, chunk.get(of)] = {"type": end, of: chunk.get(of)}
            case "TEXT_MESSAGE_END" | "TOOL_CALL_END" as end:
                self._parts.pop((end, chunk.get("messageId" if end == "TEXT_MESSAGE_END" else "toolCallId")), None)
            case _:
                pass

    def ends(self) -> list[Chunk]:
        """Of messages and calls of tools."""
        return list(self._parts.values())

    def runs(self) -> list[Chunk]:
        """Of runs."""
        return [{"type": "RUN_FINISHED", "finishReason": "stop", **run} for run in self._runs.values()]


class _Endings:
    """See ``writing.Endings``."""

    def __init__(self) -> None:
        self._begun = _Begun()

    def saw(self, chunk: Chunk) -> Chunk | None:
        if chunk.get("type") == "RAW":  # What a graph of LangGraph says to itself: its prompts are in it.
            return None
        self._begun.saw(chunk)
        return sanitize_chunk(chunk)

    def failed(self, text: str) -> Sequence[Chunk]:
        return (*self._begun.ends(), {"type": "RUN_ERROR", "message": text, **self._begun.run})

    def stopped(self) -> Sequence[Chunk]:
        return (*self._begun.ends(), {"type": "RUN_FINISHED", "finishReason": "stop", **self._begun.run})


def message_echo_chunks(message: Mapping[str, Any], now_ms: int) -> list[Chunk]:
    """A message of a page as events, so that all who look at the chat see it; only its text."""
    role = message.get("role")
    fields = {"messageId": message.get("id") or uuid4().hex, "model": "client", "timestamp": now_ms}
    text = "".join(_text(part) for part in message.get("parts") or () if part.get("type") == "text")
    begin = {"type": "TEXT_MESSAGE_START", "role": role if role in ROLES else "user", **fields}
    content = [{"type": "TEXT_MESSAGE_CONTENT", "delta": text, **fields}] if text else []
    return [begin, *content, {"type": "TEXT_MESSAGE_END", **fields}]


def _text(part: Mapping[str, Any]) -> str:
    found = part.get("content", part.get("text"))
    return found if isinstance(found, str) else ""


def sanitize_chunk(chunk: Chunk) -> Chunk:
    """Without what is not for pages, and what would make the stream grow by the square.

    Some models repeat the whole text with each token; and what an event was made of may hold the whole prompt.
    """
    repeats = chunk.get("type") == "TEXT_MESSAGE_CONTENT" and "delta" in chunk
    out = ("rawEvent", "content") if repeats else ("rawEvent",)
    return {key: value for key, value in chunk.items() if key not in out}


def fold(messages: Sequence[Message], chunks: Iterable[Chunk]) -> list[Message]:
    """What the messages of a chat are after these events: text, and calls of tools with what they were given."""
    found = {message["id"]: {**message, "parts": [*message["parts"]]} for message in messages}
    newest = next(reversed(found), "")
    calls = _calls_of(found.values())
    for chunk in chunks:
        message_id = chunk.get("messageId", newest)
        match chunk.get("type"):
            case "MESSAGES_SNAPSHOT":
                found = {each["id"]: _with_parts(each) for each in chunk.get("messages") or ()}
                calls = _calls_of(found.values())
            case "TEXT_MESSAGE_START":
                role = "assistant" if chunk.get("role") == "tool" else chunk.get("role", "assistant")
                found.setdefault(message_id, {"id": message_id, "role": role, "parts": []})
                newest = message_id
            case "TEXT_MESSAGE_CONTENT":
                message = found.setdefault(message_id, {"id": message_id, "role": "assistant", "parts": []})
                delta = chunk.get("delta", chunk.get("content", ""))
                if message["parts"] and message["parts"][-1]["type"] == "text":
                    last = message["parts"][-1]
                    message["parts"][-1] = {**last, "content": last["content"] + delta}
                else:
                    message["parts"].append({"type": "text", "content": delta})
            case "TOOL_CALL_START":
                owner = chunk.get("parentMessageId") or chunk["toolCallId"]
                message = found.setdefault(owner, {"id": owner, "role": "assistant", "parts": []})
                calls[chunk["toolCallId"]] = message["parts"], len(message["parts"])
                message["parts"].append(_call(chunk["toolCallId"], chunk["toolCallName"]))
            case "TOOL_CALL_ARGS" if chunk["toolCallId"] in calls:
                parts, place = calls[chunk["toolCallId"]]
                parts[place] = {**parts[place], "arguments": parts[place]["arguments"] + chunk["delta"]}
            case _:
                pass
    return list(found.values())


def _calls_of(messages: Iterable[Message]) -> dict[str, tuple[list[Chunk], int]]:
    """Where the call of each tool is: what it is given comes in many small pieces."""
    return {
        part["id"]: (message["parts"], place)
        for message in messages
        for place, part in enumerate(message["parts"])
        if part.get("type") == "tool-call"
    }


def _with_parts(message: Mapping[str, Any]) -> Message:
    """A message of a snapshot as pages have it. Those of AG-UI have text and calls of tools beside each other."""
    if message.get("parts") is not None:
        return {**message, "parts": [*message["parts"]]}
    rest = {key: value for key, value in message.items() if key not in ("content", "toolCalls")}
    text, calls = message.get("content"), message.get("toolCalls") or ()
    parts = [{"type": "text", "content": text}] if isinstance(text, str) and text else []
    return {**rest, "parts": [*parts, *(_call(each["id"], **each["function"]) for each in calls)]}


def _call(id_: str, name: str, arguments: str = "") -> Chunk:
    return {"type": "tool-call", "id": id_, "name": name, "arguments": arguments}
