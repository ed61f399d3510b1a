"""The upstream headers and bodies that clients get from the proxy API and the pass-through routes."""

import pytest

from durable_streams_cluster.http_api.extensions import ResponseAborted
from tests.cluster.features.proxy.servers import CREATE_REQUEST, SECRET, FakeResponse, ProxyProcess, location_of
from tests.support.asgi import Exchange, format_response
from tests.support.virtual_time_node import settle, start_node

pytestmark = pytest.mark.loop("virtual")

PASSTHROUGH_REQUEST = "POST /x/model/chat"
ON_BOTH_APIS = pytest.mark.parametrize("request_", [CREATE_REQUEST, PASSTHROUGH_REQUEST], ids=["api", "passthrough"])
HOSTILE_HEADERS = (
    *("stream-closed", "stream-next-offset", "upstream-outcome", "upstream-status", "upstream-header-etag"),
    *("durable-location", "access-control-allow-origin", "access-control-allow-credentials", "date"),
    *("content-security-policy", "x-content-type-options", "cross-origin-resource-policy", "permissions-policy"),
    *("strict-transport-security", "alt-svc", "clear-site-data", "nel", "service-worker-allowed", "refresh"),
    *("x-accel-redirect", "x-sendfile", "cdn-cache-control"),
)


def values(exchange: Exchange, name: bytes) -> list[bytes]:
    return [value for other, value in exchange.response_headers if other == name]


async def collect_responses(upstream: FakeResponse, request: str) -> list[Exchange]:
    """Return the response to a request and, if it is recorded, to each kind of read on another process."""
    world = await start_node()
    proxy = ProxyProcess(world, upstream.emit(b"body").end())
    peer = ProxyProcess(world, seed=2)
    first = await proxy.request(request)
    await settle()
    if upstream.status >= 300:
        return [first]
    url = location_of(first)
    reads = [f"GET {url}&offset=-1{live}" for live in ("", "&live=long-poll", "&live=sse")]
    return [first, *[await peer.request(read) for read in (*reads, f"HEAD {url}&secret={SECRET}")]]


@ON_BOTH_APIS
@pytest.mark.parametrize("status", [202, 429])
async def test_forwards_and_exposes_upstream_headers(request_: str, status: int) -> None:
    upstream = FakeResponse(status)
    upstream.headers = [(b"retry-after", b"3"), (b"x-a", b"1"), (b"x-a", b"\xe4"), (b"set-cookie", b"a=b")]
    for response in await collect_responses(upstream, request_):
        assert int(response.header(b"upstream-status") or response.status or 0) == status
        assert (values(response, b"retry-after"), values(response, b"x-a")) == ([b"3"], [b"1", b"\xe4"])
        assert b"x-a" in values(response, b"access-control-expose-headers")[-1].split(b",")
        assert not any(b"cookie" in name for name, _ in response.response_headers)


@ON_BOTH_APIS
@pytest.mark.parametrize("status", [200, 500])
async def test_renames_headers_that_would_apply_to_proxy(request_: str, status: int) -> None:
    upstream = FakeResponse(status, dict.fromkeys(HOSTILE_HEADERS, "hostile"))
    for response in await collect_responses(upstream, request_):
        names = [name.decode() for name, value in response.response_headers if value == b"hostile"]
        assert names == [f"upstream-header-{name}" for name in HOSTILE_HEADERS]


async def test_only_passthrough_response_keeps_names_of_message_headers() -> None:
    names = ["content-type", "content-encoding", "cache-control", "etag"]
    first, *reads = await collect_responses(FakeResponse(200, dict.fromkeys(names, "x")), PASSTHROUGH_REQUEST)
    for name in map(str.encode, names):
        assert values(first, name) == [b"x"]
        assert all(b"x" not in values(read, name) for read in reads)
        assert all(values(read, b"upstream-header-" + name) == [b"x"] for read in reads)


@pytest.mark.parametrize(
    ("request_", "status"), [(CREATE_REQUEST, 500), (PASSTHROUGH_REQUEST, 500), (PASSTHROUGH_REQUEST, 200)]
)
async def test_upstream_html_is_sandboxed(request_: str, status: int) -> None:
    response, *_ = await collect_responses(FakeResponse(status, {"content-type": "text/html"}), request_)
    assert values(response, b"content-security-policy") == [b"sandbox; default-src 'none'"]


@ON_BOTH_APIS
async def test_rejects_redirect(request_: str) -> None:
    upstream = FakeResponse(307, {"location": "/v1/stream/a"})
    [response] = await collect_responses(upstream, request_)
    assert format_response(response).startswith("400 REDIRECT_NOT_ALLOWED")
    assert (response.header(b"location"), upstream.closed) == (None, True)


@ON_BOTH_APIS
async def test_aborts_error_body_over_size_limit(request_: str) -> None:
    upstream = FakeResponse(500).emit(b"12345", b"67890")
    with pytest.raises(ResponseAborted):
        await ProxyProcess(await start_node(), upstream, max_bytes=7).request(request_)
    assert upstream.closed
