"""``UIMessageStreams``: the routes for Vercel's AI SDK."""

import math
from datetime import date
from typing import Any

import httpx
import pytest
from fastapi import FastAPI
from starlette.responses import Response

from durable_streams_client import Client
from durable_streams_client.ai import UIMessageStreams
from tests.client.ai.apps import FakeResponse, browser_for, chat_client, read_until_closed
from tests.support.server_process import Server

pytestmark = [pytest.mark.integration, pytest.mark.loop("asyncio", timeout_s=60)]

READ_URL = "/streams"


def make_app(chats: UIMessageStreams, model_responses: list[FakeResponse], mode: Any = "immediate") -> FastAPI:
    app = FastAPI()

    @app.post("/api/chat")
    async def chat(body: dict[str, Any]) -> Response:
        return await chats.ui_message_stream_response(body["id"], model_responses.pop(0), mode=mode)

    @app.get("/api/chat/{chat}/stream")
    async def resume(chat: str) -> Response:
        return await chats.resume_response(chat)

    @app.post("/api/chat/{chat}/stop")
    async def stop(chat: str) -> Response:
        return await chats.stop_response(chat)

    return app


def stream_path(response: Any) -> str:
    """Return the path of the stream that the response points to."""
    url: str = response.json()["streamUrl"]
    assert response.headers["location"] == url
    return url.removeprefix(f"{READ_URL}/")


async def test_response_is_resumable_until_complete(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        model_response = FakeResponse()
        async with (
            UIMessageStreams(client, READ_URL) as chats,
            browser_for(make_app(chats, [model_response, FakeResponse()])) as browser,
        ):
            assert (await browser.get(f"/api/chat/{chat}/stream")).status_code == 204
            created = await browser.post("/api/chat", json={"id": chat})
            assert (created.status_code, created.headers["cache-control"]) == (201, "no-store")
            model_response.emit({"type": "start"}, 'data: {"type":"finish"}\n\n')
            resumed = await browser.get(f"/api/chat/{chat}/stream")
            assert (resumed.status_code, stream_path(resumed)) == (200, stream_path(created))
            model_response.emit({"text": "half an emoji: \ud83d"}, None)
            assert await read_until_closed(client, stream_path(created)) == [
                {"type": "start"},
                {"type": "finish"},
                {"text": "half an emoji: \ud83d"},
            ]
            assert (await browser.get(f"/api/chat/{chat}/stream")).status_code == 204
            newer = await browser.post("/api/chat", json={"id": chat})
            assert (
                stream_path(await browser.get(f"/api/chat/{chat}/stream")) == stream_path(newer) != stream_path(created)
            )
            await browser.post(f"/api/chat/{chat}/stop")


async def test_error_chunk_hides_exception_text(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        model_response = FakeResponse()
        async with (
            UIMessageStreams(client, READ_URL) as chats,
            browser_for(make_app(chats, [model_response])) as browser,
        ):
            created = await browser.post("/api/chat", json={"id": chat})
            model_response.emit({"type": "start"}, RuntimeError("the key sk-123 is wrong"))
            start, error = await read_until_closed(client, stream_path(created))
            assert (start, error["type"]) == ({"type": "start"}, "error")
            assert "sk-123" not in error["errorText"]


@pytest.mark.parametrize("chunk", [{"at": date(2026, 1, 1)}, {"score": math.nan}])
async def test_unserializable_chunk_ends_response(server: Server, chunk: dict[str, Any]) -> None:
    """Regression: no error chunk was written, so readers waited forever."""
    async with chat_client(server) as (client, chat):
        model_response = FakeResponse()
        async with (
            UIMessageStreams(client, READ_URL) as chats,
            browser_for(make_app(chats, [model_response])) as browser,
        ):
            created = await browser.post("/api/chat", json={"id": chat})
            model_response.emit({"type": "start"}, chunk)
            start, error = await read_until_closed(client, stream_path(created))
            assert (start, error["type"]) == ({"type": "start"}, "error")
            assert (await browser.get(f"/api/chat/{chat}/stream")).status_code == 204


async def test_stop_aborts_older_concurrent_response(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        slow, fast = FakeResponse(), FakeResponse()
        async with UIMessageStreams(client, READ_URL) as chats, browser_for(make_app(chats, [slow, fast])) as browser:
            first, second = [await browser.post("/api/chat", json={"id": chat}) for _ in range(2)]
            fast.emit(None)
            assert await read_until_closed(client, stream_path(second)) == []
            assert (await browser.get(f"/api/chat/{chat}/stream")).status_code == 204
            await browser.post(f"/api/chat/{chat}/stop")
            assert await read_until_closed(client, stream_path(first)) == [{"type": "abort"}]


async def test_any_process_can_stop_response(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        stopped_locally, stopped_remotely = FakeResponse(), FakeResponse()
        async with (
            UIMessageStreams(client, READ_URL) as chats,
            UIMessageStreams(client, READ_URL) as other_chats,
            browser_for(make_app(chats, [stopped_locally, stopped_remotely])) as browser,
            browser_for(make_app(other_chats, [])) as other_browser,
        ):
            for model_response, stopper in ((stopped_locally, browser), (stopped_remotely, other_browser)):
                created = await browser.post("/api/chat", json={"id": chat})
                model_response.emit({"type": "start"})
                async for _ in client.stream(stream_path(created)).consume():
                    break
                assert (await stopper.post(f"/api/chat/{chat}/stop")).status_code == 204
                model_response.emit({"type": "late"})
                await model_response.ended.wait()
                assert await read_until_closed(client, stream_path(created)) == [{"type": "start"}, {"type": "abort"}]
            assert (await browser.post(f"/api/chat/{chat}/stop")).status_code == 204


async def test_shutdown_writes_abort_chunk(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        model_response = FakeResponse()
        async with (
            UIMessageStreams(client, READ_URL, drain_timeout_s=0.1) as chats,
            browser_for(make_app(chats, [model_response])) as browser,
        ):
            created = await browser.post("/api/chat", json={"id": chat})
            model_response.emit({"type": "start"})
        assert model_response.ended.is_set()
        assert await read_until_closed(client, stream_path(created)) == [{"type": "start"}, {"type": "abort"}]


async def test_await_mode_returns_final_offset(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        model_response = FakeResponse()
        model_response.emit({"type": "start"}, {"type": "done"}, None)
        async with (
            UIMessageStreams(client, READ_URL) as chats,
            browser_for(make_app(chats, [model_response], "await")) as browser,
        ):
            created = await browser.post("/api/chat", json={"id": chat})
            assert created.status_code == 200
            stored = await client.stream(stream_path(created)).read()
            assert (stored.closed, stored.next_offset) == (True, created.json()["finalOffset"])
            assert stored.json() == [{"type": "start"}]  # pydantic-ai's "done" chunk is dropped.


@pytest.mark.parametrize("suffix", [":ä %41?#", "/a", "/../b", "\n"])
async def test_any_chat_id_is_readable_and_separate(server: Server, suffix: str) -> None:
    async with (
        chat_client(server) as (client, chat),
        UIMessageStreams(client, f"{server.url}/v1/stream", drain_timeout_s=0) as chats,
        httpx.AsyncClient() as browser,
    ):
        created = await chats.ui_message_stream_response(chat + suffix, FakeResponse())
        assert (await browser.get(created.headers["location"])).status_code == 200
        assert (await chats.resume_response(chat + suffix)).status_code == 200
        assert (await chats.resume_response(chat)).status_code == 204


@pytest.mark.parametrize(
    ("chunk", "last_message_id", "status"),
    [
        ({"type": "start", "messageId": "answer"}, "question", 200),
        ({"type": "start", "messageId": "answer"}, "answer", 204),
        ({"type": "start"}, "question", 204),
        (RuntimeError("no model"), "question", 200),
    ],
)
async def test_replays_finished_response_that_page_lacks(
    server: Server, chunk: Any, last_message_id: str, status: int
) -> None:
    async with chat_client(server) as (client, chat):
        model_response = FakeResponse()
        model_response.emit(chunk, None)
        async with UIMessageStreams(client, READ_URL) as chats:
            await chats.ui_message_stream_response(chat, model_response)
        assert (await chats.resume_response(chat, last_message_id=last_message_id)).status_code == status


async def test_lease_ends_response_of_dead_writer(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        async with Client(server.url) as dying_client:
            chats = UIMessageStreams(dying_client, "", lease_duration_s=1, format_error=lambda error: error.code)
            created = await chats.ui_message_stream_response(chat, FakeResponse())
        chunks = await read_until_closed(client, created.headers["location"].removeprefix("/"))
        assert chunks == [{"type": "error", "errorText": "lease_expired"}]
