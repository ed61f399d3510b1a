"""Tests of the exchange and of shared subscriptions. All times are virtual."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import msgspec
import pytest

from durable_streams_client.types import Checkpoint, WorkerAck
from durable_streams_cluster.api.interface import OffsetSentinel
from durable_streams_cluster.auth.authenticator import Credentials
from durable_streams_cluster.common.errors import UpgradeIncomplete
from durable_streams_cluster.common.formats import ADDED_AT_LEVEL, decode_json
from durable_streams_cluster.features.subscriptions import exchanges
from durable_streams_cluster.features.subscriptions.authorization import SubscriptionAuthorizer, delegate
from durable_streams_cluster.features.subscriptions.errors import SubscriptionError
from durable_streams_cluster.features.subscriptions.indexed import LOG_PREFIX
from durable_streams_cluster.features.subscriptions.model import Change
from durable_streams_cluster.raft import FEATURE_LEVEL
from durable_streams_cluster.streams.commands import Delete, Trim
from tests.cluster.features.subscriptions.harness import (
    ScriptedWorker,
    SubscriptionNode,
    pull_spec,
    subscription_node,
    webhook_spec,
)
from tests.cluster.features.subscriptions.test_authorization import SecureNode, secure_node
from tests.cluster.features.subscriptions.test_sharding import HOME, RECONNECT_S, running_cluster

pytestmark = pytest.mark.loop("virtual")

LEASE_S = 60
FAILED = Checkpoint(1, failures=1, error="KeyError")
RUNNING = Checkpoint(1, running=True)
both_kinds = pytest.mark.parametrize("is_shared", [False, True], ids=["unshared", "shared"])


def make_spec(is_shared: bool = True, **overrides):
    return pull_spec(**{"pattern": "a/**", "lease_ttl_ms": LEASE_S * 1000, "shared": is_shared} | overrides)


@asynccontextmanager
async def queue_node(*paths: str, is_shared: bool = True, **spec) -> AsyncIterator[SubscriptionNode]:
    """Yield a node whose subscription has one message in each of ``paths``."""
    async with subscription_node() as node:
        await node.write("wake")
        assert (await node.request("create", body=make_spec(is_shared, **spec)))[0] == 201
        for path in paths:
            await node.write(path, 1)
        await asyncio.sleep(1)
        yield node


async def read_log(node: SubscriptionNode) -> list[bytes]:
    return list((await node.streams.read(f"{LOG_PREFIX}sub", OffsetSentinel.START)).bodies)


async def count_wakes(node: SubscriptionNode, path: str = "wake") -> int:
    await asyncio.sleep(1)
    return len(await node.wake_events(path))


async def expect_rejection(code: str, request) -> None:
    with pytest.raises(SubscriptionError) as raised:
        await request
    assert raised.value.code == code


async def authenticate_worker(node: SecureNode, token: str) -> ScriptedWorker:
    return ScriptedWorker(node, token, principal=delegate(await node.authenticator.authenticate(Credentials(token))))


# --- Grants


async def test_workers_hold_different_streams_with_increasing_generations() -> None:
    async with queue_node("a/1", "a/2", "a/3") as node:
        first = await ScriptedWorker(node, "Ada").exchange(take=2)
        second = await ScriptedWorker(node, "Bob").exchange(take=2)
        assert [[grant.path for grant in each.grants] for each in (first, second)] == [["a/1", "a/2"], ["a/3"]]
        assert (first.has_more, second.has_more) == (True, False)
        assert second.generation > first.generation
        await node.write("a/1", 2)
        assert await ScriptedWorker(node, "Eve").take() == []
        _, info = await node.request("read")
        assert info["workers"] == [{"name": "Ada", "streams": ["a/1", "a/2"]}, {"name": "Bob", "streams": ["a/3"]}]


async def test_racing_nodes_grant_each_stream_once() -> None:
    paths = [f"a/{number}" for number in range(6)]
    async with queue_node(*paths) as node:
        other = SubscriptionNode(node.world, seed=2)
        workers = [ScriptedWorker((node, other)[number % 2], f"w{number}") for number in range(8)]
        taken = await asyncio.gather(*(worker.take() for worker in workers))
        assert sorted(path for each in taken for path in each) == paths
        other.stop()


async def test_unshared_subscription_has_one_holder_of_either_kind() -> None:
    async with queue_node("a/1", "a/2", is_shared=False) as node:
        ada = ScriptedWorker(node, "Ada")
        await ada.take()
        await expect_rejection("ALREADY_CLAIMED", ScriptedWorker(node, "Bob").take())
        assert (await node.request("claim", body={"worker": "Bob"}))[1]["error"]["current_holder"] == "Ada"
        assert (await node.request("read"))[1]["workers"] == [{"name": "Ada", "streams": ["a/1"]}]
        await ada.finish()
        assert [stream["path"] for stream in (await node.claim("Bob"))["streams"]] == ["a/2"]
        await expect_rejection("ALREADY_CLAIMED", ada.take())


@both_kinds
async def test_one_write_acknowledges_takes_and_renews(is_shared: bool) -> None:
    async with queue_node("a/1", "a/2", "a/3", is_shared=is_shared) as node:
        ada = ScriptedWorker(node, "Ada")
        await ada.take()
        await asyncio.sleep(LEASE_S / 2)
        record_count = len(await read_log(node))
        result = await ada.finish(take=1)
        assert [(grant.path, grant.is_started) for grant in result.grants] == [("a/2", True)]
        assert len(await read_log(node)) == record_count + 1
        assert (await node.acked_offsets())["a/1"] == await node.tail("a/1")
        await asyncio.sleep(LEASE_S - 1)
        assert await ada.take() == ["a/3"]


async def test_tenant_that_holds_the_fewest_streams_goes_next_with_its_oldest() -> None:
    async with queue_node("a/big/3", "a/big/x/1", "a/big/y/2", "a/big/4", "a/small/2", "a/small/1") as node:
        assert await ScriptedWorker(node, "Ada").take(3) == ["a/big/3", "a/small/2", "a/big/x/1"]
        bob = ScriptedWorker(node, "Bob")
        assert await bob.take() == ["a/small/1"]
        await node.write("a/small/3", 1)
        await node.index.catch_up("sub")
        assert [grant.path for grant in (await bob.finish(take=2)).grants] == ["a/small/3", "a/big/y/2"]


@both_kinds
async def test_lost_stream_goes_first_and_its_worker_is_fenced(is_shared: bool) -> None:
    async with queue_node("a/1", "a/2", is_shared=is_shared) as node:
        ada = ScriptedWorker(node, "Ada")
        await ada.take()
        await asyncio.sleep(LEASE_S + 1)
        (grant,) = (await ScriptedWorker(node, "Bob").exchange(take=1)).grants
        assert (grant.path, grant.checkpoint.running) == ("a/1", True)
        await expect_rejection("FENCED", ada.finish())
        assert (await node.acked_offsets())["a/1"] == "-1"


@both_kinds
@pytest.mark.parametrize(("checkpoint", "order"), [(RUNNING, ["a/1", "a/2"]), (Checkpoint(), ["a/2", "a/1"])])
async def test_returned_stream_goes_last_unless_it_was_interrupted(is_shared: bool, checkpoint, order) -> None:
    async with queue_node("a/1", "a/2", is_shared=is_shared) as node:
        ada = ScriptedWorker(node, "Ada")
        await ada.take()
        await ada.exchange(WorkerAck("a/1", "-1", checkpoint))
        grants = (await ScriptedWorker(node, "Bob").exchange(take=2)).grants
        assert [(grant.path, grant.checkpoint) for grant in grants] == [(path, Checkpoint()) for path in order]


@both_kinds
async def test_retry_returns_the_grants_of_a_lost_response_without_a_failure(is_shared: bool) -> None:
    async with queue_node("a/1", is_shared=is_shared) as node:
        ada = ScriptedWorker(node, "Ada")
        await ada.take()
        ada.held.clear()
        await expect_rejection("FENCED", ada.send(ada.request))
        await ada.exchange()
        (grant,) = (await ScriptedWorker(node, "Bob").exchange(take=1)).grants
        assert (grant.path, grant.checkpoint.running) == ("a/1", False)


async def test_claim_neither_keeps_nor_acknowledges_the_stream_of_another() -> None:
    async with queue_node("a/1", "a/2") as node:
        ada = ScriptedWorker(node, "Ada")
        bob = ScriptedWorker(node, "Bob")
        await ada.take()
        await bob.take()
        bob.held |= ada.held
        await expect_rejection("FENCED", bob.exchange())
        await bob.finish()
        assert await node.acked_offsets() == {"a/1": "-1", "a/2": await node.tail("a/2")}
        assert await bob.take() == []


@both_kinds
@pytest.mark.parametrize("change", ["trim", "recreate"])
async def test_backoff_ends_with_its_message(is_shared: bool, change: str) -> None:
    async with queue_node("b", is_shared=is_shared, streams=["b"]) as node:
        ada = ScriptedWorker(node, "Ada")
        await ada.take()
        await ada.exchange(WorkerAck("b", "-1", FAILED, 600_000))
        assert await ada.take() == []
        stream = node.index.lookup_local("b")
        await node.world.driver.group.propose(Trim("b", stream.id, stream.tail) if change == "trim" else Delete("b"))
        await node.write("b", 2)
        assert await ada.take() == ["b"]


async def test_owner_holds_a_limited_number_of_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exchanges, "MAX_HELD_STREAMS_PER_OWNER", 3)
    monkeypatch.setattr(exchanges, "MAX_TAKE", 2)
    async with queue_node(*(f"a/{number}" for number in range(6))) as node:
        ada = ScriptedWorker(node, "Ada")
        result = await ada.exchange(take=50)
        assert (len(result.grants), result.has_more, result.warning) == (2, True, "")
        result = await ScriptedWorker(node, "Bob").exchange(take=2)
        assert (len(result.grants), result.has_more) == (1, False)
        assert "limit of 3 streams" in result.warning
        assert len((await ada.finish(take=2)).grants) == 2, "the returned streams make room"


@pytest.mark.parametrize(
    "fields",
    [
        {"worker": ""},
        {"claim_id": ""},
        {"claim_id": "c" * 65},
        {"sequence": 0},
        {"take": -1},
        {"keep": ["a/1"] * 1001},
        {"keep": ["__ds/subscriptions/sub"]},
        {"acks": [{"path": "/a/1", "offset": "-1"}]},
        {"acks": [{"path": "a/1", "offset": "-1", "narrowing": {"suspects": 1}}]},
    ],
    ids=lambda fields: next(iter(fields)),
)
async def test_rejects_invalid_exchange(fields) -> None:
    async with queue_node("a/1") as node:
        status, body = await node.request("exchange", body={"worker": "w", "claim_id": "c", "sequence": 1} | fields)
        assert (status, body["error"]["code"]) == (400, "INVALID_REQUEST")


# --- Wakes


async def test_one_wake_announces_a_backlog_and_held_streams_cause_none() -> None:
    async with queue_node("a/1", "a/2") as node:
        ada = ScriptedWorker(node, "Ada")
        await ada.take()
        await ada.take()
        await node.write("a/1", 2)
        record_count = len(await read_log(node))
        assert await ScriptedWorker(node, "Bob").take() == []
        assert await count_wakes(node) == 1
        assert len(await read_log(node)) == record_count
        await node.write("a/3", 1)
        assert await count_wakes(node) == 2
        await ada.take()
        await ada.finish()
        assert await count_wakes(node) == 3, "a/1 has another message"


async def test_expiry_ends_only_its_own_claim_and_wakes_workers() -> None:
    async with queue_node("a/1", "a/2") as node:
        bob = ScriptedWorker(node, "Bob")
        await ScriptedWorker(node, "Ada").take()
        await asyncio.sleep(LEASE_S / 2)
        await bob.take()
        await asyncio.sleep(LEASE_S / 2)
        assert await count_wakes(node) == 2
        assert await bob.take() == ["a/1"]


# --- Sharing


async def test_share_keeps_checkpoints_and_waits_for_the_exclusive_lease() -> None:
    async with queue_node("a/1", "a/2", "a/3", is_shared=False) as node:
        ada = ScriptedWorker(node, "Ada")
        bob = ScriptedWorker(node, "Bob")
        await ada.take(2)
        await ada.exchange(WorkerAck("a/1", "-1", FAILED))
        assert (await node.request("create", body=make_spec()))[0] == 409
        assert (await node.request("share"))[0] == 204
        await expect_rejection("ALREADY_CLAIMED", bob.take())
        await ada.exchange()
        grants = (await bob.exchange(take=3)).grants
        assert {grant.path: grant.checkpoint for grant in grants} == {"a/1": FAILED, "a/3": Checkpoint()}
        assert await ada.take() == []

        status, info = await node.request("create", body=make_spec(is_shared=False))
        assert (status, info["shared"]) == (200, True)
        status, body = await node.request("claim", body={"worker": "Eve"})
        assert status == 400
        assert "because it is shared" in body["error"]["message"]


async def test_webhook_subscription_has_no_workers() -> None:
    async with subscription_node() as node:
        assert (await node.request("create", body=webhook_spec(shared=True)))[0] == 400
        await node.request("create", body=webhook_spec())
        assert (await node.request("share"))[0] == 400
        await expect_rejection("INVALID_REQUEST", ScriptedWorker(node, "Ada").take())


async def test_unshared_exchange_needs_no_new_feature_level(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(ADDED_AT_LEVEL, "ExtendedChange", FEATURE_LEVEL + 1)
    async with queue_node("a/1", "a/2", "a/3", is_shared=False) as node:
        ada = ScriptedWorker(node, "Ada")
        await ada.take(3)
        await ada.exchange(WorkerAck("a/1", "-1", FAILED, 1000), WorkerAck("a/2", "-1", RUNNING))
        await ada.finish(take=1)
        await asyncio.sleep(LEASE_S + 1)
        for request in (
            node.request("share"),
            node.request("create", "other", make_spec()),
            ada.send(replace(ada.request, uses_batches=True)),
        ):
            with pytest.raises(UpgradeIncomplete, match="needs feature level"):
                await request
        assert list(node.index.by_name) == ["sub"]
        for record in await read_log(node):
            assert msgspec.json.encode(decode_json(record, Change, "a record")) == record


# --- Authentication


async def test_only_the_owner_shares_and_only_a_lister_sees_matched_paths() -> None:
    async with secure_node() as node:
        await node.send("ada", "PUT", body=make_spec(False, pattern="a/*", streams=["a/linked"]))
        assert (await node.send("eve", "POST", "sub/share"))[0] == 403
        assert (await node.send("ada", "POST", "sub/share"))[0] == 204
        await node.write("a/linked", 1)
        await node.write("a/matched", 1)
        exchange = {"worker": "Eve", "claim_id": "c", "sequence": 1, "take": 2}
        node.change_policy(bob=["all:b/"])
        assert (await node.send("bob", "POST", "sub/exchange", exchange))[0] == 403
        assert (await node.send("eve", "POST", "sub/exchange", exchange))[0] == 200
        for token, paths in (("ada", ["a/linked"]), ("root", ["a/linked", "a/matched"])):
            assert (await node.send(token, "GET"))[1]["workers"] == [{"name": "Eve", "streams": paths}]


async def test_deletion_during_authorization_is_not_found(monkeypatch: pytest.MonkeyPatch) -> None:
    async with queue_node("a/1") as node:

        async def delete_subscription(*_) -> None:
            await node.request("delete")
            await node.index.catch_up_all()

        monkeypatch.setattr(SubscriptionAuthorizer, "check_credential_resolves", delete_subscription)
        await expect_rejection("SUBSCRIPTION_NOT_FOUND", ScriptedWorker(node, "Ada").take())


@pytest.mark.parametrize(("revoked", "remaining"), [("eve", ["root"]), ("ada", [])], ids=["worker", "owner"])
async def test_revocation_ends_claims(revoked: str, remaining: list[str]) -> None:
    async with secure_node() as node:
        await node.send("ada", "PUT", body=make_spec(pattern="a/*"))
        eve = await authenticate_worker(node, "eve")
        for number, worker in enumerate((eve, await authenticate_worker(node, "root"))):
            await node.write(f"a/{number}", 1)
            assert await worker.take() == [f"a/{number}"]
        node.change_policy(**{revoked: None})
        await asyncio.sleep(1)
        assert [worker["name"] for worker in (await node.send("root", "GET"))[1]["workers"]] == remaining
        node.change_policy()
        await expect_rejection("FENCED", eve.finish())


async def test_full_quota_withholds_only_streams_without_a_cursor() -> None:
    async with secure_node("stored-bytes = 4000") as node:
        _, info = await node.send("ada", "PUT", body=make_spec(pattern="a/*"))
        ada = await authenticate_worker(node, "ada")
        await node.write("a/1", 1)
        await ada.take()
        await node.write("a/1", 2)
        await node.write("a/2", 1)
        await node.use_up_quota(info["owner"], 4000)
        result = await ada.finish(take=2)
        assert [grant.path for grant in result.grants] == ["a/1"]
        assert "cannot add a cursor" in result.warning
        await ada.finish()
        wake_count = await count_wakes(node)
        assert await ada.take() == []
        assert await count_wakes(node) == wake_count
        await node.streams.submit(Delete("filler"))
        assert await ada.take() == ["a/2"]


# --- Shards


@pytest.mark.slow
@both_kinds
async def test_unreachable_shard_delays_only_its_own_acks(is_shared: bool) -> None:
    async with running_cluster() as cluster:
        await cluster.subscribe(shared=is_shared)
        for path in cluster.paths:
            await cluster.write(path, 1)
        ada = ScriptedWorker(cluster.nodes[2], "Ada", cluster.name)
        assert sorted(await ada.take(3)) == sorted(cluster.paths)
        cluster.deployment.cut(0)
        result = await ada.finish()
        assert result.unstored == (cluster.paths[0],)
        assert result.warning, "the wake remains, so the worker must ask again by itself"
        cluster.deployment.heal(0)
        await asyncio.sleep(RECONNECT_S)
        (grant,) = (await ada.exchange(take=3)).grants
        assert (grant.path, grant.checkpoint.running) == (cluster.paths[0], False)


@pytest.mark.slow
async def test_node_that_misses_a_shard_does_not_end_the_wake() -> None:
    """Otherwise, a leader that knows of the work wakes the worker again at once, without end."""
    async with running_cluster() as cluster:
        await cluster.subscribe(shared=True)
        await cluster.write(cluster.paths[0], 1)
        await asyncio.sleep(1)
        wake = cluster.subscription.lease.wake
        assert wake is not None
        cluster.deployment.cut(0)
        await asyncio.sleep(RECONNECT_S)
        result = await ScriptedWorker(cluster.nodes[2], "Ada", cluster.name).exchange(take=1)
        assert (result.grants, result.warning) == ((), "not every shard has reported its streams")
        assert cluster.subscription.lease.wake == wake


@pytest.mark.slow
@both_kinds
async def test_does_not_grant_a_trimmed_stream_of_another_shard(is_shared: bool) -> None:
    async with running_cluster() as cluster:
        await cluster.subscribe(shared=is_shared)
        await cluster.write(cluster.paths[HOME], 1)
        ada = ScriptedWorker(cluster.nodes[2], "Ada", cluster.name)
        await ada.take()
        path = cluster.paths[0]
        await cluster.write(path, 1)
        await asyncio.sleep(1)
        stream = cluster.nodes[0].index.lookup_local(path)
        await cluster.nodes[0].world.driver.group.propose(Trim(path, stream.id, stream.tail), 100)
        assert await ada.take() == []
