"""Fuzz target for gRPC write requests: each raises ``BadRequest`` or satisfies the same rules as over HTTP."""

from google.protobuf.message import DecodeError

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.grpc_api import codec as wire
from durable_streams_cluster.grpc_api.errors import broken
from durable_streams_cluster.streams.commands import Append, Create
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.fuzz.requests import LIMITS, stored


def check_calls(data: bytes) -> None:
    """Check every request in a serialized ``WriteRequestBatch``."""
    try:
        batch = pb.WriteRequestBatch.FromString(data)
    except DecodeError:
        return  # gRPC rejects undecodable messages before the handler runs.
    for request in batch.requests:
        try:
            _check(request)
        except BadRequest as error:
            told = broken(error)
            assert told.code
            assert told.message


def _check(request: pb.WriteRequest) -> None:
    match request.WhichOneof("operation"):
        case "append":
            command: Append | Create = wire.append_of(request.append, LIMITS)
            assert command.body or command.close
            assert isinstance(command, Append)
            assert not (command.producer and command.if_match)
        case "create":
            fork = wire.fork_of(request.create, LIMITS)
            command = wire.create_of(request.create, fork, "text/plain", None, LIMITS)
            assert command.ttl_s is None or command.expires_at_ms is None
        case _:
            return
    stored(command)
