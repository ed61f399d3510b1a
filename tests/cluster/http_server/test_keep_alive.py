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
from tests.cluster.http_api.test_fast_path_read import served
from tests.cluster.http_server.harness import run, serving


def posted(port: int, size: int, headers: Mapping[str, str]) -> int:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=5)) as client:
        client.request("POST", "/v1/stream/s", bytes(size), {"content-type": "text/plain", **headers})
        with client.getresponse() as response:
            return response.status


@run
async def test_who_asked_to_close_gets_an_answer_that_comes_before_the_body_ends() -> None:
    """Regression: the server closed at once, and the reset caused by the remaining body overtook the response."""
    async with EmbeddedNode(None) as node, serving(node.asgi, Limits()) as world:
        for size, answer in ((17 * MIB, 413), (3 * MIB, 404)):
            for headers in ({}, {"connection": "close"}):
                assert await to_thread(posted, world.server.port, size, headers) == answer


@run
async def test_who_waits_to_be_asked_for_the_body_and_is_refused_is_asked_for_nothing_more() -> None:
    """Regression: some clients send their next request instead of the body, and it was parsed as the body."""
    async with EmbeddedNode(None) as node, serving(node.asgi, Limits()) as world:
        client = await world.connect()
        client.send(
            b"POST /v1/stream/s HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 99999999\r\n\r\n"
        )
        status, headers, _ = await client.response()
        assert (status, headers["connection"]) == (413, "close")
        assert await client.reader.read() == b""


class Echo:
    """A fast-path application that responds with the request's Authorization header."""

    def begin(self, request: FastRequest) -> bool:
        who = dict(request.scope["headers"])[b"authorization"]
        request.answer(200, [(b"content-length", b"%d" % len(who))], who)
        return True

    async def __call__(self, scope: object, receive: object, send: object) -> None:
        raise AssertionError


@run
async def test_a_head_that_was_read_without_an_offer_to_upgrade_is_not_remembered_as_another_one() -> None:
    """Regression: the second of two heads in one read was cached as the first, and later got the first one's token."""
    async with serving(Echo(), Limits()) as world:
        client = await world.connect()
        first = b"GET /v1/stream/x HTTP/1.1\r\nhost: a\r\nauthorization: Bearer A\r\n\r\n"
        second = b"GET /v1/stream/x HTTP/1.1\r\nhost: a\r\nauthorization: Bearer B\r\n%s\r\n"
        client.send(first + second % b"upgrade: h2c\r\nconnection: keep-alive, upgrade\r\n")
        assert [(await client.response())[2] for _ in range(2)] == [b"Bearer A", b"Bearer B"]
        client.send(second % b"connection: keep-alive\r\n")
        assert (await client.response())[2] == b"Bearer B"


def test_very_many_offers_to_upgrade_in_one_read_are_refused(caplog: pytest.LogCaptureFixture) -> None:
    """Regression: each offer was parsed recursively, until Python's recursion limit was reached."""

    @run
    async def test() -> None:
        async with served() as world:
            client = await world.connect()
            client.send(b"GET /v1/stream/s HTTP/1.1\r\nhost:a\r\nconnection:upgrade\r\nupgrade:a\r\n\r\n" * 400)
            assert await client.status() == 200

    test()
    assert not [each for each in caplog.records if each.exc_info]


@run
async def test_an_application_before_this_one_may_cut_the_path() -> None:
    async with EmbeddedNode(None) as node:

        async def cuts(scope: Any, receive: Any, send: Any) -> None:
            await node.asgi({**scope, "path": scope["path"].removeprefix("/api")}, receive, send)

        async with serving(cuts, Limits()) as world:
            client = await world.connect()
            client.send(b"PUT /api/v1/stream/s HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n")
            assert await client.status() == 201
