"""The Ready loop skips steps that would do nothing, without delaying any work."""

import asyncio

import pytest

from durable_streams_cluster.common.ids import Index
from durable_streams_cluster.raft.messages import AppendReply
from tests.support.fake_followers import FIRST_PEER, start_leader
from tests.support.virtual_time_node import append, create, settle

pytestmark = pytest.mark.loop("virtual")


async def test_leader_needs_two_steps_per_entry() -> None:
    """One step appends the entry and one applies it. The leader's fsync and the second reply need none."""
    driver, _ = await start_leader()
    await driver.group.propose(create("s"), 0)
    await settle()
    metrics = driver._metrics
    before = metrics.replica_steps
    await driver.group.propose(append("s"), 0)
    await settle()
    assert metrics.replica_steps - before == 2
    driver.close()


async def test_writes_queued_during_replication_are_not_delayed() -> None:
    driver, _ = await start_leader()
    await driver.group.propose(create("s"), 0)
    waiting = [driver.group.propose(append("s"), 0)]
    for _ in range(20):
        await asyncio.sleep(0)
        waiting.append(driver.group.propose(append("s"), 0))
    started_s = asyncio.get_running_loop().time()
    await asyncio.gather(*waiting)
    assert asyncio.get_running_loop().time() - started_s < 0.01, "the writes should not wait for a timer"
    driver.close()


async def test_ack_beyond_last_index_stops_node() -> None:
    """Either the leader or the follower has lost durable state, so continuing could lose acknowledged writes."""
    driver, followers = await start_leader()
    core = driver.replica.core
    followers.deliver(FIRST_PEER, AppendReply(core.term, Index(core.log.last + 1)))
    await settle()
    assert "acknowledged" in str(driver.failure)
    driver.close()
