"""The service ``Streams`` over a real channel, on a node whose time is simulated."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import grpc
import pytest

from durable_streams_cluster.admin.service import Operating
from durable_streams_cluster.api.backpressure import Crowd
from durable_streams_cluster.auth.authenticator import Guard
from durable_streams_cluster.common.limits import KIB, GrpcLimits, Limits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.grpc_api.handlers import Calls
from durable_streams_cluster.grpc_api.server import ClientListener
from durable_streams_cluster.grpc_api.streams_servicer import ERROR
from durable_streams_cluster.net.tls import Certificates
from durable_streams_cluster.service.local import LocalStreams
from durable_streams_proto.v1 import streams_pb2 as pb
from durable_streams_proto.v1.streams_pb2_grpc import StreamsStub
from tests.support.virtual_time_node import World, started, subscribing

START = "0000000000000000_0000000000000000"
LIMITS = replace(Limits(), max_append_bytes=300 * KIB, max_inflight_bytes=600 * KIB)


class Served:
    """A node, and a client of it."""

    def __init__(self, world: World, calls: Calls, stub: Any, target: str) -> None:
        self.world, self.calls, self.stub, self.target = world, calls, stub, target

    async def create(self, path: str = "s", content_type: str | None = "text/plain", **more: Any) -> pb.CreateReply:
        made: pb.CreateReply = await self.stub.Create(pb.CreateRequest(path=path, content_type=content_type, **more))
        return made

    async def append(self, body: bytes, path: str = "s", content_type: str = "text/plain", **more: Any) -> Any:
        return await self.stub.Append(pb.AppendRequest(path=path, content_type=content_type, body=body, **more))

    async def read(self, path: str = "s", **more: Any) -> pb.Page:
        page: pb.Page = await self.stub.Read(pb.ReadRequest(path=path, **more))
        return page


@asynccontextmanager
async def served(
    limits: Limits = LIMITS, guard: Guard | None = None, certificates: Certificates | None = None
) -> AsyncIterator[Served]:
    """``certificates``: of the listener, which the stub does not speak with then."""
    world = await started(limits=limits)
    calls = Calls(limits, world.metrics)
    if guard is not None:
        calls.ask_who(guard)
        world.streams = LocalStreams(world.driver, limits, guard=guard)
    listener = ClientListener(Address("127.0.0.1", 0), Operating(None), calls, GrpcLimits.of(limits), lambda: True)
    listener.certificates = certificates
    await listener.start()
    try:
        calls.attach(world.streams, Crowd(limits), subscribing(world).controls)
        target = f"127.0.0.1:{listener.port}"
        async with grpc.aio.insecure_channel(target) as channel:
            yield Served(world, calls, StreamsStub(channel), target)
    finally:
        calls.drain()
        await listener.stop(1.0)


def append(number: int, body: bytes, path: str = "s", **more: Any) -> pb.WriteRequest:
    asked = pb.AppendRequest(path=path, content_type="text/plain", body=body, **more)
    return pb.WriteRequest(number=number, append=asked)


async def replies(call: Any, count: int) -> dict[int, pb.WriteReply]:
    found: dict[int, pb.WriteReply] = {}
    while len(found) < count:
        found |= {each.number: each for each in (await call.read()).replies}
    return found


async def error_of(call: Any) -> tuple[grpc.StatusCode, pb.Error]:
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await call
    trailers = dict(raised.value.trailing_metadata() or ())
    error = pb.Error.FromString(trailers[ERROR])  # type: ignore[arg-type]
    assert raised.value.details() == error.message
    return raised.value.code(), error
