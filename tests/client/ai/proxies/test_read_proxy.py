"""Authorization, forwarding and failover of ``ReadProxy``."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from typing import Any

import httpx
import pytest
from fastapi import FastAPI, HTTPException
from starlette.requests import Request

from durable_streams_client.ai import ReadProxy
from durable_streams_cluster import EmbeddedNode
from tests.client.ai.apps import browser_for, chat_client
from tests.support.httpx_bridge import create_asgi_client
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
            url = f"/streams/{chat}/%C3%A4%20b"
            credentials = {"user": chat}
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
        for path in ("mine/%2e%2e/theirs", "mine/%2E/x", "mine//x", "mine/", "", "__ds/subscriptions"):
            response = await browser.get(f"/streams/{path}")
            assert (response.status_code, response.headers["cache-control"]) == (404, "no-store")


class FailingTransport(httpx.AsyncBaseTransport):
    """A transport with one healthy host. Every other host fails in the middle of its response."""

    def __init__(self, *chunks: bytes) -> None:
        self.chunks = chunks

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        if request.url.host == "healthy":
            return httpx.Response(200, stream=httpx.ByteStream(b"healthy"))
        content_type = "text/plain" if request.url.path.endswith(".txt") else "application/json"
        headers = {"content-type": "text/event-stream" if "live" in request.url.params else content_type}
        if "paged" in request.url.params:
            headers["content-length"] = "1000"
        return httpx.Response(200, headers=headers, stream=self.Body(self))

    class Body(httpx.AsyncByteStream):
        def __init__(self, node: FailingTransport) -> None:
            self.node = node

        async def __aiter__(self) -> AsyncIterator[bytes]:
            for chunk in self.node.chunks:
                yield chunk
            raise httpx.ReadError("connection reset")


DATA = b"event: data\ndata:1\n\n"
CONTROL = b'event: control\ndata:{"streamNextOffset":"1"}\n\n'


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


async def test_middleware_cannot_make_truncated_text_look_complete() -> None:
    proxy = ReadProxy(["http://dying", "http://healthy"], lambda *_: True)
    proxy._client = httpx.AsyncClient(transport=FailingTransport(b"first page" * 200_000))
    app = make_app(proxy)
    app.middleware("http")(lambda request, call_next: call_next(request))
    async with browser_for(app) as browser:
        response = await browser.get("/streams/x.txt")
    assert (response.content, response.headers["content-length"]) == (b"healthy", "7")


async def test_does_not_give_a_length_to_text_that_ends_with_the_connection() -> None:
    def respond(_request: httpx.Request) -> httpx.Response:
        return httpx.Response(200, stream=httpx.ByteStream(b"trunc"), extensions={"http_version": b"HTTP/1.0"})

    proxy = ReadProxy("http://intermediary", lambda *_: True)
    proxy._client = httpx.AsyncClient(transport=httpx.MockTransport(respond))
    async with browser_for(make_app(proxy)) as browser:
        assert (await browser.get("/streams/x")).status_code == 503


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
            return httpx.Response(200, stream=httpx.ByteStream(b"healthy"))

    proxy = ReadProxy(["http://dead", "http://healthy"], lambda *_: True)
    proxy._client = httpx.AsyncClient(transport=OneDeadNode())
    async with browser_for(make_app(proxy)) as browser:
        responses = await asyncio.gather(*(browser.get("/streams/x") for _ in range(4)))
    assert [response.status_code for response in responses] == [200] * 4
    assert proxy._urls[0] == "http://healthy"


@pytest.mark.loop("asyncio", timeout_s=60)
async def test_responds_like_the_node() -> None:
    queries = ["", "tail=1", "view=none", "key=a", "offset=-1&offset=now", "offset=", "offset=-1&live=sse"]
    conditions = [
        {},
        {"accept-encoding": "identity"},
        {"if-match": "x"},
        {"stream-incarnation": "1"},
        {"if-none-match": "*"},
    ]
    replaced = {"cache-control", "x-accel-buffering", "access-control-allow-origin", "cross-origin-resource-policy"}

    def summarize(response: httpx.Response) -> object:
        headers = {name: value for name, value in response.headers.items() if name not in replaced}
        return (
            response.status_code,
            headers,
            response.content,
            "no-transform" in response.headers.get("cache-control", ""),
        )

    async with EmbeddedNode(None) as node, create_asgi_client(node.asgi) as direct:
        url = "http://localhost/v1/stream/s"
        (await direct.put(url, json=["x" * 10_000], headers={"stream-closed": "true"})).raise_for_status()
        proxy = ReadProxy("http://localhost", lambda *_: True)
        proxy._client = direct
        async with browser_for(make_app(proxy)) as browser:
            for method, query, condition in itertools.product(("GET", "HEAD"), queries, conditions):
                headers = {"accept-encoding": "gzip", **condition}
                proxied = await browser.request(method, f"/streams/s?{query}", headers=headers)
                assert summarize(proxied) == summarize(await direct.request(method, f"{url}?{query}", headers=headers))
                assert "access-control-allow-origin" not in proxied.headers


async def test_refreshes_token_and_reports_its_failures_as_transient(caplog: pytest.LogCaptureFixture) -> None:
    def respond(request: httpx.Request) -> httpx.Response:
        status = 200 if request.headers["authorization"] == "Bearer new" else 401
        return httpx.Response(status, stream=httpx.ByteStream(b""))

    proxy = ReadProxy("http://node", lambda *_: True, token=iter(["old", "not valid", "new"]).__next__)
    proxy._client = httpx.AsyncClient(transport=httpx.MockTransport(respond))
    async with browser_for(make_app(proxy)) as browser:
        assert [(await browser.get("/streams/x")).status_code for _ in range(3)] == [503, 503, 200]
    assert "rejected the proxy's credentials" in caplog.text


async def test_logs_each_outage_once_without_traceback(caplog: pytest.LogCaptureFixture) -> None:
    def respond(request: httpx.Request) -> httpx.Response:
        if request.url.path.endswith("down"):
            raise httpx.ConnectError("refused")
        return httpx.Response(200, stream=httpx.ByteStream(b""))

    proxy = ReadProxy("http://node", lambda *_: True)
    proxy._client = httpx.AsyncClient(transport=httpx.MockTransport(respond))
    async with browser_for(make_app(proxy)) as browser:
        for path in ("down", "down", "down", "up", "down", "down"):
            await browser.get(f"/streams/{path}")
    assert caplog.text.count("the cluster is unreachable") == 2
    assert "Traceback" not in caplog.text


async def test_leaves_a_node_that_is_unavailable() -> None:
    def respond(request: httpx.Request) -> httpx.Response:
        return httpx.Response(200 if request.url.host == "healthy" else 503, stream=httpx.ByteStream(b""))

    proxy = ReadProxy(["http://partitioned", "http://healthy"], lambda *_: True)
    proxy._client = httpx.AsyncClient(transport=httpx.MockTransport(respond))
    async with browser_for(make_app(proxy)) as browser:
        assert [(await browser.get("/streams/x")).status_code for _ in range(2)] == [503, 200]


class IdleNode(httpx.AsyncBaseTransport, httpx.AsyncByteStream):
    """A node that never answers a long-poll, and stalls every other response after one event."""

    EVENT = b"event: created\ndata:{}\nid:p/ p/child\n\n"
    is_serving = False

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        self.is_serving = True
        if request.url.params.get("live") == "long-poll":
            async with aclosing(self):
                await asyncio.Event().wait()
        return httpx.Response(200, headers={"content-type": "application/json"}, stream=self)

    async def __aiter__(self) -> AsyncIterator[bytes]:
        yield self.EVENT
        await asyncio.Event().wait()

    async def aclose(self) -> None:
        self.is_serving = False


async def read_until_logout(target: str, denied_path: str, denial: str = "return") -> httpx.Response:
    """Deny a path after a minute of virtual time, and require that the read then ends within five seconds."""
    node = IdleNode()
    denied = set[str]()

    async def allow_until_logout(_: Request, path: str) -> bool:
        if path in denied and denial == "raise":
            raise HTTPException(401)
        if path in denied and denial == "hang":
            await asyncio.Event().wait()
        return path not in denied

    proxy = ReadProxy("http://node", allow_until_logout)
    proxy._client = httpx.AsyncClient(transport=node)
    async with browser_for(make_app(proxy)) as browser:
        url = f"/streams/{target}"
        body = {"streams": [{"url": "x"}], "prefixes": [{"url": "p/"}]}
        read = asyncio.create_task(browser.post(url, json=body) if target.startswith("?") else browser.get(url))
        await asyncio.wait([read], timeout=60.1)
        assert not read.done()
        denied.add(denied_path)
        await asyncio.wait([read], timeout=5)
        assert not node.is_serving
        return read.result()


@pytest.mark.loop("virtual")
@pytest.mark.parametrize("denial", ["return", "raise"])
async def test_logout_ends_every_kind_of_read(denial: str) -> None:
    assert (await read_until_logout("x?live=sse", "x", denial)).content == IdleNode.EVENT
    for path in ("x", "p/", "p/child"):
        assert (await read_until_logout("?live=sse", path, denial)).content == IdleNode.EVENT
    assert (await read_until_logout("x?live=long-poll", "x", denial)).status_code == 403
    with pytest.raises(PermissionError):
        await read_until_logout("x", "x", denial)


@pytest.mark.loop("virtual")
async def test_aborts_read_if_authorization_hangs() -> None:
    with pytest.raises(TimeoutError):
        await read_until_logout("x?live=sse", "x", "hang")


@pytest.mark.loop("virtual")
@pytest.mark.parametrize("query", [b"", b"live=sse", b"live=long-poll"])
async def test_disconnect_cancels_request_to_node(query: bytes) -> None:
    node = IdleNode()
    received = asyncio.Queue[Any]()
    sent = asyncio.Queue[Any]()
    proxy = ReadProxy("http://node", lambda *_: True)
    proxy._client = httpx.AsyncClient(transport=node)
    scope = {"type": "http", "method": "GET", "path": "/x", "query_string": query, "headers": []}
    read = asyncio.create_task(proxy(scope, received.get, sent.put))
    await asyncio.wait([read], timeout=1)
    was_serving = node.is_serving
    received.put_nowait({"type": "http.disconnect"})
    await asyncio.wait_for(read, 1)
    assert (was_serving, node.is_serving) == (True, False)
