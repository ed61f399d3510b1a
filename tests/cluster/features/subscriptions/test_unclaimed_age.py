"""Tests of the gauge for the longest time that a stream has waited for a worker. All times are virtual."""

import asyncio

import pytest

from durable_streams_client.types import WorkerAck
from durable_streams_cluster.streams.commands import Append, Delete
from tests.cluster.features.subscriptions.harness import (
    ScriptedWorker,
    SubscriptionNode,
    pull_spec,
    subscription_node,
    webhook_spec,
)
from tests.cluster.features.subscriptions.test_authorization import secure_node
from tests.cluster.features.subscriptions.test_sharding import HOME, running_cluster
from tests.support.metrics import scrape

pytestmark = pytest.mark.loop("virtual")

LEASE_TTL_MS = 60_000


def read_age_s(node: SubscriptionNode) -> int:
    return round(scrape(node.world.metrics)["subscription_unclaimed_age_seconds{}"])


async def age_after(node: SubscriptionNode, delay_s: float) -> int:
    await asyncio.sleep(delay_s)
    return read_age_s(node)


async def subscribe_and_write(node: SubscriptionNode, lease_ttl_ms: int = LEASE_TTL_MS, **spec) -> None:
    await node.write("wake")
    await node.request("create", body=pull_spec(lease_ttl_ms=lease_ttl_ms, **spec))
    await node.write("a/1", 1)


async def test_reports_the_longest_wait_through_redeliveries_and_appends() -> None:
    async with subscription_node() as node:
        await node.request("create", "other", pull_spec(pattern="b/*", lease_ttl_ms=LEASE_TTL_MS))
        assert await age_after(node, 5) == 0
        await subscribe_and_write(node, lease_ttl_ms=1000)
        assert await age_after(node, 10) == 10
        assert len(await node.wake_events()) > 1
        await node.write("a/2", 1)
        await node.write("b/1", 1)
        assert await age_after(node, 5) == 15
        await node.ack(await node.claim())
        assert read_age_s(node) == 5


async def test_counts_while_the_wake_stream_is_missing() -> None:
    async with subscription_node() as node:
        await node.request("create", body=pull_spec())
        await node.write("a/1", 1)
        assert await age_after(node, 10) == 10


@pytest.mark.parametrize("is_shared", [False, True])
async def test_counts_a_stream_that_waits_while_a_worker_is_busy(is_shared: bool) -> None:
    async with subscription_node() as node:
        await subscribe_and_write(node, shared=is_shared)
        await asyncio.sleep(5)
        ada = ScriptedWorker(node, "Ada")
        await ada.take()
        assert await age_after(node, 5) == 0
        await node.write("a/2", 1)
        await asyncio.sleep(5)
        await ada.exchange()
        assert await age_after(node, 5) == 10
        assert round((await node.request("read"))[1]["longest_wait_ms"] / 1000) == 10


@pytest.mark.parametrize("is_shared", [False, True])
async def test_lost_stream_counts_from_the_expiry_of_its_lease(is_shared: bool) -> None:
    async with subscription_node() as node:
        await subscribe_and_write(node, lease_ttl_ms=10_000, shared=is_shared)
        await asyncio.sleep(5)
        await ScriptedWorker(node, "Ada").take()
        assert await age_after(node, 9) == 0
        assert await age_after(node, 4) == 3


@pytest.mark.parametrize("is_shared", [False, True])
async def test_returned_stream_counts_from_its_return(is_shared: bool) -> None:
    async with subscription_node() as node:
        await subscribe_and_write(node, shared=is_shared)
        ada = ScriptedWorker(node, "Ada")
        await ada.take()
        await asyncio.sleep(5)
        await ada.exchange(WorkerAck("a/1", "-1"))
        assert await age_after(node, 2) == 2


async def test_claim_without_progress_does_not_restart_the_count() -> None:
    async with subscription_node() as node:
        await subscribe_and_write(node)
        await asyncio.sleep(5)
        await node.ack(await node.claim(), acks=[])
        assert await age_after(node, 2) == 7


async def test_notices_a_grant_while_the_wake_stream_does_not_respond(monkeypatch: pytest.MonkeyPatch) -> None:
    async with subscription_node() as node:
        submit = node.streams.submit

        async def delay_wake_events(command, *args, **kwargs):
            if isinstance(command, Append) and command.is_wake_event:
                await asyncio.Future()
            return await submit(command, *args, **kwargs)

        monkeypatch.setattr(node.streams, "submit", delay_wake_events)
        await subscribe_and_write(node)
        assert await age_after(node, 5) == 5
        await ScriptedWorker(node, "Ada").take()
        assert await age_after(node, 1) == 0


async def test_failing_message_counts_from_the_end_of_its_backoff() -> None:
    async with subscription_node() as node:
        await subscribe_and_write(node)
        checkpoint = {"checksum": 1, "failures": 1, "error": "KeyError"}
        failure = {"stream": "a/1", "offset": "-1", "checkpoint": checkpoint, "retry_after_ms": 10_000}
        assert (await node.ack(await node.claim(), acks=[failure]))[0] == 200
        assert await age_after(node, 9) == 0
        assert await age_after(node, 4) == 3


async def test_deleted_work_does_not_count() -> None:
    async with subscription_node() as node:
        await subscribe_and_write(node)
        await asyncio.sleep(5)
        await node.streams.submit(Delete("a/1"))
        assert await age_after(node, 5) == 0
        await node.write("a/2", 1)
        assert await age_after(node, 2) == 2
        await node.request("delete")
        assert await age_after(node, 1) == 0


async def test_webhook_does_not_count() -> None:
    async with subscription_node() as node:
        node.webhook_handler = lambda _: asyncio.get_running_loop().create_future()
        await node.request("create", body=webhook_spec())
        await node.write("a/1", 1)
        assert await age_after(node, 10) == 0
        assert node.deliveries


async def test_subscription_does_not_count_while_it_is_suspended() -> None:
    async with secure_node() as node:
        await node.send("ada", "PUT", body=pull_spec())
        await node.write("a/1", 1)
        assert await age_after(node, 5) == 5
        node.change_policy(ada=None)
        assert await age_after(node, 5) == 0
        assert (await node.send("root", "GET"))[1]["longest_wait_ms"] == 0
        node.change_policy()
        assert await age_after(node, 2) == 12


async def test_only_the_leader_counts_and_includes_the_wait_before_its_election(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with subscription_node() as node:
        await subscribe_and_write(node)
        assert await age_after(node, 5) == 5
        with monkeypatch.context() as patch:
            patch.setattr(type(node.world.driver.group), "is_active_leader", False)
            assert await age_after(node, 5) == 0
        assert await age_after(node, 2) == 12


async def test_scrape_looks_up_no_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    async with subscription_node() as node:
        await subscribe_and_write(node)
        await asyncio.sleep(5)
        with monkeypatch.context() as patch:
            patch.delattr(type(node.index), "lookup")
            patch.delattr(type(node.index.by_name["sub"].pending), "__iter__")
            assert read_age_s(node) == 5


@pytest.mark.slow
async def test_only_the_subscriptions_shard_counts_work_on_another() -> None:
    async with running_cluster() as cluster:
        await cluster.subscribe()
        await cluster.write(cluster.paths[0], 1)
        await asyncio.sleep(5)
        assert [read_age_s(node) for node in cluster.nodes] == [5 if shard == HOME else 0 for shard in range(3)]
        await cluster.process()
        assert await age_after(cluster.nodes[HOME], 1) == 0
