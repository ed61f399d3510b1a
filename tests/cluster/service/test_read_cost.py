"""A request loads about as many bytes from the store as it returns, however large the stream's appends are."""

import asyncio
from unittest.mock import Mock

import pytest

from durable_streams_cluster.api.interface import BytePosition, OffsetSentinel, Page, ReadStart, Since, Tail
from durable_streams_cluster.common.limits import MIB, RECORD_CHUNK_BYTES
from durable_streams_cluster.service import local
from durable_streams_cluster.service.stream_info import describe_listed_stream
from durable_streams_cluster.streams.commands import Fork
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.outcomes import Appended, Created
from tests.cluster.storage.test_stream_store import CountingKv
from tests.support.virtual_time_node import StallingKv, append, create, start_node

pytestmark = pytest.mark.loop("virtual")

HUGE = b"x" * (4 * MIB - 1) + b"\r"
MAX_WASTED_BYTES = RECORD_CHUNK_BYTES + 4096


class CountingNodeKv(CountingKv, StallingKv):
    """A node's store that counts the bytes that it returns."""


@pytest.mark.parametrize("at", [OffsetSentinel.START, Tail(10), Since(0)])
async def test_chain_of_forks_loads_one_chunk_per_ancestor(at: ReadStart) -> None:
    kv = CountingNodeKv()
    depth = 3
    offset = START
    streams = (await start_node(kv)).streams
    await streams.submit(create("0"))
    for level in range(depth):
        await streams.submit(append(str(level), HUGE))
        kv.value_bytes = 0
        created = await streams.submit(create(str(level + 1), fork=Fork(str(level), offset, 1)))
        assert isinstance(created, Created)
        assert kv.value_bytes < 4096, "the fork point needs only the size of the append"
        offset = created.next_offset
    page = await streams.read(str(depth), at)
    assert isinstance(page, Page)
    assert page.content == b"x" * depth
    assert kv.value_bytes < depth * MAX_WASTED_BYTES


@pytest.mark.parametrize("case", ["before", "after", "tail", "backward"])
async def test_read_next_to_huge_append_does_not_load_it(case: str) -> None:
    kv = CountingNodeKv()
    streams = (await start_node(kv)).streams
    await streams.submit(create("s"))
    ends: list[Offset] = []
    for body in (b"\n", HUGE, b"\n"):
        appended = await streams.submit(append("s", body))
        assert isinstance(appended, Appended)
        ends.append(appended.next_offset)
    starts: dict[str, ReadStart] = {"before": START, "after": ends[1], "tail": Tail(1), "backward": Tail(2, ends[2])}
    kv.value_bytes = 0
    page = await streams.read("s", starts[case])
    assert isinstance(page, Page)
    assert (page.content, page.after_cr) == (b"\n", case != "before")
    assert kv.value_bytes < 2 * MAX_WASTED_BYTES


async def test_finds_end_of_huge_append_without_loading_it() -> None:
    kv = CountingNodeKv()
    streams = (await start_node(kv)).streams
    await streams.submit(create("s"))
    await streams.submit(append("s", HUGE))
    await streams.submit(append("s"))
    kv.value_bytes = 0
    page = await streams.read("s", BytePosition(1))
    assert isinstance(page, Page)
    assert (page.next.position, page.up_to_date) == (len(HUGE), False)
    assert kv.value_bytes < 4096


async def test_few_listings_hold_rows_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    streams = (await start_node()).streams
    paths = "abc"
    for path in paths:
        await streams.submit(create(path))
    describe = Mock(wraps=describe_listed_stream)
    monkeypatch.setattr(local, "describe_listed_stream", describe)
    monkeypatch.setattr(local, "LIST_SLICE", 1)
    listings = [asyncio.ensure_future(streams.list_streams("", "", 10)) for _ in range(10 * local.MAX_LISTINGS)]
    await listings[0]
    assert describe.call_count <= 2 * local.MAX_LISTINGS * len(paths)
    assert {len(listing.streams) for listing in await asyncio.gather(*listings)} == {len(paths)}


async def test_burst_of_short_listings_lets_other_tasks_run() -> None:
    streams = (await start_node()).streams
    await streams.submit(create("a"))
    listings = [asyncio.ensure_future(streams.list_streams("", "", 1)) for _ in range(100)]
    await listings[0]
    assert sum(listing.done() for listing in listings) <= 2 * local.MAX_LISTINGS
    await asyncio.gather(*listings)
