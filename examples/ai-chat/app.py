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


async def scripted_response() -> AsyncIterator[Any]:
    """Yield the script word by word, in the format of OpenAI's client."""
    for word in SCRIPT.split():
        delta = SimpleNamespace(content=f"{word} ", tool_calls=None)
        yield SimpleNamespace(choices=[SimpleNamespace(delta=delta, finish_reason=None)])
        await asyncio.sleep(PAUSE_S)


async def call_model(messages: Sequence[Mapping[str, Any]]) -> AsyncIterator[Any]:
    """Start a streaming model response to a chat's messages."""
    app.state.model_calls += 1
    if not os.environ.get("OPENAI_API_KEY"):
        return scripted_response()
    from openai import AsyncOpenAI  # Optional: needed only with an API key.

    prompt = [
        {"role": message["role"], "content": message_text(message)} for message in messages if message_text(message)
    ]
    model = os.environ.get("OPENAI_MODEL", "gpt-4.1-mini")
    completions: Any = AsyncOpenAI().chat.completions
    response: AsyncIterator[Any] = await completions.create(model=model, messages=prompt, stream=True)
    return response


def message_text(message: Mapping[str, Any]) -> str:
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
    await read_proxy.aclose()


app = FastAPI(lifespan=lifespan)


# ------------------------------------------------------------------------------------------- Vercel's AI SDK: /vercel


@app.post("/vercel/chat")
async def vercel_chat(body: dict[str, Any]) -> Response:
    """Receive all messages of a chat, and write the response to a new stream."""
    chat, messages = body["id"], body["messages"]
    await history_stream(chat).create()
    await history_stream(chat).append(messages[-1])

    async def generate() -> AsyncIterator[Any]:
        deltas: list[str] = []
        message_id = uuid4().hex
        try:
            async for chunk in ui_message_chunks(await call_model(messages), message_id):
                yield chunk
                deltas.append(chunk.get("delta", ""))
        finally:  # Also save a response that was stopped.
            parts = [{"type": "text", "text": "".join(deltas)}]
            await history_stream(chat).append({"id": message_id, "role": "assistant", "parts": parts})

    response: Response = await app.state.chats.ui_message_stream_response(chat, generate())
    return response


@app.get("/vercel/chat/{chat}/stream")
async def vercel_resume(chat: str) -> Response:
    """Tell a reloaded page where to read the response in flight."""
    response: Response = await app.state.chats.resume_response(chat)
    return response


@app.post("/vercel/chat/{chat}/stop")
async def vercel_stop(chat: str) -> Response:
    """Stop the response in all tabs."""
    response: Response = await app.state.chats.stop_response(chat)
    return response


@app.get("/vercel/chat/{chat}")
async def vercel_history(chat: str) -> list[Any]:
    """Return the chat's earlier messages."""
    try:
        return [message async for message in _read_history(chat)]
    except StreamNotFoundError:
        return []


def history_stream(chat: str) -> Any:
    """Return the stream that stores a chat's messages."""
    return app.state.client.stream(f"histories/{chat}", content_type="application/json")


async def _read_history(chat: str) -> AsyncIterator[Any]:
    offset, has_more = "-1", True
    while has_more:
        page = await history_stream(chat).read(offset)
        for message in page.json():
            yield message
        offset, has_more = page.next_offset, not page.up_to_date


# ----------------------------------------------------------------------------------------------- TanStack AI: /tanstack


@app.post("/tanstack/chat")
async def tanstack_chat(id: str, body: dict[str, Any]) -> Response:  # noqa: A002
    """Append the user's message and the response to the chat's stream, which all tabs read."""
    events = ag_ui_events(await call_model(body["messages"]), id)
    response: Response = await app.state.sessions.durable_chat_session_response(id, body["messages"][-1:], events)
    return response


@app.put("/tanstack/chat")
async def tanstack_open(id: str) -> None:  # noqa: A002
    """Create the chat's stream before the page subscribes to it."""
    await app.state.sessions.open(id)


@app.post("/tanstack/chat/stop")
async def tanstack_stop(id: str) -> Response:  # noqa: A002
    """Stop the response in all tabs."""
    response: Response = await app.state.sessions.stop_response(id)
    return response


# ---------------------------------------------------------------------------------------------------------------- pages


def allow(_: Request, path: str) -> bool:
    """Allow anyone who knows a chat's ID to read it. A real application should check the user's session."""
    return path.startswith(("chats/", "sessions/"))


read_proxy = ReadProxy(URLS, allow, headers={"authorization": f"Bearer {TOKEN}"} if TOKEN else None, tls=TLS)
app.mount("/streams", read_proxy)


@app.get("/model-calls")
async def model_calls() -> int:
    """Return the number of model calls so far."""
    count: int = app.state.model_calls
    return count


@app.get("/")
@app.get("/{page}.html")
async def index_page() -> FileResponse:
    """Serve the shared HTML page, which selects its script by the URL path."""
    return FileResponse(HERE / "pages" / "index.html")


app.mount("/built", StaticFiles(directory=HERE / "built", check_dir=False))
