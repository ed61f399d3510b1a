"""A chat backend for Vercel's AI SDK and TanStack AI that keeps all its state in streams.

- ``chats/ID`` has one record per turn, which points to the response. Its metadata has the chat's title.
- ``responses/ID/-/NAME`` has one response for Vercel's AI SDK.
- ``sessions/ID`` has all events of a chat for TanStack AI.

Pages read these streams from the cluster, so they learn of a crash of the backend while it is still down.
"""

import contextlib
import json
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Literal
from uuid import uuid4

from fastapi import FastAPI
from fastapi.responses import FileResponse, RedirectResponse, Response
from fastapi.staticfiles import StaticFiles
from model import MODEL, Json, ToolResult, message_text, run_agent

from durable_streams_client import Client, Stream, Tls
from durable_streams_client.ai import ChatSessions, UIMessageStreams, ag_ui_events, ui_message_chunks

Frontend = Literal["vercel", "tanstack"]

HERE = Path(__file__).parent
MAX_TITLE_LENGTH = 60

client = Client(
    os.environ.get("DURABLE_STREAMS_TARGET", "127.0.0.1:4438"),
    token=os.environ.get("DURABLE_STREAMS_TOKEN"),
    tls=Tls(os.environ["DURABLE_STREAMS_CA"]) if "DURABLE_STREAMS_CA" in os.environ else None,
)
# The responses are the history, so they never expire. Each page prepends its own base URL to their paths.
responses = UIMessageStreams(client, read_url="", prefix="responses", ttl_s=None, drain_timeout_s=2)
sessions = ChatSessions(client, drain_timeout_s=2)


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with client, responses, sessions:
        yield


app = FastAPI(lifespan=lifespan)
app.mount("/built", StaticFiles(directory=HERE / "built", check_dir=False))


# --- Chats


def chat_stream(chat_id: str) -> Stream:
    """Return the stream of a chat's turns."""
    return client.stream(f"chats/{chat_id}", content_type="application/json")


@app.get("/api/chats")
async def list_chats() -> list[Json]:
    """Return the chats that have a message, newest first. The listing has their metadata, so no stream is read."""
    chats = [
        {"id": chat.path.removeprefix("chats/"), "updatedAt": chat.last_append_at_ms, **chat.metadata}
        async for chat in client.list("chats/")
        if chat.last_append_at_ms and "frontend" in chat.metadata
    ]
    return sorted(chats, key=lambda chat: chat["updatedAt"], reverse=True)


@app.post("/api/{frontend}/new")
async def create_chat(frontend: Frontend) -> Response:
    """Create a chat's streams, which must exist before a page follows them, and redirect to its page."""
    chat_id = uuid4().hex
    await chat_stream(chat_id).create(metadata={"frontend": frontend})
    if frontend == "tanstack":
        await sessions.open(chat_id)
    return RedirectResponse(f"/{frontend}/{chat_id}", 303)


async def record_turn(chat_id: str, message: Json, turn: Json) -> None:
    """Append a turn to a chat. The first message becomes the title."""
    chat = chat_stream(chat_id)
    metadata = (await chat.head()).metadata
    if "title" not in metadata:
        await chat.replace_metadata(metadata | {"title": message_text(message)[:MAX_TITLE_LENGTH]})
    await chat.append(turn)


@app.post("/api/{frontend}/{chat_id}/stop")
async def stop(frontend: Frontend, chat_id: str) -> Response:
    """Stop the response in all tabs."""
    return await (responses if frontend == "vercel" else sessions).stop_response(chat_id)


# --- Vercel's AI SDK


@app.post("/api/vercel/{chat_id}")
async def send_vercel(chat_id: str, body: Json) -> Response:
    """Write the response to a new stream in the background, and record the stream's path in the chat."""
    message = body["messages"][-1]
    response = await responses.ui_message_stream_response(chat_id, vercel_chunks(body["messages"]))
    await record_turn(chat_id, message, {"message": message, "responsePath": response.headers["Location"]})
    return response


async def vercel_chunks(messages: list[Json]) -> AsyncIterator[Json]:
    """Join the agent's model calls and tool results into one message."""
    yield {"type": "start", "messageId": uuid4().hex}
    async for step in run_agent(client, messages):
        if isinstance(step, ToolResult):
            yield {"type": "tool-output-available", "toolCallId": step.call_id, "output": step.output}
            continue
        async for chunk in ui_message_chunks(step):
            if chunk["type"] not in ("start", "finish"):
                yield dict(chunk)
    yield {"type": "finish"}


# --- TanStack AI


@app.post("/api/tanstack/{chat_id}")
async def send_tanstack(chat_id: str, body: Json) -> Response:
    """Record the offset at which the turn starts, and write the message and the response to the chat's session."""
    message = body["messages"][-1]
    session = await sessions.open(chat_id)
    await record_turn(chat_id, message, {"sessionOffset": (await session.head()).offset})
    return await sessions.durable_chat_session_response(chat_id, [message], tanstack_events(chat_id, body["messages"]))


async def tanstack_events(chat_id: str, messages: list[Json]) -> AsyncIterator[Json]:
    """Join the agent's model calls and tool results into one run."""
    run = {"threadId": chat_id, "runId": uuid4().hex}
    yield {"type": "RUN_STARTED", **run}
    async for step in run_agent(client, messages):
        if isinstance(step, ToolResult):
            result = {"messageId": uuid4().hex, "toolCallId": step.call_id, "content": json.dumps(step.output)}
            yield {"type": "TOOL_CALL_RESULT", **result}
            continue
        async for event in ag_ui_events(step, chat_id):
            # A CUSTOM event would ask the page to run the tool.
            if event["type"] not in ("RUN_STARTED", "RUN_FINISHED", "CUSTOM"):
                yield dict(event)
    yield {"type": "RUN_FINISHED", **run}


# --- Pages


@app.get("/api/config")
async def config() -> Json:
    """Tell a page where to read. A real application would mint a token for the signed-in user's chats here."""
    url = os.environ.get("DURABLE_STREAMS_URL", "http://127.0.0.1:4437").split(",")[0]
    return {"readUrl": url, "readToken": os.environ.get("CHAT_READ_TOKEN"), "model": MODEL}


@app.get("/")
@app.get("/{frontend}/{chat_id}")
async def page() -> FileResponse:
    """Serve the HTML page, whose script selects a view by the URL path."""
    return FileResponse(HERE / "pages" / "index.html")
