"""Routing by path, and listings that span shards."""

import asyncio
import json
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.interface import OffsetSentinel, Page, StreamInfo, StreamService
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.limits import MAX_LISTING_BYTES
from durable_streams_cluster.http_api.pages import listing
from durable_streams_cluster.routing import router as routing
from durable_streams_cluster.routing.shard_client import QUEUE_TIMEOUT_S
from durable_streams_cluster.service.stream_info import estimate_row_bytes
from tests.support.sharded import running_shards
from tests.support.virtual_time_node import append, create

pytestmark = pytest.mark.loop("virtual")


async def list_pages(streams: StreamService, prefix: str, limit: int, *, descending: bool = False) -> list[list[str]]:
    pages: list[list[str]] = []
    after: str | None = ""
    while after is not None:
        listing = await streams.list_streams(prefix, after, limit, descending=descending)
        assert sum(map(estimate_row_bytes, listing.streams)) <= MAX_LISTING_BYTES
        pages.append([stream.path for stream in listing.streams])
        after = listing.next
    return pages


async def test_any_router_keeps_pipelined_writes_in_order_on_the_owning_shard() -> None:
    async with running_shards(3) as deployment:
        for owner in range(3):
            path = deployment.path_on(owner)
            router = deployment.shards[1].router
            writes = [router.submit(create(path)), *(router.submit(append(path, b"%d" % n)) for n in range(10))]
            for write in writes:
                await write
            for streams in (deployment.shards[owner].local, deployment.shards[2].router):
                page = await streams.read(path, OffsetSentinel.START)
                assert isinstance(page, Page)
                assert page.content == b"0123456789"


async def test_unreachable_shard_makes_only_its_own_streams_unavailable() -> None:
    async with running_shards(3) as deployment:
        router = deployment.shards[0].router
        paths = [deployment.path_on(shard) for shard in range(3)]
        for path in paths:
            await router.submit(create(path))
        deployment.cut(2)
        assert isinstance(await router.head(paths[1]), StreamInfo)
        with pytest.raises(Unavailable):
            await router.head(paths[2])
        with pytest.raises(Unavailable):
            await router.list_streams("", "", 10)


@pytest.mark.parametrize("descending", [False, True])
@pytest.mark.parametrize("limit", [1, 7, 30, 1000])
async def test_listing_has_full_pages_in_byte_order_even_if_one_shard_has_most_streams(
    limit: int, *, descending: bool
) -> None:
    async with running_shards(4) as deployment:
        router = deployment.shards[0].router
        paths = [f"{name}{n}" for name in ("a", "é", "\uffee", "😀") for n in range(5)]
        paths += [f"b/-/{n}" for n in range(50)]
        paths += ["A", "__ds", "__ds0", "a"]
        for write in [router.submit(create(path)) for path in (*paths, "__ds/internal")]:
            await write
        pages = await list_pages(router, "", limit, descending=descending)
        assert [path for page in pages for path in page] == sorted(paths, key=str.encode, reverse=descending)
        assert {len(page) for page in pages[:-1]} <= {limit}


async def test_http_listing_names_the_shard_of_each_stream() -> None:
    async with running_shards(2) as deployment:
        router = deployment.shards[0].router
        paths = [deployment.path_on(shard) for shard in (0, 1)]
        for path in paths:
            await router.submit(create(path))
        rows = json.loads(listing(await router.list_streams("", "", 10)).body)["streams"]
        assert {row["path"]: row["shard"] for row in rows} == {paths[0]: 0, paths[1]: 1}


async def test_listing_omits_nothing_if_pages_end_at_the_byte_limit() -> None:
    async with running_shards(2) as deployment:
        router = deployment.shards[0].router
        metadata = json.dumps({"a": "x" * 4000})
        paths = [f"a/-/{n}" for n in range(260)] + [f"b{n}" for n in range(20)]
        for write in [router.submit(replace(create(path), user_metadata=metadata)) for path in paths]:
            await write
        pages = await list_pages(router, "", 1000)
        assert len(pages) == 2
        assert pages[0] + pages[1] == sorted(paths)


async def test_few_listings_hold_rows_while_a_shard_is_down(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_shards(2) as deployment:
        node = deployment.shards[0]
        count = 5 * routing.MAX_MERGES
        list_locally = Mock(wraps=node.local.list_streams)
        monkeypatch.setattr(node.local, "list_streams", list_locally)
        deployment.cut(1)
        listings = [asyncio.ensure_future(node.router.list_streams("", "", 10)) for _ in range(count)]
        await asyncio.sleep(1)
        assert list_locally.call_count == routing.MAX_MERGES
        await asyncio.sleep(3 * QUEUE_TIMEOUT_S)
        assert [type(task.exception()) for task in listings] == [Unavailable] * count


async def test_listing_under_a_routing_key_needs_only_its_shard() -> None:
    async with running_shards(3) as deployment:
        router = deployment.shards[0].router
        parent = deployment.path_on(1)
        await router.submit(create(f"{parent}/-/draft"))
        deployment.cut(2)
        assert await list_pages(router, f"{parent}/-/", 10) == [[f"{parent}/-/draft"]]
        with pytest.raises(Unavailable):  # This prefix also matches the segment "-x".
            await router.list_streams(f"{parent}/-", "", 10)
