"""The isolation of the users of one ``ReadProxy``, in the proxy and in the cluster."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Iterator
from typing import Any

import httpx
import pytest
from starlette.requests import Request

from durable_streams_client import tokens
from durable_streams_client.ai import ReadProxy
from durable_streams_client.ai.proxies import user_limits
from durable_streams_client.ai.proxies.user_limits import MAX_LARGE_BUFFERS, SMALL_BUFFER_BYTES
from tests.support.server_process import Server, running_server

KEY = "k" * 64
LIVE_READS = 2
MAX_CONNECTIONS = 64
SSE = "offset=-1&live=sse"


class Browser:
    """One request to a proxy. It reads the response only as far as the test asks."""

    def __init__(self, proxy: ReadProxy, target: str, body: object, scope: dict[str, Any]) -> None:
        path, _, query = target.partition("?")
        method = "GET" if body is None else "POST"
        scope = {"type": "http", "method": method, "path": path, "query_string": query.encode(), "headers": [], **scope}
        self._received: asyncio.Queue[Any] = asyncio.Queue()
        self._received.put_nowait({"type": "http.request", "body": json.dumps(body).encode()})
        self._sent: asyncio.Queue[Any] = asyncio.Queue(1)
        self.task = asyncio.create_task(proxy(scope, self._received.get, self._sent.put))

    async def status(self) -> int:
        return int((await self._sent.get())["status"])

    async def read_until(self, text: bytes) -> None:
        received = b""
        while text not in received:
            received += (await self._sent.get())["body"]

    async def leave(self) -> None:
        self.task.cancel()
        await asyncio.wait([self.task])


class Site:
    """A proxy that allows every path, and its browsers."""

    def __init__(self, proxy: ReadProxy) -> None:
        self._proxy = proxy
        self.browsers: list[Browser] = []

    def get(self, target: str, body: object = None, **scope: Any) -> Browser:
        self.browsers.append(Browser(self._proxy, target, body, scope))
        return self.browsers[-1]

    def follow(self, path: str, count: int = 1) -> Browser:
        return self.get("?live=sse", {"streams": [{"url": path, "id": str(number)} for number in range(count)]})


class Node(httpx.AsyncBaseTransport):
    """A node that sends one large event for a path that contains ``large``, and stays idle in any SSE response."""

    def __init__(self) -> None:
        self.users: list[str] = []
        self.large_bodies = 0
        """The number of large bodies that the proxy has received completely."""

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        (user,) = request.headers.get_list("stream-user")
        self.users.append(user)
        return httpx.Response(200, content=self._body(request))

    async def _body(self, request: httpx.Request) -> AsyncIterator[bytes]:
        if "large" in request.url.path:
            for _ in range(8):
                yield b":" * SMALL_BUFFER_BYTES
            self.large_bodies += 1
        yield b":hello\n\n"
        if "live" in request.url.params:
            await asyncio.Event().wait()


@contextlib.asynccontextmanager
async def open_site(node: Node | Server, **options: Any) -> AsyncIterator[Site]:
    proxy = ReadProxy(node.url if isinstance(node, Server) else "http://node", lambda *_: True, **options)
    if isinstance(node, Node):
        proxy._client = httpx.AsyncClient(transport=node)
    site = Site(proxy)
    async with contextlib.aclosing(proxy):
        try:
            yield site
        finally:
            for browser in site.browsers:
                await browser.leave()


@pytest.mark.loop("virtual")
async def test_limits_open_reads_of_each_user() -> None:
    async with open_site(Node(), max_reads_per_user=2) as site:
        first = site.get(f"tenants/eve/a?{SSE}")
        assert (await first.status(), await site.follow("tenants/eve/b").status()) == (200, 200)
        assert await site.get("tenants/eve/c").status() == 429
        assert await site.follow("tenants/eve/c").status() == 429
        assert await site.get("tenants/bob/a").status() == 200
        await first.leave()
        assert await site.get("tenants/eve/c").status() == 200


@pytest.mark.loop("virtual")
async def test_limits_request_memory_of_each_user(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(user_limits, "MAX_REQUEST_BYTES", 100_000)
    async with open_site(Node()) as site:
        first = site.follow("tenants/eve/a", 100)
        assert await first.status() == 200
        assert await site.follow("tenants/eve/a", 100).status() == 429
        assert await site.follow("tenants/bob/a", 100).status() == 200
        await first.leave()
        assert await site.follow("tenants/eve/a", 100).status() == 200


@pytest.mark.loop("virtual")
@pytest.mark.parametrize("query", ["", SSE])
async def test_stalled_browsers_buffer_few_large_responses_and_delay_no_other_user(query: str) -> None:
    node = Node()
    async with open_site(node) as site:
        stalled = [site.get(f"tenants/eve/large?{query}") for _ in range(MAX_LARGE_BUFFERS + 3)]
        await asyncio.sleep(1)
        assert node.large_bodies == MAX_LARGE_BUFFERS
        for browser in (site.get(f"tenants/bob/large?{query}"), site.get(f"tenants/eve/small?{query}"), *stalled):
            assert await browser.status() == 200
            await browser.read_until(b"hello")


@pytest.mark.loop("virtual")
async def test_browser_cannot_choose_its_user() -> None:
    node = Node()
    async with open_site(node) as site:
        await site.get("tenants/eve/a").status()
        await site.get("tenants/eve/b", headers=[(b"stream-user", b"bob"), (b"cookie", b"x=1")]).status()
        await site.get("?live=sse", {"streams": [{"url": "public"}], "prefixes": [{"url": "tenants/eve/"}]}).status()
    assert len(set(node.users)) == 1


@pytest.mark.loop("virtual")
async def test_tells_readers_of_a_shared_stream_apart() -> None:
    async def identify(request: Request) -> str | None:
        return request.headers.get("user")

    node = Node()
    async with open_site(node, identify=identify) as site:
        for name in (b"bob", b"eve"):
            await site.get("tenants/acme/a", headers=[(b"user", name)]).status()
        for address in ("192.0.2.1", "192.0.2.2"):
            await site.get("public", client=(address, 1)).status()
    assert len(set(node.users)) == 4


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    auth_file = tmp_path_factory.mktemp("auth") / "auth.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n[limits]\nlive-reads = {LIVE_READS}\n')
    with running_server("--in-memory", "--auth-file", str(auth_file), max_connections=str(MAX_CONNECTIONS)) as node:
        headers = {"authorization": f"Bearer {tokens.mint(KEY, create='*')}", "content-type": "text/plain"}
        for user in ("bob", "eve"):
            httpx.put(f"{node.url}/v1/stream/tenants/{user}/a", headers=headers, content="hello").raise_for_status()
        yield node


@pytest.mark.integration
@pytest.mark.loop("asyncio", timeout_s=60)
async def test_cluster_limits_live_reads_of_each_user(server: Server) -> None:
    async with open_site(server, token=lambda: tokens.mint(KEY, subject="proxy", read="tenants/")) as site:
        for browser in (site.get(f"tenants/eve/a?{SSE}"), site.follow("tenants/eve/a")):
            assert await browser.status() == 200
            await browser.read_until(b"hello")
        assert await site.get(f"tenants/eve/a?{SSE}").status() == 429
        for browser in (site.get(f"tenants/bob/a?{SSE}"), site.follow("tenants/bob/a")):
            assert await browser.status() == 200
            await browser.read_until(b"hello")


@pytest.mark.integration
@pytest.mark.loop("asyncio", timeout_s=60)
@pytest.mark.parametrize(
    ("scopes", "is_trusted"),
    [("read:tenants/eve/", False), ("read:*", False), ("read+list:*", True), ("read:tenants/eve/ delegate", True)],
)
async def test_only_a_backend_may_name_users(server: Server, scopes: str, is_trusted: bool) -> None:
    token = tokens.mint(KEY, subject=scopes, allow=scopes.split())
    async with httpx.AsyncClient(headers={"authorization": f"Bearer {token}"}) as http:
        url = f"{server.url}/v1/stream/tenants/eve/a?{SSE}"
        requests = [http.build_request("GET", url, headers={"stream-user": str(n)}) for n in range(LIVE_READS + 1)]
        responses = [await http.send(request, stream=True) for request in requests]
        assert responses[-1].status_code == (200 if is_trusted else 429)


@pytest.mark.integration
@pytest.mark.loop("asyncio", timeout_s=60)
async def test_reused_connection_counts_against_its_current_user(server: Server) -> None:
    headers = {"authorization": f"Bearer {tokens.mint(KEY, subject='pool', read='tenants/')}"}
    url = f"{server.url}/v1/stream/tenants/bob/a"
    async with contextlib.AsyncExitStack() as stack:
        statuses: list[int] = []
        for _ in range(MAX_CONNECTIONS * 3 // 4 + 1):
            http = await stack.enter_async_context(httpx.AsyncClient(headers=headers, verify=False))
            assert (await http.get(url, headers={"stream-user": "bob"})).status_code == 200
            statuses.append((await http.get(url, headers={"stream-user": "eve"})).status_code)
        assert (statuses[0], statuses[-1]) == (200, 429)
