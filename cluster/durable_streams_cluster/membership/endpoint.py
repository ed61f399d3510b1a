"""The peer listener of a node, from before the node has joined a cluster until shutdown."""

from collections.abc import Callable, Mapping, Sequence

from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.membership.join import ClusterJoiner, JoinResult, Persist, build_bootstrap_info
from durable_streams_cluster.membership.manager import MembershipManager
from durable_streams_cluster.membership.relocation import check_original_stopped
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.transport.handshake import HandshakeError, PeerIdentity
from durable_streams_cluster.transport.interface import PeerRpc, PeerTransport
from durable_streams_cluster.transport.peers import TransportHandlers
from durable_streams_cluster.transport.rpc_codec import MembershipRequest
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse, NodeStatusResponse


class PeerEndpoint:
    """Owner of the peer transport. It routes the transport's callbacks and RPCs to the joiner or the manager.

    Until the manager exists, the transport has no cluster ID and rejects every handshake, so only RPCs arrive.

    Args:
        stored_identity: The node's identity at startup.
        advertise_host: The host at which peers reach this node.
        persist: Writes the identity file.
        rpc: Sends RPCs to peers.
        create_transport: Builds the transport.
        manager: Set when the node has joined a cluster.
    """

    def __init__(
        self,
        *,
        stored_identity: StoredIdentity,
        advertise_host: str,
        persist: Persist,
        rpc: PeerRpc,
        create_transport: Callable[[PeerIdentity, TransportHandlers], PeerTransport],
        manager: WriteOnce[MembershipManager],
    ) -> None:
        self.persist = persist
        self.rpc = rpc
        self._advertise_host = advertise_host
        self._manager = manager
        self._joiner = ClusterJoiner(stored_identity=stored_identity, persist=persist, rpc=rpc)
        handlers = TransportHandlers(
            on_payload=self._on_payload,
            on_lost=self._on_lost,
            on_connected=self._on_connected,
            accept=self._check_peer,
            on_moved=self._on_moved,
            rpc=self,
            on_stale_data_dir=self._on_stale_data_dir,
            on_removed=self._on_removed,
            on_duplicate=self._on_duplicate,
        )
        self.transport = create_transport(PeerIdentity("", stored_identity.node, stored_identity.instance_id), handlers)

    async def bootstrap_or_join(
        self,
        initial_cluster: Mapping[NodeId, str],
        join: Sequence[str],
        cluster: str = "",
        moved_from: Sequence[str] = (),
    ) -> JoinResult:
        """Return once this node is a member; see ``ClusterJoiner.run``. The transport must be listening."""
        return await self._joiner.run(self.address, initial_cluster, join, cluster, moved_from)

    @property
    def address(self) -> str:
        """The advertised address of the peer listener."""
        return str(Address(self._advertise_host, self.transport.port))

    async def check_move(self, moved_from: Sequence[str]) -> None:
        """Raise ConfigError if ``moved_from`` lists this node's previous address, and the member still runs there.

        Call this before the transport listens, because the previous address may be another name for the current one.
        """
        if (previous_address := self._joiner.stored_identity.address) in moved_from:
            await check_original_stopped(self.rpc, self.bootstrap_info, previous_address)

    async def stop(self) -> None:
        """Close all peer connections and wait for a pending write of the identity file."""
        manager = self._manager.value
        if manager is not None:
            manager.stop()
        await self.transport.stop()
        if manager is not None:
            await manager.wait_until_persisted()

    @property
    def wait_reason(self) -> str:
        """The reason why the node has not joined a cluster yet; empty once it has."""
        return "" if self._manager.value is not None else self._joiner.wait_reason or "starting"

    @property
    def bootstrap_info(self) -> BootstrapInfo:
        """The bootstrap information that this node sends to others."""
        return build_bootstrap_info(self._joiner.stored_identity)

    def on_bootstrap_info(self, info: BootstrapInfo) -> BootstrapInfo:
        """Receive another node's bootstrap information and return this node's."""
        return self._joiner.on_bootstrap_info(info)

    def get_status(self, cluster: str) -> NodeStatusResponse:
        """Return this node's status. Raises Unavailable unless it is a member of ``cluster``."""
        if self._manager.value is None:
            raise Unavailable(f"this node has not joined a cluster yet: {self.wait_reason}")
        return self._manager.value.get_status(cluster)

    async def change_membership(
        self, request: MembershipRequest, cluster: str, *, forwarded: bool
    ) -> MemberChangeResponse:
        """Execute a membership change, or forward it to the leader."""
        if self._manager.value is None:
            # Omit ``wait_reason``: it quotes the last reply, so two waiting nodes would quote each other without end.
            text = "this node has not joined a cluster yet; see its /readyz for the reason"
            return MemberChangeResponse(result=MemberChangeResponse.NO_LEADER, message=text)
        return await self._manager.value.change_membership(request, cluster, forwarded=forwarded)

    def _check_peer(self, peer: PeerIdentity) -> HandshakeError | None:
        return self._manager.value.check_peer(peer) if self._manager.value is not None else None

    def _on_payload(self, sender: NodeId, instance_id: int, payload: bytes) -> None:
        if (manager := self._manager.value) is not None:
            manager.on_payload(sender, instance_id, payload)

    def _on_lost(self, peer: NodeId) -> None:
        if (manager := self._manager.value) is not None:
            manager.on_lost(peer)

    def _on_connected(self, peer: NodeId) -> None:
        if (manager := self._manager.value) is not None:
            manager.on_connected(peer)

    def _on_duplicate(self, peer: NodeId, reason: str) -> None:
        if (manager := self._manager.value) is not None:
            manager.on_duplicate(peer, reason)

    def _on_moved(self, peer: NodeId, address: str) -> None:
        if (manager := self._manager.value) is not None:
            manager.on_moved(peer, address)

    def _on_stale_data_dir(self, peer: NodeId, reason: str) -> None:
        if (manager := self._manager.value) is not None:
            manager.on_stale_data_dir(peer, reason)

    def _on_removed(self, peer: NodeId) -> None:
        if (manager := self._manager.value) is not None:
            manager.on_removed(peer)
