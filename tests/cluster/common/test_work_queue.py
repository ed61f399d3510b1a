"""Fairness of the work queue."""

import asyncio
import threading

import pytest

from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.common.work_queue import WorkQueue
from tests.support.principals import acting_as
from tests.support.virtual_time_node import settle

virtual_time = pytest.mark.loop("virtual")


class Jobs:
    """Jobs that each hold a permit for one second."""

    def __init__(self) -> None:
        self.queue = WorkQueue()
        self.started = list[int]()

    async def run(self, size: int) -> None:
        async with self.queue.permit(size):
            self.started.append(size)
            await asyncio.sleep(1)


@virtual_time
async def test_small_job_does_not_wait_for_large_ones() -> None:
    jobs = Jobs()
    running = asyncio.gather(*map(jobs.run, [16 * MIB, 16 * MIB, 100]))
    await settle()
    assert jobs.started == [16 * MIB, 100]
    await running


@virtual_time
async def test_small_jobs_overtake_backlog_without_starving_it() -> None:
    jobs = Jobs()

    async def flood() -> None:
        for _ in range(20):
            await jobs.run(100)

    await asyncio.gather(jobs.run(500), jobs.run(500), flood(), flood(), flood())
    assert jobs.started[:2] == [500, 100]
    assert jobs.started[:20].count(500) == 2


@virtual_time
async def test_cancelled_waiters_do_not_leak_permits() -> None:
    jobs = Jobs()
    async with jobs.queue.permit(1):
        waiting, granted, last = (asyncio.ensure_future(jobs.run(size)) for size in (1, 2, 3))
        await settle()
        waiting.cancel()
    granted.cancel()
    await asyncio.wait_for(last, 5)
    assert jobs.started == [3]


@virtual_time
async def test_principals_take_turns() -> None:
    jobs = Jobs()
    with acting_as("a"):
        flood = asyncio.gather(*map(jobs.run, [1] * 5))
    with acting_as("b"):
        others = asyncio.gather(*map(jobs.run, [900] * 2))
    await asyncio.gather(flood, others)
    assert jobs.started == [1, 1, 900, 1, 900, 1, 1]


async def test_thread_of_cancelled_job_keeps_its_permit() -> None:
    queue = WorkQueue()
    may_finish = threading.Event()

    async def has_thread_finished() -> bool:
        async with queue.permit(1):
            return may_finish.is_set()

    abandoned = asyncio.create_task(queue.run_in_thread(1, may_finish.wait))
    following = asyncio.create_task(has_thread_finished())
    await settle()
    abandoned.cancel()
    await settle()
    may_finish.set()
    assert await following
