"""The Python backends of ``deployment.py``, which use gRPC. The headers ``User`` and ``Tenant`` act as a login."""

import argparse
import asyncio
import os
import socket
import uuid
from collections.abc import AsyncIterator

import uvicorn
import uvloop
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from durable_streams_client import Client, Tls, tokens
from durable_streams_client.ai import AiSdkChats, TanStackChats
from tests.support.server_process import LOOPBACK

LONG_ANSWER_TOKENS = 1000
TOKEN_INTERVAL_S = 0.02
KEEP_ALIVE_S = 3600
TOKEN_TTL_S = 24 * 3600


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


async def serve(chats: AiSdkChats | TanStackChats, port: int) -> None:
    generate = generate_chunks if isinstance(chats, AiSdkChats) else generate_events

    async def dispatch(request: Request) -> Response:
        user = request.headers.get("user")
        tenant = request.headers.get("tenant", user or "")
        return await chats.dispatch_request(
            request, lambda context: generate(context.chat_id), user=user, tenant=tenant
        )

    app = Starlette(routes=[Route("/api/chat{path:path}", dispatch, methods=["GET", "POST"])])
    config = uvicorn.Config(app, log_level="warning", timeout_keep_alive=KEEP_ALIVE_S)
    with socket.create_server((LOOPBACK, port)) as listener:
        print("ready to serve", flush=True)
        await uvicorn.Server(config).serve([listener])


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("frontend", choices=["ai-sdk", "tanstack"])
    parser.add_argument("port", type=int)
    parser.add_argument("grpc_target")
    parser.add_argument("ca_file")
    options = parser.parse_args()
    token = tokens.mint(os.environ["SIGNING_KEY"], all="*", subject="backend", ttl_s=TOKEN_TTL_S)
    tls = Tls(options.ca_file)
    async with Client(options.grpc_target, token=token, tls=tls) as client:
        chats = AiSdkChats(client) if options.frontend == "ai-sdk" else TanStackChats(client)
        async with chats:
            await serve(chats, options.port)


if __name__ == "__main__":
    uvloop.run(main())
