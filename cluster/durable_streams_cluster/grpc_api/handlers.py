"""Handlers of the ``Streams`` RPCs. They apply the same validation and authorization as the HTTP API."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeVar

from durable_streams_cluster.api import validation
from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.api.future import Answer
from durable_streams_cluster.api.interface import Described, Page, Streams, type_of_fork
from durable_streams_cluster.api.validation import INVALID_JSON, BadRequest
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.limits import KIB, Limits
from durable_streams_cluster.common.write_once import Deferred
from durable_streams_cluster.grpc_api import codec
from durable_streams_cluster.grpc_api.auth import Caller
from durable_streams_cluster.grpc_api.broadcast import ShareCall
from durable_streams_cluster.grpc_api.errors import NOT_JOINED, Failed, rejected, unread
from durable_streams_cluster.grpc_api.follow import Follows
from durable_streams_cluster.grpc_api.write import Asked, WriteCall
from durable_streams_cluster.membership.topology import TopologyPublisher
from durable_streams_cluster.streams.commands import Append, Command, Create, Delete
from durable_streams_cluster.streams.outcomes import Appended, StreamClosed, TypeMismatch
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.transport.broadcast import Broadcaster
from durable_streams_proto.v1 import streams_pb2 as pb

if TYPE_CHECKING:
    from durable_streams_cluster.telemetry.otel import Traces

DECODED_HERE = 256 * KIB
"""The largest body that is decoded on the event loop. Larger bodies are decoded in a thread."""
CACHED_PATHS = 10_000
CACHED_PATH_CHARS = 256

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamsBackend:
    """The services behind the ``Streams`` RPCs, available once the node has joined a cluster."""

    streams: Streams
    topology: TopologyPublisher


class StreamsHandlers:
    """Handlers of the ``Streams`` RPCs, and the registry of open streaming calls.

    Every handler authenticates the caller before it reads any state, and may raise ``BadRequest``, ``ClusterError`` or
    ``Failed``.

    Args:
        backend: Resolved when the node joins a cluster. Until then, handlers that need it raise ``Unavailable``.
        broadcaster: Carries the messages of the ``Broadcast`` RPC.
        budget: The response budget, shared with the HTTP frontend.
        limits: Request limits.
        metrics: Receives append and reader counts.
        traces: None if tracing is disabled.
    """

    def __init__(
        self,
        *,
        backend: Deferred[StreamsBackend],
        broadcaster: Broadcaster,
        budget: ResponseBudget,
        limits: Limits,
        metrics: Metrics,
        traces: "Traces | None",
    ) -> None:
        self._backend = backend
        self._broadcaster = broadcaster
        self.budget = budget
        self._limits = limits
        self._metrics = metrics
        self.traces = traces
        self.follows = Follows(limits, metrics, budget)
        self.draining = False
        """Whether the node is shutting down and rejects new ``Write`` calls."""
        self._paths: set[str] = set()
        self._writing: dict[WriteCall, None] = {}
        self._sharing: dict[ShareCall, None] = {}

    def reauthenticate(self) -> None:
        """End all streaming calls, so that their clients reconnect and authenticate again."""
        self.follows.judge_again()
        self._end_bidirectional_calls()

    @property
    def max_append_bytes(self) -> int:
        """The maximum size of one append, in bytes."""
        return self._limits.max_append_bytes

    def drain(self) -> None:
        """End all streaming calls after their pending replies. Their clients continue on another node."""
        self.draining = True
        self.follows.drain()
        if self._backend.value is not None:
            self._backend.value.topology.end()
        self._end_bidirectional_calls()

    def _end_bidirectional_calls(self) -> None:
        calls: list[WriteCall | ShareCall] = [*self._writing, *self._sharing]
        for call in calls:
            call.end()

    # ------------------------------------------------------------------------------------------------------ unary RPCs

    async def operate(self, caller: Caller, request: Asked, traceparent: str = "") -> codec.Reply:
        """Execute a create, append or delete. A rejection raises ``Failed``, so the result is never an ``Error``."""
        reply = codec.reply_of(await self.submit(await self.decode(caller, request), traceparent))
        if isinstance(reply, pb.Error):
            raise Failed(reply)
        return reply

    async def head(self, caller: Caller, request: pb.HeadRequest) -> pb.HeadResponse:
        """Return a stream's metadata."""
        path = self._path(request.path)
        (await caller.asks()).check("read", path)
        found = await self._joined.streams.head(path)
        if not isinstance(found, Described):
            raise Failed(unread(found))
        return codec.head_of(found)

    async def share(
        self,
        caller: Caller,
        read: Callable[[], Awaitable[object]],
        write: Callable[[pb.BroadcastBatch], Awaitable[None]],
    ) -> None:
        """Relay a gateway's broadcast messages until the call ends."""
        (await caller.who()).check_gateway()
        sharing = ShareCall(self._broadcaster)
        self._sharing[sharing] = None
        try:
            await sharing.run(read, write)
        finally:
            del self._sharing[sharing]

    async def list_streams(self, caller: Caller, request: pb.ListRequest) -> pb.ListResponse:
        """Return one page of the stream listing."""
        (await caller.asks()).check_list(request.prefix)
        limit = codec.limit_of(request)
        return codec.list_of(await self._joined.streams.list_streams(request.prefix, request.after, limit), limit)

    async def read(self, caller: Caller, request: pb.ReadRequest) -> pb.Page:
        """Return one page of a stream."""
        path = self._path(request.path)
        (await caller.asks()).check("read", path)
        most = self.budget.page_of_at_most(request.max_bytes)
        found = await self._joined.streams.read(path, codec.place_of(request.offset), most)
        if not isinstance(found, Page):
            raise Failed(unread(found))
        return codec.page_of(self.budget.admit(found))

    # -------------------------------------------------------------------------------------------------- streaming RPCs

    async def follow(
        self, caller: Caller, request: pb.FollowRequest, send: Callable[[pb.Page], Awaitable[None]]
    ) -> None:
        """Stream pages to a live reader. ``send`` blocks while flow control applies backpressure."""
        path = self._path(request.path)
        who = await caller.asks()
        who.check("read", path)
        streams, at = self._joined.streams, codec.place_of(request.offset)
        with self.follows.reader(streams, path, who.usage) as reader, caller.until_it_ends(who, reader.end):
            ended = await self.follows.run(reader, streams, path, at, request.max_bytes, send)
        if ended is not None:
            raise Failed(ended)

    async def nodes(self, caller: Caller, send: Callable[[pb.TopologyResponse], Awaitable[None]]) -> None:
        """Send the cluster topology, and send it again whenever it changes."""
        await caller.asks()
        await self._joined.topology.follow(send)

    async def write(
        self,
        caller: Caller,
        read: Callable[[], Awaitable[object]],
        send: Callable[[pb.WriteResponseBatch], Awaitable[None]],
    ) -> None:
        """Serve a ``Write`` call. ``read`` returns request batches, then any other value at the end of the input."""
        who = await caller.who()
        writing = WriteCall(self, caller, send)
        self._writing[writing] = None
        try:
            with caller.until_it_ends(who, writing.end):
                await writing.run(read)
        finally:
            del self._writing[writing]

    # -------------------------------------------------------------------------------------------------------- commands

    @property
    def _joined(self) -> StreamsBackend:
        backend = self._backend.value
        if backend is None:
            raise Unavailable(NOT_JOINED)
        return backend

    async def decode(self, caller: Caller, request: Asked) -> Command:
        """Authorize and validate a request, and return its command. Raises BadRequest, Failed or ClusterError."""
        path, limits = self._path(request.path), self._limits
        match request:
            case pb.AppendRequest():
                (await caller.asks(len(request.body))).check("append", path)
                try:
                    return await _decoded(len(request.body), lambda: codec.append_of(request, limits))
                except BadRequest as error:
                    if error.code == INVALID_JSON:
                        await self._reject_first(path)
                    raise
            case pb.CreateRequest():
                who = await caller.asks(len(request.body))
                who.check("create", path)
                fork = codec.fork_of(request, limits)
                source_type = None
                if fork is not None:
                    who.check("read", fork.source)
                    if request.body:
                        source_type = await type_of_fork(self._joined.streams, path, fork.source)
                owner = who.owner(codec.owner_of(request))
                return await _decoded(
                    len(request.body), lambda: codec.create_of(request, fork, source_type, owner, limits)
                )
            case pb.DeleteRequest():
                (await caller.asks()).check("delete", path)
                return Delete(path)

    async def _reject_first(self, path: str) -> None:
        """Raise any error that has priority over invalid JSON: missing, closed or non-JSON stream (PROTOCOL 5.2)."""
        found = await self._joined.streams.head(path)
        if not isinstance(found, Described):
            raise Failed(unread(found))
        if found.closed:
            raise Failed(rejected(StreamClosed(found.next_offset)))
        if not found.is_json:
            raise Failed(rejected(TypeMismatch(found.content_type)))

    def submit(self, command: Command, traceparent: str = "") -> Answer:
        """Submit a command within the given trace and return the future of its outcome. Raises ClusterError."""
        if not traceparent or self.traces is None:
            return self._begin(command)
        with self.traces.below(traceparent):
            return self._begin(command)

    def _begin(self, command: Command) -> Answer:
        match command:
            case Append():
                answer = self._joined.streams.append(command)
                answer.then(lambda told: self._count(command, told))
                return answer
            case Create():
                return self._joined.streams.create(command)
            case Delete():
                return self._joined.streams.delete(command)
            case _:
                raise AssertionError(command)

    def _count(self, command: Append, told: object) -> None:
        if isinstance(told, Appended) and command.body and not told.duplicate:
            self._metrics.appends += 1
            self._metrics.append_bytes += len(command.body)

    def _path(self, path: str) -> str:
        if path not in self._paths:
            validation.stream_path(path, "path", self._limits.max_path_bytes, by_gateway=True)
            if len(self._paths) >= CACHED_PATHS:
                self._paths.clear()
            if len(path) <= CACHED_PATH_CHARS:
                self._paths.add(path)
        return path


async def _decoded(size: int, decode: Callable[[], T]) -> T:
    """Call ``decode``, in a thread if the body is large, so that the event loop runs between its slices."""
    return decode() if size <= DECODED_HERE else await asyncio.to_thread(decode)
