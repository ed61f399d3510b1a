"""Iterators that continue after a timeout, and that release their requests when the caller leaves."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing, suppress
from typing import Any

import pytest

from durable_streams_client import Page
from durable_streams_client.streams.fetcher import ABANDON_AFTER_S
from durable_streams_client.streams.iterators import shield_items
from tests.client.fake_transport import FakeTransport, make_client, settle
from tests.client.streams.test_consumer import make_page
from tests.client.streams.test_prefix import both_transports, running_client

virtual_time = pytest.mark.loop("virtual")


async def time_out(iterator: AsyncIterator[object]) -> None:
    """Cancel the wait for the next item as soon as it suspends."""
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await anext(iterator)


@virtual_time
@pytest.mark.parametrize(("method", "items"), [("iter_json", [1]), ("iter_text", ["[1]"]), ("iter_bytes", [b"[1]"])])
async def test_consumer_continues_after_timeout(method: str, items: list[object]) -> None:
    fake = FakeTransport()
    page = make_page(b"1", "-1", "1", closed=True, content_type="application/json")
    fake.pages = [[2.0, page], [page]]
    consumer = make_client(fake).stream("s").consume("-1")
    iterator = getattr(consumer, method)()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(iterator), 1)
    await asyncio.sleep(5)
    assert consumer.offset == "-1"
    assert [item async for item in iterator] == items


@pytest.mark.loop("asyncio", timeout_s=60, tasks_end_within_s=20)
@both_transports
async def test_other_iterators_continue_after_timeout(transport: str) -> None:
    async with running_client(transport) as client:
        stream = client.stream("jobs/1", content_type="application/json")
        await stream.create()
        async with stream.attempt() as attempt:
            await attempt.append("output")
            paths = attempt.iterate(client.list())
            await time_out(paths)
            assert [listed.path async for listed in paths] == ["jobs/1"]
        methods: list[Callable[[], Any]] = [
            client.list,
            lambda: client.follow_prefix("jobs/"),
            lambda: client.follow_newest("jobs/"),
            stream.read_backward,
            stream.follow_job,
            stream.follow_log,
        ]
        for method in methods:
            async with aclosing(method()) as interrupted, aclosing(method()) as undisturbed:
                await time_out(interrupted)
                assert await anext(interrupted) == await anext(undisturbed)


async def count_slowly(ended: asyncio.Event) -> AsyncGenerator[int]:
    try:
        for number in range(2):
            await asyncio.sleep(1)
            yield number
        raise ConnectionResetError
    finally:
        ended.set()


@virtual_time
async def test_keeps_items_and_error_that_arrive_after_timeout() -> None:
    numbers = shield_items(count_slowly(asyncio.Event()))
    for number in range(2):
        await time_out(numbers)
        await asyncio.sleep(5)
        assert await anext(numbers) == number
    await time_out(numbers)
    with pytest.raises(ConnectionResetError):
        await anext(numbers)


@virtual_time
async def test_close_after_timeout_ends_generator() -> None:
    ended = asyncio.Event()
    async with aclosing(shield_items(count_slowly(ended))) as numbers:
        await time_out(numbers)
    assert ended.is_set()
    assert await anext(numbers, None) is None


@virtual_time
@pytest.mark.parametrize("ending", ["break", "cancel"])
async def test_leaving_loop_ends_generator(ending: str) -> None:
    ended = asyncio.Event()

    async def read_one() -> None:
        async for _ in shield_items(count_slowly(ended)):
            break

    task = asyncio.create_task(read_one())
    await settle()
    if ending == "cancel":
        task.cancel()
    await asyncio.wait([task])
    await settle()
    assert ended.is_set()


class SlowTransport(FakeTransport):
    """A transport whose reads deliver their first page after ten seconds."""

    opened_reads = 0
    ended_reads = 0

    async def follow(self, *_: object, **_options: object) -> AsyncGenerator[Page]:
        self.opened_reads += 1
        try:
            await asyncio.sleep(10)
            yield make_page(b"1", "-1", "1", content_type="application/json")
        finally:
            self.ended_reads += 1


@virtual_time
async def test_consumer_delivers_page_that_takes_longer_than_each_timeout() -> None:
    transport = SlowTransport()
    received = []
    async with make_client(transport).stream("s").consume() as consumer:
        messages = consumer.iter_json()
        for _ in range(4):
            with suppress(TimeoutError):
                received.append(await asyncio.wait_for(anext(messages), 3))
    assert received == [1]
    assert transport.opened_reads == 1


@virtual_time
@pytest.mark.parametrize("ending", ["break", "cancel"])
async def test_leaving_loop_ends_read_of_consumer(ending: str) -> None:
    transport = SlowTransport()

    async def read_one() -> None:
        async for _ in make_client(transport).stream("s").consume().iter_json():
            break

    task = asyncio.create_task(read_one())
    await settle()
    if ending == "cancel":
        task.cancel()
    await asyncio.wait([task])
    await asyncio.sleep(2 * ABANDON_AFTER_S)
    assert transport.ended_reads == 1


@virtual_time
async def test_abandoned_consumer_ends_read_but_keeps_late_page() -> None:
    transport = SlowTransport()
    messages = make_client(transport).stream("s").consume().iter_json()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(messages), 10 - ABANDON_AFTER_S / 2)
    await asyncio.sleep(2 * ABANDON_AFTER_S)
    assert transport.ended_reads == 1
    assert await anext(messages) == 1
    assert transport.opened_reads == 1
