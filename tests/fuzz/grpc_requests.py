"""Fuzz targets for gRPC requests.

A write request raises ``BadRequest`` or satisfies the same rules as over HTTP. The requests of a ``Follow`` call fail
it only with ``BadRequest``, and leave nothing behind.
"""

import asyncio
from contextlib import suppress

from google.protobuf.message import DecodeError

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.limits import MAX_FINAL_MESSAGE_BYTES, MAX_LEASE_MS, MIN_LEASE_MS
from durable_streams_cluster.common.named_limits import LimitRegistry
from durable_streams_cluster.grpc_api import codec as wire
from durable_streams_cluster.grpc_api.errors import encode_error
from durable_streams_cluster.grpc_api.fields import decode_request
from durable_streams_cluster.streams.commands import Append, RenewLease, ReplaceMetadata, WriteCommand
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.gateway.fake_channel import ANONYMOUS, make_stub
from tests.fuzz.requests import LIMITS, assert_storable, check_user_metadata
from tests.support.virtual_time_node import WALL_START_MS, append, create, simulate, start_node


def check_write_batch(data: bytes) -> None:
    """Check every request in a serialized ``WriteRequestBatch``."""
    try:
        batch = pb.WriteRequestBatch.FromString(data)
    except DecodeError:
        return  # gRPC rejects undecodable messages before the handler runs.
    for request in batch.requests:
        try:
            _check_request(request)
        except BadRequest as error:
            error_message = encode_error(error, LimitRegistry())
            assert error_message.code
            assert error_message.message


def _check_request(request: pb.WriteRequest) -> None:
    match request.WhichOneof("operation"):
        case "append":
            command: WriteCommand = wire.decode_append(request.append, LIMITS)
            assert isinstance(command, Append)
            assert command.body or command.close or (command.release_lease and command.producer)
            assert (command.if_match is not None) == request.append.HasField("if_match"), "ignored a condition"
        case "create":
            fork = wire.decode_fork(request.create, LIMITS)
            command = wire.decode_create(request.create, fork, "text/plain", None, LIMITS)
            assert command.ttl_s is None or command.expires_at_ms is None
            check_user_metadata(command.user_metadata, request.create.metadata.encode())
        case "replace_metadata":
            command = wire.decode_small_write(request.replace_metadata, LIMITS, WALL_START_MS)
            assert isinstance(command, ReplaceMetadata)
            check_user_metadata(command.user_metadata, request.replace_metadata.metadata.encode())
        case "set_lifetime":
            command = wire.decode_small_write(request.set_lifetime, LIMITS, WALL_START_MS)
            assert command.ttl_s is None or command.expires_at_ms is None
            check_user_metadata(command.user_metadata, request.set_lifetime.metadata.encode())
        case "trim":
            command = wire.decode_small_write(request.trim, LIMITS, WALL_START_MS)
        case "renew_lease":
            renewal = wire.decode_small_write(request.renew_lease, LIMITS, WALL_START_MS)
            assert isinstance(renewal, RenewLease)
            assert renewal.duration_ms is None or MIN_LEASE_MS <= renewal.duration_ms <= MAX_LEASE_MS
            assert len(renewal.final_message or b"") <= MAX_FINAL_MESSAGE_BYTES
            return
        case _:
            return
    assert_storable(command)


def check_follow_batch(data: bytes) -> None:
    """Send a serialized ``FollowRequestBatch`` to a node before and after an append, and then cancel the call."""

    async def main() -> None:
        world = await start_node()
        await world.streams.submit(create("s"))
        received = 0

        async def receive() -> object:
            nonlocal received
            received += 1
            if received == 2:
                await asyncio.sleep(0.01)
                await world.streams.submit(append("s", b"x"))
            return decode_request(pb.FollowRequestBatch, data) if received <= 2 else None

        async def send(batch: pb.FollowResponseBatch) -> None:
            assert all(response.cost_bytes or response.error.code for response in batch.responses)

        with suppress(BadRequest, TimeoutError):
            await asyncio.wait_for(make_stub(world).handlers.follow(ANONYMOUS, receive, send), 0.5)
        assert (world.metrics.live_readers["follow"], world.app.budget.unsent_bytes) == (0, 0)
        assert not world.streams.watches.paths

    simulate(main)
