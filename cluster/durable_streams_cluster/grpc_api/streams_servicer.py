"""The generated service ``Streams``: each call to ``runtime.calls``, and what it raises to a status of gRPC."""

from collections.abc import Awaitable, Callable
from typing import Any, NoReturn, TypeVar, cast

import grpc
from grpc.aio import ServicerContext

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import ClusterError, ShuttingDown
from durable_streams_cluster.grpc_api.auth import Caller, Callers
from durable_streams_cluster.grpc_api.codec import Reply
from durable_streams_cluster.grpc_api.errors import STATUS, broken, refused
from durable_streams_cluster.grpc_api.handlers import Calls
from durable_streams_cluster.grpc_api.write import Asked, Failed
from durable_streams_proto.v1 import streams_pb2 as pb
from durable_streams_proto.v1.streams_pb2_grpc import StreamsServicer, add_StreamsServicer_to_server

ERROR = "ds-error-bin"
"""The trailer with the ``Error``."""
MOST_BYTES = "ds-max-append-bytes"
"""Metadata of Write: how large an append may be."""
TRACE_PARENT = "traceparent"
"""Metadata of Create, Append and Delete: of which trace the call is part."""

LARGE = frozenset(
    f"/{pb.DESCRIPTOR.services_by_name['Streams'].full_name}/{name}" for name in ("Read", "List", "Control")
)
"""What is answered with more than a packet."""

T = TypeVar("T")
_Context = ServicerContext[Any, Any]


def serve_streams(server: grpc.aio.Server, calls: Calls, callers: Callers) -> None:
    """Let ``server`` answer what is asked of streams."""
    add_StreamsServicer_to_server(_Service(calls, callers), server)


class _Service(StreamsServicer):
    def __init__(self, calls: Calls, callers: Callers) -> None:
        self._calls = calls
        self._callers = callers

    async def Create(self, request: pb.CreateRequest, context: _Context) -> pb.CreateReply:  # noqa: N802
        return cast("pb.CreateReply", await self._operate("Create", request, context))

    async def Append(self, request: pb.AppendRequest, context: _Context) -> pb.AppendReply:  # noqa: N802
        return cast("pb.AppendReply", await self._operate("Append", request, context))

    async def Delete(self, request: pb.DeleteRequest, context: _Context) -> pb.DeleteReply:  # noqa: N802
        return cast("pb.DeleteReply", await self._operate("Delete", request, context))

    async def Head(self, request: pb.HeadRequest, context: _Context) -> pb.HeadReply:  # noqa: N802
        return await self._answer("Head", context, lambda caller: self._calls.head(caller, request))

    async def List(self, request: pb.ListRequest, context: _Context) -> pb.ListReply:  # noqa: N802
        return await self._answer("List", context, lambda caller: self._calls.list_streams(caller, request))

    async def Control(self, request: pb.ControlRequest, context: _Context) -> pb.ControlReply:  # noqa: N802
        return await self._answer("Control", context, lambda caller: self._calls.control(caller, request))

    async def Read(self, request: pb.ReadRequest, context: _Context) -> pb.Page:  # noqa: N802
        return await self._answer("Read", context, lambda caller: self._calls.read(caller, request))

    async def Follow(self, request: pb.FollowRequest, context: _Context) -> None:  # type: ignore[override]  # noqa: N802
        await self._answer("Follow", context, lambda caller: self._calls.follow(caller, request, context.write))

    async def Nodes(self, request: pb.NodesRequest, context: _Context) -> None:  # type: ignore[override]  # noqa: N802
        await self._answer("Nodes", context, lambda caller: self._calls.nodes(caller, context.write))

    async def Share(self, request_iterator: object, context: _Context) -> None:  # type: ignore[override]  # noqa: N802
        await self._answer("Share", context, lambda caller: self._calls.share(caller, context.read, context.write))

    async def Write(self, request_iterator: object, context: _Context) -> None:  # type: ignore[override]  # noqa: N802
        if self._calls.draining:
            await _abort(context, refused(ShuttingDown("this node is shutting down; nothing was stored")))

        async def write(caller: Caller) -> None:
            await caller.who()  # Before the client sends anything: it knows then that nothing of it happened.
            # One message that is too large would end the call: clients do not send it.
            await context.send_initial_metadata(((MOST_BYTES, str(self._calls.max_append_bytes)),))
            await self._calls.write(caller, context.read, context.write)

        await self._answer("Write", context, write)

    async def _operate(self, method: str, request: Asked, context: _Context) -> Reply:
        traced = self._calls.traces is not None
        parent = str(dict(context.invocation_metadata() or ()).get(TRACE_PARENT, "")) if traced else ""
        return await self._answer(method, context, lambda caller: self._calls.operate(caller, request, parent))

    async def _answer(self, method: str, context: _Context, call: Callable[[Caller], Awaitable[T]]) -> T:
        code = grpc.StatusCode.CANCELLED  # unless it ends otherwise
        try:
            answer = await call(self._callers.of(context))
        except (Failed, BadRequest, ClusterError) as reason:
            error = _error(reason)
            code = getattr(grpc.StatusCode, STATUS[error.code])
            await _abort(context, error)
        except Exception:
            code = grpc.StatusCode.UNKNOWN
            raise
        else:
            code = grpc.StatusCode.OK
            return answer
        finally:
            self._calls.metrics.grpc_calls[method, code.name] += 1


def _error(reason: Failed | BadRequest | ClusterError) -> pb.Error:
    match reason:
        case Failed():
            return reason.error
        case BadRequest():
            return broken(reason)
        case ClusterError():
            return refused(reason)


async def _abort(context: _Context, error: pb.Error) -> NoReturn:
    status = getattr(grpc.StatusCode, STATUS[error.code])
    await context.abort(status, error.message, ((ERROR, error.SerializeToString()),))
