"""``TanStackChats``: the polls of pages, and the limits on what a load reads."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from starlette.responses import Response

from durable_streams_client.ai import ChatLimits, TanStackChats
from durable_streams_client.ai.tanstack import transcript
from tests.client.ai.ai_sdk.test_changes import count_reads
from tests.client.ai.apps import wait_until_idle
from tests.client.ai.chats.test_user_limits import LARGE_TEXT, question, send, stall_download
from tests.client.integrations.embedded import virtual_time_client
from tests.support.chats import get_events, get_history, post_messages

pytestmark = [pytest.mark.loop("virtual", timeout_s=3600), pytest.mark.usefixtures("inline_threads")]


async def load_offset(chats: TanStackChats) -> Any:
    history = await get_history(chats, "chat")
    return json.loads(bytes(history.body))["offset"]


async def start_poll(chats: TanStackChats, *, idle: bool) -> asyncio.Task[Response]:
    offset = await load_offset(chats)
    polling = asyncio.create_task(get_events(chats, "chat", offset, idle=idle))
    await wait_until_idle()
    return polling


async def test_idle_polls_share_one_watch_and_see_each_commit_of_other_backend() -> None:
    limits = ChatLimits(max_open_requests=1)
    async with (
        virtual_time_client() as client,
        TanStackChats(client, limits=limits) as chats,
        TanStackChats(client) as other,
    ):
        counts = count_reads(client)
        for text in ("First", "Second"):  # Only the first changes the title.
            polls = [await start_poll(chats, idle=True) for _ in range(2)]
            added = [{**question(chats, text), "id": text}]
            messages = await other.messages("chat", tenant="ann") + added
            await replace_messages(other, messages)
            for response in await asyncio.gather(*polls):
                assert b"messages-replaced" in response.body
                assert response.headers["Stream-Next-Offset"] == await load_offset(chats)
        assert counts["watch_changes"] == 1
        assert counts["follow"] == 0
        polling = await start_poll(chats, idle=True)
        await send(other, "chat", "Third")
        assert b"Third" in (await polling).body


async def replace_messages(chats: TanStackChats, messages: list[Any]) -> None:
    await chats.update_messages("chat", lambda _: messages, tenant="ann")


async def test_consecutive_polls_of_answer_share_one_live_read() -> None:
    async with virtual_time_client() as client, TanStackChats(client) as chats:
        polling = await start_poll(chats, idle=False)
        counts = count_reads(client)
        stream = client.stream(chats.stream_path("chat", tenant="ann"), content_type="application/json")
        await stream.append("a")
        offset = (await polling).headers["Stream-Next-Offset"]
        await stream.append("b")
        await stream.append("c")
        await asyncio.sleep(0.5)
        response = await get_events(chats, "chat", offset)
        assert json.loads(bytes(response.body)) == ["b", "c"]
        assert counts["read"] == counts["follow"] == 0


async def test_other_polls_hold_one_live_read_and_are_charged_for_their_page() -> None:
    limits = ChatLimits(max_bytes=len(LARGE_TEXT))
    async with virtual_time_client() as client, TanStackChats(client, limits=limits) as chats:
        counts = count_reads(client)
        polls = [await start_poll(chats, idle=False) for _ in range(2)]
        assert counts["follow"] == 1
        event = {"type": "CUSTOM", "value": LARGE_TEXT}
        await client.stream(chats.stream_path("chat", tenant="ann"), content_type="application/json").append(event)
        responses = await asyncio.gather(*polls)
        assert [json.loads(bytes(response.body)) for response in responses] == [[event], [event]]
        async with stall_download(responses[0]):
            assert (await get_events(chats, "chat", "-1")).status_code == 429


@pytest.mark.parametrize("idle", [False, True])
async def test_poll_renews_ttl_and_reports_deletion(idle: bool) -> None:
    async def poll(offset: str, tenant: str = "ann") -> int:
        return (await get_events(chats, "chat", offset, user=tenant, idle=idle)).status_code

    async with virtual_time_client() as client, TanStackChats(client, ttl_s=6) as chats:
        await replace_messages(chats, [question(chats, "Hi")])
        offset = await load_offset(chats)
        assert await poll(offset) == 204
        assert await poll(offset) == 204
        assert await poll(offset, tenant="bob") == 409
        polling = await start_poll(chats, idle=idle)
        await chats.delete_chat("chat", tenant="ann")
        assert (await polling).status_code == 409


@pytest.mark.parametrize(("limit", "value"), [("MAX_CHAT_BYTES", 5000), ("_MAX_SNAPSHOT_VALUES", 2500)])
async def test_snapshots_cannot_multiply_question_beyond_limit(monkeypatch: Any, limit: str, value: int) -> None:
    async def generate(_: object) -> AsyncIterator[Any]:
        for _ in range(10):
            yield {"type": "MESSAGES_SNAPSHOT", "messages": []}

    monkeypatch.setattr(transcript, limit, value)
    async with virtual_time_client() as client, TanStackChats(client) as chats:
        body = {"messages": [{**question(chats, "Hi"), "metadata": {"values": [0] * 1000}}]}
        await post_messages(chats, "chat", body, generate)
        await wait_until_idle()
        response = await get_events(chats, "chat", "-1")
        types = [event["type"] for event in json.loads(bytes(response.body))]
        assert types[types.index("RUN_STARTED") :].count("MESSAGES_SNAPSHOT") == 3
        assert types[-1] == "RUN_ERROR"
        assert (await send(chats, "chat")).status_code == 413
        await replace_messages(chats, [])
        assert await chats.messages("chat", tenant="ann") == []


async def test_json_text_of_result_in_snapshot_counts_against_limit(monkeypatch: Any) -> None:
    async def generate(_: object) -> AsyncIterator[Any]:
        result = {"id": "result", "role": "tool", "toolCallId": "call", "content": json.dumps([0] * 1000)}
        yield {"type": "MESSAGES_SNAPSHOT", "messages": [result]}

    monkeypatch.setattr(transcript, "_MAX_SNAPSHOT_VALUES", 1000)
    async with virtual_time_client() as client, TanStackChats(client) as chats:
        await post_messages(chats, "chat", {"messages": [question(chats, "Hi")]}, generate)
        await wait_until_idle()
        assert (await send(chats, "chat")).status_code == 413
