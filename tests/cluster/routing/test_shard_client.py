"""Tests of a shard client and link servers together: order, failover, draining, flow control and calls."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.api.interface import OffsetSentinel, Page, Since, StreamInfo, StreamService, Tail
from durable_streams_cluster.api.page_reservation import release_page
from durable_streams_cluster.api.shards import Method
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import (
    OutcomeUnknown,
    Overloaded,
    OverQuota,
    ShuttingDown,
    StorageError,
    Unavailable,
)
from durable_streams_cluster.common.limits import KIB, MIB, Limits
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.routing import link_requests
from durable_streams_cluster.routing.client_link import DEAD_AFTER_S
from durable_streams_cluster.routing.endpoint import MAX_BACKLOG_BYTES, TICK_S
from durable_streams_cluster.routing.messages import STREAM_WINDOW_BYTES
from durable_streams_cluster.streams.commands import (
    Append,
    Delete,
    RenewLease,
    ReplaceMetadata,
)
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended, Deleted, LeaseNotHeld, MetadataReplaced, NotFound
from tests.cluster.routing.link_fixture import MEMBERS, running_link
from tests.support.link import memory_pipe
from tests.support.virtual_time_node import append, content, create, settle, stream_exists

pytestmark = pytest.mark.loop("virtual")

START = OffsetSentinel.START
ECHO = Method("test.echo", str, str)
CHUNKS = Method("test.chunks", int, bytes)


def now_s() -> float:
    return asyncio.get_running_loop().time()


async def follow(streams: StreamService, path: str, received: bytearray) -> None:
    """Read a stream until it is closed, as the HTTP API does: without timeouts, which would hide lost notifications."""
    at: Offset | OffsetSentinel = START
    with streams.watch(path) as watch:
        while True:
            page = await streams.read(path, at, linearizable=at is START)
            assert isinstance(page, Page)
            received += page.content
            at = page.next
            if page.closed:
                return
            if page.up_to_date:
                assert await watch.wait(1e6)


# --- Requests.


async def test_appends_share_one_frame_while_an_earlier_batch_is_unanswered() -> None:
    async with running_link() as link:
        channel = link.channels["a"]
        channel.delay_s = 0.02
        writes = [link.client.submit(append("s", b"0"))]
        await asyncio.sleep(0.001)
        sent_frames = channel.sent_frames
        for number in range(1, 10):
            writes.append(link.client.submit(append("s", b"%d" % number)))
            await asyncio.sleep(0.001)
        assert channel.sent_frames == sent_frames
        for write in writes:
            assert isinstance(await write, Appended)
        assert channel.sent_frames == sent_frames + 1
        assert await content(link.world, "s") == b"0123456789"


async def test_deferred_append_is_sent_within_a_tick_if_no_result_arrives() -> None:
    async with running_link() as link:
        link.channels["a"].other.delay_s = 4 * TICK_S
        first = link.client.submit(append("s", b"0"))
        await asyncio.sleep(0.001)
        second = link.client.submit(append("s", b"1"))
        await asyncio.sleep(2 * TICK_S)
        assert await content(link.world, "s") == b"01"
        for write in (first, second):
            assert isinstance(await write, Appended)


async def test_large_read_waits_while_other_readers_hold_the_page_budget() -> None:
    async with running_link(Limits(memory_budget=64 * MIB, max_inflight_bytes=16 * MIB)) as link:
        body = bytes(4 * MIB)
        await link.client.submit(append("s", body))
        await link.client.read("s", START)
        waiting = asyncio.create_task(link.client.read("s", START))
        await asyncio.sleep(5)
        assert isinstance(await link.client.read("s", OffsetSentinel.NOW), Page)
        assert not waiting.done()
        release_page()
        page = await waiting
        assert isinstance(page, Page)
        assert page.content == body


async def test_results_equal_those_of_the_local_service() -> None:
    async with running_link() as link:
        client = link.client
        local = link.world.streams
        for body in (b"one", bytes(100 * KIB), b"three"):
            assert isinstance(await client.submit(append("s", body)), Appended)
        assert isinstance(await client.submit(ReplaceMetadata("s", "{}")), MetadataReplaced)
        assert await client.submit(RenewLease("s")) == LeaseNotHeld()
        starts: list[Any] = [START, OffsetSentinel.NOW, Offset(1, 3), Offset(1, 1), Tail(1), Since(0)]
        for at in starts:
            assert await client.read("s", at, limit=2) == await local.read("s", at, limit=2)
        assert await client.head("s") == await local.head("s")
        assert await client.list_streams("", "", 5) == await local.list_streams("", "", 5)
        await client.submit(create("t"))
        assert client.last_stream_id("t") == local.last_stream_id("t")
        assert await client.submit(Delete("s", max_stream_id=0)) == NotFound()
        assert await client.submit(Delete("s")) == Deleted(soft=False)
        assert await client.head("s") == await client.read("s", START) == NotFound()


@pytest.mark.parametrize(
    "error",
    [
        OverQuota("full"),
        Overloaded(Limit.WRITES, "busy", 60),
        BadRequest("body", "is wrong", "code"),
        Unavailable("no"),
    ],
)
async def test_errors_keep_their_type_and_fields(error: Exception) -> None:
    async with running_link() as link:
        link.world.streams.submit = Mock(side_effect=error)  # type: ignore[method-assign]
        with pytest.raises(type(error)) as raised:
            await link.client.submit(append("s"))
        assert (str(raised.value), vars(raised.value)) == (str(error), vars(error))


async def test_writes_of_one_iteration_share_a_frame_and_need_no_task() -> None:
    async with running_link() as link:
        channel = link.channels["a"]
        tasks = asyncio.all_tasks()
        frames = channel.sent_frames, channel.other.sent_frames
        futures = [link.client.submit(append("s")) for _ in range(100)]
        await settle()
        assert asyncio.all_tasks() == tasks
        assert {type(await future) for future in futures} == {Appended}
        assert (channel.sent_frames, channel.other.sent_frames) == (frames[0] + 1, frames[1] + 1)


async def test_rejects_writes_over_the_limit_but_not_heartbeats() -> None:
    async with running_link(replace(Limits(), max_pending_proposals=4)) as link:
        futures = [link.client.submit(append("s")) for _ in range(4)]
        with pytest.raises(Overloaded, match="nothing was stored"):
            link.client.submit(append("s"))
        assert await link.client.submit(RenewLease("s")) == LeaseNotHeld()
        await asyncio.gather(*futures)


# --- Failover.


async def test_prefers_the_leader_and_rarely_retries_an_unreachable_one() -> None:
    async with running_link() as link:
        assert (link.dialed, link.connected) == (["c", "a"], ["a"])
        link.unreachable.add("b")
        link.elect("b")
        await asyncio.sleep(120)
        assert isinstance(await link.client.submit(append("s")), Appended)
        assert link.dialed.count("b") < 15
        link.unreachable.clear()
        await asyncio.sleep(31)
        assert link.connected == ["b"]


@pytest.mark.parametrize("delay_s", [0, 0.1, 0.7])
async def test_drain_neither_fails_nor_reorders_writes(delay_s: float) -> None:
    """With the longest delay, the member stops submitting writes while some are on their way."""
    async with running_link() as link:
        link.channels["a"].delay_s = link.channels["a"].other.delay_s = delay_s
        futures = []
        for number in range(200):
            futures.append(link.client.submit(append("s", b"%d." % number)))
            if number == 20:
                link.servers["a"].drain()
            await asyncio.sleep(0.01)
        await asyncio.gather(*futures)
        assert await content(link.world, "s") == b"".join(b"%d." % number for number in range(200))


async def test_write_that_a_stopping_node_refuses_is_resent_before_later_ones() -> None:
    async with running_link() as link:
        submit = link.world.streams.submit
        refusals = [b"2"]

        def refuse_once(command: Append) -> WriteFuture:
            if command.body in refusals:
                refusals.clear()
                raise ShuttingDown("this node is shutting down")
            return submit(command)

        link.world.streams.submit = refuse_once  # type: ignore[method-assign]
        await asyncio.gather(*(link.client.submit(append("s", body)) for body in (b"1", b"2", b"3")))
        assert await content(link.world, "s") == b"123"


async def test_leaves_a_frozen_member_as_soon_as_another_one_leads() -> None:
    async with running_link() as link:
        link.channels["a"].freeze()
        link.unreachable.add("a")
        link.elect("b")
        started_s = now_s()
        stuck = [link.client.submit(append("s")), link.client.submit(RenewLease("s"))]
        assert isinstance(await link.client.head("s"), StreamInfo)
        assert [type(await write) for write in stuck] == [Appended, LeaseNotHeld]
        assert now_s() - started_s < DEAD_AFTER_S / 2


async def test_short_pause_of_the_leader_fails_nothing() -> None:
    async with running_link() as link:
        channel = link.channels["a"]
        channel.freeze()
        link.unreachable.add("a")
        futures = []
        for body in (b"1", b"2", b"3"):
            futures.append(link.client.submit(append("s", body)))
            await asyncio.sleep(1.2)
        channel.thaw()
        await asyncio.gather(*futures)
        assert (await content(link.world, "s"), link.connected) == (b"123", ["a"])


@pytest.mark.parametrize("fault", ["unreachable", "leaderless"])
async def test_requests_for_an_unavailable_shard_fail_after_the_queue_timeout(fault: str) -> None:
    async with running_link() as link:
        if fault == "unreachable":
            link.unreachable.update(MEMBERS)
            link.channels["a"].sever()
        link.elect("")
        await asyncio.sleep(0.5)
        client = link.client
        started_s = now_s()
        requests = [client.submit(append("s")), client.head("s"), client.read("s", START), client.read("s", START)]
        requests.append(link.calls.call(1, ECHO, "", timeout_s=60))
        errors = await asyncio.gather(*requests, return_exceptions=True)
        assert all(isinstance(error, Unavailable) and "shard 1 is unavailable" in str(error) for error in errors)
        timeout_s = Limits().proposal_timeout_s
        assert timeout_s - 1 < now_s() - started_s < timeout_s + 0.01
        queued = [
            client.submit(append("s", b"later")),
            client.submit(ReplaceMetadata("s", "{}")),
            asyncio.ensure_future(client.head("s")),
        ]
        await asyncio.sleep(timeout_s - 2)
        link.unreachable.clear()
        link.elect("c")
        await asyncio.gather(*queued)
        assert await content(link.world, "s") == b"later"


# --- Live reads.


async def test_live_reader_misses_nothing_across_failovers() -> None:
    async with running_link() as link:
        received = bytearray()
        expected = b""
        reader = asyncio.create_task(follow(link.client, "s", received))
        for step in range(60):
            body = bytes([step]) * (100 * KIB if step % 7 == 0 else 3)
            await link.world.streams.submit(append("s", body))
            expected += body
            leader = link.leader_of["a"]
            if step % 10 == 5:
                (link.channels[leader].sever if step % 20 == 5 else link.channels[leader].freeze)()
                link.elect(MEMBERS[(MEMBERS.index(leader) + 1) % 3])
            await asyncio.sleep(0.3 * (step % 3))
        await link.world.streams.submit(Append("s", None, b"", True, None, None))
        await reader
        assert received == expected


async def test_live_reader_renews_the_ttl_on_every_member() -> None:
    async with running_link() as link:
        await link.client.submit(create("t", ttl_s=4))
        with link.client.watch("t"):
            for leader in MEMBERS:
                link.elect(leader)
                await asyncio.sleep(10)
            assert await stream_exists(link.world, "t")
        await asyncio.sleep(10)
        assert not await stream_exists(link.world, "t")


# --- Flow control.


async def test_large_append_on_a_slow_network_delays_only_its_own_stream() -> None:
    async with running_link() as link:
        await link.client.submit(create("t"))
        link.channels["a"].bytes_per_s = 256 * KIB
        started_s = now_s()
        futures = [link.client.submit(append("s", body)) for body in (bytes(16 * MIB), b"after")]
        await asyncio.sleep(5)
        assert await link.client.submit(RenewLease("s")) == LeaseNotHeld()
        assert isinstance(await link.client.submit(append("t")), Appended)
        assert now_s() - started_s < 8
        outcomes: Any = await asyncio.gather(*futures)
        assert [outcome.next_offset.position for outcome in outcomes] == [16 * MIB, 16 * MIB + 5]


async def test_large_pages_on_a_slow_network_are_bounded_and_delay_nothing_small() -> None:
    async with running_link() as link:
        paths = [f"large{number}" for number in range(10)]
        received = bytearray()
        for path in paths:
            await link.world.streams.submit(create(path))
            await link.world.streams.submit(append(path, bytes(MIB)))
        reader = asyncio.create_task(follow(link.client, "s", received))
        link.channels["a"].other.bytes_per_s = 256 * KIB
        reads = asyncio.gather(*(link.client.read(path, START) for path in paths))
        for count in range(1, 6):
            await link.client.submit(append("s"))
            await asyncio.sleep(2)
            assert len(received) == count
            assert 0 < link.budget.unsent_bytes <= MAX_BACKLOG_BYTES + MIB + KIB
        assert all(isinstance(page, Page) and page.size == MIB for page in await reads)
        reader.cancel()


async def test_slow_repeated_read_does_not_delay_other_responses_after_the_backlog_has_gone() -> None:
    async with running_link() as link:
        read = link.world.streams.read
        read_paths = []
        may_finish = asyncio.Event()

        async def stall_repeated_read(path: str, *args: Any, **kwargs: Any) -> Any:
            if path in read_paths:
                await may_finish.wait()
            read_paths.append(path)
            return await read(path, *args, **kwargs)

        async def chunks(count: int) -> AsyncGenerator[bytes]:
            yield bytes(count)

        for path in ("first", "stalled", "other"):
            await link.world.streams.submit(create(path))
            await link.world.streams.submit(append(path, bytes(MAX_BACKLOG_BYTES)))
        link.world.streams.read = stall_repeated_read  # type: ignore[method-assign,assignment]
        link.handlers.serve_stream(CHUNKS, chunks)
        first, stalled = (asyncio.create_task(link.client.read(path, START)) for path in ("first", "stalled"))
        await first
        async with asyncio.timeout(60):
            assert isinstance(await link.client.read("other", START), Page)
            assert [len(chunk) async for chunk in link.client.stream(CHUNKS, 64 * KIB)] == [64 * KIB]
        assert not stalled.done()
        may_finish.set()
        await stalled


@pytest.mark.parametrize("kind", ["listing", "call"])
async def test_burst_of_small_replies_does_not_close_the_link(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_requests, "MAX_SMALL_REPLY_BYTES", 2 * MAX_BACKLOG_BYTES)
    async with running_link() as link:

        async def pad(request: str) -> str:
            return request.ljust(20 * KIB)

        link.handlers.serve(ECHO, pad)
        for number in range(20):
            await link.world.streams.submit(create(str(number).ljust(1000, "x")))
        channel = link.channels["a"]
        channel.other.delay_s = 0.1
        requests = [
            link.client.list_streams("", "", 20) if kind == "listing" else link.client.call(ECHO, "", timeout_s=60)
            for _ in range(200)
        ]
        errors = [
            each for each in await asyncio.gather(*requests, return_exceptions=True) if isinstance(each, Exception)
        ]
        assert {type(error) for error in errors} == ({Overloaded} if kind == "listing" else set())
        assert not channel.is_closed


async def test_live_reads_at_their_limit_leave_capacity_for_other_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_requests, "MAX_REQUESTS", 1)
    async with running_link() as link:
        await link.client.submit(create("t"))
        with link.client.watch("s"), link.client.watch("t"):
            await asyncio.sleep(1)
            assert link.world.metrics.live_readers["follow"] == 1
            assert isinstance(await link.client.head("s"), StreamInfo)


# --- Calls.


async def test_storage_error_during_a_call_leaves_its_outcome_unknown() -> None:
    async with running_link() as link:

        async def store_and_fail(path: str) -> str:
            await link.world.streams.submit(append(path))
            raise StorageError("failed to read a block")

        link.handlers.serve(ECHO, store_and_fail)
        with pytest.raises(OutcomeUnknown):
            await link.calls.call(1, ECHO, "s", timeout_s=5)


async def test_call_returns_the_response_or_the_error_and_is_never_repeated() -> None:
    async with running_link() as link:
        requests = []

        async def echo(request: str) -> str:
            requests.append(request)
            if request == "invalid":
                raise BadRequest("request", "is invalid")
            await asyncio.sleep(2)
            return request

        with pytest.raises(Unavailable, match="no handler"):
            await link.calls.call(1, ECHO, "early", timeout_s=5)
        link.handlers.serve(ECHO, echo)
        with pytest.raises(BadRequest):
            await link.calls.call(1, ECHO, "invalid", timeout_s=5)
        with pytest.raises(OutcomeUnknown):
            await link.calls.call(1, ECHO, "slow", timeout_s=1)
        link.elect("b")
        assert await link.calls.call(1, ECHO, "moved", timeout_s=5) == "moved"
        asyncio.get_running_loop().call_later(1, link.channels["b"].sever)
        with pytest.raises(OutcomeUnknown):
            await link.calls.call(1, ECHO, "lost", timeout_s=5)
        assert requests == ["invalid", "slow", "moved", "lost"]


@pytest.mark.parametrize("ending", ["complete", "cancel", "sever", "drain"])
async def test_streaming_call_has_backpressure_and_survives_a_leader_change(ending: str) -> None:
    async with running_link() as link:
        produced = []
        finished = asyncio.Event()

        async def chunks(count: int) -> AsyncGenerator[bytes]:
            try:
                for number in range(count):
                    produced.append(number)
                    yield bytes([number]) * (64 * KIB if number % 2 else 1)
            finally:
                finished.set()

        link.handlers.serve_stream(CHUNKS, chunks)
        async with aclosing(link.client.stream(CHUNKS, 100)) as responses:
            assert await anext(responses) == b"\0"
            link.elect("b")
            await asyncio.sleep(10)
            assert len(produced) <= 2 * STREAM_WINDOW_BYTES // (64 * KIB)
            if ending == "complete":
                assert [response[0] async for response in responses] == list(range(1, 100))
            elif ending != "cancel":
                (link.channels["a"].sever if ending == "sever" else link.servers["a"].drain)()
                await asyncio.sleep(1)
                with pytest.raises(Unavailable):
                    _ = [response async for response in responses]
        await finished.wait()
        await asyncio.sleep(1)
        assert link.connected == ["b"]


# --- Invalid input.


@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"\x09\0\0\0\0",
        b"\x04\xff\xff\xff\xff",
        b"\x02\0\0\0\0short fragment",
        b"\x03\0\0\0\0\xc1",
        b"\x01\0\0\0\0\x91\x93\x04\x01\xa1\xff",
        b"\x01\0\0\0\0\x91\x93\x01\x01\x01",
    ],
    ids=["empty", "unknown kind", "false ack", "short fragment", "not msgpack", "invalid UTF-8", "newer hello"],
)
async def test_invalid_frame_closes_only_its_link(frame: bytes) -> None:
    async with running_link() as link:
        attacker, server_end = memory_pipe()
        accepted = link.servers["a"].accept(server_end, link.world.streams)
        attacker.send(frame)
        await accepted.wait_closed()
        assert str(accepted.close_reason).startswith("protocol error")
        assert isinstance(await link.client.submit(append("s")), Appended)
