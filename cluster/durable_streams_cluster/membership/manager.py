"""Keep the peer transport in sync with the membership, and execute membership change requests."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from functools import partial

from msgspec.structs import replace

from durable_streams_cluster.common.errors import ConfigError, CorruptData, StorageError, Unavailable
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.schema import Address, parse_address
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.membership.discovery import rediscover_members
from durable_streams_cluster.membership.join import JoinResult, Persist, build_bootstrap_info
from durable_streams_cluster.raft import (
    BecameLeader,
    ConfChangeRejection,
    Membership,
    MembershipChanged,
    Remove,
    UpdateAddress,
)
from durable_streams_cluster.replica.conf_change import ConfChangeRequest, ConfChangeResult, MembershipApplied
from durable_streams_cluster.replica.effects import ReplicaEvent
from durable_streams_cluster.transport.handshake import HandshakeError, PeerIdentity, RejectionReason
from durable_streams_cluster.transport.interface import PeerRpc, PeerTransport
from durable_streams_cluster.transport.listener import OnPayload
from durable_streams_cluster.transport.rpc_codec import MembershipRequest, TransferLeadership, members_to_wire
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse, NodeStatusResponse

log = logging.getLogger(__name__)

CHANGE_TIMEOUT_S = 15.0
NEXT_STEPS: Mapping[ConfChangeRejection, str] = {
    ConfChangeRejection.IN_FLIGHT: "retry when that change has finished",
    ConfChangeRejection.NAME_IN_USE: (
        "stop that member first, or choose another name. A node at a different address can take over the name after "
        "30 seconds, or as soon as the member is removed"
    ),
    ConfChangeRejection.TOO_MANY_MEMBERS: "remove a member first",
    ConfChangeRejection.UNKNOWN_MEMBER: "list the members with durable-streams admin status",
    ConfChangeRejection.REPLACED: "repeat the command only if you also want to remove the new member",
    ConfChangeRejection.LAST_VOTER: "add a voter first; to shut down the cluster, stop its node",
    ConfChangeRejection.NOT_CAUGHT_UP: (
        "check its lag with durable-streams admin status, and retry when the lag is small"
    ),
    ConfChangeRejection.QUORUM_AT_RISK: "start the voters that are down, and remove those that are permanently lost",
}
"""Advice for the operator, for rejections whose reason does not already give it."""


class MembershipManager:
    """The membership logic of a node that has joined a cluster.

    Args:
        joined: The outcome of bootstrap or join.
        driver: The local replica's driver.
        transport: The peer transport, already listening.
        rpc: Sends RPCs to peers.
        persist: Writes the identity file.
        client_address: The advertised gRPC address, which peers pass on to clients.
        on_payload: Receives the payloads that peers send.
        local_status: Returns this node's status.
        on_fatal: Called if the data directory is a copy that must not run. The node must stop.
        machine: The machine name to advertise to peers, if any.
        is_shard: Whether the cluster is one of several shards.

    Attributes:
        cluster_conflict: An explanation if a seed address belongs to another cluster, otherwise empty.
    """

    def __init__(
        self,
        *,
        joined: JoinResult,
        driver: Driver,
        transport: PeerTransport,
        rpc: PeerRpc,
        persist: Persist,
        client_address: str,
        on_payload: OnPayload,
        local_status: Callable[[], NodeStatusResponse],
        on_fatal: Callable[[ConfigError], None],
        machine: str = "",
        is_shard: bool = False,
    ) -> None:
        self._joined = joined
        self._stored_identity = joined.stored_identity
        self._driver = driver
        self._transport = transport
        self._rpc = rpc
        self._persist = persist
        self._client_address = client_address
        self._local_status = local_status
        self._on_fatal = on_fatal
        self._machine = machine
        self._is_shard = is_shard
        self._relocation = joined.relocation
        self.on_payload = on_payload
        self.cluster_conflict = ""
        self._configured = _member_addresses(self._membership)
        """Peer addresses according to the membership."""
        self._reported: Mapping[NodeId, str] = {}
        """Addresses reported by peers that have moved, until the membership records them."""
        self._stopped = False
        self._discovery_task: asyncio.Task[None] | None = None
        self._persist_task: asyncio.Task[None] | None = None
        driver.subscribe(self._on_event)

    def start(self) -> None:
        """Connect to the other members. Call this before the driver starts."""
        stored_identity = self._stored_identity
        identity = PeerIdentity(
            cluster_id=stored_identity.cluster,
            node=stored_identity.node,
            instance_id=stored_identity.instance_id,
            address=self._joined.address,
            startup_state=self._driver.startup_state,
            client_address=self._client_address,
            max_feature_level=self._driver.identity.max_feature_level,
            machine=self._machine,
        )
        self._transport.join_cluster(identity, self._select_peer_addresses(self._stored_addresses()))
        self._check_relocation()
        if self._relocation.is_pending:
            log.warning("dialing only seed addresses", extra={"fields": {"reason": self._relocation.explanation}})
        discover = partial(
            rediscover_members,
            self._joined.seeds,
            local_info=build_bootstrap_info(stored_identity),
            rpc=self._rpc,
            transport=self._transport,
            accept=self.check_peer,
            on_conflict=self._set_cluster_conflict,
            is_relocated=self._relocation.is_pending,
        )
        self._discovery_task = asyncio.get_running_loop().create_task(
            self._driver.supervisor.run("discovery", discover), name="discovery"
        )
        self._persist_addresses()

    def stop(self) -> None:
        """Stop discovery and schedule no more writes of the identity file."""
        self._stopped = True
        if self._discovery_task is not None:
            self._discovery_task.cancel()

    async def wait_until_persisted(self) -> None:
        """Wait for a write of the identity file that is in flight."""
        if self._persist_task is not None:
            await asyncio.wait({self._persist_task})

    @property
    def _membership(self) -> Membership:
        return self._driver.status().membership

    def _set_cluster_conflict(self, explanation: str) -> None:
        self.cluster_conflict = explanation

    # ------------------------------------------------------------------------------------------ transport callbacks

    def check_peer(self, peer: PeerIdentity) -> HandshakeError | None:
        """Return the reason to reject ``peer``, or None to accept it.

        Three kinds of peer are accepted although the local membership does not list them:

        * An unknown node, which may have been added recently.
        * A member with a new data directory. It may have replaced the listed member and become the leader. This node
          can learn of the replacement only from that leader.
        * A node whose removal is uncommitted. Voters that lack the removal entry may elect it, and this node must then
          truncate that entry.
        """
        if peer.instance_id in self._driver.status().removed_instances:
            return HandshakeError(
                RejectionReason.REMOVED, f"{peer.node} and its data directory were removed from the cluster"
            )
        if peer.startup_state is None:
            return None
        for other in self._transport.connected_peers:
            is_same_member = other.instance_id == peer.instance_id and other.node == peer.node
            if is_same_member and other.startup_state not in (None, peer.startup_state):
                text = f"another process of {peer.node} is connected from {other.address}"
                return HandshakeError(RejectionReason.DUPLICATE, text)
        rollback = self._driver.check_peer(
            peer.node,
            instance_id=peer.instance_id,
            startup_state=peer.startup_state,
            feature_level=peer.max_feature_level,
        )
        return HandshakeError(RejectionReason.STALE_DATA_DIR, rollback) if rollback is not None else None

    def on_lost(self, peer: NodeId) -> None:
        """Report to the driver that messages to ``peer`` may have been lost."""
        self._driver.report_unreachable(peer)

    def on_connected(self, peer: NodeId) -> None:
        """Handle a completed handshake with ``peer``."""
        self.on_lost(peer)  # Payloads that were dropped while disconnected must be sent again.
        self._check_relocation()

    def on_duplicate(self, peer: NodeId, reason: str) -> None:
        """Fail the node, because ``peer`` stays connected to another process with the same data directory."""
        self._on_fatal(
            ConfigError(
                f"{peer} refuses this node: {reason}, so one of the two data directories is a copy. Next step: run "
                "only the original. To add a member, give it another --node name and a new --data-dir"
            )
        )

    def on_stale_data_dir(self, peer: NodeId, reason: str) -> None:
        """Fail the node, because ``peer`` has seen a later state of this node's data directory.

        The process marks the directory as corrupt when it exits. The next start rejoins the cluster.
        """
        self._driver.fail(CorruptData(f"{peer} reports a stale data directory: {reason}. It can no longer be used"))

    def on_removed(self, peer: NodeId) -> None:
        """Record that ``peer`` has applied this node's removal, which may not be in the local log yet."""
        self._driver.mark_removed(peer)

    def on_moved(self, peer: NodeId, address: str) -> None:
        """Record the new address of ``peer``. The leader also updates the membership."""
        self._reported = {**self._reported, peer: address}
        self._relocation.record_peer(peer, address)
        self._persist_addresses()
        self._propose_address_updates()

    # ---------------------------------------------------------------------------------------------------- addresses

    def _on_event(self, event: ReplicaEvent) -> None:
        if isinstance(event, BecameLeader):
            self._propose_address_updates()
        elif isinstance(event, MembershipChanged) and event.membership.members:
            # An empty membership is ignored: the log of a new member was truncated, and the known addresses still hold.
            before = self._configured
            self._configured = _member_addresses(event.membership)
            # Keep the address that a peer reported unless this change updates that peer's address. After any other
            # change, the membership still holds the outdated address.
            self._reported = {
                node: address
                for node, address in self._reported.items()
                if node in event.membership.nodes and self._configured.get(node) == before.get(node)
            }
            self._update_transport()
            self._persist_addresses()
        elif isinstance(event, MembershipApplied):
            self._update_transport()  # A removed member is disconnected only once its removal is applied.
            self._check_relocation()

    def _stored_addresses(self) -> Mapping[NodeId, str]:
        """Return the members' addresses according to the data directory."""
        # Prefer the last known addresses: the membership lacks address changes made while there was no leader. A node
        # that has just joined knows no membership until the log arrives, and the leader may be dialing this node's old
        # address.
        peers = self._stored_identity.peers
        last_known = {node: address for node, address in peers if node in self._configured or not self._configured}
        return {**self._configured, **last_known} or self._joined.members

    def _check_relocation(self) -> None:
        """Confirm a pending relocation if the stored addresses can no longer lead to another deployment."""
        if not self._relocation.is_pending:
            return
        transport = self._transport
        stored = self._stored_addresses()
        connected = {node: str(at) for node, at in transport.addresses.items() if transport.is_connected(node)}
        others = [node for node in self._membership.nodes or stored if node != self._stored_identity.node]
        # The identity file keeps the addresses from before the relocation, but the membership may have changed since.
        has_unmoved_peer = any(connected.get(node) == address for node, address in self._stored_identity.peers)
        has_cluster_moved = all(node in connected and self._configured.get(node) == connected[node] for node in others)
        if has_unmoved_peer or (has_cluster_moved and not self._is_shard):
            self._relocation.confirmed.set()
            transport.set_members(self._select_peer_addresses({**stored, **self._reported}))
            self._persist_addresses()
        elif has_cluster_moved:  # The other shards would not be able to tell a copy from the original.
            self._on_fatal(ConfigError(self._relocation.explanation))

    def _update_transport(self) -> None:
        self._transport.set_members(self._select_peer_addresses({**self._configured, **self._reported}))

    def _propose_address_updates(self) -> None:
        """If this node leads, propose the current address of every member that has moved, including itself."""
        if not self._driver.status().is_leader:
            return
        connected = {node: str(address) for node, address in self._transport.advertised_addresses.items()}
        for node, address in {**self._reported, **connected, self._stored_identity.node: self._joined.address}.items():
            member = self._membership.member(node)
            if member is not None and member.address != address:
                log.info("updating member address", extra={"fields": {"member": node, "address": address}})
                self._driver.change_membership(UpdateAddress(node, address), lambda _: None)

    def _persist_addresses(self) -> None:
        """Save this node's address and those of its peers in the background, unless a relocation is pending."""
        # A new member knows no membership until the log arrives. It keeps the addresses that it stored when it joined.
        addresses = {**(self._configured or dict(self._stored_identity.peers)), **self._reported}
        peers = tuple((node, address) for node, address in addresses.items() if node != self._stored_identity.node)
        updated = replace(self._stored_identity, peers=peers, address=self._joined.address)
        if self._stopped or self._relocation.is_pending or updated == self._stored_identity:
            return
        self._stored_identity = updated
        if self._persist_task is None or self._persist_task.done():
            persist = self._driver.supervisor.run("identity-file", self._persist_latest)
            self._persist_task = asyncio.get_running_loop().create_task(persist, name="identity")

    async def _persist_latest(self) -> None:
        written = None
        while written is not self._stored_identity:
            written = self._stored_identity
            try:
                await self._persist(written)
            except StorageError as error:  # Not fatal: the addresses are also available from other sources.
                log.warning("failed to persist peer addresses", extra={"fields": {"error": str(error)}})

    def _select_peer_addresses(self, addresses: Mapping[NodeId, str]) -> dict[NodeId, Address]:
        return {
            node: parse_address(address)
            for node, address in addresses.items()
            if node != self._stored_identity.node and self._relocation.may_dial(address)
        }

    # ----------------------------------------------------------------------------------------------------- requests

    def get_status(self, cluster: str) -> NodeStatusResponse:
        """Return this node's status. Raises Unavailable if it belongs to another cluster."""
        if cluster != self._stored_identity.cluster:
            raise Unavailable(f"this node belongs to cluster {self._stored_identity.cluster}")
        return self._local_status()

    async def change_membership(
        self, request: MembershipRequest, cluster: str, *, forwarded: bool
    ) -> MemberChangeResponse:
        """Execute a membership change on the leader, or forward it there unless it has already been forwarded."""
        local_cluster = self._stored_identity.cluster
        if cluster not in ("", local_cluster):
            text = (
                f"this is cluster {local_cluster}, not {cluster}. "
                "A node from another cluster needs a new --data-dir to join"
            )
            return MemberChangeResponse(result=MemberChangeResponse.REJECTED, message=text)
        node = self._stored_identity.node
        instance_id = self._stored_identity.instance_id
        if self._driver.status().is_leader and request in (Remove(node), Remove(node, instance_id)):
            # Peers disconnect a removed node, so a leader that removes itself would never learn of the commit.
            await self._driver.transfer_leadership()
        status = self._driver.status()
        if status.is_leader:
            return await (
                self._transfer_leadership(request)
                if isinstance(request, TransferLeadership)
                else self._propose(request)
            )
        leader = status.membership.member(status.leader) if status.leader is not None else None
        if leader is None or forwarded or not self._relocation.may_dial(leader.address):
            text = status.removal_notice or "no leader is known; retry shortly"
            return self._reply(MemberChangeResponse.NO_LEADER, text)
        try:
            return await self._rpc.change_membership(leader.address, request, local_cluster, forwarded=True)
        except ConnectionError as error:
            return self._reply(MemberChangeResponse.UNKNOWN, f"no response from leader {leader.node}: {error}")

    async def _transfer_leadership(self, transferee: TransferLeadership) -> MemberChangeResponse:
        if transferee == str(self._stored_identity.node):
            return self._reply(MemberChangeResponse.DONE, f"{transferee} is already the leader")
        failure = f"leadership transfer to {transferee} failed" if transferee else "leadership transfer failed"
        if transferee and self._membership.member(NodeId(transferee)) is None:
            rejection = ConfChangeRejection.UNKNOWN_MEMBER
            text = f"{failure}: {rejection.value}. Next step: {NEXT_STEPS[rejection]}"
            return self._reply(MemberChangeResponse.REJECTED, text)
        if await self._driver.transfer_leadership(NodeId(transferee) if transferee else None):
            return self._reply(MemberChangeResponse.DONE, "")
        advice = "the transferee must be a reachable voter that has caught up. Next step: check the lag of each member"
        return self._reply(MemberChangeResponse.REJECTED, f"{failure}: {advice}")

    async def _propose(self, change: ConfChangeRequest) -> MemberChangeResponse:
        outcome: asyncio.Future[ConfChangeResult] = asyncio.get_running_loop().create_future()
        try:
            self._driver.change_membership(change, outcome.set_result)
            async with asyncio.timeout(CHANGE_TIMEOUT_S):
                result = await asyncio.shield(outcome)
        except TimeoutError:
            return self._reply(MemberChangeResponse.UNKNOWN, "timed out; the change may still be applied")
        if isinstance(result, Membership):
            fields = {"change": type(change).__name__, "members": ",".join(result.nodes)}
            log.info("membership changed", extra={"fields": {**fields, "voters": ",".join(result.voters)}})
            return self._reply(MemberChangeResponse.DONE, "", result)
        if result is None:
            return self._reply(MemberChangeResponse.UNKNOWN, "leadership was lost; the change may still be applied")
        if result is ConfChangeRejection.NOT_LEADER:
            return self._reply(MemberChangeResponse.NO_LEADER, result.value)
        next_step = NEXT_STEPS.get(result)
        return self._reply(
            MemberChangeResponse.REJECTED, f"{result.value}. Next step: {next_step}" if next_step else result.value
        )

    def _reply(
        self, result: MemberChangeResponse.Result.ValueType, text: str, membership: Membership | None = None
    ) -> MemberChangeResponse:
        members = members_to_wire((membership or self._membership).members)
        return MemberChangeResponse(result=result, message=text, cluster=self._stored_identity.cluster, members=members)


def _member_addresses(membership: Membership) -> dict[NodeId, str]:
    return {member.node: member.address for member in membership.members if member.address}
