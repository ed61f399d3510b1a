"""Positions are 64 bits wide everywhere. The tests simulate large streams by inserting a gap into the store."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import ColumnFamily, Kv, WriteBatch
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.records import Record
from tests.cluster.storage.crashes import reopen
from tests.regression.disk_node import run_disk_node
from tests.regression.http_helpers import (
    delete,
    get,
    head,
    last_control_event,
    long_poll,
    post,
    put,
    response_offset,
    sse,
    sse_data,
    summarize,
)
from tests.regression.test_forks import forked_from_header, key_prefixes
from tests.support.virtual_time_node import settle, start_node

pytestmark = pytest.mark.loop("virtual")

TAILS = [2**31 - 1, 2**31, 2**32 - 1, 2**32, 3 * 2**30, 2**53 + 1]
PRODUCER = ("producer-id: p", "producer-epoch: 0")


def extend_with_gap(kv: Kv, path: str, tail: int) -> None:
    """Modify a stopped node's store so that the stream ends at byte ``tail`` with the record "end"."""
    view = StreamReader(kv)
    ref = view.find(path)
    meta = view.meta(ref) if ref is not None else None
    assert ref is not None
    assert meta is not None
    batch = WriteBatch()
    batch.put(
        ColumnFamily.DATA,
        keys.record(ref.slot, 0, ref.id, tail),
        codecs.encode_record(meta.touched_at, meta.appended_wall_ms, Record(tail, b"end")),
    )
    batch.put(ColumnFamily.DATA, keys.meta(ref.slot, 0, ref.id), codecs.encode_meta(replace(meta, tail=tail)))
    kv.write(batch)


async def read_offset_format(node: Any) -> Callable[[int], str]:
    """Return a function that formats a position of the stream as an offset."""
    generation, _ = response_offset(await head(node, "s")).split("_")
    return lambda position: f"{generation}_{position:016d}"


async def exercise_stream(node: Any, tail: int) -> None:
    """Append, read, wait and fork at positions after the gap."""
    offset_at = await read_offset_format(node)
    assert response_offset(await head(node, "s")) == offset_at(tail)
    assert summarize(await get(node, "s", f"offset={offset_at(tail)}")) == (200, b"", False)
    poll = await long_poll(node, "s", offset_at(tail))
    stream = await sse(node, "s", offset_at(tail))
    response = await post(node, "s", "two", *PRODUCER, "producer-seq: 0")
    assert (response.status, response_offset(response)) == (200, offset_at(tail + 3))
    await poll.finish()
    await settle()
    assert (poll.body, response_offset(poll)) == (b"two", offset_at(tail + 3))
    assert (sse_data(stream), last_control_event(stream)["streamNextOffset"]) == ("two", offset_at(tail + 3))
    stream.disconnect()
    await stream.finish()
    assert (
        await put(node, "f", " own", forked_from_header("s"), f"stream-fork-offset: {offset_at(tail)}")
    ).status == 201
    fork_headers = (f"stream-fork-offset: {offset_at(tail)}", "stream-fork-sub-offset: 2")
    assert (await put(node, "g", "", forked_from_header("s"), *fork_headers)).status == 201
    assert (await get(node, "s", f"offset={offset_at(tail + 9)}")).header(b"stream-next-offset") == offset_at(
        tail + 9
    ).encode()
    assert (await get(node, "s", f"offset={offset_at(tail + 1)}")).status == 400


async def verify_stream(node: Any, tail: int) -> None:
    """Check the state that ``exercise_stream`` left. The check must also pass after a restart."""
    offset_at = await read_offset_format(node)
    assert response_offset(await head(node, "s")) == offset_at(tail + 3)
    assert (await get(node, "s")).body == b"oneendtwo"
    assert (await get(node, "s", f"offset={offset_at(3)}")).body == b"endtwo"
    assert (await get(node, "s", f"offset={offset_at(tail)}")).body == b"two"
    assert (await get(node, "f")).body == b"oneend own"
    assert response_offset(await head(node, "f")).endswith(f"_{tail + 4:016d}")
    assert (await get(node, "g", f"offset={offset_at(tail)}")).body == b"tw"
    retry = await post(node, "s", "two", *PRODUCER, "producer-seq: 0")
    assert (retry.status, response_offset(retry)) == (204, offset_at(tail + 3))


@pytest.mark.parametrize("tail", TAILS)
async def test_stream_works_beyond_2_gib(tail: int) -> None:
    """The reference server used 31-bit positions, so a restart reset the tail to 0 and reads returned nothing."""
    world = await start_node()
    await put(world, "s", "one")
    extend_with_gap(world.kv, "s", tail)
    world = await start_node(world.kv)
    await exercise_stream(world, tail)
    await verify_stream(world, tail)
    restarted = await start_node(world.kv)
    await verify_stream(restarted, tail)
    for path in "sfg":
        await delete(restarted, path)
    assert key_prefixes(restarted) == [b"G"]


@pytest.mark.loop("asyncio")
async def test_stream_works_beyond_2_gib_on_disk(tmp_path: Path) -> None:
    """RocksDB keys contain the position, so repeat the test on disk."""
    tail = 2**53 + 1
    async with run_disk_node(tmp_path / "node") as node:
        await put(node, "s", "one")
    kv = reopen(tmp_path / "node")
    extend_with_gap(kv, "s", tail)
    kv.close()
    async with run_disk_node(tmp_path / "node") as node:
        await exercise_stream(node, tail)
    async with run_disk_node(tmp_path / "node") as node:
        await verify_stream(node, tail)


async def test_rejects_content_length_beyond_2_gib() -> None:
    """If the length overflows, a large body is mistaken for a small one."""
    world = await start_node()
    await put(world, "s", "one")
    for length in (2**31, 2**32 + 1, 2**63, 2**64 + 1):
        assert (await post(world, "s", "x", f"content-length: {length}")).status == 413
        assert (await put(world, "t", "x", f"content-length: {length}")).status == 413
    assert (await get(world, "s")).body == b"one"
    assert (await head(world, "t")).status == 404
