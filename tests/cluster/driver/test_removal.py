"""A node that was removed from its cluster: how it detects the removal and how it fails requests."""

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.future import Answer
from durable_streams_cluster.common.errors import OutcomeUnknown, Unavailable
from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.driver.removal import REMOVED
from durable_streams_cluster.raft import Entry, EntryId, EntryKind, Member, Membership, Remove
from durable_streams_cluster.raft.membership import encode
from durable_streams_cluster.raft.messages import NOTHING, AppendEntries, Heartbeat, entry_crc
from durable_streams_cluster.replica.messages import Forward
from durable_streams_cluster.service.background import Jobs
from durable_streams_cluster.streams.commands import Delete
from tests.cluster.membership.harness import N1, N2, N3, place
from tests.cluster.transport.harness import run
from tests.support.fake_followers import HERE, NEXT, OTHER, Followers, leading, one_of
from tests.support.virtual_time_node import StallingKv, settle, simulate, start_driver, started

THREE = Membership((Member(HERE, 1), Member(NEXT), Member(OTHER)))
TERM = Term(1)


def membership(index: int, members: Membership) -> Entry:
    entry = Entry(TERM, Index(index), EntryKind.MEMBERSHIP, 1, 0, 0, encode(members))
    return replace(entry, crc=entry_crc(entry))


async def following(kv: StallingKv | None = None) -> tuple[Driver, Followers]:
    """Start one node of three as a follower of ``NEXT``, which sends a single heartbeat."""
    driver, others = one_of(THREE, kv)
    await start_driver(driver)
    others.deliver(NEXT, Heartbeat(TERM, Index(0), 0))
    await settle()
    assert driver.replica.core.leader == NEXT
    return driver, others


def forwarded(others: Followers) -> int:
    return sum(len(message.proposals) for _, message in others.heard if isinstance(message, Forward))


async def refused_with(waits: Coroutine[Any, Any, object] | asyncio.Future[Any]) -> str:
    with pytest.raises(Unavailable) as error:
        await waits
    return str(error.value)


def got(answer: Answer) -> list[object]:
    told: list[object] = []
    answer.then(told.append)
    return told


def test_what_waits_for_a_leader_is_sent_elsewhere_at_once() -> None:
    async def main() -> None:
        driver, _ = one_of(THREE)
        await start_driver(driver)
        reading = asyncio.ensure_future(driver.group.read_barrier())
        writing = driver.group.propose(Delete("s"), 100)
        await settle()
        assert not reading.done()
        assert got(writing) == []
        driver.mark_removed("n2")
        (error,) = got(writing)
        assert isinstance(error, Unavailable)
        assert await refused_with(reading) == str(error) == REMOVED
        assert (driver.admission.waiting, driver.admission.inflight_bytes) == (0, 0)
        assert await refused_with(driver.group.read_barrier()) == REMOVED
        with pytest.raises(Unavailable, match="this node was removed from its cluster"):
            driver.group.propose(Delete("s"), 100)
        driver.close()

    simulate(main)


def test_what_a_leader_was_given_may_be_stored_and_nobody_hears_that_it_is_not() -> None:
    async def main() -> None:
        driver, others = await following()
        writing = driver.group.propose(Delete("s"), 100)
        await settle()
        assert forwarded(others) == 1
        driver.mark_removed("n2")
        for peer in (NEXT, OTHER):
            others.leave(peer)
        await asyncio.sleep(Limits().proposal_timeout_s - 1)
        driver.give_up_overdue()
        assert got(writing) == [], "the outcome may still arrive"
        await asyncio.sleep(2)
        driver.give_up_overdue()
        (error,) = got(writing)
        assert isinstance(error, OutcomeUnknown)
        driver.close()

    simulate(main)


def test_its_end_waits_for_nobody() -> None:
    async def main() -> None:
        driver, others = await following()
        writing = driver.group.propose(Delete("s"), 100)
        await settle()
        assert forwarded(others) == 1
        driver.mark_removed("n2")
        began = asyncio.get_running_loop().time()
        driver.begin_shutdown()
        (error,) = got(writing)
        assert isinstance(error, OutcomeUnknown)
        await driver.drain()
        assert asyncio.get_running_loop().time() - began < 0.5
        driver.close()

    simulate(main)


def test_who_is_told_while_it_ends_waits_no_longer() -> None:
    async def main() -> None:
        driver, others = await following()
        writing = driver.group.propose(Delete("s"), 100)
        await settle()
        assert forwarded(others) == 1
        driver.begin_shutdown()
        ending = asyncio.ensure_future(driver.drain())
        await settle()
        assert got(writing) == [], "a member should wait for its leader"
        assert not ending.done()
        driver.mark_removed("n2")
        (error,) = got(writing)
        assert isinstance(error, OutcomeUnknown)
        await settle()
        assert ending.done()
        driver.close()

    simulate(main)


def test_one_that_led_hands_over_to_nobody() -> None:
    async def main() -> None:
        driver, followers = await leading()
        driver.mark_removed("n2")
        assert not await driver.transfer_leadership()
        assert followers.told == []
        driver.close()

    simulate(main)


def test_its_own_log_says_so_once_that_is_committed_and_again_at_the_next_start() -> None:
    async def main() -> None:
        kv = StallingKv()
        driver, others = await following(kv)
        left = Membership(THREE.members[1:], removed=(1,))
        others.deliver(NEXT, AppendEntries(TERM, NOTHING, (membership(1, THREE), membership(2, left)), Index(1)))
        await settle()
        assert driver.replica.core.membership == left
        assert not driver.status().removal_notice, "an uncommitted removal may still be reverted"
        assert driver.status().removal_notice == ""
        others.deliver(NEXT, AppendEntries(TERM, EntryId(TERM, Index(2)), (), Index(2)))
        await settle()
        assert driver.status().removal_notice.startswith(
            "removed from the cluster (reported by the local log); its data is kept"
        )
        driver.close()

        again, _ = one_of(THREE, kv)
        starting = asyncio.ensure_future(start_driver(again))
        await settle()
        assert again.status().removal_notice
        assert starting.done()
        serving = asyncio.ensure_future(again.wait_until_serving())
        await asyncio.sleep(60)
        assert not serving.done(), "a removed node should keep running but never serve"
        serving.cancel()
        again.close()

    simulate(main)


def test_the_removal_of_another_one_is_nothing_to_it() -> None:
    async def main() -> None:
        driver, others = await following()
        left = Membership(THREE.members[:2], removed=(3,))
        others.deliver(NEXT, AppendEntries(TERM, NOTHING, (membership(1, left),), Index(1)))
        await settle()
        assert driver.replica.core.applied_membership == left
        assert not driver.status().removal_notice
        driver.close()

    simulate(main)


def test_its_live_reads_end() -> None:
    async def main() -> None:
        world = await started()
        ended = 0

        def end() -> None:
            nonlocal ended
            ended += 1

        jobs = Jobs(world.driver.group, world.streams, end_live_reads=end)
        chores = asyncio.ensure_future(jobs.run())
        await asyncio.sleep(3)
        assert ended == 0
        world.driver.mark_removed("n2")
        await asyncio.sleep(2)
        assert ended
        chores.cancel()

    simulate(main)


def test_operators_are_told_once_and_what_to_do(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        driver, _ = one_of(THREE)
        with caplog.at_level(logging.WARNING):
            for by in ("n2", "n3", "n2"):
                driver.mark_removed(by)
        text = (
            "removed from the cluster (reported by n2); its data is kept. Next step: stop this node; "
            "to let it join again, empty /somewhere and start it with --join"
        )
        assert driver.status().removal_notice == text
        (record,) = caplog.records
        assert record.message.startswith("this node was removed from the cluster; stop it")
        assert vars(record)["fields"] == {"reported_by": "n2", "data_dir": "/somewhere"}
        driver.close()

    simulate(main)


def test_a_peer_says_so_and_whoever_asks_for_a_change_hears_of_it() -> None:
    async def play() -> None:
        async with place(None) as made:
            assert "retry shortly" in (await made.change(Remove(N2))).message
            made.node.transport._told_removed(N3)
            assert made.driver.removed_by == [NodeId("n3")]
            assert (await made.change(Remove(N1))).message == "removed according to n3"
        made.node.transport._told_removed(N2)
        assert made.driver.removed_by == [N3], "reports after shutdown should be ignored"

    run(play())
