"""Revocation of HTTP requests and streaming calls that are in progress."""

import asyncio
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor import MethodDescriptor

from durable_streams_client import tokens
from durable_streams_cluster.auth import revocation
from durable_streams_cluster.auth.authenticator import Authenticator, Credentials
from durable_streams_cluster.auth.jwks import JwksCache
from durable_streams_cluster.auth.jwt_verifier import LEEWAY_S
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.auth.revocation import GRACE_PERIOD_S, AccessRevoked
from durable_streams_cluster.common.clock import Clock, SystemClock
from durable_streams_cluster.grpc_api.admin_servicer import AdminOperations
from durable_streams_cluster.grpc_api.link import SHARD_KEY
from durable_streams_cluster.http_api.extensions import ResponseAborted
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_proto.v1 import admin_pb2, streams_pb2
from tests.cluster.auth.factories import POLICY, SIGNING_KEY, STATIC_TOKEN, mint_token
from tests.cluster.grpc_api.harness import grpc_node
from tests.cluster.grpc_api.test_auth import fail_fetch
from tests.cluster.http_api.test_auth import start_authenticated_app
from tests.support import asgi
from tests.support.garbage import count_instances
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import SimulatedClock, append, content, create, settle, start_node

pytestmark = pytest.mark.loop("virtual")

BILLING_SCOPE = "read+append:billing/"
REVOKED = ""
NARROWED = POLICY.replace(BILLING_SCOPE, "read+append:other/")
STREAMING_METHODS = [
    method
    for file in (streams_pb2, admin_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if method.client_streaming or method.server_streaming
]


def make_authenticator(clock: Clock) -> Authenticator:
    return Authenticator(parse(POLICY), JwksCache(fail_fetch, clock), clock, Supervisor(Metrics()))


@pytest.mark.parametrize("policy", [REVOKED, NARROWED, POLICY], ids=["revoked", "narrowed", "unchanged"])
@pytest.mark.parametrize("request_line", ["POST /v1/stream/billing/1", "GET /v1/stream/billing/1?offset=-1&live=sse"])
async def test_aborts_request_that_waits_for_its_client(request_line: str, policy: str) -> None:
    world = await start_node()
    authenticator = make_authenticator(world.clock)
    app = http_app(world.streams, world.limits, world.clock, world.metrics, authenticator=authenticator)
    await world.streams.submit(create("billing/1"))
    exchange = asgi.parse(f"{request_line}\nauthorization: Bearer {STATIC_TOKEN}\ncontent-type: text/plain\n\nslow")
    exchange.more_body = exchange.paused = True
    exchange.start(app)
    await settle()
    authenticator.set_policy(parse(policy))
    await asyncio.sleep(GRACE_PERIOD_S + 0.1)
    await world.streams.submit(append("billing/1", b"secret"))
    exchange.more_body = False
    exchange.send_chunk(b" body")
    exchange.resume_reading()
    if policy == POLICY:
        await exchange.finish()
        assert exchange.status in (200, 204)
        return
    with pytest.raises(ResponseAborted):
        await exchange.finish()
    assert (await content(world, "billing/1"), exchange.body) == (b"secret", b"")


@pytest.mark.parametrize("request_line", ["POST /v1/stream/billing/1", "GET /v1/stream/billing/1?offset=-1&live=sse"])
async def test_client_cannot_stall_request_until_after_its_token_has_expired(request_line: str) -> None:
    world = await start_node()
    app = http_app(
        world.streams, world.limits, world.clock, world.metrics, authenticator=make_authenticator(world.clock)
    )
    await world.streams.submit(create("billing/1"))
    token = mint_token(BILLING_SCOPE, exp=world.clock.wall_ms() // 1000 - LEEWAY_S + 2)
    exchange = asgi.parse(f"{request_line}\nauthorization: Bearer {token}\ncontent-type: text/plain\n\nslow")
    exchange.more_body = True
    exchange.start(app)
    await settle()
    exchange.paused = True
    await world.streams.submit(append("billing/1", b"stall,"))
    await asyncio.sleep(3)
    await world.streams.submit(append("billing/1", b"secret"))
    exchange.more_body = False
    exchange.send_chunk(b" body")
    exchange.resume_reading()
    await exchange.finish()
    assert exchange.status == (401 if exchange.method == "POST" else 200)
    assert b"secret" not in exchange.body
    assert await content(world, "billing/1") == b"stall,secret"


async def test_fork_and_writer_lease_outlast_revocation() -> None:
    server = await start_authenticated_app()
    lease = "stream-lease-duration: 60\nstream-lease-final-message: gone"
    fork = await server.request(f"PUT /v1/stream/f\nstream-forked-from: /v1/stream/chats/1\n{lease}\n\n", "all:*")
    assert fork.status == 201
    server.authenticator.set_policy(parse(REVOKED))
    assert (await server.request("PATCH /v1/stream/f\nstream-lease: renew\n\n", "all:*")).status == 401
    lease_manager = asyncio.create_task(server.world.streams.leases.run())
    await asyncio.sleep(70)
    lease_manager.cancel()
    assert await content(server.world, "f") == await content(server.world, "chats/1") + b"gone"


@pytest.mark.parametrize("method", ["Follow", "Write"])
@pytest.mark.loop("asyncio")
async def test_ends_idle_call_when_its_token_expires(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Principal, "remaining_ms", lambda *_: 1)
    async with grpc_node(authenticator=make_authenticator(SystemClock())) as node:
        token = tokens.mint(SIGNING_KEY, all="*")
        call = getattr(node.stub, method)(metadata=(("authorization", f"Bearer {token}"),), timeout=30)
        if method == "Write":
            assert (await call.read()).draining
        assert await call.code() is not grpc.StatusCode.DEADLINE_EXCEEDED


async def test_checks_operation_that_starts_after_the_change() -> None:
    authenticator = make_authenticator(SimulatedClock())
    principal = await authenticator.authenticate(Credentials(STATIC_TOKEN))
    authenticator.set_policy(parse(REVOKED))
    with pytest.raises(AccessRevoked):
        await authenticator.revocations.cancel_on_revocation(principal, lambda _: None, asyncio.Event().wait())


async def test_ends_operation_and_counts_failure_if_check_fails_unexpectedly() -> None:
    def authorize(_: object) -> None:
        raise KeyError

    clock = SimulatedClock()
    metrics = Metrics()
    authenticator = Authenticator(parse(POLICY), JwksCache(fail_fetch, clock), clock, Supervisor(metrics))
    principal = await authenticator.authenticate(Credentials(STATIC_TOKEN))
    authenticator.set_policy(parse(POLICY))
    with pytest.raises(AccessRevoked):
        await authenticator.revocations.cancel_on_revocation(principal, authorize, asyncio.Event().wait())
    assert metrics.background_task_errors == {("revocation-check", "failed"): 1}


@pytest.mark.parametrize("method", STREAMING_METHODS, ids=lambda method: method.name)
@pytest.mark.loop("asyncio")
async def test_fails_streaming_call_that_is_blocked(method: MethodDescriptor, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(revocation, "GRACE_PERIOD_S", 0)
    authenticator = make_authenticator(SystemClock())
    started = asyncio.Event()

    async def block(*_: object) -> None:
        started.set()
        await asyncio.Event().wait()

    admin: Any = type("BlockedAdmin", (AdminOperations,), {"checkpoint": block})()
    async with (
        grpc_node(authenticator=authenticator, admin=admin) as node,
        grpc.aio.insecure_channel(node.target) as channel,
    ):
        for handler in ("follow", "write", "link", "watch_prefix", "watch_topology"):
            monkeypatch.setattr(node.handlers, handler, block)
        token = tokens.mint(SIGNING_KEY, all=["*", "__ds/"], allow=["admin"])
        call: Any = channel.unary_stream(f"/{method.containing_service.full_name}/{method.name}")(
            b"", metadata=(("authorization", f"Bearer {token}"), (SHARD_KEY, "0")), timeout=30
        )
        await started.wait()
        authenticator.set_policy(parse(REVOKED))
        assert await call.code() is grpc.StatusCode.UNAUTHENTICATED


async def test_frees_revoked_operation_without_garbage_collection() -> None:
    class LiveRead:
        def authorize(self, principal: Principal) -> None:
            principal.check("read", "billing/1")

        async def run(self) -> None:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(asyncio.Event().wait())

    async def serve() -> None:
        read = LiveRead()
        with pytest.raises(AccessRevoked):
            await authenticator.revocations.cancel_on_revocation(principal, read.authorize, read.run())

    authenticator = make_authenticator(SystemClock())
    principal = await authenticator.authenticate(Credentials(STATIC_TOKEN))
    with count_instances(LiveRead) as count_reads:
        task = asyncio.create_task(serve())
        await settle()
        assert count_reads() == 1
        authenticator.set_policy(parse(REVOKED))
        await task
        assert count_reads() == 0
