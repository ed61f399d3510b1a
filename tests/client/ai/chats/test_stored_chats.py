"""Chats that other releases have stored. tests/client/js/chat_access.test.mjs has the same tests for TypeScript."""

import json
from pathlib import Path
from typing import Any

import pytest

from durable_streams_client import Client
from durable_streams_client.ai import AiSdkChats, TanStackChats
from durable_streams_client.ai.chats.chunks import JSON_TYPE, encode_chunks
from durable_streams_client.ai.chats.format_version import FORMAT_VERSION
from tests.client.ai.apps import FakeResponse, wait_until_idle
from tests.client.integrations.embedded import virtual_time_client
from tests.support.chats import (
    TENANT,
    Helper,
    get_changes,
    get_history,
    get_stream,
    post_messages,
    post_stop,
)

pytestmark = [pytest.mark.loop("virtual", timeout_s=3600), pytest.mark.usefixtures("inline_threads")]

DIRECTORY = Path(__file__).parents[1] / "stored_chats"
FIXTURES = {path.stem: json.loads(path.read_text()) for path in sorted(DIRECTORY.glob("python_*.json"))}
NEWER = json.loads((DIRECTORY / "newer.json").read_text())
ERROR_TEXT = "stored in format version 2"
QUESTION = {"id": "next", "role": "user", "parts": [{"type": "data-note", "data": 1}]}


def create_backend(client: Client, name: str) -> Helper:
    return AiSdkChats(client) if "ai_sdk" in name else TanStackChats(client)


async def restore(client: Client, fixture: dict[str, Any]) -> None:
    for stored in fixture["streams"]:
        stream = client.stream(f"tenants/{TENANT}/{stored['path']}", content_type=JSON_TYPE)
        await stream.create(metadata=stored["metadata"])
        await stream.append(encode_chunks(stored["records"]), close=stored["closed"])


@pytest.mark.parametrize(("frontend", "kind"), [(frontend, kind) for frontend in NEWER for kind in NEWER[frontend]])
async def test_refuses_newer_format_and_changes_nothing(frontend: str, kind: str) -> None:
    async with virtual_time_client() as client, create_backend(client, frontend) as chats:
        await restore(client, FIXTURES[f"python_{frontend}.v1"])
        stream = client.stream(chats.stream_path("chat", tenant=TENANT), content_type=JSON_TYPE)
        await stream.append(encode_chunks(NEWER[frontend][kind]))
        before = [listed async for listed in client.list("tenants/")]

        responses = [
            await get_history(chats, "chat"),
            await post_messages(chats, "chat", {"messages": [QUESTION]}, lambda _: FakeResponse()),
        ]
        if isinstance(chats, AiSdkChats):
            responses.append(await get_stream(chats, "chat"))
            responses.append(await get_changes(chats, "chat", ""))
        else:
            responses.append(await post_stop(chats, "chat", "r"))
        for response in responses:
            assert response.status_code == 503
            assert ERROR_TEXT in bytes(response.body).decode()
        with pytest.raises(ValueError, match=ERROR_TEXT):
            await chats.update_messages("chat", lambda _: [], tenant=TENANT)
        assert [listed async for listed in client.list("tenants/")] == before


async def test_does_not_compact_response_after_newer_record() -> None:
    async with virtual_time_client() as client, AiSdkChats(client) as chats:
        answer = FakeResponse()
        await post_messages(chats, "chat", {"messages": [QUESTION]}, lambda _: answer)
        stream = client.stream(chats.stream_path("chat", tenant=TENANT), content_type=JSON_TYPE)
        [record] = (await stream.read()).json()
        result = await stream.append({**record, "formatVersion": FORMAT_VERSION + 1})
        answer.emit({"type": "data-progress", "data": 1, "transient": True}, None)
        await wait_until_idle()
        assert (await stream.head()).offset == result.next_offset


async def test_event_of_application_cannot_set_version() -> None:
    async with virtual_time_client() as client, TanStackChats(client) as chats:
        answer = FakeResponse()
        answer.emit({"type": "CUSTOM", "name": "report", "value": 1, "formatVersion": FORMAT_VERSION + 1}, None)
        await post_messages(chats, "chat", {"messages": [QUESTION]}, lambda _: answer)
        await wait_until_idle()
        assert (await chats.messages("chat", tenant=TENANT))[0] == QUESTION
