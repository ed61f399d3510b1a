"""Tests for a new data directory under an existing member's name: it may lead, but its votes do not count."""

import asyncio

import pytest

from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.raft import Heartbeat, Member, Membership
from tests.support.fake_followers import HERE, NEXT, OTHER, one_of
from tests.support.virtual_time_node import settle, simulate, start_driver

THREE = Membership((Member(HERE, 1, voter=True), Member(NEXT, 2, voter=True), Member(OTHER, 3, voter=True)))


@pytest.mark.parametrize(("next_id", "other_id", "elected"), [(2, 3, True), (22, 3, True), (22, 33, False)])
def test_its_vote_is_not_counted(next_id: int, other_id: int, *, elected: bool) -> None:
    async def main() -> None:
        driver, followers = one_of(THREE)
        followers.incarnations = {NEXT: next_id, OTHER: other_id}
        await start_driver(driver)
        await asyncio.sleep(20)
        assert driver.replica.is_leader is elected
        driver.close()

    simulate(main)


def test_who_learns_late_that_it_took_the_members_place_is_led_by_it() -> None:
    """Regression: a new member replayed a membership with n1's old instance ID and rejected n1, the leader, forever."""

    async def main() -> None:
        driver, others = one_of(THREE)
        others.gone = {NEXT, OTHER}
        others.incarnations = {NEXT: 22}
        await start_driver(driver)
        others.deliver(NEXT, Heartbeat(Term(7), Index(0), 0))
        await settle()
        assert (driver.replica.core.leader, driver.replica.core.term) == (NEXT, 7)
        driver.close()

    simulate(main)
