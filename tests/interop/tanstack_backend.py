"""A backend process for test_tanstack_sequences.py. The last word of a question selects the model's behavior.

Usage: python -m tests.interop.tanstack_backend GRPC_ADDRESS LISTENER_FD HTTP_URL SIGNING_KEY
"""

import asyncio
import contextlib
import itertools
import logging
import socket
import sys
from collections.abc import AsyncIterator
from typing import Any
from uuid import uuid4

import uvicorn
from ag_ui.core import RunAgentInput
from fastapi import FastAPI, Request, Response
from pydantic_ai import Agent, DeferredToolRequests, Tool
from pydantic_ai.models.function import DeltaThinkingPart, DeltaToolCall, FunctionModel
from pydantic_ai.ui.ag_ui import AGUIAdapter

from durable_streams_client import Client, tenant_prefix, tokens
from durable_streams_client.ai import GenerateContext, ReadProxy, TanStackChats, ag_ui_events, ag_ui_run_input

CLIENT_TOOLS = ("client_tool", "client_approval")
TOOL_DEFINITIONS = [{"name": name, "description": "", "parameters": {"type": "object"}} for name in CLIENT_TOOLS]
SLOW_TOKEN_COUNT = 8
SLOW_INTERVAL_S = 2.5
"""A slow answer outlasts an access token, including the 10 seconds of clock skew that the server tolerates."""


async def play(behavior: str) -> AsyncIterator[tuple[str, str]]:
    """Yield the kind and the text of each delta. A behavior that ends with ``-hangs`` waits for a stop halfway."""
    kind = behavior.removesuffix("-hangs")
    deltas = {
        "text": [("content", "An "), ("content", "answer")],
        "blank": [("content", "\n"), ("content", " ")],
        "slow": [("content", str(index)) for index in range(SLOW_TOKEN_COUNT)],
        "reasoning": [("reasoning_content", f"Hm {uuid4().hex}"), ("content", "An answer")],
        "failure": [("content", "An "), ("content", "error")],
    }.get(kind, [("name", kind), ("arguments", '{"city":'), ("arguments", '"Oslo"}')])
    for delta in deltas[:-1]:
        yield delta
        await asyncio.sleep(SLOW_INTERVAL_S if kind == "slow" else 0.005)
    if kind == "failure":
        raise RuntimeError("the provider has failed")
    if kind != behavior:
        await asyncio.Event().wait()
    yield deltas[-1]


def find_free_call_id(messages: list[Any]) -> str:
    used_ids = {part.get("id") for message in messages for part in message["parts"]}
    return next(f"call_{index}" for index in itertools.count() if f"call_{index}" not in used_ids)


async def call_model(messages: list[Any], *, reuses_call_id: bool) -> AsyncIterator[Any]:
    behavior = messages[-1]["parts"][0]["content"].split()[-1] if messages[-1]["role"] == "user" else "text"
    call_id = find_free_call_id(messages) if reuses_call_id else uuid4().hex
    async for kind, text in play(behavior):
        call = {"index": 0, "id": call_id, "function": {kind: text}}
        yield {"choices": [{"delta": {kind: text} if kind.endswith("content") else {"tool_calls": [call]}}]}
    yield {"choices": [{"delta": {}, "finish_reason": "stop"}]}


async def call_agent_model(messages: list[Any], _info: object) -> AsyncIterator[Any]:
    parts = [part for message in messages for part in message.parts]
    calls, results = ([p.tool_call_id for p in parts if p.part_kind == kind] for kind in ("tool-call", "tool-return"))
    assert calls == results, "a provider requires one result for each call"
    # pydantic-ai adds a note to the prompt if an earlier call names a tool that the request does not define.
    parts = [part for part in parts if not str(getattr(part, "content", "")).startswith("<system>")]
    behavior = "text"
    if parts[-1].part_kind == "user-prompt":
        content = parts[-1].content
        behavior = (content if isinstance(content, str) else content[0]).split()[-1]
    elif "failing" in str(getattr(parts[0], "content", "")):
        behavior = "failure"  # The first question asks for a failure after its tool.
    async for kind, text in play(behavior):
        yield {
            "content": text,
            "reasoning_content": {0: DeltaThinkingPart(content=text)},
            "name": {1: DeltaToolCall(name=text, tool_call_id=uuid4().hex)},
            "arguments": {1: DeltaToolCall(json_args=text)},
        }[kind]


async def visit(city: str) -> str:
    return f"Visited {city}"


def make_app(chats: TanStackChats, key: str) -> FastAPI:
    app = FastAPI()
    prompts: dict[str, list[Any]] = {}
    """The messages that the model has received, by the ID of the request."""
    tools = [Tool(visit, name="server_tool"), Tool(visit, name="server_approval", requires_approval=True)]
    agent = Agent(FunctionModel(stream_function=call_agent_model), tools=tools, output_type=[str, DeferredToolRequests])

    @app.get("/prompts/{request_id}")
    async def prompt(request_id: str) -> list[Any] | None:
        return prompts.pop(request_id, None)

    @app.get("/chats/{chat_id}/messages")
    async def stored_messages(chat_id: str, request: Request) -> list[Any]:
        return await chats.messages(chat_id, tenant=request.cookies["tenant"])

    @app.put("/chats/{chat_id}/messages")
    async def replace_messages(chat_id: str, request: Request) -> None:
        messages = await request.json()
        await chats.update_messages(chat_id, lambda _: messages, tenant=request.cookies["tenant"])

    @app.get("/chats/{chat_id}/removed")
    async def removed_messages(chat_id: str, request: Request) -> list[Any]:
        return await chats.removed_messages(chat_id, tenant=request.cookies["tenant"])

    @app.post("/chats/{chat_id}/notices/{message_id}")
    async def add_notice(chat_id: str, message_id: str, request: Request) -> None:
        notice = {"id": message_id, "role": "assistant", "parts": [{"type": "text", "content": "A notice"}]}
        await chats.update_messages(chat_id, lambda messages: [notice, *messages], tenant=request.cookies["tenant"])

    @app.api_route("/chats{path:path}", methods=["GET", "POST", "DELETE"])
    async def chat(request: Request) -> Response:
        def generate(context: GenerateContext) -> Any:
            prompts[request.headers["request-id"]] = context.messages
            if context.chat_id.startswith("agent"):
                run_input = ag_ui_run_input(context, tools=TOOL_DEFINITIONS)
                return AGUIAdapter(agent, RunAgentInput(**run_input)).run_stream()
            chunks = call_model(context.messages, reuses_call_id=context.chat_id.startswith("reuse"))
            return ag_ui_events(chunks, context.chat_id)

        return await chats.dispatch_request(
            request, generate, user=request.cookies["user"], tenant=request.cookies["tenant"], client_tools=CLIENT_TOOLS
        )

    @app.get("/token")
    async def token(request: Request) -> str:
        return tokens.mint(key, read=tenant_prefix(request.cookies["tenant"]), ttl_s=1)

    return app


def is_own_stream(request: Request, path: str) -> bool:
    return path.startswith(tenant_prefix(request.cookies["tenant"]))


async def main(address: str, listener_fd: str, url: str, key: str) -> None:
    token = tokens.mint(key, allow=["all:tenants/"])
    async with (
        Client(address, token=token) as client,
        TanStackChats(client, flush_interval_s=0.005, lease_duration_s=30) as chats,
        contextlib.aclosing(ReadProxy(url, is_own_stream, token=token)) as proxy,
    ):
        app = make_app(chats, key)
        app.mount("/streams", proxy)
        config = uvicorn.Config(app, log_config=None, ws="none", timeout_keep_alive=600)
        await uvicorn.Server(config).serve([socket.socket(fileno=int(listener_fd))])


if __name__ == "__main__":
    logging.getLogger("durable_streams_client.ai.chats.answer_writer").addFilter(
        lambda record: record.getMessage() != "model response failed"
    )
    asyncio.run(main(*sys.argv[1:]))
