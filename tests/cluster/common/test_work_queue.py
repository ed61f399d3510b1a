"""Fairness of the work queue."""

import asyncio

import pytest

from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.common.work_queue import WorkQueue
from tests.support.virtual_time_node import settle

pytestmark = pytest.mark.loop("virtual")


class Jobs:
    """Jobs that each hold a permit for one second."""

    def __init__(self) -> None:
        self.queue = WorkQueue()
        self.started = list[int]()

    async def run(self, size: int) -> None:
        async with self.queue.permit(size):
            self.started.append(size)
            await asyncio.sleep(1)


async def test_small_job_does_not_wait_for_large_ones() -> None:
    jobs = Jobs()
    running = asyncio.gather(*map(jobs.run, [16 * MIB, 16 * MIB, 100]))
    await settle()
    assert jobs.started == [16 * MIB, 100]
    await running


async def test_small_jobs_overtake_backlog_without_starving_it() -> None:
    jobs = Jobs()

    async def flood() -> None:
        for _ in range(20):
            await jobs.run(100)

    await asyncio.gather(jobs.run(500), jobs.run(500), flood(), flood(), flood())
    assert jobs.started[:2] == [500, 100]
    assert jobs.started[:20].count(500) == 2


async def test_cancelled_waiters_do_not_leak_permits() -> None:
    jobs = Jobs()
    async with jobs.queue.permit(1):
        waiting, granted, last = (asyncio.ensure_future(jobs.run(size)) for size in (1, 2, 3))
        await settle()
        waiting.cancel()
    granted.cancel()
    await asyncio.wait_for(last, 5)
    assert jobs.started == [3]
