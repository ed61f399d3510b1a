"""Keep the peer transport in sync with the membership, and execute membership change requests."""

import asyncio
import logging
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from durable_streams_cluster.common.errors import CorruptData, StorageError, Unavailable
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.schema import Address, parse_address
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.membership.discovery import rediscover_members
from durable_streams_cluster.membership.join import JoinResult, Persist, said_of
from durable_streams_cluster.raft import BecameLeader, Membership, MembershipChanged, Objection, Readdress, Remove
from durable_streams_cluster.replica.conf_change import MembershipApplied, Result, Wish
from durable_streams_cluster.replica.effects import ReplicaEvent
from durable_streams_cluster.transport.handshake import Identity, Reason, Refused
from durable_streams_cluster.transport.interface import Links, PeerRpc
from durable_streams_cluster.transport.listener import OnPayload
from durable_streams_cluster.transport.rpc_codec import Asked, Transfer, members_to_wire
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse, NodeStatusResponse

log = logging.getLogger(__name__)

CHANGE_TIMEOUT_S = 15.0
NEXT_STEPS: Mapping[Objection, str] = {
    Objection.IN_FLIGHT: "retry when that change has finished",
    Objection.NAME: "stop that member first, or choose another name. A node at a different address can take over the "
    "name after 30 seconds, or as soon as the member is removed",
    Objection.FULL: "remove a member first",
    Objection.UNKNOWN: "list the members with durable-streams admin status",
    Objection.LAST: "add a voter first; to shut down the cluster, stop its node",
    Objection.BEHIND: "check its lag with durable-streams admin status, and retry when the lag is small",
    Objection.QUORUM: "start the voters that are down, and remove those that are permanently lost",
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

    Attributes:
        cluster_conflict: An explanation if a seed address belongs to another cluster, otherwise empty.
    """

    def __init__(
        self,
        *,
        joined: JoinResult,
        driver: Driver,
        transport: Links,
        rpc: PeerRpc,
        persist: Persist,
        client_address: str,
        on_payload: OnPayload,
        local_status: Callable[[], NodeStatusResponse],
    ) -> None:
        self._joined = joined
        self._stored = joined.stored
        self._driver = driver
        self._transport = transport
        self._rpc = rpc
        self._persist = persist
        self._client_address = client_address
        self._local_status = local_status
        self.on_payload = on_payload
        self.cluster_conflict = ""
        self._configured = _addresses(self._membership)
        """Peer addresses according to the membership."""
        self._reported: Mapping[NodeId, str] = {}
        """Addresses reported by peers that have moved, until the membership records them."""
        self._stopped = False
        self._discovery_task: asyncio.Task[None] | None = None
        self._persist_task: asyncio.Task[None] | None = None
        driver.subscribe(self._on_event)

    def start(self) -> None:
        """Connect to the other members. Call this before the driver starts."""
        stored = self._stored
        identity = Identity(
            cluster_id=stored.cluster,
            node=stored.node,
            incarnation=stored.incarnation,
            address=self._joined.address,
            begun=self._driver.startup_state,
            clients=self._client_address,
            level=self._driver.identity.max_feature_level,
        )
        # Prefer the last known addresses: the membership misses moves that happened while there was no leader. A node
        # that has just joined knows no membership until the log arrives, and the leader may be dialing its old address.
        last_known = {node: at for node, at in stored.others if node in self._configured or not self._configured}
        self._transport.belong(identity, self._peers({**self._configured, **last_known} or self._joined.members))
        discovery = rediscover_members(
            self._joined.seeds,
            own=said_of(stored),
            rpc=self._rpc,
            transport=self._transport,
            accept=self.check_peer,
            on_conflict=self._set_cluster_conflict,
        )
        self._discovery_task = asyncio.get_running_loop().create_task(discovery, name="discovery")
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

    def check_peer(self, peer: Identity) -> Refused | None:
        """Return the reason to reject ``peer``, or None to accept it.

        Three kinds of peer are accepted although the local membership does not list them. An unknown node may have been
        added recently. A new data directory of a member may have replaced the known one and become the leader, and this
        node can learn that only from it. A node whose removal is uncommitted may lead those that lack that entry, in
        which case this node has to roll the entry back.
        """
        if peer.incarnation in self._driver.status().removed_instances:
            return Refused(Reason.REMOVED, f"{peer.node} and its data directory were removed from the cluster")
        if peer.begun is None:
            return None
        rollback = self._driver.check_peer(
            peer.node, instance_id=peer.incarnation, startup_state=peer.begun, feature_level=peer.level
        )
        return Refused(Reason.IMAGE, rollback) if rollback is not None else None

    def on_lost(self, peer: NodeId) -> None:
        """Report to the driver that messages to ``peer`` may have been lost."""
        self._driver.lost(peer)

    def on_stale_data_dir(self, peer: NodeId, reason: str) -> None:
        """Fail the node, because ``peer`` has seen a later state of its data directory.

        The process marks the directory as corrupt when it exits. The next start rejoins the cluster.
        """
        self._driver.fail(CorruptData(f"{peer} reports a stale data directory: {reason}. It can no longer be used"))

    def on_removed(self, peer: NodeId) -> None:
        """Record that ``peer`` has applied this node's removal, which may not be in the local log yet."""
        self._driver.mark_removed(peer)

    def on_moved(self, peer: NodeId, address: str) -> None:
        """Record the new address of ``peer``. The leader also updates the membership."""
        self._reported = {**self._reported, peer: address}
        self._persist_addresses()
        self._propose_address_updates()

    # ---------------------------------------------------------------------------------------------------- addresses

    def _on_event(self, event: ReplicaEvent) -> None:
        if isinstance(event, BecameLeader):
            self._propose_address_updates()
        elif isinstance(event, MembershipChanged) and event.membership.members:
            # An empty membership is ignored: the log of a new member was truncated, and the known addresses still hold.
            before, self._configured = self._configured, _addresses(event.membership)
            # Only a changed address overrides a reported one. An unrelated change merely repeats the outdated address.
            self._reported = {
                node: address
                for node, address in self._reported.items()
                if node in event.membership.nodes and self._configured.get(node) == before.get(node)
            }
            self._update_transport()
            self._persist_addresses()
        elif isinstance(event, MembershipApplied):
            self._update_transport()  # A removed member is disconnected only once its removal is applied.

    def _update_transport(self) -> None:
        self._transport.set_members(self._peers({**self._configured, **self._reported}))

    def _propose_address_updates(self) -> None:
        """If this node leads, propose the current address of every member that has moved, including itself."""
        if not self._driver.status().is_leader:
            return
        connected = {node: str(address) for node, address in self._transport.places.items()}
        for node, address in {**self._reported, **connected, self._stored.node: self._joined.address}.items():
            member = self._membership.member(node)
            if member is not None and member.address != address:
                log.info("updating member address", extra={"fields": {"member": node, "address": address}})
                self._driver.change_membership(Readdress(node, address), lambda _: None)

    def _persist_addresses(self) -> None:
        """Save the peer addresses in the background, so that the node can rejoin if its store becomes corrupt."""
        # A new member knows no membership until the log arrives. It keeps the addresses that it stored when it joined.
        known = {**(self._configured or dict(self._stored.others)), **self._reported}
        others = tuple((node, address) for node, address in known.items() if node != self._stored.node)
        if self._stopped or not known or others == self._stored.others:
            return
        self._stored = replace(self._stored, others=others)
        if self._persist_task is None or self._persist_task.done():
            self._persist_task = asyncio.get_running_loop().create_task(self._persist_latest(), name="identity")

    async def _persist_latest(self) -> None:
        written = None
        while written is not self._stored:
            written = self._stored
            try:
                await self._persist(written)
            except StorageError as error:  # Not fatal: the addresses are also available from other sources.
                log.warning("failed to persist peer addresses", extra={"fields": {"error": str(error)}})

    def _peers(self, addresses: Mapping[NodeId, str]) -> dict[NodeId, Address]:
        return {node: parse_address(text) for node, text in addresses.items() if node != self._stored.node}

    # ----------------------------------------------------------------------------------------------------- requests

    def report(self, cluster: str) -> NodeStatusResponse:
        """Return this node's status. Raises Unavailable if it belongs to another cluster."""
        if cluster != self._stored.cluster:
            raise Unavailable(f"this node belongs to cluster {self._stored.cluster}")
        return self._local_status()

    async def change(self, request: Asked, cluster: str, *, forwarded: bool) -> MemberChangeResponse:
        """Execute a membership change on the leader, or forward it there unless it has already been forwarded."""
        own = self._stored.cluster
        if cluster not in ("", own):
            text = (
                f"this is cluster {own}, not {cluster}. A node from another cluster needs an empty --data-dir to join"
            )
            return MemberChangeResponse(result=MemberChangeResponse.REJECTED, message=text)
        if self._driver.status().is_leader and request == Remove(self._stored.node):
            # Peers disconnect a removed node, so a leader that removes itself would never learn of the commit.
            await self._driver.transfer_leadership()
        status = self._driver.status()
        if status.is_leader:
            return await (self._transfer(request) if isinstance(request, Transfer) else self._propose(request))
        leader = status.membership.member(status.leader) if status.leader is not None else None
        if leader is None or forwarded:
            text = status.removal_notice or "no leader is known; retry shortly"
            return self._reply(MemberChangeResponse.NO_LEADER, text)
        try:
            return await self._rpc.change(leader.address, request, own, handed_on=True)
        except ConnectionError as error:
            return self._reply(MemberChangeResponse.UNKNOWN, f"no response from leader {leader.node}: {error}")

    async def _transfer(self, to: Transfer) -> MemberChangeResponse:
        if to == str(self._stored.node):
            return self._reply(MemberChangeResponse.DONE, f"{to} is already the leader")
        if await self._driver.transfer_leadership(NodeId(to) if to else None):
            return self._reply(MemberChangeResponse.DONE, "")
        failure = f"leadership transfer to {to} failed" if to else "leadership transfer failed"
        advice = "the transferee must be a reachable voter that has caught up. Next step: check the lag of each member"
        return self._reply(MemberChangeResponse.REJECTED, f"{failure}: {advice}")

    async def _propose(self, change: Wish) -> MemberChangeResponse:
        outcome: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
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
        if result is Objection.NOT_LEADER:
            return self._reply(MemberChangeResponse.NO_LEADER, result.value)
        step = NEXT_STEPS.get(result)
        return self._reply(
            MemberChangeResponse.REJECTED, f"{result.value}. Next step: {step}" if step else result.value
        )

    def _reply(
        self, result: "MemberChangeResponse.Result.ValueType", text: str, membership: Membership | None = None
    ) -> MemberChangeResponse:
        members = members_to_wire((membership or self._membership).members)
        return MemberChangeResponse(result=result, message=text, cluster=self._stored.cluster, members=members)


def _addresses(membership: Membership) -> dict[NodeId, str]:
    return {each.node: each.address for each in membership.members if each.address}
