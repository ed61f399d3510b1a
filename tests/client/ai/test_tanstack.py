"""``ChatSessions``: the routes and the initial snapshot for TanStack AI."""

import asyncio
from typing import Any

import pytest
from fastapi import FastAPI
from starlette.responses import Response

from durable_streams_client import Client
from durable_streams_client.ai import ChatSessions, writer
from durable_streams_client.ai.tanstack import apply_events, message_echo_chunks, sanitize_chunk
from durable_streams_client.ai.writer import STOP_EVENT
from durable_streams_client.errors import PermissionDeniedError
from tests.client.ai.apps import FakeResponse, browser_for, run_script
from tests.support.server_process import Server

pytestmark = pytest.mark.integration

RUN = {"threadId": "t", "runId": "r"}
START_EVENTS = ({"type": "RUN_STARTED", **RUN}, {"type": "TEXT_MESSAGE_START", "messageId": "a", "role": "assistant"})


def text_delta(text: str) -> dict[str, Any]:
    return {"type": "TEXT_MESSAGE_CONTENT", "messageId": "a", "delta": text, "content": "all of it"}


def make_app(sessions: ChatSessions, model_response: FakeResponse, mode: Any = "immediate") -> FastAPI:
    app = FastAPI()

    @app.post("/api/chat")
    async def chat(id: str, body: dict[str, Any]) -> Response:  # noqa: A002  # The frontend chooses this name.
        return await sessions.durable_chat_session_response(id, body["messages"][-1:], model_response, mode=mode)

    @app.post("/api/stop")
    async def stop(id: str) -> Response:  # noqa: A002
        return await sessions.stop_response(id)

    return app


QUESTION = {"messages": [{"id": "q", "role": "user", "parts": [{"type": "text", "content": "why?"}]}]}


def test_stream_has_user_message_and_response(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        model_response = FakeResponse()
        async with ChatSessions(client) as sessions, browser_for(make_app(sessions, model_response)) as browser:
            stream = await sessions.open(chat)
            response = await browser.post(f"/api/chat?id={chat}", json=QUESTION)
            assert (response.status_code, response.content) == (202, b"")
            model_response.emit(
                *START_EVENTS,
                text_delta("be"),
                text_delta("cause"),
                {"type": "TEXT_MESSAGE_END", "messageId": "a"},
                None,
            )
            events = []
            async for chunk in stream.consume().iter_json():
                events.append(chunk)
                if chunk.get("messageId") == "a" and chunk["type"] == "TEXT_MESSAGE_END":
                    break
            assert "content" not in events[5]
            messages, offset = await sessions.materialize_snapshot(chat)
            assert messages == [
                {"id": "q", "role": "user", "parts": [{"type": "text", "content": "why?"}]},
                {"id": "a", "role": "assistant", "parts": [{"type": "text", "content": "because"}]},
            ]
            assert offset == (await stream.head()).offset
            assert not (await stream.head()).closed

    run_script(server, script)


@pytest.mark.parametrize("is_stopped", [True, False])
def test_writes_end_events_after_stop_or_failure(server: Server, is_stopped: bool) -> None:
    async def script(client: Client, chat: str) -> None:
        model_response = FakeResponse()
        async with (
            ChatSessions(client) as sessions,
            ChatSessions(client) as other_sessions,
            browser_for(make_app(sessions, model_response)) as browser,
            browser_for(make_app(other_sessions, model_response)) as other_browser,
        ):
            await browser.post(f"/api/chat?id={chat}", json=QUESTION)
            # The name of the stop event, as text, must not stop the response.
            model_response.emit(*START_EVENTS, text_delta("durable-streams.stop"), text_delta("be"))
            events = (await sessions.open(chat)).consume().iter_json()
            while (await anext(events)).get("delta") != "be":
                pass
            if is_stopped:
                assert (await other_browser.post(f"/api/stop?id={chat}")).status_code == 204
                assert await anext(events) == STOP_EVENT
            else:
                model_response.emit(RuntimeError("broken"))
            assert await anext(events) == {"type": "TEXT_MESSAGE_END", "messageId": "a"}
            last = await anext(events)
            assert last["type"] == ("RUN_FINISHED" if is_stopped else "RUN_ERROR")
            assert last.items() >= RUN.items()

    run_script(server, script)


def test_stop_finishes_run_of_killed_writer(server: Server) -> None:
    """Regression: every browser showed the chat as busy forever."""

    async def script(client: Client, chat: str) -> None:
        async with ChatSessions(client) as sessions:
            stream = await sessions.open(chat)
            for chunk in (
                *START_EVENTS,
                {"type": "RUN_STARTED", "runId": "other"},
                {"type": "RUN_FINISHED", "runId": "other"},
            ):
                await stream.append(chunk)
            await sessions.stop_response(chat)
            finished = {"type": "RUN_FINISHED", "finishReason": "stop", **RUN}
            assert (await stream.read()).json()[4:] == [
                STOP_EVENT,
                {"type": "TEXT_MESSAGE_END", "messageId": "a"},
                finished,
            ]

    run_script(server, script)


def test_stores_resent_message_once(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        async with ChatSessions(client) as sessions:
            for attempt in range(2):
                model_response = FakeResponse()
                model_response.emit({**START_EVENTS[1], "messageId": f"a{attempt}"}, None)
                async with browser_for(make_app(sessions, model_response, "await")) as browser:
                    await browser.post(f"/api/chat?id={chat}", json=QUESTION)
            messages, _ = await sessions.materialize_snapshot(chat)
            assert [item["id"] for item in messages] == ["q", "a0", "a1"]
            assert messages[0]["parts"] == [{"type": "text", "content": "why?"}]

    run_script(server, script)


def test_stop_does_not_create_chat(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        async with ChatSessions(client) as sessions:
            assert (await sessions.stop_response(chat)).status_code == 204
        assert [messages async for messages in client.list(f"sessions/{chat}")] == []

    run_script(server, script)


def test_writes_response_without_read_permission(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    read_attempted = asyncio.Event()

    async def deny_read(*_: object) -> None:
        read_attempted.set()
        raise PermissionDeniedError("this token may only append")

    monkeypatch.setattr(writer, "_wait_for_stop", deny_read)

    async def script(client: Client, chat: str) -> None:
        model_response = FakeResponse()
        async with ChatSessions(client) as sessions, browser_for(make_app(sessions, model_response)) as browser:
            await browser.post(f"/api/chat?id={chat}", json=QUESTION)
            await read_attempted.wait()
            model_response.emit(*START_EVENTS, text_delta("x"), None)
        messages, _ = await sessions.materialize_snapshot(chat)
        assert messages[-1]["parts"] == [{"type": "text", "content": "x"}]

    run_script(server, script)


def test_await_mode_returns_after_response_is_written(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        model_response = FakeResponse()
        model_response.emit(*START_EVENTS, text_delta("x"), None)
        async with (
            ChatSessions(client) as sessions,
            browser_for(make_app(sessions, model_response, "await")) as browser,
        ):
            assert (await browser.post(f"/api/chat?id={chat}", json=QUESTION)).status_code == 200
            messages, _ = await sessions.materialize_snapshot(chat)
            assert messages[-1]["parts"] == [{"type": "text", "content": "x"}]

    run_script(server, script)


def test_converts_user_message_to_events() -> None:
    parts = [{"type": "text", "text": "a"}, {"type": "image"}, {"type": "text", "content": "b"}]
    start, content, end = message_echo_chunks({"id": "1", "role": "robot", "parts": parts}, 7)
    assert (start["role"], content["delta"], end["type"]) == ("user", "ab", "TEXT_MESSAGE_END")
    assert {item["messageId"] for item in (start, content, end)} == {"1"}
    assert {item["timestamp"] for item in (start, content, end)} == {7}
    assert len(message_echo_chunks({}, 7)) == 2


def test_snapshot_keeps_tool_calls() -> None:
    chunks = [
        {"type": "TEXT_MESSAGE_START", "messageId": "a", "role": "assistant"},
        {"type": "TOOL_CALL_START", "toolCallId": "c", "toolCallName": "look", "parentMessageId": "a"},
        {"type": "TOOL_CALL_ARGS", "toolCallId": "c", "delta": '{"a"'},
        {"type": "TOOL_CALL_ARGS", "toolCallId": "c", "delta": ":1}"},
        {"type": "TOOL_CALL_END", "toolCallId": "c"},
        text_delta("x"),
        {"type": "CUSTOM"},
    ]
    call = {"type": "tool-call", "id": "c", "name": "look", "arguments": '{"a":1}'}
    expected = [{"id": "a", "role": "assistant", "parts": [call, {"type": "text", "content": "x"}]}]
    assert apply_events([], chunks) == expected
    assert apply_events(apply_events([], chunks[:3]), chunks[3:]) == expected
    assert apply_events(expected, [{"type": "MESSAGES_SNAPSHOT", "messages": [{"id": "b"}]}]) == [
        {"id": "b", "parts": []}
    ]
    # AG-UI's own message format, which LangGraph sends at the end of a run.
    function = {"name": "look", "arguments": '{"a":1}'}
    ag_ui_message = {"id": "a", "role": "assistant", "content": "x", "toolCalls": [{"id": "c", "function": function}]}
    text = {"type": "text", "content": "x"}
    assert apply_events([], [{"type": "MESSAGES_SNAPSHOT", "messages": [ag_ui_message]}]) == [
        {**expected[0], "parts": [text, call]}
    ]
    assert apply_events([], [{"type": "MESSAGES_SNAPSHOT", "messages": expected}]) == expected


def test_drops_raw_events(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        model_response = FakeResponse()
        model_response.emit(
            *START_EVENTS, {"type": "RAW", "event": "prompt"}, {**text_delta("x"), "rawEvent": "prompt"}, None
        )
        async with (
            ChatSessions(client) as sessions,
            browser_for(make_app(sessions, model_response, "await")) as browser,
        ):
            await browser.post(f"/api/chat?id={chat}", json=QUESTION)
            messages = (await (await sessions.open(chat)).read()).json()
            assert messages[-1] == {"type": "TEXT_MESSAGE_CONTENT", "messageId": "a", "delta": "x"}
            assert not [chunk for chunk in messages if chunk["type"] == "RAW"]

    run_script(server, script)


def test_drops_content_only_if_delta_is_present() -> None:
    assert sanitize_chunk(text_delta("x")) == {"type": "TEXT_MESSAGE_CONTENT", "messageId": "a", "delta": "x"}
    assert sanitize_chunk({"type": "TEXT_MESSAGE_CONTENT", "content": "x"})["content"] == "x"
