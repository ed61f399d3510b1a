"""``TanStackChats``: the hooks, the prompt after an interruption, and the compaction of a chat."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from starlette.responses import Response

from durable_streams_client.ai import GenerateContext, SendContext, TanStackChats, TanStackFinishContext
from durable_streams_client.ai.tanstack import log
from durable_streams_client.ai.tanstack.events import COMPACTED
from durable_streams_client.errors import StreamNotFoundError
from tests.client.ai.apps import FakeResponse
from tests.client.ai.tanstack.test_backend import (
    END_EVENT,
    START_EVENTS,
    USER_MESSAGE,
    Chat,
    new_chat,
    question,
    read_until,
    text_delta,
)
from tests.support.chats import post_messages
from tests.support.server_process import Server

pytestmark = [pytest.mark.integration, pytest.mark.loop("asyncio", timeout_s=60)]

DRAFT = "x" * 20_000
DRAFT_EVENT = {"type": "CUSTOM", "name": "draft", "value": DRAFT}


async def complete_answer(chat: Chat, events: list[Any]) -> None:
    """Store an answer to a new question, and wait for the chat's compaction."""
    source = FakeResponse()
    source.emit(*events, None)
    messages = await chat.messages()
    async with TanStackChats(chat.client) as sessions:
        await Chat(chat.client, chat.id, sessions).start([question(f"q{len(messages)}")], source, runId="r")


@pytest.mark.parametrize("event", [DRAFT_EVENT, {"type": "STATE_SNAPSHOT", "snapshot": DRAFT}], ids=["custom", "state"])
async def test_discards_drafts(server: Server, monkeypatch: pytest.MonkeyPatch, event: Any) -> None:
    monkeypatch.setattr(log, "TRIM_DELAY_S", 0)
    async with new_chat(server) as chat:
        for message_id in "ab":
            await complete_answer(chat, [{**text_delta("t"), "messageId": message_id}, event] * 60)
        assert DRAFT not in json.dumps(await chat.events())
        texts = [message["parts"][0]["content"] for message in (await chat.history())["messages"]]
        assert texts == ["why?", "t" * 60] * 2


async def test_live_reader_gets_drafts_and_shutdown_trims_them(server: Server) -> None:
    async with new_chat(server) as chat:
        async with chat.sessions:
            reply = await chat.start([USER_MESSAGE], source := FakeResponse(), runId="r")
            source.emit(*START_EVENTS, *[DRAFT_EVENT] * 100, text_delta("done"), END_EVENT, None)
            events = chat.stream.consume(reply["offset"]).iter_json()
            assert (await read_until(events, "RUN_FINISHED")).count(DRAFT_EVENT) == 100
            assert (await anext(events))["name"] == COMPACTED
            messages = await chat.messages()
        assert len(await chat.events()) == 1
        assert await chat.messages() == messages
        assert messages[1]["parts"] == [{"type": "text", "content": "done"}]


async def test_history_has_activity_after_compaction(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log, "TRIM_DELAY_S", 0)
    versions = [{"type": "ACTIVITY_SNAPSHOT", "messageId": "x", "content": {DRAFT: step}} for step in range(10)]
    async with new_chat(server) as chat:
        await complete_answer(chat, [*START_EVENTS, *versions, END_EVENT])
        history = await chat.history()
        assert history["events"][:4] == [*START_EVENTS, versions[0], versions[-1]]
        assert await chat.events(history["offset"]) == []
        assert len(await chat.events()) == 1


async def test_prompt_omits_reasoning_of_stopped_step(server: Server) -> None:
    prompts: asyncio.Queue[Any] = asyncio.Queue()

    async def generate(context: GenerateContext) -> AsyncIterator[Any]:
        prompts.put_nowait(context.messages)
        yield START_EVENTS[0]

    async with new_chat(server) as chat:
        reply = await chat.start([USER_MESSAGE], source := FakeResponse())
        source.emit(
            *START_EVENTS, {"type": "REASONING_MESSAGE_CONTENT", "messageId": "r", "delta": "Hm"}, text_delta("be")
        )
        await read_until(chat.stream.consume(reply["offset"]).iter_json(), "TEXT_MESSAGE_CONTENT")
        await post_messages(chat.sessions, chat.id, {"messages": [question("next")]}, generate, user=chat.id)
        assert (await prompts.get())[1]["parts"] == [{"type": "text", "content": "be"}]
        assert (await chat.messages())[1]["parts"][0]["type"] == "thinking"


@pytest.mark.parametrize("is_plain", [False, True])
async def test_before_send_sees_changes_once_and_can_refuse(server: Server, is_plain: bool) -> None:
    seen = []
    refusal = Response("limit", 402)
    edited = question("q", "edited")

    async def send(message: Any, verdict: Response | None, fields: Any = None) -> Response:
        async def check(context: SendContext) -> Response | None:
            seen.append(context.new_messages)
            return verdict

        if fields is None:
            fields = {"data": {}} if is_plain else await chat.page_fields([message])
        body = {"messages": [message], **fields}
        return await post_messages(
            chat.sessions, chat.id, body, lambda _: FakeResponse(), user=chat.id, before_send=check
        )

    async with new_chat(server) as chat:
        assert await send(USER_MESSAGE, refusal, {}) is refusal
        with pytest.raises(StreamNotFoundError):
            await chat.stream.head()
        await send(USER_MESSAGE, None)
        events = await chat.events()
        assert await send(edited, refusal) is refusal
        assert (await send(edited, None, {})).status_code == 409
        assert await chat.events() == events
        await send(edited, None)
        await send(edited, None)
        assert seen == [[USER_MESSAGE], [USER_MESSAGE], [edited], [edited], []]


@pytest.mark.parametrize("status", ["finished", "failed", "stopped", "deleted"])
async def test_on_finish_receives_stored_answer(server: Server, status: str) -> None:
    calls: list[TanStackFinishContext] = []
    source = FakeResponse()
    source.emit(*START_EVENTS, text_delta("be"))
    async with new_chat(server) as chat:
        async with TanStackChats(chat.client, lease_duration_s=3) as sessions:
            response = await post_messages(
                sessions,
                chat.id,
                {"messages": [USER_MESSAGE]},
                lambda _: source,
                user=chat.id,
                on_finish=calls.append,
            )
            reply = json.loads(bytes(response.body))
            await read_until(chat.stream.consume(reply["offset"]).iter_json(), "TEXT_MESSAGE_CONTENT")
            if status == "stopped":
                await chat.start([question("next")])
            elif status == "deleted":
                await sessions.delete_chat(chat.id, tenant=chat.id)
            source.emit(text_delta("cause"), RuntimeError("broken") if status == "failed" else END_EVENT, None)
        expected = (await chat.messages())[1:2], reply["responseId"], status
        received = [(context.messages, context.response_id, context.status) for context in calls]
        assert received == ([] if status == "deleted" else [expected])
