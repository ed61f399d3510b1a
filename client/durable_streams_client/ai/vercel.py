"""Backend for Vercel's AI SDK with ``@durable-streams/aisdk-transport``. Each response is one stream."""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterable, AsyncIterator, Callable, Sequence
from datetime import UTC, datetime
from typing import Any, Literal
from urllib.parse import quote

from starlette.responses import JSONResponse, Response, StreamingResponse

from durable_streams_client.ai.chunks import JSON_TYPE, Chunk
from durable_streams_client.ai.writer import DEFAULT_ERROR_TEXT, DRAIN_TIMEOUT_S, ResponseWriter
from durable_streams_client.client import Client
from durable_streams_client.errors import StreamClosedError, StreamNotFoundError
from durable_streams_client.types import START, ListedStream, Offset

NO_STORE = {"Cache-Control": "no-store"}
DAY_S = 86_400
MAX_ACTIVE_RESPONSES = 100
"""The number of a chat's newest responses that a stop request checks. Older ones are assumed to be complete."""
END_OF_TIME_MS = 1 << 46
"""A Unix time in the far future. Stream names count down from it."""


class UIMessageStreams(ResponseWriter):
    """Starlette or FastAPI handlers for the three routes that the AI SDK's ``useChat`` calls.

    ::

        async with Client("127.0.0.1:4438") as client, UIMessageStreams(client, READ_URL) as chats: ...

        @app.post("/api/chat")
        async def chat(body: dict) -> Response:
            return await chats.ui_message_stream_response(body["id"], generate(body["messages"]))

        @app.get("/api/chat/{chat}/stream")
        async def resume(chat: str) -> Response:
            return await chats.resume_response(chat)

        @app.post("/api/chat/{chat}/stop")
        async def stop(chat: str) -> Response:
            return await chats.stop_response(chat)

    Any process of the application can serve any of these routes. Use the instance as an async context manager for the
    lifetime of the application.
    """

    def __init__(
        self,
        client: Client,
        read_url: str,
        *,
        prefix: str = "chats",
        ttl_s: int = DAY_S,
        drain_timeout_s: float = DRAIN_TIMEOUT_S,
        format_error: Callable[[Exception], str] = lambda _: DEFAULT_ERROR_TEXT,
    ) -> None:
        """Configure where responses are stored and read.

        Args:
            client: The client for the cluster.
            read_url: The base URL at which browsers read streams: ``http://127.0.0.1:4437/v1/stream``, or the mount
                point of a ``ReadProxy``, such as ``/streams``.
            prefix: The path prefix. A chat's streams are under ``PREFIX/CHAT_ID/``.
            ttl_s: The time after its last read or append at which a response expires, in seconds.
            drain_timeout_s: How long exiting the context waits for responses in flight, in seconds. Responses that are
                still running then end with an ``abort`` chunk.
            format_error: A function that converts an exception to the error text for readers. The default returns a
                generic message, because exceptions can contain secrets.
        """
        super().__init__(drain_timeout_s, format_error)
        self._client = client
        self._read_url = read_url.rstrip("/")
        self._prefix = prefix
        self._ttl_s = ttl_s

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
        stream = self._client.stream(f"{self._chat_prefix(chat_id)}{name}", content_type=JSON_TYPE)
        await stream.create(ttl_s=self._ttl_s)
        write_task = self._start_writing(stream, START, source, _UIMessageProtocol(), close_stream=True)
        url = self._stream_url(stream.path)
        headers = {**NO_STORE, "Location": url, "Access-Control-Expose-Headers": "Location"}
        if mode == "immediate":
            return JSONResponse({"streamUrl": url}, 201, headers)
        return StreamingResponse(_deferred_body(url, write_task), 200, headers, JSON_TYPE)

    async def resume_response(self, chat_id: str) -> Response:
        """Find the response that is being written, so that a reloaded page can resume it.

        Args:
            chat_id: The chat ID.

        Returns:
            Status 200 with the URL of the chat's newest stream, or 204 if that stream is closed or there is none.

        Raises:
            ValueError: The chat ID is empty.
            DurableStreamError: The chat's streams could not be listed.
        """
        newest = (await self._list_responses(chat_id, 1))[:1]
        if not newest or newest[0].closed:  # Ignore older streams: one whose writer was killed stays open forever.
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
            with contextlib.suppress(StreamClosedError, StreamNotFoundError):  # The response may have just finished.
                await stream.append({"type": "abort"}, close=True)
        return Response(None, 204, NO_STORE)

    async def _list_responses(self, chat_id: str, count: int) -> list[ListedStream]:
        """Return a chat's ``count`` newest streams, newest first."""
        session = self._client.session
        listing = await session.transport.list_streams(self._chat_prefix(chat_id), "", count, session.timeout())
        return listing.streams

    def _chat_prefix(self, chat_id: str) -> str:
        if not chat_id:
            raise ValueError("the chat ID must not be empty")
        return f"{self._prefix}/{quote(chat_id, safe='')}/"

    def _stream_url(self, path: str) -> str:
        return f"{self._read_url}/{quote(path)}"


class _UIMessageProtocol:
    """The ``writer.FrontendProtocol`` for UI message chunks."""

    def process(self, chunk: Chunk) -> Chunk | None:
        # pydantic-ai emits this chunk for the SSE marker `[DONE]`. Closing the stream serves that purpose here.
        return None if chunk.get("type") == "done" else chunk

    def error_chunks(self, text: str) -> Sequence[Chunk]:
        return ({"type": "error", "errorText": text},)

    def stop_chunks(self) -> Sequence[Chunk]:
        return ({"type": "abort"},)


async def _deferred_body(url: str, write_task: "asyncio.Task[Offset]") -> AsyncIterator[bytes]:
    yield b" "  # Flush the response headers.
    offset = await asyncio.shield(write_task)
    yield bytes(JSONResponse({"streamUrl": url, "finalOffset": offset}).body)
