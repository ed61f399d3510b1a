"""``UIMessageStreams``: the routes for Vercel's AI SDK."""

import math
from datetime import date
from typing import Any

import pytest
from fastapi import FastAPI
from starlette.responses import Response

from durable_streams_client import Client
from durable_streams_client.ai import UIMessageStreams
from tests.client.ai.apps import Answer, messages, page, play
from tests.support.server_process import Server

pytestmark = pytest.mark.integration

READ = "/streams"


def app_of(chats: UIMessageStreams, answers: list[Answer], mode: Any = "immediate") -> FastAPI:
    app = FastAPI()

    @app.post("/api/chat")
    async def chat(body: dict[str, Any]) -> Response:
        return await chats.ui_message_stream_response(body["id"], answers.pop(0), mode=mode)

    @app.get("/api/chat/{chat}/stream")
    async def resume(chat: str) -> Response:
        return await chats.resume_response(chat)

    @app.post("/api/chat/{chat}/stop")
    async def stop(chat: str) -> Response:
        return await chats.stop_response(chat)

    return app


def where(response: Any) -> str:
    """Return the path of the stream that the response points to."""
    url: str = response.json()["streamUrl"]
    assert response.headers["location"] == url
    return url.removeprefix(f"{READ}/")


def test_an_answer_is_found_again_until_it_is_complete(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        answer = Answer()
        async with UIMessageStreams(client, READ) as chats, page(app_of(chats, [answer, Answer()])) as browser:
            assert (await browser.get(f"/api/chat/{chat}/stream")).status_code == 204
            asked = await browser.post("/api/chat", json={"id": chat})
            assert (asked.status_code, asked.headers["cache-control"]) == (201, "no-store")
            answer.say({"type": "start"}, 'data: {"type":"finish"}\n\n')
            again = await browser.get(f"/api/chat/{chat}/stream")
            assert (again.status_code, where(again)) == (200, where(asked))
            answer.say({"text": "half an emoji: \ud83d"}, None)
            assert await messages(client, where(asked)) == [
                {"type": "start"},
                {"type": "finish"},
                {"text": "half an emoji: \ud83d"},
            ]
            assert (await browser.get(f"/api/chat/{chat}/stream")).status_code == 204
            newer = await browser.post("/api/chat", json={"id": chat})
            assert where(await browser.get(f"/api/chat/{chat}/stream")) == where(newer) != where(asked)
            await browser.post(f"/api/chat/{chat}/stop")

    play(server, script)


def test_an_answer_that_breaks_off_says_so_and_not_why(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        answer = Answer()
        async with UIMessageStreams(client, READ) as chats, page(app_of(chats, [answer])) as browser:
            asked = await browser.post("/api/chat", json={"id": chat})
            answer.say({"type": "start"}, RuntimeError("the key sk-123 is wrong"))
            start, error = await messages(client, where(asked))
            assert (start, error["type"]) == ({"type": "start"}, "error")
            assert "sk-123" not in error["errorText"]

    play(server, script)


@pytest.mark.parametrize("chunk", [{"at": date(2026, 1, 1)}, {"score": math.nan}])
def test_a_chunk_that_cannot_be_stored_ends_the_answer(server: Server, chunk: dict[str, Any]) -> None:
    """Regression: no error chunk was written, so readers waited forever."""

    async def script(client: Client, chat: str) -> None:
        answer = Answer()
        async with UIMessageStreams(client, READ) as chats, page(app_of(chats, [answer])) as browser:
            asked = await browser.post("/api/chat", json={"id": chat})
            answer.say({"type": "start"}, chunk)
            start, error = await messages(client, where(asked))
            assert (start, error["type"]) == ({"type": "start"}, "error")
            assert (await browser.get(f"/api/chat/{chat}/stream")).status_code == 204

    play(server, script)


def test_what_two_tabs_asked_for_is_stopped_together(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        slow, quick = Answer(), Answer()
        async with UIMessageStreams(client, READ) as here, page(app_of(here, [slow, quick])) as browser:
            first, second = [await browser.post("/api/chat", json={"id": chat}) for _ in range(2)]
            quick.say(None)
            assert await messages(client, where(second)) == []
            # The older stream is not resumed: it would stay open forever if its writer had been killed.
            assert (await browser.get(f"/api/chat/{chat}/stream")).status_code == 204
            await browser.post(f"/api/chat/{chat}/stop")
            assert await messages(client, where(first)) == [{"type": "abort"}]

    play(server, script)


def test_any_process_stops_it(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        mine, theirs = Answer(), Answer()
        async with (
            UIMessageStreams(client, READ) as here,
            UIMessageStreams(client, READ) as elsewhere,
            page(app_of(here, [mine, theirs])) as browser,
            page(app_of(elsewhere, [])) as other,
        ):
            for answer, stops in ((mine, browser), (theirs, other)):
                asked = await browser.post("/api/chat", json={"id": chat})
                answer.say({"type": "start"})
                async for _ in client.stream(where(asked)).follow():
                    break
                assert (await stops.post(f"/api/chat/{chat}/stop")).status_code == 204
                answer.say({"type": "late"})
                await answer.ended.wait()
                assert await messages(client, where(asked)) == [{"type": "start"}, {"type": "abort"}]
            assert (await browser.post(f"/api/chat/{chat}/stop")).status_code == 204

    play(server, script)


def test_the_end_of_the_application_is_no_end_without_a_word(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        answer = Answer()
        async with UIMessageStreams(client, READ, drain_s=0.1) as chats, page(app_of(chats, [answer])) as browser:
            asked = await browser.post("/api/chat", json={"id": chat})
            answer.say({"type": "start"})
        assert answer.ended.is_set()
        assert await messages(client, where(asked)) == [{"type": "start"}, {"type": "abort"}]

    play(server, script)


def test_a_response_may_stay_open_until_all_is_written(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        answer = Answer()
        answer.say({"type": "start"}, {"type": "done"}, None)
        async with UIMessageStreams(client, READ) as chats, page(app_of(chats, [answer], "await")) as browser:
            asked = await browser.post("/api/chat", json={"id": chat})
            assert asked.status_code == 200
            written = await client.stream(where(asked)).read()
            assert (written.closed, written.next_offset) == (True, asked.json()["finalOffset"])
            assert written.json() == [{"type": "start"}]  # pydantic-ai's "done" chunk is dropped.

    play(server, script)


def test_ids_of_chats_do_not_meet(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        answers = [Answer(), Answer()]
        async with UIMessageStreams(client, READ, drain_s=0) as chats, page(app_of(chats, answers)) as browser:
            await browser.post("/api/chat", json={"id": f"{chat}/a/../b"})
            assert (await browser.get(f"/api/chat/{chat}/stream")).status_code == 204

    play(server, script)
