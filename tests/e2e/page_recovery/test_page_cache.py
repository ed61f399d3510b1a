"""A page in Chromium's back/forward cache holds no connection, and continues exactly when it is restored."""

import asyncio
import contextlib
import functools
import json
import subprocess
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import httpx
import pytest
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from durable_streams_client import Client
from durable_streams_client.ai import AiSdkChats, TanStackChats
from tests.e2e.chromium import Reports, serve_pages
from tests.e2e.devtools import Tab, running_browser
from tests.support import npm
from tests.support.asgi_server import serving
from tests.support.server_process import LOOPBACK, Server, running_server

pytestmark = pytest.mark.nightly(part="browser")

FRAMEWORKS_PROJECT = npm.ROOT / "tests" / "client" / "js" / "frameworks"
PAGE_COUNT = 9
"""More than the six pages that Chromium caches, and than its six connections to a host."""

Source = tuple[str, Callable[[str], Awaitable[None]]]
"""The URL that the pages read, and a function that adds a word. The text starts with ``one``."""


@functools.cache
def bundle_page() -> str:
    source = Path(__file__).with_name("cached_page.mjs")
    command = [str(npm.packages() / "node_modules" / ".bin" / "esbuild"), source.name, "--bundle", "--minify"]
    env = npm.environment() | {"NODE_PATH": str(npm.packages(FRAMEWORKS_PROJECT) / "node_modules")}
    with npm.workspace(source) as folder:
        return subprocess.check_output(command, cwd=folder, env=env, text=True, timeout=60)


@contextlib.asynccontextmanager
async def serving_stream(node: Server) -> AsyncIterator[Source]:
    root = f"{node.url}/v1/stream/"
    async with httpx.AsyncClient(base_url=root) as http:

        async def add_word(word: str) -> None:
            (await http.post("words", json=word)).raise_for_status()

        (await http.put("words", json="one")).raise_for_status()
        yield root, add_word


class Model:
    """A model whose answers all have the same words, and stay in flight until ``finish`` is called."""

    def __init__(self) -> None:
        self._answers: list[asyncio.Queue[str | None]] = []

    async def add_word(self, word: str) -> None:
        for answer in self._answers:
            await answer.put(word)

    def finish(self) -> None:
        for answer in self._answers:
            answer.put_nowait(None)

    async def generate_chunks(self, _context: object) -> AsyncIterator[dict[str, Any]]:
        yield {"type": "text-start", "id": "1"}
        async for word in self._generate_words():
            yield {"type": "text-delta", "id": "1", "delta": word}
        yield {"type": "text-end", "id": "1"}

    async def generate_events(self, _context: object) -> AsyncIterator[dict[str, Any]]:
        run = {"threadId": "thread", "runId": uuid.uuid4().hex}
        message = {"messageId": uuid.uuid4().hex}
        yield {"type": "RUN_STARTED", **run}
        yield {"type": "TEXT_MESSAGE_START", "role": "assistant", **message}
        async for word in self._generate_words():
            yield {"type": "TEXT_MESSAGE_CONTENT", "delta": word, **message}
        yield {"type": "TEXT_MESSAGE_END", **message}
        yield {"type": "RUN_FINISHED", **run}

    async def _generate_words(self) -> AsyncIterator[str]:
        answer: asyncio.Queue[str | None] = asyncio.Queue()
        self._answers.append(answer)
        yield "one"
        while word := await answer.get():
            yield word


@contextlib.asynccontextmanager
async def serving_chats(node: Server, reader: str) -> AsyncIterator[Source]:
    model = Model()
    async with contextlib.AsyncExitStack() as stack:
        client = await stack.enter_async_context(Client(f"{LOOPBACK}:{node.ports['grpc']}"))
        ai_sdk = await stack.enter_async_context(AiSdkChats(client))
        tanstack = await stack.enter_async_context(TanStackChats(client))

        async def dispatch(request: Request) -> Response:
            if reader == "ai-sdk":
                return await ai_sdk.dispatch_request(request, model.generate_chunks, user="ann")
            return await tanstack.dispatch_request(request, model.generate_events, user="ann")

        routes = [Route("/chat{path:path}", dispatch, methods=["GET", "POST"])]
        cors = Middleware(
            CORSMiddleware, allow_origins=["*"], allow_methods=["*"], allow_headers=["*"], expose_headers=["*"]
        )
        _, url = await stack.enter_async_context(serving(Starlette(routes=routes, middleware=[cors])))
        stack.callback(model.finish)
        yield f"{url}/chat", model.add_word


async def wait_for_page(tab: Tab, number: int) -> None:
    # A link that is followed before the page has loaded can replace the entry in the history.
    await tab.wait_until(f"location.search === '?{number}' && document.readyState === 'complete'")


@pytest.mark.parametrize("reader", ["connect", "ai-sdk", "tanstack"])
async def test_cached_pages_hold_no_connection_and_continue_when_restored(tmp_path: Path, reader: str) -> None:
    script = bundle_page()
    async with contextlib.AsyncExitStack() as stack:
        node = stack.enter_context(running_server("--in-memory"))
        source = serving_stream(node) if reader == "connect" else serving_chats(node, reader)
        url, add_word = await stack.enter_async_context(source)
        origin = stack.enter_context(serve_pages(Reports()))
        browser = await stack.enter_async_context(running_browser(tmp_path))
        tab = await browser.open_tab(f"{origin}/blank.html?1")
        for number in range(1, PAGE_COUNT + 1):
            await wait_for_page(tab, number)
            await tab.evaluate(script)
            await tab.evaluate(f"window.getTexts = readers[{json.dumps(reader)}]('{url}', 'chat-{number}')")
            await tab.wait_until("getTexts().at(-1) === 'one'")
            if number < PAGE_COUNT:
                await tab.evaluate(f"followLink('?{number + 1}')")

        await add_word(" two")
        await tab.wait_until("getTexts().at(-1) === 'one two'")
        await tab.evaluate("history.back()")
        await wait_for_page(tab, PAGE_COUNT - 1)
        # The variable is undefined if the browser has loaded the page again instead of restoring it.
        assert await tab.evaluate("window.openRequestsAtFreeze") == 0

        await tab.wait_until("getTexts().at(-1) === 'one two'")
        await add_word(" three")
        await tab.wait_until("getTexts().at(-1) === 'one two three'")
        questions = [] if reader == "connect" else ["Count."]
        assert await tab.evaluate("getTexts()") == [*questions, "one two three"]
        assert await tab.evaluate("errors") == []
