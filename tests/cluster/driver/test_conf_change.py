"""Configuration changes through the driver: every request gets a result."""

import asyncio

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import AddLearner, Member, Membership, Remove
from durable_streams_cluster.replica.conf_change import Result, Wish
from durable_streams_cluster.transport.send_queue import Kind
from tests.support.virtual_time_node import simulate, started

N4, N5 = NodeId("n4"), NodeId("n5")


class Unreachable:
    """A transport on which every send fails, as if the added members were not running yet."""

    def send(self, to: NodeId, payload: bytes, kind: Kind) -> bool:
        return False


def test_what_is_asked_of_a_node_that_is_alone_again_does_not_wait_for_others() -> None:
    """A sole member gets no message or tick that would trigger the next step."""

    async def play() -> None:
        world = await started(transport=Unreachable())
        told: list[Result] = []
        wishes: list[Wish] = [AddLearner(Member(N4, 4)), Remove(N4), AddLearner(Member(N5, 5))]
        for wish in wishes:
            world.driver.change_membership(wish, told.append)
        await asyncio.sleep(1)
        assert [each.learners for each in told if isinstance(each, Membership)] == [(N4,), (), (N5,)]
        assert world.driver.replica.is_leader

    simulate(play)


def test_a_node_that_is_alone_is_idle_when_all_is_answered() -> None:
    async def play() -> None:
        world = await started(transport=Unreachable())
        told: list[Result] = []
        for wish in (AddLearner(Member(N4, 4)), Remove(N4)):
            world.driver.change_membership(wish, told.append)
        await asyncio.sleep(1)
        turns = world.metrics.turns
        await asyncio.sleep(60)
        assert len(told) == 2
        assert world.metrics.turns == turns

    simulate(play)
