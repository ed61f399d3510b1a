"""Background tasks limit their in-flight proposals, so that they do not delay client writes."""

import asyncio

import pytest

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.service.scan import MAX_IN_FLIGHT
from durable_streams_cluster.streams.commands import Command, Delete
from tests.support.virtual_time_node import World, append, create, start_node

pytestmark = pytest.mark.loop("virtual")

STREAM_COUNT = 5 * MAX_IN_FLIGHT + 1


class ProposalSpy:
    """A spy that records the peak number of a node's in-flight proposals."""

    def __init__(self, world: World) -> None:
        self.proposed = self.in_flight = self.peak = 0
        self._propose = world.driver.group.propose
        world.driver.group.propose = self.propose  # type: ignore[method-assign]

    def propose(self, command: Command) -> WriteFuture:
        future = self._propose(command)
        self.proposed = self.proposed + 1
        self.in_flight = self.in_flight + 1
        self.peak = max(self.peak, self.in_flight)
        future.add_done_callback(self._on_done)
        return future

    def _on_done(self, _: object) -> None:
        self.in_flight -= 1


async def test_trimming_limits_in_flight_proposals() -> None:
    world = await start_node(prefixes="logs/ retain-bytes=10")
    for number in range(STREAM_COUNT):
        await world.streams.submit(create(f"logs/{number}"))
        for _ in range(3):
            await world.streams.submit(append(f"logs/{number}", b"0123456789"))
    spy = ProposalSpy(world)
    await world.streams.retention.run_round()
    assert (spy.proposed, spy.peak, spy.in_flight) == (STREAM_COUNT, MAX_IN_FLIGHT, 0)


async def test_expiry_limits_in_flight_proposals() -> None:
    world = await start_node()
    for number in range(STREAM_COUNT):
        await world.streams.submit(create(f"tmp/{number}", ttl_s=10))
    await world.streams.submit(create("gone", ttl_s=10))
    await asyncio.sleep(11)
    await world.streams.submit(Delete("gone"))
    spy = ProposalSpy(world)
    await world.services.background.expire_streams()
    assert (spy.proposed, spy.peak, spy.in_flight) == (STREAM_COUNT, MAX_IN_FLIGHT, 0)
