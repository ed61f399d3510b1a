"""Servicer of the ``Admin`` service."""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Protocol, TypeVar

import grpc

from durable_streams_cluster.admin.checkpoint import ReadFn, SendFn
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.errors import Overloaded, Unavailable
from durable_streams_cluster.grpc_api.auth import AUTHORIZATION
from durable_streams_cluster.grpc_api.errors import RpcFailure
from durable_streams_cluster.grpc_api.health import ADMIN_SERVICE
from durable_streams_cluster.grpc_api.runner import Context, RpcRunner
from durable_streams_cluster.grpc_api.streams_servicer import requested_shard
from durable_streams_proto.v1.admin_pb2 import (
    CheckpointRequest,
    CheckpointResponse,
    DiagnoseRequest,
    DiagnoseResponse,
    HoldRequest,
    HoldResponse,
    ReleaseHoldRequest,
    ReleaseHoldResponse,
    StatusRequest,
    StatusResponse,
    UsageRequest,
    UsageResponse,
)
from durable_streams_proto.v1.admin_pb2_grpc import AdminServicer, add_AdminServicer_to_server
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest, MemberChangeResponse
from durable_streams_proto.v1.streams_pb2 import Error

T = TypeVar("T")


class CommonOperations(Protocol):
    """The operations of the Admin API that nodes and gateways serve in the same way."""

    async def status(self, *, members_only: bool, shard: int | None = None) -> StatusResponse:
        """Return the members' status in bounded time. Raises Unavailable before the node has joined a cluster."""
        ...

    async def hold(self, request: HoldRequest) -> HoldResponse:
        """Hold a shard for a backup. Raises ClusterError if the shard does not confirm it."""
        ...

    async def release(self, request: ReleaseHoldRequest) -> ReleaseHoldResponse:
        """End the hold of a shard. Raises ClusterError if the shard does not confirm it."""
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

    async def usage(self, request: UsageRequest) -> UsageResponse:
        """Return the storage used by each owner. Raises Unavailable if a shard cannot report it."""
        ...

    async def checkpoint(self, read: ReadFn, send: SendFn) -> None:
        """Stream a checkpoint to the client. Raises Unavailable if the node does not support backups."""
        ...

    async def diagnose(self) -> Mapping[str, str]:
        """Return the files of a diagnostics bundle, by name."""
        ...


def add_admin_service(server: grpc.aio.Server, operations: AdminOperations, runner: RpcRunner) -> None:
    """Register the ``Admin`` service with ``server``."""
    add_AdminServicer_to_server(_AdminServicer(operations, runner), server)


def add_gateway_methods(server: grpc.aio.Server, operations: GatewayOperations, runner: RpcRunner) -> None:
    """Register only the methods that ``admin status`` and ``admin backup`` need."""
    servicer, unary = _CommonServicer(operations, runner), grpc.unary_unary_rpc_method_handler

    async def checkpoint(_requests: object, context: Context) -> None:
        header = dict(context.invocation_metadata() or ()).get(AUTHORIZATION)
        authorization = None if header is None else str(header)
        await runner.run_streaming(
            "Admin.Checkpoint",
            context,
            Principal.check_admin,
            lambda _: operations.relay_checkpoint(requested_shard(context), authorization, context.read, context.write),
        )

    handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
        "Status": unary(servicer.Status, StatusRequest.FromString, StatusResponse.SerializeToString),
        "Hold": unary(servicer.Hold, HoldRequest.FromString, HoldResponse.SerializeToString),
        "ReleaseHold": unary(
            servicer.ReleaseHold, ReleaseHoldRequest.FromString, ReleaseHoldResponse.SerializeToString
        ),
        "Checkpoint": grpc.stream_stream_rpc_method_handler(
            checkpoint, CheckpointRequest.FromString, CheckpointResponse.SerializeToString
        ),
    }
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(ADMIN_SERVICE, handlers)])


class _CommonServicer:
    """The servicer of ``CommonOperations``. Every method requires the admin scope."""

    def __init__(self, operations: CommonOperations, runner: RpcRunner) -> None:
        self._operations = operations
        self._runner = runner

    async def Status(self, request: StatusRequest, context: Context) -> StatusResponse:  # noqa: N802
        shard = request.shard if request.HasField("shard") else None
        status = partial(self._operations.status, members_only=request.members_only, shard=shard)
        return await self._run("Status", context, status)

    async def Hold(self, request: HoldRequest, context: Context) -> HoldResponse:  # noqa: N802
        return await self._run("Hold", context, lambda: self._operations.hold(request))

    async def ReleaseHold(self, request: ReleaseHoldRequest, context: Context) -> ReleaseHoldResponse:  # noqa: N802
        return await self._run("ReleaseHold", context, lambda: self._operations.release(request))

    def _run(self, method: str, context: Context, operation: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        return self._runner.run(f"Admin.{method}", context, Principal.check_admin, lambda _: operation())


class _AdminServicer(_CommonServicer, AdminServicer):
    """The servicer of a node."""

    _operations: AdminOperations

    async def ChangeMembership(self, request: MemberChangeRequest, context: Context) -> MemberChangeResponse:  # noqa: N802
        async def change() -> MemberChangeResponse:
            try:
                return await self._operations.change_membership(request)
            except ValueError as error:
                raise RpcFailure(Error(code=Error.BAD_REQUEST, message=str(error))) from None

        return await self._run("ChangeMembership", context, change)

    async def Diagnose(self, request: DiagnoseRequest, context: Context) -> DiagnoseResponse:  # noqa: N802
        return DiagnoseResponse(files=await self._run("Diagnose", context, self._operations.diagnose))

    async def Usage(self, request: UsageRequest, context: Context) -> UsageResponse:  # noqa: N802
        return await self._run("Usage", context, lambda: self._operations.usage(request))

    async def Checkpoint(self, request_iterator: object, context: Context) -> None:  # type: ignore[override]  # noqa: N802
        async def checkpoint() -> None:
            try:
                await self._operations.checkpoint(context.read, context.write)
            except Overloaded as error:
                raise Unavailable(str(error)) from None  # The client then tries another node.

        await self._runner.run_streaming("Admin.Checkpoint", context, Principal.check_admin, lambda _: checkpoint())
