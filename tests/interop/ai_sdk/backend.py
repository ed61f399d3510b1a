"""A backend process with a scripted model. Usage: python -m MODULE GRPC_TARGET READ_URL SIGNING_KEY LEASE_SECONDS

A user's message is ``KIND ENDING NUMBER``. The kind selects a text answer, a tool call or a recorded provider stream.
The ending says what happens halfway through the answer. Each chat has its own tenant and users, and so its own limits.
"""

import asyncio
import json
import logging
import sys
from collections.abc import AsyncIterator
from typing import Any
from uuid import uuid4

from fastapi import FastAPI, Request
from pydantic_ai import Agent, CallDeferred, DeferredToolRequests
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.ui.vercel_ai import VercelAIAdapter
from starlette.responses import Response

from durable_streams_client import Client, tenant_prefix, tokens
from durable_streams_client.ai import AiSdkChats, GenerateContext, ReadProxy, ui_message_chunks
from tests.client.ai.corpus import STREAMS
from tests.support.asgi_server import serving

TENANTS = "tenants/"
RECORDINGS = {stream.name: stream.events for stream in STREAMS}
ARGUMENT_DELTAS = ['{"city":"Os', 'lo"}']
REPEATED_TOOLS = ["client_tool", "client_tool", "approved_tool"]
"""The steps of the kind ``repeated_tool``. The scripted model gives all their calls one ID, as some providers do."""
agent = Agent(output_type=[str, DeferredToolRequests])


@agent.tool_plain
async def client_tool(city: str) -> str:
    raise CallDeferred({"city": city})


@agent.tool_plain(requires_approval=True)
async def approved_tool(city: str) -> str:
    return city


async def play(items: list[Any], ending: str) -> AsyncIterator[Any]:
    for index, item in enumerate(items):
        if index == len(items) // 2:
            if ending in ("fails", "errs"):
                raise RuntimeError("scripted failure")
            await asyncio.sleep({"hangs": 3600, "dies": 0.3, "lasts": 16, "slow": 0.3}.get(ending, 0))
        yield item


def text_of(message: Any) -> str:
    return "".join(part.get("text", "") for part in message["parts"])


def question_of(messages: list[Any]) -> str:
    return next((message["parts"][0]["text"] for message in reversed(messages) if message["role"] == "user"), "")


def call_ids_of(message: Any) -> list[str]:
    return [part["toolCallId"] for part in message["parts"] if "toolCallId" in part]


def plan(messages: list[Any]) -> tuple[str, str, list[str]]:
    """Return the kind, the ending and the text deltas of the next response."""
    # The script depends only on the stored messages, and not on the backend's instruction to continue.
    messages = [message for message in messages if not message["id"].endswith("-continue")]
    question = question_of(messages) or "text ends 0"  # A page can remove the question while a tool runs.
    kind, ending, number = question.split()
    call_count = len(call_ids_of(messages[-1]))
    if kind == "repeated_tool" and call_count < len(REPEATED_TOOLS):
        return REPEATED_TOOLS[call_count], "dies" if ending == "dies" else "ends", []
    is_continuation = messages[-1]["role"] == "assistant"
    if ending == "fails_once":
        ending = "hangs" if is_continuation else "fails"
    if kind.endswith("_tool") and not is_continuation and int(number) % 2 and ending != "dies":
        ending = "ends"  # The ending applies to the continuation.
    return "text" if is_continuation else kind, ending, ["Answer to ", question]


async def generate_scripted(messages: list[Any]) -> AsyncIterator[Any]:
    kind, ending, deltas = plan(messages)
    for part in messages[-1]["parts"]:
        if part.get("state") == "approval-responded":
            if ending == "hangs_in_tool":
                await asyncio.Event().wait()
            is_approved = part["approval"]["approved"]
            result = {"type": "tool-output-available", "output": 1} if is_approved else {"type": "tool-output-denied"}
            yield {**result, "toolCallId": part["toolCallId"]}
    earlier_ids = call_ids_of(messages[-1])
    call_id = earlier_ids[0] if earlier_ids else uuid4().hex
    choices: list[Any] = [{"delta": {"content": delta}} for delta in deltas]
    if kind.endswith("_tool"):
        functions = [{"name": kind, "arguments": ARGUMENT_DELTAS[0]}, {"arguments": ARGUMENT_DELTAS[1]}]
        choices = [{"delta": {"tool_calls": [{"index": 0, "id": call_id, "function": item}]}} for item in functions]
    choices[-1]["finish_reason"] = "stop"
    events = RECORDINGS.get(kind, [{"choices": [choice]} for choice in choices])
    yield {"type": "data-progress", "id": "progress", "data": 0}
    yield {"type": "data-notice", "data": 0, "transient": True}
    async for chunk in ui_message_chunks(play(events, ending)):
        yield chunk
        if chunk["type"] == "tool-input-available" and kind == "approved_tool":
            yield {"type": "tool-approval-request", "toolCallId": chunk["toolCallId"], "approvalId": uuid4().hex}
    yield {"type": "data-progress", "id": "progress", "data": 1}


def generate_with_pydantic_ai(messages: list[Any]) -> AsyncIterator[Any]:
    kind, ending, deltas = plan(messages)
    items: list[Any] = deltas
    if kind.endswith("_tool"):
        items = [{0: DeltaToolCall(kind, ARGUMENT_DELTAS[0])}, {0: DeltaToolCall(None, ARGUMENT_DELTAS[1])}]
    request = json.dumps({"trigger": "submit-message", "id": "chat", "messages": messages})
    has_approvals = kind == "approved_tool" or "approved_tool" in request
    options = {"sdk_version": 6} if has_approvals else {}  # The default version has no approvals.
    adapter = VercelAIAdapter(agent, VercelAIAdapter.build_run_input(request.encode()), **options)
    return adapter.run_stream(model=FunctionModel(stream_function=lambda _messages, _info: play(items, ending)))


async def dispatch(chats: AiSdkChats, request: Request, read_url: str) -> Response:
    """Serve a page with the model, the transport and the version that its headers select."""
    path = request.path_params["path"]
    chat_id = path.split("/")[1] if path else (await request.json())["id"]
    read_urls = {"default": None, "direct": read_url, "proxied": f"{request.base_url}streams"}
    model = generate_with_pydantic_ai if request.headers.get("x-model") == "pydantic-ai" else generate_scripted
    contexts = asyncio.Queue[GenerateContext]()

    def generate(context: GenerateContext) -> AsyncIterator[Any]:
        contexts.put_nowait(context)
        return model(context.messages)

    response = await chats.dispatch_request(
        request,
        generate,
        tenant=chat_id,
        user=f"{request.headers.get('x-user', 'ann')}.{chat_id}",
        client_tools=["client_tool"],
        read_url=read_urls[request.headers.get("x-transport", "default")],
        sdk_version=6 if request.headers.get("x-version") == "6" else 7,
    )
    if response.status_code == 200 and "x-report-prompt" in request.headers:
        context = await contexts.get()
        prompt = [{"id": message["id"], "text": text_of(message)} for message in context.messages]
        response.headers["x-prompt"] = json.dumps(prompt)
        response.headers["x-user"] = context.user
    return response


async def main(target: str, read_url: str, key: str, lease_s: str) -> None:
    app = FastAPI()
    token = tokens.mint(key, create=TENANTS, append=TENANTS, read=TENANTS, delete=TENANTS, list=TENANTS)

    async def allow(_request: Request, path: str) -> bool:
        return path.startswith(TENANTS)

    app.mount("/streams", ReadProxy(read_url.removesuffix("/v1/stream/"), allow, token=token))

    @app.get("/api/chat/{chat_id}/messages")
    async def messages(chat_id: str) -> Response:
        return Response(json.dumps(await chats.messages(chat_id, tenant=chat_id)))

    @app.get("/api/chat/{chat_id}/removed")
    async def removed(chat_id: str) -> Response:
        return Response(json.dumps(await chats.removed_messages(chat_id, tenant=chat_id)))

    @app.post("/api/chat/{chat_id}/complete")
    async def complete(chat_id: str, question_id: str) -> str:
        def generate(context: GenerateContext) -> AsyncIterator[Any]:
            return generate_scripted(context.messages)

        completion = await chats.complete_answer(chat_id, question_id, generate, tenant=chat_id, user=f"ann.{chat_id}")
        return completion.status

    @app.put("/api/chat/{chat_id}/messages")
    async def replace(chat_id: str, request: Request) -> None:
        messages = await request.json()
        await chats.update_messages(chat_id, lambda _: messages, tenant=chat_id)

    @app.api_route("/api/chat{path:path}", methods=["GET", "POST", "DELETE"])
    async def chat(request: Request) -> Response:
        if "x-dies" not in request.headers:
            return await dispatch(chats, request, read_url)
        async with Client(target, token=token) as dying_client:  # Once closed, it is as silent as a dead process.
            dying = AiSdkChats(dying_client, lease_duration_s=1, format_error=lambda _: "scripted death")
            return await dispatch(dying, request, read_url)

    @app.get("/token")
    async def mint_token(chat_id: str, ttl_s: int) -> Response:
        return Response(tokens.mint(key, read=tenant_prefix(chat_id), ttl_s=ttl_s))

    async with (
        Client(target, token=token) as client,
        AiSdkChats(client, lease_duration_s=int(lease_s), format_error=repr) as chats,
        serving(app) as (server, url),
    ):
        server.config.timeout_keep_alive = 3600  # Closing an idle connection could race with its next request.
        print("ready", url, flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    logging.getLogger("durable_streams_client.ai.chats.answer_writer").disabled = True  # The pages check the errors.
    asyncio.run(main(*sys.argv[1:]))
