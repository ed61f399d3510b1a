"""``DurableTransport`` with httpx and httpx2, against the proxy of a real node."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import httpx
import httpx2
import pytest

from durable_streams_client.ai import DurableTransport, FileResumeStore, httpx_transport
from tests.support.fake_llm import FakeLlm, expected_body, running_llm
from tests.support.server_process import LOOPBACK, Server, running

pytestmark = pytest.mark.integration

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


def run_script(script: Callable[[FakeLlm], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(60), running_llm() as upstream:
            upstream.pause_s = 0.001
            await script(upstream)

    asyncio.run(main())


@pytest.fixture(params=[httpx, httpx2], ids=lambda library: library.__name__)
def http(request: pytest.FixtureRequest) -> ModuleType:
    """Return the HTTP library under test."""
    library: ModuleType = request.param
    return library


def make_client(http: ModuleType, server: Server, store: FileResumeStore | None = None, inner: Any = None) -> Any:
    proxy = DurableTransport(f"{server.url}/v1/proxy", SECRET, store=store, transport=inner)
    return http.AsyncClient(transport=proxy)


def test_forwards_response_transparently(server: Server, http: ModuleType) -> None:
    async def script(upstream: FakeLlm) -> None:
        async with make_client(http, server) as client:
            response = await client.post(f"{upstream.url}/20/chat", json={}, headers={"authorization": "Bearer sk"})
            assert (response.status_code, response.content) == (200, expected_body(20))
            assert response.headers["content-type"] == "text/event-stream"
            assert upstream.headers[b"authorization"] == b"Bearer sk"
            rejected = await client.post(f"{upstream.url}/none", json={})
            assert (rejected.status_code, rejected.text) == (404, "no such model")

    run_script(script)


def test_uses_read_timeout_of_request(http: ModuleType) -> None:
    """Regression: the transport timed out after 90 s, so the request was repeated and paid for twice more."""
    read_timeouts: list[float] = []

    def proxy(request: Any) -> Any:
        read_timeouts.append(request.extensions["timeout"]["read"])
        return http.Response(502)

    async def main() -> None:
        async with http.AsyncClient(
            transport=DurableTransport("http://a/v1/proxy", SECRET, transport=http.MockTransport(proxy))
        ) as client:
            await client.post("http://model/", timeout=3600)

    asyncio.run(main())
    assert read_timeouts == [3600]


def test_sends_named_request_only_once(server: Server, http: ModuleType, tmp_path: Path) -> None:
    async def script(upstream: FakeLlm) -> None:
        for _ in range(2):  # The second iteration simulates a restart.
            async with make_client(http, server, FileResumeStore(tmp_path)) as client:
                response = await client.post(f"{upstream.url}/20/chat", json={}, headers={"durable-request": "chat/1"})
                assert response.content == expected_body(20)
        assert upstream.request_count == 1

    run_script(script)


def test_repeats_named_request_after_incomplete_response(server: Server, http: ModuleType, tmp_path: Path) -> None:
    async def script(upstream: FakeLlm) -> None:
        async with make_client(http, server, FileResumeStore(tmp_path)) as client:
            for _ in range(2):
                with pytest.raises(http.RemoteProtocolError):
                    await client.post(f"{upstream.url}/20/broken", json={}, headers={"durable-request": "chat/1"})
        assert upstream.request_count == 2

    run_script(script)


def test_does_not_repeat_request_when_lookup_fails(server: Server, http: ModuleType, tmp_path: Path) -> None:
    class FailingReads(http.AsyncHTTPTransport):  # type: ignore[misc, name-defined]
        async def handle_async_request(self, request: Any) -> Any:
            return http.Response(502) if request.method == "GET" else await super().handle_async_request(request)

    async def script(upstream: FakeLlm) -> None:
        request_options = {"headers": {"durable-request": "chat/1"}, "json": {}}
        async with make_client(http, server, FileResumeStore(tmp_path)) as client:
            await client.post(f"{upstream.url}/20/chat", **request_options)
        async with make_client(http, server, FileResumeStore(tmp_path), FailingReads()) as client:
            with pytest.raises(http.ReadError, match="proxy returned HTTP 502"):
                await client.post(f"{upstream.url}/20/chat", **request_options)
        assert upstream.request_count == 1

    run_script(script)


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


def test_resumes_after_connection_failure(server: Server, http: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(httpx_transport, "RETRY_DELAY_S", 0.001)

    async def script(upstream: FakeLlm) -> None:
        reads: list[str] = []
        async with make_client(http, server, inner=flaky_transport(http, reads)) as client:
            assert (await client.post(f"{upstream.url}/200/chat", json={})).content == expected_body(200)
        assert len(reads) > 2

    run_script(script)


def test_raises_for_incomplete_response(server: Server, http: ModuleType) -> None:
    async def script(upstream: FakeLlm) -> None:
        async with make_client(http, server) as client:
            with pytest.raises(http.RemoteProtocolError, match="incomplete: error"):
                await client.post(f"{upstream.url}/20/broken", json={})

    run_script(script)
