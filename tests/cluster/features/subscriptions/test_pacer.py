"""Tests that the pacer bounds the work per iteration of the event loop and divides it among owners."""

import asyncio
from collections import Counter

import pytest

from durable_streams_cluster.features.subscriptions.pacer import UNITS_PER_ITERATION, Pacer

pytestmark = pytest.mark.loop("virtual")


async def work(pacer: Pacer, owner: str, units: int, done: Counter[str]) -> None:
    for _ in range(units):
        await pacer.acquire(owner)
        done[owner] += 1


async def test_bounds_work_per_iteration_across_tasks() -> None:
    pacer = Pacer()
    done = Counter[str]()
    tasks = asyncio.gather(*(work(pacer, f"owner{number % 50}", 20, done) for number in range(500)))
    while not tasks.done():
        before = done.total()
        await asyncio.sleep(0)
        assert done.total() - before <= 2 * UNITS_PER_ITERATION


async def test_owner_with_many_tasks_does_not_starve_another() -> None:
    pacer = Pacer()
    done = Counter[str]()
    tasks = [asyncio.ensure_future(work(pacer, "busy", 1000, done)) for _ in range(1000)]
    await asyncio.sleep(0)
    tasks[1].cancel()
    await work(pacer, "other", 1000, done)
    assert done["busy"] < 5000
    for task in tasks:
        task.cancel()
