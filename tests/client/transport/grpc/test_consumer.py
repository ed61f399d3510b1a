"""Cancellation, failover and shutdown of a consumer over gRPC, against an in-process node."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from durable_streams_client.errors import ClientClosedError
from durable_streams_client.streams.consumer import Consumer
from durable_streams_client.streams.fetcher import ABANDON_AFTER_S
from durable_streams_client.types import NOW
from tests.client.fake_transport import make_client
from tests.cluster.gateway.harness import GatewayFixture, append, close, running_gateway
from tests.support.virtual_time_node import settle

pytestmark = pytest.mark.loop("virtual")


@asynccontextmanager
async def waiting_consumer() -> AsyncIterator[tuple[GatewayFixture, Consumer]]:
    """Yield a consumer whose first wait at the tail has just timed out."""
    async with running_gateway() as gateway, make_client(gateway.transport).stream("s").consume(offset=NOW) as consumer:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(consumer), 0.1)
        yield gateway, consumer


def count_reads(gateway: GatewayFixture) -> int:
    return gateway.world.metrics.live_readers["follow"]


async def test_page_costs_no_task(monkeypatch: pytest.MonkeyPatch) -> None:
    async with waiting_consumer() as (gateway, consumer):
        await append(gateway, b"a")
        await anext(consumer)
        await append(gateway, b"b")
        await settle()
        tasks = []
        create_task = asyncio.create_task

        def record_task(coroutine: Any, **options: Any) -> asyncio.Task[Any]:
            tasks.append(coroutine)
            return create_task(coroutine, **options)

        monkeypatch.setattr(asyncio, "create_task", record_task)
        assert (await anext(consumer)).data == b"b"
        assert tasks == []


async def test_timeouts_keep_the_request() -> None:
    async with waiting_consumer() as (gateway, consumer):
        for _ in range(5):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(consumer), ABANDON_AFTER_S * 2)
        await append(gateway, b"a")
        assert (await anext(consumer)).data == b"a"
        assert gateway.node.call_counts["Follow"] == 1


@pytest.mark.parametrize("turns", range(12))
async def test_cancellation_at_any_turn_loses_no_page(turns: int) -> None:
    async with waiting_consumer() as (gateway, consumer):
        waiter = asyncio.create_task(anext(consumer))
        await append(gateway, b"a")
        for _ in range(turns):
            await asyncio.sleep(0)
        waiter.cancel()
        await asyncio.wait([waiter])
        page = await anext(consumer) if waiter.cancelled() else waiter.result()
        assert page.data == b"a"


async def test_abandoned_consumer_ends_its_read_and_resumes_without_gap() -> None:
    async with waiting_consumer() as (gateway, consumer):
        for body in (b"a", b"b", b"c"):
            await append(gateway, body)
            await settle()
        await asyncio.sleep(2 * ABANDON_AFTER_S)
        assert count_reads(gateway) == 0
        await close(gateway, b"d")
        assert b"".join([page.data async for page in consumer]) == b"abcd"


async def test_consumer_resumes_after_its_call_fails() -> None:
    async with waiting_consumer() as (gateway, consumer):
        await append(gateway, b"a")
        await settle()
        gateway.node.abort_calls()
        await close(gateway, b"b")
        assert [page.data async for page in consumer] == [b"a", b"b"]


async def test_aclose_ends_iteration_in_another_task_and_iterating_again_reconnects() -> None:
    async with waiting_consumer() as (gateway, consumer):
        waiter = asyncio.ensure_future(anext(consumer, None))
        await settle()
        await consumer.aclose()
        aiter(consumer)
        assert await waiter is None
        await settle()
        assert count_reads(gateway) == 0
        await append(gateway, b"a")
        assert (await anext(consumer)).data == b"a"


async def test_closing_the_client_fails_a_waiting_consumer() -> None:
    async with waiting_consumer() as (gateway, consumer):
        waiter = asyncio.create_task(anext(consumer))
        await settle()
        await gateway.transport.aclose()
        with pytest.raises(ClientClosedError):
            await waiter


async def test_dropped_consumer_ends_its_read() -> None:
    async with running_gateway() as gateway:
        await append(gateway, b"a")
        async for _ in make_client(gateway.transport).stream("s").consume():
            assert count_reads(gateway) == 1
            break
        await settle()
        assert count_reads(gateway) == 0


async def test_backlog_does_not_starve_other_tasks() -> None:
    async with waiting_consumer() as (gateway, consumer):
        for _ in range(3):
            await append(gateway, b"a")
            await settle()
        for _ in range(3):
            other = asyncio.Event()
            asyncio.get_running_loop().call_soon(other.set)
            await anext(consumer)
            assert other.is_set()
