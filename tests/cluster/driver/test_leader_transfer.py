"""Leadership transfer: the leader keeps serving until another node has taken over."""

import asyncio

import pytest

from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.driver.leader_transfer import ATTEMPT_TIMEOUT_S, MAX_ATTEMPTS
from durable_streams_cluster.raft import Role
from durable_streams_cluster.raft.messages import (
    Heartbeat,
)
from tests.support.fake_followers import FIRST_PEER, SECOND_PEER, start_leader
from tests.support.virtual_time_node import settle

pytestmark = pytest.mark.loop("virtual")


async def test_transfer_waits_for_new_leader() -> None:
    driver, followers = await start_leader()
    transfer = asyncio.ensure_future(driver.transfer_leadership())
    await settle()
    assert followers.transferees, "the transferee should receive TimeoutNow"
    assert not transfer.done(), "there is no new leader yet"
    term = driver.replica.core.term
    followers.deliver(followers.transferees[0], Heartbeat(Term(term + 1), Index(0), 0))
    await settle()
    assert transfer.done()
    assert len(set(followers.transferees)) == 1, "only one follower should receive TimeoutNow"
    driver.close()


async def test_transfer_times_out() -> None:
    driver, followers = await start_leader()
    started_s = asyncio.get_running_loop().time()
    await driver.transfer_leadership()
    assert asyncio.get_running_loop().time() - started_s <= MAX_ATTEMPTS * ATTEMPT_TIMEOUT_S + 0.1
    assert driver.replica.core.role is Role.LEADER
    assert followers.transferees
    driver.close()


async def test_transfer_skips_unreachable_follower() -> None:
    driver, followers = await start_leader()
    followers.disconnect(FIRST_PEER)
    transfer = asyncio.ensure_future(driver.transfer_leadership())
    await settle()
    assert set(followers.transferees) == {SECOND_PEER}
    transfer.cancel()
    driver.close()


async def test_transfer_retries_when_transferee_disconnects() -> None:
    driver, followers = await start_leader()
    transfer = asyncio.ensure_future(driver.transfer_leadership())
    await settle()
    (first,) = set(followers.transferees)
    followers.disconnect(first)
    await settle()
    assert set(followers.transferees) == {FIRST_PEER, SECOND_PEER}
    transfer.cancel()
    driver.close()


async def test_transfer_ignores_disconnect_of_other_follower() -> None:
    driver, followers = await start_leader()
    transfer = asyncio.ensure_future(driver.transfer_leadership())
    await settle()
    (first,) = set(followers.transferees)
    (other,) = {FIRST_PEER, SECOND_PEER} - {first}
    for _ in range(MAX_ATTEMPTS):
        followers.disconnect(other)
        await settle()
    assert not transfer.done(), "the transferee may still win its election"
    transfer.cancel()
    driver.close()


async def test_transfer_ends_early_when_all_followers_disconnect() -> None:
    """This happens when all machines of a cluster are shut down together."""
    driver, followers = await start_leader()
    started_s = asyncio.get_running_loop().time()
    transfer = asyncio.ensure_future(driver.transfer_leadership())
    await settle()
    followers.disconnect(FIRST_PEER)
    followers.disconnect(SECOND_PEER)
    await transfer
    assert asyncio.get_running_loop().time() - started_s < ATTEMPT_TIMEOUT_S / 2
    driver.close()
