"""Publish the cluster's nodes and its leader to clients."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Protocol

from durable_streams_cluster.common.errors import ShuttingDown
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.raft import BecameLeader, LeaderChanged, MembershipChanged, SteppedDown
from durable_streams_cluster.replica.effects import ReplicaEvent
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_proto.v1 import streams_pb2 as pb

POLL_INTERVAL_S = 2.0
"""Polling interval for changes that cause no event: peers that connect or disconnect, and overdue storage."""
TOPOLOGY_EVENTS = (BecameLeader, LeaderChanged, MembershipChanged, SteppedDown)


class DeploymentView(Protocol):
    """A node's view of all shards."""

    def describe(self) -> pb.TopologyResponse:
        """Return the fields of the topology that describe the deployment."""
        ...

    def subscribe(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` whenever the result of ``describe`` may have changed because of another shard."""
        ...


class TopologyPublisher:
    """Source of the ``WatchTopology`` RPC: this node's view of the cluster, sent again whenever it changes.

    Args:
        stored_identity: This node's identity.
        client_address: Its advertised gRPC address.
        driver: Provides the membership and the leader.
        peer_client_addresses: Returns the gRPC addresses of the connected peers.
        deployment: None with one shard.
    """

    def __init__(
        self,
        *,
        stored_identity: StoredIdentity,
        client_address: str,
        driver: Driver,
        peer_client_addresses: Callable[[], Mapping[NodeId, str]],
        deployment: DeploymentView | None = None,
    ) -> None:
        self._stored_identity = stored_identity
        self._client_address = client_address
        self._driver = driver
        self._peer_client_addresses = peer_client_addresses
        self._changed = asyncio.Event()
        """Set, and replaced with a new event, whenever the topology may have changed."""
        self._is_closed = False
        self._deployment = deployment
        driver.subscribe(self._on_event)
        if deployment is not None:
            deployment.subscribe(self._wake_waiters)

    def current(self) -> pb.TopologyResponse:
        """Return this node's current view of the cluster."""
        status = self._driver.status()
        addresses = {**self._peer_client_addresses(), self._stored_identity.node: self._client_address}
        nodes = [pb.Node(name=node, target=addresses[node]) for node in status.membership.nodes if node in addresses]
        # Clients leave a node that names no leader.
        leader = None if self._driver.group.is_stuck_follower else status.leader
        topology = pb.TopologyResponse(
            cluster=self._stored_identity.cluster,
            node=self._stored_identity.node,
            nodes=nodes,
            leader=leader or "",
            term=status.term,
        )
        if self._deployment is not None:
            topology.MergeFrom(self._deployment.describe())
        return topology

    async def watch(self, send: Callable[[pb.TopologyResponse], Awaitable[None]]) -> None:
        """Send the topology now and after every change. Raises ShuttingDown after :meth:`close`."""
        last_sent: pb.TopologyResponse | None = None
        while not self._is_closed:
            changed = self._changed
            topology = self.current()
            if topology != last_sent:
                await send(topology)
                last_sent = topology
                continue  # The topology may have changed during the send.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_INTERVAL_S):
                    await changed.wait()
        raise ShuttingDown("this node is shutting down; retry on another node")

    def close(self) -> None:
        """End all watches."""
        self._is_closed = True
        self._wake_waiters()

    def _on_event(self, event: ReplicaEvent) -> None:
        if isinstance(event, TOPOLOGY_EVENTS):
            self._wake_waiters()

    def _wake_waiters(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()
