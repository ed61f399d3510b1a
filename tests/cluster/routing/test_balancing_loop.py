"""A leader's answers to the balancer, with scripted followers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.raft.messages import Heartbeat, TimeoutNow
from durable_streams_cluster.routing.balancing_loop import REPORT, TRANSFER, LeaderBalancer
from durable_streams_cluster.routing.calls import SingleShardCalls
from durable_streams_cluster.routing.directory import ShardMember
from tests.support.fake_followers import FIRST_PEER, SECOND_PEER, FakeFollowers, start_leader
from tests.support.virtual_time_node import settle

pytestmark = pytest.mark.loop("virtual")


@asynccontextmanager
async def observing_leader() -> AsyncIterator[tuple[Driver, FakeFollowers, SingleShardCalls]]:
    """Run a script on the leader of a new shard, once it has observed its voters for long enough."""
    driver, followers = await start_leader()
    calls = SingleShardCalls()
    members = {node: ShardMember(node, "", "", machine=f"{node}.host") for node in driver.status().membership.nodes}
    tracking = asyncio.create_task(LeaderBalancer(driver, calls, lambda: members).track_voters())
    await asyncio.sleep(6)
    yield driver, followers, calls
    tracking.cancel()
    driver.close()


async def test_failed_transfer_withdraws_all_transferees() -> None:
    async with observing_leader() as (_, followers, calls):
        report = await calls.call(0, REPORT, True, timeout_s=1)
        assert report.transferees == {node: f"{node}.host" for node in (FIRST_PEER, SECOND_PEER)}
        assert not await calls.call(0, TRANSFER, SECOND_PEER, timeout_s=10)
        assert set(followers.transferees) == {SECOND_PEER}
        await asyncio.sleep(10)
        assert (await calls.call(0, REPORT, True, timeout_s=1)).transferees == {}


async def test_voter_with_slow_storage_is_no_transferee() -> None:
    async with observing_leader() as (_, followers, calls):
        followers.storage_delay_ticks[FIRST_PEER] = 10
        await asyncio.sleep(5)
        report = await calls.call(0, REPORT, True, timeout_s=1)
        assert list(report.transferees) == [SECOND_PEER]


async def test_leader_that_was_chosen_by_a_transfer_refuses_to_be_moved() -> None:
    async with observing_leader() as (driver, followers, calls):
        term = Term(driver.group.term + 1)
        followers.deliver(FIRST_PEER, Heartbeat(term, Index(0), 0))
        await settle()
        followers.deliver(FIRST_PEER, TimeoutNow(term))
        await asyncio.sleep(70)
        assert (await calls.call(0, REPORT, True, timeout_s=1)).transferees == {}
        assert not await calls.call(0, TRANSFER, FIRST_PEER, timeout_s=10)
        assert followers.transferees == []
