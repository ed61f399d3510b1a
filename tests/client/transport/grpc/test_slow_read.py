"""Tests for the timeout of a read whose response is slow."""

import asyncio
from typing import Any

import grpc
import pytest

from durable_streams_client.errors import UnavailableError
from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_client.types import Offset
from durable_streams_proto.v1 import streams_pb2 as pb

TIMEOUT_S = 60.0


@pytest.mark.parametrize("has_begun", [True, False])
async def test_timeout_ends_when_response_begins(has_begun: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()
    real_time = loop.time

    async def read(_: bytes, context: Any) -> bytes:
        if not has_begun:
            monkeypatch.setattr(loop, "time", lambda: real_time() + 2 * TIMEOUT_S)
            await asyncio.Event().wait()
        assert context.time_remaining() is None, "gRPC would end the transfer at the deadline"
        return pb.Page(up_to_date=True).SerializeToString()

    service = pb.DESCRIPTOR.services_by_name["Streams"].full_name
    handler = grpc.method_handlers_generic_handler(service, {"Read": grpc.unary_unary_rpc_method_handler(read)})
    server = grpc.aio.server(handlers=[handler])
    transport = GrpcTransport([f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"])
    await server.start()
    try:
        if has_begun:
            assert (await transport.read("s", Offset("-1"), 0, TIMEOUT_S)).up_to_date
        else:
            with pytest.raises(UnavailableError):
                await transport.read("s", Offset("-1"), 0, TIMEOUT_S)
    finally:
        await transport.aclose()
        await server.stop(None)
