"""Status and membership changes for any shard, from any node."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple

from durable_streams_cluster.admin.status import SharedRounds, StatusReporter
from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import ClusterError, OutcomeUnknown
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import Member
from durable_streams_cluster.routing.sharded_node import ShardedNode
from durable_streams_cluster.transport.rpc_client import CHANGE_TIMEOUT_S
from durable_streams_cluster.transport.rpc_codec import members_to_wire
from durable_streams_proto.v1.admin_pb2 import MemberStatus, StatusResponse
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest, MemberChangeResponse

STATUS_TIMEOUT_S = 4.5
"""Timeout of another shard's status. It allows for two rounds of queries in which a member hangs."""

GET_STATUS = Method("admin.get_status", bool, bytes)
"""Takes ``members_only``, and returns the shard's serialized ``StatusResponse``."""
CHANGE_MEMBERSHIP = Method("admin.change_membership", bytes, bytes)
"""Takes a serialized ``MemberChangeRequest``, and returns the serialized response."""

ChangeFn = Callable[[MemberChangeRequest], Awaitable[MemberChangeResponse]]


class RemoteShard(NamedTuple):
    """The locally known state of another shard.

    Attributes:
        cluster: The shard's cluster ID. Empty if the shard has not registered in the directory.
        members: The members that the directory lists. Their instance IDs are unknown, and therefore 0.
        problem: Why this node has no link to the shard. Empty if it has one.
    """

    cluster: str
    members: Sequence[Member]
    problem: str


def describe_remote_shard(node: ShardedNode, shard: int) -> RemoteShard:
    """Return what ``node`` knows about another shard."""
    client = node.clients[shard]
    directory = node.directory.current
    return RemoteShard(
        cluster=directory.shards[shard].cluster if directory is not None else "",
        members=[
            Member(NodeId(member.node), 0, member.peer_address, is_voter=member.is_voter)
            for member in node.directory.members_of(shard)
        ],
        problem="" if client.is_connected else client.problem,
    )


def list_unused_prefixes(shards: Sequence[StatusResponse]) -> list[str]:
    """Return the URLs of the old bucket prefixes that no shard needs, given the status of all shards.

    The shards of a split share old prefixes, so the list is empty until every shard has taken over its objects.
    """
    buckets = []
    for shard in shards:
        reported = [row.report.bucket for row in shard.members if row.report.HasField("bucket")]
        if not shard.leader_confirmed or not reported or any(bucket.inherited_objects for bucket in reported):
            return []
        buckets += reported
    claimed = {bucket.prefix for bucket in buckets}  # A shard may not have replaced the old prefix yet.
    return sorted({f"{bucket.url}/{old}" for bucket in buckets for old in bucket.old_prefixes if old not in claimed})


class ShardAdmin:
    """The dispatcher of admin operations to the shards that they address.

    Args:
        shards: Carries the operations.
        reporter: The status of this node's shard.
        change_locally: Changes the membership of this node's shard.
        describe_remote: Returns what is known about another shard. None if there is only one shard.
    """

    def __init__(
        self,
        *,
        shards: ShardCalls,
        reporter: StatusReporter,
        change_locally: ChangeFn,
        describe_remote: Callable[[int], RemoteShard] | None,
    ) -> None:
        self._shards = shards
        self._shard_count = shards.slots.shard_count
        self._reporter = reporter
        self._change_locally = change_locally
        self._describe_remote = describe_remote
        self._probes = [SharedRounds(partial(self._probe, shard)) for shard in range(self._shard_count)]
        shards.serve(GET_STATUS, self._serve_status)
        shards.serve(CHANGE_MEMBERSHIP, self._serve_change)

    async def status(self, *, members_only: bool, shard: int | None) -> StatusResponse:
        """Return the status of ``shard``, or of all shards. Raises BadRequest if the shard does not exist."""
        if shard is not None:
            self._check_exists(shard)
        if self._shard_count == 1:
            status = await self._reporter.cluster_status(members_only=members_only)
            response = StatusResponse(unused_prefixes=list_unused_prefixes([status]))
            response.MergeFrom(status)
            return response
        if shard is not None:
            return await self._shard_status(shard, members_only)
        shards = await asyncio.gather(*(self._shard_status(each, members_only) for each in range(self._shard_count)))
        return StatusResponse(
            cluster=shards[0].cluster,
            node=self._reporter.node,
            leader_confirmed=all(each.leader_confirmed for each in shards),
            shards=shards,
            unused_prefixes=list_unused_prefixes(shards),
        )

    async def change_membership(self, request: MemberChangeRequest) -> MemberChangeResponse:
        """Execute a change on the shard that it names. Raises BadRequest if that is missing or does not exist."""
        # This node's shard is no default: behind a shared port or a load balancer, the caller did not choose it.
        if self._shard_count > 1 and not request.HasField("shard"):
            rule = f"is required, because the deployment has {self._shard_count} shards"
            hint = f"pass one from 0 to {self._shard_count - 1}, as in --shard 0, or pass --shard all"
            raise BadRequest("shard", f"{rule}. Next step: {hint}")
        shard = request.shard
        self._check_exists(shard)
        if shard == self._shards.shard:
            return await self._change_locally(request)
        if problem := self._remote(shard).problem:
            return MemberChangeResponse(result=MemberChangeResponse.NO_LEADER, message=problem)
        try:
            body = request.SerializeToString()
            return MemberChangeResponse.FromString(
                await self._shards.call(shard, CHANGE_MEMBERSHIP, body, timeout_s=CHANGE_TIMEOUT_S)
            )
        except OutcomeUnknown as error:
            return MemberChangeResponse(result=MemberChangeResponse.UNKNOWN, message=str(error))
        except ClusterError as error:
            return MemberChangeResponse(result=MemberChangeResponse.NO_LEADER, message=str(error))

    def _check_exists(self, shard: int) -> None:
        if not 0 <= shard < self._shard_count:
            valid = "0, the only shard" if self._shard_count == 1 else f"between 0 and {self._shard_count - 1}"
            raise BadRequest("shard", f"must be {valid}, not {shard}")

    def _remote(self, shard: int) -> RemoteShard:
        assert self._describe_remote is not None
        return self._describe_remote(shard)

    async def _shard_status(self, shard: int, members_only: bool) -> StatusResponse:
        response = StatusResponse()  # A copy, because concurrent requests share the collected messages.
        if shard == self._shards.shard:
            response.CopyFrom(await self._reporter.cluster_status(members_only=members_only))
        else:
            response.CopyFrom(await self._remote_status(shard, members_only))
        response.shard = shard
        response.node = self._reporter.node
        return response

    async def _remote_status(self, shard: int, members_only: bool) -> StatusResponse:
        """Ask a member for the shard's status. A shard without a leader has no link, so query its members directly."""
        cluster, members, problem = self._remote(shard)
        if not problem:
            try:
                body = await self._shards.call(shard, GET_STATUS, members_only, timeout_s=STATUS_TIMEOUT_S)
                return StatusResponse.FromString(body)
            except ClusterError as error:
                problem = str(error)
        response = StatusResponse(cluster=cluster, error=problem)
        if members_only:
            response.members.extend(MemberStatus(member=member) for member in members_to_wire(members))
        else:
            response.MergeFrom(await self._probes[shard].next_result())
        return response

    async def _probe(self, shard: int) -> StatusResponse:
        remote = self._remote(shard)
        return await self._reporter.query_members(remote.cluster, remote.members)

    async def _serve_status(self, members_only: bool) -> bytes:
        return (await self._reporter.cluster_status(members_only=members_only)).SerializeToString()

    async def _serve_change(self, body: bytes) -> bytes:
        try:
            return (await self._change_locally(MemberChangeRequest.FromString(body))).SerializeToString()
        except ValueError as error:
            raise BadRequest("change", str(error)) from None
