"""A node whose shard is read-only or sealed, in virtual time."""

import asyncio

import pytest

from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.streams.commands import Delete, ReplaceMetadata, SetWriteMode, WriteMode
from durable_streams_cluster.streams.outcomes import Appended, WriteModeSet
from tests.support.virtual_time_node import StallingKv, append, content, create, start_node, stream_exists

pytestmark = pytest.mark.loop("virtual")


@pytest.mark.parametrize("mode", [WriteMode.READ_ONLY, WriteMode.SEALED])
async def test_rejects_writes_that_were_admitted_before_the_mode_changed(mode: WriteMode) -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    earlier = world.streams.submit(append("s", b"earlier"))
    world.driver.group.propose(SetWriteMode(mode))
    commands = append("s", b"later"), create("t"), ReplaceMetadata("s", "{}"), Delete("s")
    for later in [world.streams.submit(command) for command in commands]:
        with pytest.raises(Unavailable, match=r"read-only.*nothing was stored"):
            await later
    assert isinstance(await earlier, Appended)
    assert await content(world, "s") == b"earlier"
    assert not await stream_exists(world, "t")


async def test_rejected_writes_do_not_enter_the_log() -> None:
    world = await start_node()
    await world.driver.group.propose(SetWriteMode(WriteMode.READ_ONLY))
    last_index = world.driver.group.last_index
    with pytest.raises(Unavailable, match="read-only"):
        await world.streams.submit(create("s"))
    assert world.driver.group.last_index == last_index


async def test_seal_survives_restart_and_ends_only_with_unseal() -> None:
    world = await start_node(kv := StallingKv())
    await world.driver.group.propose(SetWriteMode(WriteMode.SEALED))
    await world.driver.drain()
    world = await start_node(kv)
    for mode in (WriteMode.READ_ONLY, WriteMode.WRITABLE):
        assert await world.driver.group.propose(SetWriteMode(mode)) == WriteModeSet(WriteMode.SEALED)
    await world.driver.group.propose(SetWriteMode(WriteMode.WRITABLE, unseal=True))
    await world.streams.submit(create("s"))
    assert await stream_exists(world, "s")


async def test_ttl_does_not_run_while_read_only() -> None:
    world = await start_node()
    for path in ("idle", "read"):
        await world.streams.submit(create(path, ttl_s=10))
    await asyncio.sleep(4)
    await world.driver.group.propose(SetWriteMode(WriteMode.READ_ONLY))
    await asyncio.sleep(60)
    await world.streams.expiry.lookup("read", renew=True)
    await world.driver.group.propose(SetWriteMode(WriteMode.WRITABLE))
    await asyncio.sleep(5)
    assert await stream_exists(world, "idle")
    await asyncio.sleep(2)
    assert not await stream_exists(world, "idle")
    assert await stream_exists(world, "read")


async def test_expires_at_applies_after_election_while_read_only() -> None:
    world = await start_node(kv := StallingKv())
    await world.streams.submit(create("s", expires_at_ms=world.driver.group.wall_ms() + 10_000))
    await world.driver.group.propose(SetWriteMode(WriteMode.READ_ONLY))
    await world.driver.drain()
    world = await start_node(kv)
    assert await stream_exists(world, "s")
    await asyncio.sleep(11)
    assert not await stream_exists(world, "s")
