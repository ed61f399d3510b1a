"""Sharing and cancellation of work with several callers."""

import asyncio
import gc
import weakref
from contextlib import suppress

import pytest

from durable_streams_cluster.common.single_flight import SingleFlight
from tests.support.virtual_time_node import settle

pytestmark = pytest.mark.loop("virtual")


class Work:
    """Shared work whose runs each wait for a future."""

    def __init__(self) -> None:
        self.flights = SingleFlight[str, int]()
        self.runs = list[asyncio.Future[int]]()

    async def call(self) -> asyncio.Task[int]:
        caller = asyncio.create_task(self.flights.run("key", self._run))
        await settle()
        return caller

    async def _run(self) -> int:
        self.runs.append(asyncio.Future())
        return await self.runs[-1]


async def test_work_continues_for_the_remaining_caller() -> None:
    work = Work()
    first = await work.call()
    second = await work.call()
    first.cancel()
    await settle()
    [run] = work.runs
    run.set_result(7)
    assert await second == 7
    assert not work.flights


async def test_work_stops_with_its_last_caller_and_a_later_caller_starts_again() -> None:
    work = Work()
    (await work.call()).cancel()
    later = await work.call()
    abandoned, run = work.runs
    assert abandoned.cancelled()
    run.set_result(7)
    assert await later == 7


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_input_of_unfinished_work_is_freed_without_garbage_collection(is_cancelled: bool) -> None:
    inputs = weakref.WeakSet[asyncio.Event]()

    async def work() -> None:
        inputs.add(event := asyncio.Event())
        if not is_cancelled:
            raise ValueError
        async with asyncio.timeout(None) as _scope:  # It refers to the task.
            await event.wait()

    gc.disable()
    try:
        with suppress(ValueError, TimeoutError):
            async with asyncio.timeout(1):
                await SingleFlight[str, None]().run("key", work)
        await settle()
        assert not inputs
    finally:
        gc.enable()
