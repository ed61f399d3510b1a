"""The route that serves the JavaScript module."""

from pathlib import Path

import httpx
from starlette.applications import Starlette
from starlette.routing import Mount

from durable_streams_cluster.server.embedded import EmbeddedNode
from tests.e2e.console.harness import write_auth_file


async def test_serves_module_to_any_origin_without_credentials_or_console(tmp_path: Path) -> None:
    node = EmbeddedNode(None, console=False, auth_file=str(write_auth_file(tmp_path)))
    transport = httpx.ASGITransport(Starlette(routes=[Mount("/mount", node.asgi)]))
    async with node, httpx.AsyncClient(transport=transport, base_url="http://app.test/mount") as client:
        response = await client.get("/durable-streams.js")
        cached = await client.get("/durable-streams.js", headers={"if-none-match": response.headers["etag"]})
    assert "function connect(" in response.text
    assert response.headers["content-type"] == "text/javascript; charset=utf-8"
    assert response.headers["access-control-allow-origin"] == "*"
    assert cached.status_code == 304
