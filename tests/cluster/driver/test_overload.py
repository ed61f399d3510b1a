"""A node whose disk commits a limited number of bytes per second, under a load of three times as many."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from durable_streams_cluster.api.future import WriteResult
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.streams.commands import CloseSession, Purge, Touch
from durable_streams_cluster.streams.outcomes import Appended
from tests.support.virtual_time_node import World, append, create, start_node

pytestmark = pytest.mark.loop("virtual")

BODY = b"x" * 8_000
CAPACITY_PER_S = 20
CLIENT_TIMEOUT_S = 2
INTERNAL_STREAM = "__ds/subscriptions/log"


async def run_disk(world: World) -> None:
    """Complete each sync after the time that its writes take."""
    while True:
        await asyncio.sleep(0.001)  # The node starts the next sync.
        await asyncio.sleep(world.driver.admission.inflight_bytes / len(BODY) / CAPACITY_PER_S)
        world.disk.release()
        world.disk.hold = True


async def run_writer(world: World, principal: str | None, body: bytes, per_s: float, results: Counter[str]) -> None:
    loop = asyncio.get_running_loop()
    current_principal.set(principal)
    while True:

        def on_result(result: WriteResult, deadline_s: float = loop.time() + CLIENT_TIMEOUT_S) -> None:
            results["in time" if isinstance(result, Appended) and loop.time() < deadline_s else "late"] += 1

        try:
            world.streams.submit(append("s", body)).add_done_callback(on_result)
        except Overloaded as error:
            results[error.limit.label] += 1
        await asyncio.sleep(1 / per_s)


@asynccontextmanager
async def overloaded_node(principal: str | None) -> AsyncIterator[tuple[World, Counter[str]]]:
    world = await start_node()
    for path in ("s", INTERNAL_STREAM):
        await world.streams.submit(create(path))
    world.disk.hold = True
    results = Counter[str]()
    disk = asyncio.create_task(run_disk(world))
    writer = asyncio.create_task(run_writer(world, principal, BODY, 3 * CAPACITY_PER_S, results))
    try:
        yield world, results
    finally:
        writer.cancel()
        await asyncio.sleep(10)
        disk.cancel()


@pytest.mark.parametrize("principal", [None, "heavy"])
async def test_most_of_the_capacity_is_acknowledged_in_time(principal: str | None) -> None:
    async with overloaded_node(principal) as (_, results):
        await asyncio.sleep(30)
        assert results["in time"] > 0.7 * 30 * CAPACITY_PER_S
        assert results.keys() <= {"in time", "late", Limit.WRITE_QUEUE.label}


async def test_light_principal_is_never_rejected() -> None:
    async with overloaded_node("heavy") as (world, heavy_results):
        results = Counter[str]()
        writer = asyncio.create_task(run_writer(world, "light", b"x", 10, results))
        await asyncio.sleep(30)
        writer.cancel()
        assert heavy_results[Limit.WRITE_QUEUE.label] > 0
        assert results.keys() <= {"in time", "late"}
        assert results["in time"] > 0.7 * 30 * 10


@pytest.mark.parametrize("principal", [None, "heavy"])
async def test_own_work_of_the_server_is_admitted_to_a_full_queue(principal: str | None) -> None:
    async with overloaded_node(principal) as (world, _):
        await asyncio.sleep(10)
        stream = world.driver.replica.store.committed.find("s")
        assert stream is not None
        current_principal.set(principal)
        with pytest.raises(Overloaded):  # noqa: PT012
            while True:
                world.streams.submit(append("s"))
        futures = [world.streams.submit(append(INTERNAL_STREAM))]
        futures += map(world.driver.group.propose, [Touch("s", stream.id), Purge(), CloseSession(1, 0)])
        await asyncio.gather(*futures)
