"""The requests with which a worker starts, whose cost must not grow with the backlog."""

import asyncio

import pytest

from durable_streams_client.errors import BadRequestError
from durable_streams_cluster.features.subscriptions import forwarding
from durable_streams_cluster.features.subscriptions.service import SubscriptionService
from tests.client.integrations.embedded import embedded_client

pytestmark = pytest.mark.loop("asyncio", timeout_s=60)


@pytest.mark.parametrize("is_pool", [False, True])
async def test_finds_existing_work_without_measuring_backlog(is_pool, monkeypatch):
    async with embedded_client() as client:
        names = ["a", "b"] if is_pool else ["a"]
        for name in names:
            await client.subscription(name).create(f"{name}/*", wake_stream="wakes")
            await client.stream(f"{name}/1").create(content_type="text/plain", body=name)
        monkeypatch.delattr(SubscriptionService, "measure_backlog")
        monkeypatch.delattr(SubscriptionService, "list_streams")
        received = []

        async def handle(work):
            received.append(work.data.decode())

        worker = client.worker("wakes", idle_s=0) if is_pool else client.subscription("a").worker(idle_s=0)
        async with worker:
            await worker.run(handle)
        assert sorted(received) == names


async def test_gets_brief_subscription_from_shard_of_older_build(monkeypatch):
    operations = forwarding._operations
    monkeypatch.setattr(forwarding, "_operations", lambda api: operations(api) | {forwarding.GET: api.get})
    async with embedded_client() as client:
        await client.subscription("a").create(streams=["s"])
        info = await client.session.transport.subscriptions.get("a", 30, is_brief=True)
        assert (info.wake_stream, info.streams, info.backlog) == ("wakes/a", (), None)
        with pytest.raises(BadRequestError):
            await client.subscription("a" + forwarding.BRIEF_SUFFIX).read()


async def test_undecodable_wake_event_does_not_end_worker():
    async with embedded_client() as client:
        await client.subscription("a").create("a/*", wake_stream="wakes")
        received = asyncio.Queue()
        async with client.worker("wakes") as worker, asyncio.TaskGroup() as tasks:
            running = tasks.create_task(worker.run(received.put))
            for path in ("a/1", "a/2"):
                await client.stream(path).create(content_type="text/plain", body="job")
                assert (await received.get()).path == path
                await client.stream("wakes").append(b"9" * 5000)  # Python refuses an integer of this length.
            running.cancel()
