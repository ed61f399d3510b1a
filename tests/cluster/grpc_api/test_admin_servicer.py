"""The ``Admin`` servicer: responses, error mapping and listener errors."""

import socket

import grpc
import pytest

from durable_streams_cluster.common.errors import ConfigError, Unavailable
from durable_streams_cluster.common.limits import GrpcLimits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.grpc_api.admin_servicer import AdminOperations
from durable_streams_proto.v1.admin_pb2 import StatusRequest, StatusResponse
from durable_streams_proto.v1.admin_pb2_grpc import AdminStub
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest, MemberChangeResponse
from tests.cluster.grpc_api.harness import grpc_server, unjoined_admin

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)


class FakeAdmin(AdminOperations):
    """A fake ``Admin`` implementation that records its calls and can be set to fail."""

    def __init__(self) -> None:
        self.members_only: list[bool] = []
        self.response = StatusResponse(cluster="c-1")
        self.failure: Exception | None = None

    async def status(self, *, members_only: bool, shard: int | None = None) -> StatusResponse:
        self.members_only.append(members_only)
        if self.failure is not None:
            raise self.failure
        return self.response

    async def change_membership(self, request: MemberChangeRequest) -> MemberChangeResponse:
        if self.failure is not None:
            raise self.failure
        return MemberChangeResponse(result=MemberChangeResponse.DONE, message=request.remove)


async def test_maps_responses_and_errors_to_statuses() -> None:
    admin = FakeAdmin()
    listener = grpc_server(admin=admin)
    await listener.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{listener.port}") as channel:
            stub = AdminStub(channel)
            assert (await stub.Status(StatusRequest(members_only=True))).cluster == "c-1"
            assert (await stub.ChangeMembership(MemberChangeRequest(remove="n2"))).message == "n2"
            admin.failure = Unavailable("this node has not joined a cluster yet: starting up")
            with pytest.raises(grpc.aio.AioRpcError, match="starting up") as unavailable:
                await stub.Status(StatusRequest())
            assert unavailable.value.code() is grpc.StatusCode.UNAVAILABLE
            admin.failure = ValueError("a node has no name")
            with pytest.raises(grpc.aio.AioRpcError, match="a node has no name") as invalid:
                await stub.ChangeMembership(MemberChangeRequest())
            assert invalid.value.code() is grpc.StatusCode.INVALID_ARGUMENT
            too_long = MemberChangeRequest(remove="x" * GrpcLimits().message_bytes)
            with pytest.raises(grpc.aio.AioRpcError) as oversized:
                await stub.ChangeMembership(too_long)
            assert oversized.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    finally:
        await listener.stop()
    assert admin.members_only == [True, False]


async def test_address_in_use_raises_config_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as occupied:
        address = Address("127.0.0.1", occupied.getsockname()[1])
        with pytest.raises(ConfigError, match=f"grpc: cannot listen on {address}: the address is in use"):
            await grpc_server(address).start()


@pytest.mark.loop("asyncio")
async def test_standalone_node_rejects_membership_changes() -> None:
    admin = unjoined_admin()
    response = await admin.change_membership(MemberChangeRequest(remove="n1"))
    assert (response.result, "--in-memory" in response.message) == (MemberChangeResponse.REJECTED, True)
    with pytest.raises(Unavailable, match="this node has not joined a cluster yet: starting up"):
        await admin.status(members_only=False)
