"""Tests that a suspension is reported, and that the owner's claim ends it."""

import asyncio
import re
from pathlib import Path

import pytest

from durable_streams_client import Client, errors, tokens
from durable_streams_cluster.features.subscriptions.suspensions import MAX_SCAN_INTERVAL_S, MIN_SCAN_INTERVAL_S
from durable_streams_cluster.server.embedded import EmbeddedNode
from tests.cluster.auth.factories import EC, POLICY, RSA, SIGNING_KEY, external_token, jwks, mint_token
from tests.cluster.features.subscriptions.harness import pull_spec, webhook_spec
from tests.cluster.features.subscriptions.test_authorization import SUBSCRIBER, SecureNode, secure_node
from tests.support.metrics import scrape
from tests.support.server_process import ROOT

NEW_KEY = SIGNING_KEY[::-1]
FAR_FUTURE_S = 4_000_000_000


def make_token(key: str, subject: str = "ann", scope: str = " ".join(SUBSCRIBER)) -> str:
    return mint_token(scope, key, sub=subject, exp=FAR_FUTURE_S)


def count_suspended(node: SecureNode) -> float:
    return scrape(node.world.metrics)["subscriptions{state=suspended}"]


@pytest.mark.loop("virtual")
async def test_logs_once_and_counts_idle_subscriptions(caplog: pytest.LogCaptureFixture) -> None:
    async with secure_node() as node:
        for name in ("resumed", "deleted", "restored"):
            await node.send("ada", "PUT", name, webhook_spec())
        await node.send("eve", "PUT", "active", webhook_spec())
        await asyncio.sleep(2 * MIN_SCAN_INTERVAL_S)
        assert count_suspended(node) == 0
        node.change_policy(ada=None)
        await asyncio.sleep(MIN_SCAN_INTERVAL_S + 1)
        assert count_suspended(node) == 3
        await asyncio.sleep(3 * MAX_SCAN_INTERVAL_S)
        await node.send("root", "PUT", "resumed", webhook_spec())
        await node.send("root", "DELETE", "deleted")
        await asyncio.sleep(1)
        assert count_suspended(node) == 1
        node.change_policy()
        await asyncio.sleep(MIN_SCAN_INTERVAL_S + 1)
        assert count_suspended(node) == 0
        assert caplog.messages.count("subscription is suspended") == 3


@pytest.mark.loop("virtual")
async def test_only_the_owners_valid_token_resumes_by_claim() -> None:
    async with secure_node() as node:
        await node.send(make_token(SIGNING_KEY), "PUT", body=pull_spec())
        await node.write("a/1", 1)
        node.change_policy(key=NEW_KEY)
        for token, status in (
            (make_token(SIGNING_KEY), 401),
            (make_token(NEW_KEY, scope="read+subscribe:b/"), 403),
            (make_token(NEW_KEY, "bob"), 409),
            ("root", 409),
        ):
            assert (await node.send(token, "POST", "sub/claim", {"worker": "w"}))[0] == status
            assert await node.status() == "suspended"
        await asyncio.sleep(1)
        status, grant = await node.send(make_token(NEW_KEY), "POST", "sub/claim", {"worker": "w"})
        assert (status, await node.heartbeat(grant), await node.status()) == (200, 200, "active")


@pytest.mark.loop("virtual")
async def test_claim_moves_neither_an_active_subscription_nor_a_webhook() -> None:
    async with secure_node() as node:
        await node.send(make_token(SIGNING_KEY), "PUT", "hook", webhook_spec())
        node.change_policy(key=NEW_KEY)
        await node.send(make_token(NEW_KEY), "PUT", body=pull_spec())
        await node.write("a/1", 1)
        for name, status in (("sub", 200), ("hook", 409)):
            definition = node.index.by_name[name].definition
            token = make_token(NEW_KEY, scope="all:*")
            assert (await node.send(token, "POST", f"{name}/claim", {"worker": "w"}))[0] == status
            assert node.index.by_name[name].definition == definition


@pytest.mark.loop("asyncio", timeout_s=60)
@pytest.mark.parametrize("transport", ["http", "grpc"])
async def test_worker_continues_after_the_issuer_rotates_its_key(tmp_path: Path, transport: str) -> None:
    keys_file = tmp_path / "keys.json"
    auth_file = tmp_path / "auth.toml"
    auth_file.write_text(POLICY.replace("keys.json", keys_file.as_posix()).partition("[[certificate]]")[0])
    node = EmbeddedNode(tmp_path / "data", grpc="127.0.0.1:0", auth_file=str(auth_file), disk_reserve="16MiB")

    def connect(token: str) -> Client:
        return node.client(token=token) if transport == "http" else Client(str(node.target), token=token)

    keys_file.write_text(jwks(rsa=RSA))
    async with node, connect(external_token(exp=FAR_FUTURE_S, streams="all:*")) as client:
        await client.subscription("billing").create("orders/*")
    keys_file.write_text(jwks(ec=EC))
    owner = external_token(EC, "ES256", "ec", exp=FAR_FUTURE_S, streams="all:*")
    stranger = external_token(EC, "ES256", "ec", exp=FAR_FUTURE_S, streams="all:*", sub="bob")
    async with node, connect(owner) as client, connect(stranger) as other:
        await client.stream("orders/1").create(content_type="application/json", body={"total": 1})
        with pytest.raises(errors.SubscriptionSuspendedError):
            await other.subscription("billing").claim("bob")
        subscription = client.subscription("billing")
        async with subscription.worker() as worker:
            assert (await anext(worker)).path == "orders/1"
        assert (await subscription.read()).status == "active"


@pytest.mark.loop("asyncio", timeout_s=60)
@pytest.mark.parametrize("transport", ["http", "grpc"])
async def test_create_resumes_with_token_of_guide_and_fails_with_another_subject(tmp_path, transport):
    auth_file = tmp_path / "auth.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{SIGNING_KEY}"]\n')
    node = EmbeddedNode(tmp_path / "data", grpc="127.0.0.1:0", auth_file=str(auth_file), disk_reserve="16MiB")
    (mint_call,) = re.findall(r"`(tokens\.mint\([^`]*)`", (ROOT / "docs/guides/subscriptions.md").read_text())

    def mint_as_in_guide(key):
        return eval(mint_call, {"tokens": tokens, "key": key, "paths": ["chats/", "wakes/"]})

    async def create(token):
        async with node.client(token=token) if transport == "http" else Client(str(node.target), token=token) as client:
            return await client.subscription("agents").create("chats/*")

    async with node:
        await create(mint_as_in_guide(SIGNING_KEY))
    auth_file.write_text(f'[signing]\nkeys = ["{NEW_KEY}"]\n')
    async with node:
        with pytest.raises(errors.SubscriptionSuspendedError, match=r"'agents' is suspended.*subject.*admin"):
            await create(tokens.mint(NEW_KEY, all="*", subject="other"))
        assert (await create(mint_as_in_guide(NEW_KEY))).status == "active"
