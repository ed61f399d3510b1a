"""Credentialed CORS of an embedded node. ``http_server/test_server.py`` covers the listener."""

import asyncio

import httpx
import pytest

from durable_streams_cluster import EmbeddedNode
from durable_streams_cluster.common.errors import ConfigError

MINE, OTHER = "https://mine.test", "https://other.test"


@pytest.mark.parametrize(
    ("origins", "origin", "expected"),
    [
        ([MINE], MINE, (MINE, "true", "origin")),
        ([MINE], OTHER, (None, None, "origin")),
        ([MINE], "null", (None, None, "origin")),
        (["*"], MINE, ("*", None, None)),
    ],
)
def test_allows_credentials_only_for_listed_origin(
    origins: list[str], origin: str, expected: tuple[str | None, ...]
) -> None:
    async def main() -> None:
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

    asyncio.run(main())


@pytest.mark.parametrize("origins", [[MINE, "*"], ["https://*.mine.test"], ["null"]])
def test_rejects_wildcard_in_origin_list(origins: list[str]) -> None:
    with pytest.raises(ConfigError, match="is not an origin"):
        EmbeddedNode(None, cors_origins=origins)
