"""The ``Link`` RPC between a gateway and a node, over real gRPC."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from durable_streams_client import tokens
from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_client.types import Token
from durable_streams_cluster.api.interface import OffsetSentinel, Page, Tail
from durable_streams_cluster.api.shards import Method
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth import revocation
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.common.errors import ShuttingDown
from durable_streams_cluster.common.limits import KIB, Limits
from durable_streams_cluster.gateway.control import ControlClient
from durable_streams_cluster.gateway.dialer import GrpcLinkDialer
from durable_streams_cluster.gateway.topology import TopologyWatcher
from durable_streams_cluster.grpc_api.control_link import ControlHandlers
from durable_streams_cluster.routing import link_writes
from durable_streams_cluster.routing.client_link import ClientLink
from durable_streams_cluster.routing.messages import ANY_SHARD, Call, encode
from durable_streams_cluster.routing.shard_client import ShardClient
from durable_streams_cluster.streams.commands import (
    AppendQuota,
    Fork,
    LeaseTerms,
    Producer,
    Quota,
    RenewLease,
    ReplaceMetadata,
    ResolvedFork,
    SetLifetime,
    Trim,
    WriteCommand,
)
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.cluster.auth.factories import POLICY, SIGNING_KEY
from tests.cluster.gateway.harness import running_gateway
from tests.cluster.grpc_api.harness import LIMITS, GrpcNode, grpc_node
from tests.cluster.grpc_api.test_auth import make_authenticator
from tests.cluster.http_server.harness import wait_until
from tests.support.virtual_time_node import append, content, create

GATEWAY_SCOPES = ["all:*", "all:__ds/"]


@asynccontextmanager
async def dialer_for(target: str, token: Token | None = None, cluster: str = "c-1") -> AsyncIterator[GrpcLinkDialer]:
    transport = GrpcTransport([target], token)
    topology = TopologyWatcher([target], transport.watch_topology)
    topology.deployment = cluster
    dialer = GrpcLinkDialer(transport, topology)
    try:
        yield dialer
    finally:
        await dialer.aclose()
        await transport.aclose()


@asynccontextmanager
async def control_client_for(target: str, token: Token | None, cluster: str = "c-1") -> AsyncIterator[ControlClient]:
    async with dialer_for(target, token, cluster) as dialer:
        client = ControlClient(lambda: [target], partial(dialer, ANY_SHARD), Limits(), Metrics())
        try:
            yield client
        finally:
            await client.aclose()


@asynccontextmanager
async def client_for(node: GrpcNode, token: Token | None = None) -> AsyncIterator[ShardClient]:
    async with dialer_for(node.target, token) as dialer:
        client = ShardClient(0, lambda: [node.target], partial(dialer, 0), Limits(), Metrics())
        try:
            await client.submit(create("s"))
            yield client
        finally:
            await client.aclose()


async def test_carries_small_and_large_messages_and_counts_appends() -> None:
    async with grpc_node() as node, client_for(node) as client:
        bodies = [b"x" * size for size in (1, 290 * KIB, 1, 40 * KIB)]
        assert [type(await write) for write in [client.submit(append("s", body)) for body in bodies]] == [Appended] * 4
        page = await client.read("s", OffsetSentinel.START)
        assert isinstance(page, Page)
        assert page.bodies == bodies
        assert (node.world.metrics.appends, node.world.metrics.append_bytes) == (4, sum(map(len, bodies)))
        with pytest.raises(BadRequest, match=f"larger than {LIMITS.max_append_bytes}"):
            await client.submit(append("s", bytes(LIMITS.max_append_bytes + 1)))


@pytest.mark.parametrize(
    ("scopes", "expected"),
    [(None, "no token"), (["all:*", "admin"], "scope: all:__ds/"), (["all:__ds/", "read:*"], r"scope: all:\*")],
)
async def test_requires_the_scopes_of_a_gateway(scopes: list[str] | None, expected: str) -> None:
    token = tokens.mint(SIGNING_KEY, allow=scopes) if scopes else None
    async with grpc_node(authenticator=make_authenticator()) as node, dialer_for(node.target, token) as dial:
        with pytest.raises(ConnectionError, match=f"rejected this gateway's token.*{expected}"):
            await dial(0, node.target)


async def test_refuses_a_node_of_another_deployment() -> None:
    async with grpc_node() as node, dialer_for(node.target, cluster="c-2") as dial:
        with pytest.raises(ConnectionError, match="belongs to deployment c-1, not to c-2"):
            await dial(0, node.target)


async def test_refuses_a_shard_that_does_not_exist() -> None:
    async with grpc_node() as node, dialer_for(node.target) as dial:
        with pytest.raises(ConnectionError, match="ds-shard"):
            await dial(1, node.target)


@pytest.mark.slow
async def test_replaces_the_link_of_an_expiring_token_without_failing_a_write() -> None:
    def token() -> str:
        return tokens.mint(SIGNING_KEY, allow=GATEWAY_SCOPES, ttl_s=0.5)

    async with grpc_node(authenticator=make_authenticator()) as node, client_for(node, token) as client:
        sent = b""
        while sum(count for (method, _), count in node.world.metrics.grpc_calls.items() if method == "Link") < 2:
            bodies = [b"%d." % (len(sent) + number) for number in range(10)]
            for write in [client.submit(append("s", body)) for body in bodies]:
                assert isinstance(await write, Appended)
            sent += b"".join(bodies)
        assert await content(node.world, "s") == sent


class IgnoringObserver:
    """A link's owner that never moves to another link."""

    def on_link_changed(self, link: ClientLink) -> None:
        pass

    def on_link_flushed(self) -> None:
        pass

    def on_write_result(self, write_id: int, result: object) -> None:
        pass


@pytest.mark.slow
@pytest.mark.parametrize("shard", [0, ANY_SHARD])
@pytest.mark.parametrize("cause", ["expiry", "revocation"])
async def test_ends_a_link_whose_client_ignores_the_end_of_its_token(cause: str, shard: int) -> None:
    authenticator = make_authenticator()
    token = tokens.mint(SIGNING_KEY, allow=GATEWAY_SCOPES, ttl_s=0.5 if cause == "expiry" else 600)
    async with grpc_node(authenticator=authenticator) as node, dialer_for(node.target, token) as dial:
        link = ClientLink(await dial(shard, node.target), node.target, shard, "shard 0", IgnoringObserver())
        await link.start()
        if cause == "revocation":
            # Writes and calls that never finish would delay the graceful end in the same way.
            with (
                patch.object(revocation, "GRACE_PERIOD_S", 0.1),
                patch.object(link_writes, "DRAIN_TIMEOUT_S", 600),
                patch.object(ControlHandlers, "stop"),
            ):
                authenticator.set_policy(parse(f'[signing]\nkeys = ["{32 * "z"}"]'))
        await wait_until(lambda: link.close_reason is not None)
        assert ("rejected this gateway's token" in str(link.close_reason)) == (cause == "revocation")


@pytest.mark.slow
async def test_control_link_finishes_its_calls_and_admits_no_more_after_a_policy_change() -> None:
    method = Method("test.wait", bool, bool)
    started = asyncio.Event()
    may_finish = asyncio.Event()

    async def wait(_: bool) -> bool:
        started.set()
        return await may_finish.wait()

    authenticator = make_authenticator()
    token = tokens.mint(SIGNING_KEY, allow=GATEWAY_SCOPES)
    async with (
        grpc_node(authenticator=authenticator, control_services=[lambda calls, _: calls.serve(method, wait)]) as node,
        dialer_for(node.target, token) as dial,
    ):
        link = ClientLink(await dial(ANY_SHARD, node.target), node.target, ANY_SHARD, "node", IgnoringObserver())
        await link.start()
        call = partial(link.request, lambda new: Call(new, method.name, encode(True), False))
        first = asyncio.ensure_future(call())
        await started.wait()
        authenticator.set_policy(parse(POLICY))
        with pytest.raises(ShuttingDown):
            await call()
        may_finish.set()
        assert await first == encode(True)
        await wait_until(lambda: link.close_reason is not None)


INVALID_COMMANDS: list[WriteCommand] = [
    replace(append("s"), exempt_bytes=1),
    replace(append("s"), is_wake_event=True),
    replace(append("s"), quota=AppendQuota(1, None)),
    replace(append("s"), reject_unless_noop=True),
    replace(append("s"), producer=Producer("p", -1, 0)),
    replace(append("s"), content_type="text/plain\r\nx: y"),
    replace(append("s"), body=b""),
    append("a/../s"),
    replace(create("t"), quota=Quota(None, None)),
    replace(create("t"), max_bytes=2**40),
    replace(create("t"), default_ttl_s=1),
    replace(create("t"), reuses_deleted_path=True),
    replace(create("t"), fork=Fork("s", None, 0), resolved_fork=ResolvedFork(1, 99)),
    replace(create("t"), fork=Fork("__ds/signing-keys", None, 0)),
    replace(create("t"), ttl_s=-1),
    replace(create("t"), owner="x" * 2001),
    replace(create("t"), lease=LeaseTerms(0)),
    RenewLease("s", quota=AppendQuota(1, None)),
    RenewLease("s", content_type="text/" + "x" * 10 * KIB),
    Trim("s", 1, 0),
    Trim("s", None, -1),
    ReplaceMetadata("s", '{"a":\r\n1}'),
    SetLifetime("s", 1, None, '{"a":\r\n1}'),
    SetLifetime("s", -1, None),
    SetLifetime("s", 1, 1),
    SetLifetime("__ds/yjs/s", 1, None),
]


@pytest.mark.loop("virtual")
async def test_rejects_requests_that_no_client_can_make() -> None:
    async with running_gateway() as gateway:
        for command in INVALID_COMMANDS:
            with pytest.raises(BadRequest):
                await gateway.client._writes.submit(command)
        for start in (Offset(0, -1), Tail(-1), Tail(1, Offset(2**60, 0))):
            with pytest.raises(BadRequest):
                await gateway.streams.read("s", start)
        with pytest.raises(BadRequest):
            await gateway.streams.list_streams("", "", 10**6)
        assert isinstance(await gateway.streams.submit(append("s")), Appended)
        assert gateway.node.call_counts["Link"] == 1
