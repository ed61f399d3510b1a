"""Origin and host checks, and CORS of an embedded node. ``http_server/test_server.py`` covers the listener."""

import httpx
import pytest

from durable_streams_cluster import EmbeddedNode
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.config.server import parse_origins
from durable_streams_cluster.http_api.hosts import is_allowed_host
from tests.support.client_headers import OTHER_CLIENTS, PLAIN_HTTP_BROWSERS

MINE = "https://mine.test"
OTHER = "https://other.test"


@pytest.mark.parametrize(
    ("origins", "origin", "expected"),
    [
        ([MINE], MINE, (MINE, "true", "origin")),
        ([MINE], "http://localhost", (None, None, "origin")),
        (["*"], MINE, ("*", None, None)),
        (["auto"], "http://localhost", ("*", None, None)),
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
    kubernetes = b"gateway.prod.svc:4537 gateway.prod.svc.cluster.local. n-0.peers.prod.svc.cluster.local:4437"
    for host in (b"", b"Mine.test:8443", *allowed.split(), *kubernetes.split()):
        assert is_allowed_host(host, names), host
    rejected = (
        b"evil.test evil.test.:1 evil. a.mine.test localhost.evil.test 127.0.0.1.evil.test a.notlocalhost a.test:"
    )
    for host in (*rejected.split(), b"a.svc.evil.test", b"evil.local"):
        assert not is_allowed_host(host, names), host


CROSS_SITE = {"sec-fetch-site": "cross-site"}
LINK = {**CROSS_SITE, "sec-fetch-dest": "document", "referer": f"{OTHER}/"}
TRUSTED_PAGES = [
    {},
    {"sec-fetch-site": "none"},
    {"origin": "http://localhost:5173", **CROSS_SITE},
    {"origin": "http://127.0.0.1:3000"},
    {"origin": "http://[::1]:3000"},
    {"origin": "tauri://localhost"},
    {"origin": "https://public.test"},
    {"origin": "http://10.0.0.1:8000", "host": "10.0.0.1:8000"},
    {"origin": "http://10.0.0.1:3000", "host": "10.0.0.1:8000"},
    {"origin": "http://laptop", "host": "Laptop:8000"},
    {"origin": "https://app.test", "host": "app.test", "sec-fetch-site": "same-origin"},
    {"origin": "https://app.test", "host": "127.0.0.1:8000", "sec-fetch-site": "same-origin"},
    {"referer": "http://localhost:5173/gallery", **CROSS_SITE},
    {"referer": "https://public.test/", "sec-fetch-site": "same-site"},
]
FOREIGN_PAGES = [
    {"origin": OTHER},
    {"origin": "null"},
    {"origin": "null", "host": "null"},
    {"origin": "null", "referer": "http://localhost/", **CROSS_SITE},
    {"origin": "http://localhost.evil.test"},
    {"origin": "http://127.0.0.1.evil.test"},
    {"origin": "http://203.0.113.1"},
    {"origin": "http://10.0.0.2:8000", "host": "10.0.0.1:8000"},
    {"origin": "http://rebound.test", "host": "rebound.test"},
    {"origin": "http://rebound.test:3000", "host": "rebound.test:8000"},
    CROSS_SITE,
    {"sec-fetch-site": "same-site"},
    {"referer": f"{OTHER}/http://localhost/", **CROSS_SITE},
    {"referer": "http://localhost.evil.test/", **CROSS_SITE},
    {**LINK, "sec-fetch-dest": "iframe"},
]


async def send_requests(headers, **settings):
    """Return the statuses of a read, an append, a deletion and a prefix deletion, and whether the streams changed."""
    async with (
        EmbeddedNode(None, public_url="https://Public.test:443/streams", **settings) as node,
        httpx.AsyncClient(transport=httpx.ASGITransport(node.asgi), base_url="http://h/v1/stream/") as client,
    ):
        client.headers["content-type"] = "text/plain"
        await client.put("a/1", content="x")
        responses = [
            await client.get("a/1", headers=headers),
            await client.post("a/1", content="y", headers=headers),
            await client.delete("a/1", headers=headers),
            await client.delete("__ds/prefix?prefix=a/", headers=headers),
        ]
        has_changed = (await client.get("a/1")).text != "x"
    return [response.status_code for response in responses], has_changed


@pytest.mark.parametrize("headers", TRUSTED_PAGES)
async def test_serves_local_and_own_pages(headers):
    assert await send_requests(headers) == ([200, 204, 204, 200], True)


@pytest.mark.parametrize("headers", FOREIGN_PAGES)
async def test_rejects_foreign_pages(headers):
    assert await send_requests(headers) == ([403] * 4, False)


@pytest.mark.parametrize(
    ("host", "extra", "status"),
    [
        *((host, {}, 200) for host in ("127.0.0.1:4437", "localhost", "streams.app.localhost:1", "[::1]:4437")),
        *((host, {}, 403) for host in ("streams.test", "node.internal", "10.0.0.1", "127.0.0.1.evil.test")),
        ("127.0.0.1", CROSS_SITE, 403),
        ("127.0.0.1", {"referer": f"{OTHER}/"}, 403),
        ("127.0.0.1", {"origin": "null"}, 403),
    ],
)
async def test_serves_same_site_image_without_referer_only_on_loopback(host, extra, status):
    image = {"host": host, "sec-fetch-site": "same-site", "sec-fetch-mode": "no-cors", "sec-fetch-dest": "image"}
    (read_status, *_), _ = await send_requests(image | extra)
    assert read_status == status


async def test_foreign_page_can_only_link_to_a_stream():
    assert await send_requests(LINK) == ([200, 403, 403, 403], False)


async def test_list_opens_every_route_to_its_origins_only():
    assert await send_requests({"origin": MINE}, cors_origins=[MINE]) == ([200, 204, 204, 200], True)
    assert await send_requests({"origin": OTHER}, cors_origins=[MINE]) == ([403] * 4, False)


async def test_wildcard_opens_only_the_stream_routes():
    assert await send_requests({"origin": OTHER}, cors_origins="*") == ([200, 204, 204, 403], True)


@pytest.mark.parametrize(
    ("host", "server", "settings", "status"),
    [
        ("evil.test:8000", ("127.0.0.1", 8000), {}, 403),
        ("evil.test:8000", ("::ffff:127.0.0.1", 8000), {}, 403),
        ("evil.test:8000", ("::1", 8000), {}, 403),
        ("evil.test", ("127.0.0.1", 80), {}, 403),
        ("localhost:8000", ("127.0.0.1", 8000), {}, 200),
        ("app.test:8000", ("127.0.0.1", 8000), {"public_url": "http://app.test:8000"}, 200),
        ("app.test", ("127.0.0.1", 8000), {}, 200),
        ("app.test", ("/run/app.sock", None), {}, 200),
        ("app.test", None, {}, 200),
        ("app.prod:8000", ("10.0.0.1", 8000), {}, 200),
        ("evil.test:80", ("10.0.0.1", 8000), {"check_host": True}, 403),
        ("app.prod.svc:8000", ("10.0.0.1", 8000), {"check_host": True}, 200),
    ],
)
async def test_embedded_node_rejects_rebound_host(host, server, settings, status):
    async def app(scope, receive, send):
        await node.asgi({**scope, "server": server}, receive, send)

    async with (
        EmbeddedNode(None, **settings) as node,
        httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client,
    ):
        response = await client.get(f"http://{host}/v1/stream/")
    assert response.status_code == status
    assert ("public_url" in response.text) == (status == 403)


@pytest.mark.parametrize(
    ("headers", "status"),
    [*((headers, 403) for headers in PLAIN_HTTP_BROWSERS), *((headers, 200) for headers in OTHER_CLIENTS)],
)
async def test_embedded_node_in_container_checks_host_only_for_plain_http_browsers(headers, status):
    async def app(scope, receive, send):
        # A page can obtain this scheme with X-Forwarded-Proto.
        await node.asgi({**scope, "server": ("10.0.0.1", 8000), "scheme": "https"}, receive, send)

    async with (
        EmbeddedNode(None, public_url="http://app.test") as node,
        httpx.AsyncClient(transport=httpx.ASGITransport(app), headers=headers) as client,
    ):
        assert (await client.get("http://unknown.test:8000/v1/stream/")).status_code == status
        for host in ("app.test", "127.0.0.1:8000", "app.prod.svc"):
            assert (await client.get(f"http://{host}/v1/stream/")).status_code == 200
