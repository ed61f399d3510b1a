"""The cost of an operation must not grow with the stored data, and a slow operation must not block others."""

import asyncio
from collections.abc import Callable

import pytest

from durable_streams_cluster.streams.commands import Append, Command, Create, Fork, Producer
from tests.cluster.replica.harness import Node, append, create
from tests.regression.http_helpers import get, head, long_poll, post, put, response_offset, stream_url, summarize
from tests.support import asgi
from tests.support.virtual_time_node import settle, start_node

pytestmark = pytest.mark.loop("virtual")


def bytes_written(node: Node, command: Command) -> int:
    """Commit a command and return the total number of bytes that it writes to the store."""
    before = len(node.batches)
    node.commit(command)
    return sum(batch.size for batch in node.batches[before:])


def append_from_new_producer(number: int) -> Append:
    return Append("s", "text/plain", b"token", False, None, Producer(f"p{number:05d}", 0, 0))


WORKLOADS: dict[str, Callable[[int], Command]] = {
    "appends": lambda _: append("s", b"token"),
    "producers": append_from_new_producer,
    "forks": lambda number: Create(f"fork-{number:05d}", None, None, None, False, b"", Fork("s", None, 0)),
    "streams": lambda number: create(f"stream-{number:05d}"),
}


@pytest.mark.parametrize("workload", WORKLOADS)
def test_write_size_does_not_grow_with_history(workload: str) -> None:
    """Other servers rewrote the whole producer map or a snapshot, or renamed a file, on every append."""
    node = Node().boot()
    node.commit(create("s"))
    node.commit(append("s", b"first"))
    node.commit(WORKLOADS[workload](0))
    baseline = bytes_written(node, WORKLOADS[workload](1))
    for number in range(2, 1000):
        node.propose(WORKLOADS[workload](number), number)
    node.settle()
    assert bytes_written(node, WORKLOADS[workload](1000)) <= baseline + 16, "only the encoded integers may grow"


async def test_writes_to_many_streams_share_fsyncs() -> None:
    """Servers that need a file or an fsync per stream become slow with thousands of streams."""
    world = await start_node()
    syncs = world.disk.syncs
    await asyncio.gather(*(put(world, f"s{number}", "x") for number in range(1000)))
    await asyncio.gather(*(post(world, f"s{number}", "y") for number in range(1000)))
    assert world.disk.syncs - syncs <= 6
    assert (await get(world, "s999")).body == b"xy"


async def test_read_does_not_write_to_store() -> None:
    """The reference server wrote its metadata on every read."""
    world = await start_node()
    tail = response_offset(await put(world, "s", "one"))
    writes = world.kv.last_seq
    syncs = world.disk.syncs
    for query in ("offset=-1", f"offset={tail}", "offset=now", "offset=now&live=long-poll"):
        for _ in range(10):
            await get(world, "s", query)
    await head(world, "s")
    assert (world.kv.last_seq, world.disk.syncs) == (writes, syncs)


async def test_hung_disk_does_not_block_readers() -> None:
    """Another server held a global lock during each fsync, so a slow disk blocked all streams, including readers."""
    world = await start_node()
    for path in ("s", "t"):
        await put(world, path, path)
    poll = await long_poll(world, "t")
    world.disk.hold = True
    exchange = asgi.parse(f"POST {stream_url('s')}\ncontent-type: text/plain\n\nmore")
    exchange.start(world.app)
    await settle()
    now = world.clock.monotonic_ms()
    for path in ("s", "t"):
        assert summarize(await get(world, path)) == (200, path.encode(), False)
        assert (await head(world, path)).status == 200
    assert world.clock.monotonic_ms() == now
    await poll.finish()
    assert poll.status == 204, "the long-poll must time out normally"
    assert not exchange.done
    world.disk.release()
    await exchange.finish()


async def test_idle_node_acknowledges_after_one_fsync_without_delay() -> None:
    """A server that flushes to object storage every 50 ms adds that delay to each append of a single writer."""
    world = await start_node()
    await put(world, "s", "one")
    now = world.clock.monotonic_ns()
    syncs = world.disk.syncs
    for number in range(10):
        await post(world, "s", str(number))
    assert (world.clock.monotonic_ns(), world.disk.syncs) == (now, syncs + 10)
