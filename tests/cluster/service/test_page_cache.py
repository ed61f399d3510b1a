"""The page cache's size limit, and the sharing of page builds between concurrent readers."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.service import local as service_module
from durable_streams_cluster.service.page_cache import PageCache
from durable_streams_cluster.streams.metadata import StreamRef
from durable_streams_cluster.streams.offsets import START
from tests.support.records import separate_records
from tests.support.virtual_time_node import append, create, start_node

pytestmark = pytest.mark.loop("virtual")

MAX_BYTES = 20_000
SIZES = st.lists(st.tuples(st.integers(0, 5), st.integers(0, 12_000)), max_size=30)


def make_page(size: int) -> Page:
    return Page("1-1", "text/plain", False, START, START, separate_records(b"x" * size), True, False, None, None, {})


@given(SIZES)
def test_cache_respects_size_limit_without_double_counting(puts: list[tuple[int, int]]) -> None:
    cache = PageCache(MAX_BYTES)
    keys = [(StreamRef(1, number), 0, 0, 0, False) for number in range(6)]
    for number, size in puts:
        cache.put(keys[number], make_page(size))
        cached_pages = [entry for key in keys if (entry := cache.get(key)) is not None]
        assert sum(4 * len(cached.bodies[0]) + 512 for cached in cached_pages) <= MAX_BYTES
    cache.put(keys[0], make_page(100))
    assert cache.get(keys[0]) is not None, "a small page must always fit"


async def test_concurrent_readers_share_one_page_build(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service_module, "SLICE_RECORDS", 2)
    world = await start_node()
    await world.streams.submit(create("s"))
    for number in range(9):
        await world.streams.submit(append("s", b"%d" % number))
    readers = [asyncio.ensure_future(world.streams.read("s", OffsetSentinel.START)) for _ in range(20)]
    await asyncio.sleep(0)  # All readers have started, and the first is building the page.
    readers[0].cancel()  # Cancelling the reader that started the build must not affect the others.
    first, *others = [await reader for reader in readers[1:]]
    assert isinstance(first, Page)
    assert b"".join(first.bodies) == b"012345678"
    assert all(other is first for other in others)
