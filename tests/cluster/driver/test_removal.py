"""A node that was removed from its cluster: how it detects the removal and how it fails requests."""

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.common.errors import OutcomeUnknown, Unavailable
from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.driver.removal import REMOVED
from durable_streams_cluster.raft import Entry, EntryId, EntryKind, Member, Membership, Remove
from durable_streams_cluster.raft.membership import encode
from durable_streams_cluster.raft.messages import ZERO_ENTRY_ID, AppendEntries, Heartbeat, entry_crc
from durable_streams_cluster.replica.messages import ForwardedBatch
from durable_streams_cluster.service.background import BackgroundTasks
from durable_streams_cluster.streams.commands import Delete
from tests.cluster.membership.harness import N1, N2, N3, running_member
from tests.support.fake_followers import FIRST_PEER, LOCAL_NODE, SECOND_PEER, FakeFollowers, new_member, start_leader
from tests.support.virtual_time_node import StallingKv, settle, start_driver, start_node

pytestmark = pytest.mark.loop("virtual")

THREE = Membership((Member(LOCAL_NODE, 1), Member(FIRST_PEER), Member(SECOND_PEER)))
TERM = Term(1)


def membership_entry(index: int, members: Membership) -> Entry:
    entry = Entry(TERM, Index(index), EntryKind.MEMBERSHIP, 1, 0, 0, encode(members))
    return replace(entry, crc=entry_crc(entry))


async def start_follower(kv: StallingKv | None = None) -> tuple[Driver, FakeFollowers]:
    """Start one node of three as a follower of ``FIRST_PEER``, which sends a single heartbeat."""
    driver, peers = new_member(THREE, kv)
    await start_driver(driver)
    peers.deliver(FIRST_PEER, Heartbeat(TERM, Index(0), 0))
    await settle()
    assert driver.replica.core.leader == FIRST_PEER
    return driver, peers


def count_forwarded(peers: FakeFollowers) -> int:
    return sum(len(message.proposals) for _, message in peers.received if isinstance(message, ForwardedBatch))


async def unavailable_message(request: Coroutine[Any, Any, object] | asyncio.Future[Any]) -> str:
    with pytest.raises(Unavailable) as error:
        await request
    return str(error.value)


def results_of(future: WriteFuture) -> list[object]:
    results: list[object] = []
    future.add_done_callback(results.append)
    return results


async def test_removal_fails_unsent_requests_immediately() -> None:
    driver, _ = new_member(THREE)
    await start_driver(driver)
    reading = asyncio.ensure_future(driver.group.read_barrier())
    writing = driver.group.propose(Delete("s"), 100)
    await settle()
    assert not reading.done()
    assert results_of(writing) == []
    driver.mark_removed("n2")
    (error,) = results_of(writing)
    assert isinstance(error, Unavailable)
    assert await unavailable_message(reading) == str(error) == REMOVED
    assert (driver.admission.pending_writes, driver.admission.inflight_bytes) == (0, 0)
    assert await unavailable_message(driver.group.read_barrier()) == REMOVED
    with pytest.raises(Unavailable, match="this node was removed from its cluster"):
        driver.group.propose(Delete("s"), 100)
    driver.close()


async def test_forwarded_write_times_out_with_unknown_outcome() -> None:
    driver, peers = await start_follower()
    writing = driver.group.propose(Delete("s"), 100)
    await settle()
    assert count_forwarded(peers) == 1
    driver.mark_removed("n2")
    for peer in (FIRST_PEER, SECOND_PEER):
        peers.disconnect(peer)
    await asyncio.sleep(Limits().proposal_timeout_s - 1)
    driver.fail_overdue_requests()
    assert results_of(writing) == [], "the outcome may still arrive"
    await asyncio.sleep(2)
    driver.fail_overdue_requests()
    (error,) = results_of(writing)
    assert isinstance(error, OutcomeUnknown)
    driver.close()


async def test_removed_node_shuts_down_without_waiting() -> None:
    driver, peers = await start_follower()
    writing = driver.group.propose(Delete("s"), 100)
    await settle()
    assert count_forwarded(peers) == 1
    driver.mark_removed("n2")
    started_s = asyncio.get_running_loop().time()
    driver.begin_shutdown()
    (error,) = results_of(writing)
    assert isinstance(error, OutcomeUnknown)
    await driver.drain()
    assert asyncio.get_running_loop().time() - started_s < 0.5
    driver.close()


async def test_removal_during_shutdown_ends_drain() -> None:
    driver, peers = await start_follower()
    writing = driver.group.propose(Delete("s"), 100)
    await settle()
    assert count_forwarded(peers) == 1
    driver.begin_shutdown()
    draining = asyncio.ensure_future(driver.drain())
    await settle()
    assert results_of(writing) == [], "a member should wait for its leader"
    assert not draining.done()
    driver.mark_removed("n2")
    (error,) = results_of(writing)
    assert isinstance(error, OutcomeUnknown)
    await settle()
    assert draining.done()
    driver.close()


async def test_removed_leader_does_not_transfer_leadership() -> None:
    driver, followers = await start_leader()
    driver.mark_removed("n2")
    assert not await driver.transfer_leadership()
    assert followers.transferees == []
    driver.close()


async def test_detects_committed_removal_in_log_and_after_restart() -> None:
    kv = StallingKv()
    driver, peers = await start_follower(kv)
    remaining = Membership(THREE.members[1:], removed=(1,))
    peers.deliver(
        FIRST_PEER,
        AppendEntries(TERM, ZERO_ENTRY_ID, (membership_entry(1, THREE), membership_entry(2, remaining)), Index(1)),
    )
    await settle()
    assert driver.replica.core.membership == remaining
    assert not driver.status().removal_notice, "an uncommitted removal may still be reverted"
    assert driver.status().removal_notice == ""
    peers.deliver(FIRST_PEER, AppendEntries(TERM, EntryId(TERM, Index(2)), (), Index(2)))
    await settle()
    assert driver.status().removal_notice.startswith(
        "removed from the cluster (reported by the local log); its data is kept"
    )
    driver.close()

    restarted, _ = new_member(THREE, kv)
    starting = asyncio.ensure_future(start_driver(restarted))
    await settle()
    assert restarted.status().removal_notice
    assert starting.done()
    serving = asyncio.ensure_future(restarted.wait_until_serving())
    await asyncio.sleep(60)
    assert not serving.done(), "a removed node should keep running but never serve"
    serving.cancel()
    restarted.close()


async def test_ignores_removal_of_other_member() -> None:
    driver, peers = await start_follower()
    remaining = Membership(THREE.members[:2], removed=(3,))
    peers.deliver(FIRST_PEER, AppendEntries(TERM, ZERO_ENTRY_ID, (membership_entry(1, remaining),), Index(1)))
    await settle()
    assert driver.replica.core.applied_membership == remaining
    assert not driver.status().removal_notice
    driver.close()


async def test_removal_ends_live_reads() -> None:
    world = await start_node()
    ended = 0

    def end() -> None:
        nonlocal ended
        ended += 1

    tasks = BackgroundTasks(world.driver.group, world.streams, end_live_reads=end, tasks={}, leader_tasks={})
    task = asyncio.ensure_future(tasks.run())
    await asyncio.sleep(3)
    assert ended == 0
    world.driver.mark_removed("n2")
    await asyncio.sleep(2)
    assert ended
    task.cancel()


async def test_removal_is_logged_once_with_remedy(caplog: pytest.LogCaptureFixture) -> None:
    driver, _ = new_member(THREE)
    with caplog.at_level(logging.WARNING):
        for peer in ("n2", "n3", "n2"):
            driver.mark_removed(peer)
    text = (
        "removed from the cluster (reported by n2); its data is kept. Next step: stop this node; "
        "to let it join again, keep /somewhere and start it with a new --data-dir and --join"
    )
    assert driver.status().removal_notice == text
    (record,) = caplog.records
    assert record.message.startswith("this node was removed from the cluster; stop it")
    assert vars(record)["fields"] == {"reported_by": "n2", "data_dir": "/somewhere"}
    driver.close()


@pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)
async def test_removal_reported_by_peer_rejects_membership_changes() -> None:
    async with running_member(None) as harness:
        assert "retry shortly" in (await harness.change(Remove(N2))).message
        harness.endpoint.transport._on_removed(N3)
        assert harness.driver.removed_by == [NodeId("n3")]
        assert (await harness.change(Remove(N1))).message == "removed according to n3"
    harness.endpoint.transport._on_removed(N2)
    assert harness.driver.removed_by == [N3], "reports after shutdown should be ignored"
