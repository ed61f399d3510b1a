"""Conversions between SDK values and protobuf messages, and from gRPC statuses to SDK exceptions."""

import re
from collections.abc import Callable, Mapping, Sequence

import grpc
from google.protobuf.message import Message

from durable_streams_client import errors, types
from durable_streams_client._internal.lengths import (
    MAX_FIELD_LENGTH,
    check_control_size,
    check_length,
)
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.advice import with_advice
from durable_streams_proto.v1 import streams_pb2 as pb
from durable_streams_proto.v1 import subscriptions_pb2

ERROR_TRAILER = "ds-error-bin"
"""The trailer that holds the server's ``Error``."""

_NOT_CONNECTED = ("failed to connect to all addresses", "DNS resolution failed", "errors resolving")
"""Prefixes of gRPC's status details for a call that failed before it was sent."""
_FINAL_HTTP_STATUS = re.compile(r"http2 header with status: (?!408|429)[234]")
"""gRPC's status details for an HTTP status that a retry does not change, such as a redirect or a refusal."""
_WRONG_ADDRESS_HINT = "check that this is a node's --grpc address and its version is recent"
_UNREACHABLE_CODES = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.UNIMPLEMENTED,
)

WriteOutcome = types.AppendResult | types.CreateResult | bool | int | str | DurableStreamError
"""The outcome of a write.

A delete reports whether the data is retained for forks, a lease renewal the duration in milliseconds, a metadata
replacement or a change of lifetime the metadata version, and a trim the earliest retained offset.
"""
WriteRequest = (
    types.AppendRequest
    | types.CreateRequest
    | types.DeleteRequest
    | types.TrimRequest
    | types.ReplaceMetadataRequest
    | types.SetLifetimeRequest
    | types.RenewLeaseRequest
)


def check_lengths(message: Message) -> None:
    """Raise BadRequestError if a string in a message, at any depth, is longer than any server accepts."""
    for field, content in message.ListFields():
        for value in content if isinstance(content, Sequence) and not isinstance(content, str | bytes) else [content]:
            if isinstance(value, str):
                check_length(field.name, value)
            elif isinstance(value, Message):
                check_lengths(value)


def check_unary_request(request: Message) -> None:
    """Raise BadRequestError if the request of a unary call, or a string in it, is larger than any server accepts."""
    size_bytes = request.ByteSize()
    if size_bytes > MAX_FIELD_LENGTH:
        check_lengths(request)
        check_control_size(size_bytes)


def encode_create(request: types.CreateRequest) -> pb.CreateRequest:
    """Encode a create request."""
    fork = request.fork
    lease = request.lease
    return pb.CreateRequest(
        path=request.path,
        content_type=request.content_type,
        ttl_s=request.ttl_s,
        expires_at_ms=request.expires_at_ms,
        closed=request.closed,
        body=request.body,
        fork=pb.Fork(source=fork.source, offset=fork.offset, sub_offset=fork.sub_offset) if fork is not None else None,
        metadata=request.metadata_json,
        lease=pb.WriterLease(duration_ms=lease.duration_ms, final_message=lease.final_message) if lease else None,
    )


def encode_renew_lease(request: types.RenewLeaseRequest) -> pb.RenewLeaseRequest:
    """Encode a lease renewal."""
    holder = request.holder
    return pb.RenewLeaseRequest(
        path=request.path,
        holder=pb.LeaseHolder(producer_id=holder.producer_id, epoch=holder.epoch) if holder else None,
        duration_ms=request.duration_ms,
        final_message=request.final_message,
        content_type=request.content_type,
        expected_stream_id=request.expected_stream_id,
    )


def _encode_set_lifetime(request: types.SetLifetimeRequest) -> pb.SetLifetimeRequest:
    message = pb.SetLifetimeRequest(
        path=request.path,
        metadata=request.metadata_json,
        if_match=request.if_match,
        expected_stream_id=request.expected_stream_id,
    )
    if request.ttl_s is not None:
        message.ttl_s = request.ttl_s
    elif request.expires_at_ms is not None:
        message.expires_at_ms = request.expires_at_ms
    else:
        message.never = True
    return message


def _fill_append(message: pb.AppendRequest, request: types.AppendRequest) -> None:
    """Encode an append in place. Constructors take three times as long, because they copy each nested message."""
    if len(request.path) > MAX_FIELD_LENGTH:  # For the usual fields, a comparison saves the call.
        check_length("path", request.path)
    message.path = request.path
    message.body = request.body
    if request.content_type is not None:
        if len(request.content_type) > MAX_FIELD_LENGTH:
            check_length("content_type", request.content_type)
        message.content_type = request.content_type
    if request.close:
        message.close = True
    if request.stream_seq is not None:
        check_length("stream_seq", request.stream_seq)
        message.stream_seq = request.stream_seq
    if (batch := request.producer) is not None:
        check_length("producer_id", batch.id)
        producer = message.producer
        producer.id = batch.id
        producer.epoch = batch.epoch
        producer.seq = batch.seq
    if request.if_match is not None:
        check_length("if_match", request.if_match)
        message.if_match = request.if_match
    if request.expected_stream_id is not None:
        check_length("expected_stream_id", request.expected_stream_id)
        message.expected_stream_id = request.expected_stream_id
    if request.release_lease:
        message.release_lease = True


def encode_write(request_id: int, request: WriteRequest, traceparent: str = "") -> pb.WriteRequest:
    """Encode a request for the ``Write`` RPC. Raise BadRequestError for a field that would fail the whole RPC."""
    message = pb.WriteRequest()
    message.request_id = request_id
    if traceparent:
        message.traceparent = traceparent
    if isinstance(request, types.AppendRequest):
        _fill_append(message.append, request)
        return message  # ``check_lengths`` is too slow to run on each append.
    if isinstance(request, types.CreateRequest):
        message.create.CopyFrom(encode_create(request))
    elif isinstance(request, types.ReplaceMetadataRequest):
        message.replace_metadata.CopyFrom(
            pb.ReplaceMetadataRequest(path=request.path, metadata=request.metadata_json, if_match=request.if_match)
        )
    elif isinstance(request, types.SetLifetimeRequest):
        message.set_lifetime.CopyFrom(_encode_set_lifetime(request))
    elif isinstance(request, types.RenewLeaseRequest):
        message.renew_lease.CopyFrom(encode_renew_lease(request))
    elif isinstance(request, types.TrimRequest):
        message.trim.CopyFrom(pb.TrimRequest(path=request.path, offset=request.offset))
    else:
        message.delete.path = request.path
    check_lengths(message)
    return message


def decode_write(response: pb.WriteResponse) -> WriteOutcome:
    """Decode a response from the ``Write`` RPC. A failure is returned, not raised."""
    match response.WhichOneof("result"):
        case "append":
            result = response.append
            return types.AppendResult(
                result.next_offset,
                result.closed,
                result.duplicate,
                producer_epoch=result.producer_epoch if result.HasField("producer_epoch") else None,
                producer_seq=result.producer_seq if result.HasField("producer_seq") else None,
            )
        case "create":
            return decode_create(response.create)
        case "delete":
            return response.delete.soft
        case "trim":
            return response.trim.first_offset
        case "replace_metadata":
            return response.replace_metadata.metadata_version
        case "set_lifetime":
            return response.set_lifetime.metadata_version
        case "renew_lease":
            return response.renew_lease.duration_ms
        case "error":
            return decode_error(response.error)
        case _:
            return errors.OutcomeUnknownError("unrecognized write response from the server; upgrade this client")


def decode_create(response: pb.CreateResponse) -> types.CreateResult:
    """Decode a create response."""
    return types.CreateResult(
        response.existed,
        response.content_type,
        response.next_offset,
        response.closed,
        response.ttl_s if response.HasField("ttl_s") else None,
        response.expires_at_ms if response.HasField("expires_at_ms") else None,
    )


def decode_head(response: pb.HeadResponse) -> types.HeadResult:
    """Decode a stream's metadata."""
    return types.HeadResult(
        response.content_type,
        response.next_offset,
        response.first_offset,
        response.closed,
        response.ttl_s if response.HasField("ttl_s") else None,
        response.expires_at_ms if response.HasField("expires_at_ms") else None,
        response.metadata,
        response.metadata_version,
        response.lease_duration_ms / 1000 if response.HasField("lease_duration_ms") else None,
        response.lease_expired,
        response.job_marker,
        response.stream_id,
    )


def decode_list(response: pb.ListResponse) -> types.Listing:
    """Decode a stream listing."""
    streams = [
        types.ListedStream(
            stream.path,
            stream.content_type,
            stream.first_offset,
            stream.next_offset,
            stream.closed,
            stream.ttl_s if stream.HasField("ttl_s") else None,
            stream.expires_at_ms if stream.HasField("expires_at_ms") else None,
            stream.metadata,
            stream.metadata_version,
            stream.created_at_ms,
            stream.last_append_at_ms if stream.HasField("last_append_at_ms") else None,
            stream.size_bytes,
            stream.lease_expired,
            stream.forked_from if stream.HasField("forked_from") else None,
            stream.fork_offset if stream.HasField("fork_offset") else None,
            stream.fork_count,
            stream.job_marker,
        )
        for stream in response.streams
    ]
    return types.Listing(streams, response.next or None)


def decode_created(created: pb.CreatedStream, offset: types.Offset) -> types.StreamCreated:
    """Decode a stream of a ``WatchPrefix`` call. ``offset`` is ``START`` or ``NOW``, for existing streams."""
    head = created.head
    start = head.next_offset if offset == types.NOW and created.is_from_listing else types.START
    return types.StreamCreated(created.path, created.stream_id, head.content_type, head.metadata, start)


def decode_page(message: pb.Page) -> types.Page:
    """Decode a page."""
    # Slicing a repeated field is several times faster than iterating over it.
    return types.Page(
        tuple(message.bodies[:]),
        message.offset,
        message.next_offset,
        message.up_to_date,
        message.closed,
        message.content_type,
        message.lag_bytes,
        message.stream_id,
        message.ttl_s if message.HasField("ttl_s") else None,
        message.expires_at_ms if message.HasField("expires_at_ms") else None,
        message.after_cr,
        message.compacted_upto,
        message.at_start,
    )


# -------------------------------------------------------------------------------------------------------------- errors

_ErrorFactory = Callable[[pb.Error], DurableStreamError]
_ERRORS: Mapping[pb.Error.Code.ValueType, _ErrorFactory] = {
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
    pb.Error.METADATA_VERSION_MISMATCH: lambda e: errors.MetadataVersionMismatchError(e.message),
    pb.Error.STREAM_FULL: lambda e: errors.StreamFullError(e.message, e.max_bytes),
    pb.Error.QUOTA_EXCEEDED: lambda e: errors.QuotaExceededError(e.message),
    pb.Error.PRODUCER_FENCED: lambda e: errors.ProducerFencedError(e.message, e.epoch),
    pb.Error.LEASE_EXPIRED: lambda e: errors.LeaseExpiredError(e.message, e.offset, closed=e.closed),
    pb.Error.LEASE_NOT_HELD: lambda e: errors.LeaseNotHeldError(e.message),
    pb.Error.TOO_MANY_LEASES: lambda e: errors.TooManyLeasesError(e.message, e.max_leases),
    pb.Error.SEQUENCE_GAP: lambda e: errors.SequenceGapError(e.message, e.expected_seq, e.received_seq, e.epoch),
    pb.Error.SOURCE_NOT_FOUND: lambda e: errors.ForkSourceError(e.message, "source_not_found"),
    pb.Error.SOURCE_DELETED: lambda e: errors.ForkSourceError(e.message, "source_deleted"),
    pb.Error.OFFSET_GONE: lambda e: errors.RetentionGoneError(e.message, e.offset),
    pb.Error.DATA_LOSS: lambda e: errors.DataLossError(e.message),
    pb.Error.OVERLOADED: lambda e: errors.OverloadedError(e.message, e.retry_after_ms / 1000, e.limit),
    pb.Error.STORAGE_FULL: lambda e: errors.StorageFullError(e.message, e.retry_after_ms / 1000),
    pb.Error.UNAVAILABLE: lambda e: errors.UnavailableError(e.message),
    pb.Error.UPGRADE_INCOMPLETE: lambda e: errors.UpgradeIncompleteError(e.message),
    pb.Error.OUTCOME_UNKNOWN: lambda e: errors.OutcomeUnknownError(e.message),
    pb.Error.UNAUTHENTICATED: lambda e: errors.AuthenticationError(e.message),
    pb.Error.PERMISSION_DENIED: lambda e: errors.PermissionDeniedError(e.message),
    pb.Error.SUBSCRIPTION: lambda e: errors.SubscriptionError(e.message),
}


def decode_error(message: pb.Error) -> DurableStreamError:
    """Return the exception for an ``Error``."""
    error = _decode_code(message)
    detail = subscriptions_pb2.SubscriptionError()
    if not message.detail.Unpack(detail):
        return error
    codes = subscriptions_pb2.SubscriptionError.Code
    code = codes.Name(detail.code) if detail.code in codes.values() else "UNSPECIFIED"
    return errors.decode_subscription_error(code, message.message, detail.holder, error)


def _decode_code(message: pb.Error) -> DurableStreamError:
    """Map the code to an exception. Classify an unknown code by ``retryable`` and ``maybe_applied``."""
    factory = _ERRORS.get(message.code)
    if factory is not None:
        return factory(message)
    if message.retryable:
        return errors.UnavailableError(message.message)
    return errors.OutcomeUnknownError(message.message) if message.maybe_applied else DurableStreamError(message.message)


def was_reset(error: grpc.aio.AioRpcError) -> bool:
    """Return whether a call has the status that gRPC reports after a proxy has reset or truncated it.

    gRPC also replaces any status with INTERNAL if the call ends during a write.
    """
    if error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:
        return "RST_STREAM" in (error.details() or "")  # The HTTP/2 error ENHANCE_YOUR_CALM.
    return error.code() in (grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN)


def _is_web_response(error: grpc.aio.AioRpcError) -> bool:
    """Return whether a call got an ordinary HTTP response that does not report a temporary failure."""
    details = error.details() or ""
    if "Data frame with END_STREAM" in details:
        # These details can also hide a proxy's 502. gRPC passes on the headers only if the status was 200.
        return bool(error.initial_metadata())
    return _FINAL_HTTP_STATUS.search(details) is not None


def _was_not_sent(error: grpc.aio.AioRpcError) -> bool:
    """Return whether a call certainly never reached a node."""
    return error.code() is grpc.StatusCode.UNAVAILABLE and (error.details() or "").startswith(_NOT_CONNECTED)


def decode_status(
    target: str, error: grpc.aio.AioRpcError, *, is_write: bool = False, has_answered: bool = False
) -> DurableStreamError:
    """Return the exception for the gRPC status of a call.

    Only a status with the error trailer is the server's answer. Any other status comes from gRPC or from a proxy, and
    most of those report a broken link.

    Args:
        target: The address of the call.
        error: The status.
        is_write: Whether the call changes state.
        has_answered: Whether a server has answered at this address before. UNIMPLEMENTED or an ordinary HTTP response
            then means that a proxy has no route at present. Otherwise it means that the address is wrong.
    """
    trailers = dict(error.trailing_metadata() or ())
    trailer = trailers.get(ERROR_TRAILER)
    if trailer is not None and error.code() is grpc.StatusCode.UNIMPLEMENTED:
        return errors.UpgradeIncompleteError(f"the server at {target} lacks this call, so upgrade it")
    if isinstance(trailer, bytes):
        return decode_error(pb.Error.FromString(trailer))
    detail = f"{target}: {error.details()}"
    match code := error.code():
        case grpc.StatusCode.RESOURCE_EXHAUSTED if not was_reset(error):
            return errors.OverloadedError(detail)
        case grpc.StatusCode.UNAUTHENTICATED:
            return errors.AuthenticationError(detail)
        case grpc.StatusCode.PERMISSION_DENIED:
            return errors.PermissionDeniedError(detail)
        case grpc.StatusCode.UNIMPLEMENTED if not has_answered:
            return DurableStreamError(f"{detail}; {_WRONG_ADDRESS_HINT}")
        case _ if is_write and not _was_not_sent(error):
            return errors.OutcomeUnknownError(f"{detail}; the request may or may not have taken effect")
        case _ if not has_answered and _is_web_response(error):
            return DurableStreamError(f"{detail}; {_WRONG_ADDRESS_HINT}")
        case _ if code in _UNREACHABLE_CODES or was_reset(error):
            return errors.UnavailableError(f"no node responded; last tried {with_advice(detail)}")
        case _:
            return DurableStreamError(f"{detail} ({code.name})")
