"""Low disk space: appends are rejected early, reads and deletes still work, and freed space is used again."""

import asyncio
import json
import logging

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.common.errors import StorageError, StorageFull
from durable_streams_cluster.common.limits import MIB, Limits
from durable_streams_cluster.driver.disk_space import DiskSpace
from durable_streams_cluster.raft import DiskPressure
from durable_streams_cluster.storage.kv import SpaceReport
from durable_streams_cluster.streams.commands import Append, Delete, Producer
from durable_streams_cluster.streams.outcomes import Appended, Created, Deleted, ProducerFenced
from tests.support.asgi import parse
from tests.support.virtual_time_node import (
    StallingKv,
    World,
    append,
    content,
    create,
    settle,
    start_node,
    stream_exists,
)

pytestmark = pytest.mark.loop("virtual")

RESERVE = 100 * MIB


def make_space(free: int, reserve: int = RESERVE, *, unwritten: int = 0, covered: int = 1000 * MIB) -> SpaceReport:
    return SpaceReport(free, 1000 * MIB, reserve, unwritten, covered)


async def set_free_space(world: World, free: int) -> None:
    world.kv.space = make_space(free)
    world.driver._ready_loop.check_disk()
    await settle()


# --- Free space accounting


def test_rejects_below_reserve_until_125_percent_is_free() -> None:
    space = DiskSpace()
    assert space.can_fit(2**60), "space should be unlimited before the first measurement"
    for free, rejects_writes in (
        (101, False),
        (100, False),
        (99, True),
        (124, True),
        (125, False),
        (99, True),
        (500, False),
    ):
        space.record_measurement(make_space(free * MIB))
        assert space.rejects_writes == rejects_writes, free


@given(st.integers(0, 900), st.integers(0, 300), st.integers(0, 300), st.integers(0, 300), st.integers(0, 400))
def test_fast_path_agrees_with_full_check(free: int, unwritten: int, covered: int, written: int, incoming: int) -> None:
    space = DiskSpace()
    space.record_measurement(make_space(free * MIB, unwritten=unwritten * MIB, covered=covered * MIB))
    space.record_write(written * MIB)
    excess = max(0, unwritten + written + incoming - covered)
    assert space.can_fit(incoming * MIB) == (free >= 100 and free - written - incoming - 2 * excess >= 100)


def test_disk_pressure_has_hysteresis() -> None:
    space = DiskSpace()
    assert space.pressure(2**60) is DiskPressure.NORMAL, "in memory"
    steps = (
        (125, DiskPressure.NORMAL),
        (124, DiskPressure.MODERATE),
        (137, DiskPressure.MODERATE),
        (138, DiskPressure.NORMAL),
        (100, DiskPressure.MODERATE),
        (99, DiskPressure.HIGH),
        (124, DiskPressure.HIGH),
        (50, DiskPressure.HIGH),
        (49, DiskPressure.FULL),
        (62, DiskPressure.FULL),
        (63, DiskPressure.HIGH),
        (500, DiskPressure.NORMAL),
    )
    for free, expected in steps:
        space.record_measurement(make_space(free * MIB))
        assert space.pressure() is expected, free


def test_replicated_bytes_count_twice() -> None:
    space = DiskSpace()
    space.record_measurement(make_space(RESERVE // 2 + 20))
    assert space.pressure(10) is DiskPressure.HIGH
    assert space.pressure(11) is DiskPressure.FULL
    space.record_write(20)
    assert space.pressure() is DiskPressure.HIGH
    assert space.pressure(1) is DiskPressure.FULL


def test_emergency_space_requires_that_memtables_can_be_flushed() -> None:
    space = DiskSpace()
    assert space.has_emergency_space(RESERVE)
    space.record_measurement(make_space(RESERVE // 8 + 300, unwritten=100, covered=RESERVE))
    assert space.has_emergency_space(50)
    assert not space.has_emergency_space(51)
    space.record_write(20)  # Reduces free space and adds to the next flush.
    assert space.has_emergency_space(40)
    assert not space.has_emergency_space(41)


def test_incoming_write_must_not_use_reserve() -> None:
    space = DiskSpace()
    space.record_measurement(make_space(RESERVE + 10))
    assert space.can_fit(10)
    assert not space.can_fit(11)
    assert not space.rejects_writes, "smaller writes should still be accepted"


def test_counts_writes_since_last_measurement() -> None:
    space = DiskSpace()
    space.record_measurement(make_space(RESERVE + 100))
    space.record_write(60)
    space.begin_measurement()
    space.record_write(30)
    assert space.can_fit(10)
    assert not space.can_fit(11)
    space.record_measurement(make_space(RESERVE + 40))  # The measurement includes the 60 bytes but not the 30.
    assert space.free_bytes == RESERVE + 10
    assert space.can_fit(10)
    assert not space.can_fit(11)


def test_excess_memtable_bytes_count_three_times() -> None:
    space = DiskSpace()
    space.record_measurement(make_space(RESERVE + 100, unwritten=30, covered=50))
    assert space.can_fit(40)  # 20 of these 70 bytes exceed what the reserve covers.
    assert space.can_fit(46)
    assert not space.can_fit(47)
    space.record_write(20)
    assert space.can_fit(26)
    assert not space.can_fit(27)


def test_transient_writes_may_use_half_of_reserve() -> None:
    space = DiskSpace()
    space.record_measurement(make_space(RESERVE - 1, covered=10 * MIB))
    assert not space.can_fit(1)
    assert space.can_fit(20 * MIB, persistent=False)
    assert not space.can_fit(30 * MIB, persistent=False)
    space.record_measurement(make_space(RESERVE // 2 - 1))
    assert not space.can_fit(1, persistent=False)


def test_reports_summary_and_metrics() -> None:
    space = DiskSpace()
    assert (str(space), dict(space.metrics())) == ("in memory", {})
    space.record_measurement(make_space(70 * MIB))
    assert str(space) == "70 of 1000 MiB free, 100 MiB reserve"
    assert space.metrics() == {
        "free_bytes": 70 * MIB,
        "size_bytes": 1000 * MIB,
        "reserve_bytes": RESERVE,
        "writes_rejected": 1,
    }


# --- A node with low disk space


async def test_full_disk_rejects_only_writes_that_consume_space(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        world = await start_node()
        for path in ("s", "t"):
            await world.streams.submit(create(path, ttl_s=100))
        await world.streams.submit(append("s", b"kept"))
        await set_free_space(world, RESERVE - 1)
        with pytest.raises(StorageFull, match="nothing was stored"):
            await world.streams.submit(append("s"))
        with pytest.raises(StorageFull, match="nothing was stored"):
            await world.streams.submit(create("new"))
        assert await content(world, "s") == b"kept"
        assert not await stream_exists(world, "new")
        assert isinstance(await world.streams.submit(create("s", ttl_s=100)), Created), "the stream already exists"
        closed = await world.streams.submit(Append("t", "text/plain", b"", True, None, None))
        assert isinstance(closed, Appended)
        assert closed.closed
        assert isinstance(await world.streams.submit(Delete("t")), Deleted)
        await asyncio.sleep(50)
        assert isinstance(
            await world.streams.read("s", OffsetSentinel.START), Page
        )  # Renews the TTL, which appends a log entry.
        await asyncio.sleep(200)
        assert not await stream_exists(world, "s"), "streams should still expire"
        assert len(caplog.records) == 1
        assert "below the reserve; rejecting appends and new streams with 507" in caplog.text


async def test_full_disk_acknowledges_duplicate_batch() -> None:
    world = await start_node()
    await world.streams.submit(create("s"))

    async def batch(epoch: int, seq: int) -> object:
        return await world.streams.submit(Append("s", "text/plain", b"x", False, None, Producer("p", epoch, seq)))

    await batch(1, 0)
    await set_free_space(world, RESERVE - 1)
    duplicate = await batch(1, 0)
    assert isinstance(duplicate, Appended)
    assert duplicate.duplicate
    assert isinstance(await batch(0, 7), ProducerFenced)
    for epoch, seq in ((1, 1), (1, 2), (2, 0), (2, 1)):  # A write in flight could close a sequence gap.
        with pytest.raises(StorageFull):
            await batch(epoch, seq)


async def test_noop_write_stores_nothing_if_stream_is_replaced_in_flight() -> None:
    """Regression: a write that was admitted as a no-op was stored, because a delete was applied before it."""
    world = await start_node()
    await world.streams.submit(create("s"))
    batch = Append("s", "text/plain", b"x", False, None, Producer("p", 0, 0))
    await world.streams.submit(batch)
    await world.streams.submit(create("t"))
    world.disk.hold = True
    in_flight = [world.streams.submit(Delete("s")), world.streams.submit(create("s"))]
    in_flight.append(world.streams.submit(Delete("t")))
    world.driver.admission._space.record_measurement(make_space(RESERVE - 1))
    refused = [world.streams.submit(batch), world.streams.submit(create("t"))]
    world.disk.release()
    assert [type(await future) for future in in_flight] == [Deleted, Created, Deleted]
    for future in refused:
        with pytest.raises(StorageFull, match="nothing was stored"):
            await future
    assert await content(world, "s") == b""
    assert not await stream_exists(world, "t")


async def test_rejects_noop_writes_before_they_fill_the_disk() -> None:
    """A duplicate batch stores nothing, but each copy becomes a log entry with the full body."""
    world = await start_node()
    await world.streams.submit(create("s"))
    batch = Append("s", "text/plain", b"x" * MIB, False, None, Producer("p", 0, 0))
    assert isinstance(await world.streams.submit(batch), Appended)
    await set_free_space(world, RESERVE // 2 + MIB)
    with pytest.raises(StorageFull):
        await world.streams.submit(batch)
    with pytest.raises(StorageFull):
        await world.streams.submit(replace(create("s"), body=b"x" * MIB))
    assert isinstance(await world.streams.submit(create("s")), Created), "a create without a body should fit"
    await set_free_space(world, RESERVE // 2 + 3 * MIB)
    assert isinstance(await world.streams.submit(batch), Appended)


async def test_accepts_appends_after_space_is_freed(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO):
        world = await start_node()
        await world.streams.submit(create("s"))
        await set_free_space(world, RESERVE - 1)
        with pytest.raises(StorageFull):
            await world.streams.submit(append("s"))
        await set_free_space(world, RESERVE * 5 // 4)
        assert isinstance(await world.streams.submit(append("s")), Appended)
        assert "free disk space recovered; accepting appends" in caplog.text


async def test_inflight_bytes_count_twice() -> None:
    world = await start_node(limits=Limits(max_inflight_bytes=64 * MIB))
    await world.streams.submit(create("s"))
    await set_free_space(world, RESERVE + 5 * MIB)
    world.disk.hold = True
    first = asyncio.ensure_future(world.streams.submit(append("s", b"x" * MIB)))
    await settle()
    with pytest.raises(StorageFull):
        await world.streams.submit(append("s", b"x" * 2 * MIB))
    world.disk.release()
    assert isinstance(await first, Appended)


async def test_measures_free_space_before_serving() -> None:
    kv = StallingKv()
    kv.space = make_space(1)
    world = await start_node(kv)
    with pytest.raises(StorageFull):
        await world.streams.submit(create("s"))


async def test_full_disk_returns_507_with_remedy() -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    await set_free_space(world, RESERVE - 1)
    for request in ("POST /v1/stream/s", "PUT /v1/stream/new"):
        exchange = parse(f"{request}\nContent-Type: text/plain\n\nx")
        exchange.start(world.app)
        await exchange.finish()
        assert (exchange.status, exchange.header(b"retry-after")) == (507, b"5")
        error = json.loads(exchange.body)["error"]
        assert error["code"] == "storage_full"
        assert "delete streams" in error["message"]


async def test_failed_health_check_stops_node() -> None:
    world = await start_node()
    world.disk.failure = StorageError("compaction failed in 000012.sst")
    world.driver._ready_loop.check_disk()
    world.driver._ready_loop.check_disk()  # Ignored, because a check is in flight.
    await settle()
    assert world.fatal == [world.disk.failure]


async def test_write_stall_triggers_flush() -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    world.kv.stalls = 3
    world.kv.flushable = True
    before = world.disk.flushes
    assert isinstance(await world.streams.submit(append("s")), Appended)
    assert world.disk.flushes - before >= 3
