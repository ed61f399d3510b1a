"""For pages with Vercel's AI SDK and the transport of ``@durable-streams/aisdk-transport``: one stream an answer."""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterable, AsyncIterator, Callable, Sequence
from datetime import UTC, datetime
from typing import Any, Literal
from urllib.parse import quote

from starlette.responses import JSONResponse, Response, StreamingResponse

from durable_streams_client.ai.chunks import JSON_TYPE, Chunk
from durable_streams_client.ai.writer import DRAIN_S, FAILED, Writing
from durable_streams_client.client import Client
from durable_streams_client.errors import StreamClosedError, StreamNotFoundError
from durable_streams_client.types import START, ListedStream, Offset

NO_STORE = {"Cache-Control": "no-store"}
DAY_S = 86_400
AT_ONCE = 100
"""Answers of a chat that may be under way; those before them are taken for complete."""
END_OF_TIME_MS = 1 << 46
"""In Unix milliseconds."""


class UIMessageStreams(Writing):
    """The three routes that a page with ``useChat`` asks, as responses of Starlette or FastAPI.

    ::

        async with Client("127.0.0.1:4438") as client, UIMessageStreams(client, READ_URL) as chats: ...

        @app.post("/api/chat")
        async def chat(body: dict) -> Response:
            return await chats.ui_message_stream_response(body["id"], answer(body["messages"]))

        @app.get("/api/chat/{chat}/stream")
        async def resume(chat: str) -> Response:
            return await chats.resume_response(chat)

        @app.post("/api/chat/{chat}/stop")
        async def stop(chat: str) -> Response:
            return await chats.stop_response(chat)

    Any process of the application answers any of them.
    """

    def __init__(
        self,
        client: Client,
        read_url: str,
        *,
        prefix: str = "chats",
        ttl_s: int = DAY_S,
        drain_s: float = DRAIN_S,
        describe: Callable[[Exception], str] = lambda _: FAILED,
    ) -> None:
        """Where answers are kept, and read.

        Args:
            client: of the cluster.
            read_url: what pages read streams below, ``http://127.0.0.1:4437/v1/stream`` or where a ``ReadProxy`` is
                mounted, such as ``/streams``.
            prefix: of the streams' paths; the chat's id follows.
            ttl_s: seconds after the last read at which an answer is gone.
            drain_s: see ``Writing``.
            describe: see ``Writing``.
        """
        super().__init__(drain_s, describe)
        self._client = client
        self._read_url = read_url.rstrip("/")
        self._prefix = prefix
        self._ttl_s = ttl_s

    async def ui_message_stream_response(
        self, chat: str, source: AsyncIterable[Any], *, mode: Literal["immediate", "await"] = "immediate"
    ) -> Response:
        """Write an answer, and tell the page where to read it.

        Args:
            chat: its id, as the page sent it.
            source: the chunks of the answer, see ``chunks.chunks_of``.
            mode: ``await`` keeps the response open until the answer is written, where a process lives no longer than
                its requests; the page reads meanwhile all the same.
        """
        # The newest of a chat comes first in a list.
        name = f"{END_OF_TIME_MS - round(datetime.now(UTC).timestamp() * 1000):014d}-{secrets.token_hex(4)}"
        stream = self._client.stream(f"{self._below(chat)}{name}", content_type=JSON_TYPE)
        await stream.create(ttl_s=self._ttl_s)
        written = self._begin(stream, START, source, _Endings(), closes=True)
        url = self._url(stream.path)
        headers = {**NO_STORE, "Location": url, "Access-Control-Expose-Headers": "Location"}
        if mode == "immediate":
            return JSONResponse({"streamUrl": url}, 201, headers)
        return StreamingResponse(_told_later(url, written), 200, headers, JSON_TYPE)

    async def resume_response(self, chat: str) -> Response:
        """Where the answer is that is being written, or 204."""
        newest = (await self._answers(chat, 1))[:1]
        if not newest or newest[0].closed:  # One before it may be open for ever: who wrote it was killed.
            return Response(None, 204, NO_STORE)
        url = self._url(newest[0].path)
        return JSONResponse({"streamUrl": url}, 200, {**NO_STORE, "Location": url})

    async def stop_response(self, chat: str) -> Response:
        """End what is being written, for all who read it, whichever process writes it: two tabs may have asked."""
        for each in await self._answers(chat, AT_ONCE):
            if each.closed:
                continue
            stream = self._client.stream(each.path, content_type=JSON_TYPE)
            with contextlib.suppress(StreamClosedError, StreamNotFoundError):  # It may just have ended by itself.
                await stream.append({"type": "abort"}, close=True)
        return Response(None, 204, NO_STORE)

    async def _answers(self, chat: str, count: int) -> list[ListedStream]:
        """The newest ones, the last first."""
        session = self._client.session
        return await session.transport.list_streams(self._below(chat), "", count, session.timeout())

    def _below(self, chat: str) -> str:
        if not chat:
            raise ValueError("a chat has an id")
        return f"{self._prefix}/{quote(chat, safe='')}/"

    def _url(self, path: str) -> str:
        return f"{self._read_url}/{quote(path)}"


class _Endings:
    """See ``writing.Endings``."""

    def saw(self, chunk: Chunk) -> Chunk | None:
        # What pydantic-ai has for the `[DONE]` of a response: here the stream's end says it.
        return None if chunk.get("type") == "done" else chunk

    def failed(self, text: str) -> Sequence[Chunk]:
        return ({"type": "error", "errorText": text},)

    def stopped(self) -> Sequence[Chunk]:
        return ({"type": "abort"},)


async def _told_later(url: str, written: "asyncio.Task[Offset]") -> AsyncIterator[bytes]:
    yield b" "  # The head leaves with it.
    offset = await asyncio.shield(written)
    yield bytes(JSONResponse({"streamUrl": url, "finalOffset": offset}).body)
