"""Node and cluster status for the Admin API."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from durable_streams_cluster.admin.erasure import Eraser
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.version import __version__
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.membership.relocation import Relocation
from durable_streams_cluster.raft import Member, Role
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.transport.interface import PeerRpc
from durable_streams_cluster.transport.rpc_codec import members_to_wire
from durable_streams_proto.v1.admin_pb2 import MemberStatus, StatusResponse
from durable_streams_proto.v1.peer_pb2 import BucketStatus, ErasureStatus, FollowerProgress, NodeStatusResponse, Traffic

READ_BARRIER_TIMEOUT_S = 1.0
"""Timeout of the read barrier before a status report. If it expires, the reported membership may be stale."""

_ROLES: Mapping[Role, NodeStatusResponse.Role.ValueType] = {
    Role.FOLLOWER: NodeStatusResponse.FOLLOWER,
    Role.PRE_CANDIDATE: NodeStatusResponse.CANDIDATE,
    Role.CANDIDATE: NodeStatusResponse.CANDIDATE,
    Role.LEADER: NodeStatusResponse.LEADER,
}


class ReadinessStatus(NamedTuple):
    """The result of a node's readiness checks."""

    not_ready: Sequence[str]
    """The failing checks of ``/readyz``, with their explanations."""
    draining: bool


@dataclass(slots=True)
class _Round:
    """One round of status queries to all members."""

    response: StatusResponse | None = None


class SharedRounds:
    """A serializer of rounds of status queries, because each round opens a connection to every member.

    Requests that arrive during a round share the next round. A request therefore waits for at most two rounds, however
    many clients poll, and never gets a status from before its arrival.
    """

    def __init__(self, collect: Callable[[], Awaitable[StatusResponse]]) -> None:
        self._collect = collect
        self._lock = asyncio.Lock()
        self._next_round = _Round()

    async def next_result(self) -> StatusResponse:
        """Return the result of a round that starts after this call. The caller must not modify it."""
        shared = self._next_round
        async with self._lock:
            if shared.response is None:
                self._next_round = _Round()
                shared.response = await self._collect()
            return shared.response


class StatusReporter:
    """Source of the status of this node and, through peer RPCs, of the other members."""

    def __init__(
        self,
        *,
        stored_identity: StoredIdentity,
        driver: Driver,
        readiness: Callable[[], ReadinessStatus],
        traffic: Callable[[], Traffic],
        rpc: PeerRpc | None,
        relocation: Relocation | None = None,
        eraser: Eraser | None = None,
        bucket: Callable[[], BucketStatus] | None = None,
    ) -> None:
        """Initialize the reporter. ``rpc`` is None on a node that cannot have peers, and ``eraser`` in memory."""
        self._stored_identity = stored_identity
        self._driver = driver
        self._readiness = readiness
        self._traffic = traffic
        self._rpc = rpc
        self._eraser = eraser
        self._bucket = bucket
        self._relocation = relocation or Relocation()
        self._rounds = SharedRounds(partial(self._collect, members_only=False))

    @property
    def node(self) -> str:
        """The name of this node."""
        return self._stored_identity.node

    def local_status(self) -> NodeStatusResponse:
        """Return this node's status without contacting other nodes."""
        status = self._driver.status()
        readiness = self._readiness()
        followers = status.followers if status.role is Role.LEADER else {}
        state = self._driver.group.view.group_state()
        return NodeStatusResponse(
            node=self._stored_identity.node,
            instance_id=self._stored_identity.instance_id,
            version=__version__,
            role=_ROLES[status.role],
            term=status.term,
            leader=status.leader or "",
            first_index=status.first_index,
            last_index=status.last_index,
            committed_index=status.committed_index,
            applied_index=status.applied_index,
            disk_free_bytes=status.disk.free_bytes,
            disk_size_bytes=status.disk.size_bytes,
            not_ready=readiness.not_ready,
            draining=readiness.draining,
            overdue_operation=str(status.overdue_operation or ""),
            append_rejection=self._driver.admission.probe(),
            traffic=self._traffic(),
            streams=state.streams,
            write_mode=state.write_mode.value,
            seal_id=state.seal_id,
            erasure=self._eraser.status() if self._eraser else ErasureStatus(completed_purge=state.last_purge),
            bucket=self._bucket() if self._bucket else None,
            followers=[FollowerProgress(node=node, match_index=progress.match) for node, progress in followers.items()],
        )

    async def cluster_status(self, *, members_only: bool) -> StatusResponse:
        """Return the members of this node's Raft group and, unless ``members_only``, the status of each."""
        return await (self._collect(members_only=True) if members_only else self._rounds.next_result())

    async def query_members(self, cluster: str, members: Sequence[Member]) -> StatusResponse:
        """Query the given members of a Raft group, and return their status with the leader and term that they know."""
        rows = await asyncio.gather(*(self._member_status(cluster, member) for member in members))
        return self._summarize(cluster, rows)

    async def _collect(self, *, members_only: bool) -> StatusResponse:
        cluster = self._stored_identity.cluster
        is_confirmed = await self._confirm_with_leader()
        members = self._driver.status().membership.members
        if members_only:
            response = self._summarize(cluster, [MemberStatus(member=member) for member in members_to_wire(members)])
        else:
            response = await self.query_members(cluster, members)
        response.leader_confirmed = is_confirmed
        return response

    def _summarize(self, cluster: str, rows: Sequence[MemberStatus]) -> StatusResponse:
        response = StatusResponse(cluster=cluster, node=self.node, members=rows)
        reports = [self.local_status()] if cluster == self._stored_identity.cluster else []
        reports += [row.report for row in rows if row.reachable]
        response.term = max((report.term for report in reports), default=0)
        latest_term_reports = [report for report in reports if report.term == response.term]
        response.leader = next((report.leader for report in latest_term_reports if report.leader), "")
        if leaders := [report for report in latest_term_reports if report.role == NodeStatusResponse.LEADER]:
            _set_lag(response.members, leaders[0])
        return response

    async def _confirm_with_leader(self) -> bool:
        try:
            async with asyncio.timeout(READ_BARRIER_TIMEOUT_S):
                await self._driver.group.read_barrier()
        except TimeoutError, ClusterError:
            return False
        return True

    async def _member_status(self, cluster: str, member: Member) -> MemberStatus:
        row = MemberStatus(member=members_to_wire([member])[0])
        try:
            report = await self._fetch_status(cluster, member)
        except ConnectionError as error:
            row.error = str(error)
        else:
            row.reachable = True
            row.report.CopyFrom(report)
        return row

    async def _fetch_status(self, cluster: str, member: Member) -> NodeStatusResponse:
        if (cluster, member.node) == (self._stored_identity.cluster, self.node) or self._rpc is None:
            return self.local_status()
        if not self._relocation.may_dial(member.address):
            raise ConnectionError(f"{member.address}: not dialed, because this node was moved or copied")
        report = await self._rpc.get_status(member.address, cluster)
        if report.node != member.node or member.instance_id not in (0, report.instance_id):
            raise ConnectionError(
                f"{member.address}: unexpected node {report.node} with instance ID {report.instance_id} responded"
            )
        return report


def _set_lag(rows: Iterable[MemberStatus], leader_status: NodeStatusResponse) -> None:
    """Set each member's match index and replication lag from the leader's status."""
    match_indexes = {progress.node: progress.match_index for progress in leader_status.followers}
    for row in rows:
        if row.member.node == leader_status.node:
            row.lag = 0
        elif (match := match_indexes.get(row.member.node)) is not None:
            row.match_index = match
            row.lag = max(0, leader_status.committed_index - match)
