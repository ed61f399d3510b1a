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
    SCANT_BYTES,
    AppendEntries,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    Room,
    entry_crc,
)
from durable_streams_cluster.replica.messages import Forward, Reason
from durable_streams_cluster.storage.kv import Space
from durable_streams_cluster.streams.commands import Delete
from tests.support.fake_followers import NEXT, OTHER, Followers, leading
from tests.support.virtual_time_node import append, create, settle, simulate

WANTED = 100 * MIB


async def look(driver: Driver, free_mib: int) -> None:
    driver._ready_loop._kv.space = Space(free_mib * MIB, 1000 * MIB, WANTED, 0, 1000 * MIB)  # type: ignore[attr-defined]
    driver._ready_loop.check_disk()
    await asyncio.sleep(0.5)  # Allow a round of heartbeats and replies.


def making_way(driver: Driver) -> DiskPressureMonitor:
    return DiskPressureMonitor(driver.replica, driver._transfer, driver.clock)


async def looks(way: DiskPressureMonitor, count: int = LOW_DISK_CHECKS) -> None:
    for _ in range(count):
        way.check()
        await settle()


def told(followers: Followers) -> list[NodeId]:
    """Return the distinct followers that received TimeoutNow."""
    return list(dict.fromkeys(followers.told))


@pytest.mark.parametrize(("free", "checks"), [(124, LOW_DISK_CHECKS), (100, LOW_DISK_CHECKS), (99, 1), (10, 1)])
def test_a_leader_whose_disk_runs_full_lets_one_with_room_lead(free: int, checks: int) -> None:
    async def main() -> None:
        driver, followers = await leading()
        way = making_way(driver)
        followers.rooms = {NEXT: Room.ENOUGH, OTHER: Room.PLENTY}
        await look(driver, free)
        await looks(way, checks - 1)
        assert not followers.told, "followers on the same disk may not have reported low space yet"
        await looks(way, 1)
        assert told(followers) == [OTHER]
        driver.close()

    simulate(main)


def test_it_goes_on_where_nobody_has_plenty() -> None:
    async def main() -> None:
        driver, followers = await leading()
        way = making_way(driver)
        await look(driver, 125)
        await looks(way)
        assert not followers.told, "the leader's own disk is healthy"
        followers.rooms = {NEXT: Room.ENOUGH, OTHER: Room.LOW}
        await look(driver, 99)
        await looks(way)
        assert not followers.told
        driver.close()

    simulate(main)


def test_it_makes_way_once_in_a_while() -> None:
    async def main() -> None:
        driver, followers = await leading()
        way = making_way(driver)
        await look(driver, 99)
        await looks(way)
        await asyncio.sleep(10)  # The transferee never campaigns.
        followers.told.clear()
        await looks(way, 3 * LOW_DISK_CHECKS)
        assert not followers.told
        await asyncio.sleep(COOLDOWN_MS / 1000)
        await looks(way)
        assert followers.told
        driver.close()

    simulate(main)


def test_a_follower_gives_the_leader_what_its_own_disk_has_no_room_for() -> None:
    async def main() -> None:
        driver, followers = await leading()
        await look(driver, 10)
        with pytest.raises(StorageFull):
            driver.group.propose(create("s"), 1)
        term = driver.replica.core.term
        followers.deliver(OTHER, Heartbeat(Term(term + 1), Index(0), 0))
        await settle()
        driver.group.propose(create("s"), 1)
        await settle()
        given = [each for to, each in followers.heard if to == OTHER and isinstance(each, Forward)]
        assert [proposal.command for each in given for proposal in each.proposals] == [create("s")]
        way = making_way(driver)
        await looks(way)
        assert not followers.told, "a follower should not start a transfer"
        driver.close()

    simulate(main)


def test_a_majority_without_room_refuses_what_only_takes_room(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        driver, followers = await leading()
        way = making_way(driver)
        await driver.group.propose(create("s"), 1)
        await look(driver, 500)
        followers.rooms = {NEXT: Room.LOW}
        await asyncio.sleep(1)
        await driver.group.propose(append("s"), 1)
        followers.rooms = {NEXT: Room.LOW, OTHER: Room.NONE}
        await asyncio.sleep(1)
        way.check()
        with pytest.raises(StorageFull):
            driver.group.propose(append("s"), 1)
        assert driver.admission.check_forwarded(append("s"), 1) is Reason.FULL
        await driver.group.propose(create("s"), 1)
        await driver.group.propose(Delete("s"), 1)
        await driver.group.read_barrier()
        followers.rooms = {NEXT: Room.LOW}
        await asyncio.sleep(1)
        way.check()
        await driver.group.propose(create("s"), 1)
        assert [record.getMessage() for record in caplog.records if record.name.endswith("leader_transfer")] == [
            "too many members are low on disk space; rejecting appends and new streams with 507",
            "a quorum has disk space again; accepting appends",
        ]
        driver.close()

    with caplog.at_level(logging.INFO):
        simulate(main)


def test_a_follower_that_takes_nothing_says_so_once_and_tells_its_leader(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        driver, followers = await leading()
        way = making_way(driver)
        term = Term(driver.replica.core.term + 1)
        await look(driver, 40)
        followers.deliver(OTHER, Heartbeat(term, Index(0), 0))
        await settle()
        await looks(way)
        before = driver.replica.core.log.last
        followers.heard.clear()
        message = AppendEntries(term, driver.replica.core.log.newest, (entry(term, Index(before + 1)),), Index(0))
        followers.deliver(OTHER, message)
        await settle()
        to, answer = followers.heard[-1]
        assert isinstance(answer, HeartbeatReply)
        assert (to, answer.term, answer.room) == (OTHER, term, Room.NONE)
        assert driver.replica.core.log.last == before
        await look(driver, 100)
        followers.deliver(OTHER, message)
        await settle()
        assert driver.replica.core.log.last == before + 1
        await looks(way)
        assert [record.getMessage() for record in caplog.records if record.name.endswith("leader_transfer")] == [
            "disk full; rejecting entries from the leader",
            "disk space recovered; accepting entries from the leader",
        ]
        driver.close()

    with caplog.at_level(logging.INFO):
        simulate(main)


def entry(term: Term, index: Index) -> Entry:
    bare = Entry(term, index, EntryKind.COMMANDS, 1, 0, 0, bytes(SCANT_BYTES + 1))
    return replace(bare, crc=entry_crc(bare))
