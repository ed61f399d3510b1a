"""The admin operations of a standalone gateway, which forwards them to a node."""

import asyncio
from contextlib import suppress
from typing import Any

import grpc

from durable_streams_client.errors import ClientClosedError
from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_cluster.admin.checkpoint import ReadFn, SendFn
from durable_streams_cluster.api.shards import ControlCalls
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.gateway.topology import TopologyWatcher
from durable_streams_cluster.grpc_api.control_admin import HOLD, PURGE, RELEASE, SET_WRITE_MODE, STATUS, TRANSFER, USAGE
from durable_streams_cluster.grpc_api.errors import RpcFailure
from durable_streams_cluster.grpc_api.link import SHARD_KEY
from durable_streams_cluster.grpc_api.runner import ERROR_TRAILER
from durable_streams_proto.v1 import admin_pb2 as pb
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest, MemberChangeResponse
from durable_streams_proto.v1.streams_pb2 import Error

STATUS_TIMEOUT_S = 9.0
"""Timeout of a status or usage request, including retries. A node responds within 8.5 s even if other shards hang."""
CHANGE_TIMEOUT_S = 15.0
"""Timeout of a leadership transfer, a purge request or a change of the write mode, including retries."""
HOLD_TIMEOUT_S = 9.0
"""Timeout of a hold or its release, including retries. A node responds within 8 s, and the client waits for 12 s."""


class RemoteAdmin:
    """The ``ClusterAdmin`` and ``GatewayOperations`` that forward to a node. The caller must be authorized already."""

    def __init__(self, calls: ControlCalls, transport: GrpcTransport, topology: TopologyWatcher) -> None:
        self._calls = calls
        self._transport = transport
        self._topology = topology

    async def status(self, *, members_only: bool, shard: int | None = None) -> pb.StatusResponse:
        """Return the status that any reachable node reports."""
        body = pb.StatusRequest(members_only=members_only, shard=shard).SerializeToString()
        return pb.StatusResponse.FromString(await self._calls.query(STATUS, body, timeout_s=STATUS_TIMEOUT_S))

    async def usage(self, request: pb.UsageRequest) -> pb.UsageResponse:
        """Return the usage that any reachable node reports."""
        body = await self._calls.query(USAGE, request.SerializeToString(), timeout_s=STATUS_TIMEOUT_S)
        return pb.UsageResponse.FromString(body)

    async def change_membership(self, request: MemberChangeRequest) -> MemberChangeResponse:
        """Transfer leadership through any reachable node. The node rejects any other change."""
        body = await self._calls.call(TRANSFER, request.SerializeToString(), timeout_s=CHANGE_TIMEOUT_S)
        return MemberChangeResponse.FromString(body)

    async def hold(self, request: pb.HoldRequest) -> pb.HoldResponse:
        """Hold a shard through any reachable node."""
        body = await self._calls.call(HOLD, request.SerializeToString(), timeout_s=HOLD_TIMEOUT_S, may_repeat=True)
        return pb.HoldResponse.FromString(body)

    async def release(self, request: pb.ReleaseHoldRequest) -> pb.ReleaseHoldResponse:
        """End a hold through any reachable node. A repeated call may report the hold as expired, which is safe."""
        body = await self._calls.call(RELEASE, request.SerializeToString(), timeout_s=HOLD_TIMEOUT_S, may_repeat=True)
        return pb.ReleaseHoldResponse.FromString(body)

    async def purge(self, request: pb.PurgeRequest) -> pb.PurgeResponse:
        """Request a purge through any reachable node."""
        body = await self._calls.call(PURGE, request.SerializeToString(), timeout_s=CHANGE_TIMEOUT_S, may_repeat=True)
        return pb.PurgeResponse.FromString(body)

    async def set_write_mode(self, request: pb.SetWriteModeRequest) -> pb.SetWriteModeResponse:
        """Set the write mode through any reachable node."""
        body = await self._calls.call(
            SET_WRITE_MODE, request.SerializeToString(), timeout_s=CHANGE_TIMEOUT_S, may_repeat=True
        )
        return pb.SetWriteModeResponse.FromString(body)

    async def relay_checkpoint(self, shard: int, authorization: str | None, read: ReadFn, send: SendFn) -> None:
        """Relay a ``Checkpoint`` call to the first member of the shard that creates one.

        The member gets the client's token. The gateway's own token may expire during a long transfer, and must not
        give a client the whole store, with the signing keys, if only the nodes require authentication.

        Raises:
            BadRequest: The shard does not exist.
            RpcFailure: The member rejected the client's token or request.
            Unavailable: No member created a checkpoint, or the transfer broke off.
        """
        topology = self._topology
        failures = []
        if shard >= topology.shard_count:
            raise BadRequest(SHARD_KEY, f"is {shard}, but the shard count is {topology.shard_count}")
        for address in topology.replicas(shard):
            try:
                call = self._transport.checkpoint(address, authorization)
            except ClientClosedError:
                raise Unavailable("this gateway is shutting down; retry on another gateway") from None
            try:
                try:
                    first = await _receive(call, address)
                except Unavailable as error:
                    failures.append(str(error))
                    continue
                if first is None or not topology.is_cluster_of(shard, first.manifest.cluster):
                    failures.append(f"{address}: sent no checkpoint of this shard's cluster")
                    continue
                await send(first)
                if isinstance(request := await read(), pb.CheckpointRequest):
                    with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # The next read reports the cause.
                        await call.write(request)
                    while (response := await _receive(call, address)) is not None:
                        await send(response)
                return
            finally:
                call.cancel()
        raise Unavailable(f"cannot create checkpoint: {'; '.join(failures) or 'no member of the shard is known'}")


async def _receive(call: Any, address: str) -> pb.CheckpointResponse | None:
    """Return the next response, or None at the end. Raises RpcFailure for an error that any member would return."""
    try:
        response = await call.read()
    except grpc.aio.AioRpcError as failure:
        trailer = dict(failure.trailing_metadata() or ()).get(ERROR_TRAILER)
        error = Error.FromString(trailer if isinstance(trailer, bytes) else b"")
        if error.code in (Error.UNAUTHENTICATED, Error.PERMISSION_DENIED, Error.BAD_REQUEST):
            raise RpcFailure(error) from None
        raise Unavailable(f"{address}: {failure.details()}") from None
    return response if isinstance(response, pb.CheckpointResponse) else None
