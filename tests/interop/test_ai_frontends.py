"""``TanStackChats`` against the real TanStack AI client: a reloaded page shows the same messages as a live one."""

import asyncio
import contextlib
import json
import socket
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import uvicorn
from fastapi import FastAPI, Request
from starlette.responses import Response

from durable_streams_client import Client
from durable_streams_client.ai import GenerateContext, TanStackChats, ag_ui_events
from tests.client.ai.corpus import STREAMS
from tests.support import encrypted_values, npm
from tests.support.chats import TENANT, post_stop
from tests.support.server_process import LOOPBACK, Server, running_server

pytestmark = pytest.mark.integration

NIGHTLY = pytest.mark.nightly(part="ai-frontends")
PROJECT = Path(__file__).parent / "ai_frontends"


def completion(finish_reason: str | None = None, **delta: Any) -> dict[str, Any]:
    return {"choices": [{"index": 0, "delta": delta, "finish_reason": finish_reason}]}


def weather_call(arguments: str, **function: str) -> dict[str, Any]:
    return completion(tool_calls=[{"index": 0, "id": "call", "function": {"arguments": arguments, **function}}])


NEXT_ANSWER = [completion(content="Next "), completion("stop", content="answer")]
TOOL_CALL = [
    completion(reasoning_content="I need a tool."),
    weather_call('{"city":', name="weather"),
    weather_call('"Oslo"}'),
    completion("tool_calls"),
]
PROVIDER_EVENTS = {stream.name: stream.events for stream in STREAMS} | {
    "text": NEXT_ANSWER,
    "tool_call": TOOL_CALL,
    "silent": [completion("stop")],
    "blank": [completion(content="\n"), completion("stop", content=" ")],
}


def event(event_type: str, **fields: Any) -> dict[str, Any]:
    return {"type": event_type, **fields}


AGENT_STEP = [
    event("TEXT_MESSAGE_START", messageId="m", role="assistant"),
    event("REASONING_MESSAGE_START", messageId="r", role="reasoning"),
    event("REASONING_MESSAGE_CONTENT", messageId="r", delta="Thinking"),
    event("REASONING_MESSAGE_END", messageId="r"),
    event("TEXT_MESSAGE_END", messageId="m"),
    event("TOOL_CALL_START", toolCallId="c", toolCallName="search", parentMessageId="m"),
    event("TOOL_CALL_ARGS", toolCallId="c", delta='{"q":1}'),
    event("TOOL_CALL_END", toolCallId="c"),
]
RESULT = event("TOOL_CALL_RESULT", toolCallId="c", messageId="n", role="tool", content="7 below zero")
SNAPSHOT = [
    {"id": "u", "role": "user", "content": "Hello"},
    {"id": "r", "role": "reasoning", "content": "Thinking"},
    {"id": "m", "role": "assistant", "toolCalls": [{"id": "c", "function": {"name": "search", "arguments": "{}"}}]},
    {"id": "n", "role": "tool", "toolCallId": "c", "content": "7 below zero"},
    {"id": "o", "role": "assistant", "content": "Cold"},
]
SNAPSHOT_IN_TEXT = [
    event("TEXT_MESSAGE_START", messageId="o", role="assistant"),
    event("TEXT_MESSAGE_CONTENT", messageId="o", delta="Cold"),
    event("MESSAGES_SNAPSHOT", messages=SNAPSHOT[-1:]),
]
APPROVAL = {"id": "i", "reason": "tool_call", "toolCallId": "c", "metadata": {"kind": "approval"}}
AGENT_EVENTS = {
    "server_tool": [*AGENT_STEP, RESULT, event("TEXT_MESSAGE_CONTENT", messageId="m", delta="Cold")],
    "failed_tool": [*AGENT_STEP, {**RESULT, "metadata": {"tanstack": {"state": "output-error"}}}],
    "ends_in_tool_calls": [*AGENT_STEP, event("RUN_FINISHED", finishReason="tool_calls")],
    "reported_error": [*AGENT_STEP[:-1], event("RUN_ERROR", message="no quota")],
    "shorthand": [
        event("TEXT_MESSAGE_CHUNK", messageId="m", delta="Co"),
        event("TEXT_MESSAGE_CHUNK", delta="ld"),
        event("TOOL_CALL_CHUNK", toolCallId="c", toolCallName="search", parentMessageId="m", delta="{}"),
        RESULT,
    ],
    "messages_snapshot": [
        *AGENT_STEP,
        RESULT,
        event("MESSAGES_SNAPSHOT", messages=SNAPSHOT),
        event("TEXT_MESSAGE_START", messageId="p", role="assistant"),
    ],
    "ends_in_snapshot": [*AGENT_STEP, RESULT, event("MESSAGES_SNAPSHOT", messages=SNAPSHOT)],
    "snapshot_without_answer": [*AGENT_STEP[:5], event("MESSAGES_SNAPSHOT", messages=SNAPSHOT[:1])],
    "blank_snapshot": [event("MESSAGES_SNAPSHOT", messages=[{"id": "o", "role": "assistant", "content": "\n"}])],
    "snapshot_before_delta": [*SNAPSHOT_IN_TEXT, event("TEXT_MESSAGE_CONTENT", messageId="o", delta=" today")],
    "snapshot_before_text_end": [*SNAPSHOT_IN_TEXT, event("TEXT_MESSAGE_END", messageId="o")],
    "only_state": [event("STATE_SNAPSHOT", snapshot={})],
    "approval": [*AGENT_STEP, event("RUN_FINISHED", outcome={"type": "interrupt", "interrupts": [APPROVAL]})],
    "structured_output": [*AGENT_STEP, RESULT, event("CUSTOM", name="structured-output.complete", value={"object": 7})],
    "structured_stream": [
        event("TEXT_MESSAGE_START", messageId="m", role="assistant"),
        event("CUSTOM", name="structured-output.start", value={"messageId": "m"}),
        event("TEXT_MESSAGE_CONTENT", messageId="m", delta='{"a": null}'),
        event("CUSTOM", name="structured-output.complete", value={"object": {"a": None}}),
    ],
    "ui_resource": [
        *AGENT_STEP,
        RESULT,
        event("CUSTOM", name="ui-resource", value={"toolCallId": "c", "resource": {}}),
    ],
    "subagent": [
        event("SUBAGENT_STARTED", subagentRunId="s", name="researcher"),
        *({**item, "subagentRunId": "s"} for item in (*AGENT_STEP, RESULT)),
        event("SUBAGENT_FINISHED", subagentRunId="s"),
    ],
    "activity": [*AGENT_STEP, event("ACTIVITY_SNAPSHOT", messageId="a", activityType="plan", content={"step": 1})],
    **encrypted_values.ANSWERS,
}
"""AG-UI events as agent frameworks emit them, without a converter."""
IMAGE_MESSAGE = {
    "content": [
        {"type": "text", "content": "What is this?"},
        {"type": "image", "source": {"type": "url", "value": "data:image/png;name=cat.png;base64,AAAA"}},
    ]
}


def make_cases() -> list[dict[str, Any]]:
    """Return the arguments of ``check`` in pages.mjs."""
    cases: list[dict[str, Any]] = [
        {
            "name": stream.name,
            "fails": stream.error is not None,
            "shows": [part[kind] for part in stream.parts for kind in ("text", "reasoning") if kind in part],
        }
        for stream in STREAMS
    ]
    for name in ("text", "tool_call", "silent", "blank"):
        cases += [{"name": name, "action": "stop"}, {"name": name, "action": "kill", "fails": True}]
    cases.append({"name": "tool_call", "hasTool": True})
    cases += [
        {"name": "text", "message": IMAGE_MESSAGE, "shows": ["cat.png"]},
        {"name": "text", "regenerates": True},
        {"name": "silent"},
        {"name": "blank"},
        *(
            {"name": name, "fails": name == "reported_error", "comparesStore": name != "activity"}
            for name in AGENT_EVENTS
        ),
    ]
    return [{"action": "continue", "fails": False, **case} for case in cases]


class Chat:
    """The backend's state of one chat."""

    def __init__(self) -> None:
        self.paused = asyncio.Event()
        self.may_continue = asyncio.Event()

    async def play(self, events: list[Any]) -> AsyncIterator[Any]:
        """Yield the first response with a pause halfway, or else a short later response."""
        if self.paused.is_set():
            events = NEXT_ANSWER
        for index, item in enumerate(events):
            if index == len(events) // 2 and not self.paused.is_set():
                self.paused.set()
                await self.may_continue.wait()
            yield item


def make_backend(helper: TanStackChats) -> FastAPI:
    """Return the route of docs/guides/ai.md, and routes with which pages.mjs controls the model."""
    app = FastAPI()
    chats = defaultdict[str, Chat](Chat)
    producers: dict[str, Any] = {}
    start_writing = helper._writer.start_writing

    def record_producer(path: str, response_id: str, source: Any, sink: Any, finalize: Any) -> Any:
        producers[path] = sink.producer
        return start_writing(path, response_id, source, sink, finalize)

    helper._writer.start_writing = record_producer

    def generate(context: GenerateContext) -> Any:
        chat = chats[context.chat_id]
        name = context.chat_id.partition(":")[0]
        events = chat.play(PROVIDER_EVENTS.get(name) or AGENT_EVENTS[name])
        return events if name in AGENT_EVENTS and not chat.paused.is_set() else ag_ui_events(events, context.chat_id)

    @app.api_route("/chats{path:path}", methods=["GET", "POST"])
    async def serve_chat(request: Request) -> Response:
        return await helper.dispatch_request(request, generate, user=TENANT, client_tools=["weather"])

    @app.get("/messages/{chat_id}")
    async def stored_messages(chat_id: str) -> list[Any]:
        return await helper.messages(chat_id, tenant=TENANT)

    @app.post("/stop/{chat_id}")
    async def stop(chat_id: str) -> Response:
        return await post_stop(helper, chat_id, producer_of(chat_id).id)

    def producer_of(chat_id: str) -> Any:
        return producers[helper.stream_path(chat_id, tenant=TENANT)]

    @app.get("/paused/{chat_id}")
    async def wait_until_paused(chat_id: str) -> None:
        await chats[chat_id].paused.wait()
        await producer_of(chat_id).flush()

    @app.post("/continue/{chat_id}")
    async def continue_response(chat_id: str) -> None:
        chats[chat_id].may_continue.set()

    @app.post("/kill/{chat_id}")
    async def kill(chat_id: str) -> None:
        producer_of(chat_id).abort()  # Like a dead process, it sends nothing more.

    return app


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with running_server("--in-memory") as node:
        yield node


@pytest.mark.parametrize("transport", [pytest.param("official", marks=NIGHTLY), "chatConnection"])
async def test_reloaded_page_equals_live_page(server: Server, transport: str) -> None:
    read_url = f"{server.url}/v1/stream"
    async with contextlib.AsyncExitStack() as stack:
        client = await stack.enter_async_context(Client(f"{LOOPBACK}:{server.ports['grpc']}"))
        helper = await stack.enter_async_context(TanStackChats(client, drain_timeout_s=0, lease_duration_s=3))
        listener = stack.enter_context(socket.create_server((LOOPBACK, 0)))
        backend = uvicorn.Server(uvicorn.Config(make_backend(helper), log_config=None, timeout_graceful_shutdown=1))
        serving = asyncio.create_task(backend.serve([listener]))
        backend_url = f"http://{LOOPBACK}:{listener.getsockname()[1]}"
        arguments = [transport, backend_url, read_url, json.dumps(make_cases())]
        try:
            await asyncio.to_thread(npm.run_script, PROJECT / "pages.mjs", arguments, project=PROJECT)
        finally:
            backend.should_exit = True
            await serving
