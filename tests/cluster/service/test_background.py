"""Background tasks on a follower."""

import asyncio

import pytest

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import Membership
from durable_streams_cluster.raft.messages import Heartbeat, Message
from durable_streams_cluster.replica.messages import PeerMessage, ReadIndexRequest, ReadIndexResponse
from durable_streams_cluster.service.background import INTERVAL_S, LAG_CHECK_S, BackgroundTasks
from tests.support import fake_followers
from tests.support.fake_followers import FIRST_PEER, LOCAL_NODE, SECOND_PEER, FakeFollowers, new_member
from tests.support.virtual_time_node import start_driver, start_node

pytestmark = pytest.mark.loop("virtual")

TERM = Term(1)


class FakeLeader(FakeFollowers):
    """A fake leader that sends heartbeats and reports ``last`` as the read index, but replicates no entries."""

    last = Index(0)

    def _reply_to(self, to: NodeId, message: PeerMessage) -> Message | None:
        if to == FIRST_PEER and isinstance(message, ReadIndexRequest):
            self.deliver(FIRST_PEER, ReadIndexResponse(message.request_id, self.last))
        return None

    async def send_heartbeats(self) -> None:
        """Send heartbeats until cancelled."""
        while True:
            self.deliver(FIRST_PEER, Heartbeat(TERM, Index(0), 0))
            await asyncio.sleep(0.1)


@pytest.mark.parametrize(("round_s", "pause_s"), [(0.2, 0.2), (5, INTERVAL_S)])
async def test_task_with_backlog_pauses_for_as_long_as_its_round(round_s: float, pause_s: float) -> None:
    world = await start_node()
    loop = asyncio.get_running_loop()
    starts = asyncio.Queue[float]()
    backlogs = iter([True, False])

    async def run_round() -> bool:
        starts.put_nowait(loop.time())
        await asyncio.sleep(round_s)
        return next(backlogs, False)

    background = BackgroundTasks(
        world.driver.group, world.streams, end_live_reads=lambda: None, tasks={}, leader_tasks={"task": run_round}
    )
    running = asyncio.ensure_future(background.run())
    first_s, second_s, third_s = [await starts.get() for _ in range(3)]
    running.cancel()
    assert second_s - first_s == pytest.approx(round_s + pause_s)
    assert third_s - second_s == pytest.approx(round_s + INTERVAL_S)


async def test_lagging_follower_ends_live_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fake_followers, "FakeFollowers", FakeLeader)
    driver, leader = new_member(Membership.of(LOCAL_NODE, FIRST_PEER, SECOND_PEER))
    assert isinstance(leader, FakeLeader)
    streams = await start_driver(driver)
    ended = list[bool]()
    background = BackgroundTasks(
        driver.group,
        streams,
        end_live_reads=lambda: ended.append(True),
        tasks={},
        leader_tasks={},
    )
    running = [asyncio.ensure_future(task) for task in (background.run(), leader.send_heartbeats())]
    await asyncio.sleep(10 * LAG_CHECK_S)
    assert not ended
    leader.last = Index(1)
    await asyncio.sleep(2 * LAG_CHECK_S + 0.1)
    assert ended
    for task in running:
        task.cancel()
    driver.close()
