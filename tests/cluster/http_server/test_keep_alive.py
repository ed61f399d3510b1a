"""Connection reuse and closing: early responses reach the client, and upgrade offers have no effect."""

import contextlib
import http.client
from asyncio import to_thread
from collections.abc import Mapping
from typing import Any

import pytest

from durable_streams_cluster.common.limits import MIB, Limits
from durable_streams_cluster.http_api.fast_path import FastRequest
from durable_streams_cluster.server.embedded import EmbeddedNode
from tests.cluster.http_api.test_fast_path_read import serve_fast_path
from tests.cluster.http_server.harness import serving

pytestmark = pytest.mark.loop("uvloop", timeout_s=10)


def post_status(port: int, size: int, headers: Mapping[str, str]) -> int:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=5)) as client:
        client.request("POST", "/v1/stream/s", bytes(size), {"content-type": "text/plain", **headers})
        with client.getresponse() as response:
            return response.status


async def test_early_response_reaches_client_despite_connection_close() -> None:
    """Regression: the server closed at once, and the reset caused by the remaining body overtook the response."""
    async with EmbeddedNode(None) as node, serving(node.asgi, Limits()) as world:
        for size, status in ((17 * MIB, 413), (3 * MIB, 404)):
            for headers in ({}, {"connection": "close"}):
                assert await to_thread(post_status, world.server.port, size, headers) == status


async def test_rejected_expect_continue_request_closes_connection() -> None:
    """Regression: some clients send their next request instead of the body, and it was parsed as the body."""
    async with EmbeddedNode(None) as node, serving(node.asgi, Limits()) as world:
        client = await world.connect()
        client.send(
            b"POST /v1/stream/s HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 99999999\r\n\r\n"
        )
        status, headers, _ = await client.response()
        assert (status, headers["connection"]) == (413, "close")
        assert await client.reader.read() == b""


class TokenEchoApp:
    """A fast-path application that responds with the request's Authorization header."""

    def begin(self, request: FastRequest) -> bool:
        authorization = request.headers[b"authorization"]
        request.respond(200, [(b"content-length", b"%d" % len(authorization))], authorization)
        return True

    async def __call__(self, scope: object, receive: object, send: object) -> None:
        raise AssertionError


async def test_reparsed_upgrade_request_keeps_its_own_headers() -> None:
    """Regression: the second of two heads in one read was cached as the first, and later got the first one's token."""
    async with serving(TokenEchoApp(), Limits()) as world:
        client = await world.connect()
        first = b"GET /v1/stream/x HTTP/1.1\r\nhost: a\r\nauthorization: Bearer A\r\n\r\n"
        second = b"GET /v1/stream/x HTTP/1.1\r\nhost: a\r\nauthorization: Bearer B\r\n%s\r\n"
        client.send(first + second % b"upgrade: h2c\r\nconnection: keep-alive, upgrade\r\n")
        assert [(await client.response())[2] for _ in range(2)] == [b"Bearer A", b"Bearer B"]
        client.send(second % b"connection: keep-alive\r\n")
        assert (await client.response())[2] == b"Bearer B"


async def test_many_upgrade_offers_in_one_read_do_not_recurse(caplog: pytest.LogCaptureFixture) -> None:
    """Regression: each offer was parsed recursively, until Python's recursion limit was reached."""
    async with serve_fast_path() as world:
        client = await world.connect()
        client.send(b"GET /v1/stream/s HTTP/1.1\r\nhost:a\r\nconnection:upgrade\r\nupgrade:a\r\n\r\n" * 400)
        assert await client.status() == 200
    assert not [record for record in caplog.records if record.exc_info]


async def test_middleware_can_strip_path_prefix() -> None:
    async with EmbeddedNode(None) as node:

        async def strip_prefix(scope: Any, receive: Any, send: Any) -> None:
            await node.asgi({**scope, "path": scope["path"].removeprefix("/api")}, receive, send)

        async with serving(strip_prefix, Limits()) as world:
            client = await world.connect()
            client.send(b"PUT /api/v1/stream/s HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n")
            assert await client.status() == 201
