"""Tests of tailers: sharing, reconnection, stream lifecycle, lingering and cache limits."""

import asyncio
from unittest.mock import patch

import pytest

from durable_streams_cluster.api.interface import OffsetSentinel
from durable_streams_cluster.common.errors import Unauthenticated, Unavailable
from durable_streams_cluster.common.limits import MIB, Limits
from durable_streams_cluster.resources.page_memory import SSE_EXPANSION
from durable_streams_cluster.routing import tailer
from durable_streams_cluster.routing.tailer import LINGER_S, MAX_CACHE_BYTES, UNREACHABLE_TIMEOUT_S
from durable_streams_cluster.routing.write_queue import TIMEOUT_MARGIN_S
from durable_streams_cluster.streams.commands import SetLifetime
from durable_streams_cluster.streams.offsets import START
from durable_streams_cluster.streams.outcomes import NotFound
from tests.cluster.gateway.harness import (
    append,
    close,
    create,
    delete,
    running_gateway,
    start_readers,
    stop_readers,
)
from tests.cluster.gateway.readers import LiveReader
from tests.support.virtual_time_node import settle

pytestmark = pytest.mark.loop("virtual")

# --- Sharing.


async def test_readers_share_one_upstream_read() -> None:
    async with running_gateway() as gateway:
        await append(gateway, b"first.")
        readers = await start_readers(gateway, 200)
        reads = gateway.node.call_counts["Read"]
        for number in range(20):
            await append(gateway, b"%d." % number)
            await settle()
        assert {live_reader.data for live_reader in readers} == {
            b"first." + b"".join(b"%d." % number for number in range(20))
        }
        assert (gateway.node.call_counts["Follow"], gateway.node.call_counts["Read"] - reads) == (1, 0)
        assert len(gateway.client.tailers) == 1
        pages = {id(page) for live_reader in readers for page in live_reader.pages if page.bodies}
        assert len(pages) == 1 + 20, "readers must share page objects, and with them the cached encodings"
        await stop_readers(*readers)


async def test_tailers_of_all_streams_share_one_call() -> None:
    async with running_gateway() as gateway:
        await create(gateway, "t")
        one = await start_readers(gateway)
        other = await start_readers(gateway, path="t")
        await append(gateway, b"one")
        await append(gateway, b"other", "t")
        await settle()
        assert (one[0].data, other[0].data, gateway.node.call_counts["Link"]) == (b"one", b"other", 1)
        assert len(gateway.client.tailers) == 2
        await stop_readers(*one, *other)


# --- Reconnection.


async def test_resumes_at_last_offset_after_failure() -> None:
    async with running_gateway() as gateway:
        (reader,) = await start_readers(gateway)
        await append(gateway, b"one")
        await settle()
        for number in range(5):
            errors = gateway.client.tailers.follow_errors
            gateway.node.abort_calls()
            await settle()
            assert gateway.client.tailers.follow_errors == errors + 1  # Each retry without a link adds one more.
            await append(gateway, b"%d" % number)
            await asyncio.sleep(3)
        assert reader.data == b"one01234"
        starts = [f"{1:016d}_{position:016d}" for position in range(3, 8)]
        assert gateway.node.follow_offsets == ["now", *starts]
        await stop_readers(reader)


async def test_backs_off_between_attempts() -> None:
    async with running_gateway() as gateway:
        (reader,) = await start_readers(gateway)
        gateway.node.is_reachable = False
        gateway.node.abort_calls()
        await asyncio.sleep(10)
        assert gateway.node.call_counts["Link"] < 17
        gateway.node.is_reachable = True
        await append(gateway, b"x")
        await asyncio.sleep(1.1)
        assert (reader.data, reader.end_reason) == (b"x", None)
        await stop_readers(reader)


async def test_long_partition_fails_readers_until_it_heals() -> None:
    async with running_gateway() as gateway:
        readers = await start_readers(gateway, 3)
        gateway.node.is_reachable = False
        gateway.node.abort_calls()
        await asyncio.sleep(UNREACHABLE_TIMEOUT_S - 0.1)
        assert [live_reader.end_reason for live_reader in readers] == [None] * 3
        await asyncio.sleep(2)
        assert [type(live_reader.end_reason) for live_reader in readers] == [Unavailable] * 3
        gateway.node.is_reachable = True
        reconnected = await start_readers(gateway)
        await append(gateway, b"x")
        await asyncio.sleep(2)
        assert (reconnected[0].data, reconnected[0].end_reason) == (b"x", None)
        await stop_readers(*reconnected)


async def test_not_found_clears_unavailable_error() -> None:
    async with running_gateway() as gateway:
        await start_readers(gateway)
        gateway.node.is_reachable = False
        gateway.node.abort_calls()
        await delete(gateway)
        await asyncio.sleep(UNREACHABLE_TIMEOUT_S + 2)
        with pytest.raises(Unavailable):
            await gateway.streams.read("s", START, linearizable=False)
        gateway.node.is_reachable = True
        await asyncio.sleep(1.1)
        assert await gateway.streams.read("s", START, linearizable=False) == NotFound()


async def test_reader_that_joins_during_partition_fails() -> None:
    async with running_gateway() as gateway:
        (first,) = await start_readers(gateway)
        gateway.node.is_reachable = False
        gateway.node.abort_calls()
        late = LiveReader(gateway.streams)
        await asyncio.sleep(UNREACHABLE_TIMEOUT_S + TIMEOUT_MARGIN_S + 2)
        assert isinstance(first.end_reason, Unavailable)
        assert isinstance(late.end_reason, Unavailable)


async def test_reports_rejected_token_and_retries() -> None:
    async with running_gateway() as gateway:
        (reader,) = await start_readers(gateway)
        with patch.object(gateway.node.handlers, "link", side_effect=Unauthenticated("expired", has_credentials=True)):
            gateway.node.abort_calls()
            await asyncio.sleep(UNREACHABLE_TIMEOUT_S + 2)
        assert isinstance(reader.end_reason, Unavailable)
        assert "rejected this gateway's token" in str(reader.end_reason)
        (reconnected,) = await start_readers(gateway)
        await asyncio.sleep(1.5)
        await append(gateway, b"x")
        await settle()
        assert reconnected.data == b"x"
        await stop_readers(reconnected)


# --- Stream lifecycle.


async def test_close_notifies_readers_and_stops_tailer() -> None:
    async with running_gateway() as gateway:
        for body in (b"", b"last"):
            readers = await start_readers(gateway, 3)
            await close(gateway, body)
            await settle()
            assert [(live_reader.data, live_reader.pages[-1].closed) for live_reader in readers] == [(body, True)] * 3
            await asyncio.sleep(0.1)
            assert len(gateway.client.tailers) == 0
            await delete(gateway)
            await create(gateway)


async def test_close_stops_lingering_tailer() -> None:
    async with running_gateway() as gateway:
        await stop_readers(*await start_readers(gateway))
        assert len(gateway.client.tailers) == 1
        await close(gateway)
        await settle()
        assert len(gateway.client.tailers) == 0


async def test_delete_notifies_readers_and_stops_tailer() -> None:
    async with running_gateway() as gateway:
        readers = await start_readers(gateway, 3)
        await delete(gateway)
        await settle()
        assert [live_reader.end_reason for live_reader in readers] == [NotFound()] * 3
        assert len(gateway.client.tailers) == 0


@pytest.mark.parametrize("before", [b"", b"before"])
async def test_recreated_stream_ends_old_readers(before: bytes) -> None:
    """If both streams are empty, they have the same tail offset."""
    async with running_gateway() as gateway:
        await append(gateway, before) if before else None
        (reader,) = await start_readers(gateway)
        gateway.node.abort_calls()
        await delete(gateway)
        await create(gateway)
        (other,) = await start_readers(gateway)
        await append(gateway, b"new stream")
        await asyncio.sleep(3)
        assert reader.end_reason is not None
        assert reader.data == before
        assert (other.data, other.end_reason) == (b"new stream", None)
        await stop_readers(other)


async def test_follows_stream_created_after_watch_started() -> None:
    async with running_gateway() as gateway:
        assert await gateway.streams.read("t", OffsetSentinel.START) == NotFound()
        with gateway.streams.watch("t"):
            await asyncio.sleep(3)
            await create(gateway, "t")
            (reader,) = await start_readers(gateway, path="t")
            await append(gateway, b"x", "t")
            await asyncio.sleep(2)
            assert reader.data == b"x"
            await stop_readers(reader)


async def test_follows_new_stream_that_replaces_closed_one() -> None:
    """The reader registered with the closed stream's tailer, whose upstream read ended during the first read."""
    async with running_gateway() as gateway:
        await close(gateway)
        gateway.node.method_delays["Read"] = 0.5
        reader = LiveReader(gateway.streams)
        await asyncio.sleep(0.3)
        await delete(gateway)
        await create(gateway)
        await reader.opened.wait()
        gateway.node.method_delays.clear()
        await asyncio.sleep(2)
        assert reader.end_reason is None
        await append(gateway, b"x")
        await asyncio.sleep(2)
        assert reader.data == b"x"
        await stop_readers(reader)
        assert len(gateway.client.tailers) in (0, 1)


async def test_backs_off_while_reader_stays_on_closed_stream() -> None:
    async with running_gateway() as gateway:
        with gateway.streams.watch("s") as watch:
            await settle()
            await close(gateway, b"last")
            await asyncio.sleep(20)
            assert await watch.wait(1)
            assert gateway.node.call_counts["Follow"] < 25
        assert len(gateway.client.tailers) == 0


# --- Lingering.


async def test_lingering_tailer_is_reused() -> None:
    async with running_gateway() as gateway:
        for _ in range(3):
            await stop_readers(*await start_readers(gateway, 2))
            await asyncio.sleep(LINGER_S - 0.1)
        assert gateway.node.call_counts["Follow"] == 1
        await asyncio.sleep(0.2)
        await settle()
        assert (len(gateway.client.tailers), gateway.world.metrics.live_readers["follow"]) == (0, 0)


async def test_limits_number_of_lingering_tailers(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that reads many streams in sequence does not leave an upstream read for each."""
    monkeypatch.setattr(tailer, "MAX_LINGERING_TAILERS", 20)
    async with running_gateway() as gateway:
        for number in range(50):
            await create(gateway, f"p{number}")
            await stop_readers(*await start_readers(gateway, path=f"p{number}"))
        await settle()
        assert len(gateway.client.tailers) == gateway.world.metrics.live_readers["follow"] == 20


async def test_does_not_linger_on_stream_with_ttl() -> None:
    async with running_gateway() as gateway:
        await create(gateway, "t", ttl_s=4)
        (reader,) = await start_readers(gateway, path="t")
        await asyncio.sleep(20)
        assert reader.end_reason is None, "an open read must renew the TTL"
        await stop_readers(reader)
        assert len(gateway.client.tailers) == 0
        await asyncio.sleep(6)
        assert await gateway.streams.read("t", OffsetSentinel.START) == NotFound()


async def test_readers_see_changed_lifetime_and_renew_it() -> None:
    async with running_gateway() as gateway:
        await append(gateway, b"x")
        (reader,) = await start_readers(gateway)
        offset = reader.pages[-1].next
        await append(gateway, b"y")
        for lifetime in [(None, 2**42), (4, None)]:
            await gateway.streams.submit(SetLifetime("s", *lifetime))
            await settle()
            for page in (reader.pages[-1], await gateway.streams.read("s", offset, linearizable=False)):
                assert (page.ttl_s, page.expires_at_ms) == lifetime
        await asyncio.sleep(20)
        assert reader.end_reason is None
        await stop_readers(reader)


async def test_new_ttl_stops_lingering_tailer() -> None:
    async with running_gateway() as gateway:
        await stop_readers(*await start_readers(gateway))
        await gateway.streams.submit(SetLifetime("s", 2, None))
        await asyncio.sleep(3)
        assert await gateway.streams.read("s", OffsetSentinel.START) == NotFound()


async def test_removing_unknown_reader_has_no_effect() -> None:
    """A reader of an earlier, closed stream may unregister late, when the path has a new tailer."""
    async with running_gateway() as gateway:
        pool = gateway.client.tailers
        await stop_readers(*await start_readers(gateway))
        await asyncio.sleep(5)
        pool.remove("s", "unknown reader")
        (reader,) = await start_readers(gateway)
        await asyncio.sleep(LINGER_S)
        assert len(pool) == 1
        await append(gateway, b"x")
        await settle()
        assert reader.data == b"x"
        await stop_readers(reader)


# --- Cache limits.


@pytest.mark.slow
async def test_caches_stay_within_shared_budget() -> None:
    limits = Limits()
    budget_bytes = limits.memory_budget // 8
    async with running_gateway(limits) as gateway:
        pool = gateway.client.tailers
        paths = [f"p{number}" for number in range(60)]
        readers = []
        for path in paths:
            await create(gateway, path)
            readers += await start_readers(gateway, path=path)
        for path in paths:
            for _ in range(3):
                await append(gateway, b"x" * MIB, path)
                await settle()
            sizes = {name: pool.get(name).cache.size for name in paths}  # type: ignore[union-attr]
            assert 2 * sum(sizes.values()) == pool._size <= budget_bytes, "a page counts with its encodings"
            assert sizes[path] == MAX_CACHE_BYTES
        full = [path for path in paths if sizes[path]]
        assert full == paths[-(budget_bytes // (2 * MAX_CACHE_BYTES)) :]
        for path in (full[0], paths[0]):
            await append(gateway, b"x" * MIB, path)
            await settle()
        sizes = {name: pool.get(name).cache.size for name in paths}  # type: ignore[union-attr]
        evicted = [path for path in paths if not sizes[path]]
        assert evicted == [*paths[1 : -len(full)], full[1]], "the least recently updated cache must be evicted"
        assert {len(live_reader.data) for live_reader in readers} == {3 * MIB, 4 * MIB}
        await stop_readers(*readers)


async def test_delivers_append_larger_than_cache() -> None:
    async with running_gateway() as gateway:
        await append(gateway, b"first")
        readers = await start_readers(gateway, 5)
        await append(gateway, b"x" * (MAX_CACHE_BYTES + 1))
        await append(gateway, b"y")
        await asyncio.sleep(0.1)
        assert {live_reader.data[-2:] for live_reader in readers} == {b"xy"}
        assert gateway.client.tailers._size == 1 + 1 + SSE_EXPANSION
        assert gateway.node.call_counts["Read"] <= 2 + 4, "the readers must share their upstream reads"
        await stop_readers(*readers)
