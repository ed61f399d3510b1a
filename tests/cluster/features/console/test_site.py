"""The console's files, redirects and response headers, on an embedded node."""

import contextlib
import re
from collections.abc import AsyncIterator

import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from durable_streams_cluster.features.console.site import STATIC_DIR
from durable_streams_cluster.server.embedded import EmbeddedNode

BROWSER = {"accept": "text/html,application/xhtml+xml,*/*;q=0.8"}


@contextlib.asynccontextmanager
async def serving(mount: str = "", **settings: bool) -> AsyncIterator[httpx.AsyncClient]:
    async with EmbeddedNode(None, **settings) as node:
        transport = httpx.ASGITransport(Starlette(routes=[Mount(mount, node.asgi)]))
        async with httpx.AsyncClient(transport=transport, base_url=f"http://h{mount}") as client:
            yield client


@pytest.mark.parametrize("mount", ["", "/app/streams", "/console"])
async def test_redirects_only_browsers_from_root(mount: str) -> None:
    async with serving(mount) as client:
        for path in ("/", "/console"):
            page = await client.get(path, headers=BROWSER, follow_redirects=True)
            assert (page.status_code, page.url) == (200, f"http://h{mount}/console/")
        assert (await client.get("/")).text.startswith("durable-streams-cluster ")


async def test_setting_switches_console_off() -> None:
    async with serving(console=False) as client:
        responses = [await client.get(path, headers=BROWSER) for path in ("/", "/console", "/console/")]
    assert [response.status_code for response in responses] == [200, 404, 404]


async def test_page_allows_scripts_only_by_fresh_nonce() -> None:
    async with serving() as client:
        first = await client.get("/console/")
        second = await client.get("/console/")
    policy = dict(directive.split(" ", 1) for directive in first.headers["content-security-policy"].split("; "))
    (nonce,) = re.findall(r'nonce="(\w{32})"', first.text)
    assert policy["script-src"] == f"'nonce-{nonce}'"
    assert policy["default-src"] == policy["frame-ancestors"] == policy["trusted-types"] == "'none'"
    assert policy["require-trusted-types-for"] == "'script'"
    assert nonce not in second.text
    assert "access-control-allow-origin" not in first.headers


async def test_serves_every_file_and_revalidates_it() -> None:
    paths = set(STATIC_DIR.rglob("*.*")) - set(STATIC_DIR.rglob("*.d.ts"))  # Only the type checker reads declarations.
    names = {str(path.relative_to(STATIC_DIR)) for path in paths} - {"index.html"}
    async with serving() as client:
        for name in names:
            response = await client.get(f"/console/{name}")
            assert response.content == (STATIC_DIR / name).read_bytes()
            assert response.headers["cache-control"] == "no-cache"
        etag = {"if-none-match": (await client.get("/console/main.js")).headers["etag"]}
        assert (await client.get("/console/main.js", headers=etag)).status_code == 304
        assert (await client.get("/console/routes.js", headers=etag)).status_code == 200


async def test_serves_nothing_else() -> None:
    async with serving() as client:
        for name in ("%2e%2e/site.py", "..%2fsite.py", "index.html", "lib", "lib/", "%00"):
            assert (await client.get(f"/console/{name}")).status_code == 404
        assert (await client.post("/console/")).status_code == 404


async def test_stream_content_is_sandboxed() -> None:
    async with serving() as client:
        content_type = {"content-type": "application/json; a=b, text/html"}
        (await client.put("/v1/stream/s", headers=content_type, content=b'"<script>"')).raise_for_status()
        for query in ("", "?offset=-1&live=long-poll", "?tail=1", "?view=state"):
            response = await client.get(f"/v1/stream/s{query}")
            assert response.headers["content-security-policy"] == "sandbox; default-src 'none'"
