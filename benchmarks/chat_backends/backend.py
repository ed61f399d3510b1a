"""The Python backends of ``deployment.py``, which use gRPC. The headers ``User`` and ``Tenant`` act as a login."""

import argparse
import asyncio
import os
import signal
import socket
import time
import uuid
from collections.abc import AsyncIterator

import uvicorn
import uvloop
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from durable_streams_client import Client, Tls, tokens
from durable_streams_client.ai import AiSdkChats, GenerateContext, TanStackChats
from durable_streams_client.ai.chats.hooks import Generate
from tests.support.server_process import LOOPBACK

LONG_ANSWER_TOKENS = 1000
TOKEN_INTERVAL_S = 0.02
KEEP_ALIVE_S = 3600
TOKEN_TTL_S = 24 * 3600
GRACEFUL_SHUTDOWN_S = 2
STEP_COUNT = 10
TOOL_DURATION_S = 0.5
STEPS_PER_RESPONSE = 4
"""The next tool hangs until it is interrupted, so an answer needs three processes on a machine of any speed."""


async def generate_tokens(chat_id: str) -> AsyncIterator[str]:
    """Yield the first token at once. More follow only if the chat's ID starts with "long"."""
    yield "<first>"
    if not chat_id.startswith("long"):
        return
    for _ in range(LONG_ANSWER_TOKENS):
        await asyncio.sleep(TOKEN_INTERVAL_S)
        yield " word"


async def generate_chunks(chat_id: str) -> AsyncIterator[dict[str, str]]:
    yield {"type": "text-start", "id": "text"}
    async for delta in generate_tokens(chat_id):
        yield {"type": "text-delta", "id": "text", "delta": delta}
    yield {"type": "text-end", "id": "text"}
    yield {"type": "finish"}


async def generate_events(chat_id: str) -> AsyncIterator[dict[str, str]]:
    run = {"threadId": chat_id, "runId": uuid.uuid4().hex}
    message_id = uuid.uuid4().hex
    yield {"type": "RUN_STARTED", **run}
    yield {"type": "TEXT_MESSAGE_START", "messageId": message_id, "role": "assistant"}
    async for delta in generate_tokens(chat_id):
        yield {"type": "TEXT_MESSAGE_CONTENT", "messageId": message_id, "delta": delta}
    yield {"type": "TEXT_MESSAGE_END", "messageId": message_id}
    yield {"type": "RUN_FINISHED", **run}


async def run_agent(context: GenerateContext) -> AsyncIterator[dict[str, object]]:
    """Run the steps that have no result in the prompt, and print each tool run for ``recovery.py``."""
    parts = [part for message in context.messages for part in message["parts"]]
    result_count = sum(part.get("state") == "output-available" for part in parts)
    for step in range(result_count, STEP_COUNT):
        call_id = uuid.uuid4().hex
        yield {"type": "start-step"}
        yield {"type": "tool-input-available", "toolCallId": call_id, "toolName": "work", "input": {"step": step}}
        print("tool", context.chat_id, step, call_id, time.time(), flush=True)
        if step == result_count + STEPS_PER_RESPONSE:
            await asyncio.Future()
        await asyncio.sleep(TOOL_DURATION_S)
        yield {"type": "tool-output-available", "toolCallId": call_id, "output": "done"}
        yield {"type": "finish-step"}
    yield {"type": "finish"}


async def serve(chats: AiSdkChats | TanStackChats, generate: Generate, port: int) -> None:
    async def dispatch(request: Request) -> Response:
        user = request.headers.get("user")
        tenant = request.headers.get("tenant", user or "")
        return await chats.dispatch_request(request, generate, user=user, tenant=tenant)

    app = Starlette(routes=[Route("/api/chat{path:path}", dispatch, methods=["GET", "POST"])])
    config = uvicorn.Config(
        app, log_level="warning", timeout_keep_alive=KEEP_ALIVE_S, timeout_graceful_shutdown=GRACEFUL_SHUTDOWN_S
    )
    # After its shutdown, uvicorn raises the signal again. That would end the process before the backend has closed.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    with socket.create_server((LOOPBACK, port)) as listener:
        print("ready to serve", flush=True)
        await uvicorn.Server(config).serve([listener])


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("frontend", choices=["ai-sdk", "tanstack", "agent"])
    parser.add_argument("port", type=int)
    parser.add_argument("grpc_target")
    parser.add_argument("ca_file")
    options = parser.parse_args()
    token = tokens.mint(os.environ["SIGNING_KEY"], all="*", subject="backend", ttl_s=TOKEN_TTL_S)
    tls = Tls(options.ca_file)
    async with Client(options.grpc_target, token=token, tls=tls) as client:
        if options.frontend == "agent":
            async with AiSdkChats(client) as chats, chats.recover(run_agent):
                await serve(chats, run_agent, options.port)
        elif options.frontend == "ai-sdk":
            async with AiSdkChats(client) as chats:
                await serve(chats, lambda context: generate_chunks(context.chat_id), options.port)
        else:
            async with TanStackChats(client) as tanstack_chats:
                await serve(tanstack_chats, lambda context: generate_events(context.chat_id), options.port)


if __name__ == "__main__":
    uvloop.run(main())
