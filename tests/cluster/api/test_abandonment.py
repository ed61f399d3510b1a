"""Every queue keeps the write of a disconnected client, until that write has waited for a second."""

import asyncio
from types import SimpleNamespace

import pytest

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.http_api.app import CLIENT_KEY
from durable_streams_cluster.resources.proposal_window import MIN_WINDOW_BYTES
from durable_streams_cluster.service.deferred_writes import DeferredWrites
from durable_streams_cluster.streams.commands import Delete
from tests.cluster.http_api.test_write_retries import start_full_node
from tests.cluster.routing.link_fixture import MEMBERS, running_link
from tests.support import asgi
from tests.support.virtual_time_node import append, create, start_node, stream_exists

pytestmark = pytest.mark.loop("virtual")

GONE_CLIENT = SimpleNamespace(disconnected=True)
short_and_long_wait = pytest.mark.parametrize(("wait_s", "is_dropped"), [(0.1, False), (2, True)])


async def was_dropped(write: WriteFuture) -> bool:
    try:
        await write
    except Unavailable as error:
        if "client disconnected" not in str(error):
            raise
        return True
    return False


@short_and_long_wait
async def test_deferred_write_is_dropped_only_after_long_wait(wait_s: float, is_dropped: bool) -> None:
    world = await start_node()
    group = world.driver.group
    write = DeferredWrites(group).defer(create("s"), 1, lambda: asyncio.sleep(wait_s, create("s")), group.propose)
    write.client = GONE_CLIENT
    assert await was_dropped(write) == is_dropped
    assert await stream_exists(world, "s") != is_dropped


async def test_backlog_keeps_new_write() -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    while not world.driver.admission.backlog.writes:
        world.streams.submit(append("s", bytes(MIN_WINDOW_BYTES)))
    write = world.streams.submit(Delete("s"))
    write.client = GONE_CLIENT
    assert not await was_dropped(write)


async def test_maintenance_keeps_new_proposal() -> None:
    world = await start_node()
    write = world.driver.group.propose(create("s"))
    write.client = GONE_CLIENT
    world.driver.admission.maintain()
    assert not await was_dropped(write)


@pytest.mark.parametrize("is_reachable", [True, False])
async def test_router_drops_write_only_after_long_wait(is_reachable: bool) -> None:
    async with running_link() as link:
        if not is_reachable:
            link.unreachable.update(MEMBERS)
            for channel in link.channels.values():
                channel.close()
        write = link.client.submit(Delete("s"))
        write.client = GONE_CLIENT
        assert await was_dropped(write) != is_reachable


@short_and_long_wait
async def test_held_request_is_dropped_only_after_long_wait(wait_s: float, is_dropped: bool) -> None:
    world = await start_full_node()
    request = asgi.parse("DELETE /v1/stream/s\n\n")
    request.start(lambda scope, receive, send: world.app({**scope, CLIENT_KEY: GONE_CLIENT}, receive, send))
    await asyncio.sleep(wait_s)
    world.disk.release()
    await request.finish()
    assert await stream_exists(world, "s") == is_dropped
