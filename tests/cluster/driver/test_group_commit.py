"""Latency and sync count of group commit, in simulated time with fsyncs that take ``SYNC_S``."""

import asyncio
from functools import partial

import pytest

from tests.support.virtual_time_node import World, append, create, start_node

pytestmark = pytest.mark.loop("virtual")

SYNC_S = 0.004


async def start_slow_disk_node() -> World:
    world = await start_node()
    await world.streams.submit(create("s"))
    sync = world.disk.sync
    loop = asyncio.get_running_loop()
    world.disk.sync = lambda done, **options: loop.call_later(SYNC_S, partial(sync, done, **options))
    return world


async def append_latency(world: World, after_s: float) -> float:
    """Append after a delay, and return the latency in multiples of ``SYNC_S``."""
    await asyncio.sleep(after_s)
    started_s = asyncio.get_running_loop().time()
    await world.streams.submit(append("s", b"x"))
    return (asyncio.get_running_loop().time() - started_s) / SYNC_S


async def test_write_to_idle_node_waits_for_one_sync_only() -> None:
    world = await start_slow_disk_node()
    await asyncio.gather(append_latency(world, 0), append_latency(world, 0))
    assert await append_latency(world, 0) == pytest.approx(1)


async def test_writes_during_a_sync_share_the_next_one() -> None:
    world = await start_slow_disk_node()
    syncs_before = world.disk.syncs
    latencies = await asyncio.gather(*(append_latency(world, part * SYNC_S) for part in (0, 0.25, 0.5, 0.75)))
    assert latencies == pytest.approx([1, 1.75, 1.5, 1.25])
    assert world.disk.syncs == syncs_before + 2
