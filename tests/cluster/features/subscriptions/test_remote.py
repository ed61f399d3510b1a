"""Tests of the Subscriptions gRPC service and the gateway's client of it, over a real channel."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import grpc
import pytest

from durable_streams_client import tokens
from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_cluster.auth.authenticator import Guard
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.write_once import Deferred
from durable_streams_cluster.features.subscriptions.remote import RemoteSubscriptions
from durable_streams_cluster.features.subscriptions.routes import JsonHandler, Route, RoutedRequest
from durable_streams_cluster.features.subscriptions.servicer import SERVICE, SubscriptionsServicer
from durable_streams_cluster.grpc_api.extensions import RpcHandlers
from durable_streams_proto.v1 import subscriptions_pb2 as pb
from durable_streams_proto.v1.subscriptions_pb2_grpc import SubscriptionsStub
from tests.cluster.auth.factories import SIGNING, looped
from tests.cluster.features.subscriptions.harness import HOOK, URL, Office, pull, routed, webhook
from tests.cluster.grpc_api.harness import error_of, served
from tests.cluster.grpc_api.test_auth import guard, token

NODE_URL = "http://10.0.0.1/v1/stream"
ADA: dict[str, Any] = {"scopes": ("all:*",), "owner": "ada"}
EVE: dict[str, Any] = {"scopes": ("read:*",), "owner": "eve"}


@asynccontextmanager
async def node(authenticator: Guard | None) -> AsyncIterator[tuple[Office, str]]:
    """Serve subscriptions, and yield the node and its gRPC target."""
    handlers = Deferred[RpcHandlers]()
    async with served(guard=authenticator, feature_services=[SERVICE], feature_handlers=handlers) as server:
        office = Office(server.world)
        handlers.resolve(SubscriptionsServicer(office.api, lambda: NODE_URL).handlers())
        try:
            yield office, server.target
        finally:
            office.end()
            await asyncio.wait(office.running)


@asynccontextmanager
async def gateway(target: str, credentials: str | None = None) -> AsyncIterator[JsonHandler]:
    transport = GrpcTransport([target], credentials or tokens.mint(SIGNING, allow=["all:*", "all:__ds/"], ttl_s=60))
    try:
        yield JsonHandler(RemoteSubscriptions(transport.subscriptions, 10), 1024)
    finally:
        await transport.aclose()


@looped
async def test_gateway_returns_the_same_bytes_as_the_node() -> None:
    async with node(guard()) as (office, target), gateway(target) as remote:

        async def check(status: int, request: RoutedRequest) -> Any:
            """Send an idempotent request through the gateway and directly to the node, and compare the responses."""
            response = await remote.handle(request)
            assert response == await office.handler.handle(request)
            assert response[0] == status, response
            return json.loads(response[1] or b"null")

        for name, spec in (("sub", pull(lease_ttl_ms=600_000, description="")), ("hook", webhook(pattern="b/*"))):
            create = routed("create", name, spec, **ADA)
            assert (await remote.handle(create))[0] == 201
            await check(200, create)
        await check(409, routed("create", "sub", webhook()))
        await check(400, routed("create", "other", webhook(webhook={"url": "https://evil.test/"})))
        await check(400, routed("create", "other", {"type": "webhook", "pattern": "a"}))
        await check(400, routed("create", "other", pull(lease_ttl_ms=10**30)))
        await check(404, routed("read", "other"))
        await check(200, routed("keys", ""))
        await check(204, routed("link", "sub", {"streams": ["c", "d"]}, **ADA))
        await check(204, replace(routed("unlink", **ADA), route=Route("unlink", "sub", "d")))
        await check(403, routed("delete", "hook", **EVE))
        await check(403, routed("read", "hook", scopes=()))
        shown = (await check(200, routed("read", "hook", **ADA)))["webhook"]
        assert (shown["url"], shown["signing"]["jwks_url"]) == (HOOK, f"{URL}/__ds/jwks.json")
        assert (await check(200, routed("list", "", **EVE)))["subscriptions"][0]["webhook"] == {"url": None}
        await check(409, routed("claim", "sub", {"worker": "Ada"}))

        await office.write("c", 1)
        claim = routed("claim", "sub", {"worker": "Ada"}, key="claim")
        grant, retried = [json.loads((await each.handle(claim))[1]) for each in (remote, office.handler)]
        assert grant | {"token": ""} == retried | {"token": ""}  # A token's expiry depends on the time.
        assert (await check(409, replace(claim, idempotency_key="other")))["error"]["current_holder"] == "Ada"
        await check(200, routed("read"))

        lease, valid = {"wake_id": grant["wake_id"], "generation": grant["generation"]}, grant["token"]
        await check(401, routed("ack", "sub", lease, "forged"))
        await check(401, routed("ack", "sub", [], "forged"))
        await check(400, routed("ack", "sub", [], valid))
        assert "subscription:" in (await check(400, routed("ack", "a//b", [], "forged")))["error"]["message"]
        await check(409, routed("ack", "sub", lease | {"generation": -(10**30)}, valid))
        await check(409, routed("ack", "sub", lease | {"acks": [{"path": "c", "offset": "x"}]}, valid))
        acks = [{"stream": "c", "offset": grant["streams"][0]["tail_offset"]}]
        await check(200, routed("ack", "sub", lease | {"acks": acks, "done": True}, valid, key="ack"))
        await check(204, routed("release", "sub", lease, valid, key="ack"))
        await check(409, routed("release", "sub", lease, valid, key="other"))
        await check(204, routed("delete", **ADA))


@looped
async def test_gateway_whose_own_token_is_rejected_is_unavailable() -> None:
    async with node(guard()) as (_, target), gateway(target, "forged") as remote:
        with pytest.raises(Unavailable, match="gateway's token"):
            await remote.handle(routed("list", ""))


@looped
async def test_only_a_gateway_may_delegate_or_set_the_base_url() -> None:
    async with node(guard()) as (_, target), grpc.aio.insecure_channel(target) as channel:
        stub = SubscriptionsStub(channel)
        request = pb.CreateSubscriptionRequest(
            subscription_id="sub",
            spec=pb.SubscriptionSpec(type=pb.SUBSCRIPTION_TYPE_WEBHOOK, pattern="a/*", webhook_url=HOOK),
            on_behalf_of=pb.OnBehalfOf(scopes=["all:*"], owner="ada"),
            base_url="https://evil.test/v1/stream",
        )
        status, error = await error_of(stub.CreateSubscription(request, metadata=token("read:b/")))
        detail = pb.SubscriptionError()
        assert error.detail.Unpack(detail)
        assert (status, detail.code) == (grpc.StatusCode.PERMISSION_DENIED, pb.SubscriptionError.FORBIDDEN)

        info = (await stub.CreateSubscription(request, metadata=token("read:a/"))).subscription
        assert (info.jwks_url, info.lease_ttl_ms) == (f"{NODE_URL}/__ds/jwks.json", 30_000)


@pytest.mark.parametrize(
    ("method", "request_", "field"),
    [
        ("CreateSubscription", pb.CreateSubscriptionRequest(subscription_id="s"), "type"),
        ("Claim", pb.ClaimRequest(subscription_id="s", worker="w", idempotency_key="k" * 65), "idempotency_key"),
    ],
)
def test_rejects_invalid_fields_that_http_cannot_express(method: str, request_: Any, field: str) -> None:
    @looped
    async def main() -> None:
        async with node(None) as (_, target), grpc.aio.insecure_channel(target) as channel:
            status, error = await error_of(getattr(SubscriptionsStub(channel), method)(request_))
            assert (status, error.message.partition(":")[0]) == (grpc.StatusCode.INVALID_ARGUMENT, field)

    main()
