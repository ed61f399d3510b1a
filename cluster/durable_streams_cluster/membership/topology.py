"""Publish the cluster's nodes and its leader to clients."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping

from durable_streams_cluster.common.errors import ShuttingDown
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.raft import BecameLeader, LeaderChanged, MembershipChanged, SteppedDown
from durable_streams_cluster.replica.effects import ReplicaEvent
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_proto.v1 import streams_pb2 as pb

LOOK_S = 2.0
"""Polling interval for peers that connect or disconnect, because the transport does not report those events."""
NEWS = (BecameLeader, LeaderChanged, MembershipChanged, SteppedDown)


class TopologyPublisher:
    """Source of the ``WatchTopology`` RPC: this node's view of the cluster, sent again whenever it changes.

    Args:
        stored: This node's identity.
        client_address: Its advertised gRPC address.
        driver: Provides the membership and the leader.
        peer_client_addresses: Returns the gRPC addresses of the connected peers.
    """

    def __init__(
        self,
        *,
        stored: StoredIdentity,
        client_address: str,
        driver: Driver,
        peer_client_addresses: Callable[[], Mapping[NodeId, str]],
    ) -> None:
        self._stored = stored
        self._client_address = client_address
        self._driver = driver
        self._peer_client_addresses = peer_client_addresses
        self._waiting: set[asyncio.Future[None]] = set()
        self._ended = False
        driver.subscribe(self._watch)

    def now(self) -> pb.TopologyResponse:
        """Return this node's current view of the cluster."""
        status = self._driver.status()
        known = {**self._peer_client_addresses(), self._stored.node: self._client_address}
        nodes = [pb.Node(name=node, target=known[node]) for node in status.membership.nodes if node in known]
        return pb.TopologyResponse(
            cluster=self._stored.cluster, node=self._stored.node, nodes=nodes, leader=status.leader or ""
        )

    async def follow(self, send: Callable[[pb.TopologyResponse], Awaitable[None]]) -> None:
        """Send the topology now and after every change. Raises ShuttingDown after :meth:`end`."""
        told: pb.TopologyResponse | None = None
        while not self._ended:
            found = self.now()
            if found != told:
                await send(found)
                told = found
                continue  # The topology may have changed during the send.
            await self._news()
        raise ShuttingDown("this node is shutting down; retry on another node")

    def end(self) -> None:
        """End all watches."""
        self._ended = True
        self._wake()

    async def _news(self) -> None:
        waiting: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.add(waiting)
        try:
            await asyncio.wait({waiting}, timeout=LOOK_S)
        finally:
            self._waiting.discard(waiting)

    def _watch(self, event: ReplicaEvent) -> None:
        if isinstance(event, NEWS):
            self._wake()

    def _wake(self) -> None:
        for waiting in self._waiting:
            if not waiting.done():
                waiting.set_result(None)
