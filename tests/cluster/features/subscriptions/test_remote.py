"""Tests of the Subscriptions gRPC service and of a gateway's subscription calls, over a real channel."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import grpc
import pytest

from durable_streams_client import tokens
from durable_streams_client.types import StreamAck
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.authenticator import Authenticator, Credentials
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.common.errors import OutcomeUnknown, Unavailable
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.features.subscriptions.authorization import delegate
from durable_streams_cluster.features.subscriptions.errors import SubscriptionError
from durable_streams_cluster.features.subscriptions.forwarding import GatewaySubscriptions, serve_gateway
from durable_streams_cluster.features.subscriptions.interface import OnBehalfOf
from durable_streams_cluster.features.subscriptions.routes import JsonHandler, RoutedRequest, RouteMatch
from durable_streams_cluster.features.subscriptions.servicer import SERVICE, SubscriptionsServicer
from durable_streams_cluster.grpc_api.control_link import ControlService
from durable_streams_cluster.grpc_api.extensions import RpcHandlers
from durable_streams_proto.v1 import subscriptions_pb2 as pb
from durable_streams_proto.v1.subscriptions_pb2_grpc import SubscriptionsStub
from tests.cluster.auth.factories import POLICY, SIGNING_KEY, STATIC_TOKEN
from tests.cluster.features.subscriptions.harness import (
    BASE_URL,
    WEBHOOK_URL,
    SubscriptionNode,
    make_request,
    pull_spec,
    webhook_spec,
)
from tests.cluster.grpc_api.harness import expect_error, grpc_node
from tests.cluster.grpc_api.test_auth import make_authenticator, token_metadata
from tests.cluster.grpc_api.test_link import control_client_for

NODE_URL = "http://10.0.0.1/v1/stream"
ADA: dict[str, Any] = {"scopes": ("all:*",), "owner": "ada"}
EVE: dict[str, Any] = {"scopes": ("read+subscribe:*",), "owner": "eve"}


@asynccontextmanager
async def serve_node(
    authenticator: Authenticator | None, *, checks_credentials: bool = False
) -> AsyncIterator[tuple[SubscriptionNode, str]]:
    """Serve subscriptions, and yield the node and its gRPC target."""
    handlers = WriteOnce[RpcHandlers]()
    control_services = list[ControlService]()
    async with grpc_node(
        authenticator=authenticator,
        feature_services=[SERVICE],
        feature_handlers=handlers,
        control_services=control_services,
    ) as server:
        node = SubscriptionNode(server.world, authenticator=authenticator if checks_credentials else None)
        handlers.set(SubscriptionsServicer(node.api, lambda: NODE_URL).handlers())
        control_services.append(partial(serve_gateway, node.api, lambda: NODE_URL))
        try:
            yield node, server.target
        finally:
            node.stop()
            await asyncio.wait(node.tasks)


@asynccontextmanager
async def connect_gateway(target: str, credentials: str | None = None) -> AsyncIterator[JsonHandler]:
    token = credentials or tokens.mint(SIGNING_KEY, all=["*", "__ds/"], ttl_s=600)
    async with control_client_for(target, token) as client:
        yield JsonHandler(GatewaySubscriptions(client, 10))


async def test_gateway_returns_the_same_bytes_as_the_node() -> None:
    async with serve_node(make_authenticator()) as (node, target), connect_gateway(target) as remote:

        async def check(status: int, request: RoutedRequest) -> Any:
            """Send an idempotent request through the gateway and directly to the node, and compare the responses."""
            response = await remote.handle(request)
            assert response == await node.handler.handle(request)
            assert response[0] == status, response
            return json.loads(response[1] or b"null")

        for name, spec in (
            ("sub", pull_spec(lease_ttl_ms=600_000, description="")),
            ("hook", webhook_spec(pattern="b/*")),
        ):
            create = make_request("create", name, spec, **ADA)
            assert (await remote.handle(create))[0] == 201
            await check(200, create)
        await check(409, make_request("create", "sub", webhook_spec()))
        await check(400, make_request("create", "other", webhook_spec(webhook={"url": "https://evil.test/"})))
        await check(400, make_request("create", "other", {"type": "webhook", "pattern": "a"}))
        await check(400, make_request("create", "other", pull_spec(lease_ttl_ms=10**30)))
        await check(404, make_request("read", "other"))
        await check(200, make_request("keys", ""))
        await check(204, make_request("link", "sub", {"streams": ["c", "d"]}, **ADA))
        await check(204, replace(make_request("unlink", **ADA), route=RouteMatch("unlink", "sub", "d")))
        await check(403, make_request("delete", "hook", **EVE))
        await check(403, make_request("read", "hook", scopes=()))
        webhook_info = (await check(200, make_request("read", "hook", **ADA)))["webhook"]
        assert (webhook_info["url"], webhook_info["signing"]["jwks_url"]) == (WEBHOOK_URL, f"{BASE_URL}/__ds/jwks.json")
        assert (await check(200, make_request("list", "", **EVE)))["subscriptions"][0]["webhook"] == {"url": None}
        await check(409, make_request("claim", "sub", {"worker": "Ada"}))

        await node.write("c", 1)
        claim = make_request("claim", "sub", {"worker": "Ada"}, key="claim")
        grant, retried = [json.loads((await handler.handle(claim))[1]) for handler in (remote, node.handler)]
        assert grant | {"token": ""} == retried | {"token": ""}  # A token's expiry depends on the time.
        assert (await check(409, replace(claim, idempotency_key="other")))["error"]["current_holder"] == "Ada"

        lease = {"wake_id": grant["wake_id"], "generation": grant["generation"]}
        valid_token = grant["token"]
        await check(401, make_request("ack", "sub", lease, "forged"))
        await remote.api.verify_token("sub", valid_token)
        with pytest.raises(SubscriptionError, match="invalid or expired worker token"):
            await remote.api.verify_token("sub", "forged")
        await check(400, make_request("ack", "sub", [], valid_token))
        assert "subscription:" in (await check(400, make_request("ack", "a//b", lease, "forged")))["error"]["message"]
        await check(409, make_request("ack", "sub", lease | {"generation": -(10**30)}, valid_token))
        await check(409, make_request("ack", "sub", lease | {"acks": [{"path": "c", "offset": "x"}]}, valid_token))
        acks = [{"stream": "c", "offset": grant["streams"][0]["tail_offset"]}]
        await check(200, make_request("ack", "sub", lease | {"acks": acks, "done": True}, valid_token, key="ack"))
        await check(204, make_request("release", "sub", lease, valid_token, key="ack"))
        await check(409, make_request("release", "sub", lease, valid_token, key="other"))
        await check(200, make_request("read"))  # No stream waits now, so the response does not depend on the time.

        await check(403, make_request("share", **EVE))
        await check(204, make_request("share", **ADA))
        await check(200, make_request("create", "sub", pull_spec(lease_ttl_ms=600_000, description="", shared=True)))
        await node.write("c", 2)
        exchange = {"worker": "Ada", "claim_id": "claim", "sequence": 1, "take": 1}
        _, granted = await remote.handle(make_request("exchange", "sub", exchange))
        assert [each["path"] for each in json.loads(granted)["grants"]] == ["c"]
        assert (await check(200, make_request("read")))["workers"] == [{"name": "Ada", "streams": ["c"]}]
        await check(409, make_request("exchange", "sub", exchange))
        await check(400, make_request("exchange", "sub", exchange | {"sequence": 10**30}))
        await check(204, make_request("delete", **ADA))


async def test_outcome_stays_unknown_if_a_repeated_ack_is_fenced(monkeypatch: pytest.MonkeyPatch) -> None:
    async with serve_node(make_authenticator()) as (node, target), connect_gateway(target) as remote:
        principal = OnBehalfOf(**ADA)
        await remote.handle(make_request("create", "sub", pull_spec(lease_ttl_ms=600_000), **ADA))
        await remote.api.link("sub", ["c"], principal)
        await node.write("c", 1)
        grant = await remote.api.claim("sub", "first", principal, "first claim")
        ack = node.api.ack

        async def ack_and_lose_response(*arguments: Any, done: bool) -> bool:
            await ack(*arguments, done=done)
            await node.write("c", 2)
            await node.api.claim("sub", "second", principal, "second claim")
            raise OutcomeUnknown("the response was lost")

        monkeypatch.setattr(node.api, "ack", ack_and_lose_response)
        with pytest.raises(OutcomeUnknown):
            await remote.api.ack(grant.lease, [StreamAck("c", grant.streams[0].tail)], "ack", done=True)
        assert (await remote.api.get("sub", principal)).streams[0].offset == grant.streams[0].tail


@pytest.mark.slow
@pytest.mark.parametrize("scopes", [None, ["all:*"]])
async def test_gateway_whose_own_token_is_rejected_is_unavailable(scopes: list[str] | None) -> None:
    token = tokens.mint(SIGNING_KEY, allow=scopes) if scopes else "forged"
    async with serve_node(make_authenticator()) as (node, target), connect_gateway(target, token) as remote:
        with pytest.raises(Unavailable, match="gateway's token"):
            await remote.handle(make_request("create", body=webhook_spec(), scopes=("read:b/",), owner="eve"))
        assert not node.index.by_name


async def test_gateway_without_authentication_or_url_uses_its_own_credential_and_the_url_of_the_node() -> None:
    authenticator = make_authenticator()
    token = tokens.mint(SIGNING_KEY, all=["*", "__ds/"])
    async with serve_node(authenticator) as (node, target), connect_gateway(target, token) as remote:
        _, body = await remote.handle(replace(make_request("create", body=webhook_spec()), base_url=""))
        assert json.loads(body)["webhook"]["signing"]["jwks_url"] == f"{NODE_URL}/__ds/jwks.json"
        gateway = await authenticator.authenticate(Credentials(token))
        assert node.index.by_name["sub"].checked_definition.credential == gateway.credential


async def test_rejects_an_oversized_principal() -> None:
    async with serve_node(make_authenticator()) as (_, target), connect_gateway(target) as remote:
        for principal in (OnBehalfOf(("all:*",), "x" * 9000), OnBehalfOf(("all:*",), "ada", bytes(17_000))):
            with pytest.raises(BadRequest, match="length"):
                await remote.api.list_all(principal)


async def test_rpc_checks_the_scopes_of_its_caller_and_uses_the_url_of_the_node() -> None:
    async with serve_node(make_authenticator()) as (_, target), grpc.aio.insecure_channel(target) as channel:
        stub = SubscriptionsStub(channel)
        request = pb.CreateSubscriptionRequest(
            subscription_id="sub",
            spec=pb.SubscriptionSpec(type=pb.SUBSCRIPTION_TYPE_WEBHOOK, pattern="a/*", webhook_url=WEBHOOK_URL),
        )
        status, error = await expect_error(
            stub.CreateSubscription(request, metadata=token_metadata("read+subscribe:b/"))
        )
        detail = pb.SubscriptionError()
        assert error.detail.Unpack(detail)
        assert (status, detail.code) == (grpc.StatusCode.PERMISSION_DENIED, pb.SubscriptionError.FORBIDDEN)

        info = (await stub.CreateSubscription(request, metadata=token_metadata("read+subscribe:a/"))).subscription
        assert (info.jwks_url, info.lease_ttl_ms) == (f"{NODE_URL}/__ds/jwks.json", 30_000)


async def test_rpcs_share_a_subscription_and_exchange_its_streams() -> None:
    async with serve_node(None) as (node, target), grpc.aio.insecure_channel(target) as channel:
        stub = SubscriptionsStub(channel)
        await node.request("create", body=pull_spec(lease_ttl_ms=600_000))
        await stub.ShareSubscription(pb.ShareSubscriptionRequest(subscription_id="sub"))
        await node.write("a/1", 1)
        await node.write("a/2", 1)
        request = partial(pb.ExchangeRequest, subscription_id="sub", worker="Ada", claim_id="claim", uses_batches=True)
        first = await stub.Exchange(request(sequence=1, take=1))
        (grant,) = first.grants
        assert (grant.path, grant.offset, grant.tail, grant.is_started) == ("a/1", "-1", await node.tail("a/1"), True)
        assert (first.shared, first.has_more, first.lease_ttl_ms) == (True, True, 600_000)
        info = (await stub.GetSubscription(pb.GetSubscriptionRequest(subscription_id="sub"))).subscription
        assert (info.shared, list(info.workers)) == (True, [pb.WorkerInfo(name="Ada", streams=["a/1"])])

        checkpoint = pb.Checkpoint(checksum=7, failures=1, error="KeyError")
        ack = pb.StreamAck(path="a/1", offset="-1", checkpoint=checkpoint, narrowing=pb.Narrowing(suspects=4, limit=2))
        second = await stub.Exchange(request(sequence=2, acks=[ack], take=2))
        assert [each.path for each in second.grants] == ["a/2", "a/1"]
        assert (second.grants[1].checkpoint, second.grants[1].narrowing) == (checkpoint, ack.narrowing)
        assert second.generation > first.generation

        _, error = await expect_error(stub.Exchange(request(sequence=2)))
        detail = pb.SubscriptionError()
        assert error.detail.Unpack(detail)
        assert detail.code == pb.SubscriptionError.FENCED


@pytest.mark.parametrize(
    ("method", "request_", "field"),
    [
        ("CreateSubscription", pb.CreateSubscriptionRequest(subscription_id="s"), "type"),
        ("Claim", pb.ClaimRequest(subscription_id="s", worker="w", idempotency_key="k" * 65), "idempotency_key"),
    ],
)
async def test_rejects_invalid_fields_that_http_cannot_express(method: str, request_: Any, field: str) -> None:
    async with serve_node(None) as (_, target), grpc.aio.insecure_channel(target) as channel:
        status, error = await expect_error(getattr(SubscriptionsStub(channel), method)(request_))
        assert (status, error.message.partition(":")[0]) == (grpc.StatusCode.INVALID_ARGUMENT, field)


async def test_revocation_reaches_subscription_created_through_gateway() -> None:
    policy = POLICY.replace("read+append:billing/", "read+subscribe:a/")
    on_node = make_authenticator()
    on_gateway = make_authenticator()
    on_gateway.set_policy(parse(policy))
    client = delegate(await on_gateway.authenticate(Credentials(STATIC_TOKEN)))
    create = replace(make_request("create", body=webhook_spec()), principal=client)
    revoked = parse(policy.replace('name = "billing"', 'name = "other"'))
    async with serve_node(on_node, checks_credentials=True) as (_, target), connect_gateway(target) as remote:
        on_node.set_policy(revoked)
        with pytest.raises(Unavailable, match="same auth file"):
            await remote.handle(create)
        on_node.set_policy(parse(policy))
        assert json.loads((await remote.handle(create))[1])["status"] == "active"
        on_node.set_policy(revoked)
        assert json.loads((await remote.handle(make_request("read")))[1])["status"] == "suspended"
