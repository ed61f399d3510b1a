"""The implementation of the Admin API."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from durable_streams_cluster.admin.checkpoint import CheckpointService, Read, Send
from durable_streams_cluster.admin.status import StatusReporter
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.write_once import Deferred
from durable_streams_cluster.membership.endpoint import PeerEndpoint
from durable_streams_cluster.replica.bootstrap import Said
from durable_streams_cluster.telemetry.diagnostics import gathered, process, tasks
from durable_streams_cluster.transport.rpc_codec import members_from_wire, wish_from_wire
from durable_streams_proto.v1.admin_pb2 import StatusResponse, UsageRequest, UsageResponse
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest, MemberChangeResponse


@dataclass(frozen=True, slots=True, kw_only=True)
class AdminBackend:
    """The services behind the Admin API, available once the node has joined a cluster."""

    status: StatusReporter
    checkpoints: CheckpointService | None
    """None if the node does not support backups."""


class AdminService:
    """The implementation of ``admin_servicer.Operations``. It is available before the node has joined a cluster.

    Args:
        backend: Set when the node joins a cluster.
        peers: None on a node that cannot have peers.
        standalone_reason: The reason for rejecting membership changes if ``peers`` is None.
        diagnostics: Functions that render the files of a diagnostics bundle, by file name.
    """

    def __init__(
        self,
        *,
        backend: Deferred[AdminBackend],
        peers: PeerEndpoint | None,
        standalone_reason: str,
        diagnostics: Mapping[str, Callable[[], str]],
    ) -> None:
        self._backend = backend
        self._peers = peers
        self._standalone_reason = standalone_reason
        self._diagnostics = diagnostics

    async def status(self, *, members_only: bool) -> StatusResponse:
        """Return the members and, unless ``members_only``, the status of each."""
        return await self._joined.status.gather(members_only=members_only)

    async def change(self, request: MemberChangeRequest) -> MemberChangeResponse:
        """Execute a membership change."""
        if self._peers is None:
            return _refused(self._standalone_reason)
        if self._backend.value is None:
            return MemberChangeResponse(result=MemberChangeResponse.NO_LEADER, message=self._not_joined_text)
        if request.WhichOneof("change") == "join" and not request.join.instance_id:
            return await self._add_member(self._peers, request)
        return await self._peers.change(wish_from_wire(request), request.cluster, handed_on=False)

    def usage(self, request: UsageRequest) -> UsageResponse:
        """Return the storage used by each stream owner."""
        return self._joined.status.usage(request.after)

    async def copy(self, read: Read, send: Send) -> None:
        """Create a checkpoint and send the requested files."""
        checkpoints = self._joined.checkpoints
        if checkpoints is None:
            raise Unavailable("cannot create checkpoint: this node stores no data on disk")
        await checkpoints.give(read, send)

    async def diagnose(self) -> Mapping[str, str]:
        """Return the files of a diagnostics bundle, by name."""
        return await gathered({**self._diagnostics, "tasks.txt": tasks}, {"process.json": process})

    @property
    def _joined(self) -> AdminBackend:
        if self._backend.value is None:
            raise Unavailable(self._not_joined_text)
        return self._backend.value

    @property
    def _not_joined_text(self) -> str:
        reason = self._peers.waits_for if self._peers is not None else "starting up"
        return f"this node has not joined a cluster yet: {reason}"

    async def _add_member(self, peers: PeerEndpoint, request: MemberChangeRequest) -> MemberChangeResponse:
        """Add a waiting node on an operator's request: fetch its instance ID, add it, and notify it."""
        node, address, own = request.join.node, request.join.address, peers.bootstrap_info
        try:
            said = await peers.rpc.introduce(address, own)
        except ConnectionError as error:
            return _refused(
                f"cannot reach {node}: {error}. Next step: start it at that address with --join and an empty --data-dir"
            )
        if (objection := _objection(node, said, own.cluster)) is not None:
            return _refused(f"cannot add the node at {address}: {objection}")
        request.join.instance_id = said.incarnation
        reply = await peers.change(wish_from_wire(request), request.cluster, handed_on=False)
        if reply.result == MemberChangeResponse.DONE:
            told = replace(own, members=members_from_wire(reply.members))
            try:
                await peers.rpc.introduce(address, told)
            except ConnectionError as error:
                reply.message = f"{node} was added but could not be notified: {error}. Next step: repeat the command"
        return reply


def _objection(node: str, said: Said, cluster: str) -> str | None:
    """Return why the responding node cannot be added to ``cluster``, or None if it is waiting to join."""
    if said.node != node:
        return f"its name is {said.node}, not {node}. Next step: check the name and the address"
    if said.cluster not in ("", cluster):
        return f"{node} belongs to cluster {said.cluster}. Next step: start it with --join and an empty --data-dir"
    if said.initial:
        return f"{node} is bootstrapping a new cluster. Next step: start it with --join instead of --initial-cluster"
    return None


def _refused(text: str) -> MemberChangeResponse:
    return MemberChangeResponse(result=MemberChangeResponse.REJECTED, message=text)
