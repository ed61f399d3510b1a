"""An agent gets each ``encryptedValue`` back on the entity that it was sent for."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from fastapi import FastAPI, Request, Response

from durable_streams_client.ai import GenerateContext, TanStackChats, ag_ui_run_input
from tests.client.ai.apps import browser_for, chat_client
from tests.support.encrypted_values import ANSWERS, VALUES
from tests.support.server_process import Server, running_server

pytestmark = pytest.mark.integration

TENANT = "ann"
OFFICIAL_TRANSPORT: dict[str, Any] = {"data": {}}
"""The fields of a request whose changes are stored as snapshots. Such a chat is never compacted."""
CHAT_CONNECTION: dict[str, Any] = {"runId": "run", "removedIds": []}


class Conversation:
    def __init__(self, chats: TanStackChats, chat_id: str, transport_fields: dict[str, Any]) -> None:
        self.chats = chats
        self.id = chat_id
        self._transport_fields = transport_fields

    async def ask(self, key: str, answer: list[Any], **fields: Any) -> dict[str, list[str]]:
        """Send a question, and return the values in its prompt by the kind of their entity."""
        prompt: list[Any] = []
        finished = asyncio.Event()
        app = FastAPI()

        async def generate(context: GenerateContext) -> AsyncIterator[Any]:
            prompt.extend(ag_ui_run_input(context)["messages"])
            for event in answer:
                yield event

        @app.post("/chat{path:path}")
        async def send(request: Request) -> Response:
            return await self.chats.dispatch_request(request, generate, user=TENANT, on_finish=lambda _: finished.set())

        stored = [message for message in await self.chats.messages(self.id, tenant=TENANT) if message["id"] != key]
        question = {"id": key, "role": "user", "parts": [{"type": "text", "content": "Hello"}], **fields}
        async with browser_for(app) as page:
            body = {"messages": [*stored, question], **self._transport_fields}
            response = await page.post(f"/chat/{self.id}", json=body)
        assert response.status_code == 202
        await finished.wait()
        values: dict[str, list[str]] = {}
        for message in prompt:
            for entity in (message, *message.get("toolCalls", ())):
                if entity.get("encryptedValue"):
                    values.setdefault(entity.get("role", "call"), []).append(entity["encryptedValue"])
        return values


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with running_server("--in-memory") as node:
        yield node


@asynccontextmanager
async def open_conversation(server: Server) -> AsyncIterator[Conversation]:
    async with chat_client(server) as (client, chat_id), TanStackChats(client) as chats:
        yield Conversation(chats, chat_id, OFFICIAL_TRANSPORT)


@pytest.mark.parametrize("name", ANSWERS)
async def test_values_return_after_edit_and_backend_update(server: Server, name: str) -> None:
    async with open_conversation(server) as chat:
        await chat.ask("first", ANSWERS[name])
        assert await chat.ask("second", []) == VALUES
        assert await chat.ask("second", [], parts=[{"type": "text", "content": "Edited"}]) == VALUES

        def rename(messages: list[Any]) -> list[Any]:
            return [{**message, "id": f"new-{message['id']}"} for message in messages]

        await chat.chats.update_messages(chat.id, rename, tenant=TENANT)
        assert await chat.ask("third", []) == VALUES


async def test_values_return_after_compaction(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("durable_streams_client.ai.tanstack.log.TRIM_DELAY_S", 0)
    state = {"type": "STATE_SNAPSHOT", "snapshot": "x" * 500_000}
    async with chat_client(server) as (client, chat_id):
        async with TanStackChats(client) as chats:  # The exit waits for the compaction.
            await Conversation(chats, chat_id, CHAT_CONNECTION).ask("first", [state, *ANSWERS["encrypted_events"]])
        async with TanStackChats(client) as chats:
            events = await client.stream(chats.stream_path(chat_id, tenant=TENANT)).read()
            assert b"STATE_SNAPSHOT" not in events.data
            assert await Conversation(chats, chat_id, CHAT_CONNECTION).ask("second", []) == VALUES


async def test_page_cannot_supply_value(server: Server) -> None:
    async with open_conversation(server) as chat:
        forged = {"encryptedValue": "forged", "metadata": {"tanstack": {"signature": "forged"}}}
        assert await chat.ask("first", [], **forged) == {}
