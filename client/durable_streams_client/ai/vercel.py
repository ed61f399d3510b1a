"""Backend for Vercel's AI SDK with ``@durable-streams/aisdk-transport``. Each response is one stream."""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterable, AsyncIterator, Callable
from datetime import UTC, datetime
from typing import Any, Literal
from urllib.parse import quote

from starlette.responses import JSONResponse, Response, StreamingResponse

from durable_streams_client.ai.chunk_writer import ChunkWriter
from durable_streams_client.ai.chunks import JSON_TYPE, Chunk, encode_chunk, encode_chunks
from durable_streams_client.ai.paths import escape_segment
from durable_streams_client.ai.writer import (
    DEFAULT_ERROR_TEXT,
    DRAIN_TIMEOUT_S,
    FLUSH_INTERVAL_S,
    LEASE_DURATION_S,
    NO_STORE,
    ResponseWriter,
)
from durable_streams_client.client import Client
from durable_streams_client.errors import LeaseExpiredError, StreamClosedError, StreamNotFoundError
from durable_streams_client.streams.producer import Producer
from durable_streams_client.types import ListedStream, Offset, WriterLease

ABORT_CHUNK = {"type": "abort"}
DAY_S = 86_400
MAX_ACTIVE_RESPONSES = 100
"""The number of a chat's newest responses that a stop request checks. Older ones are assumed to be complete."""
MAX_CHUNKS_BEFORE_START = 16
"""The number of a response's first chunks that are searched for its message ID."""
END_OF_TIME_MS = 1 << 46
"""A Unix time in the far future. Stream names count down from it."""


class UIMessageStreams(ResponseWriter):
    """Starlette or FastAPI handlers for the three routes that the AI SDK's ``useChat`` calls.

    ::

        async with Client("127.0.0.1:4438") as client, UIMessageStreams(client, READ_URL) as chats: ...

        @app.post("/api/chat")
        async def chat(body: dict) -> Response:
            return await chats.ui_message_stream_response(body["id"], generate(body["messages"]))

        @app.get("/api/chat/stream")
        async def resume(id: str, last: str) -> Response:
            return await chats.resume_response(id, last_message_id=last)

        @app.post("/api/chat/stop")
        async def stop(id: str) -> Response:
            return await chats.stop_response(id)

    Any process of the application can serve any of these routes. Use the instance as an async context manager for the
    lifetime of the application.
    """

    def __init__(
        self,
        client: Client,
        read_url: str,
        *,
        prefix: str = "chats",
        ttl_s: int | None = DAY_S,
        flush_interval_s: float = FLUSH_INTERVAL_S,
        drain_timeout_s: float = DRAIN_TIMEOUT_S,
        lease_duration_s: float = LEASE_DURATION_S,
        format_error: Callable[[Exception], str] = lambda _: DEFAULT_ERROR_TEXT,
    ) -> None:
        """Configure where responses are stored and read.

        Args:
            client: The client for the cluster.
            read_url: The base URL at which browsers read streams: ``http://127.0.0.1:4437/v1/stream``, or the mount
                point of a ``ReadProxy``, such as ``/streams``.
            prefix: The path prefix. A chat's streams are under ``PREFIX/CHAT_ID/-/``.
            ttl_s: The time after its last read or append at which a response expires, in seconds. None means never.
            flush_interval_s: The interval at which the deltas of all responses are sent together, in seconds. The first
                token and all chunks other than deltas are sent at once. With 0, every delta is.
            drain_timeout_s: How long exiting the context waits for responses in flight, in seconds. Responses that are
                still running then end with an ``abort`` chunk.
            lease_duration_s: How long after the death of this process its responses end with an error, in seconds.
            format_error: A function that converts an exception to the error text for readers. The default returns a
                generic message, because exceptions can contain secrets.
        """
        super().__init__(flush_interval_s, drain_timeout_s, lease_duration_s, format_error)
        self._client = client
        self._read_url = read_url.rstrip("/")
        self._prefix = prefix
        self._ttl_s = ttl_s

    def stream_prefix(self, chat_id: str) -> str:
        """Return the path prefix of a chat's streams, without percent-encoding.

        Args:
            chat_id: The chat ID.

        Returns:
            ``PREFIX/CHAT_ID/-/``. An ID that is not a valid path segment, such as ``a/b``, is escaped.

        Raises:
            ValueError: The chat ID is empty.
        """
        # The `-` segment keeps a chat on one shard, so that listing its responses needs no other shard.
        return f"{self._prefix}/{escape_segment(chat_id)}/-/"

    async def ui_message_stream_response(
        self, chat_id: str, source: AsyncIterable[Any], *, mode: Literal["immediate", "await"] = "immediate"
    ) -> Response:
        """Write a model's response to a new stream in the background, and return the stream's URL to the browser.

        Args:
            chat_id: The chat ID that the browser sent.
            source: The response, as UI message chunks: mappings, pydantic models or SSE text. See
                ``ui_message_chunks``.
            mode: ``"await"`` keeps the HTTP response open until the stream is complete. Use it on platforms that stop
                the process when a request ends. The browser starts reading immediately in both modes.

        Returns:
            A response with the stream's URL in the ``Location`` header and in the JSON field ``streamUrl``. Its status
            is 201 in ``"immediate"`` mode. In ``"await"`` mode, its status is 200 and it also has ``finalOffset``.

        Raises:
            ValueError: The chat ID is empty.
            DurableStreamError: The stream could not be created.
        """
        # Names decrease over time, so that a chat's newest response is listed first.
        name = f"{END_OF_TIME_MS - round(datetime.now(UTC).timestamp() * 1000):014d}-{secrets.token_hex(4)}"
        stream = self._client.stream(f"{self.stream_prefix(chat_id)}{name}", content_type=JSON_TYPE)
        lease = WriterLease(self._lease_duration_s, encode_chunks([_error_chunk(self._format_expiry())]))
        await stream.create(ttl_s=self._ttl_s, lease=lease)
        sink = _UIMessageSink(stream.producer(config=self._producer_config))
        write_task = self._start_writing(stream.path, name, lambda: source, sink)
        url = self._stream_url(stream.path)
        headers = {**NO_STORE, "Location": url, "Access-Control-Expose-Headers": "Location"}
        if mode == "immediate":
            return JSONResponse({"streamUrl": url}, 201, headers)
        return StreamingResponse(_deferred_body(url, write_task), 200, headers, JSON_TYPE)

    async def resume_response(self, chat_id: str, *, last_message_id: str | None = None) -> Response:
        """Find the chat's newest response, so that a reloaded page can resume it.

        Args:
            chat_id: The chat ID.
            last_message_id: The ID of the last message that the page has. If it is given, a finished response is
                replayed too, unless its ``start`` chunk has this ``messageId`` or none. Without it, a page misses a
                response that finishes between its requests for the history and for this route.

        Returns:
            Status 200 with the URL of the response's stream, or 204 if there is nothing to resume.

        Raises:
            ValueError: The chat ID is empty.
            DurableStreamError: The chat's streams could not be listed.
        """
        newest = (await self._list_responses(chat_id, 1))[:1]
        if not newest or (
            newest[0].closed
            and (last_message_id is None or not await self._is_message_missing(newest[0].path, last_message_id))
        ):
            return Response(None, 204, NO_STORE)
        url = self._stream_url(newest[0].path)
        return JSONResponse({"streamUrl": url}, 200, {**NO_STORE, "Location": url})

    async def stop_response(self, chat_id: str) -> Response:
        """Stop a chat's responses in flight for all readers, regardless of which process writes them.

        There can be several, because each browser tab can start one.

        Args:
            chat_id: The chat ID.

        Returns:
            An empty response with status 204.

        Raises:
            ValueError: The chat ID is empty.
            DurableStreamError: The chat's streams could not be listed or closed.
        """
        for listed in await self._list_responses(chat_id, MAX_ACTIVE_RESPONSES):
            if listed.closed:
                continue
            stream = self._client.stream(listed.path, content_type=JSON_TYPE)
            # The response may have just ended.
            with contextlib.suppress(StreamClosedError, StreamNotFoundError, LeaseExpiredError):
                await stream.append(ABORT_CHUNK, close=True)
        return Response(None, 204, NO_STORE)

    async def _list_responses(self, chat_id: str, count: int) -> list[ListedStream]:
        """Return a chat's ``count`` newest streams, newest first."""
        session = self._client.session
        listing = await session.transport.list_streams(self.stream_prefix(chat_id), "", count, session.timeout())
        return listing.streams

    async def _is_message_missing(self, path: str, last_message_id: str) -> bool:
        """Return whether a page whose last message has this ID lacks the finished response at ``path``."""
        try:
            chunks = (await self._client.stream(path).read(limit=MAX_CHUNKS_BEFORE_START)).json()
        except StreamNotFoundError:
            return False
        start = next((chunk for chunk in chunks if chunk.get("type") == "start"), None)
        # A response without a start chunk failed or was stopped early. One without an ID cannot be recognized, and
        # replaying it could duplicate it.
        return start is None or start.get("messageId", last_message_id) != last_message_id

    def _stream_url(self, path: str) -> str:
        return f"{self._read_url}/{quote(path)}"


class _UIMessageSink:
    """The ``writer.ResponseSink`` for UI message chunks. Its producer renews the stream's lease."""

    def __init__(self, producer: Producer) -> None:
        self.producer = producer
        self._writer = ChunkWriter(producer)
        self._held_back: list[bytes] = []
        """A ``finish`` chunk. It is written with the close, so that the lease's error cannot follow it."""

    async def append(self, chunk: Chunk) -> None:
        # pydantic-ai emits this chunk for the SSE marker `[DONE]`. Closing the stream serves that purpose here.
        if chunk.get("type") == "done":
            return
        if chunk.get("type") == "finish":
            self._held_back.append(encode_chunk(chunk))
            return
        while self._held_back:
            await self.producer.append(self._held_back[0])
            del self._held_back[0]
        await self._writer.write(chunk)

    async def finish(self) -> Offset:
        return await self._close()

    async def fail(self, text: str) -> Offset:
        # Over HTTP, a stream that was recreated at this path would accept a producer's first batch. It has no lease, so
        # it rejects this request.
        await self.producer.set_final_message(encode_chunk(_error_chunk(text)))
        return await self._close(_error_chunk(text))

    async def stop(self) -> Offset:
        return await self._close(ABORT_CHUNK)

    async def _close(self, *last_chunks: Chunk) -> Offset:
        return (await self.producer.close_stream(*self._held_back, *map(encode_chunk, last_chunks))).next_offset


def _error_chunk(text: str) -> Chunk:
    return {"type": "error", "errorText": text}


async def _deferred_body(url: str, write_task: "asyncio.Task[Offset]") -> AsyncIterator[bytes]:
    yield b" "  # Flush the response headers.
    offset = await asyncio.shield(write_task)
    yield bytes(JSONResponse({"streamUrl": url, "finalOffset": offset}).body)
