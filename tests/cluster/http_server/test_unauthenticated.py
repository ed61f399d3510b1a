"""Clients without credentials cannot use up the connections, memory or time of the HTTP listener."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest

from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.auth.jwks import JwksCache
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.limits import KIB, MIB, Limits, UnauthenticatedLimits
from durable_streams_cluster.http_api.bodies import BodyBudget
from durable_streams_cluster.net.unauthenticated import GRACE_S
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from tests.cluster.auth.factories import POLICY, STATIC_TOKEN, mint_token
from tests.cluster.http_api.test_auth import fail_fetch
from tests.cluster.http_server.harness import RawClient, World, serving, wait_until
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import append, create, start_node

pytestmark = pytest.mark.loop("uvloop", timeout_s=10)

LIMITS = Limits(max_connections=8, max_append_bytes=8 * MIB, max_inflight_bytes=8 * MIB, proposal_timeout_s=0.5)
TOKEN = b"authorization: Bearer %s\r\n" % STATIC_TOKEN.encode()


def post(path: bytes, size: int, headers: bytes = b"") -> bytes:
    head = b"POST /v1/stream/%s HTTP/1.1\r\nhost: a\r\ncontent-type: text/plain\r\ncontent-length: %d\r\n%s\r\n"
    return head % (path, size, headers)


def token_of(subject: str) -> bytes:
    return b"authorization: Bearer %s\r\n" % mint_token("read+append:billing/", sub=subject, exp=10**10).encode()


async def authenticated_append(client: RawClient, size: int = 1, header: bytes = TOKEN) -> int:
    client.send(post(b"billing/a", size, header) + bytes(size))
    return await client.status()


async def exceed_budget(world: World, budget: BodyBudget, path: bytes, headers: bytes = b"") -> None:
    """Start the largest upload while the budget is full, and leave it unfinished."""
    used = budget.upload_reserve.used
    (await world.connect()).send(post(path, 8 * MIB, headers) + bytes(MIB))
    await wait_until(lambda: budget.upload_reserve.used > used)


@contextlib.asynccontextmanager
async def secured(**budget: Any) -> AsyncIterator[tuple[World, Any]]:
    node = await start_node(limits=LIMITS)
    for path in ("billing/a", "public/a"):
        await node.streams.submit(create(path))
    policy = parse(POLICY.replace("read:public/", "read+append:public/"))
    authenticator = Authenticator(policy, JwksCache(fail_fetch, node.clock), node.clock, Supervisor(Metrics()))
    node.app = http_app(node.streams, LIMITS, node.clock, node.metrics, authenticator=authenticator)
    async with serving(node.app, LIMITS, unauthenticated=UnauthenticatedLimits(connections=2, **budget)) as world:
        yield world, node


async def test_full_listener_evicts_unauthenticated_connections_only() -> None:
    async with secured() as (world, _):
        idle = [await world.connect_and_wait() for _ in range(LIMITS.max_connections)]
        clients = []
        for number, victim in enumerate(idle):
            clients.append(await world.connect())
            assert await authenticated_append(clients[-1], header=token_of(f"user{number}")) == 204
            assert await victim.read_until_closed() == b""
        assert await (await world.connect()).status() == 503
        assert [await authenticated_append(client) for client in clients] == [204] * len(clients)


async def test_principal_leaves_connections_for_others() -> None:
    async with secured() as (world, _):
        clients = [await world.connect() for _ in range(LIMITS.max_connections)]
        assert [await authenticated_append(client) for client in clients] == [204] * 6 + [429] * 2
        assert await authenticated_append(await world.connect(), header=token_of("other")) == 204
        for client in clients:
            client.writer.close()
        await wait_until(lambda: world.server.state.shares.used == 1)


async def test_principal_leaves_body_bytes_for_others() -> None:
    async with secured() as (world, node):
        (await world.connect()).send(post(b"billing/a", 6 * MIB + 1, TOKEN) + bytes(6 * MIB))
        await wait_until(lambda: node.app._bodies.used == 6 * MIB)
        await exceed_budget(world, node.app._bodies, b"billing/a", TOKEN)
        assert await authenticated_append(await world.connect(), MIB) == 429
        assert await authenticated_append(await world.connect(), MIB, token_of("other")) == 204


async def test_stalled_uploads_leave_an_allowance_to_other_principals() -> None:
    async with secured() as (world, node):
        (await world.connect()).send(post(b"billing/a", 8 * MIB, TOKEN) + bytes(8 * MIB - 1))
        await wait_until(lambda: node.app._bodies.used == 8 * MIB - 1)
        await exceed_budget(world, node.app._bodies, b"billing/a", TOKEN)
        client = await world.connect()
        assert await authenticated_append(client, 2 * MIB, token_of("other")) == 204
        await exceed_budget(world, node.app._bodies, b"billing/a", token_of("accomplice"))
        assert await authenticated_append(client, 8 * MIB, token_of("other")) == 204
        assert await authenticated_append(client, 300_000, token_of("accomplice")) == 204


@pytest.mark.parametrize("request_line", [b"GET %s", b"GET %s?offset=-1&live=sse", b"HEAD %s"])
async def test_read_runs_as_its_principal_until_the_client_disconnects(
    request_line: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    readers: list[str | None] = []

    async def hang(*_: object, **__: object) -> None:
        readers.append(current_principal.get())
        try:
            await asyncio.Event().wait()
        finally:
            readers.clear()

    async with secured() as (world, node):
        client = await world.connect()
        assert await authenticated_append(client) == 204  # The fast path needs a cached principal.
        monkeypatch.setattr(node.streams, "read_nowait", lambda *_: None)
        monkeypatch.setattr(node.streams, "read", hang)
        monkeypatch.setattr(node.streams, "head", hang)
        client.send(request_line % b"/v1/stream/billing/a" + b" HTTP/1.1\r\nhost: a\r\n" + TOKEN + b"\r\n")
        await wait_until(lambda: bool(readers))
        assert readers == ["token billing"]
        client.writer.close()
        await wait_until(lambda: not readers)


async def test_anonymous_connections_beyond_their_budget_are_closed() -> None:
    async with secured() as (world, _):
        for _ in range(5):
            client = await world.connect()
            client.send(post(b"public/a", 1) + b"x")
            assert await client.status() == 204
        assert await authenticated_append(await world.connect()) == 204
        world.advance_time(GRACE_S)
        assert (world.server.connections, world.server.rejected["evicted"]) == (3, 3)


async def test_unfinished_anonymous_body_does_not_use_the_budget_of_authenticated_bodies() -> None:
    async with secured(permits_per_s=10**6) as (world, node):
        (await world.connect()).send(post(b"public/a", 8 * MIB) + bytes(8 * MIB - 1))
        budgets = (node.app._bodies, node.app._unauthenticated_bodies)
        await wait_until(lambda: sum(budget.used for budget in budgets) == 8 * MIB - 1)
        assert await authenticated_append(await world.connect(), MIB) == 204
        await exceed_budget(world, node.app._unauthenticated_bodies, b"public/a")
        anonymous = await world.connect()
        anonymous.send(post(b"public/a", MIB) + bytes(MIB))
        assert await anonymous.status() == 429


async def test_unread_anonymous_responses_do_not_use_the_shared_response_budget() -> None:
    async with secured(buffered_bytes=MIB) as (world, node):
        await node.streams.submit(append("public/a", bytes(8 * MIB)))
        for _ in range(3):
            (await world.connect()).send(b"GET /v1/stream/public/a HTTP/1.1\r\nhost: a\r\n\r\n")
        await wait_until(lambda: world.server.rejected["evicted"] == 2)
        assert node.app.budget.unsent_bytes == 0


async def test_unauthenticated_requests_are_rate_limited_and_authenticated_ones_are_not() -> None:
    async with secured(permits_per_s=1) as (world, _):
        (await world.connect()).send(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n" * 30)
        client = await world.connect()
        assert [await authenticated_append(client, 20 * KIB) for _ in range(30)] == [204] * 30
        assert world.server.state.total_requests < 60


async def test_half_closed_unauthenticated_client_gets_its_response() -> None:
    async with secured() as (world, _):
        client = await world.connect()
        client.send(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
        client.writer.write_eof()
        assert await client.status() == 200
