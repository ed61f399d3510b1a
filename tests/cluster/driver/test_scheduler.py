"""``StepScheduler`` coalesces step requests and honors the earliest deadline."""

import asyncio

from durable_streams_cluster.driver.scheduler import StepScheduler
from tests.support.virtual_time_node import simulate


def test_a_turn_that_is_asked_for_often_is_taken_once() -> None:
    async def main() -> None:
        taken: list[float] = []
        loop = asyncio.get_running_loop()
        turns = StepScheduler(loop, lambda: taken.append(loop.time()))
        for _ in range(3):
            turns.soon()
        assert turns.is_due
        await asyncio.sleep(0)
        assert (len(taken), turns.is_due) == (1, False)
        turns.soon()
        await asyncio.sleep(0)
        assert len(taken) == 2

    simulate(main)


def test_a_turn_in_time_comes_when_it_was_first_asked_for() -> None:
    async def main() -> None:
        taken: list[float] = []
        loop = asyncio.get_running_loop()
        turns = StepScheduler(loop, lambda: taken.append(loop.time()))
        turns.within(20)
        await asyncio.sleep(0.015)
        turns.within(20)
        assert turns.has_deadline
        await asyncio.sleep(0.010)
        assert (taken, turns.has_deadline) == ([0.020], False)
        await asyncio.sleep(0.1)
        assert len(taken) == 1

    simulate(main)


def test_an_earlier_time_takes_the_place_of_a_later_one() -> None:
    async def main() -> None:
        taken: list[float] = []
        loop = asyncio.get_running_loop()
        turns = StepScheduler(loop, lambda: taken.append(loop.time()))
        turns.within(20)
        turns.within(2)
        await asyncio.sleep(0.1)
        assert taken == [0.002]

    simulate(main)
