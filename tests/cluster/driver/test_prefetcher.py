"""Prefetching on RocksDB: once a node has restarted, its event loop reads nothing from disk for a request."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.interface import Listing, OffsetSentinel, Page, Tail
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import ShuttingDown, Unavailable
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.config.prefix_policies import parse_policies
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.features.subscriptions.index import SubscriptionIndex
from durable_streams_cluster.features.subscriptions.pacer import Pacer
from durable_streams_cluster.features.subscriptions.patterns import Pattern
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.routing.calls import SingleShardCalls
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.service.retention import RetentionManager
from durable_streams_cluster.service.segment_server import Query, ReadRecords, SegmentServer
from durable_streams_cluster.storage.prefetch import Plan, plan_stream
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.streams.commands import Delete, Fork, LeaseTerms, Producer, Trim
from durable_streams_cluster.streams.metadata import InheritedSegment, StreamRef
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended, Created
from tests.cluster.replica.harness import make_single_replica
from tests.support.virtual_time_node import append, create, new_driver, start_driver

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not Path("/proc/thread-self/io").exists(), reason="needs Linux's I/O accounting"),
]

PATHS = [f"chats/{number:03}" for number in range(100)]
APPENDS_PER_STREAM = 20
APPEND_BYTES = 2_000
HANG_TIMEOUT_S = 20
MAX_BLOCKING_BYTES = 40_000
"""Without prefetching, each stream costs at least one block of 16 KiB. With it, a few seeks start at a file's end."""

Operation = Callable[[LocalStreamService, str], Awaitable[object]]


@asynccontextmanager
async def running_node(directory: Path) -> AsyncIterator[tuple[Driver, LocalStreamService]]:
    kv = RocksKv.open(directory, memory_budget=64 * MIB)
    clock = SystemClock()
    driver = new_driver(make_single_replica(kv, Now(clock.monotonic_ms(), clock.wall_ms())), kv, clock)
    try:
        yield driver, await start_driver(driver)
        await driver.drain()
    finally:
        assert driver.close()


async def store_history(directory: Path, **create_options: Any) -> list[StreamRef]:
    async with running_node(directory) as (driver, streams):
        await asyncio.gather(*(streams.submit(replace(create(path), **create_options)) for path in PATHS))
        for _ in range(APPENDS_PER_STREAM):
            await asyncio.gather(*(streams.submit(append(path, os.urandom(APPEND_BYTES))) for path in PATHS))
        return [ref for path in PATHS if (ref := driver.group.view.find(path)) is not None]


@contextmanager
def count_bytes_read() -> Iterator[Callable[[], int]]:
    """Yield a function that returns the bytes that this thread has read from files and sockets since."""
    counters = Path(f"/proc/self/task/{threading.get_native_id()}/io")

    def total() -> int:
        return int(counters.read_text().split()[1])

    before = total()
    yield lambda: total() - before


async def read_from_offset(streams: LocalStreamService, path: str) -> object:
    info = await streams.head(path)
    return await streams.read(path, Offset(info.next_offset.generation, 5 * APPEND_BYTES))  # type: ignore[union-attr]


OPERATIONS: dict[str, Operation] = {
    "read": lambda streams, path: streams.read(path, OffsetSentinel.START),
    "read from an offset": read_from_offset,
    "read the last messages": lambda streams, path: streams.read(path, Tail(3)),
    "head": lambda streams, path: streams.head(path),
    "append": lambda streams, path: streams.submit(append(path)),
    "create": lambda streams, path: streams.submit(create(f"{path}/new")),
    "fork": lambda streams, path: streams.submit(create(f"{path}/fork", fork=Fork(path, None, 0))),
    "delete": lambda streams, path: streams.submit(Delete(path)),
    "list": lambda streams, path: streams.list_streams("", path, 5),
    "list in descending order": lambda streams, path: streams.list_streams("", f"{path}/", 5, descending=True),
}


@pytest.mark.parametrize("name", OPERATIONS)
async def test_event_loop_reads_nothing_from_disk(name: str, tmp_path: Path) -> None:
    await store_history(tmp_path)
    async with running_node(tmp_path) as (_, streams):
        with count_bytes_read() as bytes_read:
            for path in PATHS[::5]:
                result = await OPERATIONS[name](streams, path)
                assert not isinstance(result, Page) or result.records
                assert not isinstance(result, Listing) or result.streams
            assert bytes_read() < MAX_BLOCKING_BYTES


@pytest.mark.parametrize("descending", [False, True])
async def test_listing_reads_only_the_metadata_of_each_stream(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, descending: bool
) -> None:
    async with running_node(tmp_path) as (driver, streams):
        await asyncio.gather(*(streams.submit(create(path)) for path in PATHS))
        await streams.submit(Delete(PATHS[0]))
        await streams.submit(create(PATHS[0]))
        expected = await streams.list_streams("chats/", "", len(PATHS), descending=descending)
        view = driver.group.view
        view.switch_epoch(view.epoch)  # This clears the caches.
        get = Mock(wraps=view._kv.get)
        monkeypatch.setattr(view._kv, "get", get)
        assert await streams.list_streams("chats/", "", len(PATHS), descending=descending) == expected
        assert get.call_count == len(PATHS)


async def test_first_append_of_a_producer_reads_nothing_from_disk(tmp_path: Path) -> None:
    paths = PATHS[:10]
    async with running_node(tmp_path) as (_, streams):
        for path in paths:
            await streams.submit(create(path))
            producers = (Producer(os.urandom(100).hex(), 0, 0) for _ in range(500))  # They fill several blocks.
            await asyncio.gather(*(streams.submit(replace(append(path), producer=each)) for each in producers))
    async with running_node(tmp_path) as (_, streams):
        with count_bytes_read() as bytes_read:
            for path in paths:
                await streams.head(path)
                outcome = await streams.submit(replace(append(path), producer=Producer("8", 0, 0)))
                assert isinstance(outcome, Appended)
            assert bytes_read() < MAX_BLOCKING_BYTES


async def test_leader_renews_ttls_for_a_follower_without_reading_from_disk(tmp_path: Path) -> None:
    await store_history(tmp_path, ttl_s=3600)
    async with running_node(tmp_path) as (_, streams):
        with count_bytes_read() as bytes_read:
            assert await streams.expiry.before_remote_read(renew_paths=PATHS[:50], check_paths=PATHS[50:])
            assert bytes_read() < MAX_BLOCKING_BYTES


async def test_renewals_are_pruned_without_reading_from_disk(tmp_path: Path) -> None:
    refs = await store_history(tmp_path, ttl_s=3600)
    async with running_node(tmp_path) as (_, streams):
        streams.expiry._renewed = dict.fromkeys(refs, 0)  # As if the streams had left the caches since they were read.
        with count_bytes_read() as bytes_read:
            await streams.expiry.prune_renewals()
            assert bytes_read() < MAX_BLOCKING_BYTES
        assert list(streams.expiry._renewed) == refs


async def test_new_leader_finds_leases_without_reading_from_disk(tmp_path: Path) -> None:
    await store_history(tmp_path, lease=LeaseTerms(60_000))
    async with running_node(tmp_path) as (_, streams):
        with count_bytes_read() as bytes_read:
            await streams.leases._begin_term()
            await streams.leases._run_round()
            assert bytes_read() < MAX_BLOCKING_BYTES


async def test_retention_trims_without_reading_from_disk(tmp_path: Path) -> None:
    await store_history(tmp_path)
    async with running_node(tmp_path) as (driver, streams):
        retention = RetentionManager(driver.group, parse_policies("chats/ retain-bytes=20KiB"), streams.inherited)
        with count_bytes_read() as bytes_read:
            await retention.run_round()
            assert bytes_read() < MAX_BLOCKING_BYTES
        assert all((stream := driver.group.view.find_live(path)) and stream[1].head for path in PATHS)


async def test_subscription_pattern_is_scanned_without_reading_from_disk(tmp_path: Path) -> None:
    await store_history(tmp_path)
    async with running_node(tmp_path) as (driver, streams):
        index = SubscriptionIndex(driver.group, streams, SingleShardCalls(), Pacer())
        with count_bytes_read() as bytes_read:
            found = [path async for path in index.matching_paths(Pattern("chats/*"), None) if index.lookup_local(path)]
            assert bytes_read() < MAX_BLOCKING_BYTES
        assert found == PATHS


async def test_segment_is_served_to_another_shard_without_reading_from_disk(tmp_path: Path) -> None:
    refs = await store_history(tmp_path)
    size = APPENDS_PER_STREAM * APPEND_BYTES
    async with running_node(tmp_path) as (driver, streams):
        server = SegmentServer(driver.group, streams.cold, AsyncMock())
        with count_bytes_read() as bytes_read:
            for ref in refs[::5]:
                query = Query(InheritedSegment(ref, 0, size), 0, ref.id, ReadRecords(0, size, size, APPENDS_PER_STREAM))
                assert (await server.answer(query)).size == size
            assert bytes_read() < MAX_BLOCKING_BYTES


async def test_replica_waits_for_commands_that_were_not_prefetched(tmp_path: Path) -> None:
    await store_history(tmp_path)
    async with running_node(tmp_path) as (driver, _):
        with count_bytes_read() as bytes_read:
            driver._ready_loop._hooks.prepare = lambda command, _: (command,)  # type: ignore[method-assign, union-attr]
            outcomes = await asyncio.gather(*(driver.group.propose(append(path)) for path in PATHS))
            assert all(isinstance(outcome, Appended) for outcome in outcomes)
            assert bytes_read() < MAX_BLOCKING_BYTES


async def test_writes_keep_their_order_while_one_waits_for_the_disk(tmp_path: Path) -> None:
    await store_history(tmp_path)
    async with running_node(tmp_path) as (_, streams):
        source = PATHS[0]
        fork = replace(create("fork"), fork=Fork(source, None, 0))
        commands = [append(source, b"1"), fork, append(source, b"2"), append("fork", b"3")]
        outcomes = await asyncio.gather(*map(streams.submit, commands))
        assert [type(outcome) for outcome in outcomes] == [Appended, Created, Appended, Appended]
        for path, end in ((source, b"12"), ("fork", b"13")):
            page = await streams.read(path, OffsetSentinel.START)
            assert isinstance(page, Page)
            assert page.content[APPENDS_PER_STREAM * APPEND_BYTES :] == end


async def test_read_succeeds_if_the_stream_is_trimmed_to_its_offset_while_it_waits_for_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store_history(tmp_path)
    async with running_node(tmp_path) as (driver, streams):
        path = PATHS[50]
        await driver.group.prefetcher.load(plan_stream(driver.group.view, path))
        stream = driver.group.view.find_live(path)
        assert stream is not None
        offset = stream[1].offset_at(5 * APPEND_BYTES)

        async def trim_instead_of_loading(_plan: Plan) -> None:
            monkeypatch.undo()
            await streams.submit(Trim(path, None, offset.position, offset.generation))

        monkeypatch.setattr(driver.group.prefetcher, "load", trim_instead_of_loading)
        page = await streams.read(path, offset)
        assert driver.group.view.meta(stream[0]) != stream[1], "the read must have waited for the disk"
        assert isinstance(page, Page)
        assert len(page.content) == APPENDS_PER_STREAM * APPEND_BYTES - offset.position


async def test_requests_that_wait_for_the_disk_fail_cleanly_when_the_node_stops(tmp_path: Path) -> None:
    await store_history(tmp_path)
    async with running_node(tmp_path) as (driver, streams):
        reads = [asyncio.ensure_future(streams.read(path, OffsetSentinel.START)) for path in PATHS]
        await asyncio.sleep(0)
        assert driver.close()
        async with asyncio.timeout(HANG_TIMEOUT_S):
            results = await asyncio.gather(*reads, return_exceptions=True)
        assert all(isinstance(result, Unavailable) for result in results)
        assert driver.failure is None
        assert not any(thread.is_alive() for thread in driver._disk._readers)


async def test_drain_ends_when_its_last_write_has_waited_for_the_disk(tmp_path: Path) -> None:
    await store_history(tmp_path)
    async with running_node(tmp_path) as (driver, streams):
        write = streams.submit(append(PATHS[0]))
        async with asyncio.timeout(HANG_TIMEOUT_S):
            await driver._ready_loop.drain(2 * HANG_TIMEOUT_S)
        with pytest.raises(ShuttingDown):
            await write


async def test_cached_path_does_not_count_as_a_cached_stream(tmp_path: Path) -> None:
    await store_history(tmp_path)
    async with running_node(tmp_path) as (driver, _):
        view = driver.group.view
        assert view.find(PATHS[0]) is not None  # A plan that stops at the metadata has done this.
        assert not view.is_warm_append(append(PATHS[0]))
        await driver.group.prefetcher.load(plan_stream(view, PATHS[0]))
        assert view.is_warm_append(append(PATHS[0]))
