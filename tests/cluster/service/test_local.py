"""The service and driver on an in-memory store in virtual time: reads, admission, draining and disk failures."""

import asyncio
from dataclasses import replace

import pytest

from durable_streams_cluster.api.interface import OffsetGone, OffsetSentinel, Page
from durable_streams_cluster.common.errors import OutcomeUnknown, Overloaded, ShuttingDown, StorageError, Unavailable
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.service.local import FIRST_SLICE_RECORDS
from durable_streams_cluster.streams.commands import Append, Create, Delete
from durable_streams_cluster.streams.offsets import START
from durable_streams_cluster.streams.outcomes import Appended, Created, Deleted, NotFound
from tests.support.virtual_time_node import StallingKv, append, content, create, settle, start_node

pytestmark = pytest.mark.loop("virtual")

# --------------------------------------------------------------------------------------------------------------- reads


async def test_read_returns_not_found_if_stream_is_deleted_during_renewal() -> None:
    world = await start_node()
    await world.streams.submit(create("s", ttl_s=10))
    await world.streams.submit(append("s"))
    await asyncio.sleep(5)
    deleted = asyncio.ensure_future(world.streams.submit(Delete("s")))
    read = asyncio.ensure_future(world.streams.read("s", OffsetSentinel.START))
    assert await deleted == Deleted(soft=False)
    assert await read == NotFound()


async def test_readers_of_same_range_share_a_page() -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    await world.streams.submit(append("s", b"1"))
    one = await world.streams.read("s", OffsetSentinel.START)
    two = await world.streams.read("s", OffsetSentinel.START)
    assert one is two
    await world.streams.submit(append("s", b"2"))
    assert await content(world, "s") == b"12"
    assert isinstance(one, Page)
    assert one.bodies == [b"1"], "a page is never changed"


async def test_read_nowait_matches_read_or_returns_none() -> None:
    world = await start_node()
    streams = world.streams
    await streams.submit(create("s"))
    await streams.submit(append("s", b"one"))
    assert streams.read_nowait("s", OffsetSentinel.START) == await streams.read("s", OffsetSentinel.START)
    assert streams.read_nowait("s", OffsetSentinel.NOW) == await streams.read("s", OffsetSentinel.NOW)
    assert streams.read_nowait("nowhere", OffsetSentinel.START) == NotFound()
    await streams.submit(create("window", ttl_s=60))
    assert streams.read_nowait("window", OffsetSentinel.START) is None, "the read must renew the TTL"
    for _ in range(2 * FIRST_SLICE_RECORDS):
        await streams.submit(append("s", b"x"))
    assert streams.read_nowait("s", OffsetSentinel.START) is None, "a large page is built incrementally"
    page = await streams.read("s", OffsetSentinel.START)
    assert streams.read_nowait("s", OffsetSentinel.START) is page


async def test_offsets_of_expired_stream_are_gone() -> None:
    world = await start_node()
    await world.streams.submit(create("s", ttl_s=10))
    appended = await world.streams.submit(append("s"))
    assert isinstance(appended, Appended)
    await asyncio.sleep(10)
    await world.streams.submit(create("s"))
    assert await world.streams.read("s", appended.next_offset) == OffsetGone(START)


async def test_acknowledged_append_is_immediately_readable() -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    for number in range(5):
        await world.streams.submit(append("s", b"%d" % number))
        assert (await content(world, "s"))[-1:] == b"%d" % number


# ---------------------------------------------------------------------------------------------------- admission, drain


async def test_in_flight_bytes_and_operations_are_limited_and_released() -> None:
    limits = replace(Limits(), max_inflight_bytes=10_000, max_append_bytes=9_000, max_pending_proposals=5)
    world = await start_node(limits=limits)
    await world.streams.submit(create("s"))
    world.disk.hold = True
    large = asyncio.ensure_future(world.streams.submit(append("s", b"x" * 9_000)))
    await settle()
    with pytest.raises(Overloaded, match="bytes"):
        await world.streams.submit(append("s", b"y" * 1_000))
    world.disk.release()
    assert isinstance(await large, Appended)
    world.disk.hold = True
    small = [asyncio.ensure_future(world.streams.submit(append("s"))) for _ in range(5)]
    await settle()
    with pytest.raises(Overloaded, match="too many writes in flight"):
        await world.streams.submit(append("s"))
    world.disk.release()
    await asyncio.gather(*small)
    assert (world.driver.admission.pending_writes, world.driver.admission.inflight_bytes) == (0, 0)
    assert await content(world, "s") == b"x" * 9_000 + b"x" * 5, "rejected appends are not stored"


async def test_write_stall_delays_writes_without_rejecting_them() -> None:
    kv = StallingKv()
    world = await start_node(kv)
    await world.streams.submit(create("s"))
    kv.stalls = 3
    first = world.streams.submit(append("s", b"1"))
    await settle()
    second = world.streams.submit(append("s", b"2"))
    assert await content(world, "s") == b"", "reads continue and see no new data"
    assert isinstance(await first, Appended)
    assert isinstance(await second, Appended)
    assert kv.stalls == 0
    assert await content(world, "s") == b"12"


async def test_stalled_apply_batch_is_invisible_until_written() -> None:
    kv = StallingKv()
    world = await start_node(kv)
    await world.streams.submit(create("s"))
    world.disk.hold = True
    first = asyncio.ensure_future(world.streams.submit(append("s", b"1")))
    await settle()
    kv.stalls = 2
    world.disk.release()
    await settle()
    assert not first.done()
    assert await content(world, "s") == b""
    assert isinstance(await first, Appended)
    assert await content(world, "s") == b"1"


async def test_drain_rejects_new_writes_and_completes_in_flight_ones() -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    world.disk.hold = True
    in_flight = asyncio.ensure_future(world.streams.submit(append("s")))
    await settle()
    drained = asyncio.ensure_future(world.driver.drain())
    await settle()
    with pytest.raises(ShuttingDown):
        await world.streams.submit(append("s"))
    assert not drained.done()
    world.disk.release()
    assert isinstance(await in_flight, Appended)
    await drained
    assert await content(world, "s") == b"x"
    await world.driver.drain()


# ---------------------------------------------------------------------------------------------------------- the disk


@pytest.mark.leaves_work_unfinished
async def test_failed_fsync_is_fatal_and_acknowledges_nothing() -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    failure = StorageError("the disk is on fire")
    world.disk.hold = True
    in_flight = [asyncio.ensure_future(world.streams.submit(append("s"))) for _ in range(2)]
    await settle()
    queued = asyncio.ensure_future(world.streams.submit(append("s")))
    await settle()
    world.disk.failure = failure
    world.disk.release()
    await settle()
    assert world.fatal == [failure]
    assert world.driver.failure is failure
    assert not any(task.done() and task.exception() is None for task in [*in_flight, queued])
    with pytest.raises(Unavailable):
        await world.streams.submit(append("s"))
    with pytest.raises(Unavailable):
        world.streams.submit(create("t"))
    with pytest.raises(Unavailable):
        world.streams.submit(Delete("s"))
    for reads in (world.streams.read("s", OffsetSentinel.START), world.streams.head("s")):
        with pytest.raises(Unavailable):
            await reads
    await world.driver.drain()
    assert len(world.fatal) == 1, "the failure is reported once"
    for task in [*in_flight, queued]:
        task.cancel()


async def test_writes_during_slow_fsync_trigger_no_extra_steps() -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    world.disk.hold = True
    appends = [asyncio.ensure_future(world.streams.submit(append("s")))]
    await asyncio.sleep(1)
    steps = world.metrics.replica_steps
    for _ in range(20):
        appends.append(asyncio.ensure_future(world.streams.submit(append("s"))))
        await settle()
    assert world.metrics.replica_steps == steps
    world.disk.hold = False
    world.disk.release()
    await asyncio.gather(*appends)


async def test_node_does_not_start_if_first_fsync_fails() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            "tests.support.virtual_time_node.SimulatedDisk.sync",
            lambda self, done, then_flush=False: done(OSError("no")),
        )
        with pytest.raises(StorageError, match="no"):
            await start_node()


@pytest.mark.leaves_work_unfinished
async def test_failed_store_write_is_fatal() -> None:
    kv = StallingKv()
    world = await start_node(kv)
    kv.broken = True
    waiting = asyncio.ensure_future(world.streams.submit(create("s")))
    await settle()
    assert len(world.fatal) == 1
    assert not waiting.done()
    waiting.cancel()


async def test_timeout_distinguishes_logged_from_queued_writes() -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    world.disk.hold = True
    logged = asyncio.ensure_future(world.streams.submit(append("s", b"logged")))
    await settle()
    queued = asyncio.ensure_future(world.streams.submit(append("s", b"queued")))
    await asyncio.sleep(world.limits.proposal_timeout_s)
    world.driver.fail_overdue_requests()
    await settle()
    assert not logged.done()
    await asyncio.sleep(1)
    world.driver.fail_overdue_requests()
    with pytest.raises(OutcomeUnknown):
        await logged
    with pytest.raises(Unavailable):
        await queued
    assert (world.driver.admission.pending_writes, world.driver.admission.inflight_bytes) == (0, 0)
    world.disk.release()
    await settle()
    assert await content(world, "s") == b"logged", "a logged append may still commit; a withdrawn one never does"


# ------------------------------------------------------------------------------------------------------------- watches


async def test_watch_wakes_only_on_changes_to_its_stream() -> None:
    world = await start_node()
    for path in ("s", "t"):
        await world.streams.submit(create(path))
    with world.streams.watch("s") as watch:
        await world.streams.submit(append("t"))
        assert not await watch.wait(1)
        await world.streams.submit(append("s"))
        assert await watch.wait(1), "a change between two waits is not lost"
        assert not await watch.wait(1)
        closing = Append("s", None, b"", True, None, None)
        waiting = asyncio.ensure_future(watch.wait(1))
        await asyncio.sleep(0)
        await world.streams.submit(closing)
        assert await waiting
        waiting = asyncio.ensure_future(watch.wait(1))
        await asyncio.sleep(0)
        await world.streams.submit(Delete("s"))
        assert await waiting
    with world.streams.watch("nowhere") as missing_watch:
        assert not await missing_watch.wait(0.5)


@pytest.mark.parametrize("bodies", [(b"a\r", b"\nb"), (b"a", b"\nb"), (b"", b"b")])
async def test_notification_carries_the_page_that_a_read_returns(bodies: tuple[bytes, bytes]) -> None:
    world = await start_node()
    created = await world.streams.submit(Create("s", "text/plain", None, None, False, bodies[0], None))
    assert isinstance(created, Created)
    pages: list[Page | None] = []
    world.streams.watches.register("s", "reader", pages.append)
    await world.streams.submit(Append("s", "text/plain", bodies[1], True, None, None))
    assert pages == [await world.streams.read("s", created.next_offset)]
    await world.streams.submit(Delete("s"))
    assert pages[1:] == [None]
