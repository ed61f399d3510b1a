"""The Ready loop skips steps that would do nothing, without delaying any work."""

import asyncio

from durable_streams_cluster.common.ids import Index
from durable_streams_cluster.raft.messages import AppendReply
from tests.support.fake_followers import NEXT, leading
from tests.support.virtual_time_node import append, create, settle, simulate


def test_an_entry_takes_a_leader_two_turns() -> None:
    """One step appends the entry and one applies it. The leader's fsync and the second reply need none."""

    async def main() -> None:
        driver, _ = await leading()
        await driver.group.propose(create("s"), 0)
        await settle()
        metrics = driver._metrics
        before = metrics.turns
        await driver.group.propose(append("s"), 0)
        await settle()
        assert metrics.turns - before == 2
        driver.close()

    simulate(main)


def test_what_comes_while_an_entry_is_under_way_is_not_forgotten() -> None:
    async def main() -> None:
        driver, _ = await leading()
        await driver.group.propose(create("s"), 0)
        waiting = [driver.group.propose(append("s"), 0)]
        for _ in range(20):
            await asyncio.sleep(0)
            waiting.append(driver.group.propose(append("s"), 0))
        begun = asyncio.get_running_loop().time()
        await asyncio.gather(*waiting)
        assert asyncio.get_running_loop().time() - begun < 0.01, "the writes should not wait for a timer"
        driver.close()

    simulate(main)


def test_who_acknowledges_what_there_never_was_ends_the_node() -> None:
    """Either the leader or the follower has lost durable state, so continuing could lose acknowledged writes."""

    async def main() -> None:
        driver, followers = await leading()
        core = driver.replica.core
        followers.deliver(NEXT, AppendReply(core.term, Index(core.log.last + 1)))
        await settle()
        assert "acknowledged" in str(driver.failure)
        driver.close()

    simulate(main)
