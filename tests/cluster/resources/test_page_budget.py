"""A page counts against the budget while a task holds it, and further reads wait."""

import asyncio
import gc
import weakref
from collections.abc import Iterator

import pytest

from durable_streams_cluster.api.interface import OffsetSentinel, Page, ReadRejected
from durable_streams_cluster.api.page_reservation import release_page
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.limits import MIB, MIN_MEMORY_BUDGET, Limits, MemoryShares
from durable_streams_cluster.streams.commands import Delete, Trim
from durable_streams_cluster.streams.outcomes import Appended, NotFound
from tests.support.principals import acting_as
from tests.support.virtual_time_node import World, append, content, create, settle, start_node

pytestmark = pytest.mark.loop("virtual")

LIMITS = Limits(memory_budget=MIN_MEMORY_BUDGET, max_inflight_bytes=16 * MIB)
HUGE = b"x" * MemoryShares.from_budget(MIN_MEMORY_BUDGET).page_bytes
"""An append that uses up the budget of its size class."""


@pytest.fixture(autouse=True)
def _without_garbage_collector() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


async def start_node_with(paths: str, body: bytes = HUGE) -> World:
    """Return a node with one stream for each letter, which has ``body`` as its only append."""
    world = await start_node(limits=LIMITS)
    for path in paths:
        await world.streams.submit(create(path))
        await world.streams.submit(append(path, body))
    return world


async def hold_budget() -> World:
    """Return a node with the streams "a" and "b" of one huge append each. The current task holds the page of "a"."""
    world = await start_node_with("ab")
    assert isinstance(await world.streams.read("a", OffsetSentinel.START), Page)
    return world


async def start_holder(world: World, principal: str, path: str, served: list[str]) -> asyncio.Task[None]:
    """Start a task that reads a stream, adds its path to ``served``, and keeps the page until it is cancelled."""

    async def hold() -> None:
        await world.streams.read(path, OffsetSentinel.START)
        served.append(path)
        await asyncio.Event().wait()

    with acting_as(principal):
        task = asyncio.create_task(hold())
    await settle()
    return task


async def cancel(*tasks: asyncio.Task[None]) -> None:
    for task in tasks:
        task.cancel()
    await settle()


async def start_waiting_read(world: World) -> asyncio.Task[Page | ReadRejected]:
    read = asyncio.create_task(world.streams.read("b", OffsetSentinel.START))
    await settle()
    assert not read.done()
    return read


async def test_read_waits_until_other_page_is_released() -> None:
    world = await hold_budget()
    read = await start_waiting_read(world)
    release_page()
    page = await read
    assert isinstance(page, Page)
    assert page.bodies == [HUGE]


async def test_next_large_read_releases_previous_page() -> None:
    world = await hold_budget()
    held_bytes = world.streams.page_budget.held_bytes
    assert isinstance(await world.streams.read("a", OffsetSentinel.NOW), Page)
    assert world.streams.page_budget.held_bytes == held_bytes
    assert isinstance(await world.streams.read("b", OffsetSentinel.START), Page)
    assert world.streams.page_budget.held_bytes == held_bytes


async def test_child_task_does_not_release_page_of_its_parent() -> None:
    world = await hold_budget()

    async def release() -> None:
        release_page()

    await asyncio.create_task(release())
    assert world.streams.page_budget.held_bytes > len(HUGE)


@pytest.mark.parametrize("body", [HUGE, b"x" * 100_000], ids=["uncached", "cached"])
async def test_shared_page_counts_once_until_its_last_holder_ends(body: bytes) -> None:
    world = await start_node_with("a", body)
    await cancel(await start_holder(world, "eve", "a", []))
    budget = world.streams.page_budget
    served = list[str]()
    first = await start_holder(world, "eve", "a", served)
    held_bytes = budget.held_bytes
    second = await start_holder(world, "eve", "a", served)
    await cancel(first)
    assert served == ["a", "a"]
    assert budget.held_bytes == held_bytes > len(body)
    await cancel(second)
    assert budget.held_bytes == 0


async def test_cancelled_task_frees_its_page_despite_a_reference_cycle() -> None:
    world = await start_node_with("a")
    freed = asyncio.Event()

    async def hold() -> None:
        _cycle = asyncio.current_task()
        page = await world.streams.read("a", OffsetSentinel.START)
        assert isinstance(page, Page)
        page.encoded["marker"] = set()  # type: ignore[assignment]
        weakref.finalize(page.encoded["marker"], freed.set)
        await asyncio.Event().wait()

    task = asyncio.create_task(hold())
    await settle()
    await cancel(task)
    assert freed.is_set()
    assert world.streams.page_budget.held_bytes == 0


@pytest.mark.parametrize("body", [HUGE, b"x" * 300_000], ids=["huge", "ordinary"])
async def test_one_principal_cannot_delay_another(body: bytes) -> None:
    world = await start_node_with("abcdefghijz", body)
    served: list[str] = []
    tasks = [await start_holder(world, "eve", path, served) for path in "abcdefghij"]
    assert "j" not in served
    # Eve already waits for the page of "j", which must not make Bob wait with her.
    for path in "zj":
        await cancel(await start_holder(world, "bob", path, served))
        assert path in served
    await cancel(*tasks)
    assert world.streams.page_budget.held_bytes == 0


async def test_waiting_principals_take_turns() -> None:
    world = await start_node_with("abcde")
    served: list[str] = []
    principals = {"a": "eve", "b": "mallory", "c": "eve", "d": "eve", "e": "bob"}
    tasks = {path: await start_holder(world, principal, path, served) for path, principal in principals.items()}
    assert served == ["a", "b"]
    await cancel(tasks["a"])
    await cancel(tasks["c"])
    assert served == ["a", "b", "c", "e"]
    await cancel(*tasks.values())


@pytest.mark.parametrize("size", [1, MIB])
async def test_huge_pages_do_not_delay_ordinary_ones(size: int) -> None:
    world = await hold_budget()
    read = await start_waiting_read(world)
    await world.streams.submit(create("c"))
    await world.streams.submit(append("c", b"y" * size))
    assert await content(world, "c") == b"y" * size
    assert not read.done()
    read.cancel()


async def test_read_fails_if_memory_never_becomes_free() -> None:
    world = await hold_budget()
    with pytest.raises(Overloaded, match="limit: page_bytes"):
        await asyncio.create_task(world.streams.read("b", OffsetSentinel.START))


async def test_cancelled_and_finished_reads_return_their_memory() -> None:
    world = await hold_budget()
    (await start_waiting_read(world)).cancel()
    release_page()
    assert await asyncio.gather(*(content(world, path) for path in "abab")) == [HUGE] * 4
    await settle()
    assert world.streams.page_budget.held_bytes == 0


async def test_waiting_read_notices_deletion() -> None:
    world = await hold_budget()
    read = await start_waiting_read(world)
    await world.streams.submit(Delete("b"))
    release_page()
    assert await read == NotFound()


async def test_waiting_read_notices_trim() -> None:
    world = await hold_budget()
    appended = await world.streams.submit(append("b", b"y"))
    await world.streams.submit(append("b", HUGE))
    assert isinstance(appended, Appended)
    from_start = await start_waiting_read(world)
    await world.driver.group.propose(Trim("b", 2, appended.next_offset.position), 0)
    release_page()
    page = await from_start
    assert isinstance(page, Page)
    assert (page.start, page.bodies) == (appended.next_offset, [HUGE])
