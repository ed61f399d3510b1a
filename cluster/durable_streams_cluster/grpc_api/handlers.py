"""Handlers of the ``Streams`` RPCs. They apply the same validation and authorization as the HTTP API."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, NoReturn, Protocol, cast

from msgspec.structs import asdict

from durable_streams_cluster.api.future import WriteFuture, wait_as_client
from durable_streams_cluster.api.interface import (
    Page,
    StreamInfo,
    check_json_append,
    confirm_existing,
    resolve_fork_content_type,
)
from durable_streams_cluster.api.page_reservation import release_page
from durable_streams_cluster.api.prefix_watch import KnownStreamsLimit, PrefixWatch
from durable_streams_cluster.api.validation import INVALID_JSON, BadRequest
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import Overloaded, ShuttingDown, Unavailable
from durable_streams_cluster.common.limits import KIB, Limits
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.grpc_api import codec
from durable_streams_cluster.grpc_api.auth import Caller
from durable_streams_cluster.grpc_api.codec import WriteOperation
from durable_streams_cluster.grpc_api.control_link import ControlHandlers, ControlService
from durable_streams_cluster.grpc_api.errors import NOT_JOINED, RpcFailure, encode_read_rejection, encode_rejection
from durable_streams_cluster.grpc_api.follow import FollowCall, FollowRegistry
from durable_streams_cluster.grpc_api.link import SHARD_KEY, LinkCall
from durable_streams_cluster.grpc_api.link_guard import LinkGuard
from durable_streams_cluster.grpc_api.sender import ResponseSender
from durable_streams_cluster.grpc_api.watch_prefix import WatchPrefixCall
from durable_streams_cluster.grpc_api.write import Lookup, WriteCall, count_append
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.routing.calls import NoStreams
from durable_streams_cluster.routing.link_server import LinkServer
from durable_streams_cluster.routing.messages import ANY_SHARD
from durable_streams_cluster.routing.router import Router
from durable_streams_cluster.routing.shard_service import ShardService
from durable_streams_cluster.service import prefixes
from durable_streams_cluster.streams.commands import Append, Create, Fork, WriteCommand
from durable_streams_cluster.streams.outcomes import ConfigMismatch, Created
from durable_streams_cluster.streams.user_metadata import parse_compaction_request
from durable_streams_cluster.telemetry.metrics import LatencySampler, Metrics
from durable_streams_proto.topology import deployment_of, pinned_id_of
from durable_streams_proto.v1 import streams_pb2 as pb

if TYPE_CHECKING:
    from durable_streams_cluster.telemetry.otel import SpanFactory

MAX_INLINE_DECODE_BYTES = 256 * KIB
"""The largest body that is decoded on the event loop. Larger bodies are decoded in a thread."""

StreamRequest = WriteOperation | pb.HeadRequest | pb.ReadRequest | pb.FollowStart | pb.ListRequest


class TopologySource(Protocol):
    """The source of the ``WatchTopology`` RPC."""

    def current(self) -> pb.TopologyResponse:
        """Return the topology."""
        ...

    async def watch(self, send: Callable[[pb.TopologyResponse], Awaitable[None]]) -> None:
        """Send the topology now and after every change. Raises ShuttingDown after :meth:`close`."""
        ...

    def close(self) -> None:
        """End all watches."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamsBackend:
    """The services behind the ``Streams`` RPCs, available once the node has joined a cluster."""

    streams: Router | ShardService
    topology: TopologySource
    links: LinkServer | None
    """The server of the gateways' links. None on a gateway."""
    control_services: Sequence[ControlService] = ()
    """Everything that a gateway may call on its control link."""


class StreamsHandlers:
    """Handlers of the ``Streams`` RPCs, and the registry of open streaming calls.

    ``RpcRunner`` admits a call with :meth:`authorize` before it calls the handler. A handler may raise ``BadRequest``,
    ``ClusterError`` or ``RpcFailure``.

    Args:
        backend: Resolved when the node joins a cluster. Until then, handlers that need it raise ``Unavailable``.
        budget: The response budget, shared with the HTTP frontend.
        limits: Request limits.
        clock: For the validation of expiry times.
        metrics: Receives the metrics of appends and reads.
        span_factory: None if tracing is disabled.
    """

    def __init__(
        self,
        *,
        backend: WriteOnce[StreamsBackend],
        budget: ResponseBudget,
        limits: Limits,
        clock: Clock,
        metrics: Metrics,
        span_factory: SpanFactory | None,
    ) -> None:
        self._backend = backend
        self._deployment = ""
        self.budget = budget
        metrics.limit_registry.register(Limit.RESPONSE_BYTES, budget.measure)
        self._limits = limits
        self._clock = clock
        self._metrics = metrics
        self._write_sampler = LatencySampler(metrics.grpc_call_seconds["Write"], metrics.monotonic_ns)
        self.span_factory = span_factory
        self.sender = ResponseSender(budget, limits.write_timeout_s)
        self.follow_registry = FollowRegistry(metrics, self.sender)
        self.draining = False
        """Whether the node is shutting down and rejects new ``Write`` and ``WatchPrefix`` calls."""
        self._validate_path = codec.create_path_validator(limits)
        self._decode_queue = WorkQueue()
        self._calls: dict[WriteCall | LinkCall | WatchPrefixCall, str] = {}
        """The open ``Write``, ``Link`` and ``WatchPrefix`` calls, and their peers."""
        self._known_streams = KnownStreamsLimit(limits, metrics.limit_registry)

    def deployment(self) -> str:
        """Return the ID that clients pin, or an empty string while it is unknown."""
        if self._deployment or self._backend.value is None:
            return self._deployment
        report = self._backend.value.topology.current()
        deployment = pinned_id_of(report)
        if report.nodes:  # A node's ID never changes. A gateway reports no nodes, and its ID changes with a split.
            self._deployment = deployment
        return deployment

    def reauthenticate(self) -> None:
        """End all streaming calls, so that their clients reconnect and authenticate again."""
        self.follow_registry.reauthenticate()
        self._end_registered_calls()

    @property
    def max_append_bytes(self) -> int:
        """The maximum size of one append, in bytes."""
        return self._limits.max_append_bytes

    @property
    def last_stream_ids(self) -> list[int]:
        """The highest known stream ID of each shard, or a single 0 until this node has joined a cluster."""
        backend = self._backend.value
        if backend is None:
            return [0]
        streams = backend.streams
        return streams.last_stream_ids() if isinstance(streams, Router) else [streams.last_stream_id("")]

    def drain(self) -> None:
        """End all streaming calls after their pending replies. Their clients continue on another node."""
        self.draining = True
        self.follow_registry.drain()
        if self._backend.value is not None:
            self._backend.value.topology.close()
        self._end_registered_calls()

    def end_connection_calls(self, peer: str) -> None:
        """End the streaming calls of one connection after their pending replies."""
        for call, call_peer in (*self._calls.items(), *self.follow_registry.calls.items()):
            if call_peer == peer:
                call.end()

    def _end_registered_calls(self) -> None:
        for call in tuple(self._calls):
            call.end()

    @contextmanager
    def _register(self, call: WriteCall | LinkCall | WatchPrefixCall, caller: Caller) -> Iterator[None]:
        """Count the call as open during the block, and end it when the caller's credentials expire."""
        self._calls[call] = caller.peer
        try:
            with caller.on_expiry(call.end):
                yield
        finally:
            del self._calls[call]

    def authorize(self, request: StreamRequest, principal: Principal) -> None:
        """Validate the paths of a request, and check the principal's scopes for them."""
        if type(request) is pb.ListRequest:
            principal.check_list(request.prefix)
            if request.forks_of:
                principal.check_list(request.forks_of)
            return
        path = self._validate_path(request.path)
        if type(request) is pb.CreateRequest:
            principal.check_repeated_create(path)  # ``decode`` returns a command only if the principal has ``create``.
            if (fork := codec.decode_fork(request, self._limits)) is not None:
                principal.check("read", fork.source)
            return
        principal.check(codec.REQUIRED_SCOPES[type(request)], path)
        if type(request) is pb.ReplaceMetadataRequest and parse_compaction_request(request.metadata) is not None:
            principal.check("delete", request.path)  # Compaction discards history, as a trim does.
        if type(request) is pb.SetLifetimeRequest and request.HasField("metadata"):
            principal.check("append", path)

    def authorize_prefix(self, request: prefixes.PrefixRequest, principal: Principal) -> None:
        """Validate a request for a prefix, and check the principal's scopes for it."""
        prefixes.authorize(request, self._limits, principal)

    # ------------------------------------------------------------------------------------------------------ unary RPCs

    async def execute(
        self, principal: Principal, request: WriteOperation, traceparent: str = ""
    ) -> codec.EncodedOutcome:
        """Execute a write. A rejection is raised as ``RpcFailure``, never returned."""
        decoded = await self.decode(principal, request)
        resolved = await decoded() if callable(decoded) else decoded
        outcome = (
            resolved if isinstance(resolved, Created) else await wait_as_client(self.submit(resolved, traceparent))
        )
        response = codec.encode_outcome(outcome)
        if isinstance(response, pb.Error):
            raise RpcFailure(response)
        return response

    async def head(self, request: pb.HeadRequest) -> pb.HeadResponse:
        """Return a stream's metadata."""
        result = await self._joined.streams.head(request.path)
        if not isinstance(result, StreamInfo):
            raise RpcFailure(encode_read_rejection(result))
        return codec.encode_head(result)

    async def list_streams(self, request: pb.ListRequest, principal: Principal) -> pb.ListResponse:
        """Return one page of the stream listing."""
        limit = codec.validate_list_request(request.prefix, request.after, request.limit)
        listing = await self._joined.streams.list_streams(
            request.prefix, request.after, limit, request.forks_of, descending=request.descending
        )
        return codec.encode_list(listing.hide_fork_sources(principal.scopes.allows_listing))

    async def execute_prefix(self, request: prefixes.PrefixRequest, caller: Caller) -> pb.PrefixResponse:
        """Measure or delete one page of the streams under a prefix."""
        page = await prefixes.execute(self._joined.streams, request, caller.principal)
        return pb.PrefixResponse(groups=[pb.PrefixGroup(**asdict(g)) for g in page.groups], next=page.next or "")

    async def read(self, request: pb.ReadRequest) -> pb.Page:
        """Return one page of a stream."""
        max_bytes = self.budget.capped_page_bytes(request.max_bytes)
        at = codec.decode_read_start(request)
        limit = codec.decode_read_limit(request)
        result = await self._joined.streams.read(request.path, at, max_bytes, limit=limit)
        if not isinstance(result, Page):
            raise RpcFailure(encode_read_rejection(result, at))
        # Reject even a small page. Otherwise a client with many reads on a slow network would be disconnected.
        if self.budget.is_filled_by_principal:
            raise Overloaded(
                Limit.RESPONSE_BYTES, "too many response bytes are buffered for this principal; retry later"
            )
        page = self.budget.admit(result)
        self._metrics.read_bytes += page.size
        release_page()  # The task then waits for the client, and needs only the response.
        return codec.encode_page(page)

    # -------------------------------------------------------------------------------------------------- streaming RPCs

    async def follow(
        self,
        caller: Caller,
        read: Callable[[], Awaitable[object]],
        send: Callable[[pb.FollowResponseBatch], Awaitable[None]],
    ) -> None:
        """Serve a ``Follow`` call. ``read`` returns the next request batch; any other value means end of input."""
        call = FollowCall(self.follow_registry, self._joined.streams, caller, self.authorize)
        with caller.on_expiry(call.end):
            await call.run(read, send)

    async def link(
        self,
        caller: Caller,
        shard: int,
        accept: Callable[[str], Awaitable[None]],
        read: Callable[[], Awaitable[object]],
        send: Callable[[pb.LinkFrames], Awaitable[None]],
    ) -> None:
        """Serve a gateway's ``Link`` call. ``accept`` sends the deployment ID, which completes the handshake."""
        backend = self._joined
        if backend.links is None:
            raise Unavailable("this is a gateway, not a node; set --target to a node's --grpc address")
        # Do not send the origin. The deployments before and after a split share it, but have different shards.
        if not (deployment := deployment_of(backend.topology.current())):
            raise Unavailable("this node has not reached shard 0 yet")
        shards = backend.streams.shards if isinstance(backend.streams, Router) else [backend.streams]
        if shard >= len(shards):
            raise BadRequest(SHARD_KEY, f"is {shard}, but the shard count is {len(shards)}")
        await accept(deployment)
        if shard == ANY_SHARD:
            calls = ControlHandlers(backend.control_services, caller.principal, self._metrics.limit_registry)
            call = LinkCall(backend.links, cast("ShardService", NoStreams()), calls, read, send)
        else:
            guard = LinkGuard(shards[shard], self._validate_path, self._limits, self._metrics)
            call = LinkCall(backend.links, guard, None, read, send)
        with self._register(call, caller):
            if self.draining or caller.authenticate_nowait() is None:  # The call was not registered during ``accept``.
                call.end()
            await call.run()

    async def watch_prefix(
        self, caller: Caller, request: pb.WatchPrefixRequest, send: Callable[[pb.WatchPrefixResponse], Awaitable[None]]
    ) -> None:
        """Serve a ``WatchPrefix`` call."""
        if self.draining:
            raise ShuttingDown("this node is shutting down; resume on another node")
        known = codec.decode_known_streams(request, self._limits)
        watch = PrefixWatch(self._joined.streams, request.prefix, known, self._known_streams)
        call = WatchPrefixCall(self.follow_registry, watch, send)
        with self.follow_registry.count_read(caller.principal, 0), self._register(call, caller):
            await call.run()

    async def watch_topology(self, send: Callable[[pb.TopologyResponse], Awaitable[None]]) -> None:
        """Send the cluster topology, and send it again whenever it changes."""
        await self._joined.topology.watch(send)

    async def write(
        self,
        caller: Caller,
        read: Callable[[], Awaitable[object]],
        send: Callable[[pb.WriteResponseBatch], Awaitable[None]],
    ) -> None:
        """Serve a ``Write`` call. ``read`` returns the next request batch; any other value means end of input."""
        call = WriteCall(self, caller, send, self._write_sampler, self.sender, self._metrics.limit_registry)
        with self._register(call, caller):
            await call.run(read)

    # -------------------------------------------------------------------------------------------------------- commands

    @property
    def _joined(self) -> StreamsBackend:
        backend = self._backend.value
        if backend is None:
            raise Unavailable(NOT_JOINED)
        return backend

    def decode_nowait(self, request: WriteOperation, body_bytes: int) -> WriteCommand | None:
        """Return the result of :meth:`decode` for a small, valid append, and None for any other request."""
        if not isinstance(request, pb.AppendRequest) or body_bytes > MAX_INLINE_DECODE_BYTES:
            return None
        try:
            return codec.decode_append(request, self._limits)
        except BadRequest:  # Which error to report can depend on the stream.
            return None

    async def decode(self, principal: Principal, request: WriteOperation) -> WriteCommand | Lookup:
        """Validate an authorized request without waiting for any shard. Raises BadRequest."""
        path = request.path
        limits = self._limits
        match request:
            case pb.AppendRequest():
                try:
                    return await self._run_decoder(len(request.body), lambda: codec.decode_append(request, limits))
                except BadRequest as error:
                    if error.code != INVALID_JSON:
                        raise
                    return partial(self._reject_invalid_json, path, error)
            case pb.CreateRequest() if not principal.scopes.allows("create", path):
                return partial(self._confirm_existing, principal, request)
            case pb.CreateRequest():
                fork = codec.decode_fork(request, limits)
                owner = principal.owner()
                if fork is not None and (request.body or request.lease.final_message):
                    return partial(self._decode_fork_with_data, request, fork, owner)
                return await self._decode_create(request, fork, None, owner)
            case _:
                return codec.decode_small_write(request, limits, self._clock.wall_ms())

    async def _decode_create(
        self, request: pb.CreateRequest, fork: Fork | None, source_type: str | None, owner: str | None
    ) -> Create:
        return await self._run_decoder(
            len(request.body), lambda: codec.decode_create(request, fork, source_type, owner, self._limits)
        )

    async def _decode_fork_with_data(self, request: pb.CreateRequest, fork: Fork, owner: str | None) -> Create:
        source_type = await resolve_fork_content_type(self._joined.streams, request.path, fork.source)
        return await self._decode_create(request, fork, source_type, owner)

    async def _confirm_existing(self, principal: Principal, request: pb.CreateRequest) -> Created:
        """Serve a principal that may not create the stream. An existing stream ignores the body."""
        request.ClearField("body")
        command = codec.decode_create(request, codec.decode_fork(request, self._limits), None, None, self._limits)
        outcome = await confirm_existing(self._joined.streams, command)
        if outcome is None:
            principal.deny("create", request.path)
        if isinstance(outcome, ConfigMismatch):
            raise RpcFailure(encode_rejection(outcome))
        return outcome

    async def _reject_invalid_json(self, path: str, error: BadRequest) -> NoReturn:
        """Raise ``error``, or one that has priority over it: missing, closed or non-JSON stream (PROTOCOL 5.2)."""
        if (rejection := await check_json_append(self._joined.streams, path)) is not None:
            raise RpcFailure(encode_rejection(rejection))
        raise error

    def submit(self, command: WriteCommand, traceparent: str = "") -> WriteFuture:
        """Submit a command within the given trace and return the future of its outcome. Raises ClusterError."""
        if traceparent and self.span_factory is not None:
            with self.span_factory.use_parent(traceparent):
                return self.submit(command)
        future = self._joined.streams.submit(command)
        if type(command) is Append:
            future.add_done_callback(partial(count_append, self._metrics, len(command.body)))
        return future

    async def _run_decoder[T](self, size: int, decode: Callable[[], T]) -> T:
        """Call ``decode``, in a thread if the body is large, so that it does not block the event loop."""
        if size <= MAX_INLINE_DECODE_BYTES:
            return decode()
        return await self._decode_queue.run_in_thread(size, decode)
