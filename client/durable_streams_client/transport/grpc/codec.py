"""Conversions between SDK values and protobuf messages, and from gRPC statuses to SDK exceptions."""

from collections.abc import Callable, Mapping

import grpc

from durable_streams_client import errors, types
from durable_streams_client.errors import DurableStreamError
from durable_streams_proto.v1 import streams_pb2 as pb
from durable_streams_proto.v1 import subscriptions_pb2

ERROR = "ds-error-bin"
"""The trailer that holds the server's ``Error``."""

Written = types.AppendResult | types.CreateResult | bool | DurableStreamError
"""The outcome of a write. For a delete, it is whether the data is retained for forks."""


def create(request: types.CreateRequest) -> pb.CreateRequest:
    """Encode a create request."""
    fork = request.fork
    return pb.CreateRequest(
        path=request.path,
        content_type=request.content_type,
        ttl_s=request.ttl_s,
        expires_at_ms=request.expires_at_ms,
        closed=request.closed,
        body=request.body,
        fork=pb.Fork(source=fork.source, offset=fork.offset, sub_offset=fork.sub_offset) if fork is not None else None,
        owner=request.owner,
    )


def append(request: types.AppendRequest) -> pb.AppendRequest:
    """Encode an append request."""
    batch = request.producer
    return pb.AppendRequest(
        path=request.path,
        content_type=request.content_type,
        body=request.body,
        close=request.close,
        stream_seq=request.stream_seq,
        producer=pb.Producer(id=batch.id, epoch=batch.epoch, seq=batch.seq) if batch is not None else None,
        if_match=request.if_match,
    )


def write(
    number: int, request: types.AppendRequest | types.CreateRequest | types.DeleteRequest, traceparent: str = ""
) -> pb.WriteRequest:
    """Encode a request for the ``Write`` stream."""
    match request:
        case types.AppendRequest():
            return pb.WriteRequest(request_id=number, append=append(request), traceparent=traceparent)
        case types.CreateRequest():
            return pb.WriteRequest(request_id=number, create=create(request), traceparent=traceparent)
        case types.DeleteRequest():
            deletion = pb.DeleteRequest(path=request.path)
            return pb.WriteRequest(request_id=number, delete=deletion, traceparent=traceparent)


def written(reply: pb.WriteResponse) -> Written:
    """Decode a response from the ``Write`` stream. A failure is returned, not raised."""
    match reply.WhichOneof("result"):
        case "append":
            done = reply.append
            return types.AppendResult(
                done.next_offset,
                done.closed,
                done.duplicate,
                producer_epoch=done.producer_epoch if done.HasField("producer_epoch") else None,
                producer_seq=done.producer_seq if done.HasField("producer_seq") else None,
            )
        case "create":
            return created(reply.create)
        case "delete":
            return reply.delete.soft
        case "error":
            return decode_error(reply.error)
        case _:
            return errors.OutcomeUnknownError("unrecognized write response from the server; upgrade this client")


def created(reply: pb.CreateResponse) -> types.CreateResult:
    """Decode a create response."""
    return types.CreateResult(
        reply.existed,
        reply.content_type,
        reply.next_offset,
        reply.closed,
        reply.ttl_s if reply.HasField("ttl_s") else None,
        reply.expires_at_ms if reply.HasField("expires_at_ms") else None,
    )


def head(reply: pb.HeadResponse) -> types.HeadResult:
    """Decode a stream's metadata."""
    return types.HeadResult(
        reply.content_type,
        reply.next_offset,
        reply.first_offset,
        reply.closed,
        reply.ttl_s if reply.HasField("ttl_s") else None,
        reply.expires_at_ms if reply.HasField("expires_at_ms") else None,
    )


def listed(reply: pb.ListResponse) -> list[types.ListedStream]:
    """Decode a stream listing."""
    return [
        types.ListedStream(
            each.path,
            each.content_type,
            each.first_offset,
            each.next_offset,
            each.closed,
            each.ttl_s if each.HasField("ttl_s") else None,
            each.expires_at_ms if each.HasField("expires_at_ms") else None,
        )
        for each in reply.streams
    ]


def page(found: pb.Page) -> types.Page:
    """Decode a page."""
    return types.Page(
        tuple(found.bodies),
        found.offset,
        found.next_offset,
        found.up_to_date,
        found.closed,
        found.content_type,
        found.lag_bytes,
        found.stream_id,
        found.ttl_s if found.HasField("ttl_s") else None,
        found.expires_at_ms if found.HasField("expires_at_ms") else None,
        found.after_cr,
        tuple(found.generation_starts),
        found.compacted_bytes,
        tuple(found.end_positions),
    )


# -------------------------------------------------------------------------------------------------------------- errors

_Make = Callable[[pb.Error], DurableStreamError]
_ERRORS: Mapping["pb.Error.Code.ValueType", _Make] = {
    pb.Error.BAD_REQUEST: lambda e: errors.BadRequestError(e.message, e.field),
    pb.Error.INVALID_JSON: lambda e: errors.InvalidJsonError(e.message, e.field),
    pb.Error.PATH_TOO_LONG: lambda e: errors.BadRequestError(e.message, e.field, "path_too_long"),
    pb.Error.TOO_LARGE: lambda e: errors.TooLargeError(e.message, e.field),
    pb.Error.NOT_FOUND: lambda e: errors.StreamNotFoundError(e.message),
    pb.Error.DELETED: lambda e: errors.StreamDeletedError(e.message),
    pb.Error.CONFIG_MISMATCH: lambda e: errors.StreamExistsError(e.message, e.field),
    pb.Error.STREAM_CLOSED: lambda e: errors.StreamClosedError(e.message, e.offset),
    pb.Error.CONTENT_TYPE_MISMATCH: lambda e: errors.ContentTypeMismatchError(e.message, e.content_type),
    pb.Error.SEQUENCE_REGRESSION: lambda e: errors.SeqConflictError(e.message, e.stream_seq),
    pb.Error.OFFSET_MISMATCH: lambda e: errors.OffsetMismatchError(e.message, e.offset),
    pb.Error.STREAM_FULL: lambda e: errors.StreamFullError(e.message, e.max_bytes),
    pb.Error.TOO_MANY_PRODUCERS: lambda e: errors.TooManyProducersError(e.message, e.max_producers),
    pb.Error.PRODUCER_FENCED: lambda e: errors.ProducerFencedError(e.message, e.epoch),
    pb.Error.SEQUENCE_GAP: lambda e: errors.SequenceGapError(e.message, e.expected_seq, e.received_seq, e.epoch),
    pb.Error.SOURCE_NOT_FOUND: lambda e: errors.ForkSourceError(e.message, "source_not_found"),
    pb.Error.SOURCE_DELETED: lambda e: errors.ForkSourceError(e.message, "source_deleted"),
    pb.Error.OFFSET_GONE: lambda e: errors.RetentionGoneError(e.message, e.offset),
    pb.Error.OVERLOADED: lambda e: errors.OverloadedError(e.message, e.retry_after_ms / 1000),
    pb.Error.STORAGE_FULL: lambda e: errors.StorageFullError(e.message, e.retry_after_ms / 1000),
    pb.Error.UNAVAILABLE: lambda e: errors.UnavailableError(e.message),
    pb.Error.OUTCOME_UNKNOWN: lambda e: errors.OutcomeUnknownError(e.message),
    pb.Error.UNAUTHENTICATED: lambda e: errors.AuthenticationError(e.message),
    pb.Error.PERMISSION_DENIED: lambda e: errors.PermissionDeniedError(e.message),
    pb.Error.SUBSCRIPTION: lambda e: errors.SubscriptionError(e.message),
}


def decode_error(found: pb.Error) -> DurableStreamError:
    """Return the exception for an ``Error``."""
    error = _decode_code(found)
    detail = subscriptions_pb2.SubscriptionError()
    if not found.detail.Unpack(detail):
        return error
    codes = subscriptions_pb2.SubscriptionError.Code
    rejection = errors.Rejection(
        codes.Name(detail.code) if detail.code in codes.values() else "UNSPECIFIED",
        found.message,
        detail.holder if detail.HasField("holder") else None,
        detail.generation if detail.HasField("generation") else None,
    )
    return rejection.to_error(error)


def _decode_code(found: pb.Error) -> DurableStreamError:
    """Map the code to an exception. Classify an unknown code by ``retryable`` and ``maybe_applied``."""
    make = _ERRORS.get(found.code)
    if make is not None:
        return make(found)
    if found.retryable:
        return errors.UnavailableError(found.message)
    return errors.OutcomeUnknownError(found.message) if found.maybe_applied else DurableStreamError(found.message)


def failure_of(target: str, error: grpc.aio.AioRpcError) -> DurableStreamError:
    """Return the exception for the gRPC status of an idempotent call."""
    trailers = dict(error.trailing_metadata() or ())
    found = trailers.get(ERROR)
    if isinstance(found, bytes):
        return decode_error(pb.Error.FromString(found))
    words = f"{target}: {error.details()}"
    match error.code():
        case grpc.StatusCode.UNAVAILABLE | grpc.StatusCode.DEADLINE_EXCEEDED | grpc.StatusCode.CANCELLED:
            return errors.UnavailableError(f"no node responded; last tried {words}")
        case grpc.StatusCode.RESOURCE_EXHAUSTED:
            return errors.OverloadedError(words)
        case grpc.StatusCode.UNAUTHENTICATED:
            return errors.AuthenticationError(words)
        case grpc.StatusCode.PERMISSION_DENIED:
            return errors.PermissionDeniedError(words)
        case grpc.StatusCode.UNIMPLEMENTED:
            return DurableStreamError(f"{words}; check that this is a node's --grpc address and its version is recent")
        case code:
            return DurableStreamError(f"{words} ({code.name})")
