"""Fairness of the state view."""

import asyncio

import pytest
from msgspec.structs import replace

from durable_streams_cluster.features.state.routes import MAX_CONCURRENT_READS, StateView
from durable_streams_cluster.http_api.requests import decode_read
from tests.support.virtual_time_node import create, start_node

pytestmark = pytest.mark.loop("virtual")

EVENT = b'{"type":"t","key":"k","value":{},"headers":{"operation":"upsert"}}'


async def test_small_view_does_not_wait_for_large_ones() -> None:
    world = await start_node()
    for path, count in (("large", 5_000), ("small", 1)):
        body = b",".join([EVENT] * count)
        await world.streams.submit(replace(create(path), content_type="application/json", body=body))
    view, request = StateView(world.streams, world.app.budget, has_remote_data=False), decode_read(b"", {})
    large = [asyncio.ensure_future(view.read("large", request)) for _ in range(2 * MAX_CONCURRENT_READS)]
    await asyncio.sleep(0)
    small = await view.read("small", request)
    assert not any(task.done() for task in large)
    assert {response.body for response in (small, *await asyncio.gather(*large))} == {b"[%b]" % EVENT}
