"""The ``/v1/proxy`` API: creating, reading, aborting and deleting responses."""

import asyncio
import base64
from typing import Any

import pytest

from durable_streams_cluster.common.errors import Overloaded, Unavailable
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.egress.errors import UpstreamError, UpstreamTimeout
from durable_streams_cluster.streams.commands import Create
from tests.cluster.features.proxy.servers import (
    CREATE_REQUEST,
    SECRET,
    FakeResponse,
    ProxyProcess,
    location_of,
    signed_url,
)
from tests.regression.http_helpers import sse_events
from tests.support import asgi
from tests.support.divert import divert
from tests.support.virtual_time_node import WALL_START_MS, create, settle, start_node

pytestmark = pytest.mark.loop("virtual")

FAR_FUTURE_S = WALL_START_MS // 1000 + 10**6
UNKNOWN_ID = "00000000-0000-4000-8000-000000000001"
SECRET_QUERY = f"?secret={SECRET}"


async def test_response_is_readable_live_and_after_completion() -> None:
    upstream = FakeResponse().emit(b"data: Hel")
    proxy = ProxyProcess(await start_node(), upstream)
    created = await proxy.request(f"{CREATE_REQUEST}\nUpstream-Authorization: Bearer sk\nContent-Type: a/b\n\n{{}}")
    assert (created.status, created.body) == (201, b"")
    assert created.header(b"upstream-content-type") == b"text/event-stream"
    [(method, url, headers, body)] = proxy.upstream.requests
    assert (method, url, body) == ("POST", "http://model/chat", b"{}")
    assert headers == {b"authorization": b"Bearer sk", b"content-type": b"a/b"}
    live = await proxy.start_request(f"GET {location_of(created)}&offset=-1&live=sse")
    assert live.header(b"stream-sse-data-encoding") == b"base64"
    upstream.emit(b"lo\n\n").end()
    await live.finish()
    data = b"".join(base64.b64decode(text) for kind, text in sse_events(live) if kind == "data")
    assert data == b"data: Hello\n\n"
    read = await proxy.request(f"GET {location_of(created)}&offset=-1")
    assert (read.status, read.body) == (200, b"data: Hello\n\n")
    assert read.header(b"content-type") == b"application/octet-stream"
    assert read.header(b"upstream-content-type") == b"text/event-stream"
    assert read.header(b"upstream-outcome") == b"complete"
    assert read.header(b"stream-closed") == b"true"


@pytest.mark.leaves_work_unfinished
async def test_flushes_single_token_immediately() -> None:
    upstream = FakeResponse()
    world = await start_node()
    proxy = ProxyProcess(world, upstream)
    live = await proxy.start_request(f"GET {await proxy.create_response()}&offset=-1&live=long-poll")
    started_ms = world.clock.monotonic_ms()
    upstream.emit(b"a")
    await live.finish()
    assert live.body == b"a"
    assert world.clock.monotonic_ms() - started_ms < 5


REJECTED_REQUESTS = [
    ("POST /v1/proxy", "401 MISSING_SECRET"),
    ("POST /v1/proxy?secret=", "401 MISSING_SECRET"),
    ("POST /v1/proxy\nAuthorization: Basic x", "401 MISSING_SECRET"),
    ("POST /v1/proxy?secret=wrong\nAuthorization: Bearer " + SECRET, "401 INVALID_SECRET"),
    ("POST /v1/proxy/\nAuthorization: bearer " + SECRET, "400 MISSING_UPSTREAM_URL"),
    (
        f"POST /v1/proxy{SECRET_QUERY}\nUpstream-URL: http://model/a\nUpstream-URL: http://model/b",
        "400 MISSING_UPSTREAM_URL",
    ),
    (f"POST /v1/proxy{SECRET_QUERY}\nUpstream-URL: http://model/a", "400 MISSING_UPSTREAM_METHOD"),
    (
        f"POST /v1/proxy{SECRET_QUERY}\nUpstream-URL: http://evil/a\nUpstream-Method: TRACE",
        "400 INVALID_UPSTREAM_METHOD",
    ),
    (f"POST /v1/proxy{SECRET_QUERY}\nUpstream-URL: http://evil/a\nUpstream-Method: get", "403 UPSTREAM_NOT_ALLOWED"),
    (f"GET /v1/proxy/{UNKNOWN_ID}", "401 MISSING_SECRET"),
    (f"GET /v1/proxy/{UNKNOWN_ID}?expires=1", "401 MISSING_SECRET"),
    (f"GET /v1/proxy/{UNKNOWN_ID}{SECRET_QUERY}", "404 STREAM_NOT_FOUND"),
    (f"GET /v1/proxy/../stream/x{SECRET_QUERY}", "404 STREAM_NOT_FOUND"),
    (f"GET {signed_url(UNKNOWN_ID, 1)}", "401 SIGNATURE_EXPIRED"),
    (f"GET {signed_url(UNKNOWN_ID, FAR_FUTURE_S, 'another')}", "401 SIGNATURE_INVALID"),
    (f"GET {signed_url(UNKNOWN_ID, FAR_FUTURE_S, 'the-secret-before-that')}", "404 STREAM_NOT_FOUND"),
    (f"PATCH /v1/proxy/{UNKNOWN_ID}{SECRET_QUERY}&action=abort", "401 MISSING_SIGNATURE"),
    (f"PATCH {signed_url(UNKNOWN_ID, FAR_FUTURE_S)}&action=pause", "400 INVALID_ACTION"),
    (f"DELETE {signed_url(UNKNOWN_ID, FAR_FUTURE_S)}", "401 MISSING_SECRET"),
    (f"PUT /v1/proxy/{UNKNOWN_ID}{SECRET_QUERY}", "404 NOT_FOUND"),
    ("GET /v1/proxy", "404 NOT_FOUND"),
]


@pytest.mark.parametrize(("request_", "expected"), REJECTED_REQUESTS)
async def test_rejects_invalid_or_unauthorized_requests(request_: str, expected: str) -> None:
    proxy = ProxyProcess(await start_node())
    assert asgi.format_response(await proxy.request(request_)).startswith(expected)
    assert proxy.upstream.requests == []


async def test_head_requires_secret() -> None:
    proxy = ProxyProcess(await start_node(), FakeResponse().emit(b"x").end())
    url = await proxy.create_response()
    assert (await proxy.request(f"HEAD {url}")).status == 401
    await settle()
    response = await proxy.request(f"HEAD {url.partition('?')[0]}{SECRET_QUERY}")
    assert (response.status, response.header(b"upstream-outcome")) == (200, b"complete")
    assert response.header(b"stream-closed") == b"true"
    assert (await proxy.request(f"HEAD /v1/proxy/{UNKNOWN_ID}{SECRET_QUERY}")).status == 404


UPSTREAM_FAILURES: list[tuple[Any, int, dict[bytes, bytes], bytes]] = [
    (
        FakeResponse(429, {"content-type": "text/plain", "retry-after": "60"}).emit(b"slow ", b"down").end(),
        502,
        {b"upstream-status": b"429", b"content-type": b"text/plain", b"retry-after": b"60"},
        b"slow down",
    ),
    (FakeResponse(500).emit(*[b"x" * 10_000] * 9).end(), 502, {b"upstream-status": b"500"}, b"x" * 90_000),
    (FakeResponse(302, {"location": "http://169.254.169.254/"}), 400, {}, b'{"error":{"code":"REDIRECT_NOT_ALLOWED"'),
    (UpstreamTimeout("late"), 504, {}, b'{"error":{"code":"UPSTREAM_TIMEOUT"'),
    (
        UpstreamError("refused"),
        502,
        {b"upstream-status": b"502", b"upstream-content-type": b"application/json"},
        b'{"error":{"code":"UPSTREAM_ERROR"',
    ),
]


@pytest.mark.parametrize(
    ("upstream", "code", "headers", "body"), UPSTREAM_FAILURES, ids=["429", "500", "302", "timeout", "refused"]
)
async def test_reports_upstream_failure_without_recording(
    upstream: Any, code: int, headers: dict[bytes, bytes], body: bytes
) -> None:
    world = await start_node()
    proxy = ProxyProcess(world, upstream)
    created = await proxy.request(CREATE_REQUEST)
    assert (created.status, created.body[: len(body)]) == (code, body)
    assert dict(created.response_headers).items() >= headers.items()
    assert (await world.streams.list_streams("__ds/proxy/", "", 10)).streams == []
    assert getattr(upstream, "closed", True)


async def test_storage_error_closes_upstream_response() -> None:
    world = await start_node()
    upstream = FakeResponse()
    proxy = ProxyProcess(world, upstream)

    def reject(_: object) -> Any:
        raise Unavailable("no leader")

    world.streams.submit = divert(world.streams, Create, reject)  # type: ignore[method-assign, assignment]
    created = await proxy.request(CREATE_REQUEST)
    assert asgi.format_response(created).startswith("502 STORAGE_ERROR: ")
    assert created.header(b"upstream-status") == b"502"
    assert upstream.closed


async def test_overload_while_storing_the_response_names_its_limit() -> None:
    world = await start_node()
    upstream = FakeResponse()
    proxy = ProxyProcess(world, upstream)

    def reject(_: object) -> Any:
        raise Overloaded(Limit.RESPONSE_BYTES, retry_after_s=3)

    world.streams.submit = divert(world.streams, Create, reject)  # type: ignore[method-assign, assignment]
    created = await proxy.request(CREATE_REQUEST)
    assert (created.status, created.header(b"retry-after")) == (429, b"3")
    assert Limit.RESPONSE_BYTES.label.encode() in created.body
    assert proxy.metrics.limit_registry.rejections == {Limit.RESPONSE_BYTES: 1}
    assert upstream.closed


async def test_abort_keeps_recorded_data() -> None:
    upstream = FakeResponse().emit(b"one")
    proxy = ProxyProcess(await start_node(), upstream)
    url = await proxy.create_response()
    live = await proxy.start_request(f"GET {url}&offset=-1&live=sse")
    for _ in range(2):
        assert (await proxy.request(f"PATCH {url}&action=abort")).status == 204
    await live.finish()
    assert upstream.closed
    read = await proxy.request(f"GET {url}")
    assert (read.body, read.header(b"upstream-outcome")) == (b"one", b"aborted")
    assert (await proxy.request(f"PATCH {signed_url(UNKNOWN_ID, FAR_FUTURE_S)}&action=abort")).status == 204


async def test_delete_stops_recording() -> None:
    world = await start_node()
    upstream = FakeResponse().emit(b"one")
    proxy = ProxyProcess(world, upstream)
    url = await proxy.create_response()
    for _ in range(2):
        assert (await proxy.request(f"DELETE {url.partition('?')[0]}{SECRET_QUERY}")).status == 204
    await settle()
    assert upstream.closed
    assert asgi.format_response(await proxy.request(f"GET {url}")).startswith("404 STREAM_NOT_FOUND: ")


async def test_response_expires_with_signed_url() -> None:
    world = await start_node()
    proxy = ProxyProcess(world, FakeResponse().emit(b"one").end(), ttl_s=60)
    url = await proxy.create_response()
    await asyncio.sleep(58)
    assert (await proxy.request(f"GET {url}")).status == 200
    await asyncio.sleep(3)
    assert asgi.format_response(await proxy.request(f"GET {url}")).startswith("401 SIGNATURE_EXPIRED: ")
    assert asgi.format_response(await proxy.request(f"GET {url.partition('?')[0]}{SECRET_QUERY}")).startswith(
        "404 STREAM_NOT_FOUND: "
    )


async def test_listing_hides_proxy_streams() -> None:
    world = await start_node()
    proxy = ProxyProcess(world, *[FakeResponse().end() for _ in range(3)])
    for path in ("__a", "__ds0", "b"):
        await world.streams.submit(create(path))
    for _ in range(3):
        await proxy.create_response()
    for limit in (1, 2, 10):
        streams = (await world.streams.list_streams("", "", limit)).streams
        assert [stream.path for stream in streams] == ["__a", "__ds0", "b"][:limit]
    assert len((await world.streams.list_streams("__ds/proxy/", "", 10)).streams) == 6
    assert (await proxy.request("GET /v1/stream/?prefix=__ds/")).status == 404


async def test_clients_cannot_access_proxy_streams_directly() -> None:
    proxy = ProxyProcess(await start_node(), FakeResponse().emit(b"one").end())
    response_id = (await proxy.create_response()).removeprefix("/v1/proxy/").partition("?")[0]
    for method in ("POST", "PUT", "DELETE", "GET"):
        rejected = await proxy.request(f"{method} /v1/stream/__ds/proxy/{response_id}\nContent-Type: a/b\n\nx")
        assert rejected.status == 404


async def test_rejects_requests_over_limit_with_retry_after() -> None:
    proxy = ProxyProcess(await start_node(), FakeResponse(), FakeResponse().end(), max_requests=1)
    url = await proxy.create_response()
    rejected = await proxy.request(CREATE_REQUEST)
    assert rejected.status in {429, 503}
    assert rejected.header(b"retry-after") is not None
    await proxy.request(f"PATCH {url}&action=abort")
    await settle()
    await proxy.create_response()
