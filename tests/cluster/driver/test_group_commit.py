"""Latency gains and costs of adaptive group commit, in simulated time with fsyncs that take ``SYNC_S``."""

import asyncio
from functools import partial
from random import Random
from statistics import mean

import pytest

from durable_streams_cluster.replica import proposer
from tests.support.virtual_time_node import World, append, create, simulate, start_node

SYNC_S = 0.004
LOAD_S = 5
"""Duration of an open-loop load. The leader needs the first second to learn that lingering does not help."""


async def start_slow_disk_node() -> World:
    world = await start_node()
    await world.streams.create(create("s"))
    sync, loop = world.disk.sync, asyncio.get_running_loop()
    world.disk.sync = lambda done, **options: loop.call_later(SYNC_S, partial(sync, done, **options))
    return world


async def append_latency(world: World, after_s: float, size: int = 1) -> float:
    """Append after a delay, and return the latency in multiples of ``SYNC_S``."""
    await asyncio.sleep(after_s)
    started_s = asyncio.get_running_loop().time()
    await world.streams.append(append("s", b"x" * size))
    return (asyncio.get_running_loop().time() - started_s) / SYNC_S


async def run_closed_loop(world: World, writers: int, think_s: float, times: int = 100, size: int = 1) -> list[float]:
    """Run writers that each send their next append shortly after the previous one completes."""
    rng = Random(1)

    async def write() -> list[float]:
        return [await append_latency(world, rng.uniform(think_s / 2, think_s), size) for _ in range(times)]

    return [latency for latencies in await asyncio.gather(*(write() for _ in range(writers))) for latency in latencies]


async def run_open_loop(world: World, rate: int) -> list[float]:
    rng = Random(1)
    return await asyncio.gather(*(append_latency(world, rng.uniform(0, LOAD_S)) for _ in range(LOAD_S * rate)))


@pytest.mark.parametrize("writers", [2, 32])
def test_closed_loop_writers_share_one_sync(writers: int) -> None:
    async def main() -> None:
        world = await start_slow_disk_node()
        assert mean(await run_closed_loop(world, writers, 0.001)) < 1.15
        assert world.disk.syncs < 110

    simulate(main)


def test_single_writer_never_lingers() -> None:
    async def main() -> None:
        assert max(await run_closed_loop(await start_slow_disk_node(), 1, 0.001)) == pytest.approx(1)

    simulate(main)


def test_no_linger_when_disk_is_faster_than_timer() -> None:
    async def main() -> None:
        world = await start_node()
        await world.streams.create(create("s"))
        await asyncio.gather(append_latency(world, 0), append_latency(world, 0))
        assert await append_latency(world, 0) == 0

    simulate(main)


def test_absent_writer_causes_one_bounded_linger() -> None:
    async def main() -> None:
        world = await start_slow_disk_node()
        await asyncio.gather(append_latency(world, 0), append_latency(world, 0))
        first, *later = await run_closed_loop(world, 1, 0.001)
        assert 1.5 < first <= 1 + proposer.MAX_LINGER_MS / 1000 / SYNC_S
        assert max(later) == pytest.approx(1)

    simulate(main)


@pytest.mark.parametrize(("writers", "size"), [(proposer.MAX_LINGER_WRITES + 1, 1), (2, proposer.MAX_LINGER_BYTES)])
def test_no_linger_for_large_batches(writers: int, size: int) -> None:
    async def main() -> None:
        world = await start_slow_disk_node()
        await run_closed_loop(world, writers, 0.001, times=10, size=size)
        assert world.disk.syncs >= 20

    simulate(main)


LOADS = {f"open loop, {rate}/s": partial(run_open_loop, rate=rate) for rate in (50, 200, 500, 2000)}
LOADS |= {f"closed loop, {ms} ms": partial(run_closed_loop, writers=16, think_s=ms / 1000) for ms in (5, 10, 20, 100)}


@pytest.mark.slow
@pytest.mark.parametrize("load", LOADS)
def test_linger_costs_other_workloads_under_ten_percent(load: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> float:
        return mean(await LOADS[load](await start_slow_disk_node()))

    with_linger = simulate(main)
    monkeypatch.setattr(proposer, "MAX_LINGER_WRITES", 0)
    assert with_linger < 1.1 * simulate(main)


def test_linger_resumes_after_backoff() -> None:
    async def main() -> None:
        world = await start_slow_disk_node()
        await run_open_loop(world, 500)
        await run_closed_loop(world, 4, 0.001, times=proposer.MAX_BACKOFF_ROUNDS)
        assert mean(await run_closed_loop(world, 4, 0.001)) < 1.15

    simulate(main)
