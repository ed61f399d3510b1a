"""The pass-through routes (``/x/NAME/...``)."""

import asyncio

import pytest

from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.egress.errors import UpstreamError
from durable_streams_cluster.http_api.extensions import ResponseAborted
from durable_streams_cluster.streams.commands import Create
from tests.cluster.features.proxy.servers import SECRET, FakeResponse, ProxyProcess, location_of
from tests.support import asgi
from tests.support.divert import divert
from tests.support.virtual_time_node import settle, start_node

pytestmark = pytest.mark.loop("virtual")

AUTHORIZATION = f"Proxy-Authorization: Bearer {SECRET}"


async def test_rejects_wrong_proxy_secret() -> None:
    proxy = ProxyProcess(await start_node())
    response = await proxy.request(f"GET /x/model/a\n{AUTHORIZATION}x")
    assert asgi.format_response(response).startswith("401 INVALID_SECRET")
    assert not proxy.upstream.requests


async def test_forwards_response_and_adds_location() -> None:
    upstream = FakeResponse(200, {"content-type": "text/event-stream", "x-request-id": "7"}).emit(b"one")
    proxy = ProxyProcess(await start_node(), upstream)
    live = await proxy.start_request("POST /x/model/chat?a=b\nAuthorization: Bearer sk\n\n{}")
    assert proxy.upstream.requests == [("POST", "http://model/api/chat?a=b", {b"authorization": b"Bearer sk"}, b"{}")]
    assert (live.status, live.body, live.header(b"x-request-id")) == (200, b"one", b"7")
    assert live.header(b"content-type") == b"text/event-stream"
    upstream.emit(b"two").end()
    await live.finish()
    assert live.ended
    assert live.body == b"onetwo"
    assert (await proxy.request(f"GET {location_of(live)}")).body == b"onetwo"


async def test_forwards_gzip_body_without_decoding_it() -> None:
    proxy = ProxyProcess(await start_node(), FakeResponse().end())
    await proxy.request(f"POST /x/model/chat\n{AUTHORIZATION}\nContent-Encoding: gzip\n\nopaque")
    assert proxy.upstream.requests == [("POST", "http://model/api/chat", {b"content-encoding": b"gzip"}, b"opaque")]


async def test_recording_continues_after_client_disconnects() -> None:
    upstream = FakeResponse().emit(b"one")
    proxy = ProxyProcess(await start_node(), upstream)
    live = await proxy.start_request(f"POST /x/model/chat\n{AUTHORIZATION}")
    live.disconnect()
    with pytest.raises(ResponseAborted):
        await live.finish()
    upstream.emit(b"two").end()
    await asyncio.sleep(1)
    read = await proxy.request(f"GET {location_of(live)}")
    assert (read.body, read.header(b"upstream-outcome")) == (b"onetwo", b"complete")


async def test_upstream_failure_aborts_response() -> None:
    recorded = FakeResponse().emit(b"one")
    unrecorded = FakeResponse(500).emit(b"one")
    proxy = ProxyProcess(await start_node(), recorded, unrecorded)
    for upstream in (recorded, unrecorded):
        live = await proxy.start_request(f"POST /x/model/chat\n{AUTHORIZATION}")
        upstream.fail(UpstreamError("reset"))
        with pytest.raises(ResponseAborted):
            await live.finish()
        assert (live.body, live.ended) == (b"one", False)


async def test_forwards_responses_that_are_not_recorded() -> None:
    world = await start_node()
    failed = FakeResponse(429).emit(b"slow")
    unchanged = FakeResponse(304, {"etag": "1"})
    successful = FakeResponse().emit(b"paid")
    proxy = ProxyProcess(world, failed.end(), unchanged.end(), successful.end())
    responses = [await proxy.request(f"GET /x/model/a\n{AUTHORIZATION}") for _ in range(2)]
    assert [(response.status, response.body) for response in responses] == [(429, b"slow"), (304, b"")]
    assert responses[1].header(b"etag") == b"1"

    def reject(_: object) -> None:
        raise Unavailable("no leader")

    world.streams.submit = divert(world.streams, Create, reject)  # type: ignore[method-assign, assignment]
    live = await proxy.request(f"GET /x/model/a\n{AUTHORIZATION}")
    assert (live.status, live.body, live.header(b"location")) == (200, b"paid", None)


async def test_keeps_upstream_location_header() -> None:
    proxy = ProxyProcess(await start_node(), FakeResponse(201, {"location": "/files/1"}).emit(b"{}").end())
    response = await proxy.request(f"POST /x/model/files\n{AUTHORIZATION}")
    assert response.header(b"location") == b"/files/1"
    url = response.header(b"content-location")
    assert url is not None
    assert response.header(b"durable-location") == url
    assert (await proxy.request(f"GET {url.decode().removeprefix('http://h')}")).body == b"{}"


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        ("GET /x/other/a", "404 NOT_FOUND"),
        ("GET /x/", "404 NOT_FOUND"),
        ("TRACE /x/model/a", "405 METHOD_NOT_ALLOWED"),
        ("GET /x/model/../admin", "403 UPSTREAM_NOT_ALLOWED"),
        ("GET /x/model/%2e%2e/admin", "403 UPSTREAM_NOT_ALLOWED"),
        ("GET /x/model/..%5c", "403 UPSTREAM_NOT_ALLOWED"),
        ("GET /x/model/..%2Fadmin", "403 UPSTREAM_NOT_ALLOWED"),
        ("GET /x/model/..;/admin", "403 UPSTREAM_NOT_ALLOWED"),
        ("GET /x/model/%252e%252e%252fadmin", "403 UPSTREAM_NOT_ALLOWED"),
        ("GET /x/model/a..b%2F...", "502"),
        ("GET /x/model/a;..%25", "502"),
    ],
)
async def test_request_cannot_escape_route(request_: str, expected: str) -> None:
    proxy = ProxyProcess(await start_node(), UpstreamError("reached the upstream"))
    assert asgi.format_response(await proxy.request(f"{request_}\n{AUTHORIZATION}")).startswith(expected)
    await settle()
    assert all(url.startswith("http://model/api/") for _, url, _, _ in proxy.upstream.requests)
