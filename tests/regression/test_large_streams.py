"""Positions are 64 bits wide everywhere. The tests simulate large streams by inserting a gap into the store."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import Family, Kv, WriteBatch
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.view import Record
from tests.cluster.storage.crashes import reopen
from tests.regression.disk_node import serving_from
from tests.regression.http_helpers import control, data, delete, get, head, long_poll, offset, post, put, said, sse
from tests.regression.test_forks import fork_of, kinds
from tests.support.virtual_time_node import settle, simulate, started

TAILS = [2**31 - 1, 2**31, 2**32 - 1, 2**32, 3 * 2**30, 2**53 + 1]
PRODUCER = ("producer-id: p", "producer-epoch: 0")


def plant(kv: Kv, path: str, tail: int) -> None:
    """Modify a stopped node's store so that the stream ends at byte ``tail`` with the record "end"."""
    view = StreamReader(kv)
    ref = view.find(path)
    meta = view.meta(ref) if ref is not None else None
    assert ref is not None
    assert meta is not None
    batch = WriteBatch()
    batch.put(
        Family.DATA, keys.record(ref.slot, 0, ref.id, tail), codecs.encode_record(meta.touched_at, Record(tail, b"end"))
    )
    batch.put(Family.DATA, keys.meta(ref.slot, 0, ref.id), codecs.encode_meta(replace(meta, tail=tail)))
    kv.write(batch)


def at(position: int) -> str:
    return f"{1:016d}_{position:016d}"


async def use(node: Any, tail: int) -> None:
    """Append, read, wait and fork at positions after the gap."""
    assert offset(await head(node, "s")) == at(tail)
    assert said(await get(node, "s", f"offset={at(tail)}")) == (200, b"", False)
    poll, stream = await long_poll(node, "s", at(tail)), await sse(node, "s", at(tail))
    answer = await post(node, "s", "two", *PRODUCER, "producer-seq: 0")
    assert (answer.status, offset(answer)) == (200, at(tail + 3))
    await poll.finish()
    await settle()
    assert (poll.body, offset(poll)) == (b"two", at(tail + 3))
    assert (data(stream), control(stream)["streamNextOffset"]) == ("two", at(tail + 3))
    stream.leave()
    await stream.finish()
    assert (await put(node, "f", " own", fork_of("s"), f"stream-fork-offset: {at(tail)}")).status == 201
    cut = (f"stream-fork-offset: {at(tail)}", "stream-fork-sub-offset: 2")
    assert (await put(node, "g", "", fork_of("s"), *cut)).status == 201
    assert (await get(node, "s", f"offset={at(tail + 9)}")).header(b"stream-next-offset") == at(tail + 9).encode()
    assert (await get(node, "s", f"offset={at(tail + 1)}")).status == 400


async def check(node: Any, tail: int) -> None:
    """Check the state that ``use`` left. The check must also pass after a restart."""
    assert offset(await head(node, "s")) == at(tail + 3)
    assert (await get(node, "s")).body == b"oneendtwo"
    assert (await get(node, "s", f"offset={at(3)}")).body == b"endtwo"
    assert (await get(node, "s", f"offset={at(tail)}")).body == b"two"
    assert (await get(node, "f")).body == b"oneend own"
    assert offset(await head(node, "f")).endswith(f"_{tail + 4:016d}")
    assert (await get(node, "g", f"offset={at(tail)}")).body == b"tw"
    again = await post(node, "s", "two", *PRODUCER, "producer-seq: 0")
    assert (again.status, offset(again)) == (204, at(tail + 3))


@pytest.mark.parametrize("tail", TAILS)
def test_a_stream_goes_on_beyond_two_gibibytes(tail: int) -> None:
    """The reference server used 31-bit positions, so a restart reset the tail to 0 and reads returned nothing."""

    async def main() -> None:
        world = await started()
        await put(world, "s", "one")
        plant(world.kv, "s", tail)
        world = await started(world.kv)
        await use(world, tail)
        await check(world, tail)
        again = await started(world.kv)
        await check(again, tail)
        for path in "sfg":
            await delete(again, path)
        assert kinds(again) == [b"G"]

    simulate(main)


def test_a_stream_goes_on_beyond_two_gibibytes_on_disk(tmp_path: Path) -> None:
    """RocksDB keys contain the position, so repeat the test on disk."""
    tail = 2**53 + 1

    async def main() -> None:
        async with serving_from(tmp_path / "node") as node:
            await put(node, "s", "one")
        kv = reopen(tmp_path / "node")
        plant(kv, "s", tail)
        kv.close()
        async with serving_from(tmp_path / "node") as node:
            await use(node, tail)
        async with serving_from(tmp_path / "node") as node:
            await check(node, tail)

    asyncio.run(main())


def test_a_body_beyond_two_gibibytes_is_refused_by_its_length() -> None:
    """If the length overflows, a large body is mistaken for a small one."""

    async def main() -> None:
        world = await started()
        await put(world, "s", "one")
        for length in (2**31, 2**32 + 1, 2**63, 2**64 + 1):
            assert (await post(world, "s", "x", f"content-length: {length}")).status == 413
            assert (await put(world, "t", "x", f"content-length: {length}")).status == 413
        assert (await get(world, "s")).body == b"one"
        assert (await head(world, "t")).status == 404

    simulate(main)
