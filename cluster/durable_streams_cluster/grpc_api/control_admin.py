"""The admin operations that a gateway may call on its control link. Each carries serialized protobuf messages."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from google.protobuf.message import Message

from durable_streams_cluster.api.shards import CallServer, Method
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.grpc_api.admin_servicer import AdminOperations, serve_status
from durable_streams_cluster.grpc_api.fields import decode_request
from durable_streams_proto.v1.admin_pb2 import (
    HoldRequest,
    PurgeRequest,
    ReleaseHoldRequest,
    SetWriteModeRequest,
    StatusRequest,
    UsageRequest,
)
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest

STATUS = Method("admin.status", bytes, bytes)
USAGE = Method("admin.usage", bytes, bytes)
TRANSFER = Method("admin.transfer_leadership", bytes, bytes)
"""Takes a ``MemberChangeRequest``, which must be a leadership transfer."""
HOLD = Method("admin.hold", bytes, bytes)
RELEASE = Method("admin.release_hold", bytes, bytes)
PURGE = Method("admin.purge", bytes, bytes)
SET_WRITE_MODE = Method("admin.set_write_mode", bytes, bytes)


def serve_admin_calls(admin: AdminOperations, calls: CallServer, gateway: Principal) -> None:
    """Register the operations. The gateway has authorized its client, and needs the ``admin`` scope itself."""

    async def transfer(request: MemberChangeRequest) -> Message:
        if request.WhichOneof("change") != "transfer":
            raise BadRequest("change", "must be a leadership transfer; send other changes to a node")
        return await admin.change_membership(request)

    async def handle(request_type: type[Message], operation: Callable[[Any], Awaitable[Message]], body: bytes) -> bytes:
        gateway.check_admin()
        try:
            return (await operation(decode_request(request_type, body))).SerializeToString()
        except ValueError as error:
            raise BadRequest("request", str(error)) from None

    calls.serve(STATUS, partial(handle, StatusRequest, partial(serve_status, admin)))
    calls.serve(USAGE, partial(handle, UsageRequest, admin.usage))
    calls.serve(TRANSFER, partial(handle, MemberChangeRequest, transfer))
    calls.serve(HOLD, partial(handle, HoldRequest, admin.hold))
    calls.serve(RELEASE, partial(handle, ReleaseHoldRequest, admin.release))
    calls.serve(PURGE, partial(handle, PurgeRequest, admin.purge))
    calls.serve(SET_WRITE_MODE, partial(handle, SetWriteModeRequest, admin.set_write_mode))
