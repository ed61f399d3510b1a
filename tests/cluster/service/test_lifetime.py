"""Changes of a stream's lifetime through the driver, service and background tasks, in virtual time."""

import asyncio
import contextlib
from itertools import product

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.api.live_cursor import LiveCursor
from durable_streams_cluster.streams import expiry, state_machine
from durable_streams_cluster.streams.commands import Append, Delete, Fork, SetLifetime, Stamp
from durable_streams_cluster.streams.outcomes import Deleted, LifetimeSet, MetadataVersionMismatch, NotFound
from tests.support.virtual_time_node import WALL_START_MS, append, create, start_node, stream_exists

pytestmark = pytest.mark.loop("virtual")

KINDS = ["ttl", "expiry time", "never"]


def lifetime(kind, seconds):
    """Return the ``(ttl_s, expires_at_ms)`` that end after ``seconds``, for a command at the start of a test."""
    return {"ttl": (seconds, None), "expiry time": (None, WALL_START_MS + seconds * 1000), "never": (None, None)}[kind]


@contextlib.asynccontextmanager
async def running(coroutine):
    task = asyncio.create_task(coroutine)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


@pytest.mark.parametrize(("old", "new", "old_s"), list(product(KINDS, KINDS, [10, 100])))
async def test_new_lifetime_replaces_old_one_without_any_request(old, new, old_s):
    world = await start_node()
    async with running(world.services.background.run()):
        await world.streams.submit(create("s", *lifetime(old, old_s)))
        assert isinstance(await world.streams.submit(SetLifetime("s", *lifetime(new, 30))), LifetimeSet)
        view = world.driver.group.view
        await asyncio.sleep(29)
        assert view.find("s") is not None
        await asyncio.sleep(3)
        assert (view.find("s") is not None) == (new == "never")
        await asyncio.sleep(100)
        assert (view.find("s") is not None) == (new == "never")
        assert not any(view.due_expiries(wall=wall, until_ms=2**62, limit=1) for wall in (False, True))


async def test_ttl_of_closed_stream_counts_from_change():
    world = await start_node()
    await world.streams.submit(create("s"))
    await world.streams.submit(Append("s", None, b"", True, None, None))
    await asyncio.sleep(100)
    await world.streams.submit(SetLifetime("s", 10, None))
    await asyncio.sleep(9.9)
    assert await stream_exists(world, "s")
    await asyncio.sleep(0.1)
    assert not await stream_exists(world, "s")


@pytest.mark.parametrize("kind", KINDS[:2])
async def test_expired_stream_is_not_revived(kind):
    world = await start_node()
    await world.streams.submit(create("s", *lifetime(kind, 10)))
    await asyncio.sleep(10)
    assert await world.streams.submit(SetLifetime("s", None, None)) == NotFound()
    assert not await stream_exists(world, "s")


@pytest.mark.parametrize(("old", "new", "delay_s"), list(product(KINDS[:2], KINDS, [0, 5])))
async def test_expiry_that_was_decided_under_old_lifetime_has_no_effect(old, new, delay_s):
    world = await start_node()
    view = world.driver.group.view
    await world.streams.submit(create("s", *lifetime(old, 10)))
    command = expiry.build_expire(*view.find_live("s"))
    await asyncio.sleep(delay_s)
    stamp = Stamp(world.driver.group.cluster_time_ms() + 10_000, world.driver.group.wall_ms() + 10_000, 2)
    assert isinstance(state_machine.apply(view, command, stamp).outcome, Deleted)
    await world.streams.submit(SetLifetime("s", *lifetime(new, 30)))
    assert not state_machine.apply(view, command, stamp).writes


async def test_expiry_of_ttl_does_not_enforce_new_expiry_time_with_unchecked_clock():
    world = await start_node()
    view = world.driver.group.view
    await world.streams.submit(create("s", ttl_s=10))
    command = expiry.build_expire(*view.find_live("s"))
    await world.streams.submit(SetLifetime("s", *lifetime("expiry time", 30)))
    assert not state_machine.apply(view, command, Stamp(20_000, WALL_START_MS + 3_600_000, 2)).writes


async def test_append_in_flight_does_not_postpone_expiry_time():
    world = await start_node()
    view = world.driver.group.view
    await world.streams.submit(create("s", *lifetime("expiry time", 10)))
    command = expiry.build_expire(*view.find_live("s"))
    await asyncio.sleep(5)
    await world.streams.submit(append("s"))
    for level in (1, 2):
        outcome = state_machine.apply(view, command, Stamp(10_000, WALL_START_MS + 10_000, level)).outcome
        assert isinstance(outcome, Deleted)


async def test_metadata_and_lifetime_change_together_or_not_at_all():
    world = await start_node()
    await world.streams.submit(create("s", ttl_s=10))
    before = await world.streams.head("s")
    command = SetLifetime("s", None, None, '{"kept":true}', before.metadata_version)
    outcome = await world.streams.submit(command)
    after = await world.streams.head("s")
    assert (after.ttl_s, after.user_metadata) == (None, '{"kept":true}')
    assert outcome == LifetimeSet(after.metadata_version)
    for metadata in ("{}", None):
        assert (
            await world.streams.submit(replace(command, ttl_s=1, user_metadata=metadata)) == MetadataVersionMismatch()
        )
        assert await world.streams.head("s") == after
    assert await world.streams.submit(SetLifetime("s", 5, None, None, after.metadata_version)) == outcome


async def test_guards_keep_change_out_of_recreated_stream():
    world = await start_node()
    await world.streams.submit(create("s"))
    stream_id = (await world.streams.head("s")).stream_id
    last_id = world.streams.last_stream_id("s")
    commands = [
        SetLifetime("s", 9, None, expected_stream_id=stream_id),
        SetLifetime("s", 9, None, max_stream_id=last_id),
    ]
    for command in commands:
        assert isinstance(await world.streams.submit(command), LifetimeSet)
    await world.streams.submit(Delete("s"))
    await world.streams.submit(create("s"))
    for command in commands:
        assert await world.streams.submit(command) == NotFound()


async def test_only_later_forks_inherit_change():
    world = await start_node()
    await world.streams.submit(create("s", ttl_s=10))
    await world.streams.submit(create("earlier", fork=Fork("s", None, 0)))
    await world.streams.submit(SetLifetime("s", 99, None))
    await world.streams.submit(create("later", fork=Fork("s", None, 0)))
    assert [(await world.streams.head(path)).ttl_s for path in ("earlier", "later")] == [10, 99]


async def test_repeated_create_is_compared_with_first_request_and_undoes_nothing():
    world = await start_node()
    await world.streams.submit(create("s", ttl_s=10))
    await world.streams.submit(SetLifetime("s", 99, None))
    repeated = await world.streams.submit(create("s", ttl_s=10))
    assert (repeated.existed, repeated.ttl_s) == (True, 99)
    assert (await world.streams.submit(create("s", ttl_s=99))).field == "Stream-TTL"


async def test_cached_page_reports_new_lifetime():
    world = await start_node()
    await world.streams.submit(create("s"))
    await world.streams.submit(append("s"))
    for expected in (lifetime(kind, 10) for kind in KINDS):
        await world.streams.submit(SetLifetime("s", *expected))
        page = await world.streams.read("s", OffsetSentinel.START)
        assert (page.ttl_s, page.expires_at_ms) == expected


async def follow_with_one_task(cursor):
    while isinstance(page := await cursor.read(), Page):
        cursor.advance(page)
        await cursor.wait(push=lambda _: True)


async def follow_with_separate_renewals(cursor):
    async def renew():
        while True:
            await cursor.wait_for_renewal()
            await cursor.renew()

    await cursor.renew()
    async with running(renew()):
        while isinstance(page := await cursor.read(may_renew=False), Page):
            cursor.advance(page)
            await cursor.wait(push=lambda _: True)


@pytest.mark.parametrize("follow", [follow_with_one_task, follow_with_separate_renewals])
@pytest.mark.parametrize("old_ttl_s", [None, 3600])
@pytest.mark.parametrize("with_append", [False, True])
async def test_live_read_keeps_stream_alive_under_shortened_ttl(follow, old_ttl_s, with_append):
    world = await start_node()
    await world.streams.submit(create("s", ttl_s=old_ttl_s))
    with LiveCursor(world.streams, "s", OffsetSentinel.NOW) as cursor:
        async with running(follow(cursor)):
            await asyncio.sleep(10)
            commands = [SetLifetime("s", 2, None), *[append("s")] * with_append]
            await asyncio.gather(*map(world.streams.submit, commands))
            await asyncio.sleep(10)
            assert await stream_exists(world, "s")
    await asyncio.sleep(2)
    assert not await stream_exists(world, "s")
