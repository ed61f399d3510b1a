"""Conversion of rejected outcomes and exceptions to the protobuf ``Error``. No I/O.

Each conversion is an exhaustive match, as in ``http_api``. The codes have the same names as the HTTP API's
``error.code``, so that one table documents both.
"""

from collections.abc import Mapping
from typing import Final

from durable_streams_cluster.api.interface import BadOffset, OffsetGone, ReadRejected, ReadStart
from durable_streams_cluster.api.validation import BadRequest, describe_gone_offset
from durable_streams_cluster.common.errors import (
    ClusterError,
    DataLoss,
    Forbidden,
    OutcomeUnknown,
    Overloaded,
    OverQuota,
    StorageFull,
    Unauthenticated,
    UpgradeIncomplete,
)
from durable_streams_cluster.common.named_limits import LimitRegistry
from durable_streams_cluster.common.tracebacks import drop_tracebacks
from durable_streams_cluster.streams.outcomes import (
    ConfigMismatch,
    ForkRejected,
    ForkSourceDeleted,
    ForkSourceMissing,
    LeaseExpired,
    LeaseNotHeld,
    MetadataVersionMismatch,
    NotFound,
    OffsetMismatch,
    ProducerBadStart,
    ProducerFenced,
    ProducerGap,
    Rejected,
    SeqRegression,
    SoftDeleted,
    StreamClosed,
    StreamFull,
    TooManyLeases,
    TypeMismatch,
)
from durable_streams_proto.messages import NOT_FOUND_FOR_READER, NOT_FOUND_FOR_WRITER
from durable_streams_proto.v1.streams_pb2 import Error

NOT_JOINED = "this node has not joined a cluster yet; nothing was stored"

GRPC_STATUS_NAMES: Final[Mapping[Error.Code.ValueType, str]] = {
    Error.BAD_REQUEST: "INVALID_ARGUMENT",
    Error.INVALID_JSON: "INVALID_ARGUMENT",
    Error.PATH_TOO_LONG: "INVALID_ARGUMENT",
    Error.TOO_LARGE: "INVALID_ARGUMENT",
    Error.NOT_FOUND: "NOT_FOUND",
    Error.DELETED: "NOT_FOUND",
    Error.CONFIG_MISMATCH: "ALREADY_EXISTS",
    Error.STREAM_CLOSED: "FAILED_PRECONDITION",
    Error.CONTENT_TYPE_MISMATCH: "FAILED_PRECONDITION",
    Error.SEQUENCE_REGRESSION: "FAILED_PRECONDITION",
    Error.OFFSET_MISMATCH: "FAILED_PRECONDITION",
    Error.METADATA_VERSION_MISMATCH: "FAILED_PRECONDITION",
    Error.STREAM_FULL: "FAILED_PRECONDITION",
    Error.QUOTA_EXCEEDED: "FAILED_PRECONDITION",
    Error.PRODUCER_FENCED: "FAILED_PRECONDITION",
    Error.SEQUENCE_GAP: "FAILED_PRECONDITION",
    Error.LEASE_EXPIRED: "FAILED_PRECONDITION",
    Error.LEASE_NOT_HELD: "FAILED_PRECONDITION",
    Error.TOO_MANY_LEASES: "FAILED_PRECONDITION",
    Error.SOURCE_NOT_FOUND: "NOT_FOUND",
    Error.SOURCE_DELETED: "FAILED_PRECONDITION",
    Error.OFFSET_GONE: "OUT_OF_RANGE",
    Error.OVERLOADED: "RESOURCE_EXHAUSTED",
    Error.STORAGE_FULL: "RESOURCE_EXHAUSTED",
    Error.UNAVAILABLE: "UNAVAILABLE",
    Error.UPGRADE_INCOMPLETE: "UNAVAILABLE",
    Error.OUTCOME_UNKNOWN: "UNKNOWN",
    Error.DATA_LOSS: "DATA_LOSS",
    Error.UNAUTHENTICATED: "UNAUTHENTICATED",
    Error.PERMISSION_DENIED: "PERMISSION_DENIED",
    Error.SUBSCRIPTION: "FAILED_PRECONDITION",
}
"""The gRPC status name for each error code. A client that sees only the status may retry only UNAVAILABLE."""

_BAD_REQUEST_CODES: Final[Mapping[str, Error.Code.ValueType]] = {
    "invalid_json": Error.INVALID_JSON,
    "path_too_long": Error.PATH_TOO_LONG,
    "too_large": Error.TOO_LARGE,
    "not_found": Error.NOT_FOUND,
}
"""The error code for each ``BadRequest`` code. All others map to BAD_REQUEST."""


class RpcFailure(Exception):
    """An RPC failure that is reported to the client as the given ``Error``."""

    def __init__(self, error: Error) -> None:
        super().__init__(error.message)
        self.error = error


RequestError = RpcFailure | BadRequest | ClusterError
"""An exception that is reported to the client. Any other exception is a bug."""


def encode_error(error: RequestError, registry: LimitRegistry) -> Error:
    """Convert an exception to the ``Error`` for a client, and count it if a limit has caused it."""
    drop_tracebacks(error)
    match error:
        case Overloaded():
            registry.rejections[error.limit] += 1
            encoded = _encode_cluster_error(error)
            encoded.limit = error.limit.label
            return encoded
        case RpcFailure():
            return error.error
        case BadRequest():
            code = _BAD_REQUEST_CODES.get(error.code, Error.BAD_REQUEST)
            return Error(code=code, message=f"{error.field} {error.rule}", field=error.field)
        case ClusterError():
            return _encode_cluster_error(error)


def _encode_cluster_error(error: ClusterError) -> Error:
    """Convert a cluster error to an ``Error`` with its retry hints."""
    code: Error.Code.ValueType = Error.UNAVAILABLE
    retry_after_s = 1
    if isinstance(error, Overloaded):
        code = Error.OVERLOADED
        retry_after_s = error.retry_after_s
    elif isinstance(error, StorageFull):
        code = Error.STORAGE_FULL
        retry_after_s = error.retry_after_s
    elif isinstance(error, UpgradeIncomplete):
        code = Error.UPGRADE_INCOMPLETE
    elif isinstance(error, OverQuota):
        code = Error.QUOTA_EXCEEDED
        retry_after_s = 0
    elif isinstance(error, OutcomeUnknown):
        code = Error.OUTCOME_UNKNOWN
        retry_after_s = 0
    elif isinstance(error, DataLoss):
        code = Error.DATA_LOSS
        retry_after_s = 0
    elif isinstance(error, Unauthenticated):
        code = Error.UNAUTHENTICATED
        retry_after_s = 0
    elif isinstance(error, Forbidden):
        code = Error.PERMISSION_DENIED
        retry_after_s = 0
    return Error(
        code=code,
        message=str(error),
        retryable=error.retryable,
        maybe_applied=error.maybe_applied,
        retry_after_ms=1000 * retry_after_s,
    )


def encode_read_rejection(rejection: ReadRejected, at: ReadStart | None = None) -> Error:
    """Like :func:`encode_rejection`, but do not advise a reader to create a missing stream."""
    if isinstance(rejection, NotFound):
        return Error(code=Error.NOT_FOUND, message=NOT_FOUND_FOR_READER)
    return encode_rejection(rejection, at)


def encode_rejection(outcome: Rejected | ReadRejected, at: ReadStart | None = None) -> Error:
    """Convert a rejected write or read to an ``Error`` (PROTOCOL 5, 8). Pass ``at`` if the read may have ``before``."""
    match outcome:
        case NotFound():
            return Error(code=Error.NOT_FOUND, message=NOT_FOUND_FOR_WRITER)
        case SoftDeleted():
            return Error(code=Error.DELETED, message="this stream was deleted; its forks still need its data")
        case ConfigMismatch(field):
            message = f"stream already exists with a different {field}"
            return Error(code=Error.CONFIG_MISMATCH, message=message, field=field)
        case StreamClosed(offset):
            return Error(code=Error.STREAM_CLOSED, message="this stream is closed", offset=str(offset))
        case TypeMismatch(expected):
            message = f"the stream holds {expected}"
            return Error(code=Error.CONTENT_TYPE_MISMATCH, message=message, content_type=expected)
        case SeqRegression(last_seq):
            message = f"stream_seq must be greater than {last_seq.decode('latin-1')!r}"
            return Error(code=Error.SEQUENCE_REGRESSION, message=message, stream_seq=last_seq)
        case OffsetMismatch(offset):
            message = f"if_match does not match the tail offset {offset}"
            return Error(code=Error.OFFSET_MISMATCH, message=message, offset=str(offset))
        case MetadataVersionMismatch():
            message = "if_match is not the current metadata version; fetch the metadata and try again"
            return Error(code=Error.METADATA_VERSION_MISMATCH, message=message)
        case StreamFull(max_bytes):
            message = f"append would exceed the stream's size limit of {max_bytes} bytes; nothing was stored"
            return Error(code=Error.STREAM_FULL, message=message, max_bytes=max_bytes)
        case ProducerFenced(epoch):
            message = f"producer is fenced: the current epoch is {epoch}"
            return Error(code=Error.PRODUCER_FENCED, message=message, epoch=epoch)
        case ProducerBadStart(epoch, seq):
            message = "a new epoch must start with sequence 0"
            return Error(code=Error.SEQUENCE_GAP, message=message, expected_seq=0, received_seq=seq, epoch=epoch)
        case ProducerGap(expected, received):
            message = f"producer sequence gap: expected {expected}, received {received}"
            return Error(code=Error.SEQUENCE_GAP, message=message, expected_seq=expected, received_seq=received)
        case LeaseExpired(offset, closed):
            effect = "the stream is closed" if closed else "this producer epoch is fenced"
            message = f"the writer lease has expired, and {effect}"
            return Error(code=Error.LEASE_EXPIRED, message=message, offset=str(offset), closed=closed)
        case LeaseNotHeld():
            return Error(code=Error.LEASE_NOT_HELD, message="the writer lease was never acquired, or was released")
        case TooManyLeases(limit):
            message = f"the stream already has {limit} producer leases; wait until one ends"
            return Error(code=Error.TOO_MANY_LEASES, message=message, max_leases=limit)
        case ForkSourceMissing():
            return Error(code=Error.SOURCE_NOT_FOUND, message="no stream at fork.source", field="fork.source")
        case ForkSourceDeleted():
            return Error(code=Error.SOURCE_DELETED, message="the source stream was deleted", field="fork.source")
        case ForkRejected(field, rule):
            return Error(code=Error.BAD_REQUEST, message=f"{field} {rule}", field=field)
        case BadOffset():
            return Error(code=Error.BAD_REQUEST, message="offset was not issued by this stream", field="offset")
        case OffsetGone(first_offset):
            field, message = describe_gone_offset(at)
            return Error(code=Error.OFFSET_GONE, message=message, field=field, offset=str(first_offset))
