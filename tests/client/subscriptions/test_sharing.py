"""Several workers on one shared subscription, with a real node in virtual time."""

import asyncio
from collections import Counter

import pytest

from tests.client.subscriptions.harness import intercept_exchanges, running_pool

pytestmark = pytest.mark.loop("virtual", timeout_s=10_000)


@pytest.mark.parametrize(("shared", "expected"), [(True, {0: 4, 1: 4, 2: 4}), (False, {0: 4})])
async def test_workers_hold_different_streams_only_if_shared(shared, expected):
    async with running_pool() as pool:
        await pool.subscribe("a", shared=shared)
        await pool.submit("a", *[500] * 13)
        for _ in range(3):
            pool.add_worker(4)
            await asyncio.sleep(1)
        assert Counter(pool.running.values()) == expected


async def test_stream_stays_in_order_while_it_moves_between_workers():
    async with running_pool() as pool:
        await pool.subscribe("a", shared=True)
        await pool.submit("a", *[b"[0, 1, 2, 3, 4, 5]"] * 3)
        seen = {}

        async def serve(duration_s):
            async with pool.client.worker("wakes", idle_s=1) as worker:
                async for work in worker:
                    await asyncio.sleep(duration_s)
                    seen.setdefault(work.path, []).append((work.json()[0], work.generation, worker.name))

        await asyncio.gather(serve(0.3), serve(0.7))
        assert len(seen) == 3
        for items in seen.values():
            messages, generations, names = zip(*items, strict=True)
            assert messages == (0, 1, 2, 3, 4, 5)
            assert list(generations) == sorted(generations)
            assert len(set(names)) == 2


async def test_small_tenant_gets_freed_slots_despite_a_backlog():
    async with running_pool() as pool:
        await pool.client.subscription("queue").create("queue/*/*", wake_stream="wakes", shared=True)
        await pool.submit("queue/big", 5, 6, 7, 8, *[500] * 10)
        pool.add_worker(4)
        await pool.wait_until(lambda: len(pool.running) == 4)
        await pool.submit("queue/small", 500, 500)
        await asyncio.sleep(10)
        assert Counter(path.split("/")[1] for path in pool.running) == {"big": 2, "small": 2}


async def test_sharing_a_busy_subscription_does_not_wait_for_its_runs_and_repeats_nothing():
    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", *[500] * 6)
        pool.add_worker(2)
        await pool.wait_until(lambda: len(pool.running) == 2)
        pool.add_worker(2)
        await pool.client.subscription("a").share()
        await asyncio.sleep(5)
        assert Counter(pool.running.values()) == {0: 2}
        await asyncio.sleep(60)
        assert Counter(pool.running.values()) == {0: 2, 1: 2}
        assert len(pool.starts) == 4


async def test_runs_that_end_together_share_one_exchange():
    async with running_pool() as pool:
        await pool.subscribe("a", shared=True)
        await pool.submit("a", *[1] * 40)
        pool.add_worker(10)
        requests = intercept_exchanges(pool.clients[0])
        await pool.wait_until(lambda: len(pool.ended) == 40)
        assert len(requests) <= 10
