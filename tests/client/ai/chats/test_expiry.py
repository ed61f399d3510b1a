"""The expiry of chats, in virtual time."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from durable_streams_client.ai import AiSdkChats, TanStackChats
from durable_streams_client.ai.ai_sdk import log
from durable_streams_client.ai.chats.hooks import Generate
from durable_streams_client.ai.chats.store import MAX_TTL_S
from tests.client.ai.ai_sdk.test_backend import say, texts_of, user
from tests.client.integrations.embedded import list_paths, virtual_time_client
from tests.support.chats import get_changes, post_messages

pytestmark = [pytest.mark.loop("virtual", timeout_s=3600), pytest.mark.usefixtures("inline_threads")]

TTL_S = 2
LONG_S = 100
"""A duration that exceeds the TTL of a chat, and also that of its responses."""


def answer_with(chunks: list[dict[str, Any]], after_s: float = 0) -> Generate:
    async def generate(_context: object) -> AsyncIterator[Any]:
        await asyncio.sleep(after_s)
        for chunk in chunks:
            yield chunk

    return generate


async def store_first_turn(chats: AiSdkChats) -> Any:
    """Store a question and its answer, and return the answer."""
    question_id = await chats.add_question("c", "a", tenant="t", user="t")
    completion = await chats.complete_answer("c", question_id, answer_with(say("first")), tenant="t", user="t")
    return completion.message


@pytest.mark.parametrize("later_ttl_s", [TTL_S, None])
async def test_chat_expires_only_after_response_has_ended(
    later_ttl_s: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log, "MAX_COPIED_BYTES", 0)  # The first answer stays in a stream of its own.
    async with virtual_time_client() as client:
        async with AiSdkChats(client, ttl_s=TTL_S) as chats:
            await store_first_turn(chats)
        async with AiSdkChats(client, ttl_s=later_ttl_s) as chats:
            body = {"messages": [user("b")]}
            await post_messages(chats, "c", body, answer_with(say("second"), LONG_S), user="t")
            await asyncio.sleep(LONG_S + 1)
            assert texts_of(await chats.messages("c", tenant="t")) == ["a", "first", "b", "second"]
            await asyncio.sleep(LONG_S)
            assert await list_paths(client) == []


@pytest.mark.parametrize("is_current", [True, False])
async def test_polls_do_not_let_chat_outlive_its_answer(is_current: bool) -> None:
    async with virtual_time_client() as client, AiSdkChats(client, ttl_s=TTL_S) as chats:
        answer = await store_first_turn(chats)
        after = answer["metadata"]["responseId"] if is_current else ""
        loop = asyncio.get_running_loop()
        end_s = loop.time() + LONG_S
        while loop.time() < end_s:
            await get_changes(chats, "c", after, user="t")
            await asyncio.sleep(TTL_S / 4)
        assert texts_of(await chats.messages("c", tenant="t")) == ["a", "first"]


async def test_kept_chat_outlives_its_former_ttl(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log, "MAX_COPIED_BYTES", 0)
    async with virtual_time_client() as client, AiSdkChats(client, ttl_s=TTL_S) as chats:
        await store_first_turn(chats)
        await chats.set_lifetime("c", None, tenant="t")
        await post_messages(chats, "c", {"messages": [user("b")]}, answer_with(say("second")), user="t")
        await asyncio.sleep(LONG_S)
        assert texts_of(await chats.messages("c", tenant="t")) == ["a", "first", "b", "second"]
        await chats.set_lifetime("c", TTL_S, tenant="t")
        await asyncio.sleep(LONG_S)
        assert await list_paths(client) == []


@pytest.mark.parametrize("old_ttl_s", [None, 3600])
async def test_response_in_flight_renews_shortened_ttl(old_ttl_s: int | None) -> None:
    async with virtual_time_client() as client, AiSdkChats(client, ttl_s=old_ttl_s) as chats:
        await post_messages(chats, "c", {"messages": [user("a")]}, answer_with(say("late"), LONG_S), user="t")
        await chats.set_lifetime("c", 60, tenant="t")
        await asyncio.sleep(LONG_S + 1)
        assert texts_of(await chats.messages("c", tenant="t")) == ["a", "late"]


async def test_chat_accepts_longest_ttl() -> None:
    async with virtual_time_client() as client, AiSdkChats(client, ttl_s=MAX_TTL_S) as chats:
        assert texts_of([await store_first_turn(chats)]) == ["first"]


async def test_session_survives_silent_response_with_rare_heartbeats() -> None:
    events = [
        {"type": "TEXT_MESSAGE_START", "messageId": "m", "role": "assistant"},
        {"type": "TEXT_MESSAGE_CONTENT", "messageId": "m", "delta": "late"},
        {"type": "TEXT_MESSAGE_END", "messageId": "m"},
    ]
    async with virtual_time_client() as client, TanStackChats(client, ttl_s=TTL_S, lease_duration_s=30) as sessions:
        question = {"id": "a", "role": "user", "parts": [{"type": "text", "content": "a"}]}
        await post_messages(sessions, "c", {"messages": [question]}, answer_with(events, LONG_S), user="t")
        await asyncio.sleep(LONG_S + 1)
        assert [message["id"] for message in await sessions.messages("c", tenant="t")] == ["a", "m"]
        await asyncio.sleep(2 * TTL_S)
        assert await list_paths(client) == []
