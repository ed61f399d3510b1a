"""Bootstrap a new cluster, or join an existing one."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import Member
from durable_streams_cluster.replica.bootstrap import (
    Begin,
    Bootstrap,
    Disagree,
    JoinInstead,
    Record,
    Said,
    cluster_of,
)
from durable_streams_cluster.replica.conf_change import Join
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.transport.interface import PeerRpc
from durable_streams_cluster.transport.rpc_codec import members_from_wire
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse

log = logging.getLogger(__name__)

RETRY_S = 0.5
"""Pause between two rounds of requests."""
MAX_LOGGED = 64
"""Number of distinct wait reasons that are remembered, so that each is logged only once."""

Persist = Callable[[StoredIdentity], Awaitable[None]]
"""Writes the identity file durably."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinResult:
    """The outcome of a bootstrap or join.

    Attributes:
        stored: The node's identity, which now includes the cluster ID.
        address: The advertised address of its peer listener.
        members: The known peer addresses of the members, including its own.
        seeds: The peer addresses of other nodes that it was started with.
    """

    stored: StoredIdentity
    address: str
    members: Mapping[NodeId, str]
    seeds: Sequence[str]


def said_of(stored: StoredIdentity) -> Said:
    """Return the bootstrap information of a node that is not bootstrapping."""
    return Said(stored.node, stored.incarnation, stored.cluster, stored.record, stored.begun)


class ClusterJoiner:
    """Driver of the bootstrap and join protocols. Afterwards it only answers bootstrap RPCs.

    Attributes:
        stored: The identity as last persisted.
        waits_for: A readable description of what the node is waiting for, or an empty string.
    """

    def __init__(self, *, stored: StoredIdentity, persist: Persist, rpc: PeerRpc) -> None:
        self.stored = stored
        self.waits_for = ""
        self._members: Mapping[NodeId, str] = {each.node: each.address for each in stored.record}
        self._persist = persist
        self._rpc = rpc
        self._bootstrap: Bootstrap | None = None
        self._added_by: Said | None = None
        """The bootstrap information of a member that lists this node in its cluster."""
        self._news = asyncio.Event()
        self._logged: set[str] = set()

    def introduced(self, said: Said) -> Said:
        """Receive another node's bootstrap information and return this node's."""
        # Wake up only on new information. Otherwise two nodes that wait for a third would trigger each other forever.
        if self._bootstrap is not None and self._bootstrap.hear(said):
            self._news.set()
        elif said.cluster and any(self._is_self(each) for each in said.members):
            self._added_by = said
            self._news.set()
        return said_of(self.stored) if self.stored.begun or self._bootstrap is None else self._bootstrap.said

    async def run(
        self, address: str, initial: Mapping[NodeId, str], join: Sequence[str], cluster: str = ""
    ) -> JoinResult:
        """Return once this node is a member. Without ``initial`` and ``join``, create a single-node cluster.

        Args:
            address: The advertised address of this node's peer listener.
            initial: The founding members (``--initial-cluster``).
            join: Peer addresses of an existing cluster (``--join``).
            cluster: The only cluster that the node may join. If empty, any cluster.
        """
        own = Member(self.stored.node, self.stored.incarnation, address, rises=True)
        if not self.stored.begun:
            if join:
                await self._join(own, join, cluster)
            elif len(initial) > 1:
                await self._bootstrap_with(own, initial)
            else:
                await self._set(record=(replace(own, rises=False),), begun=True)
        seeds = [*(each for node, each in initial.items() if node != own.node), *join]
        return JoinResult(stored=self.stored, address=address, members=self._members, seeds=seeds)

    async def _set(
        self, *, record: tuple[Member, ...], begun: bool, cluster: str = "", members: tuple[Member, ...] = ()
    ) -> None:
        """Persist the new identity before any peer can see it."""
        own = self.stored.node
        others = tuple((each.node, each.address) for each in members or record if each.node != own)
        cluster = cluster or cluster_of(record)
        stored = replace(self.stored, cluster=cluster, record=record, begun=begun, others=others)
        await self._persist(stored)
        self.stored = stored
        self.waits_for = ""

    # ------------------------------------------------------------------------------------------------------ bootstrap

    async def _bootstrap_with(self, own: Member, initial: Mapping[NodeId, str]) -> None:
        bootstrap = self._bootstrap = Bootstrap(replace(own, rises=False), initial, self.stored.record)
        while True:
            self._news.clear()
            match bootstrap.step():
                case Record(members):
                    await self._set(record=members, begun=False)
                    bootstrap.recorded(members)
                    continue
                case Begin():
                    await self._set(record=self.stored.record, begun=True)
                    self._members = dict(initial)
                    self._bootstrap = None
                    return
                case JoinInstead(cluster, by):
                    self._note_obstacle(
                        f"{by} belongs to cluster {cluster}, which was bootstrapped without this data directory; "
                        "requesting to join"
                    )
                    if await self._ask_to_join(own, list(bootstrap.others.values()), cluster):
                        self._bootstrap = None
                        return
                    bootstrap.turned_away(by)
                case Disagree(text):
                    self._note_obstacle(text)
                case waits:
                    self._note_obstacle(f"waiting for {', '.join(waits.whom)} to bootstrap the cluster")
            await asyncio.gather(*(self._introduce(bootstrap, *peer) for peer in bootstrap.others.items()))
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._news.wait(), RETRY_S)

    async def _introduce(self, bootstrap: Bootstrap, node: NodeId, address: str) -> None:
        with contextlib.suppress(ConnectionError):
            said = await self._rpc.introduce(address, bootstrap.said)
            if said.node == node:
                bootstrap.hear(said)

    # ----------------------------------------------------------------------------------------------------------- join

    async def _join(self, own: Member, addresses: Sequence[str], cluster: str) -> None:
        """Retry until one of ``addresses`` adds this node, or a member reports that an operator has added it."""
        while not await self._ask_to_join(own, addresses, cluster):
            self._news.clear()
            if self._added_by is None or cluster not in ("", self._added_by.cluster):
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._news.wait(), RETRY_S)
            if (by := self._added_by) is not None and cluster in ("", by.cluster):
                await self._joined(by.cluster, by.members)
                return

    async def _ask_to_join(self, own: Member, addresses: Sequence[str], cluster: str = "") -> bool:
        """Try each address in turn, and return whether this node is now a member."""
        for address in addresses:
            try:
                reply = await self._rpc.change(address, Join(replace(own, voter=False)), cluster)
                members = members_from_wire(reply.members)
            except (ConnectionError, ValueError) as error:
                self._note_obstacle(f"cannot join via {error}")
                continue
            if reply.result != MemberChangeResponse.DONE:
                self._note_obstacle(f"cannot join via {address}: {reply.message}")
                continue
            await self._joined(reply.cluster, members)
            return True
        return False

    async def _joined(self, cluster: str, members: tuple[Member, ...]) -> None:
        # The log does not contain the founding membership, so a founding member must keep its persisted copy.
        first = self.stored.record if cluster == cluster_of(self.stored.record) else ()
        await self._set(record=first, begun=True, cluster=cluster, members=members)
        self._members = {each.node: each.address for each in members}
        log.info("joined cluster", extra={"fields": {"cluster": cluster}})

    def _is_self(self, member: Member) -> bool:
        return (member.node, member.incarnation) == (self.stored.node, self.stored.incarnation)

    def _note_obstacle(self, text: str) -> None:
        """Record the current wait reason. Log each reason only once, because several may alternate."""
        if text not in self._logged:
            if len(self._logged) >= MAX_LOGGED:
                self._logged.clear()
            self._logged.add(text)
            log.info("waiting to bootstrap or join a cluster", extra={"fields": {"reason": text}})
        self.waits_for = text
