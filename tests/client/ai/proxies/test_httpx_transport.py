"""``DurableTransport`` with httpx and httpx2, against the proxy of a real node."""

import asyncio
import gzip
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from types import ModuleType
from typing import Any

import httpx
import httpx2
import pytest

from durable_streams_client import Client
from durable_streams_client.ai import DurableTransport, TanStackChats
from durable_streams_client.ai.proxies import httpx_transport
from tests.support.chats import send, stop
from tests.support.fake_llm import FakeLlm, expected_body, raw_response, running_llm
from tests.support.server_process import LOOPBACK, Server, running

pytestmark = [pytest.mark.integration, pytest.mark.loop("asyncio", timeout_s=60)]

SECRET = "a-secret-for-these-tests"


class ProxyServer(Server):
    """A node whose proxy may call any loopback port."""

    def environment(self) -> dict[str, str]:
        settings = {"DURABLE_STREAMS_PROXY_SECRET": SECRET, "DURABLE_STREAMS_PROXY_ALLOW": f"http://{LOOPBACK}:*"}
        return super().environment() | settings


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with running(ProxyServer(tmp_path_factory.mktemp("node"), ["--in-memory"])) as node:
        yield node


@asynccontextmanager
async def fast_llm() -> AsyncIterator[FakeLlm]:
    async with running_llm() as upstream:
        upstream.pause_s = 0.001
        yield upstream


@pytest.fixture(params=[httpx, httpx2], ids=lambda library: library.__name__)
def http(request: pytest.FixtureRequest) -> ModuleType:
    """Return the HTTP library under test."""
    library: ModuleType = request.param
    return library


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """Return a request name that no other test uses."""
    return str(request.node.name)


def make_client(http: ModuleType, server: Server, inner: Any = None) -> Any:
    proxy = DurableTransport(f"{server.url}/v1/proxy", SECRET, transport=inner)
    return http.AsyncClient(transport=proxy)


async def test_forwards_response_transparently(server: Server, http: ModuleType) -> None:
    async with fast_llm() as upstream, make_client(http, server) as client:
        response = await client.post(f"{upstream.url}/20/chat", json={}, headers={"authorization": "Bearer sk"})
        assert (response.status_code, response.content) == (200, expected_body(20))
        assert response.headers["content-type"] == "text/event-stream"
        assert upstream.headers[b"authorization"] == b"Bearer sk"
        rejected = await client.post(f"{upstream.url}/none", json={})
        assert (rejected.status_code, rejected.text) == (404, "no such model")


UPSTREAM_HEADERS = [
    *(("retry-after", "3"), ("x-request-id", "req_1"), ("x-a", "1"), ("x-b", "\xe4"), ("x-a", "2")),
    *(("content-type", "a/b"), ("location", "/files/1"), ("etag", '"1"'), ("date", "Thu, 01 Jan 2026 00:00:00 GMT")),
    *(("stream-closed", "true"), ("upstream-status", "200"), ("upstream-header-x-a", "3"), ("alt-svc", "clear")),
]
REMOVED_HEADERS = [("set-cookie", "a=b"), ("connection", "x-hop"), ("x-hop", "1")]


@pytest.mark.parametrize(
    ("status", "body"), [(202, b"ok"), (204, b""), (304, b""), (429, b"x" * 100_000)], ids=["202", "204", "304", "429"]
)
async def test_returns_upstream_response_also_after_restart(
    server: Server, http: ModuleType, name: str, status: int, body: bytes
) -> None:
    async with fast_llm() as upstream:
        upstream.raw_responses = [raw_response(status, UPSTREAM_HEADERS + REMOVED_HEADERS, body)] * 2
        for _ in range(2):
            async with make_client(http, server) as client:
                response = await client.post(upstream.url, headers={"durable-request": name})
            assert (response.status_code, response.content) == (status, body)
            headers = [header for header in response.headers.multi_items() if header[0] != "durable-location"]
            assert headers == [*UPSTREAM_HEADERS, ("content-length", str(len(body)))]
        assert upstream.request_count == (1 if status < 300 else 2)


@pytest.mark.parametrize("status", [200, 500])
async def test_decodes_compressed_response(server: Server, http: ModuleType, status: int) -> None:
    async with fast_llm() as upstream, make_client(http, server) as client:
        # The proxy decodes the first, and the client the second.
        for coding, body in (("gzip", gzip.compress(b"ok")), ("gzip, gzip", gzip.compress(gzip.compress(b"ok")))):
            upstream.raw_responses = [raw_response(status, [("content-encoding", coding)], body)]
            assert (await client.get(upstream.url)).content == b"ok"


async def test_sends_only_end_to_end_headers_of_request(server: Server, http: ModuleType, name: str) -> None:
    async def body() -> AsyncIterator[bytes]:
        yield b"{}"

    async with fast_llm() as upstream:
        headers = {"x-api-key": "sk", "cookie": "a=b", "connection": "x-hop", "x-hop": "1", "durable-request": name}
        async with make_client(http, server) as client:
            response = await client.send(http.Request("POST", f"{upstream.url}/1", headers=headers, content=body()))
        assert response.content == expected_body(1)
        assert set(upstream.headers) == {
            b"host",
            b"x-api-key",
            b"user-agent",
            b"accept-encoding",
            b"content-length",
            b"",
        }


@pytest.mark.loop("asyncio")
async def test_returns_retry_after_of_proxy(http: ModuleType) -> None:
    proxy = http.MockTransport(lambda _: http.Response(429, headers={"retry-after": "2"}, json={"error": {}}))
    async with http.AsyncClient(transport=DurableTransport("http://a/v1/proxy", SECRET, transport=proxy)) as client:
        response = await client.post("http://model/")
    assert (response.status_code, response.headers["retry-after"], response.json()) == (429, "2", {"error": {}})


@pytest.mark.loop("asyncio")
async def test_uses_read_timeout_of_request(http: ModuleType) -> None:
    """Regression: the transport timed out after 90 s, so the request was repeated and paid for twice more."""
    read_timeouts: list[float] = []

    def proxy(request: Any) -> Any:
        read_timeouts.append(request.extensions["timeout"]["read"])
        return http.Response(502)

    async with http.AsyncClient(
        transport=DurableTransport("http://a/v1/proxy", SECRET, transport=http.MockTransport(proxy))
    ) as client:
        await client.post("http://model/", timeout=3600)
    assert read_timeouts == [3600]


async def test_sends_named_request_only_once(server: Server, http: ModuleType, name: str) -> None:
    async with fast_llm() as upstream:
        for _ in range(2):  # The second iteration simulates a restart.
            async with make_client(http, server) as client:
                response = await client.post(f"{upstream.url}/20/chat", json={}, headers={"durable-request": name})
                assert response.content == expected_body(20)
        assert upstream.request_count == 1


async def test_repeats_named_request_after_incomplete_response(server: Server, http: ModuleType, name: str) -> None:
    async with fast_llm() as upstream:
        async with make_client(http, server) as client:
            for _ in range(2):
                with pytest.raises(http.RemoteProtocolError):
                    await client.post(f"{upstream.url}/20/broken", json={}, headers={"durable-request": name})
        assert upstream.request_count == 2


def flaky_transport(http: ModuleType, reads: list[str]) -> Any:
    """Return a transport on which every second GET fails to connect."""

    class FlakyTransport(http.AsyncHTTPTransport):  # type: ignore[misc, name-defined]
        async def handle_async_request(self, request: Any) -> Any:
            if request.method == "GET":
                reads.append(request.method)
                if len(reads) % 2:
                    raise http.ConnectError("connection refused")
            return await super().handle_async_request(request)

    return FlakyTransport()


async def test_resumes_after_connection_failure(
    server: Server, http: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(httpx_transport, "RETRY_DELAY_S", 0.001)
    async with fast_llm() as upstream:
        reads: list[str] = []
        async with make_client(http, server, inner=flaky_transport(http, reads)) as client:
            assert (await client.post(f"{upstream.url}/200/chat", json={})).content == expected_body(200)
        assert len(reads) > 2


@pytest.mark.loop("virtual", timeout_s=600)
@pytest.mark.parametrize(
    ("headers", "count", "is_resumed"),
    [({}, 6, True), ({}, 120, False), ({"content-type": "application/json"}, 1, False)],
    ids=["outage", "persistent", "deleted"],
)
async def test_resumes_only_after_404_of_reverse_proxy(
    http: ModuleType, headers: dict[str, str], count: int, is_resumed: bool
) -> None:
    responses = [
        http.Response(201, headers={"location": "r", "upstream-status": "200"}),
        *(http.Response(404, headers=headers) for _ in range(count)),
        http.Response(200, headers={"stream-next-offset": "1", "stream-closed": "true"}, content=b"Hello"),
    ]
    proxy = http.MockTransport(lambda _: responses.pop(0))
    async with http.AsyncClient(transport=DurableTransport("http://a/v1/proxy", SECRET, transport=proxy)) as client:
        if is_resumed:
            assert (await client.post("http://model/")).content == b"Hello"
        else:
            with pytest.raises(http.ReadError, match="status 404"):
                await client.post("http://model/")


async def test_raises_for_incomplete_response(server: Server, http: ModuleType) -> None:
    async with fast_llm() as upstream, make_client(http, server) as client:
        with pytest.raises(http.RemoteProtocolError, match="incomplete: error"):
            await client.post(f"{upstream.url}/20/broken", json={})


@pytest.mark.parametrize(
    ("event", "is_named", "outcome"),
    [("stop", True, "aborted"), ("shutdown", False, "aborted"), ("shutdown", True, None)],
)
async def test_end_of_response_aborts_request(
    server: Server, http: ModuleType, name: str, event: str, is_named: bool, outcome: str | None
) -> None:
    locations = asyncio.Queue[str]()

    async def call_model(_: object) -> AsyncIterator[bytes]:
        headers = {"durable-request": name} if is_named else {}
        # This client is closed before the abort is sent.
        async with (
            make_client(http, server) as model,
            model.stream("POST", f"{upstream.url}/5000", headers=headers) as response,
        ):
            locations.put_nowait(response.headers["durable-location"])
            yield await response.aread()

    async with running_llm() as upstream, Client(server.url) as client, httpx.AsyncClient() as reader:
        async with TanStackChats(client, drain_timeout_s=60 if event == "stop" else 0) as chats:
            await send(chats, name, "hi", call_model)
            location = await locations.get()
            if event == "stop":
                await stop(chats, name)
        assert (await reader.get(location)).headers.get("upstream-outcome") == outcome


async def test_repeats_abort_that_overtakes_its_request(server: Server, name: str) -> None:
    sent = asyncio.Event()
    overtaken = asyncio.Event()
    statuses = list[int]()

    class DelayingTransport(httpx.AsyncHTTPTransport):
        async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
            if request.method == "POST":
                sent.set()
                await overtaken.wait()
            response = await super().handle_async_request(request)
            statuses.append(response.status_code)
            overtaken.set()
            return response

    async with (
        running_llm() as upstream,
        Client(server.url) as client,
        make_client(httpx, server, DelayingTransport()) as model,
        TanStackChats(client) as chats,
    ):
        upstream.raw_responses = [b""]  # The headers never arrive.
        await send(chats, name, "hi", lambda _: model.post(upstream.url))
        await sent.wait()
        await stop(chats, name)
    assert set(statuses) == {204, 410}


async def test_read_error_omits_signed_url(server: Server, http: ModuleType) -> None:
    async with (
        fast_llm() as upstream,
        make_client(http, server) as client,
        http.AsyncClient(headers={"authorization": f"Bearer {SECRET}"}) as direct,
        client.stream("POST", f"{upstream.url}/2/chat", json={}) as response,
    ):
        await direct.delete(response.headers["durable-location"].partition("?")[0])
        with pytest.raises(http.ReadError, match="404") as failure:
            await response.aread()
        assert "signature" not in f"{failure.value} {failure.value.__cause__}"
