"""Live reads and the leader: when they use a read barrier, and what happens without a leader."""

import asyncio
from typing import Any

import pytest

from durable_streams_cluster.api.interface import OffsetSentinel
from durable_streams_cluster.api.watch import MAX_PAGE_BYTES
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.driver.handle import ISOLATION_TICKS
from durable_streams_cluster.streams.offsets import Offset
from tests.regression.http_helpers import close, last_control_event, long_poll, post, put, sse, sse_data, summarize
from tests.support.asgi import Exchange
from tests.support.virtual_time_node import World, settle, start_node

pytestmark = pytest.mark.loop("virtual")


async def test_read_barrier_is_used_after_timeout_but_not_after_wakeup() -> None:
    """A barrier costs a round trip. A woken reader's data is already local, but a timeout may hide a partition."""
    world = await start_node()
    await put(world, "s", "one")
    linearizable_flags: list[bool] = []
    read = world.streams.read

    async def recording_read(
        path: str,
        at: Offset | OffsetSentinel,
        max_bytes: int | None = None,
        *,
        linearizable: bool = True,
        **options: Any,
    ) -> Any:
        linearizable_flags.append(linearizable)
        return await read(path, at, max_bytes, linearizable=linearizable, **options)

    world.streams.read = recording_read  # type: ignore[method-assign]
    stream = await sse(world, "s")
    poll = await long_poll(world, "s")
    assert linearizable_flags == [True, True]
    await post(world, "s", "x" * MAX_PAGE_BYTES + "two")  # Too large for a notification.
    await settle()
    assert sse_data(stream).endswith("two")
    assert summarize(poll)[1].endswith(b"two")
    assert linearizable_flags == [True, True, False, False]
    await asyncio.sleep(Limits().sse_keepalive_s + 1)
    assert linearizable_flags == [True, True, False, False, True]
    stream.disconnect()
    await stream.finish()


async def test_waiting_readers_are_not_throttled_on_close() -> None:
    """Regression: readers that share a proxy are one host, and were throttled like one client in a polling loop."""
    world = await start_node()
    await put(world, "s", "one")
    polls = [await long_poll(world, "s") for _ in range(12)]
    await close(world, "s")
    await settle()
    assert [summarize(poll) for poll in polls] == [(204, b"", True)] * 12


async def start_live_reads() -> tuple[World, asyncio.Future[None], Exchange, Exchange]:
    """Start a node with its background tasks, an SSE read and a long-poll."""
    world = await start_node()
    await put(world, "s", "one")
    tasks = world.services.background
    return world, asyncio.ensure_future(tasks.run()), await sse(world, "s"), await long_poll(world, "s")


async def test_single_node_keeps_live_reads_open() -> None:
    """A single node is the leader from its first tick, although it has no peer to confirm that."""
    _, background, stream, poll = await start_live_reads()
    await asyncio.sleep(5)
    assert (stream.done, poll.done) == (False, False)
    background.cancel()
    stream.disconnect()
    poll.disconnect()
    await asyncio.gather(stream.finish(), poll.finish())


async def test_leaderless_node_ends_live_reads() -> None:
    world, background, stream, poll = await start_live_reads()
    world.driver.replica.leaderless_ticks = ISOLATION_TICKS - 1
    await asyncio.sleep(2)
    assert not stream.done
    assert not poll.done
    world.driver.replica.leaderless_ticks = ISOLATION_TICKS
    await asyncio.sleep(2)
    assert stream.done
    assert last_control_event(stream)["streamNextOffset"]
    assert poll.status == 204
    background.cancel()
