"""Leadership transfer: the leader keeps serving until another node has taken over."""

import asyncio

from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.driver.leader_transfer import ATTEMPT_S, ATTEMPTS
from durable_streams_cluster.raft import Role
from durable_streams_cluster.raft.messages import (
    Heartbeat,
)
from tests.support.fake_followers import NEXT, OTHER, leading
from tests.support.virtual_time_node import settle, simulate


def test_it_waits_until_another_one_leads() -> None:
    async def main() -> None:
        driver, followers = await leading()
        handing = asyncio.ensure_future(driver.transfer_leadership())
        await settle()
        assert followers.told, "the transferee should receive TimeoutNow"
        assert not handing.done(), "there is no new leader yet"
        term = driver.replica.core.term
        followers.deliver(followers.told[0], Heartbeat(Term(term + 1), Index(0), 0))
        await settle()
        assert handing.done()
        assert len(set(followers.told)) == 1, "only one follower should receive TimeoutNow"
        driver.close()

    simulate(main)


def test_it_gives_up_in_bounded_time() -> None:
    async def main() -> None:
        driver, followers = await leading()
        began = asyncio.get_running_loop().time()
        await driver.transfer_leadership()
        assert asyncio.get_running_loop().time() - began <= ATTEMPTS * ATTEMPT_S + 0.1
        assert driver.replica.core.role is Role.LEADER
        assert followers.told
        driver.close()

    simulate(main)


def test_it_hands_over_to_nobody_who_is_gone() -> None:
    async def main() -> None:
        driver, followers = await leading()
        followers.leave(NEXT)
        handing = asyncio.ensure_future(driver.transfer_leadership())
        await settle()
        assert set(followers.told) == {OTHER}
        handing.cancel()
        driver.close()

    simulate(main)


def test_who_goes_while_being_told_is_not_waited_for() -> None:
    async def main() -> None:
        driver, followers = await leading()
        handing = asyncio.ensure_future(driver.transfer_leadership())
        await settle()
        (first,) = set(followers.told)
        followers.leave(first)
        await settle()
        assert set(followers.told) == {NEXT, OTHER}
        handing.cancel()
        driver.close()

    simulate(main)


def test_others_may_go_meanwhile() -> None:
    async def main() -> None:
        driver, followers = await leading()
        handing = asyncio.ensure_future(driver.transfer_leadership())
        await settle()
        (first,) = set(followers.told)
        (other,) = {NEXT, OTHER} - {first}
        for _ in range(ATTEMPTS):
            followers.leave(other)
            await settle()
        assert not handing.done(), "the transferee may still win its election"
        handing.cancel()
        driver.close()

    simulate(main)


def test_when_all_go_it_waits_for_none() -> None:
    """This happens when all machines of a cluster are shut down together."""

    async def main() -> None:
        driver, followers = await leading()
        began = asyncio.get_running_loop().time()
        handing = asyncio.ensure_future(driver.transfer_leadership())
        await settle()
        followers.leave(NEXT)
        followers.leave(OTHER)
        await handing
        assert asyncio.get_running_loop().time() - began < ATTEMPT_S / 2
        driver.close()

    simulate(main)
