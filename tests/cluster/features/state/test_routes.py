"""Fairness of the state view."""

import asyncio

import pytest
from msgspec.structs import replace

from durable_streams_cluster.features.state.routes import MAX_CONCURRENT_READS, StateView
from durable_streams_cluster.http_api.requests import decode_read
from tests.support.memory_shares import override_shares
from tests.support.virtual_time_node import create, start_node

pytestmark = pytest.mark.loop("virtual")

EVENT = b'{"type":"t","key":"k","value":{},"headers":{"operation":"upsert"}}'


async def test_small_view_does_not_wait_for_large_ones() -> None:
    world = await start_node()
    for path, count in (("large", 5_000), ("small", 1)):
        body = b",".join([EVENT] * count)
        await world.streams.submit(replace(create(path), content_type="application/json", body=body))
    view = StateView(world.streams, world.app.budget, has_remote_data=False)
    request = decode_read(b"", {})
    large = [asyncio.ensure_future(view.read("large", request)) for _ in range(2 * MAX_CONCURRENT_READS)]
    await asyncio.sleep(0)
    small = await view.read("small", request)
    assert not any(task.done() for task in large)
    assert {response.body for response in (small, *await asyncio.gather(*large))} == {b"[%b]" % EVENT}


async def test_views_of_large_appends_do_not_wait_for_each_others_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a view kept its page while it waited for a permit, whose holders waited for that memory."""
    override_shares(monkeypatch, page_bytes=100_000)
    world = await start_node()
    paths = [f"s{number}" for number in range(3 * MAX_CONCURRENT_READS)]
    body = b",".join([EVENT] * 5000)
    for path in paths:
        await world.streams.submit(replace(create(path), content_type="application/json", body=body))
    view = StateView(world.streams, world.app.budget, has_remote_data=False)
    request = decode_read(b"", {})
    responses = await asyncio.gather(*(view.read(path, request) for path in paths))
    assert {response.body for response in responses} == {b"[%b]" % EVENT}
