"""Pages count against the budget for as long as a reader holds them, and further reads wait."""

import asyncio

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.interface import OffsetSentinel, Page, ReadRejected
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.limits import MIB, MIN_MEMORY_BUDGET, Limits, MemoryShares
from durable_streams_cluster.streams.commands import Delete, Trim
from durable_streams_cluster.streams.outcomes import Appended, NotFound
from tests.support.virtual_time_node import World, append, content, create, settle, start_node

pytestmark = pytest.mark.loop("virtual")

LIMITS = Limits(memory_budget=MIN_MEMORY_BUDGET, max_inflight_bytes=16 * MIB)
HUGE = b"x" * MemoryShares.from_budget(MIN_MEMORY_BUDGET).page_bytes
"""An append that uses up the budget of its size class."""


async def hold_budget() -> tuple[World, list[Page]]:
    """Return a node with the streams "a" and "b" of one huge append each, and a list that holds the page of "a"."""
    world = await start_node(limits=LIMITS)
    for path in "ab":
        await world.streams.submit(create(path))
        await world.streams.submit(append(path, HUGE))
    page = await world.streams.read("a", OffsetSentinel.START)
    assert isinstance(page, Page)
    return world, [page]


async def start_waiting_read(world: World) -> asyncio.Task[Page | ReadRejected]:
    read = asyncio.create_task(world.streams.read("b", OffsetSentinel.START))
    await settle()
    assert not read.done()
    return read


async def test_read_waits_until_last_copy_of_other_page_is_dropped() -> None:
    world, held = await hold_budget()
    read = await start_waiting_read(world)
    held[0] = replace(held[0], at_start=True)
    await settle()
    assert not read.done()
    held.clear()
    page = await read
    assert isinstance(page, Page)
    assert page.bodies == [HUGE]


@pytest.mark.parametrize("size", [1, MIB])
async def test_huge_pages_do_not_delay_ordinary_ones(size: int) -> None:
    world, _held = await hold_budget()
    read = await start_waiting_read(world)
    await world.streams.submit(create("c"))
    await world.streams.submit(append("c", b"y" * size))
    assert await content(world, "c") == b"y" * size
    assert not read.done()
    read.cancel()


async def test_read_fails_if_memory_never_becomes_free() -> None:
    world, _held = await hold_budget()
    with pytest.raises(Overloaded, match="limit: page_bytes"):
        await world.streams.read("b", OffsetSentinel.START)


async def test_cancelled_and_finished_reads_return_their_memory() -> None:
    world, held = await hold_budget()
    (await start_waiting_read(world)).cancel()
    held.clear()
    assert await asyncio.gather(*(content(world, path) for path in "abab")) == [HUGE] * 4
    await settle()
    assert world.streams.page_budget.held_bytes == 0


async def test_waiting_read_notices_deletion() -> None:
    world, held = await hold_budget()
    read = await start_waiting_read(world)
    await world.streams.submit(Delete("b"))
    held.clear()
    assert await read == NotFound()


async def test_waiting_read_notices_trim() -> None:
    world, held = await hold_budget()
    appended = await world.streams.submit(append("b", b"y"))
    await world.streams.submit(append("b", HUGE))
    assert isinstance(appended, Appended)
    from_start = await start_waiting_read(world)
    await world.driver.group.propose(Trim("b", 2, appended.next_offset.position), 0)
    held.clear()
    page = await from_start
    assert isinstance(page, Page)
    assert (page.start, page.bodies) == (appended.next_offset, [HUGE])
