"""``StepScheduler`` coalesces step requests and honors the earliest deadline."""

import asyncio

import pytest

from durable_streams_cluster.driver.scheduler import StepScheduler

pytestmark = pytest.mark.loop("virtual")


async def test_coalesces_step_requests() -> None:
    step_times: list[float] = []
    loop = asyncio.get_running_loop()
    scheduler = StepScheduler(loop, lambda: step_times.append(loop.time()))
    for _ in range(3):
        scheduler.run_soon()
    assert scheduler.is_due
    await asyncio.sleep(0)
    assert (len(step_times), scheduler.is_due) == (1, False)
    scheduler.run_soon()
    await asyncio.sleep(0)
    assert len(step_times) == 2


async def test_later_deadline_does_not_postpone_step() -> None:
    step_times: list[float] = []
    loop = asyncio.get_running_loop()
    scheduler = StepScheduler(loop, lambda: step_times.append(loop.time()))
    scheduler.run_within(20)
    await asyncio.sleep(0.015)
    scheduler.run_within(20)
    assert scheduler.has_deadline
    await asyncio.sleep(0.010)
    assert (step_times, scheduler.has_deadline) == ([0.020], False)
    await asyncio.sleep(0.1)
    assert len(step_times) == 1


async def test_earlier_deadline_replaces_later_one() -> None:
    step_times: list[float] = []
    loop = asyncio.get_running_loop()
    scheduler = StepScheduler(loop, lambda: step_times.append(loop.time()))
    scheduler.run_within(20)
    scheduler.run_within(2)
    await asyncio.sleep(0.1)
    assert step_times == [0.002]
