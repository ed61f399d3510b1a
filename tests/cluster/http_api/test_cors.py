"""Origin and host checks, and CORS of an embedded node. ``http_server/test_server.py`` covers the listener."""

import httpx
import pytest

from durable_streams_cluster import EmbeddedNode
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.config.server import parse_origins
from durable_streams_cluster.http_api import cors

MINE = "https://mine.test"
OTHER = "https://other.test"


@pytest.mark.parametrize(
    ("origins", "origin", "expected"),
    [
        ([MINE], MINE, (MINE, "true", "origin")),
        ([MINE], OTHER, (None, None, "origin")),
        ([MINE], "null", (None, None, "origin")),
        (["*"], MINE, ("*", None, None)),
    ],
)
async def test_allows_credentials_only_for_listed_origin(
    origins: list[str], origin: str, expected: tuple[str | None, ...]
) -> None:
    node = EmbeddedNode(None, cors_origins=origins)
    transport = httpx.ASGITransport(node.asgi)
    async with httpx.AsyncClient(transport=transport, base_url="http://h", headers={"origin": origin}) as client:
        responses = [await client.get("/v1/stream/s")]
        async with node:
            responses += [await client.request(method, "/v1/stream/s") for method in ("OPTIONS", "GET", "PUT")]
            read = await client.get("/v1/stream/s")
    assert read.headers.get_list("vary") == ["accept-encoding, origin" if expected[2] else "accept-encoding"]
    assert [response.status_code for response in responses] == [503, 204, 404, 201]
    for response in responses:
        names = ("access-control-allow-origin", "access-control-allow-credentials", "vary")
        assert tuple(map(response.headers.get, names)) == expected


@pytest.mark.parametrize("origins", [[MINE, "*"], ["https://*.mine.test"], ["null"]])
def test_rejects_wildcard_in_origin_list(origins: list[str]) -> None:
    with pytest.raises(ConfigError, match="is not an origin"):
        EmbeddedNode(None, cors_origins=origins)


@pytest.mark.parametrize(
    ("origin", "fetch_site", "is_stored"),
    [
        (None, None, True),
        (MINE, "cross-site", True),
        ("http://h", None, True),
        ("https://behind-proxy.test", "same-origin", True),
        (OTHER, "cross-site", False),
        ("https://sub.mine.test", "same-site", False),
        ("https://h", "cross-site", False),
        (f"{MINE}.other.test", None, False),
        ("null", None, False),
    ],
)
async def test_stores_append_only_from_listed_or_own_origin(
    origin: str | None, fetch_site: str | None, is_stored: bool
) -> None:
    headers = {name: value for name, value in (("origin", origin), ("sec-fetch-site", fetch_site)) if value}
    async with (
        EmbeddedNode(None, cors_origins=[MINE]) as node,
        httpx.AsyncClient(transport=httpx.ASGITransport(node.asgi), base_url="http://h") as client,
    ):
        client.headers["content-type"] = "text/plain"
        await client.put("/v1/stream/s")
        append = await client.post("/v1/stream/s", content="x", headers=headers)
        read = await client.get("/v1/stream/s")
        producer = {"producer-id": "p", "producer-epoch": "0", "producer-seq": "0"}
        batch = await client.post("/v1/stream/s", content="y", headers=headers | producer)
    assert (append.status_code, read.text) == ((204, "x") if is_stored else (403, ""))
    assert batch.status_code == (200 if is_stored else 401), "a producer would take 403 for a stale epoch"


def test_ignores_default_port_of_listed_origin() -> None:
    origins = parse_origins("https://a.test:443,http://b.test:80,http://c.test:443")
    assert origins == {b"https://a.test", b"http://b.test", b"http://c.test:443"}


def test_allows_only_configured_hosts_and_those_outside_the_public_dns() -> None:
    names = frozenset([b"mine.test"])
    allowed = b"x gateway:4537 LOCALHOST:1 localhost. a.localhost host.docker.internal:80 10.0.0.1:9 [::1] [::1]:1"
    for host in (b"", b"Mine.test:8443", *allowed.split()):
        assert cors.is_allowed_host(host, names), host
    rejected = (
        b"evil.test evil.test.:1 evil. a.mine.test localhost.evil.test 127.0.0.1.evil.test a.notlocalhost a.test:"
    )
    for host in rejected.split():
        assert not cors.is_allowed_host(host, names), host


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({"sec-fetch-site": "none"}, 200),
        ({"origin": "http://localhost:5173", "sec-fetch-site": "cross-site"}, 200),
        ({"origin": "http://127.0.0.1:3000"}, 200),
        ({"origin": "http://[::1]:3000"}, 200),
        ({"origin": "tauri://localhost"}, 200),
        ({"origin": MINE, "sec-fetch-site": "cross-site"}, 200),
        ({"origin": "https://public.test"}, 200),
        ({"origin": "http://10.0.0.1:8000", "host": "10.0.0.1:8000"}, 200),
        ({"origin": "https://app.test", "host": "app.test", "sec-fetch-site": "same-origin"}, 200),
        ({"origin": OTHER}, 403),
        ({"origin": "null"}, 403),
        ({"origin": "http://localhost.evil.test"}, 403),
        ({"origin": "http://127.0.0.1.evil.test"}, 403),
        ({"origin": "http://203.0.113.1"}, 403),
        ({"origin": "http://rebound.test", "host": "rebound.test"}, 403),
        ({"sec-fetch-site": "cross-site"}, 403),
    ],
)
async def test_deletes_prefix_only_for_local_listed_or_own_page(headers: dict[str, str], status: int) -> None:
    async with (
        EmbeddedNode(None, cors_origins=[MINE], public_url="https://Public.test:443/streams") as node,
        httpx.AsyncClient(transport=httpx.ASGITransport(node.asgi), base_url="http://h/v1/stream/") as client,
    ):
        await client.put("a/1")
        assert (await client.delete("__ds/prefix?prefix=a/", headers=headers)).status_code == status
        assert (await client.head("a/1")).status_code == (404 if status == 200 else 200)
