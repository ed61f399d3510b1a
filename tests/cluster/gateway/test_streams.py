"""Tests of a gateway's stream service: read coalescing, write order and admission limits."""

import asyncio
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.api.interface import OffsetSentinel, Page, Since, Tail
from durable_streams_cluster.common.errors import OutcomeUnknown, Overloaded, Unavailable
from durable_streams_cluster.common.limits import MIB, Limits, transfer_time_s
from durable_streams_cluster.streams.commands import FIXED_FIELD_BYTES, Append, Create, Delete
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.outcomes import Appended, Created, Deleted, NotFound, StreamClosed
from tests.cluster.gateway.fake_channel import GatewayFixture
from tests.cluster.gateway.harness import running_gateway
from tests.cluster.gateway.readers import LiveReader
from tests.support.virtual_time_node import append, content, create, settle

pytestmark = pytest.mark.loop("virtual")


def start_read(gateway: GatewayFixture, offset: Offset | OffsetSentinel = OffsetSentinel.START) -> asyncio.Task[Any]:
    return asyncio.ensure_future(gateway.streams.read("s", offset))


async def test_write_timeout_allows_for_bytes_in_flight() -> None:
    async with running_gateway() as gateway:
        loop = asyncio.get_running_loop()
        elapsed_s = []
        started_s = loop.time()
        with patch.object(gateway.world.streams, "submit", side_effect=lambda _: WriteFuture()):
            for future in [gateway.streams.submit(append("s", bytes(size))) for size in (1, 4 * MIB, 1)]:
                with pytest.raises(OutcomeUnknown):
                    await future
                elapsed_s.append(loop.time() - started_s)
        assert elapsed_s[0] < Limits().proposal_timeout_s + 4
        assert elapsed_s[1] > transfer_time_s(4 * MIB)


# --- Reads.


async def test_coalesces_concurrent_identical_reads() -> None:
    async with running_gateway() as gateway:
        gateway.node.method_delays["Read"] = 1
        first = start_read(gateway)
        await settle()
        others = [start_read(gateway) for _ in range(50)]
        await asyncio.gather(first, *others)
        assert gateway.node.call_counts["Read"] == 2
        pages = {id(task.result()) for task in others}
        assert len(pages) == 1
        assert id(first.result()) not in pages
        other_offsets = [start_read(gateway, OffsetSentinel.NOW), start_read(gateway, START)]
        await asyncio.gather(*other_offsets)
        assert gateway.node.call_counts["Read"] == 4


async def test_coalesces_only_reads_with_equal_start_and_limit() -> None:
    async with running_gateway() as gateway:
        for body in (b"a", b"b", b"c"):
            await gateway.world.streams.submit(append("s", body))
        reads = [(Tail(1), None), (Tail(2), None), (Tail(2), 1), (Since(-(2**63)), None)]
        pages: Any = await asyncio.gather(*(gateway.streams.read("s", at, limit=limit) for at, limit in reads * 5))
        assert [page.content for page in pages] == [b"c", b"bc", b"b", b"abc"] * 5
        assert gateway.node.call_counts["Read"] == len(reads)


async def test_read_never_joins_request_already_in_flight() -> None:
    """A read that is already in flight could miss a write that the caller has seen acknowledged."""
    async with running_gateway() as gateway:
        gateway.node.method_delays["reply to Read"] = 1
        before = start_read(gateway)
        await settle()
        await gateway.world.streams.submit(append("s", b"one"))
        later = [start_read(gateway), start_read(gateway)]
        assert (await before).bodies == []
        await settle()
        await gateway.world.streams.submit(append("s", b"two"))
        last = [start_read(gateway), start_read(gateway)]
        assert [(await task).bodies for task in later] == [[b"one"]] * 2
        assert [(await task).bodies for task in last] == [[b"one", b"two"]] * 2
        assert gateway.node.call_counts["Read"] == 3


async def test_read_started_as_response_arrives_is_not_stale() -> None:
    """Cover every loop iteration between the end of one read and the start of the queued one."""
    async with running_gateway() as gateway:
        for iterations in range(12):
            gateway.node.method_delays["reply to Read"] = 1
            first = start_read(gateway)
            await settle()
            queued = start_read(gateway)
            first.add_done_callback(lambda _: None)
            await asyncio.sleep(0.999999999)
            for _ in range(iterations):
                await asyncio.sleep(0.0000000001)
            await gateway.world.streams.submit(append("s", b"%x" % iterations))
            written = await content(gateway.world, "s")
            last = start_read(gateway)
            assert b"".join((await last).bodies) == written
            await queued
            await settle()
            assert (gateway.client._reads._inflight, len(gateway.client._reads._next_reads)) == ({}, 0)


async def test_cancelling_one_waiter_does_not_cancel_shared_read() -> None:
    async with running_gateway() as gateway:
        gateway.node.method_delays["Read"] = 1
        tasks = [start_read(gateway) for _ in range(6)]
        await settle()
        for task in (tasks[0], tasks[1], tasks[3]):
            task.cancel()
        await asyncio.wait(tasks)
        assert [task.cancelled() for task in tasks] == [True, True, False, True, False, False]
        abandoned = [start_read(gateway), start_read(gateway)]
        await settle()
        for task in abandoned:
            task.cancel()
        await asyncio.sleep(3)


async def test_shared_read_failure_affects_only_current_waiters() -> None:
    async with running_gateway() as gateway:
        gateway.node.is_reachable = False
        gateway.node.abort_calls()
        await settle()
        failing = [start_read(gateway) for _ in range(3)]
        await asyncio.wait(failing)
        assert [type(task.exception()) for task in failing] == [Unavailable] * 3
        abandoned = start_read(gateway)
        await settle()
        abandoned.cancel()
        await asyncio.sleep(60)
        gateway.node.is_reachable = True
        assert isinstance(await start_read(gateway), Page)


async def test_reader_ahead_of_tailer_gets_remaining_data() -> None:
    async with running_gateway() as gateway:
        await gateway.world.streams.submit(append("s", b"a" * MIB))
        early = LiveReader(gateway.streams)
        await settle()
        gateway.node.method_delays["Follow"] = 5
        gateway.node.abort_calls()
        await gateway.world.streams.submit(append("s", b"b" * MIB))
        late = LiveReader(gateway.streams)
        await asyncio.sleep(1)
        assert [(page.bodies[0][:1], page.up_to_date) for page in late.pages] == [(b"a", False), (b"b", True)]
        assert early.data == b"a" * MIB
        await asyncio.sleep(5)
        assert early.data == late.data
        assert gateway.node.call_counts["Read"] == 3
        await early.stop()
        await late.stop()


async def test_only_non_linearizable_reads_use_tail_cache() -> None:
    async with running_gateway() as gateway:
        await gateway.world.streams.submit(append("s", b"zero"))
        reader = LiveReader(gateway.streams)
        await settle()
        await gateway.world.streams.submit(append("s", b"one"))
        await settle()
        reads = gateway.node.call_counts["Read"]
        zero, one = (reader.pages[number].next for number in (0, -1))
        for offset in (zero, one):
            assert isinstance(await gateway.streams.read("s", offset, linearizable=False), Page)
        assert gateway.node.call_counts["Read"] == reads
        for offset in (OffsetSentinel.START, OffsetSentinel.NOW, START):
            assert isinstance(await gateway.streams.read("s", offset, linearizable=False), Page)
        assert isinstance(await gateway.streams.read("s", one), Page)
        assert gateway.node.call_counts["Read"] == reads + 4
        await reader.stop()


# --- Writes.

TEXT = "text/plain"


async def test_writes_keep_submission_order() -> None:
    async with running_gateway() as gateway:
        streams = gateway.streams
        for round_ in range(3):
            futures = [
                streams.submit(Create("t", TEXT, None, None, False, b"first", None)),
                streams.submit(append("t", b"second")),
                streams.submit(Append("t", None, b"", True, None, None)),
                streams.submit(append("t", b"never")),
                streams.submit(Delete("t")),
                streams.submit(append("t", b"gone")),
                streams.submit(Create("t", TEXT, None, None, False, b"again", None)),
                streams.submit(append("t", b"!")),
                streams.submit(Delete("t")),
            ]
            kinds = [type(await future) for future in futures]
            expected = [Created, Appended, Appended, StreamClosed, Deleted, NotFound, Created, Appended, Deleted]
            assert kinds == expected, round_
        assert gateway.node.call_counts["Link"] == 1


async def test_rejects_writes_over_inflight_limits() -> None:
    limits = replace(Limits(), max_append_bytes=1000, max_inflight_bytes=8000, max_pending_proposals=4)
    async with running_gateway(limits) as gateway:
        streams = gateway.client
        futures = [streams.submit(append("s", body)) for body in (b"x" * 1000, b"x" * 900, b"y")]
        assert streams.pending_writes == 3
        with pytest.raises(Overloaded, match="nothing was stored"):
            streams.submit(append("s", b"z" * (8001 - streams.inflight_bytes - FIXED_FIELD_BYTES)))
        futures.append(streams.submit(Delete("nothing")))
        with pytest.raises(Overloaded):
            streams.submit(Delete("nothing"))
        with pytest.raises(Overloaded):
            streams.submit(create("t"))
        assert [type(await future) for future in futures] == [Appended, Appended, Appended, NotFound]
        assert (streams.pending_writes, streams.inflight_bytes) == (0, 0)
        large_write = streams.submit(append("s", b"z" * 7900))
        with pytest.raises(Overloaded):
            streams.submit(append("s", b"z"))
        assert isinstance(await large_write, Appended)


async def test_unreachable_cluster_reports_nothing_stored() -> None:
    async with running_gateway() as gateway:
        gateway.node.is_reachable = False
        gateway.node.abort_calls()
        await settle()
        futures = [gateway.streams.submit(append("s")), gateway.streams.submit(create("t"))]
        for future in futures:
            with pytest.raises(Unavailable, match="nothing was stored"):
                await future
        gateway.node.is_reachable = True
        assert isinstance(await gateway.streams.submit(append("s")), Appended)
        assert await content(gateway.world, "s") == b"x"
