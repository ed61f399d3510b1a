"""Bootstrap a new cluster, or join an existing one."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.membership.relocation import Relocation, is_relocated
from durable_streams_cluster.raft import Member
from durable_streams_cluster.replica.bootstrap import (
    Bootstrap,
    BootstrapConflict,
    BootstrapInfo,
    CompleteBootstrap,
    JoinExisting,
    PersistMembers,
    derive_cluster_id,
)
from durable_streams_cluster.replica.conf_change import Join
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.transport.failures import ConnectionFailure, append_failures
from durable_streams_cluster.transport.interface import PeerRpc
from durable_streams_cluster.transport.rpc_codec import members_from_wire
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse

log = logging.getLogger(__name__)

RETRY_INTERVAL_S = 0.5
"""Pause between two rounds of requests."""
MAX_LOGGED_REASONS = 64
"""Number of distinct wait reasons, and of failures per peer, that are remembered, so that each is logged only once."""

Persist = Callable[[StoredIdentity], Awaitable[None]]
"""Writes the identity file durably."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinResult:
    """The outcome of a bootstrap or join.

    Attributes:
        stored_identity: The node's identity, which now includes the cluster ID.
        address: The advertised address of its peer listener.
        members: The known peer addresses of the members, including its own.
        seeds: The peer addresses of other nodes that it was started with.
        relocation: Whether it may dial the addresses that its data directory stores.
    """

    stored_identity: StoredIdentity
    address: str
    members: Mapping[NodeId, str]
    seeds: Sequence[str]
    relocation: Relocation = field(default_factory=Relocation)


def build_bootstrap_info(stored_identity: StoredIdentity) -> BootstrapInfo:
    """Return the bootstrap information of a node that is not bootstrapping."""
    return BootstrapInfo(
        stored_identity.node,
        stored_identity.instance_id,
        stored_identity.cluster,
        stored_identity.initial_members,
        stored_identity.bootstrapped,
    )


class ClusterJoiner:
    """Runner of the bootstrap and join protocols. Once the node has joined, it only answers bootstrap RPCs.

    Attributes:
        stored_identity: The identity as last persisted.
    """

    def __init__(self, *, stored_identity: StoredIdentity, persist: Persist, rpc: PeerRpc) -> None:
        self.stored_identity = stored_identity
        self._wait_reason = ""
        self._members: Mapping[NodeId, str] = {
            member.node: member.address for member in stored_identity.initial_members
        }
        self._persist = persist
        self._rpc = rpc
        self._bootstrap: Bootstrap | None = None
        self._added_by: BootstrapInfo | None = None
        """The bootstrap information of a member that lists this node in its cluster."""
        self._wakeup = asyncio.Event()
        self._logged: set[str] = set()
        self._failures: dict[NodeId, ConnectionFailure] = {}
        """The initial members with which the latest exchange of bootstrap information failed."""
        self._logged_causes: dict[NodeId, set[str]] = {}
        """The causes that have been logged for each of those members since it last responded."""

    @property
    def wait_reason(self) -> str:
        """A readable description of what the node is waiting for, or an empty string."""
        if not self._wait_reason:
            return ""
        failures = [self._failures[node] for node in sorted(self._failures)]
        return append_failures(self._wait_reason, failures)

    def on_bootstrap_info(self, info: BootstrapInfo) -> BootstrapInfo:
        """Receive another node's bootstrap information and return this node's."""
        # Wake up only on new information. Otherwise two nodes that wait for a third would trigger each other forever.
        if self._bootstrap is not None and self._bootstrap.on_peer_info(info):
            self._wakeup.set()
        elif info.cluster and any(self._is_self(member) for member in info.members):
            self._added_by = info
            self._wakeup.set()
        return (
            build_bootstrap_info(self.stored_identity)
            if self.stored_identity.bootstrapped or self._bootstrap is None
            else self._bootstrap.info
        )

    async def run(
        self,
        address: str,
        initial_cluster: Mapping[NodeId, str],
        join: Sequence[str],
        cluster: str = "",
        moved_from: Sequence[str] = (),
    ) -> JoinResult:
        """Return once this node is a member. Without ``initial_cluster`` and ``join``, create a single-node cluster.

        Args:
            address: The advertised address of this node's peer listener.
            initial_cluster: The initial members (``--initial-cluster``).
            join: Peer addresses of an existing cluster (``--join``).
            cluster: The only cluster that the node may join. If empty, any cluster.
            moved_from: The addresses from which the operator has moved data directories (``--moved-from``).
        """
        local = Member(self.stored_identity.node, self.stored_identity.instance_id, address, auto_promote=True)
        if not self.stored_identity.bootstrapped:
            self.stored_identity = replace(self.stored_identity, address=address)  # Persisted with the cluster ID.
            if join:
                await self._join(local, join, cluster)
            elif len(initial_cluster) > 1:
                await self._bootstrap_with(local, initial_cluster)
            else:
                await self._persist_identity(initial_members=(replace(local, auto_promote=False),), bootstrapped=True)
        seeds = [*(peer_address for node, peer_address in initial_cluster.items() if node != local.node), *join]
        stored = self.stored_identity
        relocation = Relocation(stored.address if is_relocated(stored, address, moved_from) else "", seeds)
        return JoinResult(
            stored_identity=stored, address=address, members=self._members, seeds=seeds, relocation=relocation
        )

    async def _persist_identity(
        self,
        *,
        initial_members: tuple[Member, ...],
        bootstrapped: bool,
        cluster: str = "",
        members: tuple[Member, ...] = (),
    ) -> None:
        """Persist the new identity before any peer can see it."""
        local = self.stored_identity.node
        peers = tuple((member.node, member.address) for member in members or initial_members if member.node != local)
        cluster = cluster or derive_cluster_id(initial_members)
        stored_identity = replace(
            self.stored_identity,
            cluster=cluster,
            initial_members=initial_members,
            bootstrapped=bootstrapped,
            peers=peers,
        )
        await self._persist(stored_identity)
        self.stored_identity = stored_identity
        self._wait_reason = ""

    # ------------------------------------------------------------------------------------------------------ bootstrap

    async def _bootstrap_with(self, local: Member, initial_cluster: Mapping[NodeId, str]) -> None:
        bootstrap = self._bootstrap = Bootstrap(
            replace(local, auto_promote=False), initial_cluster, self.stored_identity.initial_members
        )
        while True:
            self._wakeup.clear()
            match bootstrap.next_action():
                case PersistMembers(members):
                    await self._persist_identity(initial_members=members, bootstrapped=False)
                    bootstrap.on_persisted(members)
                    continue
                case CompleteBootstrap():
                    await self._persist_identity(
                        initial_members=self.stored_identity.initial_members, bootstrapped=True
                    )
                    self._members = dict(initial_cluster)
                    self._bootstrap = None
                    return
                case JoinExisting(cluster, reporter):
                    self._set_wait_reason(
                        f"{reporter} belongs to cluster {cluster}, which was bootstrapped without this data directory; "
                        "requesting to join"
                    )
                    if await self._request_join(local, list(bootstrap.peers.values()), cluster):
                        self._bootstrap = None
                        return
                    bootstrap.on_join_rejected(reporter)
                case BootstrapConflict(text):
                    self._set_wait_reason(text)
                case wait:
                    self._set_wait_reason(f"waiting for {', '.join(wait.missing)} to bootstrap the cluster")
            await asyncio.gather(*(self._exchange_info(bootstrap, *peer) for peer in bootstrap.peers.items()))
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._wakeup.wait(), RETRY_INTERVAL_S)

    async def _exchange_info(self, bootstrap: Bootstrap, node: NodeId, address: str) -> None:
        try:
            info = await self._rpc.exchange_bootstrap_info(address, bootstrap.info)
        except ConnectionError as error:
            self._record_failure(node, address, str(error).removeprefix(f"{address}: "))
            return
        if info.node != node:
            cause = f"the node at this address is named {info.node} (check --node and --initial-cluster)"
            self._record_failure(node, address, cause)
            return
        self._failures.pop(node, None)
        self._logged_causes.pop(node, None)
        bootstrap.on_peer_info(info)

    def _record_failure(self, node: NodeId, address: str, cause: str) -> None:
        """Record a failed exchange, and log each distinct cause once per outage."""
        self._failures[node] = ConnectionFailure(node, address, cause)
        logged = self._logged_causes.setdefault(node, set())
        if cause not in logged and len(logged) < MAX_LOGGED_REASONS:
            logged.add(cause)
            # This is not a warning, because the nodes of a healthy cluster do not start at the same instant.
            fields = {"peer": node, "address": address, "error": cause}
            log.info("peer is not available; retrying", extra={"fields": fields})

    # ----------------------------------------------------------------------------------------------------------- join

    async def _join(self, local: Member, addresses: Sequence[str], cluster: str) -> None:
        """Retry until one of ``addresses`` adds this node, or a member reports that an operator has added it."""
        while not await self._request_join(local, addresses, cluster):
            self._wakeup.clear()
            if self._added_by is None or cluster not in ("", self._added_by.cluster):
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._wakeup.wait(), RETRY_INTERVAL_S)
            if (added_by := self._added_by) is not None and cluster in ("", added_by.cluster):
                await self._complete_join(added_by.cluster, added_by.members)
                return

    async def _request_join(self, local: Member, addresses: Sequence[str], cluster: str = "") -> bool:
        """Try each address in turn, and return whether this node is now a member."""
        for address in addresses:
            try:
                response = await self._rpc.change_membership(address, Join(replace(local, is_voter=False)), cluster)
                members = members_from_wire(response.members)
            except (ConnectionError, ValueError) as error:
                self._set_wait_reason(f"cannot join via {error}")
                continue
            if response.result != MemberChangeResponse.DONE:
                self._set_wait_reason(f"cannot join via {address}: {response.message}")
                continue
            await self._complete_join(response.cluster, members)
            return True
        return False

    async def _complete_join(self, cluster: str, members: tuple[Member, ...]) -> None:
        # The log does not contain the initial membership, so an initial member must keep its persisted copy.
        initial_members = (
            self.stored_identity.initial_members
            if cluster == derive_cluster_id(self.stored_identity.initial_members)
            else ()
        )
        await self._persist_identity(
            initial_members=initial_members, bootstrapped=True, cluster=cluster, members=members
        )
        self._members = {member.node: member.address for member in members}
        log.info("joined cluster", extra={"fields": {"cluster": cluster}})

    def _is_self(self, member: Member) -> bool:
        return (member.node, member.instance_id) == (self.stored_identity.node, self.stored_identity.instance_id)

    def _set_wait_reason(self, reason: str) -> None:
        """Record the current wait reason. Log each reason only once, because several may alternate."""
        if reason not in self._logged:
            if len(self._logged) >= MAX_LOGGED_REASONS:
                self._logged.clear()
            self._logged.add(reason)
            log.info("waiting to bootstrap or join a cluster", extra={"fields": {"reason": reason}})
        self._wait_reason = reason
