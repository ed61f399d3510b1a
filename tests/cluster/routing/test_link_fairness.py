"""Cancellation, shares and turns across a link."""

import asyncio
from dataclasses import replace

import pytest

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.limits import KIB, MIB, Limits
from durable_streams_cluster.streams.outcomes import Appended
from tests.cluster.routing.link_fixture import running_link
from tests.support.principals import acting_as
from tests.support.virtual_time_node import append, create, settle, start_node

pytestmark = pytest.mark.loop("virtual")

START = OffsetSentinel.START


async def test_node_stops_a_read_when_its_last_caller_leaves(monkeypatch: pytest.MonkeyPatch) -> None:
    readers: list[str | None] = []

    async def hang(*_: object, **__: object) -> None:
        readers.append(current_principal.get())
        try:
            await asyncio.Event().wait()
        finally:
            readers.clear()

    async with running_link() as link:
        monkeypatch.setattr(link.world.streams, "read", hang)
        with acting_as("a"):
            callers = [asyncio.create_task(link.client.read("s", START)) for _ in range(2)]
        for caller in callers:
            await asyncio.sleep(1)
            assert readers == ["a"]
            caller.cancel()
        await asyncio.sleep(1)
        assert not readers


async def test_reply_does_not_wait_for_the_backlog_of_another_principal() -> None:
    async with running_link() as link:
        await link.client.submit(append("s", bytes(512 * KIB)))
        link.channels["a"].other.delay_s = 0.05
        with acting_as("a"):
            flood = [asyncio.create_task(link.client.read("s", START, limit=limit)) for limit in range(1, 21)]
        await settle()
        with acting_as("b"):
            await link.client.read("s", START)
        assert sum(read.done() for read in flood) < len(flood) // 2
        await asyncio.gather(*flood)


async def test_ordinary_page_overtakes_a_huge_one() -> None:
    async with running_link() as link:
        await link.client.submit(append("s", bytes(512 * KIB)))
        await link.client.submit(create("huge"))
        await link.client.submit(append("huge", bytes(8 * MIB)))
        link.channels["a"].other.delay_s = 0.05
        huge = asyncio.create_task(link.client.read("huge", START))
        await asyncio.sleep(0.2)
        ordinary = await link.client.read("s", START)
        assert not huge.done()
        assert [page.size for page in (ordinary, await huge) if isinstance(page, Page)] == [512 * KIB, 8 * MIB]


async def test_appends_of_all_sizes_to_one_stream_stay_in_order() -> None:
    sizes = [3 * MIB, 100 * KIB, 1, 100 * KIB + 1, 3 * MIB + 1, 2]
    async with running_link() as link:
        for rotation in range(len(sizes)):
            writes = [link.client.submit(append("s", bytes(size))) for size in sizes[rotation:] + sizes[:rotation]]
            results = await asyncio.gather(*writes)
            tails = [result.next_offset.position for result in results if isinstance(result, Appended)]
            assert tails == sorted(tails)
            assert len(tails) == len(sizes)


@pytest.mark.parametrize("is_remote", [False, True])
async def test_principal_leaves_writes_in_flight_for_others(is_remote: bool) -> None:
    limits = replace(Limits(), max_append_bytes=64 * KIB, max_inflight_bytes=512 * KIB)
    async with running_link(limits) as link:
        streams = link.client if is_remote else (await start_node(limits=limits)).streams
        command = append("s", bytes(limits.max_append_bytes))
        for _ in range(2):  # The results return the share.
            with acting_as("a"):
                writes = [streams.submit(command) for _ in range(5)]
                with pytest.raises(Overloaded, match="its share"):
                    streams.submit(command)
            with acting_as("b"):
                writes.append(streams.submit(append("s")))
            await asyncio.gather(*writes)
