"""The cost of an operation must not grow with the stored data, and a slow operation must not block others."""

import asyncio
from collections.abc import Callable

import pytest

from durable_streams_cluster.streams.commands import Append, Command, Create, Fork, Producer
from tests.cluster.replica.harness import Node, append, create
from tests.regression.http_helpers import get, head, long_poll, offset, post, put, said, target
from tests.support import asgi
from tests.support.virtual_time_node import settle, simulate, started


def written(node: Node, command: Command) -> int:
    """Commit a command and return the total number of bytes that it writes to the store."""
    before = len(node.batches)
    node.done(command)
    return sum(batch.size for batch in node.batches[before:])


def by_producer(number: int) -> Append:
    return Append("s", "text/plain", b"token", False, None, Producer(f"p{number:05d}", 0, 0))


GROWING: dict[str, Callable[[int], Command]] = {
    "appends": lambda _: append("s", b"token"),
    "producers": by_producer,
    "forks": lambda number: Create(f"fork-{number:05d}", None, None, None, False, b"", Fork("s", None, 0)),
    "streams": lambda number: create(f"stream-{number:05d}"),
}


@pytest.mark.parametrize("workload", GROWING)
def test_an_operation_writes_no_more_when_a_thousand_came_before_it(workload: str) -> None:
    """Other servers rewrote the whole producer map or a snapshot, or renamed a file, on every append."""
    node = Node().boot()
    node.done(create("s"))
    node.done(append("s", b"first"))
    node.done(GROWING[workload](0))
    early = written(node, GROWING[workload](1))
    for number in range(2, 1000):
        node.propose(GROWING[workload](number), number)
    node.settle()
    assert written(node, GROWING[workload](1000)) <= early + 16, "only the encoded integers may grow"


def test_a_thousand_streams_are_created_and_appended_to_with_a_few_syncs() -> None:
    """Servers that need a file or an fsync per stream become slow with thousands of streams."""

    async def main() -> None:
        world = await started()
        syncs = world.disk.syncs
        await asyncio.gather(*(put(world, f"s{number}", "x") for number in range(1000)))
        await asyncio.gather(*(post(world, f"s{number}", "y") for number in range(1000)))
        assert world.disk.syncs - syncs <= 6
        assert (await get(world, "s999")).body == b"xy"

    simulate(main)


def test_a_read_writes_nothing() -> None:
    """The reference server wrote its metadata on every read."""

    async def main() -> None:
        world = await started()
        tail = offset(await put(world, "s", "one"))
        writes, syncs = world.kv.last_seq, world.disk.syncs
        for query in ("offset=-1", f"offset={tail}", "offset=now", "offset=now&live=long-poll"):
            for _ in range(10):
                await get(world, "s", query)
        await head(world, "s")
        assert (world.kv.last_seq, world.disk.syncs) == (writes, syncs)

    simulate(main)


def test_a_disk_that_hangs_stops_no_reader() -> None:
    """A plugin held a global lock during each fsync, so a slow disk blocked all streams, including readers."""

    async def main() -> None:
        world = await started()
        for path in ("s", "t"):
            await put(world, path, path)
        poll = await long_poll(world, "t")
        world.disk.hold = True
        exchange = asgi.parse(f"POST {target('s')}\ncontent-type: text/plain\n\nmore")
        exchange.begin(world.app)
        await settle()
        now = world.clock.steady_ms()
        for path in ("s", "t"):
            assert said(await get(world, path)) == (200, path.encode(), False)
            assert (await head(world, path)).status == 200
        assert world.clock.steady_ms() == now
        await poll.finish()
        assert poll.status == 204, "the long-poll must time out normally"
        assert not exchange.done
        world.disk.release()
        await exchange.finish()

    simulate(main)


def test_an_idle_node_answers_after_one_sync_and_no_wait() -> None:
    """A server that flushes to object storage every 50 ms adds that delay to each append of a single writer."""

    async def main() -> None:
        world = await started()
        await put(world, "s", "one")
        now, syncs = world.clock.steady_ns(), world.disk.syncs
        for number in range(10):
            await post(world, "s", str(number))
        assert (world.clock.steady_ns(), world.disk.syncs) == (now, syncs + 10)

    simulate(main)
