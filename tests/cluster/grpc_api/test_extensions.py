"""gRPC services contributed by features."""

from typing import Any

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest
from grpc_reflection.v1alpha.reflection_pb2_grpc import ServerReflectionStub

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.grpc_api.extensions import RpcHandlers
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.grpc_api.harness import expect_error, grpc_node
from tests.cluster.grpc_api.test_auth import make_authenticator, token_metadata

MESSAGE = f".{pb.HeadRequest.DESCRIPTOR.full_name}"
FILE = FileDescriptorProto(name="echo.proto", package="test", dependency=[pb.DESCRIPTOR.name])
FILE.service.add(name="Echo").method.add(name="Say", input_type=MESSAGE, output_type=MESSAGE)
ECHO = descriptor_pool.Default().AddSerializedFile(FILE.SerializeToString()).services_by_name["Echo"]


async def echo(_: Principal, request: pb.HeadRequest) -> pb.HeadRequest:
    if not request.path:
        raise BadRequest("path", "is empty")
    return request


async def test_feature_service_gets_authentication_error_mapping_and_reflection() -> None:
    handlers = WriteOnce[RpcHandlers]()
    request = pb.HeadRequest(path="a")
    valid = token_metadata("read:a")
    async with (
        grpc_node(authenticator=make_authenticator(), feature_services=[ECHO], feature_handlers=handlers) as node,
        grpc.aio.insecure_channel(node.target) as channel,
    ):
        call_echo = channel.unary_unary("/test.Echo/Say", pb.HeadRequest.SerializeToString, pb.HeadRequest.FromString)
        assert (await expect_error(call_echo(request, metadata=valid)))[0] is grpc.StatusCode.UNAVAILABLE
        handlers.set({"test.Echo.Say": echo})
        assert await call_echo(request, metadata=valid) == request
        forged = (("authorization", "Bearer forged"),)
        assert (await expect_error(call_echo(request, metadata=forged)))[0] is grpc.StatusCode.UNAUTHENTICATED
        assert (await expect_error(call_echo(pb.HeadRequest(), metadata=valid)))[1].field == "path"
        reflection: Any = ServerReflectionStub(channel)
        response = await reflection.ServerReflectionInfo(iter([ServerReflectionRequest(list_services="")])).read()
        assert "test.Echo" in [service.name for service in response.list_services_response.service]


async def test_oversized_error_message_is_truncated_and_keeps_its_code() -> None:
    async def reject(_: Principal, request: pb.HeadRequest) -> pb.HeadRequest:
        raise BadRequest("path", f"is invalid: {request.path}")

    handlers = WriteOnce[RpcHandlers]()
    handlers.set({"test.Echo.Say": reject})
    async with (
        grpc_node(feature_services=[ECHO], feature_handlers=handlers) as node,
        grpc.aio.insecure_channel(node.target) as channel,
    ):
        call_echo = channel.unary_unary("/test.Echo/Say", pb.HeadRequest.SerializeToString, pb.HeadRequest.FromString)
        status, error = await expect_error(call_echo(pb.HeadRequest(path="€" * 2_500)))
        assert (status, error.code) == (grpc.StatusCode.INVALID_ARGUMENT, pb.Error.BAD_REQUEST)
        assert error.message.endswith("€...")
