"""Large SSE events are sent in bounded pieces, and their readers hold only what a budget counts."""

import asyncio
import gc
import tracemalloc
from collections.abc import Callable, Iterator

import pytest

from durable_streams_cluster.common.limits import KIB, MIB, Limits
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.http_api import sse
from durable_streams_cluster.http_api.large_event import PIECE_BYTES, PIECES_PER_ITERATION
from durable_streams_cluster.streams.commands import Delete
from tests.regression.http_helpers import sse_data
from tests.support.asgi import Exchange
from tests.support.multiplex import MultiplexedRead
from tests.support.virtual_time_node import World, append, create, start_node

pytestmark = [pytest.mark.slow, pytest.mark.loop("virtual")]

MAX_PIECE_BYTES = PIECE_BYTES + 6 * sse.SLICE_BYTES
MAX_ITERATIONS = 500
StartRead = Callable[[World], Exchange]


def start_sse(world: World) -> Exchange:
    reader = Exchange("GET", b"/v1/stream/s?offset=-1&live=sse", [(b"host", b"h")], [b""])
    reader.start(world.app)
    return reader


def start_multiplexed(world: World) -> Exchange:
    return MultiplexedRead(world.app, "s")


both_read_modes = pytest.mark.parametrize("start_read", [start_sse, start_multiplexed])


@pytest.fixture
def _traced_without_garbage_collector() -> Iterator[None]:
    gc.disable()
    tracemalloc.start()
    yield
    tracemalloc.stop()
    gc.enable()


async def start_node_with_line_feeds(count: int) -> World:
    world = await start_node(limits=Limits(max_unsent_bytes=128 * MIB))
    await world.streams.submit(create("s"))
    await world.streams.submit(append("s", b"\n" * count))
    return world


async def stall_after_first_piece(reader: Exchange) -> None:
    for _ in range(MAX_ITERATIONS):
        await asyncio.sleep(0)
        if b"data:\ndata:" in reader.body:
            reader.paused = True
            return
    pytest.fail("the reader has received no data")


async def leave(reader: Exchange) -> None:
    reader.disconnect()
    await asyncio.sleep(1)
    reader.resume_reading()
    await reader.finish()


@both_read_modes
@pytest.mark.parametrize("count", [64 * KIB, 300 * KIB])
async def test_line_feeds_arrive_complete_in_bounded_pieces(start_read: StartRead, count: int) -> None:
    world = await start_node_with_line_feeds(count)
    reader = start_read(world)
    await asyncio.sleep(1)
    await world.streams.submit(append("s", b"\n" * count))
    await asyncio.sleep(1)
    text = reader.text("s") if isinstance(reader, MultiplexedRead) else sse_data(reader)
    assert text == "\n" * (2 * count)
    assert max(map(len, reader.response_chunks)) <= MAX_PIECE_BYTES
    assert (world.streams.page_budget.held_bytes, world.app.budget.unsent_bytes) == (0, 0)
    await leave(reader)


@both_read_modes
@pytest.mark.usefixtures("_traced_without_garbage_collector")
async def test_stalled_readers_hold_only_the_unencoded_data(start_read: StartRead) -> None:
    world = await start_node_with_line_feeds(16 * MIB)
    baseline_bytes, _ = tracemalloc.get_traced_memory()
    readers = [start_read(world) for _ in range(3)]
    await asyncio.gather(*map(stall_after_first_piece, readers))
    await asyncio.sleep(1)
    assert world.streams.page_budget.held_bytes == 0
    assert world.app.budget.unencoded_bytes == 3 * 16 * MIB
    assert tracemalloc.get_traced_memory()[0] - baseline_bytes < 20 * MIB
    for reader in readers:
        await leave(reader)
        assert len(reader.body) < 2 * MAX_PIECE_BYTES, "the rest must not be encoded for a client that has left"
    assert world.app.budget.unsent_bytes == 0
    assert tracemalloc.get_traced_memory()[0] - baseline_bytes < 4 * MIB


@pytest.mark.parametrize("iterations", range(2, 40, 6))
@pytest.mark.usefixtures("_traced_without_garbage_collector")
async def test_abandoned_multiplexed_read_frees_its_pages(iterations: int) -> None:
    world = await start_node_with_line_feeds(16 * MIB)
    baseline_bytes, _ = tracemalloc.get_traced_memory()
    reader = MultiplexedRead(world.app, *(f"s?offset=-1&limit={limit}" for limit in range(1, 5)))
    for _ in range(iterations):
        await asyncio.sleep(0)
    await reader.close()
    await asyncio.sleep(1)
    reader.response_chunks.clear()
    assert (world.streams.page_budget.held_bytes, world.app.budget.unsent_bytes) == (0, 0)
    assert tracemalloc.get_traced_memory()[0] - baseline_bytes < 4 * MIB


async def test_many_readers_encode_few_pieces_per_event_loop_iteration() -> None:
    world = await start_node_with_line_feeds(64 * KIB)
    readers = [start_sse(world) for _ in range(40)]
    sent_bytes = 0
    for _ in range(MAX_ITERATIONS):
        await asyncio.sleep(0)
        previous_bytes = sent_bytes
        sent_bytes = sum(len(chunk) for reader in readers for chunk in reader.response_chunks)
        assert sent_bytes - previous_bytes <= PIECES_PER_ITERATION * MAX_PIECE_BYTES
    assert sent_bytes > 40 * 6 * 64 * KIB
    await asyncio.gather(*map(leave, readers))


async def test_multiplexed_event_is_completed_before_other_events_even_if_its_stream_is_deleted() -> None:
    world = await start_node_with_line_feeds(300 * KIB)
    await world.streams.submit(create("t"))
    reader = MultiplexedRead(world.app, "t", "s")
    await stall_after_first_piece(reader)
    await world.streams.submit(append("t", b"other"))
    await world.streams.submit(Delete("s"))
    await asyncio.sleep(1)
    reader.resume_reading()
    await asyncio.sleep(1)
    assert (reader.text("s"), reader.text("t")) == ("\n" * (300 * KIB), "other")
    await reader.close()


async def test_counts_a_rejection_when_the_response_budget_ends_a_read() -> None:
    world = await start_node_with_line_feeds(1)
    reader = start_sse(world)
    await asyncio.sleep(1)
    world.app.budget.unsent_bytes += 256 * MIB
    await world.streams.submit(append("s", b"\n" * MIB))
    await reader.finish()
    world.app.budget.unsent_bytes -= 256 * MIB
    assert sse_data(reader) == "\n"
    assert world.metrics.limit_registry.rejections == {Limit.RESPONSE_BYTES: 1}
