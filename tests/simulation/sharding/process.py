"""The process of a node in a sharded cluster."""

import asyncio
from functools import partial
from typing import TYPE_CHECKING

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.api.shards import ShardCalls
from durable_streams_cluster.routing.assignment import assign_slots
from durable_streams_cluster.routing.calls import RoutedShardCalls
from durable_streams_cluster.routing.link_server import LinkServer
from durable_streams_cluster.routing.messages import ShardStatus
from durable_streams_cluster.routing.router import Router
from durable_streams_cluster.routing.shard_client import ShardClient
from durable_streams_cluster.service.fork_protocol import ForkStep
from tests.simulation.node import LIMITS, Node, NodeProcess
from tests.simulation.sharding.channels import SimChannel, dial

if TYPE_CHECKING:
    from tests.simulation.sharding.deployment import Deployment


class ShardProcess(NodeProcess):
    """A node's process with a router, and with links to and from the other shards."""

    def __init__(self, node: Node, deployment: "Deployment") -> None:
        super().__init__(node)
        self._deployment = deployment
        self.channels: dict[SimChannel, None] = {}
        """This process's ends of the open connections."""

    def _build_shard_calls(self) -> ShardCalls:
        self._clients = {
            cluster.shard: ShardClient(
                cluster.shard,
                lambda cluster=cluster: [node.address for node in cluster.nodes],
                partial(dial, self, cluster.shard),
                LIMITS,
                self.metrics,
            )
            for cluster in self._deployment.clusters
            if cluster is not self.node.cluster
        }
        self._calls = RoutedShardCalls(self.node.cluster.shard, self._deployment.slots, self._clients.__getitem__)
        self._links = LinkServer(self._status, LIMITS, ResponseBudget(LIMITS), self.metrics)
        return self._calls

    def _status(self, shard: int) -> ShardStatus:
        group = self.driver.group
        leader = self.node.cluster.node_by_name(group.leader).address if group.leader else ""
        return ShardStatus(group.is_leader, leader, self.streams.last_stream_id(""), bool(leader), group.term)

    def _build_router(self) -> StreamService:
        self.streams.fork_steps.listener = self._on_fork_step
        slots = self._deployment.slots
        return Router(slots, [self._clients.get(shard, self.streams) for shard in range(slots.shard_count)])

    async def _run_services(self) -> None:
        background = asyncio.ensure_future(self._background_tasks.run())
        await assign_slots(self.driver.group, self.node.cluster.shard, self._deployment.slots)
        self.is_serving = True
        await background

    def accept_link(self, channel: SimChannel) -> None:
        self._links.accept(channel, self.streams, self._calls)

    def _on_fork_step(self, step: ForkStep) -> None:
        if not self.ended:
            self._deployment.on_fork_step(self, step)

    def _drain(self) -> None:
        super()._drain()
        self._links.drain()

    def kill(self) -> None:
        super().kill()
        for channel in tuple(self.channels):
            channel.abandon()
