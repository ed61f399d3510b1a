"""An in-process gRPC channel between the SDK and a node's handlers, with injectable delays and failures."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

import grpc
from grpc.aio import AioRpcError, Metadata

from durable_streams_client.errors import ClientClosedError
from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.authenticator import Shown
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.write_once import Deferred
from durable_streams_cluster.gateway.remote import RemoteStreams
from durable_streams_cluster.grpc_api.auth import Caller
from durable_streams_cluster.grpc_api.errors import STATUS, Failed, broken, refused
from durable_streams_cluster.grpc_api.handlers import StreamsBackend, StreamsHandlers
from durable_streams_cluster.grpc_api.runner import ERROR
from durable_streams_cluster.grpc_api.streams_servicer import MOST_BYTES
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.grpc_api.harness import handlers_for, join
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import World

T = TypeVar("T")


def status_of(error: pb.Error) -> AioRpcError:
    """Return the gRPC exception that a client receives for this error."""
    trailers = Metadata((ERROR, error.SerializeToString()))
    return AioRpcError(getattr(grpc.StatusCode, STATUS[error.code]), Metadata(), trailers, error.message)


def broken_off() -> AioRpcError:
    return AioRpcError(grpc.StatusCode.UNAVAILABLE, Metadata(), Metadata(), "reset")


class Open:
    """An open Follow or Write call, which delivers the node's messages until it ends or is aborted."""

    def __init__(self, node: "Node", name: str, run: Callable[["Open"], Coroutine[Any, Any, None]]) -> None:
        self._node = node
        self._name = name
        self._sent: asyncio.Queue[Any] = asyncio.Queue()
        self._asked: asyncio.Queue[Any] = asyncio.Queue()
        self._task = asyncio.ensure_future(self._run(run))
        node.open.append(self)

    async def _run(self, run: Callable[["Open"], Coroutine[Any, Any, None]]) -> None:
        try:
            await self._node.answer(run(self))
        except AioRpcError as error:
            self._sent.put_nowait(error)
        else:
            self._sent.put_nowait(grpc.aio.EOF)

    async def send(self, message: Any) -> None:
        """Send a message from the node to the client."""
        await asyncio.sleep(self._node.delay_of.get(f"reply to {self._name}", 0))
        await self._node.travel()
        self._sent.put_nowait(message)

    async def asked(self) -> Any:
        """Return the client's next message, on the node's side."""
        return await self._asked.get()

    async def write(self, message: Any) -> None:
        await self._node.travel()
        self._asked.put_nowait(message)

    async def read(self) -> Any:
        found = await self._sent.get()
        if isinstance(found, AioRpcError):
            raise found
        return found

    async def initial_metadata(self) -> Metadata:
        await self._node.travel()
        return Metadata((MOST_BYTES, str(self._node.calls.max_append_bytes)))

    async def __aiter__(self) -> Any:
        while (found := await self.read()) is not grpc.aio.EOF:
            yield found

    def cancel(self) -> None:
        self._task.cancel()
        if self in self._node.open:
            self._node.open.remove(self)

    def break_off(self) -> None:
        """Fail the call and discard the messages that the client has not read yet."""
        self.cancel()
        while not self._sent.empty():
            self._sent.get_nowait()
        self._sent.put_nowait(broken_off())


ANYBODY = Caller(None, SystemClock(), Shown())


class Node:
    """A fake gRPC stub that calls a node's handlers directly."""

    def __init__(self, calls: StreamsHandlers) -> None:
        self.calls = calls
        self.asked: Counter[str] = Counter()
        """Number of calls of each method."""
        self.followed: list[str] = []
        """The start offset of each Follow call."""
        self.open: list[Open] = []
        self.reaches = True
        """If False, every call fails with UNAVAILABLE."""
        self.delay: Callable[[], float] | None = None
        """Returns the network delay of a message, in seconds."""
        self.delay_of: dict[str, float] = {}
        """Additional delay in seconds for a method's requests (key "Read") or responses (key "reply to Read")."""

    async def travel(self) -> None:
        if self.delay is not None:
            await asyncio.sleep(self.delay())
        if not self.reaches:
            raise broken_off()

    async def answer(self, call: Awaitable[T]) -> T:
        """Await a handler and convert its exceptions to gRPC errors, like ``RpcRunner.run``."""
        try:
            return await call
        except Failed as failed:
            raise status_of(failed.error) from None
        except BadRequest as error:
            raise status_of(broken(error)) from None
        except ClusterError as error:
            raise status_of(refused(error)) from None

    def break_off(self) -> None:
        """Abort all open calls."""
        for each in tuple(self.open):
            each.break_off()

    async def _unary(self, name: str, call: Callable[[], Awaitable[T]]) -> T:
        self.asked[name] += 1
        await asyncio.sleep(self.delay_of.get(name, 0))
        await self.travel()
        reply = await self.answer(call())
        await asyncio.sleep(self.delay_of.get(f"reply to {name}", 0))
        await self.travel()
        return reply

    async def Head(self, request: pb.HeadRequest, **_: Any) -> pb.HeadResponse:  # noqa: N802
        return await self._unary("Head", lambda: self.calls.head(ANYBODY, request))

    async def List(self, request: pb.ListRequest, **_: Any) -> pb.ListResponse:  # noqa: N802
        return await self._unary("List", lambda: self.calls.list_streams(ANYBODY, request))

    async def Read(self, request: pb.ReadRequest, **_: Any) -> pb.Page:  # noqa: N802
        return await self._unary("Read", lambda: self.calls.read(ANYBODY, request))

    def Follow(self, request: pb.FollowRequest, **_: Any) -> Open:  # noqa: N802
        self.asked["Follow"] += 1
        self.followed.append(request.offset)

        async def run(call: Open) -> None:
            await self.travel()
            await self.calls.follow(ANYBODY, request, call.send)

        return Open(self, "Follow", run)

    def Write(self, **_: Any) -> Open:  # noqa: N802
        self.asked["Write"] += 1
        return Open(self, "Write", lambda call: self.calls.write(ANYBODY, call.asked, call.send))


def listening(world: World) -> Node:
    """Return a fake stub that is connected to the world's node."""
    backend = Deferred[StreamsBackend]()
    join(backend, world, "node:1")
    return Node(handlers_for(world, backend))


def transport_to(node: Node) -> GrpcTransport:
    transport = GrpcTransport(["node:1"], waits_for_room=False)

    def stub(*_: Any) -> Any:
        if transport._closed.is_set():
            raise ClientClosedError("this client was closed")
        return node

    transport._stub = transport._writer._stub = stub  # type: ignore[method-assign]
    return transport


class Gateway:
    """A standalone gateway that is connected to a single in-process node."""

    def __init__(self, world: World, limits: Limits | None = None) -> None:
        limits = limits or world.limits
        self.world, self.node, self.metrics = world, listening(world), Metrics()
        self.transport = transport_to(self.node)
        self.streams = RemoteStreams(self.transport, limits)
        self.app = http_app(self.streams, limits, world.clock, self.metrics)

    async def aclose(self) -> None:
        await self.streams.aclose()
        await self.transport.aclose()
