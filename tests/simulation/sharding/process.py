"""The process of a node in a sharded cluster."""

import asyncio
from functools import partial
from typing import TYPE_CHECKING

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.routing.directory import Directory, ShardMember
from durable_streams_cluster.routing.sharded_node import ShardedNode
from durable_streams_cluster.service.fork_protocol import ForkStep
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.telemetry.supervisor import Task
from tests.simulation.node import LIMITS, Node, NodeProcess
from tests.simulation.sharding.channels import SimChannel, dial

if TYPE_CHECKING:
    from tests.simulation.sharding.deployment import Deployment


class SimDirectoryCache:
    """The copy of the directory in one data directory."""

    def __init__(self) -> None:
        self._directory: Directory | None = None

    def load(self) -> Directory | None:
        return self._directory

    async def store(self, directory: Directory) -> None:
        await asyncio.sleep(0.005)
        self._directory = directory


class ShardProcess(NodeProcess):
    """A node's process with a router, and with links to and from the other shards."""

    def __init__(self, node: Node, deployment: "Deployment") -> None:
        super().__init__(node)
        self._deployment = deployment
        self.channels: dict[SimChannel, None] = {}
        """This process's ends of the open connections."""
        self.sharded: ShardedNode

    def _build_streams(self, stored_identity: StoredIdentity) -> dict[str, Task]:
        deployment = self._deployment
        sharded = self.sharded = ShardedNode(
            shard=self.node.cluster.shard,
            shard_count=deployment.slots.shard_count,
            seeds=[node.address for node in deployment.clusters[0].nodes],
            cluster=stored_identity.cluster,
            driver=self.driver,
            build_local=self._build_local,
            connected_members=self._connected_members,
            create_dialer=lambda shard, deployment_id: partial(dial, self, shard, deployment_id),
            cache=deployment.directory_caches[stored_identity.instance_id],
            limits=LIMITS,
            budget=ResponseBudget(LIMITS),
            metrics=self.metrics,
            on_fatal=self._on_fatal,
        )
        self.shards, self.streams, self.router = sharded.calls, sharded.local, sharded.router
        self.streams.fork_steps.listener = self._on_fork_step
        return {"sharding": sharded.run}

    def _connected_members(self) -> dict[NodeId, ShardMember]:
        """Describe this node and its connected peers. Nodes with the same number share a machine for the balancer."""
        own, connections = self.node.name, self.node.world.network.connections
        return {
            node.name: ShardMember(node.name, node.address, "", machine=node.name.partition("n")[2])
            for node in self.node.cluster.nodes
            if node.name == own or (node.name, own) in connections
        }

    def _on_fork_step(self, step: ForkStep) -> None:
        if not self.ended:
            self._deployment.on_fork_step(self, step)

    async def _drain(self) -> None:
        self.sharded.drain()
        await super()._drain()
        await self.sharded.aclose(LIMITS.drain_timeout_s)

    def kill(self) -> None:
        super().kill()
        for channel in tuple(self.channels):
            channel.abandon()
