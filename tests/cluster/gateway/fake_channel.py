"""An in-process gRPC channel between the SDK and a node's handlers, with injectable delays and failures."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any

import grpc
from grpc.aio import AioRpcError, Metadata

from durable_streams_client.errors import ClientClosedError
from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.authenticator import Credentials
from durable_streams_cluster.auth.principal import UNRESTRICTED_PRINCIPAL
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.named_limits import LimitRegistry
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.gateway.dialer import GrpcLinkDialer
from durable_streams_cluster.gateway.shards import ShardConnections
from durable_streams_cluster.gateway.topology import TopologyWatcher
from durable_streams_cluster.grpc_api.auth import Caller
from durable_streams_cluster.grpc_api.errors import GRPC_STATUS_NAMES, RpcFailure, encode_error
from durable_streams_cluster.grpc_api.handlers import StreamsBackend, StreamsHandlers
from durable_streams_cluster.grpc_api.link import DEPLOYMENT_KEY
from durable_streams_cluster.grpc_api.runner import ERROR_TRAILER
from durable_streams_cluster.grpc_api.streams_servicer import LAST_STREAM_ID_KEY, MAX_APPEND_BYTES_KEY, MAX_READS_KEY
from durable_streams_cluster.routing.link_server import ServerLink
from durable_streams_cluster.routing.messages import Follow, Request
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.grpc_api.harness import handlers_for, join
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import World


def to_rpc_error(error: pb.Error) -> AioRpcError:
    """Return the gRPC exception that a client receives for this error."""
    trailers = Metadata((ERROR_TRAILER, error.SerializeToString()))
    return AioRpcError(getattr(grpc.StatusCode, GRPC_STATUS_NAMES[error.code]), Metadata(), trailers, error.message)


def connection_reset() -> AioRpcError:
    return AioRpcError(grpc.StatusCode.UNAVAILABLE, Metadata(), Metadata(), "reset")


class FakeCall:
    """An open streaming call, which delivers the node's messages until it ends or is aborted."""

    def __init__(self, node: FakeStub, name: str, run: Callable[[FakeCall], Coroutine[Any, Any, None]]) -> None:
        self._node = node
        self.name = name
        self._responses: asyncio.Queue[Any] = asyncio.Queue()
        self._requests: asyncio.Queue[Any] = asyncio.Queue()
        self._task = asyncio.ensure_future(self._run(run))
        node.open_calls.append(self)

    async def _run(self, run: Callable[[FakeCall], Coroutine[Any, Any, None]]) -> None:
        try:
            await self._node.run_handler(run(self))
        except AioRpcError as error:
            self._responses.put_nowait(error)
        else:
            self._responses.put_nowait(grpc.aio.EOF)

    async def send(self, message: Any) -> None:
        """Send a message from the node to the client."""
        await asyncio.sleep(self._node.method_delays.get(f"reply to {self.name}", 0))
        await self._node.transmit()
        self._responses.put_nowait(message)

    async def receive(self) -> Any:
        """Return the client's next message, on the node's side."""
        return await self._requests.get()

    async def write(self, message: Any) -> None:
        await self._node.transmit()
        self._requests.put_nowait(message)

    async def read(self) -> Any:
        message = await self._responses.get()
        if isinstance(message, AioRpcError):
            raise message
        return message

    async def initial_metadata(self) -> Metadata:
        await self._node.transmit()
        handlers = self._node.handlers
        return Metadata(
            (MAX_APPEND_BYTES_KEY, str(handlers.max_append_bytes)),
            (LAST_STREAM_ID_KEY, ",".join(map(str, handlers.last_stream_ids))),
            (MAX_READS_KEY, "1"),
        )

    async def __aiter__(self) -> Any:
        while (message := await self.read()) is not grpc.aio.EOF:
            yield message

    def cancel(self) -> None:
        self._task.cancel()
        if self in self._node.open_calls:
            self._node.open_calls.remove(self)

    def abort(self) -> None:
        """Fail the call and discard the messages that the client has not read yet."""
        self.cancel()
        while not self._responses.empty():
            self._responses.get_nowait()
        self._responses.put_nowait(connection_reset())


class FakeLinkCall(FakeCall):
    """An open Link call."""

    def __init__(self, node: FakeStub) -> None:
        self._deployment: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        super().__init__(
            node, "Link", lambda _: node.handlers.link(ANONYMOUS, 0, self._accept, self.receive, self.send)
        )

    async def _accept(self, deployment: str) -> None:
        self._deployment.set_result(deployment)

    async def initial_metadata(self) -> Metadata:
        await self._node.transmit()
        await asyncio.wait({self._deployment, self._task}, return_when=asyncio.FIRST_COMPLETED)
        return Metadata((DEPLOYMENT_KEY, self._deployment.result())) if self._deployment.done() else Metadata()

    async def write(self, message: Any) -> None:
        try:
            await super().write(message)
        except AioRpcError:
            self.abort()
            raise


def _accept_observed(node: FakeStub, accept: Callable[..., ServerLink], *arguments: Any) -> ServerLink:
    """Accept a link whose requests the stub counts and delays, as it does with calls of the same name."""
    link = accept(*arguments)
    execute = link._requests._execute

    async def observe(request: Request) -> bytes:
        name = type(request).__name__
        node.call_counts[name] += 1
        if isinstance(request, Follow):
            node.follow_offsets.append(str(request.at or "now"))
        await asyncio.sleep(node.method_delays.get(name, 0))
        reply = await execute(request)
        await asyncio.sleep(node.method_delays.get(f"reply to {name}", 0))
        return reply

    link._requests._execute = observe  # type: ignore[method-assign]
    return link


ANONYMOUS = Caller(None, SystemClock(), Credentials())


class FakeStub:
    """A fake gRPC stub that calls a node's handlers directly."""

    def __init__(self, handlers: StreamsHandlers) -> None:
        self.handlers = handlers
        self.call_counts: Counter[str] = Counter()
        """Number of calls of each method."""
        self.follow_offsets: list[str] = []
        """The start offset of each live read."""
        self.open_calls: list[FakeCall] = []
        self.is_reachable = True
        """If False, every call fails with UNAVAILABLE."""
        self.delay: Callable[[], float] | None = None
        """Returns the network delay of a message, in seconds."""
        self.method_delays: dict[str, float] = {}
        """Additional delay in seconds for a method's requests (key "Read") or responses (key "reply to Read")."""

    async def transmit(self) -> None:
        if self.delay is not None:
            await asyncio.sleep(self.delay())
        if not self.is_reachable:
            raise connection_reset()

    async def run_handler[T](self, call: Awaitable[T]) -> T:
        """Await a handler and convert its exceptions to gRPC errors, like ``RpcRunner.run``."""
        try:
            return await call
        except (RpcFailure, BadRequest, ClusterError) as error:
            raise to_rpc_error(encode_error(error, LimitRegistry())) from None

    def abort_calls(self) -> None:
        """Abort all open calls."""
        for call in tuple(self.open_calls):
            call.abort()

    async def _unary[T](self, name: str, call: Callable[[], Awaitable[T]]) -> T:
        self.call_counts[name] += 1
        await asyncio.sleep(self.method_delays.get(name, 0))
        await self.transmit()
        response = await self.run_handler(call())
        await asyncio.sleep(self.method_delays.get(f"reply to {name}", 0))
        await self.transmit()
        return response

    async def Head(self, request: pb.HeadRequest, **_: Any) -> pb.HeadResponse:  # noqa: N802
        return await self._unary("Head", lambda: self.handlers.head(request))

    async def List(self, request: pb.ListRequest, **_: Any) -> pb.ListResponse:  # noqa: N802
        return await self._unary("List", lambda: self.handlers.list_streams(request, UNRESTRICTED_PRINCIPAL))

    async def Read(self, request: pb.ReadRequest, **_: Any) -> pb.Page:  # noqa: N802
        return await self._unary("Read", lambda: self.handlers.read(request))

    def Follow(self, **_: Any) -> FakeCall:  # noqa: N802
        self.call_counts["Follow"] += 1

        async def receive(call: FakeCall) -> Any:
            batch = await call.receive()
            self.follow_offsets += [request.start.offset for request in batch.requests if request.HasField("start")]
            return batch

        return FakeCall(self, "Follow", lambda call: self.handlers.follow(ANONYMOUS, lambda: receive(call), call.send))

    def Link(self, **_: Any) -> FakeCall:  # noqa: N802
        self.call_counts["Link"] += 1
        return FakeLinkCall(self)

    def WatchTopology(self, *_: Any, **__: Any) -> FakeCall:  # noqa: N802
        return FakeCall(self, "WatchTopology", lambda call: self.handlers.watch_topology(call.send))

    def Write(self, **_: Any) -> FakeCall:  # noqa: N802
        self.call_counts["Write"] += 1
        return FakeCall(self, "Write", lambda call: self.handlers.write(ANONYMOUS, call.receive, call.send))


def make_stub(world: World) -> FakeStub:
    """Return a fake stub that is connected to the world's node."""
    backend = WriteOnce[StreamsBackend]()
    node = FakeStub(handlers_for(world, backend))
    links = join(backend, world, "node:1")
    links.accept = partial(_accept_observed, node, links.accept)  # type: ignore[method-assign]
    return node


def make_transport(node: FakeStub) -> GrpcTransport:
    transport = GrpcTransport(["node:1"])

    def stub(*_: Any) -> Any:
        if transport._closed.is_set():
            raise ClientClosedError("this client was closed")
        return node

    transport._stub = transport._writers.writer_for("")._stub = transport._follower._stub = stub  # type: ignore[method-assign]
    transport._heartbeat_writers.writer_for("")._stub = stub
    return transport


class GatewayFixture:
    """A standalone gateway that is connected to a single in-process node."""

    def __init__(self, world: World, limits: Limits | None = None) -> None:
        limits = limits or world.limits
        self.world = world
        self.node = make_stub(world)
        self.metrics = Metrics(world.clock)
        self.transport = make_transport(self.node)
        topology = TopologyWatcher(["node:1"], self.transport.watch_topology)
        self._dialer = GrpcLinkDialer(self.transport, topology)
        self.shards = ShardConnections(topology, self._dialer, limits, self.metrics)
        self._watching = asyncio.create_task(topology.run())
        self.streams = self.shards.router
        (self.client,) = self.shards.clients
        self.app = http_app(self.streams, limits, world.clock, self.metrics)

    async def aclose(self) -> None:
        self._watching.cancel()
        await asyncio.wait({self._watching})
        await self.shards.aclose()
        await self._dialer.aclose()
        await self.transport.aclose()
