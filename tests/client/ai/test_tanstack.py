"""``ChatSessions``: the routes and the initial snapshot for TanStack AI."""

import asyncio
from typing import Any

import pytest
from fastapi import FastAPI
from starlette.responses import Response

from durable_streams_client import Client
from durable_streams_client.ai import ChatSessions, writer
from durable_streams_client.ai.tanstack import fold, message_echo_chunks, sanitize_chunk
from durable_streams_client.ai.writer import STOP
from durable_streams_client.errors import PermissionDeniedError
from tests.client.ai.apps import Answer, page, play
from tests.support.server_process import Server

pytestmark = pytest.mark.integration

RUN = {"threadId": "t", "runId": "r"}
BEGIN = ({"type": "RUN_STARTED", **RUN}, {"type": "TEXT_MESSAGE_START", "messageId": "a", "role": "assistant"})


def said(text: str) -> dict[str, Any]:
    return {"type": "TEXT_MESSAGE_CONTENT", "messageId": "a", "delta": text, "content": "all of it"}


def app_of(sessions: ChatSessions, answer: Answer, mode: Any = "immediate") -> FastAPI:
    app = FastAPI()

    @app.post("/api/chat")
    async def chat(id: str, body: dict[str, Any]) -> Response:  # noqa: A002  # The frontend chooses this name.
        return await sessions.durable_chat_session_response(id, body["messages"][-1:], answer, mode=mode)

    @app.post("/api/stop")
    async def stop(id: str) -> Response:  # noqa: A002
        return await sessions.stop_response(id)

    return app


QUESTION = {"messages": [{"id": "q", "role": "user", "parts": [{"type": "text", "content": "why?"}]}]}


def test_all_who_look_at_a_chat_see_both_sides(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        answer = Answer()
        async with ChatSessions(client) as sessions, page(app_of(sessions, answer)) as browser:
            stream = await sessions.open(chat)
            asked = await browser.post(f"/api/chat?id={chat}", json=QUESTION)
            assert (asked.status_code, asked.content) == (202, b"")
            answer.say(*BEGIN, said("be"), said("cause"), {"type": "TEXT_MESSAGE_END", "messageId": "a"}, None)
            seen = []
            async for chunk in stream.follow().iter_json():
                seen.append(chunk)
                if chunk.get("messageId") == "a" and chunk["type"] == "TEXT_MESSAGE_END":
                    break
            assert "content" not in seen[5]
            found, offset = await sessions.materialize_snapshot(chat)
            assert found == [
                {"id": "q", "role": "user", "parts": [{"type": "text", "content": "why?"}]},
                {"id": "a", "role": "assistant", "parts": [{"type": "text", "content": "because"}]},
            ]
            assert offset == (await stream.head()).offset
            assert not (await stream.head()).closed

    play(server, script)


@pytest.mark.parametrize("is_stopped", [True, False])
def test_what_does_not_come_to_its_end_is_ended(server: Server, is_stopped: bool) -> None:
    async def script(client: Client, chat: str) -> None:
        answer = Answer()
        async with (
            ChatSessions(client) as sessions,
            ChatSessions(client) as elsewhere,
            page(app_of(sessions, answer)) as browser,
            page(app_of(elsewhere, answer)) as other,
        ):
            await browser.post(f"/api/chat?id={chat}", json=QUESTION)
            # The name of the stop event, as text, must not stop the response.
            answer.say(*BEGIN, said("durable-streams.stop"), said("be"))
            follower = (await sessions.open(chat)).follow().iter_json()
            while (await anext(follower)).get("delta") != "be":
                pass
            if is_stopped:
                assert (await other.post(f"/api/stop?id={chat}")).status_code == 204
                assert await anext(follower) == STOP
            else:
                answer.say(RuntimeError("broken"))
            assert await anext(follower) == {"type": "TEXT_MESSAGE_END", "messageId": "a"}
            last = await anext(follower)
            assert last["type"] == ("RUN_FINISHED" if is_stopped else "RUN_ERROR")
            assert last.items() >= RUN.items()

    play(server, script)


def test_stop_ends_what_a_process_began_that_was_killed(server: Server) -> None:
    """Regression: every browser showed the chat as busy forever."""

    async def script(client: Client, chat: str) -> None:
        async with ChatSessions(client) as sessions:
            stream = await sessions.open(chat)
            for chunk in (
                *BEGIN,
                {"type": "RUN_STARTED", "runId": "other"},
                {"type": "RUN_FINISHED", "runId": "other"},
            ):
                await stream.append(chunk)
            await sessions.stop_response(chat)
            finished = {"type": "RUN_FINISHED", "finishReason": "stop", **RUN}
            assert (await stream.read()).json()[4:] == [STOP, {"type": "TEXT_MESSAGE_END", "messageId": "a"}, finished]

    play(server, script)


def test_a_question_that_is_asked_again_stands_there_once(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        async with ChatSessions(client) as sessions:
            for number in range(2):
                answer = Answer()
                answer.say({**BEGIN[1], "messageId": f"a{number}"}, None)
                async with page(app_of(sessions, answer, "await")) as browser:
                    await browser.post(f"/api/chat?id={chat}", json=QUESTION)
            found, _ = await sessions.materialize_snapshot(chat)
            assert [each["id"] for each in found] == ["q", "a0", "a1"]
            assert found[0]["parts"] == [{"type": "text", "content": "why?"}]

    play(server, script)


def test_stop_where_nobody_ever_spoke_makes_no_chat(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        async with ChatSessions(client) as sessions:
            assert (await sessions.stop_response(chat)).status_code == 204
        assert [found async for found in client.list(f"sessions/{chat}")] == []

    play(server, script)


def test_an_answer_goes_on_where_its_stream_cannot_be_read(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    tried = asyncio.Event()

    async def refused(*_: object) -> None:
        tried.set()
        raise PermissionDeniedError("this token may only append")

    monkeypatch.setattr(writer, "_until_stopped", refused)

    async def script(client: Client, chat: str) -> None:
        answer = Answer()
        async with ChatSessions(client) as sessions, page(app_of(sessions, answer)) as browser:
            await browser.post(f"/api/chat?id={chat}", json=QUESTION)
            await tried.wait()
            answer.say(*BEGIN, said("x"), None)
        found, _ = await sessions.materialize_snapshot(chat)
        assert found[-1]["parts"] == [{"type": "text", "content": "x"}]

    play(server, script)


def test_who_may_not_answer_before_the_end_waits_for_it(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        answer = Answer()
        answer.say(*BEGIN, said("x"), None)
        async with ChatSessions(client) as sessions, page(app_of(sessions, answer, "await")) as browser:
            assert (await browser.post(f"/api/chat?id={chat}", json=QUESTION)).status_code == 200
            found, _ = await sessions.materialize_snapshot(chat)
            assert found[-1]["parts"] == [{"type": "text", "content": "x"}]

    play(server, script)


def test_a_message_of_a_page_as_events() -> None:
    parts = [{"type": "text", "text": "a"}, {"type": "image"}, {"type": "text", "content": "b"}]
    begin, content, end = message_echo_chunks({"id": "1", "role": "robot", "parts": parts}, 7)
    assert (begin["role"], content["delta"], end["type"]) == ("user", "ab", "TEXT_MESSAGE_END")
    assert {each["messageId"] for each in (begin, content, end)} == {"1"}
    assert {each["timestamp"] for each in (begin, content, end)} == {7}
    assert len(message_echo_chunks({}, 7)) == 2


def test_calls_of_tools_stay_in_the_messages() -> None:
    chunks = [
        {"type": "TEXT_MESSAGE_START", "messageId": "a", "role": "assistant"},
        {"type": "TOOL_CALL_START", "toolCallId": "c", "toolCallName": "look", "parentMessageId": "a"},
        {"type": "TOOL_CALL_ARGS", "toolCallId": "c", "delta": '{"a"'},
        {"type": "TOOL_CALL_ARGS", "toolCallId": "c", "delta": ":1}"},
        {"type": "TOOL_CALL_END", "toolCallId": "c"},
        said("x"),
        {"type": "CUSTOM"},
    ]
    call = {"type": "tool-call", "id": "c", "name": "look", "arguments": '{"a":1}'}
    wanted = [{"id": "a", "role": "assistant", "parts": [call, {"type": "text", "content": "x"}]}]
    assert fold([], chunks) == wanted
    assert fold(fold([], chunks[:3]), chunks[3:]) == wanted
    assert fold(wanted, [{"type": "MESSAGES_SNAPSHOT", "messages": [{"id": "b"}]}]) == [{"id": "b", "parts": []}]
    # AG-UI's own message format, which LangGraph sends at the end of a run.
    function = {"name": "look", "arguments": '{"a":1}'}
    given = {"id": "a", "role": "assistant", "content": "x", "toolCalls": [{"id": "c", "function": function}]}
    text = {"type": "text", "content": "x"}
    assert fold([], [{"type": "MESSAGES_SNAPSHOT", "messages": [given]}]) == [{**wanted[0], "parts": [text, call]}]
    assert fold([], [{"type": "MESSAGES_SNAPSHOT", "messages": wanted}]) == wanted


def test_what_a_graph_says_to_itself_is_not_for_pages(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        answer = Answer()
        answer.say(*BEGIN, {"type": "RAW", "event": "prompt"}, {**said("x"), "rawEvent": "prompt"}, None)
        async with ChatSessions(client) as sessions, page(app_of(sessions, answer, "await")) as browser:
            await browser.post(f"/api/chat?id={chat}", json=QUESTION)
            found = (await (await sessions.open(chat)).read()).json()
            assert found[-1] == {"type": "TEXT_MESSAGE_CONTENT", "messageId": "a", "delta": "x"}
            assert not [chunk for chunk in found if chunk["type"] == "RAW"]

    play(server, script)


def test_only_what_is_there_twice_is_left_out() -> None:
    assert sanitize_chunk(said("x")) == {"type": "TEXT_MESSAGE_CONTENT", "messageId": "a", "delta": "x"}
    assert sanitize_chunk({"type": "TEXT_MESSAGE_CONTENT", "content": "x"})["content"] == "x"
