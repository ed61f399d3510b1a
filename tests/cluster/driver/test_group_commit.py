"""Latency gains and costs of adaptive group commit, in simulated time with fsyncs that take ``SYNC_S``."""

import asyncio
from functools import partial
from random import Random
from statistics import mean

import pytest

from durable_streams_cluster.replica import proposer
from tests.support.virtual_time_node import World, append, create, simulate, started

SYNC_S = 0.004
LOAD_S = 5
"""Duration of an open-loop load. The leader needs the first second to learn that lingering does not help."""


async def node() -> World:
    world = await started()
    await world.streams.create(create("s"))
    sync, loop = world.disk.sync, asyncio.get_running_loop()
    world.disk.sync = lambda done, **options: loop.call_later(SYNC_S, partial(sync, done, **options))
    return world


async def syncs_waited(world: World, after_s: float, size: int = 1) -> float:
    """Append after a delay, and return the latency in multiples of ``SYNC_S``."""
    await asyncio.sleep(after_s)
    begun_s = asyncio.get_running_loop().time()
    await world.streams.append(append("s", b"x" * size))
    return (asyncio.get_running_loop().time() - begun_s) / SYNC_S


async def in_turn(world: World, writers: int, think_s: float, times: int = 100, size: int = 1) -> list[float]:
    """Run writers that each send their next append shortly after the previous one completes."""
    chance = Random(1)

    async def write() -> list[float]:
        return [await syncs_waited(world, chance.uniform(think_s / 2, think_s), size) for _ in range(times)]

    return [each for waits in await asyncio.gather(*(write() for _ in range(writers))) for each in waits]


async def by_their_clock(world: World, rate: int) -> list[float]:
    chance = Random(1)
    return await asyncio.gather(*(syncs_waited(world, chance.uniform(0, LOAD_S)) for _ in range(LOAD_S * rate)))


@pytest.mark.parametrize("writers", [2, 32])
def test_writers_who_come_back_at_once_wait_for_one_sync_and_not_for_two(writers: int) -> None:
    async def main() -> None:
        world = await node()
        assert mean(await in_turn(world, writers, 0.001)) < 1.15
        assert world.disk.syncs < 110

    simulate(main)


def test_one_writer_never_waits() -> None:
    async def main() -> None:
        assert max(await in_turn(await node(), 1, 0.001)) == pytest.approx(1)

    simulate(main)


def test_nobody_waits_for_a_disk_that_is_faster_than_a_timer() -> None:
    async def main() -> None:
        world = await started()
        await world.streams.create(create("s"))
        await asyncio.gather(syncs_waited(world, 0), syncs_waited(world, 0))
        assert await syncs_waited(world, 0) == 0

    simulate(main)


def test_who_stays_away_is_waited_for_once_and_not_for_long() -> None:
    async def main() -> None:
        world = await node()
        await asyncio.gather(syncs_waited(world, 0), syncs_waited(world, 0))
        first, *later = await in_turn(world, 1, 0.001)
        assert 1.5 < first <= 1 + proposer.MAX_LINGER_MS / 1000 / SYNC_S
        assert max(later) == pytest.approx(1)

    simulate(main)


@pytest.mark.parametrize(("writers", "size"), [(proposer.MAX_LINGER_WRITES + 1, 1), (2, proposer.MAX_LINGER_BYTES)])
def test_many_or_large_writes_take_turns(writers: int, size: int) -> None:
    async def main() -> None:
        world = await node()
        await in_turn(world, writers, 0.001, times=10, size=size)
        assert world.disk.syncs >= 20

    simulate(main)


LOADS = {f"open loop, {rate}/s": partial(by_their_clock, rate=rate) for rate in (50, 200, 500, 2000)}
LOADS |= {f"closed loop, {ms} ms": partial(in_turn, writers=16, think_s=ms / 1000) for ms in (5, 10, 20, 100)}


@pytest.mark.slow
@pytest.mark.parametrize("load", LOADS)
def test_others_hardly_pay_for_it(load: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> float:
        return mean(await LOADS[load](await node()))

    waited = simulate(main)
    monkeypatch.setattr(proposer, "MAX_LINGER_WRITES", 0)
    assert waited < 1.1 * simulate(main)


def test_it_begins_again_when_it_pays_again() -> None:
    async def main() -> None:
        world = await node()
        await by_their_clock(world, 500)
        await in_turn(world, 4, 0.001, times=proposer.MAX_BACKOFF_ROUNDS)
        assert mean(await in_turn(world, 4, 0.001)) < 1.15

    simulate(main)
