"""Servicer of the ``Streams`` service: binds each generated method to its handler."""

from typing import cast

import grpc

from durable_streams_cluster.common.errors import ShuttingDown
from durable_streams_cluster.grpc_api.auth import Caller
from durable_streams_cluster.grpc_api.codec import EncodedOutcome
from durable_streams_cluster.grpc_api.errors import encode_cluster_error
from durable_streams_cluster.grpc_api.handlers import StreamsHandlers
from durable_streams_cluster.grpc_api.runner import Context, RpcRunner, abort
from durable_streams_cluster.grpc_api.write import WriteOperation
from durable_streams_proto.v1 import streams_pb2 as pb
from durable_streams_proto.v1.streams_pb2_grpc import StreamsServicer, add_StreamsServicer_to_server

MAX_APPEND_BYTES_KEY = "ds-max-append-bytes"
"""Key of the initial metadata of ``Write`` that advertises the maximum append size."""
TRACEPARENT_KEY = "traceparent"
"""Key of the request metadata that carries the trace context of ``Create``, ``Append`` and ``Delete``."""

LARGE_RESPONSE_METHODS = frozenset(
    f"/{pb.DESCRIPTOR.services_by_name['Streams'].full_name}/{name}" for name in ("Read", "List")
)
"""Methods whose responses may exceed one packet."""


def add_streams_service(server: grpc.aio.Server, handlers: StreamsHandlers, runner: RpcRunner) -> None:
    """Register the ``Streams`` service with ``server``."""
    add_StreamsServicer_to_server(_StreamsServicer(handlers, runner), server)


class _StreamsServicer(StreamsServicer):
    def __init__(self, handlers: StreamsHandlers, runner: RpcRunner) -> None:
        self._handlers = handlers
        self._runner = runner

    async def Create(self, request: pb.CreateRequest, context: Context) -> pb.CreateResponse:  # noqa: N802
        return cast("pb.CreateResponse", await self._execute("Create", request, context))

    async def Append(self, request: pb.AppendRequest, context: Context) -> pb.AppendResponse:  # noqa: N802
        return cast("pb.AppendResponse", await self._execute("Append", request, context))

    async def Delete(self, request: pb.DeleteRequest, context: Context) -> pb.DeleteResponse:  # noqa: N802
        return cast("pb.DeleteResponse", await self._execute("Delete", request, context))

    async def Head(self, request: pb.HeadRequest, context: Context) -> pb.HeadResponse:  # noqa: N802
        return await self._runner.run("Head", context, lambda caller: self._handlers.head(caller, request))

    async def List(self, request: pb.ListRequest, context: Context) -> pb.ListResponse:  # noqa: N802
        return await self._runner.run("List", context, lambda caller: self._handlers.list_streams(caller, request))

    async def Read(self, request: pb.ReadRequest, context: Context) -> pb.Page:  # noqa: N802
        return await self._runner.run("Read", context, lambda caller: self._handlers.read(caller, request))

    async def Follow(self, request: pb.FollowRequest, context: Context) -> None:  # type: ignore[override]  # noqa: N802
        await self._runner.run("Follow", context, lambda caller: self._handlers.follow(caller, request, context.write))

    async def WatchTopology(self, request: pb.TopologyRequest, context: Context) -> None:  # type: ignore[override]  # noqa: N802
        await self._runner.run(
            "WatchTopology", context, lambda caller: self._handlers.watch_topology(caller, context.write)
        )

    async def Broadcast(self, request_iterator: object, context: Context) -> None:  # type: ignore[override]  # noqa: N802
        await self._runner.run(
            "Broadcast", context, lambda caller: self._handlers.broadcast(caller, context.read, context.write)
        )

    async def Write(self, request_iterator: object, context: Context) -> None:  # type: ignore[override]  # noqa: N802
        if self._handlers.draining:
            await abort(context, encode_cluster_error(ShuttingDown("this node is shutting down; nothing was stored")))

        async def write(caller: Caller) -> None:
            # Authenticate before the client sends anything, so that a rejected client knows that no write was applied.
            await caller.authenticate()
            # Advertise the limit, because a single oversized message would fail the whole call.
            await context.send_initial_metadata(((MAX_APPEND_BYTES_KEY, str(self._handlers.max_append_bytes)),))
            await self._handlers.write(caller, context.read, context.write)

        await self._runner.run("Write", context, write)

    async def _execute(self, method: str, request: WriteOperation, context: Context) -> EncodedOutcome:
        is_traced = self._handlers.span_factory is not None
        traceparent = str(dict(context.invocation_metadata() or ()).get(TRACEPARENT_KEY, "")) if is_traced else ""
        return await self._runner.run(
            method, context, lambda caller: self._handlers.execute(caller, request, traceparent)
        )
