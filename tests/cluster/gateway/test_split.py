"""A gateway whose deployment is replaced by one with the same origin and another shard count."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager

import pytest

from durable_streams_cluster.gateway.dialer import GrpcLinkDialer
from durable_streams_cluster.gateway.shards import ShardConnections
from durable_streams_cluster.gateway.topology import GatewayTopology, TopologyWatcher
from durable_streams_proto.slots import SlotMap
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.gateway.harness import append, running_gateway
from tests.cluster.gateway.readers import LiveReader

pytestmark = pytest.mark.loop("virtual")

ORIGIN = "c-1"


def make_report(shard_count: int, leader: str = "n1") -> pb.TopologyResponse:
    """Return a report of the original deployment, or of its successor with ``shard_count`` shards."""
    nodes = [pb.Node(name="n2", target=f"member-of-{shard_count}")]
    if shard_count == 1:
        return pb.TopologyResponse(cluster=ORIGIN, leader=leader, nodes=nodes)
    report = pb.TopologyResponse(deployment=f"c-{shard_count}", origin=ORIGIN, leader=leader)
    for shard in range(shard_count):
        slots = [pb.SlotRange(start=each.start, end=each.end) for each in SlotMap.even(shard_count).ranges_of(shard)]
        report.shards.add(number=shard, slots=slots, nodes=nodes)
    return report


class Targets:
    """The targets ``a`` and ``b``, and a watcher of their reports."""

    def __init__(self) -> None:
        self._reports: dict[str, pb.TopologyResponse] = {}
        self.watcher = TopologyWatcher(["a", "b"], self._watch)

    async def report(self, **reports: pb.TopologyResponse) -> None:
        """Let these targets report, and disconnect the others."""
        self._reports = reports
        await asyncio.sleep(2)

    async def _watch(self, target: str) -> AsyncGenerator[pb.TopologyResponse]:
        if (report := self._reports.get(target)) is not None:
            while self._reports.get(target) == report:
                yield report
                await asyncio.sleep(0.1)


@asynccontextmanager
async def watching() -> AsyncIterator[Targets]:
    targets = Targets()
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(targets.watcher.run())
        yield targets
        task.cancel()


async def test_stays_with_deployment_while_it_has_leader() -> None:
    async with watching() as targets:
        await targets.report(a=make_report(2))
        await targets.report(a=make_report(2), b=make_report(1))
        reported = GatewayTopology(targets.watcher).current()
        assert (reported.cluster, reported.origin, reported.shard_count) == ("c-2", ORIGIN, 2)
        await targets.report(a=make_report(2, leader=""), b=make_report(1))
        reported = GatewayTopology(targets.watcher).current()
        assert (reported.cluster, reported.origin, reported.shard_count) == (ORIGIN, "", 1)
        assert targets.watcher.all_members() == ["b", "a", "member-of-1"]


async def test_refuses_link_to_predecessor() -> None:
    async with running_gateway() as gateway, watching() as targets:
        await targets.report(a=make_report(2))
        with pytest.raises(ConnectionError, match="belongs to deployment c-1, not to c-2"):
            await GrpcLinkDialer(gateway.transport, targets.watcher)(0, "b")


async def test_live_reader_continues_when_shard_count_changes() -> None:
    async with running_gateway() as gateway, watching() as targets:
        # The fixture's only node serves the links of all shards.
        shards = ShardConnections(targets.watcher, gateway._dialer, gateway.world.limits, gateway.metrics)
        await targets.report(a=make_report(1))
        reader = LiveReader(shards.router)
        await reader.opened.wait()
        for shard_count in (2, 4, 2, 1):
            await targets.report(a=make_report(shard_count))
            assert len(shards.router.shards) == shard_count
            await append(gateway, b"%d" % shard_count)
        await asyncio.sleep(1)
        assert (reader.data, reader.end_reason) == (b"2421", None)
        await reader.stop()
        await asyncio.sleep(60)
        assert len(shards.clients[0].tailers) == 0
        await shards.aclose()
