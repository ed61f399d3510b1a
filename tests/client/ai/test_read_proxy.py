"""Authorization, forwarding and failover of ``ReadProxy``."""

import asyncio
from collections.abc import AsyncIterator, Iterator

import httpx
import pytest
from fastapi import FastAPI
from starlette.requests import Request

from durable_streams_client import Client
from durable_streams_client.ai import ReadProxy
from tests.client.ai.apps import page, play
from tests.support.server_process import Server, running_server


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with running_server("--in-memory", "--long-poll-timeout", "100ms", "--sse-lifetime", "200ms") as one:
        yield one


async def allow(request: Request, path: str) -> bool:
    return request.headers.get("user") == path.split("/", maxsplit=1)[0]


def app_of(proxy: ReadProxy) -> FastAPI:
    app = FastAPI()
    app.mount("/streams", proxy)
    return app


@pytest.mark.integration
def test_who_may_reads_as_from_the_cluster(server: Server) -> None:
    async def script(client: Client, chat: str) -> None:
        stream = client.stream(f"{chat}/ä b", content_type="application/json")
        await stream.create()
        end = (await stream.append({"a": 1})).next_offset
        proxy = ReadProxy(server.url, allow)
        async with page(app_of(proxy)) as browser:
            url, mine = f"/streams/{chat}/%C3%A4%20b", {"user": chat}
            found = await browser.get(url, headers=mine)
            assert (found.status_code, found.json()) == (200, [{"a": 1}])
            assert found.headers["stream-next-offset"] == end
            assert found.headers["cache-control"] == "no-store"
            tag = {**mine, "if-none-match": found.headers["etag"]}
            assert (await browser.get(url, headers=tag)).status_code == 304
            live = await browser.get(f"{url}?offset=-1&live=sse&secret=x", headers=mine)
            assert live.headers["content-type"] == "text/event-stream"
            assert 'data:[{"a":1}]' in live.text
            waited = await browser.get(f"{url}?offset={end}&live=long-poll", headers=mine)
            assert (waited.status_code, waited.headers["stream-up-to-date"]) == (204, "true")
            assert (await browser.get(f"/streams/{chat}/none", headers=mine)).status_code == 404
            assert (await browser.get(url)).status_code == 403
            assert (await browser.get(f"/streams/{chat}/../x", headers={"user": "other"})).status_code == 403
            assert (await browser.delete(url, headers=mine)).status_code == 405
        await proxy.aclose()

    play(server, script)


def test_a_path_leads_past_nothing() -> None:
    async def main() -> None:
        proxy = ReadProxy("http://127.0.0.1:1", lambda _, path: path.startswith("mine/"))
        async with page(app_of(proxy)) as browser:
            for path in ("mine/%2e%2e/theirs", "mine/%2E/x", "mine//x", "mine/", ""):
                assert (await browser.get(f"/streams/{path}")).status_code == 404

    asyncio.run(main())


class Breaking(httpx.AsyncBaseTransport):
    """A transport with one healthy host. Every other host fails in the middle of its response."""

    def __init__(self, *pieces: bytes) -> None:
        self.pieces = pieces

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        if request.url.host == "healthy":
            return httpx.Response(200, content=b"healthy")
        headers = {"content-type": "text/event-stream"} if "live" in request.url.params else {}
        return httpx.Response(200, headers=headers, stream=self.Body(self))

    class Body(httpx.AsyncByteStream):
        def __init__(self, node: "Breaking") -> None:
            self.node = node

        async def __aiter__(self) -> AsyncIterator[bytes]:
            for piece in self.node.pieces:
                yield piece
            raise httpx.ReadError("connection reset")


DATA, CONTROL = b"event: data\ndata:1\n\n", b'event: control\ndata:{"streamNextOffset":"1"}\n\n'


@pytest.mark.parametrize("cut", range(1, len(DATA + CONTROL)))
def test_no_data_is_told_without_its_offset(cut: int) -> None:
    """Data without its offset would be delivered twice, because the browser resumes from the previous offset."""

    async def main() -> None:
        events = DATA + CONTROL
        proxy = ReadProxy(["http://dying", "http://healthy"], lambda *_: True)
        proxy._client = httpx.AsyncClient(
            transport=Breaking(b": alive\n\n", events + events[:cut], events[cut:] + DATA)
        )
        async with page(app_of(proxy)) as browser:
            assert (await browser.get("/streams/x?live=sse")).content == b": alive\n\n" + events + events
            assert (await browser.get("/streams/x")).content == b"healthy"

    asyncio.run(main())


def test_a_cluster_that_is_away_is_no_error_of_the_application() -> None:
    async def main() -> None:
        proxy = ReadProxy("http://127.0.0.1:1", lambda *_: True)
        async with page(app_of(proxy)) as browser:
            found = await browser.get("/streams/x")
        assert (found.status_code, found.headers["retry-after"]) == (503, "1")
        await proxy.aclose()

    asyncio.run(main())


def test_two_who_find_the_same_node_dead_each_ask_the_other() -> None:
    """Regression: both requests rotated the node list, so the second one tried the dead node again."""

    class Half(httpx.AsyncBaseTransport):
        async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
            await asyncio.sleep(0.01)
            if request.url.host == "dead":
                raise httpx.ConnectError("connection refused")
            return httpx.Response(200, text="healthy")

    async def main() -> None:
        proxy = ReadProxy(["http://dead", "http://healthy"], lambda *_: True)
        proxy._client = httpx.AsyncClient(transport=Half())
        async with page(app_of(proxy)) as browser:
            found = await asyncio.gather(*(browser.get("/streams/x") for _ in range(4)))
        assert [each.status_code for each in found] == [200] * 4
        assert proxy._urls[0] == "http://healthy"

    asyncio.run(main())
