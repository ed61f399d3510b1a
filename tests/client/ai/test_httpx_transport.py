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
from tests.support.fake_llm import Model, answer, model
from tests.support.server_process import LOOPBACK, Server, running

pytestmark = pytest.mark.integration

SECRET = "a-secret-for-these-tests"


class ProxyServer(Server):
    """A node whose proxy may call any loopback port."""

    def environment(self) -> dict[str, str]:
        told = {"DURABLE_STREAMS_PROXY_SECRET": SECRET, "DURABLE_STREAMS_PROXY_ALLOW": f"http://{LOOPBACK}:*"}
        return super().environment() | told


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with running(ProxyServer(tmp_path_factory.mktemp("node"), ["--in-memory"])) as one:
        yield one


def play(script: Callable[[Model], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(60), model() as asked:
            asked.pause_s = 0.001
            await script(asked)

    asyncio.run(main())


@pytest.fixture(params=[httpx, httpx2], ids=lambda library: library.__name__)
def http(request: pytest.FixtureRequest) -> ModuleType:
    """Return the HTTP library under test."""
    library: ModuleType = request.param
    return library


def client_of(http: ModuleType, server: Server, store: FileResumeStore | None = None, inner: Any = None) -> Any:
    proxy = DurableTransport(f"{server.url}/v1/proxy", SECRET, store=store, transport=inner)
    return http.AsyncClient(transport=proxy)


def test_an_answer_comes_as_if_nobody_were_in_between(server: Server, http: ModuleType) -> None:
    async def script(asked: Model) -> None:
        async with client_of(http, server) as client:
            found = await client.post(f"{asked.url}/20/chat", json={}, headers={"authorization": "Bearer sk"})
            assert (found.status_code, found.content) == (200, answer(20))
            assert found.headers["content-type"] == "text/event-stream"
            assert asked.headers[b"authorization"] == b"Bearer sk"
            refused = await client.post(f"{asked.url}/none", json={})
            assert (refused.status_code, refused.text) == (404, "no such model")

    play(script)


def test_a_model_may_think_for_as_long_as_who_asks_wants_to_wait(http: ModuleType) -> None:
    """Regression: the transport timed out after 90 s, so the request was repeated and paid for twice more."""
    waits: list[float] = []

    def proxy(request: Any) -> Any:
        waits.append(request.extensions["timeout"]["read"])
        return http.Response(502)

    async def main() -> None:
        async with http.AsyncClient(
            transport=DurableTransport("http://a/v1/proxy", SECRET, transport=http.MockTransport(proxy))
        ) as client:
            await client.post("http://model/", timeout=3600)

    asyncio.run(main())
    assert waits == [3600]


def test_a_request_with_a_name_is_made_once(server: Server, http: ModuleType, tmp_path: Path) -> None:
    async def script(asked: Model) -> None:
        for _ in range(2):  # The second iteration simulates a restart.
            async with client_of(http, server, FileResumeStore(tmp_path)) as client:
                found = await client.post(f"{asked.url}/20/chat", json={}, headers={"durable-request": "chat/1"})
                assert found.content == answer(20)
        assert asked.asked == 1

    play(script)


def test_an_answer_that_broke_off_is_asked_for_again(server: Server, http: ModuleType, tmp_path: Path) -> None:
    async def script(asked: Model) -> None:
        async with client_of(http, server, FileResumeStore(tmp_path)) as client:
            for _ in range(2):
                with pytest.raises(http.RemoteProtocolError):
                    await client.post(f"{asked.url}/20/broken", json={}, headers={"durable-request": "chat/1"})
        assert asked.asked == 2

    play(script)


def test_while_nobody_knows_whether_there_is_an_answer_the_model_is_not_asked(
    server: Server, http: ModuleType, tmp_path: Path
) -> None:
    class Away(http.AsyncHTTPTransport):  # type: ignore[misc, name-defined]
        async def handle_async_request(self, request: Any) -> Any:
            return http.Response(502) if request.method == "GET" else await super().handle_async_request(request)

    async def script(asked: Model) -> None:
        named = {"headers": {"durable-request": "chat/1"}, "json": {}}
        async with client_of(http, server, FileResumeStore(tmp_path)) as client:
            await client.post(f"{asked.url}/20/chat", **named)
        async with client_of(http, server, FileResumeStore(tmp_path), Away()) as client:
            with pytest.raises(http.ReadError, match="proxy returned HTTP 502"):
                await client.post(f"{asked.url}/20/chat", **named)
        assert asked.asked == 1

    play(script)


def breaking(http: ModuleType, reads: list[str]) -> Any:
    """Return a transport on which every second GET fails to connect."""

    class Breaking(http.AsyncHTTPTransport):  # type: ignore[misc, name-defined]
        async def handle_async_request(self, request: Any) -> Any:
            if request.method == "GET":
                reads.append(request.method)
                if len(reads) % 2:
                    raise http.ConnectError("connection refused")
            return await super().handle_async_request(request)

    return Breaking()


def test_a_connection_that_breaks_is_no_end(server: Server, http: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(httpx_transport, "WAIT_S", 0.001)

    async def script(asked: Model) -> None:
        reads: list[str] = []
        async with client_of(http, server, inner=breaking(http, reads)) as client:
            assert (await client.post(f"{asked.url}/200/chat", json={})).content == answer(200)
        assert len(reads) > 2

    play(script)


def test_an_answer_that_is_not_whole_is_an_error(server: Server, http: ModuleType) -> None:
    async def script(asked: Model) -> None:
        async with client_of(http, server) as client:
            with pytest.raises(http.RemoteProtocolError, match="incomplete: error"):
                await client.post(f"{asked.url}/20/broken", json={})

    play(script)
