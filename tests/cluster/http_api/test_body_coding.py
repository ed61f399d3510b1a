"""Request bodies that are partial or cannot be decoded."""

import pytest

from tests.cluster.features.yjs.test_auth import DOC, AuthenticatedYjsApp
from tests.support.virtual_time_node import start_node

pytestmark = pytest.mark.loop("virtual")

CODINGS = [
    ("transfer-encoding: gzip, chunked", 415),
    ("transfer-encoding: gzip\ntransfer-encoding: chunked", 415),
    ("content-encoding: gzip", 400),
    ("content-encoding: zstd", 415),
    ("content-encoding: gzip, gzip", 415),
    ("content-encoding: gzip\ncontent-encoding: identity", 415),
    ("content-range: bytes 0-2/9", 400),
]
ROUTES = ["PUT /v1/stream/s", "POST /v1/stream/s", f"PUT {DOC}", f"POST {DOC}", f"POST {DOC}?awareness=default"]


async def send(server: AuthenticatedYjsApp, line: str, headers: str) -> int | None:
    text = f"{line}\ncontent-type: application/octet-stream\n{headers}\n\n\\x02\\0\\0"
    return (await server.request(text, "all:*")).status


@pytest.mark.parametrize("line", ROUTES)
async def test_rejects_body_that_is_not_the_content(line: str) -> None:
    server = AuthenticatedYjsApp(await start_node())
    for create in ("PUT /v1/stream/s", f"PUT {DOC}"):
        assert await send(server, create, "transfer-encoding: Chunked") == 201
    assert [(headers, await send(server, line, headers)) for headers, _ in CODINGS] == CODINGS
