"""Servicer of the ``Admin`` service."""

from collections.abc import Mapping
from typing import Any, Protocol

import grpc
from grpc.aio import ServicerContext

from durable_streams_cluster.admin.checkpoint import ReadFn, SendFn
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import Forbidden, Overloaded, Unauthenticated, Unavailable
from durable_streams_cluster.grpc_api.auth import CallerFactory
from durable_streams_proto.v1.admin_pb2 import (
    DiagnoseRequest,
    DiagnoseResponse,
    StatusRequest,
    StatusResponse,
    UsageRequest,
    UsageResponse,
)
from durable_streams_proto.v1.admin_pb2_grpc import AdminServicer, add_AdminServicer_to_server
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest, MemberChangeResponse

_Context = ServicerContext[Any, Any]


class AdminOperations(Protocol):
    """The operations of the Admin API, implemented by ``AdminService``."""

    async def status(self, *, members_only: bool) -> StatusResponse:
        """Return the members' status in bounded time. Raises Unavailable before the node has joined a cluster."""
        ...

    async def change_membership(self, request: MemberChangeRequest) -> MemberChangeResponse:
        """Change the membership in bounded time. Raises ValueError if the request is invalid."""
        ...

    def usage(self, request: UsageRequest) -> UsageResponse:
        """Return the storage used by each owner. Raises Unavailable before the node has joined a cluster."""
        ...

    async def checkpoint(self, read: ReadFn, send: SendFn) -> None:
        """Stream a checkpoint to the client. Raises Unavailable if the node does not support backups."""
        ...

    async def diagnose(self) -> Mapping[str, str]:
        """Return the files of a diagnostics bundle, by name."""
        ...


def add_admin_service(server: grpc.aio.Server, operations: AdminOperations, callers: CallerFactory) -> None:
    """Register the ``Admin`` service with ``server``."""
    add_AdminServicer_to_server(_AdminServicer(operations, callers), server)


class _AdminServicer(AdminServicer):
    """The gRPC servicer. It authorizes each call and maps errors to status codes."""

    def __init__(self, operations: AdminOperations, callers: CallerFactory) -> None:
        self._operations = operations
        self._callers = callers

    async def _authorize(self, context: _Context) -> None:
        """Abort the call unless the caller has the admin scope."""
        try:
            (await self._callers.from_context(context).admit()).check_admin()
        except (BadRequest, Unauthenticated) as error:
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, str(error))
        except Forbidden as error:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, str(error))
        except Unavailable as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))

    async def Status(self, request: StatusRequest, context: _Context) -> StatusResponse:  # noqa: N802
        await self._authorize(context)
        try:
            return await self._operations.status(members_only=request.members_only)
        except Unavailable as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))

    async def ChangeMembership(self, request: MemberChangeRequest, context: _Context) -> MemberChangeResponse:  # noqa: N802
        await self._authorize(context)
        try:
            return await self._operations.change_membership(request)
        except ValueError as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))

    async def Diagnose(self, request: DiagnoseRequest, context: _Context) -> DiagnoseResponse:  # noqa: N802
        await self._authorize(context)
        return DiagnoseResponse(files=await self._operations.diagnose())

    async def Usage(self, request: UsageRequest, context: _Context) -> UsageResponse:  # noqa: N802
        await self._authorize(context)
        try:
            return self._operations.usage(request)
        except Unavailable as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))

    async def Checkpoint(self, request_iterator: object, context: _Context) -> None:  # type: ignore[override]  # noqa: N802
        await self._authorize(context)
        try:
            await self._operations.checkpoint(context.read, context.write)
        except BadRequest as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        except (Overloaded, Unavailable) as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
