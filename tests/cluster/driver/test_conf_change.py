"""Configuration changes through the driver: every request gets a result."""

import asyncio

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import AddLearner, Member, Membership, Remove
from durable_streams_cluster.replica.conf_change import ConfChangeRequest, ConfChangeResult
from durable_streams_cluster.transport.send_queue import Lane
from tests.support.virtual_time_node import NoPeers, start_node

pytestmark = pytest.mark.loop("virtual")

N4 = NodeId("n4")
N5 = NodeId("n5")


class UnreachableTransport(NoPeers):
    """A transport on which every send fails, as if the added members were not running yet."""

    def send(self, to: NodeId, payload: bytes, lane: Lane) -> bool:
        return False


async def test_sole_member_processes_queued_changes_without_ticks() -> None:
    """A sole member gets no message or tick that would trigger the next step."""
    world = await start_node(transport=UnreachableTransport())
    results: list[ConfChangeResult] = []
    requests: list[ConfChangeRequest] = [AddLearner(Member(N4, 4)), Remove(N4), AddLearner(Member(N5, 5))]
    for request in requests:
        world.driver.change_membership(request, results.append)
    await asyncio.sleep(1)
    assert [result.learners for result in results if isinstance(result, Membership)] == [(N4,), (), (N5,)]
    assert world.driver.replica.is_leader


async def test_sole_member_is_idle_after_changes_complete() -> None:
    world = await start_node(transport=UnreachableTransport())
    results: list[ConfChangeResult] = []
    for request in (AddLearner(Member(N4, 4)), Remove(N4)):
        world.driver.change_membership(request, results.append)
    await asyncio.sleep(1)
    steps = world.metrics.replica_steps
    await asyncio.sleep(60)
    assert len(results) == 2
    assert world.metrics.replica_steps == steps
