"""Tests that revocation and per-principal limits reach subscriptions and their workers, through the HTTP API."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from hashlib import sha256
from random import Random
from typing import Any
from urllib.parse import quote

import pytest

from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.auth.jwks import JwksCache
from durable_streams_cluster.auth.policy import Policy, parse
from durable_streams_cluster.egress.errors import UpstreamUnreachable
from durable_streams_cluster.features.subscriptions import dispatcher
from durable_streams_cluster.features.subscriptions.dispatcher import WebhookResponse
from durable_streams_cluster.features.subscriptions.handlers import LocalSubscriptions
from durable_streams_cluster.features.subscriptions.wiring import http_routes
from durable_streams_cluster.streams.commands import Append, Create, Delete
from durable_streams_cluster.streams.outcomes import Created
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from tests.cluster.auth.factories import SIGNING_KEY, mint_token
from tests.cluster.features.subscriptions.harness import (
    JSON,
    SubscriptionNode,
    pull_spec,
    respond_accepted,
    respond_done,
    webhook_spec,
)
from tests.cluster.grpc_api.test_auth import fail_fetch
from tests.support.asgi import Exchange
from tests.support.divert import divert
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import World, start_node

pytestmark = pytest.mark.loop("virtual")

SUBSCRIBER = ["read+subscribe:a/", "create+append:wake"]


def make_policy(limits: str = "", key: str = SIGNING_KEY, **overrides: list[str] | None) -> Policy:
    """Return a policy with static tokens that equal their names. An override of None removes a token."""
    scopes = {"root": ["all:*", "admin"], "ada": SUBSCRIBER, "eve": SUBSCRIBER} | overrides
    tokens = [
        f'[[token]]\nname = "{name}"\nsha256 = "{sha256(name.encode()).hexdigest()}"\nallow = {json.dumps(allow)}'
        for name, allow in scopes.items()
        if allow is not None
    ]
    return parse("\n".join([*tokens, f'[signing]\nkeys = ["{key}"]', "[limits]", limits]))


class SecureNode(SubscriptionNode):
    """A node with authentication and the HTTP routes of subscriptions."""

    def __init__(self, world: World, policy: Policy, seed: int = 1) -> None:
        auth = self.authenticator = Authenticator(
            policy, JwksCache(fail_fetch, world.clock), world.clock, Supervisor(Metrics())
        )
        world.enforce_quotas(auth)
        super().__init__(world, seed, auth)
        routes = partial(http_routes, self.handler, Random(seed))
        self._app = http_app(
            world.streams, world.limits, world.clock, world.metrics, authenticator=auth, extensions=[routes]
        )

    async def send(self, token: str, method: str, path: str = "sub", body: object = None) -> tuple[int, Any]:
        headers = [(b"host", b"node.test"), (b"authorization", f"Bearer {token}".encode())]
        url = f"/v1/stream/__ds/subscriptions/{path}".encode()
        exchange = Exchange(method, url, headers, [json.dumps(body).encode() if body is not None else b""])
        exchange.start(self._app)
        await exchange.finish()
        return exchange.status, json.loads(exchange.body or b"null")

    async def heartbeat(self, grant: Any) -> int:
        body = {"wake_id": grant["wake_id"], "generation": grant["generation"]}
        return (await self.send(grant.get("token") or grant["callback_token"], "POST", "sub/ack", body))[0]

    async def use_up_quota(self, owner: str | None, max_bytes: int) -> None:
        assert owner is not None
        body = b"1" * (max_bytes - self.world.driver.group.view.usage(owner).stored_bytes)
        await self.streams.submit(Create("filler", JSON, None, None, False, body, None, owner=owner))

    async def claim_as(self, token: str) -> tuple[int, Any]:
        return await self.send(token, "POST", "sub/claim", {"worker": token})

    async def status(self) -> str:
        return str((await self.send("root", "GET"))[1]["status"])

    def change_policy(self, **overrides: Any) -> None:
        self.authenticator.set_policy(make_policy(**overrides))


@asynccontextmanager
async def secure_node(limits: str = "") -> AsyncIterator[SecureNode]:
    node = SecureNode(await start_node(), make_policy(limits))
    await node.write("wake")
    yield node
    node.stop()


@pytest.mark.parametrize("remaining_scopes", [None, ["read:a/"], ["subscribe:a/"], ["read+subscribe:a/b/"]])
async def test_revocation_suspends_webhook_and_keeps_cursors(remaining_scopes: list[str] | None) -> None:
    async with secure_node() as node:
        await node.send("ada", "PUT", body=webhook_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(1)
        acked = await node.tail("a/1")
        node.change_policy(ada=remaining_scopes)
        await node.write("a/1", 2)
        await asyncio.sleep(200)
        assert (len(node.deliveries), await node.status()) == (1, "suspended")
        assert (await node.send("eve", "PUT", body=webhook_spec()))[1]["status"] == "suspended", "eve is not the owner"
        assert (await node.send("root", "PUT", body=webhook_spec()))[1]["status"] == "active"
        await asyncio.sleep(1)
        assert [stream["acked_offset"] for stream in node.deliveries[1][2]["streams"]] == [acked]


async def test_revocation_stops_retries_and_queued_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatcher, "MAX_IN_FLIGHT_PER_HOST", 1)
    async with secure_node() as node:

        async def fail_slowly(_: dict[str, Any]) -> WebhookResponse:
            await asyncio.sleep(5)
            return WebhookResponse(500, b"")

        node.webhook_handler = fail_slowly
        for name in ("retrying", "in-flight", "queued"):
            await node.send("ada", "PUT", name, webhook_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(5.5)
        node.change_policy(ada=None)
        await asyncio.sleep(200)
        assert len(node.deliveries) == 2
        node.webhook_handler = respond_done
        node.change_policy()
        await asyncio.sleep(1)
        assert len(node.deliveries) == 5, "restoring the credential resumes its subscriptions"


async def test_revocation_fences_callback_token_permanently() -> None:
    async with secure_node() as node:
        node.webhook_handler = respond_accepted
        await node.send("ada", "PUT", body=webhook_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(1)
        wake = node.deliveries[0][2]
        assert await node.heartbeat(wake) == 200
        node.change_policy(ada=None)
        assert await node.heartbeat(wake) == 409
        await asyncio.sleep(1)
        node.change_policy()
        assert await node.heartbeat(wake) == 409


async def test_suspended_subscription_has_no_wake_events_or_claims_after_restart() -> None:
    async with secure_node() as node:
        await node.send("ada", "PUT", body=pull_spec())
        node.stop()
        restarted = SecureNode(node.world, make_policy(ada=None), seed=2)
        await restarted.write("a/1", 1)
        await asyncio.sleep(100)
        assert await restarted.wake_events() == []
        status, response = await restarted.claim_as("eve")
        assert (status, response["error"]["code"]) == (409, "SUBSCRIPTION_SUSPENDED")
        assert (await restarted.send("root", "POST", "sub/streams", {"streams": ["a/2"]}))[0] == 409
        restarted.stop()


async def test_revoked_claimant_loses_its_lease() -> None:
    async with secure_node() as node:
        await node.send("ada", "PUT", body=pull_spec(lease_ttl_ms=600_000))
        await node.write("a/1", 1)
        _, grant = await node.claim_as("eve")
        node.change_policy(eve=None)
        body = {"wake_id": grant["wake_id"], "generation": grant["generation"]}
        assert (await node.request("ack", body=body, token=grant["token"]))[0] == 409, "as over gRPC"
        assert await node.heartbeat(grant) == 409
        await asyncio.sleep(1)
        assert ((await node.claim_as("ada"))[0], await node.status()) == (200, "active")


async def test_worker_token_outlasts_expiry_of_claimant() -> None:
    async with secure_node() as node:
        await node.send("ada", "PUT", body=pull_spec(lease_ttl_ms=600_000))
        await node.write("a/1", 1)
        token = mint_token("all:*", sub="ann")
        _, grant = await node.send(token, "POST", "sub/claim", {"worker": "w"})
        await asyncio.sleep(100)
        assert ((await node.send(token, "GET"))[0], await node.heartbeat(grant)) == (401, 200)


async def test_expiry_does_not_suspend_but_key_removal_does() -> None:
    async with secure_node() as node:
        token = mint_token("read+subscribe:a/", sub="ann")
        await node.send(token, "PUT", body=webhook_spec())
        await asyncio.sleep(100)
        assert ((await node.send(token, "GET"))[0], await node.status()) == (401, "active")
        node.change_policy(key=SIGNING_KEY[::-1])
        assert await node.status() == "suspended"
        renewed = mint_token("read+subscribe:a/", SIGNING_KEY[::-1], sub="ann", exp=4_000_000_000)
        assert (await node.send(renewed, "PUT", body=webhook_spec()))[1]["status"] == "active"


async def test_link_never_exceeds_the_credential_of_the_subscription() -> None:
    async with secure_node() as node:
        narrow, wide = (mint_token(f"read+subscribe:{path}", sub="ann") for path in ("a/", "*"))
        await node.send(narrow, "PUT", body=webhook_spec())
        assert (await node.send("root", "POST", "sub/streams", {"streams": ["b"]}))[0] == 403
        assert (await node.send(wide, "POST", "sub/streams", {"streams": ["b"]}))[0] == 204
        assert await node.status() == "active"


async def test_enabling_authentication_suspends_subscriptions() -> None:
    node = SubscriptionNode(await start_node())
    await node.request("create", body=webhook_spec())
    node.stop()
    restarted = SecureNode(node.world, make_policy(), seed=2)
    assert await restarted.status() == "suspended"
    restarted.stop()


async def test_worker_requests_count_against_the_rate_limit_of_the_claimant() -> None:
    async with secure_node("requests-per-second = 3") as node:
        await node.send("ada", "PUT", body=pull_spec())
        await node.write("a/1", 1)
        _, grant = await node.claim_as("eve")
        assert [await node.heartbeat(grant) for _ in range(6)][::5] == [200, 429]
        assert (await node.send("ada", "GET"))[0] == 200


async def test_worker_token_is_verified_before_the_body() -> None:
    async with secure_node() as node:
        for token in ("forged", "x" * 5000):
            status, response = await node.send(token, "POST", "sub/ack", [])
            assert (status, response["error"]["code"]) == (401, "TOKEN_INVALID")


async def test_unclaimed_pull_wake_cannot_be_acknowledged() -> None:
    async with secure_node() as node:
        await node.send("ada", "PUT", body=pull_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(0.5)
        lease = node.index.by_name["sub"].lease
        assert lease.wake is not None
        token = (await node.signing_key()).issue_token("sub", lease.generation, 4_000_000_000)
        assert await node.heartbeat({"token": token, "wake_id": lease.wake.id, "generation": lease.generation}) == 409
        assert (await node.send("ada", "GET"))[1]["holder"] is None


async def test_storage_quota_rejects_growth_but_not_progress() -> None:
    async with secure_node("stored-bytes = 1000") as node:
        paths = [f"a/{number:0500}" for number in range(10)]
        assert (await node.send("ada", "PUT", body=pull_spec(streams=paths)))[0] == 413
        await node.index.catch_up("sub")
        assert not node.index.by_name, "a rejected create leaves no log behind"
        await node.write("a/1", 1)
        assert (await node.send("ada", "PUT", body=pull_spec()))[0] == 201
        assert (await node.send("ada", "POST", "sub/streams", {"streams": paths}))[0] == 413
        await node.use_up_quota(node.index.by_name["sub"].owner, 1000)
        for message in range(10):
            await node.write("a/1", message)
            assert (await node.ack((await node.claim_as("ada"))[1]))[0] == 200
        await node.write("a/2", 1)
        _, grant = await node.claim_as("ada")
        body = {**grant, "acks": [{"stream": "a/2", "offset": await node.tail("a/2")}]}
        assert (await node.send(grant["token"], "POST", "sub/ack", body))[0] == 413, "a new cursor needs storage"


async def test_streams_of_another_owner_cannot_use_up_the_quota_for_cursors() -> None:
    async with secure_node("stored-bytes = 1000") as node:
        assert (await node.send("ada", "PUT", body=pull_spec()))[0] == 201
        for number in range(5):
            await node.streams.submit(Create(f"a/{number:0500}", JSON, None, None, False, b"1", None, owner="eve"))
            assert (await node.ack((await node.claim_as("ada"))[1]))[0] == 200


@pytest.mark.parametrize("is_created_first", [True, False], ids=["acknowledged", "existing at creation"])
async def test_cursors_of_another_owners_streams_are_not_charged(is_created_first: bool) -> None:
    async with secure_node("stored-bytes = 2000") as node:
        if is_created_first:
            assert (await node.send("ada", "PUT", body=pull_spec()))[0] == 201
        for number in range(10):
            await node.streams.submit(Create(f"a/{number:0500}", JSON, None, None, False, b"1", None, owner="eve"))
        if not is_created_first:
            assert (await node.send("ada", "PUT", body=pull_spec()))[0] == 201
        await node.write("a/own", 1)
        assert (await node.ack((await node.claim_as("ada"))[1]))[0] == 200
        subscription = node.index.by_name["sub"]
        assert len(subscription.links) == 11
        assert not subscription.pending
        create = Create("other", JSON, None, None, False, b"1" * 1000, None, owner=subscription.owner)
        assert isinstance(await node.streams.submit(create), Created)


async def test_compaction_does_not_charge_the_cursors_of_another_owners_streams() -> None:
    async with secure_node("stored-bytes = 1000") as node:
        assert (await node.send("ada", "PUT", body=pull_spec()))[0] == 201
        subscription = node.index.by_name["sub"]
        view = node.world.driver.group.view
        assert subscription.owner is not None
        before = view.usage(subscription.owner)
        for number in range(150):
            await node.streams.submit(Create(f"a/{number:0500}", JSON, None, None, False, b"1", None, owner="eve"))
            if number % 50 == 49:
                assert (await node.ack((await node.claim_as("ada"))[1]))[0] == 200
        await asyncio.sleep(5)
        meta = view.meta(subscription.ref)
        assert meta is not None
        assert meta.compacted_prefix is not None
        assert view.usage(subscription.owner) == before


async def test_storage_quota_rejects_only_long_errors() -> None:
    async with secure_node("stored-bytes = 1000") as node:
        await node.write("a/1", 1)
        await node.send("ada", "PUT", body=pull_spec())
        await node.write("a/1", 2)
        await node.use_up_quota(node.index.by_name["sub"].owner, 1000)
        _, grant = await node.claim_as("ada")
        for size, status in ((600, 413), (200, 200)):
            checkpoint = {"checksum": 1, "error": "x" * size}
            acks = [{"stream": "a/1", "offset": grant["streams"][0]["acked_offset"], "checkpoint": checkpoint}]
            assert (await node.send(grant["token"], "POST", "sub/ack", {**grant, "acks": acks}))[0] == status


async def test_subscription_of_a_tenant_counts_against_its_quota_but_belongs_to_its_creator() -> None:
    async with secure_node() as node:
        scopes = ["all:tenants/acme/"]
        node.change_policy(limits="[tenants]\nstreams = 1", ada=scopes, eve=scopes)
        spec = webhook_spec(pattern="tenants/acme/*")
        assert (await node.send("root", "PUT", "backend", spec))[0] == 201
        assert (await node.send("ada", "PUT", "one", spec))[0] == 201
        assert (await node.send("eve", "PUT", "two", spec))[0] == 413
        assert (await node.send("eve", "DELETE", "one"))[0] == 403
        assert (await node.send("ada", "DELETE", "one"))[0] == 204


@pytest.mark.parametrize("limits", ["", "[tenants]\nstreams = 100"], ids=["without tenants table", "with it"])
async def test_no_tenant_can_take_an_id_from_the_backend_or_another_tenant(limits: str) -> None:
    tenants = ["bill", "billing", "bill~ing", "bill%7Eing"]
    async with secure_node() as node:
        scopes = {f"user{n}": [f"all:tenants/{quote(name)}/", "read+subscribe:a/"] for n, name in enumerate(tenants)}
        node.change_policy(limits=limits, **scopes)
        creators: dict[str, str] = {}
        for token in [*scopes, "root"]:
            for name in ["billing"] if token == "root" else ["billing", "ing~x", "x", "billing~y"]:
                status, created = await node.send(token, "PUT", name, webhook_spec())
                assert status == 201
                assert creators.setdefault(created["id"], token) == token
                for caller, its_name in ((token, name), (token, created["id"]), ("root", created["id"])):
                    assert (await node.send(caller, "GET", quote(its_name)))[1]["id"] == created["id"]
        assert creators["billing"] == "root"
        for token in scopes:
            _, listing = await node.send(token, "GET", "")
            assert {creators[each["id"]] for each in listing["subscriptions"]} == {token}


@pytest.mark.parametrize(
    ("tenants", "name", "status"),
    [
        ((), "jobs", 201),
        ((), "ann~jobs", 403),
        (("ann", "bob"), "jobs", 403),
        (("ann", "bob"), "cy~jobs", 403),
        (("ann", "bob"), "bob~jobs", 201),
    ],
)
async def test_scopes_decide_which_ids_a_caller_can_create(tenants: tuple[str, ...], name: str, status: int) -> None:
    async with secure_node() as node:
        node.change_policy(eve=["all:a/", *(f"all:tenants/{tenant}/" for tenant in tenants)])
        assert (await node.send("eve", "PUT", name, webhook_spec()))[0] == status


async def test_tenant_can_omit_its_prefix_in_the_requests_of_a_worker() -> None:
    async with secure_node() as node:
        node.change_policy(eve=[*SUBSCRIBER, "all:tenants/acme/"])
        await node.send("eve", "PUT", body=pull_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(0.5)
        assert (await node.wake_events())[0]["subscription_id"] == "acme~sub"
        _, grant = await node.claim_as("eve")
        assert await node.heartbeat(grant) == 200


async def test_subscriptions_count_against_the_stream_quota() -> None:
    async with secure_node("streams = 1") as node:
        assert [(await node.send("ada", "PUT", name, webhook_spec()))[0] for name in ("one", "two")] == [201, 413]


@pytest.mark.parametrize(
    ("write", "method", "path", "body", "expected_status"),
    [
        (Delete, "DELETE", "sub", None, 204),
        (Append, "POST", "sub/streams", {"streams": ["a/2"]}, 403),
        (Append, "DELETE", "sub/streams/a/1", None, 404),
    ],
)
async def test_change_in_flight_spares_subscription_recreated_by_other_tenant(
    write: type, method: str, path: str, body: object, expected_status: int
) -> None:
    async with secure_node() as node:
        spec = pull_spec(streams=["a/1"])
        assert (await node.send("eve", "PUT", body=spec))[0] == 201
        submit = node.world.streams.submit

        async def submit_after_recreation(command: object) -> object:
            del node.world.streams.submit
            assert (await node.send("eve", "DELETE"))[0] == 204
            assert (await node.send("ada", "PUT", body=spec))[0] == 201
            return await submit(command)

        node.world.streams.submit = divert(node.world.streams, write, submit_after_recreation)
        assert (await node.send("eve", method, path, body))[0] == expected_status
        status, subscription = await node.send("ada", "GET")
        assert status == 200
        assert [stream["path"] for stream in subscription["streams"]] == ["a/1"]


@pytest.mark.parametrize(
    ("operation", "path", "expected_status"), [("delete", "sub", 204), ("unlink", "sub/streams/a/1", 404)]
)
async def test_late_request_spares_subscription_recreated_by_its_owner(
    operation: str, path: str, expected_status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with secure_node() as node:
        spec = pull_spec(streams=["a/1"])
        execute = getattr(LocalSubscriptions, operation)
        assert (await node.send("ada", "PUT", body=spec))[0] == 201

        async def execute_after_recreation(*arguments: object) -> None:
            monkeypatch.setattr(LocalSubscriptions, operation, execute)
            assert (await node.send("ada", "DELETE"))[0] == 204
            assert (await node.send("ada", "PUT", body=spec))[0] == 201
            await execute(*arguments)

        monkeypatch.setattr(LocalSubscriptions, operation, execute_after_recreation)
        assert (await node.send("ada", "DELETE", path))[0] == expected_status
        status, subscription = await node.send("ada", "GET")
        assert status == 200
        assert [stream["path"] for stream in subscription["streams"]] == ["a/1"]


async def test_only_owner_and_admin_see_the_cause_of_a_failed_delivery() -> None:
    async def refuse(_: dict[str, Any]) -> WebhookResponse:
        raise UpstreamUnreachable("request to secret.test failed")

    async with secure_node() as node:
        node.webhook_handler = refuse
        await node.send("ada", "PUT", body=webhook_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(2)
        errors = {token: (await node.send(token, "GET"))[1]["last_error"] for token in ("ada", "root", "eve")}
        assert [token for token, error in errors.items() if "secret.test" in error["message"]] == ["ada", "root"]
