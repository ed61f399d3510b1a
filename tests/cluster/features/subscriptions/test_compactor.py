"""Tests that compaction bounds a subscription's log without changing the state that readers derive from it."""

import asyncio
from dataclasses import replace

import pytest

from durable_streams_client.types import Checkpoint, Narrowing, WorkerAck
from durable_streams_cluster.features.subscriptions import compactor
from durable_streams_cluster.features.subscriptions.indexed import LOG_PREFIX, IndexedSubscription
from durable_streams_cluster.streams.commands import Delete
from durable_streams_cluster.streams.metadata import StreamMeta
from tests.cluster.features.subscriptions.harness import ScriptedWorker, SubscriptionNode, pull_spec, subscription_node

pytestmark = pytest.mark.loop("virtual")


def state(subscription: IndexedSubscription) -> object:
    return (
        subscription.definition,
        subscription.lease,
        subscription.links,
        subscription.is_shared,
        subscription.claims,
        subscription.holders,
        list(subscription.pending),
        subscription.offset,
    )


def log_meta(node: SubscriptionNode) -> StreamMeta:
    stream = node.world.streams.expiry.lookup_local(f"{LOG_PREFIX}sub")
    assert isinstance(stream, tuple)
    return stream[1]


@pytest.mark.parametrize("links_per_record", [3, 1000])
async def test_busy_log_stays_small_and_replays_to_same_state(
    links_per_record: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compactor, "COMPACTION_THRESHOLD_BYTES", 4000)
    monkeypatch.setattr("durable_streams_cluster.features.subscriptions.model.MAX_LINKS_PER_RECORD", links_per_record)
    async with subscription_node() as node:
        await node.write("wake")
        for number in range(10):
            await node.write(f"a/{number}", 1)
        await node.request("create", body=pull_spec(streams=["b"]))
        lagging = SubscriptionNode(node.world, seed=2)
        await asyncio.sleep(0.1)
        lagging.stop()
        for number in range(100):
            await node.write(f"a/{number % 20}", number)
            await node.ack(await node.claim())
            if number == 50:
                await node.world.streams.submit(Delete("a/7"))
        await asyncio.sleep(1)
        log = log_meta(node)
        assert log.compacted_prefix is not None
        assert log.tail > 20_000
        assert log.tail - log.compacted_prefix.upto + log.compacted_prefix.size < 8_000
        subscription = node.index.by_name["sub"]
        assert subscription.links["b"].explicit
        for reader in (SubscriptionNode(node.world, seed=3), lagging):
            await reader.index.catch_up("sub")
            assert state(reader.index.by_name["sub"]) == state(subscription)
            reader.stop()


async def test_snapshot_keeps_claims_and_narrowings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compactor, "COMPACTION_THRESHOLD_BYTES", 2000)
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec(shared=True, lease_ttl_ms=60_000))
        await node.write("a/1", 1)
        ada = ScriptedWorker(node, "Ada")
        ada.request = replace(ada.request, uses_batches=True)
        await ada.take()
        await ada.exchange(WorkerAck("a/1", "-1", Checkpoint(1, 0, 1, "KeyError"), 0, Narrowing(4, 2)), take=1)
        bob = ScriptedWorker(node, "Bob")
        for number in range(20):
            await node.write("a/2", number)
            await bob.finish(take=1)
            await asyncio.sleep(0.1)
        assert log_meta(node).compacted_prefix is not None
        reader = SubscriptionNode(node.world, seed=2)
        await reader.index.catch_up("sub")
        assert state(reader.index.by_name["sub"]) == state(node.index.by_name["sub"])
        assert await ScriptedWorker(reader, "Eve").take() == []
        reader.stop()
