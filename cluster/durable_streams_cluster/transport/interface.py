"""Protocols of the peer transport. The simulator provides its own implementations."""

from collections.abc import Mapping
from typing import Protocol

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.replica.bootstrap import Said
from durable_streams_cluster.transport.handshake import Identity
from durable_streams_cluster.transport.rpc_codec import Asked
from durable_streams_cluster.transport.send_queue import Kind
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse, NodeStatusResponse


class Transport(Protocol):
    """Sends to other nodes; what comes from them goes to ``Driver.deliver``, what may be lost to ``Driver.lost``."""

    def send(self, to: NodeId, payload: bytes, kind: Kind) -> bool:
        """Send, if that is possible now; never waits."""
        ...


class Links(Transport, Protocol):
    """Streams to whoever is a member, and from them."""

    @property
    def port(self) -> int:
        """Where peers reach this node, once it listens."""
        ...

    @property
    def addresses(self) -> Mapping[NodeId, Address]:
        """Where each peer is dialed."""
        ...

    @property
    def places(self) -> Mapping[NodeId, Address]:
        """Where those listen who speak to this node, as they say themselves."""
        ...

    @property
    def clients(self) -> Mapping[NodeId, str]:
        """Where clients reach those who speak to this node, as they say themselves."""
        ...

    async def start(self) -> None:
        """Listen; raises ConfigError when the address cannot be had."""
        ...

    async def stop(self) -> None:
        """Nobody is reached or heard any more."""
        ...

    def belong(self, identity: Identity, addresses: Mapping[NodeId, Address]) -> None:
        """This node is of a cluster now, whose other members are at these addresses."""
        ...

    def set_members(self, addresses: Mapping[NodeId, Address]) -> None:
        """Dial these from now on, and those who speak to this node; who is not to be believed any more does not."""
        ...

    def found(self, peer: Identity) -> None:
        """A peer that is believed says where it listens."""
        ...

    def tell_all(self, payload: bytes) -> None:
        """Send a broadcast payload to every peer. It may be lost."""
        ...

    def is_connected(self, node: NodeId) -> bool:
        """Whether messages of Raft reach this peer."""
        ...


class PeerRpc(Protocol):
    """Client of one-shot peer RPCs. Every method returns in bounded time or raises ConnectionError."""

    async def introduce(self, address: str, said: Said) -> Said:
        """Exchange bootstrap information with the node at ``address``."""
        ...

    async def change(self, address: str, wish: Asked, cluster: str, *, handed_on: bool = False) -> MemberChangeResponse:
        """Request a membership change."""
        ...

    async def report(self, address: str, cluster: str) -> NodeStatusResponse:
        """Return the status of a node of ``cluster``."""
        ...


class Nowhere:
    """For a node that is its own group."""

    def send(self, to: NodeId, payload: bytes, kind: Kind) -> bool:
        """There is nobody."""
        raise AssertionError(f"a message for {to}")
