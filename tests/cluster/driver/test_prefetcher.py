"""Prefetching on RocksDB: once a node has restarted, its event loop reads nothing from disk for a request."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.interface import Listing, OffsetSentinel, Page, Tail
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.streams.commands import Delete, Fork
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended, Created
from tests.cluster.replica.harness import make_single_replica
from tests.support.virtual_time_node import append, create, new_driver, start_driver

pytestmark = pytest.mark.skipif(not Path("/proc/thread-self/io").exists(), reason="needs Linux's I/O accounting")

PATHS = [f"chats/{number:03}" for number in range(100)]
APPENDS_PER_STREAM = 20
APPEND_BYTES = 2_000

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


async def store_history(directory: Path) -> None:
    async with running_node(directory) as (_, streams):
        await asyncio.gather(*(streams.submit(create(path)) for path in PATHS))
        for _ in range(APPENDS_PER_STREAM):
            await asyncio.gather(*(streams.submit(append(path, os.urandom(APPEND_BYTES))) for path in PATHS))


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
            # Without prefetching, each operation reads at least one block of 16 KiB. A few seeks start at a file's end.
            assert bytes_read() < 40_000


async def test_replica_waits_for_commands_that_were_not_prefetched(tmp_path: Path) -> None:
    await store_history(tmp_path)
    async with running_node(tmp_path) as (driver, _):
        with count_bytes_read() as bytes_read:
            driver._ready_loop._hooks.prepare = lambda command, _: (command,)  # type: ignore[method-assign, union-attr]
            outcomes = await asyncio.gather(*(driver.group.propose(append(path)) for path in PATHS))
            assert all(isinstance(outcome, Appended) for outcome in outcomes)
            assert bytes_read() < 40_000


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
