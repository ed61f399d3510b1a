"""The ``appends`` read view reports the offsets, time and message count of each append, wherever it is stored."""

import asyncio
import json
from datetime import datetime
from typing import Any

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.features.console.appends import MAX_MESSAGES, AppendLister, AppendsQuery, read_view
from durable_streams_cluster.http_api.requests import decode_read
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.streams.commands import Append, Compact, CompactedRecord, Fork
from durable_streams_cluster.streams.offsets import START
from durable_streams_cluster.streams.outcomes import Appended
from tests.cluster.cold_tier.harness import ColdNode, start_cold_node
from tests.support.packing import pack
from tests.support.sharded import ShardNode, running_shards
from tests.support.virtual_time_node import create

pytestmark = pytest.mark.loop("virtual")

JSON = "application/json"


async def get_view(node: ShardNode, path: str, offset: str = "-1") -> Response:
    request = decode_read(f"view=appends&offset={offset}".encode(), {})
    return await read_view(node.local, AppendLister(node.local, node.group).list_appends, path, request)


async def list_appends(node: ShardNode, path: str, offset: str = "-1") -> Any:
    return json.loads((await get_view(node, path, offset)).body)


async def append_json(node: ShardNode, path: str, body: bytes) -> str:
    outcome = await node.local.submit(Append(path, JSON, body, False, None, None))
    assert isinstance(outcome, Appended)
    return str(outcome.next_offset)


@pytest.mark.parametrize("shard_count", [1, 2])
async def test_lists_inherited_and_own_appends_of_fork(shard_count: int) -> None:
    async with running_shards(shard_count, background=False) as deployment:
        paths = sorted((f"s{number}" for number in range(20)), key=deployment.slots.shard_of)
        source = paths[0]
        fork = paths[-1]
        first = deployment.shards[0]
        last = deployment.shards[-1]
        await first.local.submit(replace(create(source), content_type=JSON))
        start_s = first.world.clock.wall_ms() / 1000
        ends = list(await asyncio.gather(append_json(first, source, b'"a,b"'), append_json(first, source, b"1,[2,3]")))
        await asyncio.sleep(10)
        ends.append(await append_json(first, source, b"4"))
        await last.local.submit(replace(create(fork, fork=Fork(source, None, 0)), content_type=None))
        await asyncio.sleep(10)
        ends.append(await append_json(last, fork, b"5,6,7"))

        appends = await list_appends(last, fork)

        assert [append["offset"] for append in appends] == [str(START), *ends[:-1]]
        assert [append["nextOffset"] for append in appends] == ends
        assert [append["messages"] for append in appends] == [1, 2, 1, 3]
        ages_s = [datetime.fromisoformat(append["time"]).timestamp() - start_s for append in appends]
        assert ages_s == pytest.approx([0, 0, 10, 20], abs=1)
        assert await list_appends(last, fork, ends[0]) == appends[1:]
        assert await list_appends(last, fork, ends[-1]) == []


async def test_lists_only_appends_that_survived_compaction() -> None:
    async with running_shards(1, background=False) as deployment:
        [node] = deployment.shards
        await node.local.submit(replace(create("s"), content_type=JSON))
        ends = [await append_json(node, "s", body) for body in (b"1", b"2,3", b"4", b"5")]
        ref = node.group.view.find("s")
        assert ref is not None
        await node.group.propose(Compact("s", ref.id, 0, (CompactedRecord(4, b"3", 1500),), 5, base_prefix_id=0), 0)

        survivor, newest = await list_appends(node, "s")

        time = "1970-01-01T00:00:01.500Z"
        assert survivor == {"offset": str(START), "nextOffset": ends[1], "time": time, "messages": 1}
        assert newest["nextOffset"] == ends[3]


@pytest.mark.parametrize("storage", ["packed", "bucket"])
async def test_list_is_unchanged_after_data_moves(storage: str) -> None:
    async def list_from(node: ColdNode, offset: str) -> Any:
        request = decode_read(f"view=appends&offset={offset}".encode(), {})
        response = await read_view(node.streams, AppendLister(node.streams, node.group).list_appends, "s", request)
        return json.loads(response.body)

    node = await start_cold_node()
    ends = await node.write("s", 5)
    await asyncio.sleep(10)
    ends += await node.write("s", 5)
    original = await list_from(node, "-1")
    assert original[0]["time"] < original[-1]["time"]
    await (pack(node.group, "s") if storage == "packed" else node.offload())
    ends += await node.write("s", 1)
    uncached = await node.copy()
    node.bucket.requests.clear()

    appends = await list_from(uncached, "-1")

    assert appends[:-1] == original
    assert [append["nextOffset"] for append in appends] == [str(end) for end in ends]
    assert await list_from(uncached, str(ends[2])) == appends[3:]
    assert (node.bucket.requests["get"] > 0) == (storage == "bucket")


async def test_ends_list_at_message_limit() -> None:
    async with running_shards(1, background=False) as deployment:
        [node] = deployment.shards
        await node.local.submit(replace(create("s"), content_type=JSON))
        end = await append_json(node, "s", b"0," * MAX_MESSAGES + b"0")
        await append_json(node, "s", b"1")

        response = await get_view(node, "s")

        assert [append["messages"] for append in json.loads(response.body)] == [MAX_MESSAGES + 1]
        assert (b"stream-next-offset", end.encode()) in response.headers


async def test_rejects_missing_stream() -> None:
    async with running_shards(1, background=False) as deployment:
        [node] = deployment.shards
        assert (await get_view(node, "missing")).status == 404
        with pytest.raises(Unavailable, match="deleted"):
            await AppendLister(node.local, node.group).list_appends(AppendsQuery("missing", START))
