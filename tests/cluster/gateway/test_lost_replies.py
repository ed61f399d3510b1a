"""Writes whose reply is lost between a node and the gateway, while another client recreates the stream."""

import asyncio
from collections.abc import Awaitable
from typing import Any
from unittest.mock import patch

import pytest

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.api.interface import StreamInfo
from durable_streams_cluster.common.named_limits import LimitRegistry
from durable_streams_cluster.features.yjs.paths import BINARY, Document
from durable_streams_cluster.features.yjs.writer import UpdateWriter
from durable_streams_cluster.streams.commands import (
    Append,
    Create,
    Delete,
    Fork,
    Producer,
    ReplaceMetadata,
    WriteCommand,
)
from durable_streams_cluster.streams.outcomes import Appended, Deleted, MetadataReplaced, NotFound
from tests.cluster.features.yjs.inline_merger import InlineMerger
from tests.cluster.gateway.fake_channel import GatewayFixture
from tests.cluster.gateway.harness import close, create, delete, running_gateway
from tests.support.virtual_time_node import settle

pytestmark = pytest.mark.loop("virtual")

TEXT = "text/plain"


def batch(seq: int) -> Append:
    return Append("s", TEXT, b"x", False, None, Producer("p", 0, seq))


async def withhold_reply(gateway: GatewayFixture, write: Awaitable[object]) -> asyncio.Future[object]:
    """Let the node apply a write, and return its future. ``lose_reply`` then breaks the connection."""
    submit = gateway.world.streams.submit

    def delay_replies_and_submit(command: WriteCommand) -> WriteFuture:
        gateway.node.method_delays["reply to Link"] = 10  # Not earlier, because a binding needs its reply.
        return submit(command)

    with patch.object(gateway.world.streams, "submit", delay_replies_and_submit):
        future = asyncio.ensure_future(write)
        await asyncio.sleep(1)
    return future


async def lose_reply(gateway: GatewayFixture, future: asyncio.Future[object]) -> Any:
    """Break the connection, and return the result that the gateway then obtains."""
    assert not future.done()
    gateway.node.method_delays.clear()
    gateway.node.abort_calls()
    result = await future
    await settle()
    return result


async def assert_untouched(gateway: GatewayFixture, path: str = "s") -> None:
    info = await gateway.world.streams.head(path)
    assert isinstance(info, StreamInfo)
    assert (info.closed, info.next_offset.position) == (False, 0)


async def test_delete_spares_recreated_stream() -> None:
    async with running_gateway() as gateway:
        future = await withhold_reply(gateway, gateway.streams.submit(Delete("s")))
        await create(gateway)
        assert await lose_reply(gateway, future) == Deleted(soft=False)
        await assert_untouched(gateway)


@pytest.mark.parametrize(
    "commands",
    [[Append("s", None, b"", True, None, None)], [batch(0)], [batch(0), batch(1)]],
    ids=["close", "first batch", "later batch"],
)
async def test_append_spares_recreated_stream(commands: list[Append]) -> None:
    async with running_gateway() as gateway:
        for command in commands[:-1]:
            await gateway.streams.submit(command)
        future = await withhold_reply(gateway, gateway.streams.submit(commands[-1]))
        await delete(gateway)
        await create(gateway)
        assert isinstance(await lose_reply(gateway, future), Appended)
        await assert_untouched(gateway)


@pytest.mark.parametrize("fork", [None, Fork("s", None, 0)], ids=["create", "fork"])
@pytest.mark.parametrize("is_deleted", [False, True])
async def test_create_neither_reports_existing_nor_revives_stream(fork: Fork | None, is_deleted: bool) -> None:
    async with running_gateway() as gateway:
        future = await withhold_reply(gateway, gateway.streams.submit(Create("t", TEXT, None, None, False, b"", fork)))
        if is_deleted:
            await gateway.world.streams.submit(Delete("t"))
        assert not (await lose_reply(gateway, future)).existed
        assert isinstance(await gateway.world.streams.head("t"), NotFound) == is_deleted


async def test_metadata_replacement_does_not_overwrite_later_one() -> None:
    async with running_gateway() as gateway:
        future = await withhold_reply(gateway, gateway.streams.submit(ReplaceMetadata("s", '{"n":1}')))
        await gateway.world.streams.submit(ReplaceMetadata("s", '{"n":2}'))
        assert isinstance(await lose_reply(gateway, future), MetadataReplaced)
        info = await gateway.world.streams.head("s")
        assert isinstance(info, StreamInfo)
        assert info.user_metadata == '{"n":2}'


async def test_stored_batch_is_not_reported_as_rejected_by_closed_stream() -> None:
    async with running_gateway() as gateway:
        await gateway.streams.submit(batch(0))
        future = await withhold_reply(gateway, gateway.streams.submit(batch(1)))
        await close(gateway)
        assert not (await lose_reply(gateway, future)).duplicate


async def test_pipelined_batches_reach_stream_that_another_client_created() -> None:
    async with running_gateway() as gateway:
        await gateway.streams.submit(Delete("s"))
        await create(gateway)
        futures = [gateway.streams.submit(batch(seq)) for seq in range(3)]
        assert [type(await future) for future in futures] == [Appended] * 3


async def test_yjs_update_spares_recreated_document() -> None:
    async with running_gateway() as gateway:
        document = Document("service", "doc")
        node = gateway.world
        create_document = Create(document.log_path, BINARY, None, None, False, b"", None)
        await gateway.streams.submit(create_document)
        writer = UpdateWriter(gateway.streams, InlineMerger(), node.limits, LimitRegistry(), node.clock)  # type: ignore[arg-type]
        future = await withhold_reply(gateway, writer.append(document, {}, b"\x02\x00\x00"))
        await node.streams.submit(Delete(document.log_path))
        await node.streams.submit(create_document)
        assert (await lose_reply(gateway, future)).status == 204
        await assert_untouched(gateway, document.log_path)
