"""Readers are notified only after the store has accepted the data, even across a write stall."""

import asyncio

import pytest

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.storage.kv import WriteBatch
from tests.support.virtual_time_node import append, create, start_node

pytestmark = pytest.mark.loop("virtual")


@pytest.mark.parametrize("after", [0, 1], ids=["stall on append", "stall on apply"])
async def test_notified_reader_sees_data_after_write_stall(after: int) -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    write = world.kv.write
    write_count = 0

    def stalling_write(batch: WriteBatch) -> None:
        nonlocal write_count
        write_count += 1
        if write_count == after + 1:
            world.kv.stalls = 3
        write(batch)

    world.kv.write = stalling_write  # type: ignore[method-assign]
    bodies: list[bytes] = []

    async def follow() -> None:
        with world.streams.watch("s") as watch:
            await watch.wait(60)
            page = await world.streams.read("s", OffsetSentinel.START, linearizable=False)
            assert isinstance(page, Page)
            bodies.extend(page.bodies)

    reader = asyncio.ensure_future(follow())
    await asyncio.sleep(0)
    await world.streams.submit(append("s", b"x"))
    await reader
    assert write_count > after
    assert bodies == [b"x"]
