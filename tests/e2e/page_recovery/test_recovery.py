"""A page of another origin, with tokens, recovers in Chromium or reports that it has stopped."""

import asyncio
import contextlib
import functools
import json
import subprocess
from collections.abc import AsyncIterator
from dataclasses import dataclass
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

from durable_streams_client import Client, tokens
from durable_streams_client.ai import AiSdkChats
from tests.e2e.chromium import Reports, serve_pages
from tests.e2e.console.harness import SIGNING_KEY, write_auth_file
from tests.e2e.devtools import Tab, running_browser
from tests.support import npm
from tests.support.asgi_server import serving
from tests.support.server_process import LOOPBACK, Server, running_server

pytestmark = pytest.mark.nightly(part="browser")

AI_SDK_PROJECT = npm.ROOT / "tests" / "interop" / "ai_sdk"
ADMIN_TOKEN = tokens.mint(SIGNING_KEY, all="*")


class Proxy:
    """A TCP proxy whose connections can die silently, as they do when a device moves to another network."""

    def __init__(self, target_url: str) -> None:
        self.url = ""
        self._target_port = httpx.URL(target_url).port
        self._is_down = False
        self._writers: list[asyncio.StreamWriter] = []
        self._dead_writers: set[asyncio.StreamWriter] = set()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Proxy]:
        tasks: list[asyncio.Task[None]] = []

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._writers.append(writer)
            tasks.append(asyncio.create_task(self._serve(reader, writer)))

        async with await asyncio.start_server(accept, LOOPBACK, 0) as server:
            self.url = f"http://{LOOPBACK}:{server.sockets[0].getsockname()[1]}"
            try:
                yield self
            finally:
                server.close()
                self.go_offline()
                await asyncio.gather(*tasks)

    def kill_connections(self) -> None:
        """Discard all further data of the existing connections, without closing them."""
        self._dead_writers.update(self._writers)

    def go_offline(self) -> None:
        self._is_down = True
        for writer in self._writers:
            writer.transport.abort()

    def go_online(self) -> None:
        self._is_down = False

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        target_reader, target_writer = await asyncio.open_connection(LOOPBACK, self._target_port)
        self._writers.append(target_writer)
        if self._is_down:
            self.go_offline()
        await asyncio.gather(self._forward(reader, target_writer), self._forward(target_reader, writer))

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                if writer not in self._dead_writers and not writer.is_closing():
                    writer.write(data)
        if writer not in self._dead_writers:
            writer.close()


@dataclass
class Page:
    """A tab with the variables ``page`` and ``editor``. It reaches the node through ``proxy``."""

    tab: Tab
    node: Server
    proxy: Proxy
    admin: httpx.AsyncClient
    scopes: list[str]
    """The prefixes that the page's next token allows."""

    async def run(self, statements: str) -> None:
        await self.tab.evaluate(f"(async () => {{ {statements} }})()")


@functools.cache
def bundle_page() -> str:
    source = Path(__file__).with_name("page.mjs")
    command = [str(npm.packages() / "node_modules" / ".bin" / "esbuild"), source.name, "--bundle"]
    env = npm.environment() | {"NODE_PATH": str(npm.packages(AI_SDK_PROJECT) / "node_modules")}
    with npm.workspace(source) as folder:
        return subprocess.check_output(command, cwd=folder, env=env, text=True, timeout=60)


@contextlib.asynccontextmanager
async def open_page(tmp_path: Path) -> AsyncIterator[Page]:
    scopes = ["db", "tenants/ann/", "yjs/test/own"]
    async with contextlib.AsyncExitStack() as stack:
        node = stack.enter_context(running_server("--in-memory", auth_file=str(write_auth_file(tmp_path))))
        headers = {"authorization": f"Bearer {ADMIN_TOKEN}"}
        admin = await stack.enter_async_context(httpx.AsyncClient(base_url=node.url, headers=headers))
        (await admin.put("/v1/stream/db", json=[])).raise_for_status()
        proxy = await stack.enter_async_context(Proxy(node.url).running())
        origin = stack.enter_context(serve_pages(Reports(), lambda: tokens.mint(SIGNING_KEY, all=scopes)))
        browser = await stack.enter_async_context(running_browser(tmp_path))
        tab = await browser.open_tab(f"{origin}/blank.html")
        await tab.wait_until(f"location.origin === {json.dumps(origin)} && document.body")
        await tab.evaluate(bundle_page())
        result = Page(tab, node, proxy, admin, scopes)
        await result.run(f"window.page = await openPage('{proxy.url}/v1/stream/', 'db')")
        await result.run("window.editor = await page.openDocument('own')")
        await tab.wait_until("page.connection.state === 'connected'")
        yield result


def create_backend(chats: AiSdkChats, root: str, may_finish: asyncio.Event) -> Starlette:
    """Return a chat backend whose answers pause after their first word. The chat ``direct`` is read from ``root``."""

    async def generate(_context: object) -> AsyncIterator[dict[str, Any]]:
        yield {"type": "text-start", "id": "1"}
        yield {"type": "text-delta", "id": "1", "delta": "one"}
        await may_finish.wait()
        yield {"type": "text-delta", "id": "1", "delta": " two"}
        yield {"type": "text-end", "id": "1"}

    async def dispatch(request: Request) -> Response:
        is_direct = request.url.path == "/chat" and (await request.json())["id"] == "direct"
        return await chats.dispatch_request(request, generate, user="ann", read_url=root if is_direct else None)

    routes = [Route("/chat{path:path}", dispatch, methods=["GET", "POST"])]
    cors = Middleware(CORSMiddleware, allow_origins=["*"], allow_methods=["*"], allow_headers=["*"])
    return Starlette(routes=routes, middleware=[cors])


async def test_reads_and_writes_recover_from_dead_connections(tmp_path: Path) -> None:
    """Regression: each retry took another dead connection from the browser's pool, and an append never timed out."""
    async with open_page(tmp_path) as page:
        await page.run("window.viewer = await page.openDocument('own')")
        await page.run(f"await fillPool('{page.proxy.url}/durable-streams.js')")
        page.proxy.kill_connections()
        await page.run("editor.text.insert(0, 'a'); window.write = page.db.actions.add('a')")
        await page.tab.wait_until("`${viewer.text}` === 'a' && editor.session.state === 'synced'")
        await page.tab.wait_until("write.state === 'completed'")
        assert len((await page.admin.get("/v1/stream/db")).json()) == 1


async def test_live_read_needs_one_retry_after_all_connections_have_died(tmp_path: Path) -> None:
    async with open_page(tmp_path) as page:
        await page.run(f"await fillPool('{page.proxy.url}/durable-streams.js')")
        page.proxy.kill_connections()
        await page.admin.post(
            "/v1/stream/db", json={"type": "row", "key": "a", "value": {}, "headers": {"operation": "insert"}}
        )
        await page.tab.wait_until("page.db.collections.rows.has('a')")
        assert (
            await page.tab.evaluate("page.retries.filter((message) => message.endsWith('does not respond')).length")
            == 1
        )


async def test_answers_continue_after_all_connections_have_died(tmp_path: Path) -> None:
    async with open_page(tmp_path) as page:
        root = f"{page.proxy.url}/v1/stream/"
        may_finish = asyncio.Event()
        async with contextlib.AsyncExitStack() as stack:
            client = await stack.enter_async_context(Client(f"{LOOPBACK}:{page.node.ports['grpc']}", token=ADMIN_TOKEN))
            chats = await stack.enter_async_context(AiSdkChats(client))
            _, backend_url = await stack.enter_async_context(serving(create_backend(chats, root, may_finish)))
            backend = await stack.enter_async_context(Proxy(backend_url).running())
            api = f"{backend.url}/chat"
            await page.run(f"window.chats = [openChat('{api}', 'relayed'), openChat('{api}', 'direct', '{root}')]")
            await page.run("for (const chat of chats) chat.sendMessage({ text: 'Count.' })")
            await page.tab.wait_until("chats.every((chat) => answerOf(chat) === 'one')")
            for proxy in (page.proxy, backend):
                await page.run(f"await fillPool('{proxy.url}/durable-streams.js')")
                proxy.kill_connections()
            may_finish.set()
            await page.tab.wait_until("chats.every((chat) => answerOf(chat) === 'one two')")
            await page.tab.wait_until("chats.every((chat) => chat.status === 'ready' && !chat.error)")


async def test_document_is_read_after_the_tab_was_hidden_twice_during_an_outage(tmp_path: Path) -> None:
    """Regression: the official provider never read again, and the state was ``synced``."""
    async with open_page(tmp_path) as page:
        page.proxy.go_offline()
        await page.tab.wait_until("editor.session.state === 'reconnecting'")
        for is_hidden in ["true", "false"] * 3:
            await page.run(f"setHidden({is_hidden}); await new Promise((resolve) => setTimeout(resolve))")
        page.proxy.go_online()
        await page.run("window.author = await page.openDocument('own'); author.text.insert(0, 'a')")
        await page.run("author.session.awareness.setLocalState({ name: 'Bob' })")
        await page.tab.wait_until("`${editor.text}` === 'a'")
        await page.tab.wait_until("editor.session.awareness.getStates().has(author.session.awareness.clientID)")

        await page.run("setHidden(true); editor.text.insert(1, 'b'); await editor.session.whenSynced()")
        await page.run("setHidden(false)")
        await page.tab.wait_until("`${author.text}` === 'ab'")


async def test_opens_a_document_that_was_shared_after_a_403(tmp_path: Path) -> None:
    async with open_page(tmp_path) as page:
        assert await page.tab.evaluate("page.openDocument('shared').catch((error) => error.status)") == 403
        page.scopes.append("yjs/test/shared")
        await page.run(
            "const { text, session } = await page.openDocument('shared'); text.insert(0, 'a'); await session.close()"
        )
        await page.run("editor.text.insert(0, 'a'); await editor.session.whenSynced()")


async def test_offline_edits_do_not_reach_a_recreated_document(tmp_path: Path) -> None:
    async with open_page(tmp_path) as page:
        page.proxy.go_offline()
        assert not await page.tab.evaluate("asksBeforeLeaving()")
        await page.run("editor.text.insert(0, 'private')")
        assert await page.tab.evaluate("asksBeforeLeaving()")
        for method in ("DELETE", "PUT"):
            (await page.admin.request(method, "/v1/yjs/test/docs/own")).raise_for_status()
        page.proxy.go_online()
        await page.tab.wait_until("editor.session.state === 'failed'")
        assert await page.tab.evaluate("page.openDocument('own').then(({ text }) => `${text}`)") == ""

        assert await page.tab.evaluate("asksBeforeLeaving()")
        await page.run("await editor.session.close().catch(() => {})")
        assert not await page.tab.evaluate("asksBeforeLeaving()")
