"""Servicer of the ``Admin`` service."""

from collections.abc import Mapping
from typing import Any, Protocol

import grpc
from grpc.aio import ServicerContext

from durable_streams_cluster.admin.checkpoint import Read, Send
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import Forbidden, Overloaded, Unauthenticated, Unavailable
from durable_streams_cluster.grpc_api.auth import CallerFactory
from durable_streams_proto.v1.admin_pb2 import (
    DiagnoseReply,
    DiagnoseRequest,
    StatusReply,
    StatusRequest,
    UsageReply,
    UsageRequest,
)
from durable_streams_proto.v1.admin_pb2_grpc import AdminServicer, add_AdminServicer_to_server
from durable_streams_proto.v1.peer_pb2 import ChangeReply, ChangeRequest

_Context = ServicerContext[Any, Any]


class Operations(Protocol):
    """The operations of the Admin API, implemented by ``AdminService``."""

    async def status(self, *, members_only: bool) -> StatusReply:
        """Return the members' status in bounded time. Raises Unavailable before the node has joined a cluster."""
        ...

    async def change(self, request: ChangeRequest) -> ChangeReply:
        """Change the membership in bounded time. Raises ValueError if the request is invalid."""
        ...

    def usage(self, request: UsageRequest) -> UsageReply:
        """Return the storage used by each owner. Raises Unavailable before the node has joined a cluster."""
        ...

    async def copy(self, read: Read, send: Send) -> None:
        """Send a checkpoint; see ``CheckpointService.give``. Raises Unavailable if the node supports no backups."""
        ...

    async def diagnose(self) -> Mapping[str, str]:
        """Return the files of a diagnostics bundle, by name."""
        ...


def serve_admin(server: grpc.aio.Server, operations: Operations, callers: CallerFactory) -> None:
    """Register the ``Admin`` service with ``server``."""
    add_AdminServicer_to_server(_Service(operations, callers), server)


class _Service(AdminServicer):
    """The generated service."""

    def __init__(self, operations: Operations, callers: CallerFactory) -> None:
        self._operations = operations
        self._callers = callers

    async def _check(self, context: _Context) -> None:
        """Abort the call unless the caller has the admin scope."""
        try:
            (await self._callers.of(context).asks()).check_admin()
        except (BadRequest, Unauthenticated) as error:
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, str(error))
        except Forbidden as error:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, str(error))
        except Unavailable as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))

    async def Status(self, request: StatusRequest, context: _Context) -> StatusReply:  # noqa: N802
        await self._check(context)
        try:
            return await self._operations.status(members_only=request.members_only)
        except Unavailable as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))

    async def Change(self, request: ChangeRequest, context: _Context) -> ChangeReply:  # noqa: N802
        await self._check(context)
        try:
            return await self._operations.change(request)
        except ValueError as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))

    async def Diagnose(self, request: DiagnoseRequest, context: _Context) -> DiagnoseReply:  # noqa: N802
        await self._check(context)
        return DiagnoseReply(parts=await self._operations.diagnose())

    async def Usage(self, request: UsageRequest, context: _Context) -> UsageReply:  # noqa: N802
        await self._check(context)
        try:
            return self._operations.usage(request)
        except Unavailable as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))

    async def Copy(self, request_iterator: object, context: _Context) -> None:  # type: ignore[override]  # noqa: N802
        await self._check(context)
        try:
            await self._operations.copy(context.read, context.write)
        except BadRequest as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        except (Overloaded, Unavailable) as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
