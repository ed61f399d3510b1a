"""Limits for slow clients, and the budgets of callers without credentials."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest
from grpc_health.v1.health_pb2_grpc import HealthStub

from durable_streams_client import tokens
from durable_streams_cluster.common.limits import KIB, MIB, GrpcLimits, Limits
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.grpc_api import limits, relay, sender, write
from durable_streams_cluster.grpc_api.relay import MAX_REJECTED_CALLS
from durable_streams_proto.v1 import streams_pb2 as pb
from durable_streams_proto.v1.streams_pb2_grpc import StreamsStub
from tests.cluster.auth.factories import SIGNING_KEY
from tests.cluster.grpc_api.harness import GrpcNode, grpc_node
from tests.cluster.grpc_api.test_auth import make_authenticator, token_metadata
from tests.cluster.http_server.harness import wait_until
from tests.support.raw_grpc import raw_grpc_connection
from tests.support.virtual_time_node import append, create

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)

HEAD, READ, WRITE = (f"/durable_streams.v1.Streams/{name}" for name in ("Head", "Read", "Write"))
FOLLOW = "/durable_streams.v1.Streams/Follow"
WATCH_TOPOLOGY = "/durable_streams.v1.Streams/WatchTopology"
WATCH = "/grpc.health.v1.Health/Watch"
OK = 0
INVALID_ARGUMENT = 3
DEADLINE_EXCEEDED = 4
RESOURCE_EXHAUSTED = 8
UNAUTHENTICATED = 16
OWN_CONNECTION = [("grpc.use_local_subchannel_pool", 1)]


@contextlib.asynccontextmanager
async def secured(**overrides: Any) -> AsyncIterator[GrpcNode]:
    grpc_limits = replace(GrpcLimits(message_bytes=MIB), **overrides)
    async with grpc_node(authenticator=make_authenticator(), grpc_limits=grpc_limits) as node:
        await node.world.streams.submit(create("a"))
        yield node


async def authenticated_head(stub: Any, subject: str = "user") -> None:
    token = tokens.mint(SIGNING_KEY, read="a", subject=subject)
    await stub.Head(pb.HeadRequest(path="a"), metadata=(("authorization", f"Bearer {token}"),))


async def test_limits_number_and_duration_of_slow_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SLOW_REQUEST_THRESHOLD_S", 0)
    async with (
        grpc_node(grpc_limits=GrpcLimits(unfinished_bytes=MIB)) as node,
        raw_grpc_connection(node.target) as client,
    ):
        monkeypatch.setattr(limits, "SLOW_REQUEST_TIMEOUT_S", 0)
        assert await client.status(client.open_call(HEAD)) == DEADLINE_EXCEEDED
        monkeypatch.setattr(limits, "SLOW_REQUEST_TIMEOUT_S", 60)
        client.open_call(HEAD)
        assert await client.status(client.open_call(HEAD)) == RESOURCE_EXHAUSTED


async def test_aborts_call_without_request() -> None:
    async with grpc_node() as node, grpc.aio.insecure_channel(node.target) as channel:
        assert await channel.stream_unary(HEAD)(iter([])).code() is grpc.StatusCode.INTERNAL


async def test_late_response_ends_with_a_status(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the timeout cancelled the send that carried the headers, so the call never ended."""
    monkeypatch.setattr(sender, "transfer_time_s", lambda _: -Limits().write_timeout_s)  # Every send times out at once.
    async with grpc_node(Limits()) as node:
        await node.create(body=bytes(MIB))
        assert list((await node.read()).bodies) == [bytes(MIB)]


@pytest.mark.parametrize(
    ("method", "message"),
    [
        (READ, pb.ReadRequest(path="a")),
        (FOLLOW, pb.FollowRequestBatch(requests=[pb.FollowRequest(read_id=1, start=pb.FollowStart(path="a"))])),
    ],
)
async def test_closes_connection_with_unread_response(
    method: str, message: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: gRPC kept each response after its timeout, so one client could exhaust the node's memory."""
    monkeypatch.setattr(sender, "transfer_time_s", lambda _: 0)
    async with (
        grpc_node(Limits(write_timeout_s=0.1), authenticator=make_authenticator()) as node,
        raw_grpc_connection(node.target) as client,
    ):
        await node.world.streams.submit(create("a"))
        await node.world.streams.submit(append("a", bytes(MIB)))
        client.send_message(client.open_call(method, token_metadata("read:a")), message.SerializeToString())
        await client.wait_closed()
        await wait_until(lambda: node.handlers.budget.unsent_bytes == 0)


async def test_limits_request_bytes_of_open_calls() -> None:
    padding = pb.AppendRequest(body=bytes(600 * KIB)).SerializeToString()  # Unknown fields of a TopologyRequest.
    async with grpc_node(grpc_limits=GrpcLimits(open_call_bytes=MIB)) as node:
        first = node.stub.WatchTopology(pb.TopologyRequest.FromString(padding))
        await first.read()
        with pytest.raises(grpc.aio.AioRpcError, match="limit: open_call_bytes"):
            await node.stub.WatchTopology(pb.TopologyRequest.FromString(padding)).read()
        await node.stub.WatchTopology(pb.TopologyRequest()).read()


async def test_rejects_small_read_of_principal_that_fills_the_budget() -> None:
    async with (
        grpc_node(Limits(max_unsent_bytes=MIB), authenticator=make_authenticator()) as node,
        raw_grpc_connection(node.target) as client,
    ):
        await node.world.streams.submit(create("a"))
        await node.world.streams.submit(append("a", bytes(MIB)))
        client.send_message(
            client.open_call(READ, token_metadata("read:a")), pb.ReadRequest(path="a").SerializeToString()
        )
        await wait_until(lambda: node.handlers.budget.unsent_bytes > MIB)
        request = pb.ReadRequest(path="a", offset="now")
        with pytest.raises(grpc.aio.AioRpcError, match="buffered for this principal"):
            await node.stub.Read(request, metadata=token_metadata("read:a"))
        token = tokens.mint(SIGNING_KEY, read="a", subject="other")
        await node.stub.Read(request, metadata=(("authorization", f"Bearer {token}"),))


async def test_rejects_invalid_token_before_the_request_arrives() -> None:
    async with secured() as node, raw_grpc_connection(node.target) as client:
        assert await client.status(client.open_call(HEAD, [("authorization", "Bearer forged")])) == UNAUTHENTICATED
        assert node.world.metrics.grpc_calls == {("Head", "UNAUTHENTICATED"): 1}
        for _ in range(MAX_REJECTED_CALLS):
            client.open_call("/unknown/Method")
        await client.wait_closed()


async def test_full_listener_evicts_unauthenticated_connections_only() -> None:
    async with secured(connections=2) as node, contextlib.AsyncExitStack() as stack:

        async def connect() -> grpc.aio.Channel:
            return await stack.enter_async_context(grpc.aio.insecure_channel(node.target, OWN_CONNECTION))

        watches: list[Any] = []
        for _ in range(2):
            watches.append(HealthStub(await connect()).Watch(HealthCheckRequest()))
            await watches[-1].read()
        for number, watch in enumerate(watches):
            await authenticated_head(StreamsStub(await connect()), f"user{number}")
            assert await watch.code() is grpc.StatusCode.UNAVAILABLE
        with pytest.raises(grpc.aio.AioRpcError, match="UNAVAILABLE"):
            await authenticated_head(StreamsStub(await connect()))


async def test_call_does_not_wait_for_a_burst_on_another_connection() -> None:
    burst_size = 300
    metadata = token_metadata("read:a")
    request = pb.HeadRequest(path="a").SerializeToString()
    async with secured() as node, raw_grpc_connection(node.target) as flood, raw_grpc_connection(node.target) as other:
        calls = [flood.open_call(HEAD, metadata) for _ in range(burst_size)]
        for call in calls:
            flood.send_message(call, request)
        assert await flood.status(calls[0]) == OK
        other.send_message(call := other.open_call(HEAD, metadata), request)
        assert await other.status(call) == OK
        assert node.world.metrics.grpc_calls["Head", "OK"] < burst_size


async def test_connection_survives_reuse_of_its_relay_port(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the kernel gave two relayed connections one source port, and all calls of the first then failed."""
    loop = asyncio.get_running_loop()
    create_connection = loop.create_connection
    source_ports: list[int] = []

    async def connect_with_repeated_port(factory: Any, host: str, port: int) -> Any:
        source = socket.socket()
        source.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        source.bind((host, source_ports[0] if len(source_ports) == 1 else 0))
        source_ports.append(source.getsockname()[1])
        source.setblocking(False)
        await loop.sock_connect(source, (host, port))
        return await create_connection(factory, sock=source)

    async with secured() as node, grpc.aio.insecure_channel(node.target, OWN_CONNECTION) as first:
        monkeypatch.setattr(loop, "create_connection", connect_with_repeated_port)
        await authenticated_head(StreamsStub(first))
        async with grpc.aio.insecure_channel(node.target, OWN_CONNECTION) as second:
            await authenticated_head(StreamsStub(second), "other")
        assert source_ports[0] == source_ports[1]
        await wait_until(lambda: node.world.metrics.limit_registry.measure()[Limit.GRPC_CONNECTIONS].used == 1)
        await authenticated_head(StreamsStub(first))


async def test_principal_leaves_connections_for_others() -> None:
    async with secured(connections=2) as node, contextlib.AsyncExitStack() as stack:
        channels = [grpc.aio.insecure_channel(node.target, OWN_CONNECTION) for _ in range(2)]
        first, second = [StreamsStub(await stack.enter_async_context(channel)) for channel in channels]
        await authenticated_head(first)
        with pytest.raises(grpc.aio.AioRpcError, match="its share"):
            await authenticated_head(second)
        await authenticated_head(second, "other")


async def test_calls_without_credentials_have_their_own_limit() -> None:
    async with secured(unauthenticated_calls=3) as node, raw_grpc_connection(node.target) as client:
        calls = [client.open_call(method) for method in (WATCH, HEAD, WRITE, WATCH)]
        assert await client.status(*calls) == RESOURCE_EXHAUSTED  # gRPC may start the handlers in any order.
        async with grpc.aio.insecure_channel(node.target, OWN_CONNECTION) as channel:
            await HealthStub(channel).Check(HealthCheckRequest())
            await authenticated_head(StreamsStub(channel))


async def test_closes_anonymous_connection_that_holds_more_than_one_unfinished_message() -> None:
    async with secured() as node, raw_grpc_connection(node.target) as client:
        for _ in range(3):
            await client.send_unfinished_message(client.open_call(WRITE), 800 * KIB)
        await client.wait_closed()
        await authenticated_head(node.stub)


async def test_requests_that_anonymous_calls_hold_count_against_the_budget() -> None:
    unknown_field = pb.AppendRequest(body=bytes(800 * KIB)).SerializeToString()
    async with secured() as node, raw_grpc_connection(node.target) as client:
        for _ in range(3):
            await client.send_large_message(client.open_call(WATCH_TOPOLOGY), unknown_field)
        await client.wait_closed()
        await authenticated_head(node.stub)


async def test_anonymous_batch_counts_with_its_parsed_size() -> None:
    batch = pb.WriteRequestBatch(requests=[{"append": {}}] * 5000).SerializeToString()
    async with secured() as node, raw_grpc_connection(node.target) as client:
        for _ in range(3):
            await client.send_large_message(client.open_call(WRITE), batch)
        await client.wait_closed()
        await authenticated_head(node.stub)


async def test_served_anonymous_requests_leave_the_budget() -> None:
    batch = pb.WriteRequestBatch(requests=[{"append": {"path": "a", "body": bytes(800 * KIB)}}])
    async with secured() as node:
        call = node.stub.Write()
        for _ in range(3):
            await call.write(batch)
            assert (await call.read()).responses[0].error.code == pb.Error.UNAUTHENTICATED
        call.cancel()


async def test_rejects_large_health_request() -> None:
    async with secured() as node, raw_grpc_connection(node.target) as client:
        call = client.open_call(WATCH)
        client.send_message(call, HealthCheckRequest(service="x" * 4 * KIB).SerializeToString())
        assert await client.status(call) == INVALID_ARGUMENT


async def test_rejects_compressed_request() -> None:
    async with secured() as node:
        with pytest.raises(grpc.aio.AioRpcError, match="UNIMPLEMENTED"):
            await node.stub.Head(pb.HeadRequest(path="a" * KIB), compression=grpc.Compression.Gzip)


async def test_ends_write_calls_when_unfinished_messages_exceed_the_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write, "DRAIN_TIMEOUT_S", 0.01)
    async with secured(unfinished_bytes=2 * MIB) as node, raw_grpc_connection(node.target) as client:
        bystander = node.stub.Write(metadata=token_metadata("append:a"))
        await bystander.initial_metadata()
        calls = [client.open_call(WRITE, token_metadata("append:a")) for _ in range(3)]
        for call in calls:
            await client.send_unfinished_message(call, 800 * KIB)
        assert [await client.status(call) for call in calls] == [OK] * 3
        assert not bystander.done()
        bystander.cancel()


@pytest.mark.parametrize("is_complete", [True, False])
@pytest.mark.parametrize("method", [WATCH_TOPOLOGY, WATCH, READ])
async def test_closes_connection_whose_surplus_messages_exceed_the_budget(
    method: str, is_complete: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the relay stopped counting the messages, although the calls that held them stayed open."""
    monkeypatch.setattr(relay, "SWEEP_INTERVAL_S", 0.1)
    request = pb.ReadRequest(path="a").SerializeToString() if method == READ else b""
    async with secured(unfinished_bytes=2 * MIB) as node, raw_grpc_connection(node.target) as client:
        await node.world.streams.submit(append("a", bytes(100 * KIB)))  # More than the client's window.
        send_surplus = client.send_large_message if is_complete else client.send_unfinished_message
        surplus: Any = bytes(800 * KIB) if is_complete else 800 * KIB
        for _ in range(3):
            call = client.open_call(method, token_metadata("read:a"))
            await client.send_large_message(call, request)
            await send_surplus(call, surplus)
        await client.wait_closed()
        await authenticated_head(node.stub)


async def test_framing_that_exceeds_the_budget_does_not_end_a_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "SWEEP_INTERVAL_S", 0.1)
    metadata = (*token_metadata("read:a"), ("padding", "x" * 5 * KIB))  # Too large for header compression.
    async with secured(unfinished_bytes=64 * KIB) as node:
        registry = node.world.metrics.limit_registry
        watch = node.stub.WatchTopology(pb.TopologyRequest(), metadata=metadata)
        await watch.read()
        while registry.rejections[Limit.UNFINISHED_GRPC_BYTES] < 2:
            await node.stub.Head(pb.HeadRequest(path="a"), metadata=metadata)
        assert not watch.done()
        watch.cancel()


async def test_unread_anonymous_responses_have_their_own_limit() -> None:
    async with (
        grpc_node(Limits(), make_authenticator()) as node,
        raw_grpc_connection(node.target) as client,
    ):
        await node.world.streams.submit(create("public/a"))
        await node.world.streams.submit(append("public/a", bytes(3 * MIB)))
        request = pb.ReadRequest(path="public/a")
        client.send_message(client.open_call(READ), request.SerializeToString())
        await wait_until(lambda: node.handlers.budget.unsent_bytes > MIB)
        with pytest.raises(grpc.aio.AioRpcError, match="RESOURCE_EXHAUSTED"):
            await node.stub.Read(request)
        assert (await node.stub.Read(request, metadata=token_metadata("read:*"))).bodies


async def test_flow_control_window_is_fixed_and_needs_no_pings() -> None:
    """Regression: on a slow network, the ping that sizes the window timed out and closed a healthy connection."""
    async with (
        grpc_node(grpc_limits=GrpcLimits(keepalive_s=3600)) as node,
        raw_grpc_connection(node.target) as client,
    ):
        await node.world.streams.submit(create("a"))
        for _ in range(3):  # A ping for the first request would arrive before the last response.
            call = client.open_call(HEAD)
            client.send_message(call, pb.HeadRequest(path="a").SerializeToString())
            assert await client.status(call) == OK
        assert (client.pings_received, client.initial_window_bytes) == (0, MIB)
