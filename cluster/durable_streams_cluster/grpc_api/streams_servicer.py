"""Servicer of the ``Streams`` service: binds each generated method to its handler."""

from typing import cast

import grpc

from durable_streams_cluster.common.errors import ShuttingDown
from durable_streams_cluster.grpc_api.auth import Caller
from durable_streams_cluster.grpc_api.codec import Reply
from durable_streams_cluster.grpc_api.errors import refused
from durable_streams_cluster.grpc_api.handlers import StreamsHandlers
from durable_streams_cluster.grpc_api.runner import Context, RpcRunner, abort
from durable_streams_cluster.grpc_api.write import Asked
from durable_streams_proto.v1 import streams_pb2 as pb
from durable_streams_proto.v1.streams_pb2_grpc import StreamsServicer, add_StreamsServicer_to_server

MOST_BYTES = "ds-max-append-bytes"
"""Key of the initial metadata of ``Write`` that advertises the maximum append size."""
TRACE_PARENT = "traceparent"
"""Key of the request metadata that carries the trace context of ``Create``, ``Append`` and ``Delete``."""

LARGE = frozenset(f"/{pb.DESCRIPTOR.services_by_name['Streams'].full_name}/{name}" for name in ("Read", "List"))
"""Methods whose responses may exceed one packet."""


def serve_streams(server: grpc.aio.Server, handlers: StreamsHandlers, runner: RpcRunner) -> None:
    """Register the ``Streams`` service with ``server``."""
    add_StreamsServicer_to_server(_Service(handlers, runner), server)


class _Service(StreamsServicer):
    def __init__(self, handlers: StreamsHandlers, runner: RpcRunner) -> None:
        self._handlers = handlers
        self._runner = runner

    async def Create(self, request: pb.CreateRequest, context: Context) -> pb.CreateResponse:  # noqa: N802
        return cast("pb.CreateResponse", await self._operate("Create", request, context))

    async def Append(self, request: pb.AppendRequest, context: Context) -> pb.AppendResponse:  # noqa: N802
        return cast("pb.AppendResponse", await self._operate("Append", request, context))

    async def Delete(self, request: pb.DeleteRequest, context: Context) -> pb.DeleteResponse:  # noqa: N802
        return cast("pb.DeleteResponse", await self._operate("Delete", request, context))

    async def Head(self, request: pb.HeadRequest, context: Context) -> pb.HeadResponse:  # noqa: N802
        return await self._runner.run("Head", context, lambda caller: self._handlers.head(caller, request))

    async def List(self, request: pb.ListRequest, context: Context) -> pb.ListResponse:  # noqa: N802
        return await self._runner.run("List", context, lambda caller: self._handlers.list_streams(caller, request))

    async def Read(self, request: pb.ReadRequest, context: Context) -> pb.Page:  # noqa: N802
        return await self._runner.run("Read", context, lambda caller: self._handlers.read(caller, request))

    async def Follow(self, request: pb.FollowRequest, context: Context) -> None:  # type: ignore[override]  # noqa: N802
        await self._runner.run("Follow", context, lambda caller: self._handlers.follow(caller, request, context.write))

    async def WatchTopology(self, request: pb.TopologyRequest, context: Context) -> None:  # type: ignore[override]  # noqa: N802
        await self._runner.run("WatchTopology", context, lambda caller: self._handlers.nodes(caller, context.write))

    async def Broadcast(self, request_iterator: object, context: Context) -> None:  # type: ignore[override]  # noqa: N802
        await self._runner.run(
            "Broadcast", context, lambda caller: self._handlers.share(caller, context.read, context.write)
        )

    async def Write(self, request_iterator: object, context: Context) -> None:  # type: ignore[override]  # noqa: N802
        if self._handlers.draining:
            await abort(context, refused(ShuttingDown("this node is shutting down; nothing was stored")))

        async def write(caller: Caller) -> None:
            await caller.who()  # Authenticate before the client sends anything, so that it knows nothing was applied.
            # Advertise the limit, because a single oversized message would fail the whole call.
            await context.send_initial_metadata(((MOST_BYTES, str(self._handlers.max_append_bytes)),))
            await self._handlers.write(caller, context.read, context.write)

        await self._runner.run("Write", context, write)

    async def _operate(self, method: str, request: Asked, context: Context) -> Reply:
        traced = self._handlers.traces is not None
        parent = str(dict(context.invocation_metadata() or ()).get(TRACE_PARENT, "")) if traced else ""
        return await self._runner.run(method, context, lambda caller: self._handlers.operate(caller, request, parent))
