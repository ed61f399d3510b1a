"""``ChatSessions``: the routes and the initial snapshot for TanStack AI."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from urllib.parse import quote

import httpx
import pytest
from fastapi import FastAPI
from starlette.responses import Response

from durable_streams_client import Client
from durable_streams_client.ai import ChatSessions
from durable_streams_client.ai.ag_ui import RESPONSE_ENDED
from durable_streams_client.ai.writer import DEFAULT_ERROR_TEXT
from durable_streams_client.errors import OutcomeUnknownError, PermissionDeniedError, TooLargeError
from durable_streams_client.streams.producer import Producer
from durable_streams_client.streams.stream import Stream
from tests.client.ai.apps import FakeResponse, browser_for, chat_client
from tests.support.server_process import Server

pytestmark = [pytest.mark.integration, pytest.mark.loop("asyncio", timeout_s=60)]

RUN = {"threadId": "t", "runId": "r"}
START_EVENTS = ({"type": "RUN_STARTED", **RUN}, {"type": "TEXT_MESSAGE_START", "messageId": "a", "role": "assistant"})


def text_delta(text: str) -> dict[str, Any]:
    return {"type": "TEXT_MESSAGE_CONTENT", "messageId": "a", "delta": text, "content": "all of it"}


def make_app(sessions: ChatSessions, model_response: FakeResponse) -> FastAPI:
    app = FastAPI()

    @app.post("/api/chat")
    async def chat(id: str, body: dict[str, Any]) -> Response:  # noqa: A002  # The frontend chooses this name.
        return await sessions.durable_chat_session_response(id, body["messages"][-1:], model_response)

    return app


QUESTION = {"messages": [{"id": "q", "role": "user", "parts": [{"type": "text", "content": "why?"}]}]}
USER_MESSAGE = QUESTION["messages"][0]
IMAGE = {"type": "image", "source": {"type": "url", "value": "cat.png"}}
IMAGE_MESSAGE = {"id": "image", "role": "user", "parts": [IMAGE]}
TOOL_EVENTS = (
    {"type": "TOOL_CALL_START", "toolCallId": "c", "toolCallName": "look", "parentMessageId": "a"},
    {"type": "TOOL_CALL_ARGS", "toolCallId": "c", "delta": "{}"},
)


async def read_until(events: AsyncIterator[Any], event_type: str) -> list[Any]:
    """Return the next events, up to the first one of this type."""
    result = [await anext(events)]
    while result[-1]["type"] != event_type:
        result.append(await anext(events))
    return result


async def respond(sessions: ChatSessions, chat: str, messages: list[Any], *events: Any) -> None:
    source = FakeResponse()
    source.emit(*events, None)
    response = await sessions.durable_chat_session_response(chat, messages, source, mode="await")
    assert response.status_code == 200


def assert_ends_open_items(events: list[Any], terminal_type: str) -> None:
    assert [event["type"] for event in events] == ["TOOL_CALL_END", "TEXT_MESSAGE_END", "CUSTOM", terminal_type]
    assert events[2]["name"] == RESPONSE_ENDED
    assert events[3].items() >= RUN.items()


async def test_snapshot_ends_before_response_in_flight(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        model_response = FakeResponse()
        async with ChatSessions(client) as sessions, browser_for(make_app(sessions, model_response)) as browser:
            stream = await sessions.open(chat)
            response = await browser.post(f"/api/chat?id={chat}", json=QUESTION)
            assert (response.status_code, response.content) == (202, b"")
            model_response.emit(*START_EVENTS, text_delta("be"))
            events = stream.consume().iter_json()
            await read_until(events, "RUN_STARTED")
            await read_until(events, "TEXT_MESSAGE_CONTENT")
            messages, offset = await sessions.materialize_snapshot(chat)
            assert messages == [USER_MESSAGE]
            assert (await stream.read(offset)).json()[1:3] == list(START_EVENTS)

            model_response.emit(text_delta("cause"), None)
            await read_until(events, "RUN_FINISHED")
            messages, offset = await sessions.materialize_snapshot(chat)
            assert messages[1]["parts"] == [{"type": "text", "content": "because"}]
            assert offset == (await stream.head()).offset


async def test_snapshot_joins_surrogate_pairs_that_were_stored_in_two_deltas(server: Server) -> None:
    async with chat_client(server) as (client, chat), ChatSessions(client) as sessions:
        await respond(sessions, chat, [USER_MESSAGE], *START_EVENTS, text_delta("\ud83d"), text_delta("\ude00\ud83d"))
        messages, _ = await sessions.materialize_snapshot(chat)
        assert messages[1]["parts"] == [{"type": "text", "content": "\U0001f600\ufffd"}]


async def test_snapshot_ends_before_response_that_only_library_can_build(server: Server) -> None:
    async with chat_client(server) as (client, chat), ChatSessions(client) as sessions:
        await respond(sessions, chat, [USER_MESSAGE], *START_EVENTS, {"type": "ACTIVITY_SNAPSHOT"})
        messages, offset = await sessions.materialize_snapshot(chat)
        assert messages == [USER_MESSAGE]
        assert (await (await sessions.open(chat)).read(offset)).json()[1] == START_EVENTS[0]


@pytest.mark.parametrize("cause", ["stop", "error", "shutdown"])
async def test_interrupted_response_leaves_nothing_open(server: Server, cause: str) -> None:
    async with chat_client(server) as (client, chat):
        model_response = FakeResponse()
        async with ChatSessions(client, drain_timeout_s=0, lease_duration_s=2) as sessions:
            await sessions.durable_chat_session_response(chat, [USER_MESSAGE], model_response)
            model_response.emit(*START_EVENTS, *TOOL_EVENTS)
            stream = await sessions.open(chat)
            await read_until(stream.consume().iter_json(), "TOOL_CALL_ARGS")
            offset = (await stream.head()).offset
            if cause == "stop":
                assert (await ChatSessions(client).stop_response(chat)).status_code == 204
                model_response.emit(text_delta("too late"))
            elif cause == "error":
                model_response.emit(RuntimeError("broken"))
            if cause != "shutdown":
                await model_response.ended.wait()
                await read_until(stream.consume(offset).iter_json(), "CUSTOM")
        assert_ends_open_items((await stream.read(offset)).json(), "RUN_ERROR" if cause == "error" else "RUN_FINISHED")


async def test_lease_ends_run_of_dead_writer(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        model_response, sessions = FakeResponse(), ChatSessions(client)
        events = (await sessions.open(chat)).consume().iter_json()
        async with Client(server.url) as dying_client:
            dying_sessions = ChatSessions(dying_client, lease_duration_s=1)
            await dying_sessions.durable_chat_session_response(chat, [USER_MESSAGE], model_response)
            model_response.emit(*START_EVENTS, *TOOL_EVENTS)
            await read_until(events, "TOOL_CALL_ARGS")
        assert_ends_open_items(await read_until(events, "RUN_ERROR"), "RUN_ERROR")
        await respond(sessions, chat, [{**USER_MESSAGE, "id": "next"}])
        messages, _ = await sessions.materialize_snapshot(chat)
        assert [message["id"] for message in messages] == ["q", "a", "next"]
        assert messages[1]["metadata"]["error"] == DEFAULT_ERROR_TEXT


async def test_stop_ends_responses_that_have_no_events_yet(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        sources = [FakeResponse(), FakeResponse()]
        async with ChatSessions(client, lease_duration_s=1) as sessions:
            for source in sources:
                await sessions.durable_chat_session_response(chat, [], source)
            await sessions.stop_response(chat)
            for source in sources:
                await source.ended.wait()
            stream = await sessions.open(chat)
            page = await stream.read()
            assert page.json()[-1]["outcome"] == {"type": "cancelled"}
            await sessions.stop_response(chat)
            assert (await sessions.materialize_snapshot(chat))[1] == page.next_offset


async def test_concurrent_stops_end_response_that_starts_between_them(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    release_lease = Producer.release_lease
    async with chat_client(server) as (client, chat):
        gates: asyncio.Queue[asyncio.Event] = asyncio.Queue()

        async def release_when_allowed(producer: Producer, *records: Any) -> Any:
            if records:
                gates.put_nowait(gate := asyncio.Event())
                await gate.wait()
            return await release_lease(producer, *records)

        async with ChatSessions(client, drain_timeout_s=0) as sessions:
            with monkeypatch.context() as patch:
                patch.setattr(Producer, "release_lease", release_when_allowed)
                stops = []
                for _ in range(2):
                    await sessions.durable_chat_session_response(chat, [], FakeResponse())
                    stops.append((asyncio.create_task(sessions.stop_response(chat)), await gates.get()))
                for stop, gate in stops:
                    gate.set()
                    await stop
            _, offset = await sessions.materialize_snapshot(chat)
            assert offset == (await (await sessions.open(chat)).head()).offset


async def test_stop_succeeds_if_its_own_lease_expires(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    async with chat_client(server) as (client, chat):

        async def stall(producer: Producer, *records: Any) -> Any:
            monkeypatch.undo()
            producer._lease.stop()
            await read_until((await sessions.open(chat)).consume().iter_json(), "RUN_FINISHED")
            return await producer.release_lease(*records)

        async with ChatSessions(client, drain_timeout_s=0) as sessions:
            await sessions.durable_chat_session_response(chat, [], FakeResponse())
            monkeypatch.setattr(Producer, "release_lease", stall)
            assert (await ChatSessions(client, lease_duration_s=1).stop_response(chat)).status_code == 204


async def test_stop_before_first_event_logs_no_error(server: Server, caplog: pytest.LogCaptureFixture) -> None:
    async with chat_client(server) as (client, chat):
        model_response = FakeResponse()
        async with ChatSessions(client, lease_duration_s=60) as sessions:
            await sessions.durable_chat_session_response(chat, [], model_response)
            await sessions.stop_response(chat)
            model_response.emit(*START_EVENTS)
    assert "model response failed" not in caplog.text


async def test_only_intermediate_runs_keep_finish_reason_tool_calls(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        run = (START_EVENTS[0], {"type": "RUN_FINISHED", **RUN, "finishReason": "tool_calls"})
        async with ChatSessions(client) as sessions:
            await respond(sessions, chat, [], *run, *run)
            events = (await (await sessions.open(chat)).read()).json()
        assert [event["finishReason"] for event in events if event["type"] == "RUN_FINISHED"] == ["tool_calls", None]


async def test_resent_message_replaces_its_response(server: Server) -> None:
    async with chat_client(server) as (client, chat), ChatSessions(client) as sessions:
        for attempt in range(2):
            await respond(sessions, chat, [USER_MESSAGE], {**START_EVENTS[1], "messageId": f"a{attempt}"})
        messages, _ = await sessions.materialize_snapshot(chat)
        assert [item["id"] for item in messages] == ["q", "a1"]
        assert messages[0] == USER_MESSAGE


@pytest.mark.parametrize(("message", "added_ids"), [(USER_MESSAGE, []), (IMAGE_MESSAGE, ["image"])])
async def test_copy_of_history_keeps_concurrent_message(
    server: Server, monkeypatch: pytest.MonkeyPatch, message: Any, added_ids: list[str]
) -> None:
    async with chat_client(server) as (client, chat):

        async def read_then_send(stream: Stream, *args: Any, **kwargs: Any) -> Any:
            monkeypatch.undo()
            page = await stream.read(*args, **kwargs)
            await respond(sessions, chat, [{**USER_MESSAGE, "id": "concurrent"}])
            return page

        async with ChatSessions(client) as sessions:
            await respond(sessions, chat, [USER_MESSAGE], *START_EVENTS, text_delta("x"))
            monkeypatch.setattr(Stream, "read", read_then_send)
            await respond(sessions, chat, [message])
            messages, _ = await sessions.materialize_snapshot(chat)
        assert [item["id"] for item in messages] == ["q", "a", "concurrent", *added_ids]
        assert message in messages


@pytest.mark.parametrize("outcome", ["committed", "lost", "too large"])
async def test_file_is_stored_once_if_copy_of_history_fails(
    server: Server, monkeypatch: pytest.MonkeyPatch, outcome: str
) -> None:
    async def fail_once(stream: Stream, *args: Any, **kwargs: Any) -> None:
        monkeypatch.undo()
        if outcome == "committed":
            await stream.append(*args, **kwargs)
        raise TooLargeError(outcome) if outcome == "too large" else OutcomeUnknownError(outcome)

    async with chat_client(server) as (client, chat):
        async with ChatSessions(client) as sessions:
            monkeypatch.setattr(Stream, "append", fail_once)
            await respond(sessions, chat, [IMAGE_MESSAGE])
            (message,), _ = await sessions.materialize_snapshot(chat)
        assert (message["metadata"]["attachments"] if outcome == "too large" else message["parts"]) == [IMAGE]


async def test_file_does_not_cut_off_response_in_flight(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        model_response = FakeResponse()
        async with ChatSessions(client) as sessions:
            await sessions.durable_chat_session_response(chat, [], model_response)
            model_response.emit(*START_EVENTS, text_delta("be"))
            await read_until((await sessions.open(chat)).consume().iter_json(), "TEXT_MESSAGE_CONTENT")
            await respond(sessions, chat, [IMAGE_MESSAGE])
            model_response.emit(text_delta("cause"), None)
        (answer, question), _ = await sessions.materialize_snapshot(chat)
        assert answer["parts"] == [{"type": "text", "content": "because"}]
        assert question["metadata"]["attachments"] == [IMAGE]


async def test_resent_message_stops_response_in_flight(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        model_response = FakeResponse()
        async with ChatSessions(client, drain_timeout_s=5) as sessions:
            await sessions.durable_chat_session_response(chat, [USER_MESSAGE], model_response)
            await respond(sessions, chat, [USER_MESSAGE], {**START_EVENTS[1], "messageId": "new"})
            model_response.emit(*START_EVENTS, text_delta("too late"), None)
        messages, _ = await sessions.materialize_snapshot(chat)
        assert [item["id"] for item in messages] == ["q", "new"]


async def test_stores_files_and_tool_results_of_browser(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        question = {**USER_MESSAGE, "parts": [IMAGE]}
        result = {"type": "tool-result", "toolCallId": "c", "content": '{"legs":4}', "state": "complete"}
        async with ChatSessions(client) as sessions:
            await respond(sessions, chat, [question], *START_EVENTS, *TOOL_EVENTS)
            await respond(sessions, chat, [{"id": "a", "role": "assistant", "parts": [result]}])
            (stored_question, answer), _ = await sessions.materialize_snapshot(chat)
        call = {"type": "tool-call", "id": "c", "name": "look", "arguments": "{}", "input": {}, "output": {"legs": 4}}
        assert (stored_question, answer["parts"]) == (question, [{**call, "state": "complete"}, result])


async def test_stop_does_not_create_chat(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        async with ChatSessions(client) as sessions:
            assert (await sessions.stop_response(chat)).status_code == 204
        assert [messages async for messages in client.list(f"sessions/{chat}")] == []


async def test_page_reads_chat_at_its_id_encoded_once(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        chat_id = f"team:{chat} ä/%41?#"
        await ChatSessions(client).open(chat_id)
        async with httpx.AsyncClient() as browser:
            assert (await browser.get(f"{server.url}/v1/stream/sessions/{quote(chat_id, safe='')}")).status_code == 200


async def test_ids_that_are_invalid_in_paths_get_distinct_streams(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        sessions = ChatSessions(client, prefix=chat)
        chat_ids = ["..", "hex~2e2e", "a//b", "/", "a\n", "\ud83d"]
        for chat_id in chat_ids:
            await sessions.open(chat_id)
        assert len([listed async for listed in client.list(f"{chat}/")]) == len(chat_ids)


async def test_drops_raw_events_and_repeated_content(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        raw, delta = {"type": "RAW", "event": "prompt"}, {**text_delta("x"), "rawEvent": "prompt"}
        async with ChatSessions(client) as sessions:
            await respond(sessions, chat, [], *START_EVENTS, raw, delta)
            events = (await (await sessions.open(chat)).read()).json()
        assert events[3] == {"type": "TEXT_MESSAGE_CONTENT", "messageId": "a", "delta": "x"}


async def test_writes_response_without_read_permission(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    async def deny_read(*_: object, **__: object) -> None:
        raise PermissionDeniedError("this token may only append")

    async with chat_client(server) as (client, chat):
        async with ChatSessions(client) as sessions:
            with monkeypatch.context() as patch:
                patch.setattr(Stream, "read", deny_read)
                await respond(sessions, chat, [USER_MESSAGE], *START_EVENTS, text_delta("x"))
            messages, _ = await sessions.materialize_snapshot(chat)
        assert [message["parts"][0]["content"] for message in messages] == ["why?", "x"]
