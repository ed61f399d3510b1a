"""The implementation of the Admin API."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from durable_streams_cluster.admin.checkpoint import CheckpointService, ReadFn, SendFn
from durable_streams_cluster.admin.erasure import PurgeRequester
from durable_streams_cluster.admin.holds import HoldForwarder
from durable_streams_cluster.admin.shards import ShardAdmin
from durable_streams_cluster.admin.usage import UsageLister
from durable_streams_cluster.admin.write_mode import WriteModeSetter
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.single_flight import SingleFlight
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.membership.endpoint import PeerEndpoint
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.telemetry.diagnostics import collect_reports, process_report, task_report
from durable_streams_cluster.transport.rpc_codec import members_from_wire, request_from_wire
from durable_streams_proto.v1.admin_pb2 import (
    HoldRequest,
    HoldResponse,
    PurgeRequest,
    PurgeResponse,
    ReleaseHoldRequest,
    ReleaseHoldResponse,
    SetWriteModeRequest,
    SetWriteModeResponse,
    StatusResponse,
    UsageRequest,
    UsageResponse,
)
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest, MemberChangeResponse


@dataclass(frozen=True, slots=True, kw_only=True)
class AdminBackend:
    """The services behind the Admin API, available once the node has joined a cluster."""

    shards: ShardAdmin
    usage: UsageLister
    holds: HoldForwarder
    purges: PurgeRequester
    write_modes: WriteModeSetter
    checkpoints: CheckpointService | None
    """None if the node does not support backups."""


class AdminService:
    """The implementation of ``admin_servicer.AdminOperations``. It is available before the node has joined a cluster.

    Args:
        backend: Set when the node joins a cluster.
        peers: None on a node that cannot have peers.
        standalone_reason: The reason for rejecting membership changes if ``peers`` is None.
        diagnostics: Functions that render the files of a diagnostics bundle, by file name.
    """

    def __init__(
        self,
        *,
        backend: WriteOnce[AdminBackend],
        peers: PeerEndpoint | None,
        standalone_reason: str,
        diagnostics: Mapping[str, Callable[[], str]],
    ) -> None:
        self._backend = backend
        self._peers = peers
        self._standalone_reason = standalone_reason
        self._diagnostics = diagnostics
        self._diagnoses = SingleFlight[None, dict[str, str]]()

    async def status(self, *, members_only: bool, shard: int | None = None) -> StatusResponse:
        """Return the members of one shard or of all and, unless ``members_only``, the status of each."""
        return await self._joined.shards.status(members_only=members_only, shard=shard)

    async def change_membership(self, request: MemberChangeRequest) -> MemberChangeResponse:
        """Execute a membership change on the shard that the request names."""
        if self._backend.value is None:
            return await self.change_local_membership(request)  # It reports why the node cannot change anything yet.
        return await self._backend.value.shards.change_membership(request)

    async def change_local_membership(self, request: MemberChangeRequest) -> MemberChangeResponse:
        """Execute a membership change on this node's shard."""
        if self._peers is None:
            return _rejection(self._standalone_reason)
        if self._backend.value is None:
            return MemberChangeResponse(result=MemberChangeResponse.NO_LEADER, message=self._not_joined_message)
        if request.WhichOneof("change") == "join" and not request.join.instance_id:
            return await self._add_member(self._peers, request)
        return await self._peers.change_membership(request_from_wire(request), request.cluster, forwarded=False)

    async def usage(self, request: UsageRequest) -> UsageResponse:
        """Return the storage used by each stream owner."""
        return await self._joined.usage.list_owners(request)

    async def checkpoint(self, read: ReadFn, send: SendFn) -> None:
        """Create a checkpoint and send the requested files."""
        checkpoints = self._joined.checkpoints
        if checkpoints is None:
            raise Unavailable("cannot create checkpoint: this node stores no data on disk")
        await checkpoints.serve(read, send)

    async def hold(self, request: HoldRequest) -> HoldResponse:
        """Hold a shard for a backup."""
        return await self._joined.holds.hold(request)

    async def release(self, request: ReleaseHoldRequest) -> ReleaseHoldResponse:
        """End the hold of a shard."""
        return await self._joined.holds.release(request)

    async def purge(self, request: PurgeRequest) -> PurgeResponse:
        """Request a purge on every shard."""
        return await self._joined.purges.purge(request)

    async def set_write_mode(self, request: SetWriteModeRequest) -> SetWriteModeResponse:
        """Set the write mode of every shard."""
        return await self._joined.write_modes.set_mode(request)

    async def diagnose(self) -> Mapping[str, str]:
        """Return the files of a diagnostics bundle, by name. Concurrent callers share one bundle."""
        reports = {**self._diagnostics, "tasks.txt": task_report}
        return await self._diagnoses.run(None, lambda: collect_reports(reports, {"process.json": process_report}))

    @property
    def _joined(self) -> AdminBackend:
        if self._backend.value is None:
            raise Unavailable(self._not_joined_message)
        return self._backend.value

    @property
    def _not_joined_message(self) -> str:
        reason = self._peers.wait_reason if self._peers is not None else "starting up"
        return f"this node has not joined a cluster yet: {reason}"

    async def _add_member(self, peers: PeerEndpoint, request: MemberChangeRequest) -> MemberChangeResponse:
        """Add a node that is waiting to join: fetch its instance ID, add it, and send it the new membership."""
        node = request.join.node
        address = request.join.address
        local_info = peers.bootstrap_info
        try:
            peer_info = await peers.rpc.exchange_bootstrap_info(address, local_info)
        except ConnectionError as error:
            return _rejection(
                f"cannot reach {node}: {error}. Next step: start it at that address with --join and a new --data-dir"
            )
        if (reason := _rejection_reason(node, peer_info, local_info.cluster)) is not None:
            return _rejection(f"cannot add the node at {address}: {reason}")
        request.join.instance_id = peer_info.instance_id
        response = await peers.change_membership(request_from_wire(request), request.cluster, forwarded=False)
        if response.result == MemberChangeResponse.DONE:
            notification = replace(local_info, members=members_from_wire(response.members))
            try:
                await peers.rpc.exchange_bootstrap_info(address, notification)
            except ConnectionError as error:
                response.message = f"{node} was added but could not be notified: {error}. Next step: repeat the command"
        return response


def _rejection_reason(node: str, peer_info: BootstrapInfo, cluster: str) -> str | None:
    """Return why the responding node cannot be added to ``cluster``, or None if it is waiting to join."""
    if peer_info.node != node:
        return f"its name is {peer_info.node}, not {node}. Next step: check the name and the address"
    if peer_info.cluster not in ("", cluster):
        return f"{node} belongs to cluster {peer_info.cluster}. Next step: start it with --join and a new --data-dir"
    if peer_info.initial_cluster:
        return f"{node} is bootstrapping a new cluster. Next step: start it with --join instead of --initial-cluster"
    return None


def _rejection(message: str) -> MemberChangeResponse:
    return MemberChangeResponse(result=MemberChangeResponse.REJECTED, message=message)
