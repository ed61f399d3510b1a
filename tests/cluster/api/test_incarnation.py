"""Tests that a destructive write reaches the stream that its caller meant, on a node and through a link."""

import asyncio
from unittest.mock import PropertyMock, patch

import pytest

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.api.interface import StreamInfo
from durable_streams_cluster.common.errors import OutcomeUnknown, Unavailable
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.streams.commands import (
    Append,
    Delete,
    LeaseHolder,
    Producer,
    RenewLease,
    ReplaceMetadata,
    SetLifetime,
    Trim,
    WriteCommand,
)
from durable_streams_cluster.streams.outcomes import Appended, Created, Deleted, NotFound
from tests.cluster.routing.link_fixture import running_link
from tests.support.virtual_time_node import World, append, content, create, settle, start_node, stream_exists

pytestmark = pytest.mark.loop("virtual")

CLOSE = Append("s", None, b"", True, None, None)
DESTRUCTIVE = {
    "delete": Delete("s"),
    "close": CLOSE,
    "trim": Trim("s", None, 0),
    "metadata": ReplaceMetadata("s", '{"late":true}'),
    "lifetime": SetLifetime("s", 0, None),
    "lease": RenewLease("s", LeaseHolder("p", 0), 1_000),
    "release": Append("s", "text/plain", b"x", False, None, Producer("p", 0, 0), release_lease=True),
}
destructive_writes = pytest.mark.parametrize("command", DESTRUCTIVE.values(), ids=DESTRUCTIVE)


async def recreate(world: World) -> object:
    """Replace the stream ``s``, and return the metadata of the new one."""
    await world.streams.submit(Delete("s"))
    await world.streams.submit(create("s"))
    return await world.streams.head("s")


@destructive_writes
async def test_write_that_arrives_after_its_link_timed_out_spares_recreated_stream(command: WriteCommand) -> None:
    async with running_link() as link:
        channel = link.channels["a"]
        channel.other.delay_s = 0.1
        write = link.client.submit(command)
        await asyncio.sleep(0.05)
        channel.delay_s = 20  # The request for the binding has arrived, but the write has not been sent.
        with pytest.raises(OutcomeUnknown):
            await write
        recreated = await recreate(link.world)
        late = list[WriteFuture]()
        submit = link.world.streams.submit

        def record(command: WriteCommand) -> WriteFuture:
            late.append(submit(command))
            return late[-1]

        link.world.streams.submit = record  # type: ignore[method-assign]
        await asyncio.sleep(20)
        assert [await future for future in late] == [NotFound()]
        assert await link.world.streams.head("s") == recreated


@destructive_writes
async def test_write_that_a_node_proposes_late_spares_recreated_stream(command: WriteCommand) -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    with patch.object(world.driver.group, "propose", return_value=WriteFuture()) as propose:
        world.streams.submit(command)
        await settle()
    recreated = await recreate(world)
    assert await world.driver.group.propose(*propose.call_args.args) == NotFound()
    assert await world.streams.head("s") == recreated


async def test_write_that_cannot_be_bound_in_time_is_never_sent() -> None:
    async with running_link() as link:
        is_caught_up = asyncio.Event()

        async def read_slowly(path: str) -> int:
            await is_caught_up.wait()
            return link.world.streams.last_stream_id(path)

        link.world.streams.read_last_stream_id = read_slowly  # type: ignore[method-assign]
        with pytest.raises(Unavailable, match=r"did not confirm .* nothing was stored"):
            await link.client.submit(Delete("s"))
        is_caught_up.set()
        assert isinstance(await link.client.submit(append("s")), Appended)


async def test_error_of_the_binding_fails_only_its_write() -> None:
    async with running_link() as link:
        with patch.object(link.world.streams, "read_last_stream_id", side_effect=Unavailable("no leader")):
            delete = link.client.submit(Delete("s"))
            later = link.client.submit(append("s"))
            with pytest.raises(Unavailable, match="no leader"):
                await delete
            assert isinstance(await later, Appended)


async def test_binding_covers_stream_that_the_link_has_not_reported() -> None:
    async with running_link() as link:
        await recreate(link.world)
        assert link.client.last_stream_id("s") < link.world.streams.last_stream_id("s")
        assert await link.client.submit(Delete("s")) == Deleted(soft=False)


async def test_member_of_a_cluster_binds_after_a_read_barrier() -> None:
    world = await start_node()
    is_caught_up = asyncio.Event()
    with (
        patch.object(GroupHandle, "is_sole_voter", PropertyMock(return_value=False)),
        patch.object(world.driver.group, "read_barrier", is_caught_up.wait),
    ):
        delete = world.streams.submit(Delete("s"))
        await settle()
        await world.driver.group.propose(create("s"))  # Another member has acknowledged this before the delete.
        is_caught_up.set()
        assert await delete == Deleted(soft=False)
    assert not await stream_exists(world, "s")


@pytest.mark.parametrize("is_routed", [False, True], ids=["node", "link"])
async def test_pipelined_writes_keep_their_order_across_incarnations(is_routed: bool) -> None:
    async with running_link() as link:
        streams = link.client if is_routed else link.world.streams
        commands = [Delete("s"), create("s"), append("s", b"1"), Delete("s"), create("s"), append("s", b"2"), CLOSE]
        outcomes = [await future for future in [streams.submit(command) for command in commands]]
        assert list(map(type, outcomes)) == [Deleted, Created, Appended, Deleted, Created, Appended, Appended]
        info = await streams.head("s")
        assert isinstance(info, StreamInfo)
        assert (await content(link.world, "s"), info.closed) == (b"2", True)
