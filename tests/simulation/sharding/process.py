"""The process of a node in a sharded deployment."""

import asyncio
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from durable_streams_cluster.config.node import Config
from durable_streams_cluster.config.schema import parse_address
from durable_streams_cluster.membership.join import JoinResult
from durable_streams_cluster.replica.effects import ReplicaEvent
from durable_streams_cluster.replica.snapshots import SnapshotInstalled
from durable_streams_cluster.routing.directory import Directory
from durable_streams_cluster.routing.sharded_node import ShardedNode
from durable_streams_cluster.server.sharding import Peering
from durable_streams_cluster.service.fork_protocol import ForkStep
from durable_streams_cluster.storage.codecs import Session
from durable_streams_cluster.streams.commands import CloseSession
from tests.simulation.node import Node, NodeProcess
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

    def __init__(self, node: Node, deployment: Deployment) -> None:
        self.deployment = deployment
        super().__init__(node)
        self.channels: dict[SimChannel, None] = {}
        """This process's ends of the open connections."""
        self.sharded: ShardedNode

    def _build_config(self) -> Config:
        return replace(
            super()._build_config(),
            assigned_shard=self.node.cluster.shard,
            shards=self.deployment.slots.shard_count,
            directory=tuple(parse_address(node.address) for node in self.deployment.clusters[0].nodes),
            machine=self.node.name.partition("n")[2],  # Nodes with the same number share a machine for the balancer.
        )

    def _build_peering(self, joined: JoinResult) -> Peering:
        cache = self.deployment.directory_caches[joined.stored_identity.instance_id]
        return Peering(self.endpoint, joined, lambda shard, get_id: partial(dial, self, shard, get_id), cache)

    def _install_hooks(self) -> None:
        super()._install_hooks()
        assert self.services.sharded is not None
        self.sharded = self.services.sharded
        self.streams.fork_steps.listener = self._on_fork_step
        self._restart_index = self.driver.group.view.applied.index
        self._snapshot_index = 0
        self.driver.subscribe(self._track_snapshots)
        self._close_session = self.streams.close_session
        self.streams.close_session = self._observed_close_session  # type: ignore[method-assign]

    def _track_snapshots(self, event: ReplicaEvent) -> None:
        if isinstance(event, SnapshotInstalled):
            self._snapshot_index = event.last.index

    async def _observed_close_session(self, command: CloseSession) -> Session | None:
        """Count how the outcomes that a router receives have reached this process."""
        session = await self._close_session(command)
        coverage = self.deployment.coverage
        if session is None:
            coverage["session evicted"] += 1
        elif session.outcomes:
            coverage["session closed"] += 1
            coverage["session closed after restart"] += command.start_index < self._restart_index
            coverage["session closed after snapshot"] += command.start_index < self._snapshot_index
        return session

    def _on_fork_step(self, step: ForkStep) -> None:
        if not self.ended:
            self.deployment.on_fork_step(self, step)

    def kill(self) -> None:
        super().kill()
        for channel in tuple(self.channels):
            channel.abandon()
