"""Termination of a response whose stream is replaced."""

import pytest

from durable_streams_client import Client
from durable_streams_client.ai import ChatSessions, UIMessageStreams
from tests.client.ai.apps import FakeResponse, chat_client
from tests.support.server_process import Server

pytestmark = [pytest.mark.integration, pytest.mark.loop("asyncio", timeout_s=60)]


@pytest.mark.parametrize("frontend", ["vercel", "tanstack"])
async def test_error_does_not_reach_recreated_stream(server: Server, target: str, frontend: str) -> None:
    async with chat_client(server) as (_, chat):
        model_response = FakeResponse()
        async with Client(target) as client:
            async with UIMessageStreams(client) as chats, ChatSessions(client) as sessions:
                if frontend == "vercel":
                    body = {"messages": [{"id": "question", "role": "user", "parts": []}]}
                    created = await chats.send_response(chat, body, lambda _: model_response, tenant=chat, read_url="")
                    stream = client.stream(created.headers["location"].removeprefix("/"))
                else:
                    await sessions.durable_chat_session_response(chat, [], model_response)
                    stream = await sessions.open(chat)
                await stream.delete()
                await stream.create(content_type="application/json")
                model_response.emit(RuntimeError("broken"))
            page = await stream.read()
        assert (page.json(), page.closed) == ([], False)
