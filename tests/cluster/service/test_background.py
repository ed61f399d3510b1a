"""Background tasks on a follower."""

import asyncio

import pytest

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import Membership
from durable_streams_cluster.raft.messages import Heartbeat, Message
from durable_streams_cluster.replica.messages import AskRead, PeerMessage, ReadAnswer
from durable_streams_cluster.service.background import BEHIND_S, Jobs
from tests.support import fake_followers
from tests.support.fake_followers import HERE, NEXT, OTHER, Followers, one_of
from tests.support.virtual_time_node import simulate, start_driver

TERM = Term(1)


class Leader(Followers):
    """A fake leader that sends heartbeats and reports ``last`` as the read index, but replicates no entries."""

    last = Index(0)

    def _answer(self, to: NodeId, message: PeerMessage) -> Message | None:
        if to == NEXT and isinstance(message, AskRead):
            self.deliver(NEXT, ReadAnswer(message.number, self.last))
        return None

    async def lead(self) -> None:
        """Send heartbeats until cancelled."""
        while True:
            self.deliver(NEXT, Heartbeat(TERM, Index(0), 0))
            await asyncio.sleep(0.1)


def test_the_live_reads_of_a_node_end_that_is_led_and_stays_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fake_followers, "Followers", Leader)

    async def main() -> None:
        driver, leader = one_of(Membership.of(HERE, NEXT, OTHER))
        assert isinstance(leader, Leader)
        streams = await start_driver(driver)
        ended = list[bool]()
        jobs = Jobs(
            driver.group,
            streams,
            end_live_reads=lambda: ended.append(True),
        )
        running = [asyncio.ensure_future(each) for each in (jobs.run(), leader.lead())]
        await asyncio.sleep(10 * BEHIND_S)
        assert not ended
        leader.last = Index(1)
        await asyncio.sleep(2 * BEHIND_S + 0.1)
        assert ended
        for each in running:
            each.cancel()
        driver.close()

    simulate(main)
