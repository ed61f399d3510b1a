"""Wake streams stay small, and lose nothing but wake events."""

import asyncio

import pytest

from durable_streams_cluster.features.subscriptions import wake_trimmer
from durable_streams_cluster.streams import wake_events
from durable_streams_cluster.streams.commands import Create
from tests.cluster.features.subscriptions.harness import JSON, SubscriptionNode, pull_spec, subscription_node
from tests.cluster.features.subscriptions.test_authorization import secure_node

pytestmark = [pytest.mark.slow, pytest.mark.loop("virtual")]

WAKES = 40


async def cause_wakes(node: SubscriptionNode) -> None:
    await node.write("a/1", 1)
    for _ in range(WAKES):
        await asyncio.sleep(0.1)
        assert (await node.ack(await node.claim(), acks=[]))[0] == 200
    await asyncio.sleep(0.1)


@pytest.mark.parametrize("message_count", [0, 1, 3])
async def test_discards_only_old_wake_events(message_count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wake_trimmer, "MAX_EVENT_BYTES", 1000)
    async with subscription_node() as node:
        await node.streams.submit(Create("wake", JSON, None, None, False, b"", None, owner="backend"))
        await node.request("create", body=pull_spec())
        for message in range(message_count):
            await node.write("wake", message)
            await cause_wakes(node)
        await cause_wakes(node)
        events = await node.wake_events()
        assert events[:message_count] == list(range(message_count))
        assert events[-1]["generation"] > WAKES
        assert len(events) <= 12 + message_count
        assert node.world.driver.group.view.usage("backend").stored_bytes == message_count


async def test_stream_with_much_other_data_rejects_wake_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wake_events, "MAX_STREAM_BYTES", 100)
    async with subscription_node() as node:
        await node.write("wake", 10**50)
        await node.request("create", body=pull_spec())
        await node.write("a/1", 1)
        await asyncio.sleep(1)
        assert await node.wake_events() == [10**50]
        _, subscription = await node.request("read")
        assert "wake stream has reached 100 bytes" in subscription["last_error"]["message"]


async def test_wake_events_do_not_count_against_the_quota_of_the_streams_owner() -> None:
    async with secure_node('stored-bytes = "4KiB"') as node:
        await node.streams.submit(Create("pool", JSON, None, None, False, b"", None, owner="backend"))
        node.change_policy(limits='stored-bytes = "4KiB"', eve=["read+subscribe:a/", "wake:pool"])
        assert (await node.send("eve", "PUT", body=pull_spec(wake_stream="pool")))[0] == 201
        await node.write("a/1", 1)
        for _ in range(WAKES):
            await asyncio.sleep(0.1)
            _, grant = await node.claim_as("eve")
            lease = {"wake_id": grant["wake_id"], "generation": grant["generation"]}
            await node.send(grant["token"], "POST", "sub/release", lease)
        await asyncio.sleep(0.1)
        assert await node.status() == "active"
        assert node.world.driver.group.view.usage("backend").stored_bytes == 0
