"""``dispatch_request`` in a FastAPI application. tests/contract has the behaviour that TypeScript shares."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Annotated, Any
from urllib.parse import quote

import httpx
import pytest
from fastapi import Depends, FastAPI, Header, HTTPException, Request, Response

from durable_streams_client import Stream
from durable_streams_client.ai import AiSdkChats, GenerateContext, TanStackChats, ag_ui_events, ui_message_chunks
from tests.client.ai.apps import browser_for, wait_until_idle
from tests.client.ai.chats.test_user_limits import each_backend, open_backend, question
from tests.client.integrations.embedded import virtual_time_client
from tests.support.chats import TENANT, Helper, dispatch, post_messages, read_prompt

pytestmark = [pytest.mark.loop("virtual", timeout_s=3600), pytest.mark.usefixtures("inline_threads")]

METHODS = ["GET", "POST", "DELETE"]


def answer(chats: Helper, context: GenerateContext, text: str) -> Any:
    async def call_model() -> AsyncIterator[Any]:
        yield {"choices": [{"index": 0, "delta": {"content": text}, "finish_reason": "stop"}]}

    if isinstance(chats, TanStackChats):
        return ag_ui_events(call_model(), context.chat_id)
    return ui_message_chunks(call_model())


def create_app(chats: Helper, route: str) -> FastAPI:
    app = FastAPI()

    @app.api_route(route, methods=METHODS)
    async def chat(request: Request) -> Response:
        return await chats.dispatch_request(request, lambda context: answer(chats, context, "Hello"), user=TENANT)

    return app


async def ask(browser: httpx.AsyncClient, chats: Helper, api: str, chat_id: str) -> httpx.Response:
    url = api if isinstance(chats, AiSdkChats) else f"{api}/{quote(chat_id, safe='')}"
    response = await browser.post(url, json={"id": chat_id, "messages": [question(chats, "Hi")]})
    await wait_until_idle()
    return response


async def read_texts(chats: Helper, chat_id: str) -> list[str]:
    return [message["content"] for message in await read_prompt(chats, chat_id)]


async def assert_serves_chat(browser: httpx.AsyncClient, chats: Helper, api: str, chat_id: str = "chat") -> None:
    """Create, list, load and delete a chat."""
    url = f"{api}/{quote(chat_id, safe='')}"
    assert (await ask(browser, chats, api, chat_id)).is_success
    assert await read_texts(chats, chat_id) == ["Hi", "Hello"]
    assert [chat["id"] for chat in (await browser.get(api or "/")).json()["chats"]] == [chat_id]
    assert (await browser.get(url)).json()["messages"] == await chats.messages(chat_id, tenant=TENANT)
    assert (await browser.delete(url)).status_code == 204
    assert await chats.list_chats(tenant=TENANT) == []


@each_backend
async def test_dependencies_supply_login_and_values_for_generate(backend: type[Helper]) -> None:
    app = FastAPI()

    async def authenticate(authorization: Annotated[str, Header()] = "") -> str:
        if not authorization:
            raise HTTPException(401)
        return authorization

    @app.api_route("/teams/{team}/chat{path:path}", methods=METHODS)
    async def chat(request: Request, team: str, user: Annotated[str, Depends(authenticate)]) -> Response:
        def generate(context: GenerateContext) -> Any:
            assert context.request is request
            return answer(chats, context, f"Hello, {user} of {team}")

        return await chats.dispatch_request(request, generate, user=user, tenant=team)

    api = f"/teams/{TENANT}/chat"
    async with open_backend(backend) as chats, browser_for(app) as browser:
        assert (await ask(browser, chats, api, "chat")).status_code == 401
        browser.headers["Authorization"] = "bob"
        assert (await ask(browser, chats, api, "chat")).is_success
        assert await read_texts(chats, "chat") == ["Hi", f"Hello, bob of {TENANT}"]


@each_backend
@pytest.mark.parametrize(
    ("route", "api"),
    [
        ("/teams/{team}/chat{path:path}", "/teams/r%C3%A9d%20team/chat"),
        ("/api/chat/{path:path}", "/api/chat"),
        ("/{path:path}", ""),
    ],
)
async def test_serves_chats_under_any_route(backend: type[Helper], route: str, api: str) -> None:
    async with open_backend(backend) as chats, browser_for(create_app(chats, route)) as browser:
        browser.follow_redirects = True  # FastAPI redirects to the route's trailing slash.
        await assert_serves_chat(browser, chats, api)


@each_backend
async def test_serves_chats_in_mounted_application(backend: type[Helper]) -> None:
    app = FastAPI()
    async with open_backend(backend) as chats, browser_for(app) as browser:
        app.mount("/v1/ai", create_app(chats, "/chat{path:path}"))
        await assert_serves_chat(browser, chats, "/v1/ai/chat", "a/b")


@each_backend
@pytest.mark.parametrize("api", ["/proxy/api/chat", "/api/chat"], ids=["prefix in path", "prefix stripped"])
async def test_serves_chats_under_root_path(backend: type[Helper], api: str) -> None:
    async with open_backend(backend) as chats:
        transport = httpx.ASGITransport(create_app(chats, "/api/chat{path:path}"), root_path="/proxy")
        async with httpx.AsyncClient(transport=transport, base_url="http://app") as browser:
            await assert_serves_chat(browser, chats, api, "a/b")


@each_backend
async def test_serves_chats_behind_middleware_that_strips_prefix(backend: type[Helper]) -> None:
    async def strip_prefix(scope: Any, receive: Any, send: Any) -> None:
        app = create_app(chats, "/api/chat{path:path}")
        await app({**scope, "path": scope["path"].removeprefix("/v1")}, receive, send)

    async with open_backend(backend) as chats, browser_for(strip_prefix) as browser:
        await assert_serves_chat(browser, chats, "/v1/api/chat", "a/b")


@each_backend
async def test_poll_ends_when_page_disconnects(backend: type[Helper]) -> None:
    async with open_backend(backend) as chats:
        version = json.loads(bytes((await dispatch(chats, "GET")).body))["version"]
        messages = asyncio.Queue[Any]()
        polling = asyncio.create_task(dispatch(chats, "GET", query={"after": version}, messages=messages))
        await wait_until_idle()
        assert not polling.done()
        messages.put_nowait({"type": "http.disconnect"})
        await wait_until_idle()
        assert polling.done()


@each_backend
@pytest.mark.parametrize("chat_id", ["a/b", "a/stream", "a/events", "/", "a%2Fb", "ä ?#"])
async def test_chat_id_is_one_segment_of_path(backend: type[Helper], chat_id: str) -> None:
    async with open_backend(backend) as chats, browser_for(create_app(chats, "/api/chat{path:path}")) as browser:
        await assert_serves_chat(browser, chats, "/api/chat", chat_id)


@each_backend
async def test_does_not_serve_path_that_only_starts_like_route(backend: type[Helper]) -> None:
    async with open_backend(backend) as chats, browser_for(create_app(chats, "/api/chat{path:path}")) as browser:
        assert (await browser.get("/api/chatter")).status_code == 404


@each_backend
async def test_route_without_path_parameter_raises(backend: type[Helper]) -> None:
    async with open_backend(backend) as chats, browser_for(create_app(chats, "/api/chat")) as browser:
        with pytest.raises(TypeError, match=r'must end with "{path:path}"'):
            await browser.get("/api/chat")


@each_backend
async def test_request_that_is_cancelled_during_its_commit_gets_its_answer(
    backend: type[Helper], monkeypatch: pytest.MonkeyPatch
) -> None:
    finished: list[Any] = []
    append = Stream.append

    async def append_and_cancel(*args: Any, **options: Any) -> Any:
        monkeypatch.setattr(Stream, "append", append)
        result = await append(*args, **options)
        sending.cancel()
        await wait_until_idle()
        return result

    async with virtual_time_client() as client:
        async with backend(client) as chats:
            monkeypatch.setattr(Stream, "append", append_and_cancel)
            body = {"messages": [question(chats, "Hi")]}
            sending = asyncio.create_task(
                post_messages(
                    chats, "chat", body, lambda context: answer(chats, context, "Hello"), on_finish=finished.append
                )
            )
            with pytest.raises(asyncio.CancelledError):
                await sending
        assert [context.status for context in finished] == ["finished"]
        assert await read_texts(chats, "chat") == ["Hi", "Hello"]


@each_backend
async def test_poll_that_web_server_cancels_ends_as_at_its_timeout(backend: type[Helper]) -> None:
    async with open_backend(backend) as chats:
        version = json.loads(bytes((await dispatch(chats, "GET")).body))["version"]
        polling = asyncio.create_task(dispatch(chats, "GET", query={"after": version}))
        await wait_until_idle()
        assert polling.cancel()
        assert (await polling).status_code == 204
