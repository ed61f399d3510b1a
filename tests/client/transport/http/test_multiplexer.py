"""Live reads that share multiplexed requests, against a node in virtual time."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import httpx
import pytest

from durable_streams_client import Client, Page
from durable_streams_client import errors as e
from durable_streams_client.transport.http import multiplexer
from durable_streams_client.transport.http.transport import HttpTransport
from tests.client.fake_transport import make_client
from tests.cluster.auth.factories import POLICY
from tests.cluster.http_api.test_auth import start_authenticated_app, token
from tests.support.httpx_bridge import HttpxClient, create_asgi_client
from tests.support.virtual_time_node import append, create, start_node

pytestmark = pytest.mark.loop("virtual", timeout_s=3600, tasks_end_within_s=40)


class Proxy(httpx.AsyncBaseTransport):
    """A reverse proxy that records the reads, and can answer the multiplexed ones itself."""

    def __init__(self, app: Any) -> None:
        self._upstream = create_asgi_client(app)._transport
        self.multiplexed: list[httpx.Request] = []
        self.plain: list[httpx.Request] = []
        self.intercept: Callable[[httpx.Request], httpx.Response | None] = lambda _: None
        self.is_other_server = False

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        if request.method == "GET":
            self.plain.append(request)
        elif request.url.params.get("live") == "sse":
            self.multiplexed.append(request)
            if response := self.intercept(request):
                return response
        response = await self._upstream.handle_async_request(request)
        if self.is_other_server:
            response.headers.pop("stream-deployment", None)
        return response

    @property
    def long_poll_count(self) -> int:
        return sum(request.url.params.get("live") == "long-poll" for request in self.plain)

    def list_paths(self) -> list[str]:
        """Return the streams of the last multiplexed request."""
        return [entry["url"].partition("?")[0] for entry in json.loads(self.multiplexed[-1].content)["streams"]]


class Reader:
    """A consumer in a task."""

    def __init__(self, client: Client, path: str, **options: Any) -> None:
        self.pages: list[Page] = []
        self.may_continue = asyncio.Event()
        self.may_continue.set()
        self.task = asyncio.create_task(self._run(client, path, options))
        self.task.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def _run(self, client: Client, path: str, options: dict[str, Any]) -> None:
        async with client.stream(path).consume(**options) as consumer:
            async for page in consumer:
                self.pages.append(page)
                await self.may_continue.wait()

    @property
    def data(self) -> bytes:
        return b"".join(page.data for page in self.pages)


@asynccontextmanager
async def connect(app: Any, *paths: str, credentials: Any = None) -> AsyncIterator[tuple[Client, Proxy]]:
    proxy = Proxy(app)
    # The server compresses in a thread, for which virtual time does not wait.
    http_client = httpx.AsyncClient(transport=proxy, headers={"accept-encoding": "identity"})
    transport = HttpTransport(["http://a", "http://b"], credentials, client=HttpxClient(http_client))
    async with make_client(transport) as client:
        for path in paths:
            await client.stream(path).create(content_type="text/plain")
        yield client, proxy


async def test_readers_share_small_requests() -> None:
    paths = [f"{number:0200}" for number in range(50)]
    async with connect((await start_node()).app, *paths) as (client, proxy):
        readers = [Reader(client, path) for path in paths]
        await asyncio.sleep(1)
        for path in paths:
            await client.stream(path).append(b" a\r\n")
            await client.stream(path).append(b"\xff", close=True)
        await asyncio.gather(*(reader.task for reader in readers))
        assert {reader.data for reader in readers} == {b" a\r\n\xff"}
        assert (len(proxy.multiplexed), len(proxy.plain)) == (2, len(paths))
        assert all(len(request.content) < 8192 for request in proxy.multiplexed)


async def test_joining_leaving_and_reconnecting_cause_no_gap_or_duplicate() -> None:
    async with connect((await start_node()).app, "s") as (client, proxy):
        readers = []
        for number in range(70):
            if number % 10 == 0:
                readers.append(Reader(client, "s"))
                visitor = Reader(client, "s")
            await client.stream("s").append(b"%d," % number)
            await asyncio.sleep(2)
            visitor.task.cancel()
        assert len(proxy.list_paths()) == len(readers)
        await asyncio.sleep(70)
        await client.stream("s").close()
        await asyncio.gather(*(reader.task for reader in readers))
        assert {reader.data for reader in readers} == {b"".join(b"%d," % number for number in range(70))}
        assert proxy.long_poll_count == 0


async def test_slow_consumer_leaves_and_catches_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(multiplexer, "MAX_BUFFERED_BYTES", 4096)
    async with connect((await start_node()).app, "s") as (client, proxy):
        fast = Reader(client, "s")
        slow = Reader(client, "s")
        slow.may_continue.clear()
        chunks = [bytes([number]) * 1000 for number in range(20)]
        for chunk in chunks:
            await asyncio.sleep(0.5)
            await client.stream("s").append(chunk)
        await asyncio.sleep(0.5)
        assert (fast.data, proxy.list_paths()) == (b"".join(chunks), ["s"])
        slow.may_continue.set()
        await asyncio.sleep(1)
        assert (slow.data, proxy.list_paths()) == (fast.data, ["s", "s"])


async def test_limit_applies_to_live_pages() -> None:
    async with connect((await start_node()).app, "s") as (client, proxy):
        reader = Reader(client, "s", limit=1)
        await asyncio.sleep(0.01)  # The reader is at the tail, but its request has not been sent.
        await client.stream("s").append(b"a")
        await client.stream("s").append(b"b", close=True)
        await reader.task
        assert ([page.data for page in reader.pages], len(proxy.plain)) == ([b"a", b"b"], 1)


async def test_errors_end_only_their_streams() -> None:
    async with connect((await start_node()).app, "deleted", "trimmed", "healthy") as (client, _):
        await client.stream("trimmed").append(b"a")
        deleted, trimmed, healthy = (Reader(client, path) for path in ("deleted", "trimmed", "healthy"))
        await asyncio.sleep(0.01)
        first_offset = (await client.stream("trimmed").append(b"b")).next_offset
        await client.stream("trimmed").trim(before=first_offset)
        with pytest.raises(e.RetentionGoneError) as gone:
            await trimmed.task
        assert gone.value.offset == first_offset
        await client.stream("deleted").delete()
        with pytest.raises(e.StreamNotFoundError):
            await deleted.task
        await client.stream("healthy").append(b"a")
        await asyncio.sleep(1)
        assert healthy.data == b"a"
    with pytest.raises(e.ClientClosedError):
        await healthy.task


async def test_next_request_uses_the_current_token() -> None:
    server = await start_authenticated_app()
    await server.world.streams.submit(create("chats/2"))
    tokens = [token("read:chats/")]
    async with connect(server.app, credentials=lambda: tokens[-1]) as (client, proxy):
        allowed = Reader(client, "chats/1")
        forbidden = Reader(client, "chats/2")
        await asyncio.sleep(1)
        tokens.append(token("read:chats/1"))
        with pytest.raises(e.PermissionDeniedError):
            await forbidden.task
        await asyncio.sleep(1)
        await server.world.streams.submit(append("chats/1"))
        await asyncio.sleep(1)
        assert len(allowed.pages) == 2
        assert proxy.multiplexed[-1].headers["authorization"] == f"Bearer {tokens[-1]}"


async def test_reader_beyond_the_live_read_limit_starts_when_another_leaves() -> None:
    server = await start_authenticated_app(POLICY + "[limits]\nlive-reads = 1")
    async with connect(server.app, credentials=token("read:chats/")) as (client, proxy):
        first = Reader(client, "chats/1")
        await asyncio.sleep(1)
        second = Reader(client, "chats/1")
        await asyncio.sleep(10)
        assert len(proxy.multiplexed) < 30
        first.task.cancel()
        await asyncio.sleep(5)
        await server.world.streams.submit(append("chats/1"))
        await asyncio.sleep(0.01)
        assert len(second.pages) == 2


async def stay_silent() -> AsyncIterator[bytes]:
    await asyncio.Event().wait()
    yield b""


def respond_with(body: AsyncIterator[bytes]) -> httpx.Response:
    return httpx.Response(200, headers={"content-type": "text/event-stream"}, content=body)


@pytest.mark.parametrize("refusal", [400, 401, 404, 405, 502, 200, "buffered"])
async def test_uses_long_polls_behind_a_proxy_without_the_route(refusal: int | str) -> None:
    async with connect((await start_node()).app, "s") as (client, proxy):
        proxy.intercept = lambda _: httpx.Response(refusal) if isinstance(refusal, int) else respond_with(stay_silent())
        reader = Reader(client, "s")
        await asyncio.sleep(100)
        await client.stream("s").append(b"a", close=True)
        await reader.task
        assert (reader.data, len(proxy.multiplexed)) == (b"a", 1)


async def test_sends_no_post_to_other_servers() -> None:
    async with connect((await start_node()).app) as (client, proxy):
        proxy.is_other_server = True
        await client.stream("s").create(content_type="text/plain")
        reader = Reader(client, "s")
        await asyncio.sleep(1)
        await client.stream("s").append(b"a", close=True)
        await reader.task
        assert (reader.data, proxy.multiplexed) == (b"a", [])


@pytest.mark.parametrize("failure", ["silence", "unavailable"])
async def test_fails_over(failure: str) -> None:
    async def fail(request: httpx.Request) -> AsyncIterator[bytes]:
        label = json.loads(request.content)["streams"][0]["id"].encode()
        yield b'event: open\ndata:{"contentType":"text/plain"}\nid:%b\n\n' % label
        if failure == "unavailable":
            error = b'{"status":503,"code":"unavailable","message":"no leader","retrying":true}'
            yield b"event: error\ndata:%b\nid:%b\n\n" % (error, label)
        yield b"event: data\ndata:without a control event\nid:%b\n\n" % label
        await asyncio.sleep(request.extensions["timeout"]["read"])
        raise httpx.ReadTimeout("timed out")

    async with connect((await start_node()).app, "s") as (client, proxy):
        proxy.intercept = lambda request: respond_with(fail(request)) if len(proxy.multiplexed) == 1 else None
        reader = Reader(client, "s")
        await asyncio.sleep(14)
        assert {request.url.host for request in proxy.multiplexed} == {"a", "b"}
        await client.stream("s").append(b"a", close=True)
        await reader.task
        assert reader.data == b"a"
