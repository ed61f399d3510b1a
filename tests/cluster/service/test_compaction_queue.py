"""Scheduling of compactions."""

import asyncio

import pytest

from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.service.compaction_queue import MIN_BACKOFF_S, CompactionQueue
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from tests.support.virtual_time_node import append, create, settle, start_node

pytestmark = pytest.mark.loop("virtual")


async def test_large_stream_does_not_delay_small_one() -> None:
    world = await start_node()
    started = list[str]()

    async def compact(path: str, _ref: StreamRef, _meta: StreamMeta) -> None:
        started.append(path)
        await asyncio.sleep(60)

    queue = CompactionQueue("test", world.driver.group, compact)
    running = asyncio.ensure_future(queue.run())
    for path, size in (("large", MIB), ("small", 1)):
        await world.streams.submit(create(path))
        await world.streams.submit(append(path, bytes(size)))
        queue.add(path)
        await settle()
    assert started == ["large", "small"]
    queue.add("large")
    await settle()
    assert started == ["large", "small"], "a stream is never compacted twice at once"
    await asyncio.sleep(61)
    assert started == ["large", "small", "large"]
    running.cancel()


async def test_failing_stream_backs_off_while_others_continue() -> None:
    world = await start_node()
    compacted = list[str]()

    async def compact(path: str, _ref: StreamRef, _meta: StreamMeta) -> None:
        if path == "bad":
            raise ValueError("invalid content")
        compacted.append(path)

    queue = CompactionQueue("test", world.driver.group, compact)
    running = asyncio.ensure_future(queue.run())
    for path in ("bad", "good"):
        await world.streams.submit(create(path))
    for _ in range(8):
        queue.add("bad")
        queue.add("good")
        await asyncio.sleep(MIN_BACKOFF_S * 0.99)
    assert compacted == ["good"] * 8
    assert world.metrics.background_task_errors == {("test", "failed"): 4}, "after 0, 1, 3 and 7 delays"
    assert not world.fatal
    running.cancel()
