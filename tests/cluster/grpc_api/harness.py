"""Test harness that serves ``Streams`` over a real gRPC channel, on a node with a simulated clock."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import grpc
import pytest

from durable_streams_cluster.admin.service import AdminService
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import KIB, GrpcLimits, Limits
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.grpc_api.control_link import ControlService
from durable_streams_cluster.grpc_api.handlers import StreamsBackend, StreamsHandlers
from durable_streams_cluster.grpc_api.runner import ERROR_TRAILER
from durable_streams_cluster.grpc_api.server import GrpcServer
from durable_streams_cluster.membership.topology import TopologyPublisher
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.routing.link_server import LinkServer
from durable_streams_cluster.routing.link_status import member_status
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.otel import SpanFactory
from durable_streams_proto.v1 import streams_pb2 as pb
from durable_streams_proto.v1.streams_pb2_grpc import StreamsStub
from tests.support.virtual_time_node import World, start_node

ANY_PORT = Address("127.0.0.1", 0)
START = "0000000000000000_0000000000000000"
LIMITS = replace(Limits(), max_append_bytes=300 * KIB, max_inflight_bytes=600 * KIB)


def join(
    backend: WriteOnce[StreamsBackend],
    world: World,
    client_address: str,
    control_services: Sequence[ControlService] = (),
) -> LinkServer:
    """Resolve ``backend``, as a node does when it has joined a cluster. Return the server of gateways' links."""
    stored_identity = StoredIdentity(world.driver.identity.node, 1, "c-1")
    peer_addresses = {stored_identity.node: "stale", NodeId("n9"): "not of this cluster"}
    topology = TopologyPublisher(
        stored_identity=stored_identity,
        client_address=client_address,
        driver=world.driver,
        peer_client_addresses=lambda: peer_addresses,
    )
    links = LinkServer(
        lambda _: member_status(world.driver.group, world.streams, lambda _: client_address),
        world.limits,
        world.app.budget,
        world.metrics,
    )
    backend.set(
        StreamsBackend(streams=world.streams, topology=topology, links=links, control_services=control_services)
    )
    return links


def handlers_for(
    world: World, backend: WriteOnce[StreamsBackend], span_factory: SpanFactory | None = None
) -> StreamsHandlers:
    return StreamsHandlers(
        backend=backend,
        budget=world.app.budget,
        limits=world.limits,
        clock=world.clock,
        metrics=world.metrics,
        span_factory=span_factory,
    )


def unjoined_handlers() -> StreamsHandlers:
    return StreamsHandlers(
        backend=WriteOnce(),
        budget=ResponseBudget(Limits()),
        limits=Limits(),
        clock=SystemClock(),
        metrics=Metrics(),
        span_factory=None,
    )


def unjoined_admin() -> AdminService:
    return AdminService(backend=WriteOnce(), peers=None, standalone_reason="--in-memory", diagnostics={})


def grpc_server(address: Address = ANY_PORT, **overrides: Any) -> GrpcServer:
    """Return a listener that, by default, belongs to a node that has not joined a cluster."""
    defaults: dict[str, Any] = {
        "authenticator": None,
        "certificates": None,
        "streams": unjoined_handlers(),
        "admin": unjoined_admin(),
        "feature_services": (),
        "feature_handlers": WriteOnce(),
        "is_ready": lambda: True,
        "limits": GrpcLimits(),
        "metrics": Metrics(),
    }
    return GrpcServer(address, **defaults | overrides)


class GrpcNode:
    """A running node and a client stub connected to it."""

    def __init__(self, world: World, handlers: StreamsHandlers, stub: Any, target: str) -> None:
        self.world = world
        self.handlers = handlers
        self.stub = stub
        self.target = target

    async def create(
        self, path: str = "s", content_type: str | None = "text/plain", **fields: Any
    ) -> pb.CreateResponse:
        response: pb.CreateResponse = await self.stub.Create(
            pb.CreateRequest(path=path, content_type=content_type, **fields)
        )
        return response

    async def append(self, body: bytes, path: str = "s", content_type: str = "text/plain", **fields: Any) -> Any:
        return await self.stub.Append(pb.AppendRequest(path=path, content_type=content_type, body=body, **fields))

    async def read(self, path: str = "s", **fields: Any) -> pb.Page:
        page: pb.Page = await self.stub.Read(pb.ReadRequest(path=path, **fields))
        return page

    def follow(self, *requests: pb.FollowRequest) -> Any:
        """Open a ``Follow`` call that sends one batch. By default, it reads the stream ``s`` from its start."""
        return self.stub.Follow(iter([pb.FollowRequestBatch(requests=requests or [start_request()])]))


@asynccontextmanager
async def grpc_node(
    limits: Limits = LIMITS,
    authenticator: Authenticator | None = None,
    certificates: TlsReloader | None = None,
    *,
    span_factory: SpanFactory | None = None,
    joined: bool = True,
    grpc_limits: GrpcLimits | None = None,
    control_services: Sequence[ControlService] = (),
    **overrides: Any,
) -> AsyncIterator[GrpcNode]:
    """Start a node with a gRPC listener. The stub uses plaintext, so it is unusable if ``certificates`` is set."""
    world = await start_node(limits=limits, span_factory=span_factory, authenticator=authenticator)
    backend = WriteOnce[StreamsBackend]()
    handlers = handlers_for(world, backend, span_factory)
    listener = grpc_server(
        authenticator=authenticator,
        certificates=certificates,
        streams=handlers,
        limits=grpc_limits or GrpcLimits.from_limits(limits),
        metrics=world.metrics,
        **overrides,
    )
    await listener.start()
    try:
        target = f"127.0.0.1:{listener.port}"
        if joined:
            join(backend, world, target, control_services)
        async with grpc.aio.insecure_channel(target) as channel:
            yield GrpcNode(world, handlers, StreamsStub(channel), target)
    finally:
        handlers.drain()
        await listener.stop(1.0)


def append_request(request_id: int, body: bytes, path: str = "s", **fields: Any) -> pb.WriteRequest:
    request = pb.AppendRequest(path=path, content_type="text/plain", body=body, **fields)
    return pb.WriteRequest(request_id=request_id, append=request)


def start_request(read_id: int = 1, path: str = "s", **fields: Any) -> pb.FollowRequest:
    return pb.FollowRequest(read_id=read_id, start=pb.FollowStart(path=path, **fields))


async def read_responses(call: Any, count: int) -> dict[int, pb.WriteResponse]:
    responses: dict[int, pb.WriteResponse] = {}
    while len(responses) < count:
        responses |= {response.request_id: response for response in (await call.read()).responses}
    return responses


async def expect_error(call: Any) -> tuple[grpc.StatusCode, pb.Error]:
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await call
    trailers = dict(raised.value.trailing_metadata() or ())
    error = pb.Error.FromString(trailers[ERROR_TRAILER])  # type: ignore[arg-type]
    assert raised.value.details() == error.message
    return raised.value.code(), error
