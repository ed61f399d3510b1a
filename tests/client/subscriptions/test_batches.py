"""Batches in the interfaces of the Python worker, with a real node in virtual time."""

import asyncio

import pytest

from durable_streams_client import RetryPolicy, UnavailableError
from tests.client.subscriptions.harness import intercept_exchanges, running_pool

pytestmark = pytest.mark.loop("virtual", timeout_s=10_000)


async def fill(pool, count):
    await pool.subscribe("a")
    stream = pool.client.stream("a/0", content_type="application/json")
    await stream.create()
    for number in range(count):
        await stream.append(number)
    return stream


def open_worker(pool, batch_size, **retry):
    return pool.client.worker("wakes", retry=RetryPolicy(**retry), idle_s=0, batch_size=batch_size)


async def test_iteration_costs_one_exchange_per_batch_and_waits_for_none():
    async with running_pool() as pool:
        await fill(pool, 250)
        requests = intercept_exchanges(pool.client)
        async with open_worker(pool, 100) as worker:
            batches = [work.json() async for work in worker]
        assert batches == [list(range(100)), list(range(100, 200)), list(range(200, 250))]
        assert sum(bool(request.acks) for request in requests) == 4  # The first one stores the first batch's size.


async def test_next_batch_is_read_while_the_handler_runs():
    async with running_pool() as pool:
        await fill(pool, 500)
        transport = pool.client.session.transport
        read_appends = transport.read_appends
        reads = []
        transport.read_appends = lambda *args: reads.append(args) or read_appends(*args)
        async with open_worker(pool, 100) as worker:
            for read_count in (1, 2, 2, 3, 3):
                await anext(worker)
                await asyncio.sleep(0.01)
                assert len(reads) == read_count


@pytest.mark.parametrize("per_append", [1, 4, 10])
async def test_each_append_is_read_once(per_append):
    async with running_pool() as pool:
        stream = await fill(pool, 0)
        for first in range(0, 1000, per_append):
            await stream.append(str(list(range(first, first + per_append))).encode())
        transport = pool.client.session.transport
        read_appends = transport.read_appends
        reads = []
        transport.read_appends = lambda *args: reads.append(args) or read_appends(*args)
        async with open_worker(pool, 100) as worker:
            assert [len(work.json()) async for work in worker] == [100] * 10
        assert len(reads) == 5


async def test_last_append_of_a_full_read_may_hold_several_messages():
    async with running_pool() as pool:
        stream = await fill(pool, 199)
        await stream.append(b"[199, 200, 201]")
        async with open_worker(pool, 100) as worker:
            assert [len(work.json()) async for work in worker] == [100, 99, 3]


async def test_narrowing_survives_a_handover():
    async with running_pool() as pool:
        await fill(pool, 100)
        async with open_worker(pool, 100) as worker:
            await anext(worker)
            worker.fail(ValueError())
        async with open_worker(pool, 100) as worker:
            work = await anext(worker)
        assert (len(work.json()), work.attempt) == (50, 1)


async def test_outage_of_the_cluster_does_not_split_a_batch():
    async with running_pool() as pool:
        await fill(pool, 10)
        async with open_worker(pool, 10) as worker:
            await anext(worker)
            worker.fail(UnavailableError("no leader"))
            assert len((await anext(worker)).json()) == 10


@pytest.mark.parametrize("first_size", [1, 150])
async def test_delivers_no_append_that_was_read_before_a_deletion(first_size):
    async with running_pool() as pool:
        stream = await fill(pool, 0)
        await stream.append(str(list(range(first_size))).encode())
        for number in range(first_size, 250):
            await stream.append(number)
        seen = []
        async with open_worker(pool, 100) as worker:
            async for work in worker:
                await asyncio.sleep(0.01)  # The next batch is read.
                if not seen:
                    await stream.delete()
                seen += work.json()
        assert seen == list(range(max(first_size, 100)))


@pytest.mark.parametrize("batch_size", [0, 10_001, 1.5, None])
async def test_invalid_size_is_refused(batch_size):
    async with running_pool() as pool:
        with pytest.raises(ValueError, match="batch_size"):
            open_worker(pool, batch_size)


@pytest.mark.parametrize("position", ["garbage", None, "0000000000000000_0000000000000001"])
async def test_invalid_position_omits_no_message_silently(position):
    async with running_pool() as pool:
        await fill(pool, 2)
        async with open_worker(pool, 2) as worker:
            work = await anext(worker)
            with pytest.raises(ValueError, match="invalid position"):
                work.after(position)
