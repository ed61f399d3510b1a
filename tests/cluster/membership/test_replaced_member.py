"""Tests for a new data directory under an existing member's name: it may lead, but its votes do not count."""

import asyncio

import pytest

from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.raft import Heartbeat, Member, Membership
from tests.support.fake_followers import FIRST_PEER, LOCAL_NODE, SECOND_PEER, new_member
from tests.support.virtual_time_node import settle, start_driver

pytestmark = pytest.mark.loop("virtual")

THREE = Membership(
    (Member(LOCAL_NODE, 1, is_voter=True), Member(FIRST_PEER, 2, is_voter=True), Member(SECOND_PEER, 3, is_voter=True))
)


@pytest.mark.parametrize(("next_id", "other_id", "elected"), [(2, 3, True), (22, 3, True), (22, 33, False)])
async def test_vote_from_different_instance_is_not_counted(next_id: int, other_id: int, *, elected: bool) -> None:
    driver, followers = new_member(THREE)
    followers.instance_ids = {FIRST_PEER: next_id, SECOND_PEER: other_id}
    await start_driver(driver)
    await asyncio.sleep(20)
    assert driver.replica.is_leader is elected
    driver.close()


async def test_follows_leader_with_unknown_instance_id() -> None:
    """Regression: a new member replayed a membership with n1's old instance ID and rejected n1, the leader, forever."""
    driver, others = new_member(THREE)
    others.disconnected = {FIRST_PEER, SECOND_PEER}
    others.instance_ids = {FIRST_PEER: 22}
    await start_driver(driver)
    others.deliver(FIRST_PEER, Heartbeat(Term(7), Index(0), 0))
    await settle()
    assert (driver.replica.core.leader, driver.replica.core.term) == (FIRST_PEER, 7)
    driver.close()
