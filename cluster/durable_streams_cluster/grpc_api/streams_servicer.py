"""Servicer of the ``Streams`` service: binds each generated method to its handler."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import cast

import grpc

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.errors import ShuttingDown
from durable_streams_cluster.grpc_api.auth import Caller, allow_any_principal, read_metadata
from durable_streams_cluster.grpc_api.codec import EncodedOutcome, WriteOperation, body_size, is_heartbeat
from durable_streams_cluster.grpc_api.follow import MAX_READS_PER_CALL
from durable_streams_cluster.grpc_api.handlers import StreamRequest, StreamsHandlers
from durable_streams_cluster.grpc_api.heartbeats import HeartbeatCall
from durable_streams_cluster.grpc_api.link import DEPLOYMENT_KEY, SHARD_KEY
from durable_streams_cluster.grpc_api.runner import Context, RpcRunner
from durable_streams_cluster.routing.messages import ANY_SHARD
from durable_streams_cluster.service.prefixes import PrefixRequest
from durable_streams_proto.slots import MAX_SHARDS
from durable_streams_proto.v1 import streams_pb2 as pb
from durable_streams_proto.v1.streams_pb2_grpc import StreamsServicer, add_StreamsServicer_to_server

MAX_APPEND_BYTES_KEY = "ds-max-append-bytes"
"""Key of the initial metadata of ``Write`` that advertises the maximum append size."""
LAST_STREAM_ID_KEY = "ds-last-stream-id"
"""Key of the initial metadata of ``Write`` that reports the highest stream ID."""
MAX_READS_KEY = "ds-max-reads"
"""Key of the initial metadata of ``Follow`` that advertises the maximum number of reads on the call."""
TRACEPARENT_KEY = "traceparent"
"""Key of the request metadata that carries the trace context of a unary write."""

LARGE_RESPONSE_METHODS = frozenset(
    f"/{pb.DESCRIPTOR.services_by_name['Streams'].full_name}/{name}" for name in ("Read", "List", "MeasurePrefix")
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

    async def ReplaceMetadata(self, request: pb.ReplaceMetadataRequest, context: Context) -> pb.ReplaceMetadataResponse:  # noqa: N802
        return cast("pb.ReplaceMetadataResponse", await self._execute("ReplaceMetadata", request, context))

    async def SetLifetime(self, request: pb.SetLifetimeRequest, context: Context) -> pb.SetLifetimeResponse:  # noqa: N802
        return cast("pb.SetLifetimeResponse", await self._execute("SetLifetime", request, context))

    async def Trim(self, request: pb.TrimRequest, context: Context) -> pb.TrimResponse:  # noqa: N802
        return cast("pb.TrimResponse", await self._execute("Trim", request, context))

    async def RenewLease(self, request: pb.RenewLeaseRequest, context: Context) -> pb.RenewLeaseResponse:  # noqa: N802
        return cast("pb.RenewLeaseResponse", await self._execute("RenewLease", request, context))

    async def Head(self, request: pb.HeadRequest, context: Context) -> pb.HeadResponse:  # noqa: N802
        return await self._run("Head", request, context, lambda _: self._handlers.head(request))

    async def List(self, request: pb.ListRequest, context: Context) -> pb.ListResponse:  # noqa: N802
        return await self._run(
            "List", request, context, lambda caller: self._handlers.list_streams(request, caller.principal)
        )

    async def MeasurePrefix(self, request: pb.PrefixRequest, context: Context) -> pb.PrefixResponse:  # noqa: N802
        decoded = PrefixRequest(prefix=request.prefix, after=request.after, is_deletion=False)
        return await self._run_prefix("MeasurePrefix", decoded, context)

    async def DeletePrefix(self, request: pb.PrefixRequest, context: Context) -> pb.PrefixResponse:  # noqa: N802
        decoded = PrefixRequest(prefix=request.prefix, after=request.after, is_deletion=True, confirms_all=request.all)
        return await self._run_prefix("DeletePrefix", decoded, context)

    async def Read(self, request: pb.ReadRequest, context: Context) -> pb.Page:  # noqa: N802
        return await self._run("Read", request, context, lambda _: self._handlers.read(request))

    async def Follow(self, request_iterator: object, context: Context) -> None:  # type: ignore[override]  # noqa: N802
        async def follow(caller: Caller) -> None:
            with HeartbeatCall(context, pb.FollowResponseBatch) as call:
                await call.accept(
                    (MAX_READS_KEY, str(MAX_READS_PER_CALL)), (DEPLOYMENT_KEY, self._handlers.deployment())
                )
                await self._handlers.follow(caller, call.read, call.write)

        # Each read is charged and authorized on its own.
        await self._runner.run_streaming("Follow", context, allow_any_principal, follow, requests=0)

    async def WatchPrefix(self, request: pb.WatchPrefixRequest, context: Context) -> None:  # type: ignore[override]  # noqa: N802
        async def watch(caller: Caller) -> None:
            with HeartbeatCall(context, pb.WatchPrefixResponse) as call:
                await call.accept()
                await self._handlers.watch_prefix(caller, request, call.write)

        await self._runner.run_streaming(
            "WatchPrefix", context, lambda principal: principal.check_list(request.prefix), watch
        )

    async def WatchTopology(self, request: pb.TopologyRequest, context: Context) -> None:  # type: ignore[override]  # noqa: N802
        async def watch(_caller: Caller) -> None:
            with HeartbeatCall(context, pb.TopologyResponse) as call:
                await call.accept()
                await self._handlers.watch_topology(call.write)

        await self._runner.run_streaming("WatchTopology", context, allow_any_principal, watch)

    async def Link(self, request_iterator: object, context: Context) -> None:  # type: ignore[override]  # noqa: N802
        async def accept(deployment: str) -> None:
            await context.send_initial_metadata(((DEPLOYMENT_KEY, deployment),))

        async def link(caller: Caller) -> None:
            shard = ANY_SHARD if read_metadata(context, SHARD_KEY) == str(ANY_SHARD) else requested_shard(context)
            await self._handlers.link(caller, shard, accept, context.read, context.write)

        await self._runner.run_streaming("Link", context, Principal.check_link, link)

    async def Write(self, request_iterator: object, context: Context) -> None:  # type: ignore[override]  # noqa: N802
        if self._handlers.draining:
            await self._runner.reject("Write", context, ShuttingDown("this node is shutting down; nothing was stored"))

        async def write(caller: Caller) -> None:
            with HeartbeatCall(context, pb.WriteResponseBatch) as call:
                # Advertise the limit, because a single oversized message would fail the whole call.
                await call.accept(
                    (MAX_APPEND_BYTES_KEY, str(self._handlers.max_append_bytes)),
                    (LAST_STREAM_ID_KEY, ",".join(map(str, self._handlers.last_stream_ids))),
                    (DEPLOYMENT_KEY, self._handlers.deployment()),
                )
                await self._handlers.write(caller, call.read, call.write)

        # The call is admitted before the client sends anything, so a rejected client knows that no write was applied.
        # Each of its requests is then charged and authorized on its own.
        await self._runner.run_streaming("Write", context, allow_any_principal, write, requests=0)

    async def _execute(self, method: str, request: WriteOperation, context: Context) -> EncodedOutcome:
        is_traced = self._handlers.span_factory is not None
        traceparent = (read_metadata(context, TRACEPARENT_KEY) or "") if is_traced else ""
        return await self._run(
            method,
            request,
            context,
            lambda caller: self._handlers.execute(caller.principal, request, traceparent),
            body_size(request),
        )

    def _run_prefix(self, method: str, request: PrefixRequest, context: Context) -> Awaitable[pb.PrefixResponse]:
        authorize = partial(self._handlers.authorize_prefix, request)
        return self._runner.run(method, context, authorize, partial(self._handlers.execute_prefix, request))

    def _run[T](
        self,
        method: str,
        request: StreamRequest,
        context: Context,
        handler: Callable[[Caller], Awaitable[T]],
        append_bytes: int = 0,
    ) -> Awaitable[T]:
        authorize = partial(self._handlers.authorize, request)
        return self._runner.run(
            method, context, authorize, handler, append_bytes=append_bytes, is_heartbeat=is_heartbeat(request)
        )


def requested_shard(context: Context) -> int:
    """Return the shard number in the metadata of a call. Raises BadRequest."""
    shard = read_metadata(context, SHARD_KEY) or ""
    if not (shard.isdecimal() and len(shard) <= len(str(MAX_SHARDS))):
        raise BadRequest(SHARD_KEY, "must be a shard number")
    return int(shard)
