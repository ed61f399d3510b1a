"""``AiSdkChats``: the routes for Vercel's AI SDK. tests/interop/test_ai_sdk.py runs them with the real client."""

import asyncio
import json
import math
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from datetime import date
from functools import partial
from typing import Any
from urllib.parse import unquote

import pytest

from durable_streams_client import (
    Client,
    OutcomeUnknownError,
    QuotaExceededError,
    Stream,
    tenant_prefix,
)
from durable_streams_client.ai import AiSdkChats, AiSdkFinishContext, GenerateContext
from durable_streams_client.ai.ai_sdk import backend, compaction, direct_reads, log, progress, responses
from durable_streams_client.ai.ai_sdk.log import ChatLog
from durable_streams_client.ai.chats.chunks import SseParser
from durable_streams_client.streams import lease
from tests.client.ai.apps import FakeResponse, chat_client, read_until_closed
from tests.support.chats import dispatch, get_changes, get_history, get_stream, post_messages, post_stop
from tests.support.server_process import Server, running_server

pytestmark = [pytest.mark.integration, pytest.mark.loop("asyncio", timeout_s=60)]

TOOL_CALL = {"type": "tool-input-available", "toolCallId": "call", "toolName": "pay", "input": {"amount": 1}}
APPROVAL = {"type": "tool-approval-request", "toolCallId": "call", "approvalId": "approval"}


def user(message_id: str, text: str = "") -> dict[str, Any]:
    return {"id": message_id, "role": "user", "parts": [{"type": "text", "text": text or message_id}]}


def say(*deltas: str) -> list[dict[str, Any]]:
    chunks = [{"type": "text-delta", "id": "0", "delta": delta} for delta in deltas]
    return [{"type": "text-start", "id": "0"}, *chunks, {"type": "text-end", "id": "0"}]


def texts_of(messages: list[Any]) -> list[str]:
    return ["".join(part.get("text", "") for part in message["parts"]) for message in messages]


async def read_events(response: Any, until: str = "") -> list[Any]:
    """Read a UI message stream to its end, or until it has had a chunk of the type ``until``."""
    parser = SseParser()
    chunks = []
    async for data in response.body_iterator:
        chunks += parser.feed(data)
        if any(chunk["type"] == until for chunk in chunks):
            break
    return chunks


class Chat:
    """One chat, as one backend serves it."""

    def __init__(self, client: Client, helper: AiSdkChats, tenant: str) -> None:
        self.client = client
        self.helper = helper
        self.tenant = tenant
        self.id = "chat"
        self.prompt: list[Any] = []
        self.hooks: dict[str, Any] = {}

    async def send(self, messages: list[Any], source: FakeResponse | None = None, **fields: Any) -> Any:
        def generate(context: GenerateContext) -> FakeResponse:
            self.prompt = context.messages
            return source or FakeResponse()

        body = {"messages": messages, "trigger": "submit-message", **fields}
        body = {name: value for name, value in body.items() if value is not None}
        return await post_messages(
            self.helper, self.id, body, generate, user=self.tenant, client_tools=["locate"], **self.hooks
        )

    async def complete(self, messages: list[Any], *chunks: Any, **fields: Any) -> list[Any]:
        """Send a request, wait for the end of its response, and return the stored messages."""
        source = FakeResponse()
        source.emit(*chunks, None)
        await read_events(await self.send(messages, source, **fields))
        return await self.messages()

    async def replace(self, messages: list[Any], *chunks: Any) -> list[Any]:
        """Like ``complete``, for a page that proves that it has shown the whole chat."""
        history = await self.history()
        removed_ids = [message["id"] for message in history["messages"]]
        return await self.complete(messages, *chunks, lastResponseId=history["responseId"], removedIds=removed_ids)

    async def messages(self) -> list[Any]:
        return await self.helper.messages(self.id, tenant=self.tenant)

    async def texts(self) -> list[str]:
        return texts_of(await self.messages())

    async def removed_texts(self) -> list[str]:
        return texts_of(await self.helper.removed_messages(self.id, tenant=self.tenant))

    async def update(self, update: Any) -> list[Any]:
        await self.helper.update_messages(self.id, update, tenant=self.tenant)
        return await self.messages()

    async def history(self, after: str = "") -> Any:
        return json.loads(bytes((await get_history(self.helper, self.id, after, user=self.tenant)).body))

    async def newest(self, field: str) -> Any:
        return (await self.messages())[-1]["metadata"][field]

    async def stream_sizes(self) -> list[int]:
        return [listed.size_bytes async for listed in self.client.list(tenant_prefix(self.tenant))]


@asynccontextmanager
async def open_chat(server: Server, tenant: str = "", **options: Any) -> AsyncIterator[Chat]:
    async with chat_client(server) as (client, name), AiSdkChats(client, drain_timeout_s=0, **options) as helper:
        yield Chat(client, helper, tenant or name)


async def test_response_continues_after_disconnect_and_resumes(server: Server) -> None:
    async with open_chat(server) as chat:
        assert (await get_stream(chat.helper, chat.id, user=chat.tenant)).status_code == 204
        sent = await chat.send([user("a")], source := FakeResponse())
        assert "no-transform" in sent.headers["cache-control"]
        assert sent.headers["x-vercel-ai-ui-message-stream"] == "v1"
        (start,) = await read_events(sent, until="start")
        await sent.body_iterator.aclose()
        resumed = await get_stream(chat.helper, chat.id, user=chat.tenant)
        source.emit({"type": "start", "messageId": "other"}, *say("\ud83d", "\ude00"), {"type": "done"}, None)
        chunks = await read_events(resumed)
        assert {chunk["messageId"] for chunk in chunks if chunk["type"] == "start"} == {start["messageId"]}
        assert [chunk["type"] for chunk in chunks[-3:]] == ["text-end", "message-metadata", "finish"]
        assert await chat.texts() == ["a", "\U0001f600"]


async def test_silent_response_gets_keep_alives(server: Server, target: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(responses, "KEEP_ALIVE_INTERVAL_S", 0.2)
    async with Client(target) as client, AiSdkChats(client) as helper:
        sent = await Chat(client, helper, target).send([user("a")], source := FakeResponse())
        await read_events(sent, until="start")
        assert await anext(sent.body_iterator) == b": keep-alive\n\n"
        source.emit(*say("late"), None)
        assert (await read_events(sent))[:3] == say("late")


@pytest.mark.parametrize(
    "item",
    [RuntimeError("sk-123"), {"type": "error", "errorText": "sk-123"}, {"at": date(2026, 1, 1)}, {"score": math.nan}],
)
async def test_failure_ends_response_with_generic_error(server: Server, item: Any) -> None:
    async with open_chat(server) as chat:
        sent = await chat.send([user("a")], source := FakeResponse())
        source.emit(item, None)
        assert "sk-123" not in (await read_events(sent))[-1]["errorText"]
        assert await chat.newest("responseStatus") == "failed"


@pytest.mark.parametrize("is_local", [True, False])
async def test_stop_closes_silent_source_and_spares_next_response(server: Server, is_local: bool) -> None:
    # With the long lease, no heartbeat tells the writer about the stop.
    async with (
        open_chat(server, lease_duration_s=300 if is_local else 2) as chat,
        open_chat(server, chat.tenant) as other,
    ):
        stopper = chat.helper if is_local else other.helper
        sent = await chat.send([user("a")], source := FakeResponse())
        response_id = await chat.newest("responseId")
        await post_stop(stopper, chat.id, response_id, user=chat.tenant)
        await source.ended.wait()
        assert (await read_events(sent))[-1] == {"type": "abort"}
        await chat.send([user("a"), user("b")])
        assert (await post_stop(stopper, chat.id, response_id, user=chat.tenant)).status_code == 204
        assert await chat.newest("responseStatus") == "streaming"


@pytest.mark.parametrize("chunks", [[TOOL_CALL], [TOOL_CALL, APPROVAL, None]])
async def test_model_sees_result_for_abandoned_tool_call(server: Server, chunks: list[Any]) -> None:
    async with open_chat(server) as chat:
        sent = await chat.send([user("a")], source := FakeResponse())
        source.emit(*chunks)
        await read_events(sent, until="finish" if None in chunks else "tool-input-available")
        await chat.complete([*await chat.messages(), user("b")])
        assert chat.prompt[1]["parts"][0]["state"] == "output-error"
        await read_events(sent)


async def test_result_belongs_to_last_call_with_reused_id(server: Server) -> None:
    def step(output: str) -> list[Any]:
        result = {"type": "tool-output-available", "toolCallId": "call", "output": output}
        return [{"type": "start-step"}, TOOL_CALL, result, {"type": "finish-step"}]

    async with open_chat(server) as chat:
        _, answer = await chat.complete([user("a")], *step("first"), *step("second"))
        assert [part.get("output") for part in answer["parts"]] == [None, "first", None, "second"]


async def test_page_can_approve_once_and_cannot_change_call(server: Server) -> None:
    async with open_chat(server) as chat:
        page = await chat.complete([user("a")], TOOL_CALL, APPROVAL)
        approval = {"id": "approval", "approved": True}
        page[1]["parts"][0].update(state="approval-responded", approval=approval, input={"amount": 99})
        await chat.complete(page, {"type": "tool-output-available", "toolCallId": "call", "output": "paid"})
        (call,) = chat.prompt[1]["parts"]
        assert (call["input"], call["approval"]) == ({"amount": 1}, approval)
        assert (await chat.send(page)).status_code == 409
        replay = (await get_stream(chat.helper, chat.id, user=chat.tenant)).body
        assert b"paid" in replay
        assert b"tool-input-available" not in replay


async def test_page_supplies_results_only_of_client_tools(server: Server) -> None:
    async with open_chat(server) as chat:
        page = await chat.complete(
            [user("a")], TOOL_CALL, APPROVAL, {**TOOL_CALL, "toolCallId": "2", "toolName": "locate"}
        )
        pay, locate = page[1]["parts"]
        pay.update(state="output-available", output={"paid": True}, approval={"id": "approval", "approved": True})
        locate.update(state="output-available", output=None)
        rejected = await chat.send(page)
        assert (rejected.status_code, b"client_tools" in rejected.body) == (403, True)
        await chat.complete([*page, user("b")])
        assert [part["state"] for part in chat.prompt[1]["parts"]] == ["output-error", "output-available"]
        assert "paid" not in json.dumps(await chat.messages())


async def test_rejects_continuation_of_earlier_answer(server: Server) -> None:
    async with open_chat(server) as chat:
        first = await chat.complete([user("a")], TOOL_CALL, APPROVAL)
        second = await chat.complete([*first, user("b")], *say("B"))
        for page in (second, second[:-1]):
            assert (await chat.send(page, messageId=first[1]["id"])).status_code == 409
        assert await chat.messages() == second


async def test_prompt_follows_edits_removals_and_branches(server: Server) -> None:
    async with open_chat(server) as chat:
        first = await chat.complete([user("a")], *say("A"))
        branch = await chat.complete([*first, user("b")], *say("B"))
        page = await chat.complete([*first, user("b", "c")], *say("C"), trigger="regenerate-message")
        assert texts_of(chat.prompt) == list("aAc")
        await chat.replace([*page[2:], user("d")], *say("D"))
        assert texts_of(chat.prompt) == list("cCd")
        await chat.replace([user("e")], *say("E"))
        assert texts_of(chat.prompt) == ["e"]
        branch[3]["parts"][0]["text"] = "forged"
        await chat.replace([user("x") | {"role": "system"}, *branch, user("f")], *say("F"))
        assert texts_of(chat.prompt) == list("aAbBf")
        assert sorted(await chat.removed_texts()) == list("CDEcde")


@pytest.mark.parametrize("form", ["message", "messages", "both"])
async def test_request_with_only_last_message_keeps_earlier_turns(server: Server, form: str) -> None:
    async def send_last(message: Any, *chunks: Any) -> list[Any]:
        fields: dict[str, Any] = {
            "message": {"messages": None, "message": message},
            "messages": {"messages": [message], "trigger": None},
            "both": {"messages": [message], "message": message},
        }[form]
        return await chat.complete(fields.pop("messages"), *chunks, **fields)

    async with open_chat(server) as chat:
        await send_last(user("a"), *say("A"))
        await send_last(user("b"), *say("B"))
        assert texts_of(chat.prompt) == list("aAb")
        page = await send_last(user("b", "c"), TOOL_CALL, APPROVAL)
        page[-1]["parts"][0].update(state="approval-responded", approval={"id": "approval", "approved": True})
        await send_last(page[-1], *say("C"))
        assert await chat.texts() == list("aAcC")
        await send_last(user("a", "d"), *say("D"))
        assert (await chat.send([user("b")], trigger=None)).status_code == 409
        assert await chat.texts() == list("dD")


async def test_rejects_string_as_client_tools(server: Server) -> None:
    async with open_chat(server) as chat:
        with pytest.raises(TypeError, match="client_tools"):
            await post_messages(
                chat.helper,
                chat.id,
                {"messages": [user("a")]},
                lambda _: FakeResponse(),
                user=chat.tenant,
                client_tools="locate",
            )


async def test_regeneration_after_assistant_message_starts_new_message(server: Server) -> None:
    async with open_chat(server) as chat:
        page = await chat.complete([user("a")], *say("A"))
        await chat.complete(page, *say("B"), trigger="regenerate-message")
        assert await chat.texts() == list("aAB")


async def test_rejected_request_neither_stops_nor_stores_anything(server: Server) -> None:
    async with open_chat(server) as chat:
        await chat.send([user("a")])
        sizes = await chat.stream_sizes()
        assert (await chat.send([user("b")])).status_code == 409
        assert await chat.newest("responseStatus") == "streaming"
        assert await chat.stream_sizes() == sizes


async def test_answer_gets_proposed_id_unless_that_is_taken(server: Server) -> None:
    async with open_chat(server) as chat:
        page = await chat.complete([user("a")], *say("A"), answerId="answer")
        page = await chat.complete([*page, user("b")], *say("B"), answerId="answer")
        assert [message["id"] == "answer" for message in page] == [False, True, False, False]


async def test_concurrent_pages_cannot_replace_each_other(server: Server) -> None:
    async with open_chat(server) as chat:
        responses = await asyncio.gather(*(chat.send([user(name)], lastResponseId="") for name in "abc"))
        assert sorted(response.status_code for response in responses) == [200, 409, 409]
        assert await chat.removed_texts() == []


async def test_concurrent_lone_messages_are_all_stored(server: Server) -> None:
    async with open_chat(server) as chat, open_chat(server, chat.tenant) as other:
        await asyncio.gather(*((chat, other)[index % 2].send([user(str(index))], trigger=None) for index in range(6)))
        assert sorted("".join(await chat.texts())) == list("012345")
        assert len(await chat.stream_sizes()) == 7  # The attempts that lost a race have left no streams.


async def test_concurrent_updates_are_all_applied(server: Server) -> None:
    async with open_chat(server) as chat:
        await asyncio.gather(*(chat.update(lambda old, name=name: [*old, user(name)]) for name in "abcd"))
        assert sorted(await chat.texts()) == list("abcd")
        assert await chat.update(lambda _: []) == []


async def test_backend_seeds_greeting(server: Server) -> None:
    async with open_chat(server) as chat:
        page = await chat.update(lambda _: [user("Hello") | {"role": "assistant"}])
        assert b"Hello" in (await get_stream(chat.helper, chat.id, user=chat.tenant)).body
        await chat.complete([*page, user("a")])
        assert texts_of(chat.prompt) == ["Hello", "a"]


async def test_stale_page_cannot_undo_moderation(server: Server) -> None:
    async with open_chat(server) as chat:
        stale = await chat.complete([user("a")], *say("A"))
        stale = await chat.complete([*stale, user("b")], *say("B"))
        page = await chat.update(lambda old: [user("a", "x"), old[1] | {"parts": user("X")["parts"]}])
        update_id = (await chat.history())["responseId"]
        stale_id = stale[-1]["metadata"]["responseId"]
        change = await get_changes(chat.helper, chat.id, stale_id, user=chat.tenant)
        assert json.loads(bytes(change.body)) == {"responseId": update_id}
        for messages in (stale[:1], [page[0], stale[1], user("c")], [*page, stale[2]], [*page, stale[3], user("c")]):
            assert (await chat.send(messages)).status_code == 409
        assert (await chat.send([user("a", "edited")], lastResponseId=stale_id)).status_code == 409
        await chat.complete([*page, user("c")], lastResponseId=update_id)
        assert (texts_of(chat.prompt), await chat.removed_texts()) == (list("xXc"), list("aAbB"))
        page = await chat.update(lambda _: stale)
        await chat.complete([*page, user("d")])
        assert texts_of(chat.prompt) == list("aAbBd")


async def test_update_stops_response_only_if_it_changes_something(server: Server) -> None:
    async with open_chat(server) as chat:
        sent = await chat.send([user("a")])
        await chat.update(lambda old: old)
        assert await chat.newest("responseStatus") == "streaming"
        await chat.update(lambda old: old[1:])
        assert (await read_events(sent))[-1] == {"type": "abort"}
        assert await chat.newest("responseStatus") == "stopped"


@pytest.mark.parametrize(
    "fields", [{"id": None}, {"metadata": 1}, {"parts": [{"type": "text"}]}, {"parts": [{"type": "tool-pay"}]}]
)
async def test_invalid_update_stores_nothing(server: Server, fields: Any) -> None:
    async with open_chat(server) as chat:
        with pytest.raises(ValueError, match="message"):
            await chat.update(lambda _: [user("a") | {"role": "assistant"} | fields])
        assert await chat.stream_sizes() == []


@pytest.mark.parametrize("max_copied_bytes", [0, backend.MAX_COPIED_BYTES])
async def test_replay_does_not_outlive_deleted_chat(server: Server, max_copied_bytes: int, monkeypatch: Any) -> None:
    async with open_chat(server) as chat:
        await chat.complete([user("a")], *say("personal data"))
        refresh = ChatLog.refresh

        async def refresh_and_delete(log: ChatLog) -> None:
            await refresh(log)
            await chat.client.delete_prefix(tenant_prefix(chat.tenant))

        monkeypatch.setattr(ChatLog, "refresh", refresh_and_delete)
        monkeypatch.setattr(backend, "MAX_COPIED_BYTES", max_copied_bytes)
        assert (await get_stream(chat.helper, chat.id, user=chat.tenant, read_url="")).status_code == 409
        assert await chat.stream_sizes() == []


async def test_full_chat_rejects_message_and_can_be_opened_and_moderated(server: Server, monkeypatch: Any) -> None:
    monkeypatch.setattr(log, "MAX_CHAT_BYTES", 10_000)
    async with open_chat(server) as chat:
        page = await chat.complete([user("a", "x" * 6000)])
        assert (await chat.send([*page, user("b", "x" * 6000)])).status_code == 413
        page = await chat.complete([*page, user("b")], *say("x" * 6000))
        assert (await chat.history())["messages"] == page
        assert await chat.update(lambda old: old[2:]) == page[2:]


async def test_chat_continues_after_response_that_exceeds_an_append(monkeypatch: Any) -> None:
    monkeypatch.setattr(log, "READ_GRACE_MS", 0)
    with running_server("--in-memory", "--max-append-bytes", "1MiB") as node:
        async with open_chat(node) as chat:
            page = await chat.complete([user("a")], *say(*["x" * 100_000] * 12))
            resumed = await get_stream(chat.helper, chat.id, user=chat.tenant, read_url="")
            chunks = await read_until_closed(chat.client, resumed.headers["location"].removeprefix("/"))
            assert sum(len(chunk.get("delta", "")) for chunk in chunks) == 1_200_000
            for name in "bcde":
                page = await chat.complete([*page, user(name)])
            assert len(texts_of(chat.prompt)[1]) == 1_200_000


@pytest.mark.parametrize("data", ["x" * 2000, json.loads("[" * 95 + "]" * 95)], ids=["large", "deep"])
async def test_chat_continues_after_response_that_exceeds_a_limit(server: Server, data: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(progress, "MAX_RESPONSE_BYTES", 1000)
    async with open_chat(server) as chat:
        page = await chat.complete([user("a")], *say("A"), {"type": "data-x", "data": data})
        assert await chat.newest("responseStatus") == "failed"
        await chat.complete([*page, user("b")])
        assert texts_of(chat.prompt) == list("aAb")


async def test_application_data_passes_through_and_does_not_disturb_helper(server: Server) -> None:
    part = {"type": "data-x", "data": None, "state": "input-available", "toolCallId": "call", "text": ""}
    reserved = {"responseId": "resp_1", "responseStatus": "stopped"}
    question = {"id": "a", "role": "user", "parts": [part], "metadata": reserved, "createdAt": 0}
    stored = {"id": "a", "role": "user", "parts": [{"type": "data-x", "data": None}], "metadata": reserved}
    metadata = {"type": "message-metadata", "messageMetadata": {**reserved, "cost": None}}
    async with open_chat(server) as chat:
        page = await chat.complete([question], part, metadata)
        response_id = (await chat.history())["responseId"]
        assert page[1]["metadata"] == {"responseId": response_id, "responseStatus": "finished", "cost": None}
        assert b"data-x" in (await get_stream(chat.helper, chat.id, user=chat.tenant)).body
        await chat.complete([*page, user("b")])
        assert (chat.prompt[0], chat.prompt[1]["parts"]) == (stored, [part])
        for data in (0, False):
            page = await chat.complete([question | {"parts": [part | {"data": data}]}])
            assert page[0]["parts"][0]["data"] is data


async def test_request_with_lost_acknowledgement_is_stored_once(server: Server, monkeypatch: Any) -> None:
    append = Stream.append

    async def lose_acknowledgement(*arguments: Any, **options: Any) -> None:
        await append(*arguments, **options)
        raise OutcomeUnknownError("the leader has changed")

    monkeypatch.setattr(Stream, "append", lose_acknowledgement)
    async with open_chat(server) as chat:
        await chat.complete([user("a")], *say("A"))
        assert await chat.texts() == ["a", "A"]


async def test_exhausted_quota_rejects_send_but_not_stop(server: Server, monkeypatch: Any) -> None:
    async def reject(*_arguments: Any, **_options: Any) -> None:
        raise QuotaExceededError("over quota")

    async with open_chat(server) as chat:
        sent = await chat.send([user("a")])
        monkeypatch.setattr(Stream, "append", reject)
        await post_stop(chat.helper, chat.id, await chat.newest("responseId"), user=chat.tenant)
        assert (await read_events(sent))[-1] == {"type": "abort"}
        assert (await chat.send([user("a"), user("b")])).status_code == 413
        assert len(await chat.stream_sizes()) == 2


@pytest.mark.parametrize("is_continuation", [False, True])
async def test_storage_grows_linearly(server: Server, is_continuation: bool, monkeypatch: Any) -> None:
    monkeypatch.setattr(log, "READ_GRACE_MS", 0)
    async with open_chat(server) as chat:
        page = await chat.complete([user("a")])
        for index in range(10):
            page = await chat.complete(page if is_continuation else [*page, user(str(index))], *say("x" * 10_000))
        assert "".join(await chat.texts()).count("x") == 100_000
        assert sum(await chat.stream_sizes()) < 125_000


@pytest.mark.parametrize(
    "body",
    [
        [],
        {"messages": []},
        {"messages": [user("a"), user("a")]},
        {"messages": [user("a")], "messageId": []},
        {"messages": [user("a") | {"parts": [{"type": "text"}]}]},
        {"messages": [user("a") | {"parts": [{"type": "tool-pay"}]}]},
        {"messages": [user("a") | {"metadata": math.nan}]},
        {"messages": [user("a") | {"metadata": json.loads("[" * 200 + "]" * 200)}]},
    ],
)
async def test_invalid_request_stores_nothing(server: Server, body: Any) -> None:
    async with open_chat(server) as chat:
        sent = await post_messages(chat.helper, chat.id, body, lambda _: FakeResponse(), user=chat.tenant)
        assert (sent.status_code, await chat.stream_sizes()) == (400, [])


@pytest.mark.parametrize("invalid_id", [None, "", "x" * 257])
async def test_rejects_invalid_ids(server: Server, invalid_id: Any) -> None:
    async with open_chat(server) as chat:
        body = {"messages": [user("a")]}
        sent = await post_messages(chat.helper, invalid_id, body, lambda _: FakeResponse(), user=chat.tenant)
        assert sent.status_code == 400
        assert (await post_stop(chat.helper, chat.id, invalid_id, user=chat.tenant)).status_code == 400
        if invalid_id:  # A path cannot have the other IDs.
            assert (await get_history(chat.helper, invalid_id, user=chat.tenant)).status_code == 400


async def test_history_has_only_changes_after_cursor(server: Server) -> None:
    async with open_chat(server, format_error=str) as chat:
        page = await chat.complete([user("a")], *say("A"))
        cursor = (await chat.history())["cursor"]
        await chat.complete([*page, user("b")], *say("B"), RuntimeError("no credit"))
        history = await chat.history(cursor)
        assert (history["keep"], texts_of(history["messages"]), history["errorText"]) == (2, list("bB"), "no credit")


async def test_history_names_removed_messages(server: Server) -> None:
    async with open_chat(server) as chat:
        _, answer = await chat.complete([user("a")])
        assert (await chat.history())["removedIds"] == []
        await chat.replace([user("b")])
        assert (await chat.history())["removedIds"] == ["a", answer["id"]]


async def test_changes_route_reports_next_response(server: Server) -> None:
    async with open_chat(server, ttl_s=600) as chat:
        await chat.complete([user("a")])
        waiting = get_changes(chat.helper, chat.id, await chat.newest("responseId"), user=chat.tenant)
        change, _ = await asyncio.gather(waiting, chat.replace([user("b")]))
        assert json.loads(bytes(change.body)) == {"responseId": await chat.newest("responseId")}


async def test_changes_route_reports_same_response_after_timeout(server: Server, monkeypatch: Any) -> None:
    monkeypatch.setattr("durable_streams_client.ai.chats.backend.POLL_TIMEOUT_S", 0.01)
    async with open_chat(server) as chat:
        await chat.complete([user("a")])
        newest = await chat.newest("responseId")
        change = await get_changes(chat.helper, chat.id, newest, user=chat.tenant)
        assert json.loads(bytes(change.body)) == {"responseId": newest}


async def test_response_keeps_ttl_of_its_chat_after_setting_changes(server: Server) -> None:
    async with open_chat(server) as chat, AiSdkChats(chat.client, ttl_s=600) as later_helper:
        await chat.complete([user("a")])
        chat.helper = later_helper
        await chat.replace([user("b")])
        path = later_helper.stream_path(chat.id, tenant=chat.tenant)
        response = chat.client.stream(f"{path}/-/{await chat.newest('responseId')}")
        assert (await response.head()).ttl_s is None


async def test_other_tenant_cannot_stop_response(server: Server) -> None:
    async with open_chat(server) as chat:
        sent = await chat.send([user("a")], source := FakeResponse())
        await post_stop(chat.helper, chat.id, await chat.newest("responseId"), user="other")
        source.emit(None)
        assert (await read_events(sent))[-1] == {"type": "finish"}


@pytest.mark.parametrize("step", ["commit", "response"])
async def test_cancelled_completion_does_not_stop_answer(
    server: Server, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    append = ChatLog._append
    source = FakeResponse()
    started = asyncio.Event()

    async def append_after_cancellation(*arguments: Any) -> bool:
        call.cancel()
        return await append(*arguments)

    def generate(_context: object) -> FakeResponse:
        started.set()
        return source

    async with open_chat(server) as chat:
        question_id = await chat.helper.add_question(chat.id, "a", tenant=chat.tenant, user="ann")
        complete = partial(chat.helper.complete_answer, chat.id, question_id, generate, tenant=chat.tenant, user="ann")
        if step == "commit":
            monkeypatch.setattr(ChatLog, "_append", append_after_cancellation)
        call = asyncio.create_task(complete())
        await started.wait()
        call.cancel()
        await asyncio.wait([call])
        assert await chat.newest("responseStatus") == "streaming"
        source.emit(*say("A"), None)
        assert (await complete()).status == "finished"
        assert await chat.texts() == ["a", "A"]


async def test_shutdown_fails_response(server: Server) -> None:
    async with open_chat(server) as other:
        async with open_chat(server, other.tenant) as chat:
            await chat.send([user("a")])
        assert await other.newest("responseStatus") == "failed"


async def test_lease_ends_response_of_dead_writer(server: Server) -> None:
    async with chat_client(server) as (client, tenant):
        async with Client(server.url) as dying_client:
            chats = AiSdkChats(dying_client, lease_duration_s=1, format_error=lambda error: error.code)
            body = {"messages": [user("a")]}
            sent = await post_messages(chats, "chat", body, lambda _: FakeResponse(), user=tenant, read_url="")
        chunks = await read_until_closed(client, sent.headers["location"].removeprefix("/"))
        assert chunks[-1] == {"type": "error", "errorText": "lease_expired"}


async def test_send_repeats_creates_with_unknown_outcome(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    create = Stream.create
    created_paths: set[str] = set()

    async def lose_first_response(stream: Stream, **options: Any) -> object:
        result = await create(stream, **options)
        if stream.path not in created_paths:
            created_paths.add(stream.path)
            raise OutcomeUnknownError("the leader has changed")
        return result

    async def generate(_: object) -> AsyncIterator[Any]:
        for chunk in say("answer"):
            yield chunk

    async with open_chat(server) as chat:
        monkeypatch.setattr(Stream, "create", lose_first_response)
        body = {"messages": [user("question")]}
        await read_events(await post_messages(chat.helper, chat.id, body, generate, user=chat.tenant))
        assert await chat.texts() == ["question", "answer"]
    assert len(created_paths) == 2


async def test_source_with_backlog_does_not_block_event_loop(server: Server) -> None:
    """A blocked event loop renews no lease, so an overloaded backend would lose all its responses."""
    events: list[str] = []
    backlog = say(*"a" * 100)

    async def generate(_: object) -> AsyncIterator[Any]:
        for chunk in backlog:
            events.append("chunk")
            asyncio.get_running_loop().call_soon(events.append, "other work")
            yield chunk

    async with open_chat(server) as chat:
        body = {"messages": [user("question")]}
        await read_events(await post_messages(chat.helper, chat.id, body, generate, user=chat.tenant))
        assert await chat.texts() == ["question", "a" * 100]
    assert "chunk" * 20 not in "".join(events)


async def test_error_does_not_reach_recreated_stream(target: str) -> None:
    async with Client(target) as client:
        async with AiSdkChats(client) as chats:
            body = {"messages": [user("a")]}
            source = FakeResponse()
            sent = await post_messages(chats, "recreated", body, lambda _: source, user=target, read_url="")
            stream = client.stream(unquote(sent.headers["location"]).removeprefix("/"))
            await stream.delete()
            await stream.create(content_type="application/json")
            source.emit(RuntimeError("broken"))
        page = await stream.read()
    assert (page.json(), page.closed) == ([], False)


@pytest.mark.parametrize("step", ["commit", "confirm_replay"])
@pytest.mark.parametrize("failure", [None, RuntimeError, asyncio.CancelledError])
async def test_slow_start_renews_lease_until_it_fails(
    server: Server, step: str, failure: type[BaseException] | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner, name = (ChatLog, "_append") if step == "commit" else (direct_reads, "_confirm_replay")
    run_step = getattr(owner, name)
    renew_lease = lease.renew_lease
    renewed = defaultdict[str, asyncio.Event](asyncio.Event)
    streams: list[Stream] = []

    async def record_heartbeat(session: Any, request: Any, timeout_s: float) -> float:
        duration_s = await renew_lease(session, request, timeout_s)
        renewed[request.path].set()
        return duration_s

    async def run_after_heartbeat(*args: Any) -> Any:
        response = args[0].chat.child(args[-1]) if step == "commit" else args[-1]
        streams.append(response)
        await renewed[response.path].wait()
        if failure:
            raise failure
        return await run_step(*args)

    async with open_chat(server, lease_duration_s=2) as chat:
        page = await chat.complete([user("a")])
        monkeypatch.setattr(lease, "renew_lease", record_heartbeat)
        monkeypatch.setattr(owner, name, run_after_heartbeat)
        monkeypatch.setattr(backend, "MAX_COPIED_BYTES", 0)
        with pytest.raises(failure) if failure else nullcontext():
            if step == "commit":
                await chat.complete([*page, user("b")])
            else:
                await get_stream(chat.helper, chat.id, user=chat.tenant, read_url="")
        async with streams[0].consume() as consumer:
            chunks = [chunk async for chunk in consumer.iter_json()]
        assert chunks[-1]["type"] == ("error" if failure else "finish")


async def test_lease_expires_after_commit_conflict(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    abandoned: list[Stream] = []

    async def conflict_once(log: ChatLog, record: bytes, response_id: str) -> bool:
        monkeypatch.undo()
        abandoned.append(log.chat.child(response_id))
        return False

    monkeypatch.setattr(ChatLog, "_append", conflict_once)
    async with open_chat(server, lease_duration_s=1) as chat:
        await chat.send([user("a")])
        async with abandoned[0].consume() as consumer:
            chunks = [chunk async for chunk in consumer.iter_json()]
        assert chunks[-1]["type"] == "error"


async def test_delete_removes_all_streams_of_one_chat_and_ends_its_response(server: Server) -> None:
    async with open_chat(server, lease_duration_s=1) as chat:
        chat.id = "chat2"
        await chat.complete([user("kept")])
        sizes = await chat.stream_sizes()
        chat.id = "chat"
        await chat.complete([user("a")], *say("secret"))
        sent = await chat.send([user("a"), user("b")], source := FakeResponse())
        for _ in range(2):
            assert (await dispatch(chat.helper, "DELETE", chat.id, user=chat.tenant)).status_code == 204
        assert (await read_events(sent))[-1]["type"] == "error"
        await source.ended.wait()
        assert await chat.stream_sizes() == sizes


async def test_send_conflicts_with_concurrent_delete(server: Server, monkeypatch: Any) -> None:
    commit = ChatLog._append

    async def delete_and_commit(*args: Any) -> bool:
        await dispatch(chat.helper, "DELETE", chat.id, user=chat.tenant)
        return await commit(*args)

    monkeypatch.setattr(ChatLog, "_append", delete_and_commit)
    async with open_chat(server) as chat:
        assert (await chat.send([user("a")])).status_code == 409
        assert await chat.stream_sizes() == []


async def test_disconnect_of_slow_page_ends_its_read(server: Server) -> None:
    incoming = asyncio.Queue[Any]()

    async def send(message: Any) -> None:
        if message.get("body"):
            incoming.put_nowait({"type": "http.disconnect"})
            await asyncio.Event().wait()

    async with open_chat(server) as chat:
        sent = await chat.send([user("a")])
        await sent({"type": "http"}, incoming.get, send)
        assert sent.body_iterator.ag_frame is None


@pytest.mark.parametrize("status", ["finished", "stopped", "failed"])
async def test_shutdown_waits_for_on_finish_with_stored_message(server: Server, status: str) -> None:
    calls = []

    async def on_finish(context: AiSdkFinishContext) -> None:
        calls.append((context.message, context.response_id, context.status))
        raise RuntimeError("the database is down")

    async with open_chat(server) as chat:
        async with AiSdkChats(chat.client) as helper:
            writer = Chat(chat.client, helper, chat.tenant)
            writer.hooks = {"on_finish": on_finish}
            sent = await writer.send([user("a")], source := FakeResponse())
            source.emit(*say("A"))
            await read_events(sent, until="text-end")
            await sent.body_iterator.aclose()
            response_id = await chat.newest("responseId")
            if status == "stopped":
                await post_stop(chat.helper, chat.id, response_id, user=chat.tenant)
            source.emit(*say("B"), RuntimeError() if status == "failed" else None)
        assert calls == [((await chat.messages())[-1], response_id, status)]


async def test_progress_updates_reach_page_and_are_not_kept(server: Server, monkeypatch: Any) -> None:
    monkeypatch.setattr(log, "MAX_CHAT_BYTES", 10_000)
    monkeypatch.setattr(progress, "MAX_RESPONSE_BYTES", 30_000)
    drafts = [{"type": "data-draft", "transient": True, "data": "x" * size} for size in range(0, 20_000, 500)]
    async with open_chat(server) as chat:
        sent = await chat.send([user("a")], source := FakeResponse())
        source.emit(*drafts, *say("A"), None)
        assert [chunk for chunk in await read_events(sent) if chunk["type"] == "data-draft"] == drafts
        monkeypatch.setattr(log, "READ_GRACE_MS", 0)
        await chat.complete([*await chat.messages(), user("b")], *say("B"))
        assert await chat.texts() == list("aAbB")
        assert sum(await chat.stream_sizes()) < 5000


async def test_writer_frees_progress_updates_without_another_request(server: Server, monkeypatch: Any) -> None:
    monkeypatch.setattr(compaction, "READ_GRACE_MS", 0)
    async with open_chat(server, format_error=str) as chat:
        await chat.send([user("a")], source := FakeResponse())
        versions = [{"type": "data-draft", "id": "d", "data": number} for number in range(3)]
        source.emit(*versions, RuntimeError("no credit"))
        while len(await chat.stream_sizes()) > 1:
            pass
        history = await chat.history()
        assert (history["messages"][1]["parts"][0], history["errorText"]) == (versions[-1], "no credit")
