"""The generated service ``Admin``: what operators ask."""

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
    """Who answers (``AdminService`` is the real one)."""

    async def status(self, *, members_only: bool) -> StatusReply:
        """Who belongs, and how they are, in bounded time. Raises Unavailable: this node is of no cluster yet."""
        ...

    async def change(self, request: ChangeRequest) -> ChangeReply:
        """Change the membership, in bounded time. Raises ValueError: nobody can mean that."""
        ...

    def usage(self, request: UsageRequest) -> UsageReply:
        """What owners of streams keep. Raises Unavailable: this node is of no cluster yet."""
        ...

    async def copy(self, read: Read, send: Send) -> None:
        """See ``CheckpointService.give``; raises Unavailable, too, of a node that keeps nothing on disk."""
        ...

    async def diagnose(self) -> Mapping[str, str]:
        """What is to be seen of this node, by name; bounded."""
        ...


def serve_admin(server: grpc.aio.Server, operations: Operations, callers: CallerFactory) -> None:
    """Let ``server`` answer what operators ask."""
    add_AdminServicer_to_server(_Service(operations, callers), server)


class _Service(AdminServicer):
    """The generated service."""

    def __init__(self, operations: Operations, callers: CallerFactory) -> None:
        self._operations = operations
        self._callers = callers

    async def _check(self, context: _Context) -> None:
        """Whether an operator calls; else the call ends here."""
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
