"""Protocols of the peer transport. The simulator provides its own implementations."""

from collections.abc import Collection, Mapping
from typing import Protocol

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.transport.failures import Outage
from durable_streams_cluster.transport.handshake import PeerIdentity
from durable_streams_cluster.transport.listener import OnLink
from durable_streams_cluster.transport.rpc_codec import MembershipRequest
from durable_streams_cluster.transport.send_queue import Lane
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse, NodeStatusResponse


class Transport(Protocol):
    """Sender of payloads to peers.

    The transport passes received payloads to ``Driver.deliver`` and reports losses to ``Driver.report_unreachable``.
    """

    def send(self, to: NodeId, payload: bytes, lane: Lane) -> bool:
        """Queue a payload without blocking, and return whether it was accepted."""
        ...

    def transferring_peers(self) -> Collection[NodeId]:
        """Return the peers to or from which a slow transfer is making progress (see ``transfers``)."""
        ...


class PeerTransport(Transport, Protocol):
    """A transport that manages the connections to and from the cluster's members."""

    @property
    def port(self) -> int:
        """The port of the peer listener, once it has started."""
        ...

    @property
    def addresses(self) -> Mapping[NodeId, Address]:
        """The address at which each peer is dialed."""
        ...

    @property
    def advertised_addresses(self) -> Mapping[NodeId, Address]:
        """The peer addresses that peers with an inbound connection have advertised."""
        ...

    @property
    def client_addresses(self) -> Mapping[NodeId, str]:
        """The client addresses that peers with an inbound connection have advertised."""
        ...

    @property
    def connected_peers(self) -> Collection[PeerIdentity]:
        """The handshakes of the peers with an inbound Raft connection."""
        ...

    def accept_links(self, on_link: OnLink) -> None:
        """Hand the links that other shards open on the peer port to ``on_link``."""
        ...

    async def start(self) -> None:
        """Start listening. Raises ConfigError if the address is unavailable."""
        ...

    async def stop(self) -> None:
        """Close the listener and all connections."""
        ...

    def join_cluster(self, identity: PeerIdentity, addresses: Mapping[NodeId, Address]) -> None:
        """Set this node's identity after it has joined a cluster, and connect to the other members."""
        ...

    def set_members(self, addresses: Mapping[NodeId, Address]) -> None:
        """Dial these members and all peers with an inbound connection. Disconnect peers that are now rejected."""
        ...

    def add_discovered_peer(self, peer: PeerIdentity) -> None:
        """Record the advertised address of a validated peer, and dial it there."""
        ...

    def broadcast(self, payload: bytes) -> None:
        """Send a broadcast payload to every peer. It may be lost."""
        ...

    def is_connected(self, node: NodeId) -> bool:
        """Return whether the Raft connection to ``node`` is open."""
        ...

    def outages(self) -> Mapping[NodeId, Outage]:
        """Return the outage of each peer that this node dials, and to which the Raft connection is not open."""
        ...


class PeerRpc(Protocol):
    """Client of one-shot peer RPCs. Every method returns in bounded time or raises ConnectionError."""

    async def exchange_bootstrap_info(self, address: str, info: BootstrapInfo) -> BootstrapInfo:
        """Exchange bootstrap information with the node at ``address``."""
        ...

    async def change_membership(
        self, address: str, request: MembershipRequest, cluster: str, *, forwarded: bool = False
    ) -> MemberChangeResponse:
        """Request a membership change."""
        ...

    async def get_status(self, address: str, cluster: str) -> NodeStatusResponse:
        """Return the status of a node of ``cluster``."""
        ...


class NullTransport:
    """The transport of a node that cannot have peers."""

    def send(self, to: NodeId, payload: bytes, lane: Lane) -> bool:
        """Raise AssertionError, because there are no peers."""
        raise AssertionError(f"cannot send to {to}: this node has no peers")

    def transferring_peers(self) -> Collection[NodeId]:
        """Return no peers."""
        return ()
