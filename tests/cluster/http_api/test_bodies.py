"""Request bodies with ``Content-Encoding: gzip``: every limit applies to the decompressed content."""

import asyncio
import gzip
import json
from contextlib import ExitStack, suppress
from dataclasses import replace

import pytest

from durable_streams_cluster.auth.authenticator import Credentials
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.limits import KIB, MIB, Limits
from durable_streams_cluster.http_api import bodies, codings
from durable_streams_cluster.http_api.bodies import BodyReservation
from tests.cluster.auth.factories import POLICY
from tests.cluster.http_api.test_auth import AuthenticatedApp, token
from tests.support.asgi import Exchange
from tests.support.principals import acting_as
from tests.support.virtual_time_node import content, start_node

pytestmark = pytest.mark.loop("uvloop", timeout_s=10)

LIMITS = Limits(max_append_bytes=3 * MIB, max_inflight_bytes=3 * MIB)
BOMB = gzip.compress(bytes(4 * MIB))


async def start(policy: str = "", limits: Limits = LIMITS) -> AuthenticatedApp:
    server = AuthenticatedApp(await start_node(limits=limits), POLICY + policy)
    assert (await send(server, gzip.compress(b"first"), "PUT")).status == 201
    return server


def bearer_of(server: AuthenticatedApp) -> str:
    return token("all:*", sub="ann", exp=server.world.clock.wall_ms() // 1000 + 3600)


async def send(server: AuthenticatedApp, body: bytes, method: str = "POST", *extra: tuple[bytes, bytes]) -> Exchange:
    headers = [(b"content-type", b"text/plain"), (b"content-encoding", b"gzip"), *extra]
    bearer = bearer_of(server)
    exchange = Exchange(method, b"/v1/stream/s", [*headers, (b"authorization", b"Bearer " + bearer.encode())], [body])
    exchange.start(server.app)
    await exchange.finish()
    return exchange


@pytest.mark.parametrize("size", [1, 100 * KIB, 3 * MIB])
async def test_stores_decompressed_content(size: int) -> None:
    server = await start()
    response = await send(server, gzip.compress(b"x" * size))
    assert response.status == 204
    assert (response.header(b"stream-next-offset") or b"").endswith(b"_%016d" % (len(b"first") + size))
    assert (await content(server.world, "s")).startswith(b"first")


async def test_rejects_oversized_or_truncated_content_and_stores_nothing() -> None:
    server = await start()
    for body, status, message in [
        (gzip.compress(bytes(3 * MIB + 1)), 413, "body is larger than 3145728 bytes after decompression"),
        (gzip.compress(bytes(MIB))[:-1], 400, "body is truncated: the gzip data ends before its trailer"),
    ]:
        response = await send(server, body)
        assert (response.status, json.loads(response.body)["error"]["message"]) == (status, message)
    assert await content(server.world, "s") == b"first"
    assert server.app._bodies.used == 0


async def test_close_needs_no_gzip_body() -> None:
    assert (await send(await start(), b"", "POST", (b"stream-closed", b"true"))).status == 204


@pytest.mark.parametrize("is_compressed", [False, True])
async def test_eight_principals_cannot_block_the_largest_append(is_compressed: bool) -> None:
    server = await start()
    budget = server.app._bodies
    with ExitStack() as uploads:
        for principal in "abcdefgh":
            with acting_as(principal), suppress(Overloaded):
                for size in (3 * MIB, 3 * MIB, *[KIB] * 1000):
                    uploads.enter_context(BodyReservation(budget)).grow_to(size)
        body = gzip.compress(bytes(3 * MIB - KIB), compresslevel=int(is_compressed))
        assert (await send(server, body)).status == 204
    assert (budget.used, budget.upload_reserve.used) == (0, 0)


async def test_content_counts_against_the_body_budget() -> None:
    server = await start(limits=replace(LIMITS, proposal_timeout_s=0.1))
    budget = server.app._bodies
    owner = (await server.authenticator.authenticate(Credentials(bearer_of(server)))).owner()
    with acting_as(owner), budget.hold(2 * MIB), BodyReservation(budget) as upload:
        upload.grow_to(2 * MIB)
        assert (await send(server, gzip.compress(bytes(2 * MIB)))).status == 429
        assert (await send(server, gzip.compress(bytes(KIB)))).status == 204


@pytest.mark.parametrize(("body", "status"), [(gzip.compress(bytes(3 * MIB)), 204), (BOMB, 413)], ids=["valid", "bomb"])
async def test_content_counts_against_the_rate_limit(body: bytes, status: int) -> None:
    server = await start('[limits]\nappend-bytes-per-second = "20KiB"')
    assert [(await send(server, body)).status for _ in range(2)] == [status, 429]


async def test_queued_bombs_are_not_decompressed_after_the_rate_limit_is_exceeded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server = AuthenticatedApp(await start_node(), POLICY + '[limits]\nappend-bytes-per-second = "20KiB"')
    max_bytes = Limits().max_append_bytes
    attempts = []

    def gunzip(body: bytes, limit: int) -> bytes | None:
        attempts.append(limit)
        return codings.gunzip(body, limit)

    monkeypatch.setattr(bodies, "gunzip", gunzip)
    responses = await asyncio.gather(*(send(server, BOMB * 5) for _ in range(5)))
    assert [response.status for response in responses] == [413, 429, 429, 429, 429]
    assert attempts.count(max_bytes) == 1
