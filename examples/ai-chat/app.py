"""The backend for three chat pages whose model responses survive a page reload.

``make chat`` starts it together with a node. If OPENAI_API_KEY is set, it calls OpenAI, and OPENAI_MODEL selects the
model. Otherwise it returns a scripted response.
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
"""The bearer token, if the cluster has authentication enabled."""
TLS = Tls(os.environ["DURABLE_STREAMS_CA"]) if "DURABLE_STREAMS_CA" in os.environ else None
PAUSE_S = float(os.environ.get("CHAT_PAUSE", "0.08"))
"""The delay between two words of the scripted response."""
SCRIPT = """
Every word of this answer is stored on a majority of the nodes of the cluster before you see it. Reload the page while
it is streaming, and it resumes where it stopped. Open it in another tab or on your phone: you get the same words from a
single model call. Kill the leader: another node takes over, and this sentence continues all the way to its end.
"""


async def script() -> AsyncIterator[Any]:
    """Yield the script word by word, in the format of OpenAI's client."""
    for word in SCRIPT.split():
        delta = SimpleNamespace(content=f"{word} ", tool_calls=None)
        yield SimpleNamespace(choices=[SimpleNamespace(delta=delta, finish_reason=None)])
        await asyncio.sleep(PAUSE_S)


async def ask(messages: Sequence[Mapping[str, Any]]) -> AsyncIterator[Any]:
    """Start a streaming model response to a chat's messages."""
    app.state.model_calls += 1
    if not os.environ.get("OPENAI_API_KEY"):
        return script()
    from openai import AsyncOpenAI  # Optional: needed only with an API key.

    said = [{"role": each["role"], "content": text(each)} for each in messages if text(each)]
    model = os.environ.get("OPENAI_MODEL", "gpt-4.1-mini")
    asked: Any = AsyncOpenAI().chat.completions
    answer: AsyncIterator[Any] = await asked.create(model=model, messages=said, stream=True)
    return answer


def text(message: Mapping[str, Any]) -> str:
    """Return the text of a Vercel AI SDK or TanStack AI message."""
    parts = (part.get("text") or part.get("content") for part in message["parts"] if part["type"] == "text")
    return "".join(filter(None, parts))


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    app.state.model_calls = 0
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
    """Receive all messages of a chat, and write the response to a new stream."""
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
        finally:  # Also save a response that was stopped.
            parts = [{"type": "text", "text": "".join(words)}]
            await history(chat).append({"id": name, "role": "assistant", "parts": parts})

    response: Response = await app.state.chats.ui_message_stream_response(chat, answer())
    return response


@app.get("/vercel/chat/{chat}/stream")
async def resume(chat: str) -> Response:
    """Tell a reloaded page where to read the response in flight."""
    response: Response = await app.state.chats.resume_response(chat)
    return response


@app.post("/vercel/chat/{chat}/stop")
async def stop(chat: str) -> Response:
    """Stop the response in all tabs."""
    response: Response = await app.state.chats.stop_response(chat)
    return response


@app.get("/vercel/chat/{chat}")
async def messages_of(chat: str) -> list[Any]:
    """Return the chat's earlier messages."""
    try:
        return [message async for message in _all(chat)]
    except StreamNotFoundError:
        return []


def history(chat: str) -> Any:
    """Return the stream that stores a chat's messages."""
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
    """Append the user's message and the response to the chat's stream, which all tabs read."""
    answer = ag_ui_events(await ask(body["messages"]), id)
    response: Response = await app.state.sessions.durable_chat_session_response(id, body["messages"][-1:], answer)
    return response


@app.put("/tanstack/chat")
async def begin(id: str) -> None:  # noqa: A002
    """Create the chat's stream before the page subscribes to it."""
    await app.state.sessions.open(id)


@app.post("/tanstack/chat/stop")
async def end(id: str) -> Response:  # noqa: A002
    """Stop the response in all tabs."""
    response: Response = await app.state.sessions.stop_response(id)
    return response


# ---------------------------------------------------------------------------------------------------------------- pages


def allow(_: Request, path: str) -> bool:
    """Allow anyone who knows a chat's ID to read it. A real application should check the user's session."""
    return path.startswith(("chats/", "sessions/"))


streams = ReadProxy(URLS, allow, headers={"authorization": f"Bearer {TOKEN}"} if TOKEN else None, tls=TLS)
app.mount("/streams", streams)


@app.get("/model-calls")
async def asked() -> int:
    """Return the number of model calls so far."""
    count: int = app.state.model_calls
    return count


@app.get("/")
@app.get("/{page}.html")
async def page() -> FileResponse:
    """Serve the shared HTML page, which selects its script by the URL path."""
    return FileResponse(HERE / "pages" / "index.html")


app.mount("/built", StaticFiles(directory=HERE / "built", check_dir=False))
