"""Low disk space in a cluster: leadership transfer, rejection when a quorum is low on space, and logging."""

import asyncio
import logging

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.errors import StorageFull
from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.driver.leader_transfer import COOLDOWN_MS, LOW_DISK_CHECKS, DiskPressureMonitor
from durable_streams_cluster.raft import (
    FULL_DISK_MESSAGE_BYTES,
    AppendEntries,
    DiskPressure,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    entry_crc,
)
from durable_streams_cluster.replica.messages import ForwardedBatch, RejectReason
from durable_streams_cluster.storage.kv import SpaceReport
from durable_streams_cluster.streams.commands import Delete
from tests.support.fake_followers import FIRST_PEER, SECOND_PEER, FakeFollowers, start_leader
from tests.support.virtual_time_node import append, create, settle

pytestmark = pytest.mark.loop("virtual")

RESERVE = 100 * MIB


async def set_free_space(driver: Driver, free_mib: int) -> None:
    driver._ready_loop._kv.space = SpaceReport(free_mib * MIB, 1000 * MIB, RESERVE, 0, 1000 * MIB)  # type: ignore[attr-defined]
    driver._ready_loop.check_disk()
    await asyncio.sleep(0.5)  # Allow a round of heartbeats and replies.


def make_monitor(driver: Driver) -> DiskPressureMonitor:
    return DiskPressureMonitor(driver.replica, driver._transfer, driver.clock)


async def run_checks(monitor: DiskPressureMonitor, count: int = LOW_DISK_CHECKS) -> None:
    for _ in range(count):
        monitor.check()
        await settle()


def transferees(followers: FakeFollowers) -> list[NodeId]:
    """Return the distinct followers that received TimeoutNow."""
    return list(dict.fromkeys(followers.transferees))


@pytest.mark.parametrize(("free", "checks"), [(124, LOW_DISK_CHECKS), (100, LOW_DISK_CHECKS), (99, 1), (10, 1)])
async def test_low_disk_leader_transfers_to_healthy_voter(free: int, checks: int) -> None:
    driver, followers = await start_leader()
    monitor = make_monitor(driver)
    followers.disk_pressure = {FIRST_PEER: DiskPressure.MODERATE, SECOND_PEER: DiskPressure.NORMAL}
    await set_free_space(driver, free)
    await run_checks(monitor, checks - 1)
    assert not followers.transferees, "followers on the same disk may not have reported low space yet"
    await run_checks(monitor, 1)
    assert transferees(followers) == [SECOND_PEER]
    driver.close()


async def test_no_transfer_without_healthier_voter() -> None:
    driver, followers = await start_leader()
    monitor = make_monitor(driver)
    await set_free_space(driver, 125)
    await run_checks(monitor)
    assert not followers.transferees, "the leader's own disk is healthy"
    followers.disk_pressure = {FIRST_PEER: DiskPressure.MODERATE, SECOND_PEER: DiskPressure.HIGH}
    await set_free_space(driver, 99)
    await run_checks(monitor)
    assert not followers.transferees
    driver.close()


async def test_low_disk_transfer_is_retried_only_after_cooldown() -> None:
    driver, followers = await start_leader()
    monitor = make_monitor(driver)
    await set_free_space(driver, 99)
    await run_checks(monitor)
    await asyncio.sleep(10)  # The transferee never campaigns.
    followers.transferees.clear()
    await run_checks(monitor, 3 * LOW_DISK_CHECKS)
    assert not followers.transferees
    await asyncio.sleep(COOLDOWN_MS / 1000)
    await run_checks(monitor)
    assert followers.transferees
    driver.close()


@pytest.mark.leaves_work_unfinished
async def test_full_follower_still_forwards_writes() -> None:
    driver, followers = await start_leader()
    await set_free_space(driver, 10)
    with pytest.raises(StorageFull):
        driver.group.propose(create("s"), 1)
    term = driver.replica.core.term
    followers.deliver(SECOND_PEER, Heartbeat(Term(term + 1), Index(0), 0))
    await settle()
    driver.group.propose(create("s"), 1)
    await settle()
    batches = [
        message for to, message in followers.received if to == SECOND_PEER and isinstance(message, ForwardedBatch)
    ]
    assert [proposal.command for message in batches for proposal in message.proposals] == [create("s")]
    monitor = make_monitor(driver)
    await run_checks(monitor)
    assert not followers.transferees, "a follower should not start a transfer"
    driver.close()


async def test_rejects_appends_when_quorum_is_low_on_space(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO):
        driver, followers = await start_leader()
        monitor = make_monitor(driver)
        await driver.group.propose(create("s"), 1)
        await set_free_space(driver, 500)
        followers.disk_pressure = {FIRST_PEER: DiskPressure.HIGH}
        await asyncio.sleep(1)
        await driver.group.propose(append("s"), 1)
        assert not driver.admission.probe()
        followers.disk_pressure = {FIRST_PEER: DiskPressure.HIGH, SECOND_PEER: DiskPressure.FULL}
        await asyncio.sleep(1)
        monitor.check()
        with pytest.raises(StorageFull):
            driver.group.propose(append("s"), 1)
        assert "not enough free disk space" in driver.admission.probe()
        assert driver.admission.admit_forwarded(append("s"), 1) is RejectReason.FULL
        await driver.group.propose(create("s"), 1)
        await driver.group.propose(Delete("s"), 1)
        await driver.group.read_barrier()
        followers.disk_pressure = {FIRST_PEER: DiskPressure.HIGH}
        await asyncio.sleep(1)
        monitor.check()
        await driver.group.propose(create("s"), 1)
        assert [record.getMessage() for record in caplog.records if record.name.endswith("leader_transfer")] == [
            "too many members are low on disk space; rejecting appends and new streams with 507",
            "a quorum has disk space again; accepting appends",
        ]
        driver.close()


async def test_full_follower_logs_once_and_reports_to_leader(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO):
        driver, followers = await start_leader()
        monitor = make_monitor(driver)
        term = Term(driver.replica.core.term + 1)
        await set_free_space(driver, 40)
        followers.deliver(SECOND_PEER, Heartbeat(term, Index(0), 0))
        await settle()
        await run_checks(monitor)
        before = driver.replica.core.log.last
        followers.received.clear()
        message = AppendEntries(term, driver.replica.core.log.last_id, (make_entry(term, Index(before + 1)),), Index(0))
        followers.deliver(SECOND_PEER, message)
        await settle()
        to, reply = followers.received[-1]
        assert isinstance(reply, HeartbeatReply)
        assert (to, reply.term, reply.disk_pressure) == (SECOND_PEER, term, DiskPressure.FULL)
        assert driver.replica.core.log.last == before
        await set_free_space(driver, 100)
        followers.deliver(SECOND_PEER, message)
        await settle()
        assert driver.replica.core.log.last == before + 1
        await run_checks(monitor)
        assert [record.getMessage() for record in caplog.records if record.name.endswith("leader_transfer")] == [
            "disk full; rejecting entries from the leader",
            "disk space recovered; accepting entries from the leader",
        ]
        driver.close()


def make_entry(term: Term, index: Index) -> Entry:
    bare = Entry(term, index, EntryKind.COMMANDS, 1, 0, 0, bytes(FULL_DISK_MESSAGE_BYTES + 1))
    return replace(bare, crc=entry_crc(bare))
