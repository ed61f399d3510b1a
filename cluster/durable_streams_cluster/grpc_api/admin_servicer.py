"""Servicer of the ``Admin`` service."""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Protocol

import grpc
from google.protobuf.message import Message

from durable_streams_cluster.admin.checkpoint import ReadFn, SendFn
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.errors import Overloaded, Unavailable
from durable_streams_cluster.grpc_api.auth import AUTHORIZATION, read_metadata
from durable_streams_cluster.grpc_api.errors import RpcFailure
from durable_streams_cluster.grpc_api.extensions import add_methods
from durable_streams_cluster.grpc_api.runner import Context, RpcRunner
from durable_streams_cluster.grpc_api.streams_servicer import requested_shard
from durable_streams_proto.v1 import admin_pb2 as pb
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest, MemberChangeResponse
from durable_streams_proto.v1.streams_pb2 import Error

DIAGNOSE_METHOD = "/durable_streams.v1.Admin/Diagnose"
"""Its response is large, so it counts against the response budget."""

_UnaryHandlers = dict[str, Callable[[Any], Awaitable[Message]]]
"""Handlers by method name. Each receives the request message."""


class CommonOperations(Protocol):
    """The operations of the Admin API that nodes and gateways serve in the same way."""

    async def status(self, *, members_only: bool, shard: int | None = None) -> pb.StatusResponse:
        """Return the members' status in bounded time. Raises Unavailable before the node has joined a cluster."""
        ...

    async def usage(self, request: pb.UsageRequest) -> pb.UsageResponse:
        """Return the storage used by each owner. Raises Unavailable if a shard cannot report it."""
        ...

    async def hold(self, request: pb.HoldRequest) -> pb.HoldResponse:
        """Hold a shard for a backup. Raises ClusterError if the shard does not confirm it."""
        ...

    async def release(self, request: pb.ReleaseHoldRequest) -> pb.ReleaseHoldResponse:
        """End the hold of a shard. Raises ClusterError if the shard does not confirm it."""
        ...

    async def purge(self, request: pb.PurgeRequest) -> pb.PurgeResponse:
        """Request a purge on every shard, without waiting for the members."""
        ...

    async def set_write_mode(self, request: pb.SetWriteModeRequest) -> pb.SetWriteModeResponse:
        """Set the write mode of every shard. Raises BadRequest if the mode is unknown."""
        ...


class GatewayOperations(CommonOperations, Protocol):
    """The part of the Admin API that a gateway serves. It may be exposed more widely, so it changes no members."""

    async def relay_checkpoint(self, shard: int, authorization: str | None, read: ReadFn, send: SendFn) -> None:
        """Stream the checkpoint of a member of ``shard``. ``authorization`` is the client's metadata of that name."""
        ...


class AdminOperations(CommonOperations, Protocol):
    """The operations of the Admin API, implemented by ``AdminService``."""

    async def change_membership(self, request: MemberChangeRequest) -> MemberChangeResponse:
        """Change the membership in bounded time. Raises ValueError if the request is invalid."""
        ...

    async def checkpoint(self, read: ReadFn, send: SendFn) -> None:
        """Stream a checkpoint to the client. Raises Unavailable if the node does not support backups."""
        ...

    async def diagnose(self) -> Mapping[str, str]:
        """Return the files of a diagnostics bundle, by name."""
        ...


def add_admin_service(server: grpc.aio.Server, operations: AdminOperations, runner: RpcRunner) -> None:
    """Register the ``Admin`` service with ``server``."""

    async def change_membership(request: MemberChangeRequest) -> MemberChangeResponse:
        try:
            return await operations.change_membership(request)
        except ValueError as error:
            raise RpcFailure(Error(code=Error.BAD_REQUEST, message=str(error))) from None

    async def diagnose(_request: pb.DiagnoseRequest) -> pb.DiagnoseResponse:
        return pb.DiagnoseResponse(files=await operations.diagnose())

    async def checkpoint(context: Context) -> None:
        try:
            await operations.checkpoint(context.read, context.write)
        except Overloaded as error:
            raise Unavailable(str(error)) from None  # The client then tries another node.

    node_only: _UnaryHandlers = {"ChangeMembership": change_membership, "Diagnose": diagnose}
    _add_handlers(server, runner, _common_handlers(operations) | node_only, checkpoint)


def add_gateway_methods(server: grpc.aio.Server, operations: GatewayOperations, runner: RpcRunner) -> None:
    """Register only the methods that ``admin status``, ``owners``, ``purge``, ``read-only`` and ``backup`` need."""

    async def checkpoint(context: Context) -> None:
        shard = requested_shard(context)
        authorization = read_metadata(context, AUTHORIZATION)
        await operations.relay_checkpoint(shard, authorization, context.read, context.write)

    _add_handlers(server, runner, _common_handlers(operations), checkpoint)


async def serve_status(operations: CommonOperations, request: pb.StatusRequest) -> pb.StatusResponse:
    """Return the status that ``request`` asks for."""
    shard = request.shard if request.HasField("shard") else None
    return await operations.status(members_only=request.members_only, shard=shard)


def _common_handlers(operations: CommonOperations) -> _UnaryHandlers:
    return {
        "Status": partial(serve_status, operations),
        "Usage": operations.usage,
        "Hold": operations.hold,
        "ReleaseHold": operations.release,
        "Purge": operations.purge,
        "SetWriteMode": operations.set_write_mode,
    }


def _add_handlers(
    server: grpc.aio.Server, runner: RpcRunner, unary: _UnaryHandlers, checkpoint: Callable[[Context], Awaitable[None]]
) -> None:
    """Register the handlers. Every method requires the admin scope."""

    async def serve_unary(name: str, request: Message, context: Context) -> Message:
        return await runner.run(f"Admin.{name}", context, Principal.check_admin, lambda _: unary[name](request))

    async def serve_checkpoint(_requests: object, context: Context) -> None:
        async def send_checkpoint(_caller: object) -> None:
            await context.send_initial_metadata(())
            await checkpoint(context)

        await runner.run_streaming("Admin.Checkpoint", context, Principal.check_admin, send_checkpoint)

    methods = {name: partial(serve_unary, name) for name in unary}
    add_methods(server, pb.DESCRIPTOR.services_by_name["Admin"], {**methods, "Checkpoint": serve_checkpoint})
