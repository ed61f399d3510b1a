"""pydantic-ai sends its model the same requests through each chat backend as through its own route.

With its own route, the history is kept by the real clients of the AI SDK and AG-UI.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

import httpx
import pytest
from ag_ui.core import RunAgentInput
from fastapi import FastAPI, Request, Response
from pydantic_ai import Agent, DeferredToolRequests, ModelRetry
from pydantic_ai.capabilities import Capability
from pydantic_ai.messages import ModelMessage, ModelMessagesTypeAdapter
from pydantic_ai.models.function import AgentInfo, DeltaThinkingPart, DeltaToolCall, FunctionModel
from pydantic_ai.ui.ag_ui import AGUIAdapter
from pydantic_ai.ui.vercel_ai import VercelAIAdapter

from durable_streams_client import Client
from durable_streams_client.ai import AiSdkChats, GenerateContext, TanStackChats, ag_ui_run_input
from tests.support import npm
from tests.support.asgi_server import serving
from tests.support.server_process import LOOPBACK, Server, running_server

pytestmark = pytest.mark.integration

PROJECT = Path(__file__).parent / "agent_pages"
QUESTIONS = ["Where is my order?", "Refund both orders.", "Thank you."]


def think(content: str, signature: str) -> dict[int, DeltaThinkingPart]:
    return {0: DeltaThinkingPart(content=content, signature=signature)}


def call(number: int, name: str, arguments: str) -> dict[int, DeltaToolCall]:
    return {number: DeltaToolCall(name, arguments, tool_call_id=f"call-{number}")}


MODEL_RESPONSES: list[list[Any]] = [
    [think("Look it up.", "first"), call(1, "find_order", '{"number":0}')],
    [think("Try others.", "second"), call(2, "find_order", '{"number": 7}'), call(3, "find_order", '{"number":8}')],
    [think("", "redacted"), "One moment.", call(4, "load_capability", '{"id":"refunds"}')],
    ["Both have shipped."],
    [think("This needs approval.", "third"), call(5, "refund", '{"number":7}'), call(6, "refund", '{"number":8}')],
    [think("One was denied.", "fourth"), "I have refunded one."],
    ["You are welcome."],
]


class ScriptedAgent:
    """An agent whose model plays ``MODEL_RESPONSES`` and records its requests."""

    def __init__(self) -> None:
        self.requests: list[dict[str, Any]] = []
        refunds = Capability(id="refunds", description="Refunds", instructions="Be brief.", defer_loading=True)
        model = FunctionModel(stream_function=self._respond)
        self.agent = Agent(model, capabilities=[refunds], output_type=[str, DeferredToolRequests])

        @refunds.tool_plain(requires_approval=True)
        async def refund(number: int) -> str:
            return f"Refunded order {number}."

        @self.agent.tool_plain(sequential=True)
        async def find_order(number: int) -> dict[str, Any]:
            if number == 0:
                raise ModelRetry("Order numbers start at 1.")
            return {"number": number, "city": "Tromsø", "weight": 2.5}

    async def _respond(self, messages: list[ModelMessage], info: AgentInfo) -> AsyncIterator[Any]:
        response = MODEL_RESPONSES[len(self.requests)]
        tools = [asdict(tool) for tool in info.function_tools]
        self.requests.append({"messages": describe(messages), "tools": tools, "instructions": info.instructions})
        for delta in response:
            yield delta


def describe(messages: list[ModelMessage]) -> list[dict[str, Any]]:
    """Return the kind and the parts of each message. The other fields, such as the run ID, never reach a provider."""
    described = []
    for message in ModelMessagesTypeAdapter.dump_python(messages, mode="json"):
        for part in message["parts"]:
            part.pop("timestamp", None)
        described.append({"kind": message["kind"], "parts": message["parts"]})
    return described


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with running_server("--in-memory") as node:
        yield node


def connect(server: Server) -> Client:
    return Client(f"{LOOPBACK}:{server.ports['grpc']}")


def make_app(chats: AiSdkChats | TanStackChats, generate: Any, user: str, **options: Any) -> FastAPI:
    app = FastAPI()

    @app.api_route("/api/chat{path:path}", methods=["GET", "POST", "DELETE"])
    async def chat(request: Request) -> Response:
        return await chats.dispatch_request(request, generate, user=user, **options)

    return app


@pytest.mark.parametrize("frontend", ["ai-sdk", "tanstack"])
async def test_model_receives_same_requests_as_through_own_route(server: Server, frontend: str) -> None:
    own = ScriptedAgent()
    stored = ScriptedAgent()

    async def own_route(request: Request) -> Response:
        if frontend == "ai-sdk":
            return await VercelAIAdapter.dispatch_request(request, agent=own.agent, sdk_version=6)
        return await AGUIAdapter.dispatch_request(request, agent=own.agent)

    def generate(context: GenerateContext) -> Any:
        if frontend == "ai-sdk":
            request = {"id": context.chat_id, "trigger": "submit-message", "messages": context.messages}
            run_input = VercelAIAdapter.build_run_input(json.dumps(request).encode())
            return VercelAIAdapter(stored.agent, run_input, sdk_version=6).run_stream()
        return AGUIAdapter(stored.agent, RunAgentInput(**ag_ui_run_input(context))).run_stream()

    backend = AiSdkChats if frontend == "ai-sdk" else TanStackChats
    async with connect(server) as client:
        chats = backend(client)
        app = make_app(chats, generate, frontend)
        app.add_api_route("/own", own_route, methods=["POST"])
        async with serving(app) as (_, url), chats:  # Closing the backend ends the polls that uvicorn would wait for.
            arguments = [frontend, f"{url}/own", f"{url}/api/chat", json.dumps(QUESTIONS)]
            await asyncio.to_thread(npm.run_script, PROJECT / "turns.mjs", arguments, project=PROJECT)

    assert len(own.requests) == len(MODEL_RESPONSES)
    assert stored.requests == own.requests
    # Equality alone would also hold if both routes lost the agent's state.
    assert "refund" not in [tool["name"] for tool in stored.requests[0]["tools"]]
    assert "refund" in [tool["name"] for tool in stored.requests[-1]["tools"]]
    parts = [part for message in stored.requests[-1]["messages"] for part in message["parts"]]
    signatures = [part["signature"] for part in parts if part["part_kind"] == "thinking"]
    assert signatures == ["first", "second", "redacted", "third", "fourth"]
    outcomes = [part["outcome"] for part in parts if part["part_kind"] == "tool-return"]
    retry = "failed" if frontend == "ai-sdk" else "retried"  # pydantic-ai does not mark a retry in the AI SDK's stream.
    assert outcomes == [retry, "success", "success", "success", "success", "denied"]


@pytest.mark.parametrize("is_passed", [False, True])
async def test_agent_receives_forwarded_props_only_from_application(server: Server, is_passed: bool) -> None:
    received = []
    finished = asyncio.Event()

    def generate(context: GenerateContext) -> Any:
        options = {"forwarded_props": {"tone": context.body["data"]["tone"]}} if is_passed else {}
        adapter = AGUIAdapter(Agent("test"), RunAgentInput(**ag_ui_run_input(context, **options)))
        received.append(adapter.run_input.forwarded_props)
        return adapter.run_stream()

    props = {"tone": "formal", "command": {"goto": "refund"}}
    question = {"id": "question", "role": "user", "parts": [{"type": "text", "content": "Hello"}]}
    async with connect(server) as client, TanStackChats(client) as chats:
        app = make_app(chats, generate, f"props-{is_passed}", on_finish=lambda _: finished.set())
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://app") as page:
            body = {"messages": [question], "data": props, "forwardedProps": props}
            response = await page.post("/api/chat/chat", json=body)
        assert response.status_code == 202
        await finished.wait()

    assert received == [{"tone": "formal"} if is_passed else {}]
