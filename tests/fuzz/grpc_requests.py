"""Fuzz target for gRPC write requests: each raises ``BadRequest`` or satisfies the same rules as over HTTP."""

from google.protobuf.message import DecodeError

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.grpc_api import codec as wire
from durable_streams_cluster.grpc_api.errors import encode_bad_request
from durable_streams_cluster.streams.commands import Append, Create
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.fuzz.requests import LIMITS, assert_storable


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
            error_message = encode_bad_request(error)
            assert error_message.code
            assert error_message.message


def _check_request(request: pb.WriteRequest) -> None:
    match request.WhichOneof("operation"):
        case "append":
            command: Append | Create = wire.decode_append(request.append, LIMITS)
            assert command.body or command.close
            assert isinstance(command, Append)
            assert not (command.producer and command.if_match)
        case "create":
            fork = wire.decode_fork(request.create, LIMITS)
            command = wire.decode_create(request.create, fork, "text/plain", None, LIMITS)
            assert command.ttl_s is None or command.expires_at_ms is None
        case _:
            return
    assert_storable(command)
