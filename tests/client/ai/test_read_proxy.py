"""Authorization, forwarding and failover of ``ReadProxy``."""

import asyncio
from collections.abc import AsyncIterator, Iterator

import httpx
import pytest
from fastapi import FastAPI
from starlette.requests import Request

from durable_streams_client.ai import ReadProxy
from tests.client.ai.apps import browser_for, chat_client
from tests.support.server_process import Server, running_server


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with running_server("--in-memory", "--long-poll-timeout", "100ms", "--sse-lifetime", "200ms") as node:
        yield node


async def allow(request: Request, path: str) -> bool:
    return request.headers.get("user") == path.split("/", maxsplit=1)[0]


def make_app(proxy: ReadProxy) -> FastAPI:
    app = FastAPI()
    app.mount("/streams", proxy)
    return app


@pytest.mark.integration
@pytest.mark.loop("asyncio", timeout_s=60)
async def test_forwards_only_authorized_reads(server: Server) -> None:
    async with chat_client(server) as (client, chat):
        stream = client.stream(f"{chat}/ä b", content_type="application/json")
        await stream.create()
        tail = (await stream.append({"a": 1})).next_offset
        proxy = ReadProxy(server.url, allow)
        async with browser_for(make_app(proxy)) as browser:
            url, credentials = f"/streams/{chat}/%C3%A4%20b", {"user": chat}
            response = await browser.get(url, headers=credentials)
            assert (response.status_code, response.json()) == (200, [{"a": 1}])
            assert response.headers["stream-next-offset"] == tail
            assert response.headers["cache-control"] == "no-store"
            conditional = {**credentials, "if-none-match": response.headers["etag"]}
            assert (await browser.get(url, headers=conditional)).status_code == 304
            live = await browser.get(f"{url}?offset=-1&live=sse&secret=x", headers=credentials)
            assert live.headers["content-type"] == "text/event-stream"
            assert 'data:[{"a":1}]' in live.text
            resumed = await browser.get(f"{url}?offset=-1&live=sse", headers={**credentials, "last-event-id": tail})
            assert resumed.text.startswith("event: control")
            long_poll = await browser.get(f"{url}?offset={tail}&live=long-poll", headers=credentials)
            assert (long_poll.status_code, long_poll.headers["stream-up-to-date"]) == (204, "true")
            assert (await browser.get(f"/streams/{chat}/none", headers=credentials)).status_code == 404
            assert (await browser.get(url)).status_code == 403
            assert (await browser.get(f"/streams/{chat}/../x", headers={"user": "other"})).status_code == 403
            assert (await browser.delete(url, headers=credentials)).status_code == 405
        await proxy.aclose()


async def test_rejects_path_traversal() -> None:
    proxy = ReadProxy("http://127.0.0.1:1", lambda _, path: path.startswith("mine/"))
    async with browser_for(make_app(proxy)) as browser:
        for path in ("mine/%2e%2e/theirs", "mine/%2E/x", "mine//x", "mine/", ""):
            assert (await browser.get(f"/streams/{path}")).status_code == 404


class FailingTransport(httpx.AsyncBaseTransport):
    """A transport with one healthy host. Every other host fails in the middle of its response."""

    def __init__(self, *chunks: bytes) -> None:
        self.chunks = chunks

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        if request.url.host == "healthy":
            return httpx.Response(200, content=b"healthy")
        headers = {"content-type": "text/event-stream"} if "live" in request.url.params else {}
        if "paged" in request.url.params:
            headers["content-length"] = "1000"
        return httpx.Response(200, headers=headers, stream=self.Body(self))

    class Body(httpx.AsyncByteStream):
        def __init__(self, node: "FailingTransport") -> None:
            self.node = node

        async def __aiter__(self) -> AsyncIterator[bytes]:
            for chunk in self.node.chunks:
                yield chunk
            raise httpx.ReadError("connection reset")


DATA, CONTROL = b"event: data\ndata:1\n\n", b'event: control\ndata:{"streamNextOffset":"1"}\n\n'


@pytest.mark.parametrize("cut", range(1, len(DATA + CONTROL)))
async def test_withholds_data_until_its_offset_arrives(cut: int) -> None:
    """Data without its offset would be delivered twice, because the browser resumes from the previous offset."""
    events = DATA + CONTROL
    proxy = ReadProxy(["http://dying", "http://healthy"], lambda *_: True)
    proxy._client = httpx.AsyncClient(
        transport=FailingTransport(b": alive\n\n", events + events[:cut], events[cut:] + DATA)
    )
    async with browser_for(make_app(proxy)) as browser:
        assert (await browser.get("/streams/x?live=sse")).content == b": alive\n\n" + events + events
        assert (await browser.get("/streams/x?paged=true")).content == b"healthy"


async def test_breaks_connection_if_node_fails_during_streamed_response() -> None:
    proxy = ReadProxy(["http://dying", "http://healthy"], lambda *_: True)
    proxy._client = httpx.AsyncClient(transport=FailingTransport(b"first page"))
    async with browser_for(make_app(proxy)) as browser:
        with pytest.raises(httpx.ReadError):
            await browser.get("/streams/x")


async def test_returns_503_when_cluster_is_unreachable() -> None:
    proxy = ReadProxy("http://127.0.0.1:1", lambda *_: True)
    async with browser_for(make_app(proxy)) as browser:
        response = await browser.get("/streams/x")
        event_source = await browser.get("/streams/x?live=sse", headers={"last-event-id": "1"})
    assert (event_source.status_code, event_source.text) == (200, "retry:1000\n")
    assert (response.status_code, response.headers["retry-after"]) == (503, "1")
    await proxy.aclose()


async def test_concurrent_requests_fail_over_once() -> None:
    """Regression: both requests rotated the node list, so the second one tried the dead node again."""

    class OneDeadNode(httpx.AsyncBaseTransport):
        async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
            await asyncio.sleep(0.01)
            if request.url.host == "dead":
                raise httpx.ConnectError("connection refused")
            return httpx.Response(200, text="healthy")

    proxy = ReadProxy(["http://dead", "http://healthy"], lambda *_: True)
    proxy._client = httpx.AsyncClient(transport=OneDeadNode())
    async with browser_for(make_app(proxy)) as browser:
        responses = await asyncio.gather(*(browser.get("/streams/x") for _ in range(4)))
    assert [response.status_code for response in responses] == [200] * 4
    assert proxy._urls[0] == "http://healthy"
