"""The proxy with authentication enabled, where a token can replace the proxy secret."""

import asyncio
from unittest.mock import Mock

import pytest

from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.auth.jwks import JwksCache
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.auth.revocation import GRACE_PERIOD_S
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.http_api.extensions import ResponseAborted
from durable_streams_cluster.streams.commands import Append
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from tests.cluster.auth.factories import POLICY, SIGNING_KEY, mint_token
from tests.cluster.features.proxy.servers import CREATE_REQUEST, SECRET, FakeResponse, ProxyProcess, location_of
from tests.support.asgi import format_response
from tests.support.divert import divert
from tests.support.virtual_time_node import WALL_START_MS, World, start_node

pytestmark = pytest.mark.loop("virtual")

EXPIRES_S = WALL_START_MS // 1000 + 60


async def fail_fetch(_: str) -> bytes:
    raise OSError("unexpected JWKS request")


def make_authenticator(world: World, limits: str = "") -> Authenticator:
    return Authenticator(
        parse(f"{POLICY}[limits]\n{limits}"), JwksCache(fail_fetch, world.clock), world.clock, Supervisor(Metrics())
    )


def make_process(world: World, *responses: FakeResponse, limits: str = "") -> ProxyProcess:
    return ProxyProcess(world, *responses, authenticator=make_authenticator(world, limits))


def make_process_with_quota(world: World, *responses: FakeResponse, limits: str) -> ProxyProcess:
    authenticator = make_authenticator(world, limits)
    world.enforce_quotas(authenticator)
    return ProxyProcess(world, *responses, authenticator=authenticator)


def bearer(scope: str, subject: str | None = None) -> str:
    return f"Bearer {mint_token(scope, exp=EXPIRES_S, sub=subject)}"


async def test_accepts_token_with_proxy_scope() -> None:
    proxy = make_process(await start_node(), FakeResponse().end(), FakeResponse().end())
    for scope, status in (("proxy", 201), ("all:*", 403)):
        response = await proxy.request(
            CREATE_REQUEST.replace(f"?secret={SECRET}", "") + f"\nauthorization: {bearer(scope)}"
        )
        assert response.status == status, format_response(response)
    assert (await proxy.request(CREATE_REQUEST)).status == 201, "the secret is still accepted"


@pytest.mark.parametrize(("method", "status"), [("GET", 200), ("HEAD", 200), ("DELETE", 204)])
@pytest.mark.parametrize(
    "allowed",
    [bearer("proxy read:*", "ann"), bearer("proxy admin", "bob"), f"Bearer {SECRET}"],
    ids=["owner", "admin", "secret"],
)
async def test_token_cannot_access_response_of_another_principal(method: str, status: int, allowed: str) -> None:
    proxy = make_process(await start_node(), FakeResponse().emit(b"private").end())
    created = await proxy.request(f"GET /x/model/a\nproxy-authorization: {bearer('proxy', 'ann')}")
    url = location_of(created)
    request = f"{method} {url.partition('?')[0]}\nauthorization: "
    assert (await proxy.request(request + bearer("proxy all:*", "bob"))).status == 403
    assert (await proxy.request(f"GET {url}")).body == b"private"
    assert (await proxy.request(request + allowed)).status == status


@pytest.mark.parametrize("limits", ["streams = 2", "streams = 3", "stored-bytes = 4000"])
@pytest.mark.parametrize(
    "request_", [CREATE_REQUEST, f"POST /x/model/a\nproxy-authorization: Bearer {SECRET}"], ids=["api", "passthrough"]
)
async def test_exhausted_quota_rejects_request_before_it_is_sent(limits: str, request_: str) -> None:
    responses = FakeResponse().emit(bytes(3000)).end(), FakeResponse().end()
    proxy = make_process_with_quota(await start_node(), *responses, limits=limits)
    url = await proxy.create_response()
    await asyncio.sleep(1)
    rejected = await proxy.request(request_)
    assert (rejected.status, rejected.header(b"retry-after")) == (413, None), format_response(rejected)
    assert len(proxy.upstream.requests) == 1

    await proxy.request(f"DELETE {url}&secret={SECRET}")
    assert (await proxy.request(request_)).header(b"location") is not None


async def test_response_that_fills_quota_ends_as_too_large() -> None:
    world = await start_node()
    upstream = FakeResponse()
    proxy = make_process_with_quota(world, upstream, limits="stored-bytes = 3000")
    url = await proxy.create_response()
    upstream.emit(bytes(2500))
    while not upstream.closed:  # Single bytes leave no space for the outcome.
        upstream.emit(b"x")
        await asyncio.sleep(0.1)
    await asyncio.sleep(1)
    read = await proxy.request(f"GET {url}")
    assert (read.header(b"upstream-outcome"), read.header(b"stream-closed")) == (b"too-large", b"true")


@pytest.mark.parametrize("status", [200, 500], ids=["recorded", "forwarded"])
@pytest.mark.leaves_work_unfinished
async def test_one_principal_cannot_hold_all_permits(status: int) -> None:
    world = await start_node()
    responses = [FakeResponse(status) for _ in range(6)]
    proxy = ProxyProcess(world, *responses, authenticator=make_authenticator(world), max_requests=4)

    async def start(subject: str) -> int | None:
        exchange = await proxy.start_request(f"GET /x/model/a\nproxy-authorization: {bearer('proxy', subject)}")
        await asyncio.sleep(1)
        return exchange.status

    assert [await start("ann") for _ in range(4)] == [status, status, status, 429]
    assert await start("bob") == status
    for response in responses[:2]:
        response.end()
    await asyncio.sleep(1)
    assert await start("ann") == status


async def test_recording_survives_overload_with_long_retry_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    world = await start_node()
    upstream = FakeResponse()
    proxy = make_process(world, upstream)
    url = await proxy.create_response()
    with monkeypatch.context() as patch:
        patch.setattr(
            world.streams,
            "submit",
            divert(world.streams, Append, Mock(side_effect=Overloaded(Limit.WRITES, "busy", 60))),
        )
        upstream.emit(b"all").end()
        await asyncio.sleep(1)
    await asyncio.sleep(2)
    assert (await proxy.request(f"GET {url}")).body == b"all"


async def test_passthrough_authenticates_with_proxy_authorization() -> None:
    proxy = make_process(await start_node(), FakeResponse().emit(b"x").end())
    request = "GET /x/model/a\nauthorization: Bearer of-the-model\n"
    assert (await proxy.request(request)).status == 401
    assert (await proxy.request(f"{request}proxy-authorization: {bearer('read:*')}\n")).status == 403
    assert (await proxy.request(f"{request}proxy-authorization: {bearer('proxy')}\n")).status == 200
    ((_, _, headers, _),) = proxy.upstream.requests
    assert headers[b"authorization"] == b"Bearer of-the-model"
    assert b"proxy-authorization" not in headers


@pytest.mark.parametrize("status", [200, 500], ids=["recorded", "forwarded"])
async def test_revocation_ends_upstream_request_but_expiry_does_not(status: int) -> None:
    world = await start_node()
    upstream = FakeResponse(status).emit(b"one")
    authenticator = make_authenticator(world)
    proxy = ProxyProcess(world, upstream, authenticator=authenticator)
    live = await proxy.start_request(f"GET /x/model/a\nproxy-authorization: {bearer('proxy')}")
    world.clock.wall_offset_ms += 120_000
    authenticator.set_policy(parse(POLICY))
    await asyncio.sleep(2 * GRACE_PERIOD_S)
    assert (live.done, upstream.closed) == (False, False)
    if status == 200:
        assert (await proxy.request(f"GET {location_of(live)}")).body == b"one"

    authenticator.set_policy(parse(POLICY.replace(SIGNING_KEY, SIGNING_KEY[::-1])))
    await asyncio.sleep(GRACE_PERIOD_S + 0.1)
    assert (live.done, upstream.closed) == (True, True)
    with pytest.raises(ResponseAborted):
        await live.finish()
    if status == 200:
        assert (await proxy.request(f"GET {location_of(live)}")).status == 401
        head = await proxy.request(f"HEAD {location_of(live)}&secret={SECRET}")
        assert head.header(b"upstream-outcome") == b"aborted"


async def test_recording_is_paced_by_append_rate_of_secret() -> None:
    upstream = FakeResponse().emit(bytes(5000))
    proxy = make_process(await start_node(), upstream, limits="append-bytes-per-second = 1000")
    url = await proxy.create_response()
    await asyncio.sleep(1)
    upstream.emit(b"x").end()
    await asyncio.sleep(1)
    assert len((await proxy.request(f"GET {url}")).body) == 5000
    await asyncio.sleep(5)
    assert len((await proxy.request(f"GET {url}")).body) == 5001
