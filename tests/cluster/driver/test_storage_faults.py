"""Driver behavior with an unreadable store, long write stalls and restarts."""

import asyncio
import logging
from collections.abc import Iterator

import pytest

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.common.errors import OutcomeUnknown, StorageError, Unavailable
from durable_streams_cluster.common.ids import Index
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.driver import driver as driver_module
from durable_streams_cluster.driver.ready_loop import STALL_RETRY_S
from durable_streams_cluster.storage.kv import ColumnFamily
from durable_streams_cluster.streams.commands import Append, Delete
from tests.support.virtual_time_node import (
    StallingKv,
    World,
    append,
    content,
    create,
    settle,
    simulate,
    start_node,
    stream_exists,
)

pytestmark = pytest.mark.loop("virtual")


class UnreadableKv(StallingKv):
    """A store whose reads also fail once ``broken`` is set."""

    def get(self, family: ColumnFamily, key: bytes) -> bytes | None:
        if self.broken:
            raise StorageError("block checksum mismatch in 000012.sst")
        return super().get(family, key)

    def scan(
        self, family: ColumnFamily, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        if self.broken:
            raise StorageError("block checksum mismatch in 000012.sst")
        return super().scan(family, start, end, reverse=reverse)


@pytest.mark.parametrize("operation", ["read", "head"])
async def test_read_error_stops_node_without_leaking_details(operation: str) -> None:
    world = await start_node(UnreadableKv())
    world.kv.broken = True
    request = {
        "read": lambda: world.streams.read("s", OffsetSentinel.START),
        "head": lambda: world.streams.head("s"),
    }[operation]
    with pytest.raises(Unavailable) as raised:
        await request()
    assert "checksum" not in str(raised.value)
    assert len(world.fatal) == 1


@pytest.mark.leaves_work_unfinished
async def test_write_to_unreadable_store_gets_no_response() -> None:
    world = await start_node(UnreadableKv())
    world.kv.broken = True
    appended = asyncio.ensure_future(world.driver.group.propose(append("s")))
    await settle()
    assert len(world.fatal) == 1
    assert not appended.done(), "the write may be in the log, so it must not be reported as failed"
    appended.cancel()


async def test_long_stall_warns_once_and_times_out_writes(caplog: pytest.LogCaptureFixture) -> None:
    world = await start_node(limits=Limits(proposal_timeout_s=2.0, drain_timeout_s=3.0))
    await world.streams.submit(create("s"))
    world.disk.hold = True
    appended = asyncio.ensure_future(world.streams.submit(append("s")))
    await settle()
    world.kv.stalls = 1_000_000
    world.disk.release()
    await asyncio.sleep(1)
    world.driver.fail_overdue_requests()
    assert not appended.done()
    await asyncio.sleep(1.5)
    world.driver.fail_overdue_requests()
    with pytest.raises(OutcomeUnknown):
        await appended
    assert sum(record.levelno == logging.WARNING for record in caplog.records) == 1
    await world.driver.drain()


async def test_watch_wakes_for_stream_recreated_during_read() -> None:
    world = await start_node()
    await world.streams.submit(create("s", ttl_s=1))
    await asyncio.sleep(5)
    with world.streams.watch("s") as watch:
        reading = asyncio.ensure_future(world.streams.read("s", OffsetSentinel.NOW))
        await world.streams.submit(create("s"))
        page = await reading
        await watch.wait(0)
        await world.streams.submit(append("s", b"new"))
        assert await watch.wait(10), "an append after the read should wake the watch"
        assert isinstance(page, Page)


async def test_ttl_expires_despite_repeated_crashes() -> None:
    kv = StallingKv()
    world = await start_node(kv)
    await world.streams.submit(create("s", ttl_s=60))
    for _ in range(9):
        task = asyncio.ensure_future(world.services.background.run())
        await asyncio.sleep(driver_module.RECORD_TIME_INTERVAL_S + 2)
        task.cancel()
        await settle()
        world = await start_node(kv)
    await asyncio.sleep(STALL_RETRY_S + 2)
    assert not await stream_exists(world, "s")


async def test_time_is_recorded_only_while_a_ttl_exists() -> None:
    async def entries(world: World) -> Index:
        before = world.driver.replica.core.log.last
        await asyncio.sleep(30)
        world.driver._ready_loop.record_time()
        await settle()
        return Index(world.driver.replica.core.log.last - before)

    world = await start_node()
    await world.streams.submit(create("s"))
    assert await entries(world) == 0
    await world.streams.submit(create("t", ttl_s=1_000))
    assert await entries(world) == 1
    await world.streams.submit(Delete("t"))
    assert await entries(world) == 0


async def test_drain_records_cluster_time() -> None:
    kv = StallingKv()
    world = await start_node(kv)
    await world.streams.submit(create("s", ttl_s=60))
    await asyncio.sleep(59)
    await world.driver.drain()
    world.driver.close()
    restarted = await start_node(kv)
    await asyncio.sleep(6)
    assert await stream_exists(restarted, "s"), "a new leader should extend the TTL by 10%"
    await asyncio.sleep(2)
    assert not await stream_exists(restarted, "s")


@pytest.mark.parametrize("stage", ["append", "apply"])
@pytest.mark.leaves_work_unfinished
async def test_stall_ending_in_failure_acknowledges_and_exposes_nothing(stage: str) -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    world.disk.hold = stage == "apply"
    if stage == "append":
        world.kv.stalls = 3
    appended = asyncio.ensure_future(world.streams.submit(append("s")))
    closed = asyncio.ensure_future(world.streams.submit(Append("s", None, b"", True, None, None)))
    with world.streams.watch("s") as watch:
        await settle()
        if stage == "apply":
            world.kv.stalls = 3
            world.disk.release()
            await settle()
        assert await content(world, "s") == b""
        world.kv.broken = True
        assert not await watch.wait(1), "readers should not be notified"
    assert len(world.fatal) == 1
    assert not appended.done()
    assert not closed.done()
    with pytest.raises(Unavailable):
        await world.streams.head("s")
    await world.driver.drain()
    for task in (appended, closed):
        task.cancel()


def test_close_during_stall_stops_retries(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        world = await start_node(limits=Limits(drain_timeout_s=1.0))
        await world.streams.submit(create("s"))
        world.kv.stalls = 1_000_000
        appended = asyncio.ensure_future(world.streams.submit(append("s")))
        await settle()
        await world.driver.drain()
        world.driver.close()
        world.kv.close()
        world.kv.stalls = 0
        await asyncio.sleep(1)
        assert not world.fatal
        appended.cancel()

    simulate(main)
    assert not [record for record in caplog.records if record.levelno > logging.WARNING]


async def test_failed_read_preserves_earlier_ttl_renewal() -> None:
    world = await start_node()
    for path in ("s", "other"):
        await world.streams.submit(create(path, ttl_s=100 if path == "s" else None))
    await asyncio.sleep(9)
    assert isinstance(await world.streams.read("s", OffsetSentinel.NOW), Page), "this read renews the TTL until 109 s"
    await asyncio.sleep(41)
    world.disk.hold = True
    blocked = asyncio.ensure_future(world.streams.submit(append("other")))
    await settle()
    failing = asyncio.ensure_future(world.streams.read("s", OffsetSentinel.NOW))
    await asyncio.sleep(world.limits.proposal_timeout_s + 1)
    world.driver.fail_overdue_requests()
    with pytest.raises(Unavailable):
        await failing
    with pytest.raises(OutcomeUnknown):
        await blocked
    world.disk.release()
    await settle()
    await asyncio.sleep(108 - 9 - 41 - world.limits.proposal_timeout_s - 1)
    assert await stream_exists(world, "s")
    await asyncio.sleep(1)
    assert not await stream_exists(world, "s")


async def test_unreadable_expiry_index_stops_node() -> None:
    """Otherwise an idle node would keep running without ever reporting the failure."""
    world = await start_node(UnreadableKv())
    task = asyncio.ensure_future(world.services.background.run())
    world.kv.broken = True
    await asyncio.sleep(2)
    assert len(world.fatal) == 1
    task.cancel()
