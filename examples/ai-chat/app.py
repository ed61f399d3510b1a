"""Chats with a model that survive a refresh: the backend of three pages.

``make chat`` starts it, with a node beside it. With OPENAI_API_KEY it asks OpenAI (OPENAI_MODEL names a model);
without, a script answers.
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

from fastapi import FastAPI, Request
from fastapi.responses import FileResponse, Response
from fastapi.staticfiles import StaticFiles

from durable_streams_client import Client, Tls
from durable_streams_client.ai import ChatSessions, ReadProxy, UIMessageStreams, ag_ui_events, ui_message_chunks
from durable_streams_client.errors import StreamNotFoundError

HERE = Path(__file__).parent
TARGETS = os.environ.get("DURABLE_STREAMS_TARGET", "127.0.0.1:4438")
URLS = os.environ.get("DURABLE_STREAMS_URL", "http://127.0.0.1:4437").split(",")
TOKEN = os.environ.get("DURABLE_STREAMS_TOKEN")
"""Who this is, if the cluster asks."""
TLS = Tls(os.environ["DURABLE_STREAMS_CA"]) if "DURABLE_STREAMS_CA" in os.environ else None
PAUSE_S = float(os.environ.get("CHAT_PAUSE", "0.08"))
"""Between two words of the script."""
SCRIPT = """
Every word of this answer is stored before you see it, on most of the nodes of a cluster. Reload the page in the midst
of it: it goes on where it was. Open it in another tab, or on your phone: the same words come, and the model was asked
once. Kill the server that leads: the others go on, and so does this sentence, until it has come to its end.
"""


async def script() -> AsyncIterator[Any]:
    """As the client of a model would yield it, word by word."""
    for word in SCRIPT.split():
        delta = SimpleNamespace(content=f"{word} ", tool_calls=None)
        yield SimpleNamespace(choices=[SimpleNamespace(delta=delta, finish_reason=None)])
        await asyncio.sleep(PAUSE_S)


async def ask(messages: Sequence[Mapping[str, Any]]) -> AsyncIterator[Any]:
    """What the model says to these messages of a page."""
    app.state.asked += 1
    if not os.environ.get("OPENAI_API_KEY"):
        return script()
    from openai import AsyncOpenAI  # only who has a key needs it

    said = [{"role": each["role"], "content": text(each)} for each in messages if text(each)]
    model = os.environ.get("OPENAI_MODEL", "gpt-4.1-mini")
    asked: Any = AsyncOpenAI().chat.completions
    answer: AsyncIterator[Any] = await asked.create(model=model, messages=said, stream=True)
    return answer


def text(message: Mapping[str, Any]) -> str:
    """Of a message of either kind of page."""
    parts = (part.get("text") or part.get("content") for part in message["parts"] if part["type"] == "text")
    return "".join(filter(None, parts))


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    app.state.asked = 0
    async with (
        Client(TARGETS, token=TOKEN, tls=TLS) as client,
        UIMessageStreams(client, "/streams") as chats,
        ChatSessions(client) as sessions,
    ):
        app.state.client, app.state.chats, app.state.sessions = client, chats, sessions
        yield
    await streams.aclose()


app = FastAPI(lifespan=lifespan)


# ------------------------------------------------------------------------------------------- Vercel's AI SDK: /vercel


@app.post("/vercel/chat")
async def vercel(body: dict[str, Any]) -> Response:
    """The page sends all messages of the chat; the answer is one stream."""
    chat, messages = body["id"], body["messages"]
    await history(chat).create()
    await history(chat).append(messages[-1])

    async def answer() -> AsyncIterator[Any]:
        words: list[str] = []
        name = uuid4().hex
        try:
            async for chunk in ui_message_chunks(await ask(messages), name):
                yield chunk
                words.append(chunk.get("delta", ""))
        finally:  # Also of one that was stopped.
            parts = [{"type": "text", "text": "".join(words)}]
            await history(chat).append({"id": name, "role": "assistant", "parts": parts})

    response: Response = await app.state.chats.ui_message_stream_response(chat, answer())
    return response


@app.get("/vercel/chat/{chat}/stream")
async def resume(chat: str) -> Response:
    """A page that was opened: where the answer is that is being written."""
    response: Response = await app.state.chats.resume_response(chat)
    return response


@app.post("/vercel/chat/{chat}/stop")
async def stop(chat: str) -> Response:
    """For all tabs."""
    response: Response = await app.state.chats.stop_response(chat)
    return response


@app.get("/vercel/chat/{chat}")
async def messages_of(chat: str) -> list[Any]:
    """What was said before."""
    try:
        return [message async for message in _all(chat)]
    except StreamNotFoundError:
        return []


def history(chat: str) -> Any:
    """The messages of a chat, one after the other."""
    return app.state.client.stream(f"histories/{chat}", content_type="application/json")


async def _all(chat: str) -> AsyncIterator[Any]:
    offset, more = "-1", True
    while more:
        page = await history(chat).read(offset)
        for message in page.json():
            yield message
        offset, more = page.next_offset, not page.up_to_date


# ----------------------------------------------------------------------------------------------- TanStack AI: /tanstack


@app.post("/tanstack/chat")
async def tanstack(id: str, body: dict[str, Any]) -> Response:  # noqa: A002
    """The whole chat is one stream, which all tabs read."""
    answer = ag_ui_events(await ask(body["messages"]), id)
    response: Response = await app.state.sessions.durable_chat_session_response(id, body["messages"][-1:], answer)
    return response


@app.put("/tanstack/chat")
async def begin(id: str) -> None:  # noqa: A002
    """Before a page reads."""
    await app.state.sessions.open(id)


@app.post("/tanstack/chat/stop")
async def end(id: str) -> Response:  # noqa: A002
    """For all tabs."""
    response: Response = await app.state.sessions.stop_response(id)
    return response


# ---------------------------------------------------------------------------------------------------------------- pages


def allow(_: Request, path: str) -> bool:
    """Here whoever knows the id of a chat may read it; ask your session instead."""
    return path.startswith(("chats/", "sessions/"))


streams = ReadProxy(URLS, allow, headers={"authorization": f"Bearer {TOKEN}"} if TOKEN else None, tls=TLS)
app.mount("/streams", streams)


@app.get("/asked")
async def asked() -> int:
    """How often the model was asked."""
    count: int = app.state.asked
    return count


@app.get("/")
@app.get("/{page}.html")
async def page() -> FileResponse:
    """All pages are one; its script is named by the path."""
    return FileResponse(HERE / "pages" / "index.html")


app.mount("/built", StaticFiles(directory=HERE / "built", check_dir=False))
