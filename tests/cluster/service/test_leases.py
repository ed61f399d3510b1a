"""Expiry of writer leases on one node, in virtual time."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

from durable_streams_cluster.api.interface import StreamInfo
from durable_streams_cluster.common.errors import Overloaded, StorageFull
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.service.leases import BATCH_SIZE
from durable_streams_cluster.streams.commands import (
    Append,
    Create,
    ExpireLease,
    LeaseTerms,
    RenewLease,
    SetWriteMode,
    WriteMode,
)
from durable_streams_cluster.streams.outcomes import LeaseRenewed, Updated
from tests.cluster.driver.test_disk_space import set_free_space
from tests.support.virtual_time_node import StallingKv, World, content, start_node, stream_exists

pytestmark = pytest.mark.loop("virtual")

TEXT = "text/plain"
DURATION_S = 4
SLACK_S = 0.3


@contextlib.asynccontextmanager
async def serve(kv: StallingKv | None = None, limits: Limits | None = None) -> AsyncIterator[World]:
    world = await start_node(kv, limits)
    task = asyncio.ensure_future(world.streams.leases.run())
    try:
        yield world
    finally:
        task.cancel()
        world.driver.close()


def create(path: str = "s", duration_s: int = DURATION_S) -> Create:
    return Create(path, TEXT, None, None, False, b"", None, lease=LeaseTerms(duration_s * 1000, b"died"))


async def has_expired(world: World) -> bool:
    info = await world.streams.head("s")
    assert isinstance(info, StreamInfo)
    return info.lease_expired


async def assert_expires_in(world: World, seconds: float) -> None:
    with world.streams.watch("s") as watch:
        assert not await watch.wait(seconds - 0.01)
        assert await watch.wait(SLACK_S)
    assert await has_expired(world)


async def test_lease_expires_one_duration_after_last_renewal() -> None:
    async with serve() as world:
        await world.streams.submit(create())
        for _ in range(3):
            await asyncio.sleep(DURATION_S - 1)
            await world.streams.submit(RenewLease("s"))
        await assert_expires_in(world, DURATION_S)


@pytest.mark.parametrize("final_message", [b"died", b""])
async def test_ttl_does_not_expire_stream_until_one_ttl_after_its_lease(final_message: bytes) -> None:
    async with serve() as world:
        lease = LeaseTerms(DURATION_S * 1000, final_message)
        await world.streams.submit(Create("s", TEXT, 1, None, False, b"", None, lease=lease))
        for _ in range(3):
            await asyncio.sleep(DURATION_S - 1)
            assert isinstance(await world.streams.submit(RenewLease("s")), LeaseRenewed)
        await asyncio.sleep(DURATION_S + 0.9)
        assert await has_expired(world), "readers have one TTL to learn why the stream has ended"
        await asyncio.sleep(0.1 + SLACK_S)
        assert not await stream_exists(world, "s")


async def test_lease_does_not_postpone_fixed_expiry_time() -> None:
    async with serve() as world:
        expires_at_ms = world.driver.group.wall_ms() + 3_000
        lease = LeaseTerms(600_000, b"")
        await world.streams.submit(Create("s", TEXT, None, expires_at_ms, False, b"", None, lease=lease))
        await asyncio.sleep(4)
        assert not await stream_exists(world, "s")


async def test_lease_gets_its_full_duration_after_read_only_period() -> None:
    async with serve() as world:
        await world.streams.submit(create())
        await asyncio.sleep(DURATION_S - 1)
        await world.driver.group.propose(SetWriteMode(WriteMode.READ_ONLY))
        await asyncio.sleep(10 * DURATION_S)
        await world.driver.group.propose(SetWriteMode(WriteMode.WRITABLE))
        await assert_expires_in(world, DURATION_S)


async def test_shortened_lease_expires_at_its_new_deadline() -> None:
    async with serve() as world:
        await world.streams.submit(create(duration_s=600))
        await asyncio.sleep(1)
        await world.streams.submit(RenewLease("s", duration_ms=1_000))
        await assert_expires_in(world, 1)


async def test_restart_grants_full_duration_to_all_leases() -> None:
    kv = StallingKv()
    paths = ["s", *map(str, range(2 * BATCH_SIZE))]
    async with serve(kv) as world:
        await asyncio.gather(*(world.streams.submit(create(path)) for path in paths))
        await asyncio.sleep(DURATION_S - 1)
        await world.driver.drain()
    async with serve(kv) as world:
        await assert_expires_in(world, DURATION_S)
        await asyncio.sleep(SLACK_S)
        (family,) = world.streams.leases.collect_metrics()
        assert {sample.labels["scope"]: sample.value for sample in family.samples}["stream"] == len(paths)


@pytest.mark.parametrize("outage", ["pause", "disk stall"])
async def test_outage_grants_full_duration(outage: str) -> None:
    async with serve() as world:
        await world.streams.submit(create())
        await asyncio.sleep(1)
        if outage == "pause":
            asyncio.get_running_loop().virtual_selector.now_s += 2 * DURATION_S  # type: ignore[attr-defined]
        else:
            world.disk.hold = True
            heartbeat = world.streams.submit(RenewLease("s"))
            await asyncio.sleep(DURATION_S + 0.5)
            world.disk.release()
            await heartbeat
        await assert_expires_in(world, DURATION_S)


async def test_short_pauses_do_not_keep_long_lease_alive() -> None:
    async with serve() as world:
        await world.streams.submit(create(duration_s=10))
        for _ in range(6):
            asyncio.get_running_loop().virtual_selector.now_s += 1  # type: ignore[attr-defined]
            await asyncio.sleep(1)
        assert await has_expired(world)


@pytest.mark.parametrize("is_writer_alive", [True, False])
async def test_recurring_outages_expire_only_dead_writer(is_writer_alive: bool) -> None:
    async with serve() as world:
        await world.streams.submit(create())
        for _ in range(3 * DURATION_S):
            asyncio.get_running_loop().virtual_selector.now_s += 2 * DURATION_S  # type: ignore[attr-defined]
            await asyncio.sleep(1)
            if is_writer_alive:
                await world.streams.submit(RenewLease("s"))
        assert await has_expired(world) != is_writer_alive


async def test_slow_batch_does_not_postpone_leases_that_are_already_due() -> None:
    async with serve() as world:
        paths = [*map(str, range(2 * BATCH_SIZE))]
        await asyncio.gather(*(world.streams.submit(create(path)) for path in paths))
        world.disk.hold = True
        await asyncio.sleep(DURATION_S + 2)
        world.disk.release()
        await asyncio.sleep(SLACK_S)
        assert not world.driver.group.view.leased_streams(None, 1)


async def test_leader_cancels_expiry_that_it_did_not_decide() -> None:
    async with serve() as world:
        await world.streams.submit(create())
        stream = world.streams.expiry.lookup_local("s")
        assert isinstance(stream, tuple)
        stale = ExpireLease("s", stream[0].id, None, stream[1].leases[0].renewed_at)
        assert await world.driver.group.propose(stale, 0) == Updated()


@pytest.mark.parametrize("cause", ["proposals", "bytes"])
async def test_heartbeat_is_admitted_despite_overload(cause: str) -> None:
    limits = Limits(max_pending_proposals=1) if cause == "proposals" else Limits()
    async with serve(limits=limits) as world:
        await world.streams.submit(create())
        append = Append("s", TEXT, b"x", False, None, None)
        reserved_bytes = limits.max_inflight_bytes if cause == "bytes" else 0
        world.driver.group.reserve(append, reserved_bytes)
        with pytest.raises(Overloaded):
            world.streams.submit(append)
        assert isinstance(await world.streams.submit(RenewLease("s")), LeaseRenewed)
        world.driver.group.release(reserved_bytes)


async def test_low_disk_space_blocks_neither_heartbeats_nor_expiry() -> None:
    async with serve() as world:
        await world.streams.submit(create())
        await set_free_space(world, 1)
        with pytest.raises(StorageFull):
            await world.streams.submit(Append("s", TEXT, b"x", False, None, None))
        with pytest.raises(StorageFull):
            await world.streams.submit(RenewLease("s", final_message=b"longer", content_type=TEXT))
        for _ in range(3):
            await asyncio.sleep(DURATION_S - 1)
            assert isinstance(await world.streams.submit(RenewLease("s")), LeaseRenewed)
        await assert_expires_in(world, DURATION_S)
        assert await content(world, "s") == b"died"
