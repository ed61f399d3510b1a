"""Encoding of outcomes, rejections and errors as HTTP responses (PROTOCOL 5).

See docs/design/consistency.md#unknown-outcomes.
"""

import json
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec

from durable_streams_cluster.api.interface import BadOffset, OffsetGone, Page, ReadRejected, ReadStart
from durable_streams_cluster.api.validation import TOO_LARGE, BadRequest, describe_gone_offset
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
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.common.tracebacks import drop_tracebacks
from durable_streams_cluster.http_api.headers import COMMON, ENCODED, NOT_ACCEPTABLE, format_time
from durable_streams_cluster.streams.commands import Append, Producer
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import (
    Appended,
    ConfigMismatch,
    Created,
    Deleted,
    ForkRejected,
    ForkSourceDeleted,
    ForkSourceMissing,
    LeaseExpired,
    LeaseNotHeld,
    LeaseRenewed,
    LifetimeSet,
    MetadataReplaced,
    MetadataVersionMismatch,
    NotFound,
    OffsetMismatch,
    Outcome,
    ProducerBadStart,
    ProducerFenced,
    ProducerGap,
    Rejected,
    SeqRegression,
    SlotsAssigned,
    SlotsConflict,
    SoftDeleted,
    StreamClosed,
    StreamFull,
    TooManyLeases,
    Trimmed,
    TypeMismatch,
    Updated,
)
from durable_streams_proto.messages import NOT_FOUND_FOR_READER

Header = tuple[bytes, bytes]
CLOSED: Header = (b"stream-closed", b"true")
LEASE_EXPIRED: Header = (b"stream-lease-expired", b"true")
UP_TO_DATE: Header = (b"stream-up-to-date", b"true")
_STATUS_BY_CODE: Mapping[str, int] = {
    "not_found": 404,
    NOT_ACCEPTABLE: 406,
    "body_timeout": 408,
    TOO_LARGE: 413,
    "path_too_long": 414,
    ENCODED: 415,
}
"""HTTP status by ``BadRequest`` code. All other codes map to 400."""
_JSON: Header = (b"content-type", b"application/json")
_NO_STORE: Header = (b"cache-control", b"no-store")


class Response(msgspec.Struct):
    """An HTTP response. Header names are lower-case."""

    status: int
    headers: list[Header]
    body: bytes = b""
    send_body: Callable[[Any], Awaitable[None]] | None = None
    """Sends a body of unknown length in place of ``body``, given ASGI's ``send``; see ``catch_up.send_streamed``."""
    limit: Limit | None = None
    """The limit that has rejected the request, for the metrics."""


def next_offset(offset: Offset) -> Header:
    """Return the Stream-Next-Offset header."""
    return (b"stream-next-offset", bytes(offset))


def first_offset(offset: Offset) -> Header:
    """Return the Stream-First-Offset header (a protocol extension): the earliest retained offset."""
    return (b"stream-first-offset", bytes(offset))


def start_headers(page: Page) -> list[Header]:
    """Return Stream-Start-Offset and, if nothing precedes the page, Stream-At-Start (protocol extensions)."""
    start = (b"stream-start-offset", bytes(page.start))
    return [start, (b"stream-at-start", b"true")] if page.at_start else [start]


def metadata_version(version: str) -> Header:
    """Return the Stream-Metadata-Version header (a protocol extension)."""
    return (b"stream-metadata-version", version.encode())


def lease_duration(duration_ms: int) -> Header:
    """Return the Stream-Lease-Duration header (a protocol extension), in seconds."""
    return (b"stream-lease-duration", (b"%d.%03d" % divmod(duration_ms, 1000)).rstrip(b"0").rstrip(b"."))


def offset_etag(offset: Offset) -> Header:
    """Return an ETag header whose value can be sent unchanged as If-Match of the next append."""
    return (b"etag", b'"%s"' % bytes(offset))


def integer_header(name: bytes, value: int) -> Header:
    """Return a header with an integer value."""
    return (name, b"%d" % value)


def frame_headers(response: Response, *, head: bool = False) -> list[Header]:
    """Add Content-Length to the response's headers and return them.

    It is omitted for 204 and 304, and for a successful HEAD response whose length is unknown.
    """
    if response.status not in (204, 304) and not (head and response.status == 200 and not response.body):
        response.headers.append((b"content-length", b"%d" % len(response.body)))
    return response.headers


def json_document(document: object) -> Response:
    """Build a 200 response with a JSON body that must not be cached."""
    return Response(200, [*COMMON, _JSON, _NO_STORE], msgspec.json.encode(document))


def problem(status: int, code: str, message: str, headers: tuple[Header, ...] = (), **details: object) -> Response:
    """Build an error response with the JSON body ``{"error": {"code", "message", ...}}``."""
    body = json.dumps({"error": {"code": code, "message": message, **details}}, separators=(",", ":")).encode()
    return Response(status, [*COMMON, _JSON, _NO_STORE, *headers], body)


def bad_request(error: BadRequest) -> Response:
    """Build the response to an invalid request."""
    status = _STATUS_BY_CODE.get(error.code, 400)
    headers = ((b"accept-encoding", b"gzip"),) if error.field == "Content-Encoding" else ()  # RFC 9110 12.5.3
    return problem(status, error.code, f"{error.field} {error.rule}", headers, field=error.field)


def from_append_error(error: BadRequest | ClusterError, append: Append) -> Response:
    """Build the response to an append that failed with ``error``."""
    return from_error(error, append.producer, plain_append=append.producer is None and bool(append.body))


def from_error(
    error: BadRequest | ClusterError, producer: Producer | None = None, *, plain_append: bool = False
) -> Response:
    """Build the response to a request that failed with ``error``.

    503 guarantees that nothing was stored. After an unknown outcome, producer appends and idempotent requests
    (including a close without a body) get 504 and can be retried. A plain append gets 409 instead, because the official
    clients retry after a 5xx and would store it twice.

    The official clients retry after 429 and 5xx without limit, so only a condition that ends without any action by the
    caller may have such a status. See docs/reference/errors.md#official-clients.
    """
    drop_tracebacks(error)
    if isinstance(error, BadRequest):
        return bad_request(error)
    if isinstance(error, Forbidden):
        return missing_scope(error, is_producer=False)
    if isinstance(error, Unauthenticated):
        return _unauthenticated(error)
    if isinstance(error, Overloaded):
        retry_after = integer_header(b"retry-after", error.retry_after_s)
        response = problem(429, "overloaded", str(error), (retry_after,), limit=error.limit.label)
        response.limit = error.limit
        return response
    if isinstance(error, StorageFull):
        return problem(507, "storage_full", str(error), (integer_header(b"retry-after", error.retry_after_s),))
    if isinstance(error, OverQuota):
        return problem(413, "quota_exceeded", str(error))
    if isinstance(error, DataLoss):
        return problem(424, "data_loss", str(error))  # A client would take 410 for a trim, and skip the data.
    if isinstance(error, OutcomeUnknown):
        if plain_append:
            return problem(409, "outcome_unknown", str(error))
        extra = (integer_header(b"producer-expected-seq", producer.seq),) if producer is not None else ()
        return problem(504, "outcome_unknown", str(error), extra)
    if isinstance(error, UpgradeIncomplete):
        return problem(503, "upgrade_incomplete", str(error), (integer_header(b"retry-after", 1),))
    return problem(503, "unavailable", str(error), (integer_header(b"retry-after", 1),))


def missing_scope(error: Forbidden, *, is_producer: bool) -> Response:
    """Build the response to a principal that lacks a scope."""
    scope = error.required_scope.encode()
    challenge = b'Bearer realm="durable-streams", error="insufficient_scope", scope="%s"' % scope
    return forbidden(str(error), ((b"www-authenticate", challenge),), is_producer=is_producer)


def forbidden(message: str, headers: tuple[Header, ...], *, is_producer: bool, **details: object) -> Response:
    """Build the response to a request that is not allowed.

    A producer's append gets 401, because 403 means that its epoch is stale (PROTOCOL 5.2.1). The official producer
    would then claim the next epoch and resend its batch, without delay and without limit.
    """
    if is_producer:
        return problem(401, "forbidden", message, headers, **details)
    return problem(403, "forbidden", message, headers, **details)


def _unauthenticated(error: Unauthenticated) -> Response:
    """Build a 401. If the request had no credentials, the challenge has no error code (RFC 6750 section 3)."""
    error_attribute = b', error="invalid_token"' if error.has_credentials else b""
    challenge = b'Bearer realm="durable-streams"' + error_attribute
    return problem(401, "unauthenticated", str(error), ((b"www-authenticate", challenge),))


def created(outcome: Created, location: bytes) -> Response:
    """Build the response to a successful PUT (PROTOCOL 5.1)."""
    headers = [
        *COMMON,
        (b"content-type", outcome.content_type.encode()),
        next_offset(outcome.next_offset),
        *expiry_headers(outcome.ttl_s, outcome.expires_at_ms),
        (b"location", location),
    ]
    if outcome.closed:
        headers.append(CLOSED)
    return Response(200 if outcome.existed else 201, headers)


def serialize_stored(outcome: Appended) -> tuple[int, bytes]:
    """Serialize the response to an append that stored new data and left the stream open.

    This is the most common outcome. The result must match :func:`appended`, which handles all of them.

    Returns:
        The status, and the serialized headers other than ``COMMON``.
    """
    offset = outcome.next_offset.__bytes__()
    epoch = outcome.producer_epoch
    seq = outcome.producer_seq
    if epoch is None or seq is None:
        return 204, b"stream-next-offset: %b\r\n" % offset
    template = b"stream-next-offset: %b\r\nproducer-epoch: %d\r\nproducer-seq: %d\r\ncontent-length: 0\r\n"
    return 200, template % (offset, epoch, seq)


def appended(outcome: Appended, *, stored: bool) -> Response:
    """Build the response to a successful append (PROTOCOL 5.2).

    The status is 200 if a producer stored new data or released its lease. It is 204 for a plain append, a duplicate or
    a close without a body.
    """
    headers = [*COMMON, next_offset(outcome.next_offset)]
    if outcome.closed:
        headers.append(CLOSED)
    if outcome.producer_epoch is None or outcome.producer_seq is None:
        return Response(204, headers)
    headers.append(integer_header(b"producer-epoch", outcome.producer_epoch))
    headers.append(integer_header(b"producer-seq", outcome.producer_seq))
    return Response(200 if stored and not outcome.duplicate else 204, headers)


def expiry_headers(ttl_s: int | None, expires_at_ms: int | None) -> list[Header]:
    """Return the Stream-TTL or Stream-Expires-At header, if the stream has one."""
    headers = []
    if ttl_s is not None:
        headers.append(integer_header(b"stream-ttl", ttl_s))
    if expires_at_ms is not None:
        headers.append((b"stream-expires-at", format_time(expires_at_ms).encode()))
    return headers


def from_outcome(outcome: Outcome, location: bytes = b"", append: Append | None = None) -> Response:
    """Build the response for the outcome of a command.

    Args:
        outcome: The state machine's result.
        location: The stream's URL, if the command was a create.
        append: The command, if it was an append. A rejection echoes its producer sequence number to stop retries.
    """
    match outcome:
        case Appended():
            response = appended(outcome, stored=append is None or bool(append.body) or append.release_lease)
            if append is not None and append.if_match is not None:
                response.headers.append(offset_etag(outcome.next_offset))
            return response
        case Created():
            return created(outcome, location)
        case Trimmed(first):
            return Response(204, [*COMMON, first_offset(first)])
        case MetadataReplaced(version) | LifetimeSet(version):
            return Response(204, [*COMMON, metadata_version(version)])
        case LeaseRenewed(duration_ms):
            return Response(204, [*COMMON, lease_duration(duration_ms)])
        case Deleted() | Updated() | SlotsAssigned() | SlotsConflict():
            return Response(204, [*COMMON])
        case SoftDeleted() if append is None and location:
            message = (
                "the stream at this path was deleted, but its forks still need its data; "
                "delete them (list them with forks_of), or enable the reuse-deleted-paths policy"
            )
            return problem(409, "deleted", message)
        case _:
            return from_rejection(outcome, append.producer if append is not None else None)


def from_rejection(rejection: Rejected, producer: Producer | None = None) -> Response:
    """Build the response to a rejected command. ``producer`` is that of an append."""
    no_retry = _no_retry_headers(producer)
    match rejection:
        case NotFound():
            return problem(404, "not_found", "no stream at this path: create it with PUT")
        case SoftDeleted():
            return problem(410, "deleted", "this stream was deleted; its forks still need its data")
        case ConfigMismatch(field):
            return problem(409, "config_mismatch", f"stream already exists with a different {field}", field=field)
        case StreamClosed(tail):
            return problem(409, "stream_closed", "this stream is closed", (CLOSED, next_offset(tail), *no_retry))
        case TypeMismatch(expected):
            message = f"the stream holds {expected}"  # The SDK parses the content type from this text.
            return problem(409, "content_type_mismatch", message, no_retry, field="Content-Type")
        case SeqRegression(last):
            # The official PHP client recognizes this error by the words "sequence conflict".
            message = f"sequence conflict: Stream-Seq must be greater than {last.decode('latin-1')!r}"
            return problem(409, "sequence_regression", message, no_retry, field="Stream-Seq")
        case OffsetMismatch(tail):
            headers = (next_offset(tail), offset_etag(tail))
            return problem(412, "offset_mismatch", f"If-Match does not match the tail offset {tail}", headers)
        case MetadataVersionMismatch():
            message = "If-Match is not the current Stream-Metadata-Version; get it with HEAD and try again"
            return problem(412, "metadata_version_mismatch", message, field="If-Match")
        case StreamFull(max_bytes):
            message = f"append would exceed the stream's size limit of {max_bytes} bytes; nothing was stored"
            return problem(413, "stream_full", message)
        case ProducerFenced(epoch):
            header = (integer_header(b"producer-epoch", epoch),)
            message = f"producer is fenced: the current epoch is {epoch}"
            return problem(403, "producer_fenced", message, header, epoch=epoch)
        case ProducerBadStart():
            # The SDK recognizes this error by the text "Producer-Seq 0".
            return problem(400, "bad_request", "a new epoch must start with Producer-Seq 0", field="Producer-Seq")
        case ProducerGap(expected, received):
            seqs = (
                integer_header(b"producer-expected-seq", expected),
                integer_header(b"producer-received-seq", received),
            )
            message = f"producer sequence gap: expected {expected}, received {received}"
            return problem(409, "sequence_gap", message, seqs, expected=expected, received=received)
        case LeaseExpired(tail, is_closed):
            # After a 403, the official clients would claim a new epoch and continue the run that has ended.
            position = (CLOSED, next_offset(tail)) if is_closed else (next_offset(tail),)
            effect = "the stream is closed" if is_closed else "this producer epoch is fenced"
            return problem(409, "lease_expired", f"the writer lease has expired, and {effect}", (*position, *no_retry))
        case LeaseNotHeld():
            return problem(409, "lease_not_held", "the writer lease was never acquired, or was released")
        case TooManyLeases(limit):
            return problem(
                409, "too_many_leases", f"the stream already has {limit} producer leases; wait until one ends"
            )
        case ForkSourceMissing():
            return problem(404, "source_not_found", "no stream at Stream-Forked-From", field="Stream-Forked-From")
        case ForkSourceDeleted():
            return problem(409, "source_deleted", "the source stream was deleted", field="Stream-Forked-From")
        case ForkRejected(field, rule):
            return problem(400, "bad_request", f"{field} {rule}", field=field)


def unexpected_offset(tail: Offset, producer: Producer | None) -> Response:
    """Build the response to an append whose Stream-Expected-Offset is not the tail."""
    message = f"Stream-Expected-Offset does not match the tail offset {tail}"
    return problem(409, "offset_mismatch", message, (next_offset(tail), *_no_retry_headers(producer)))


def stream_exists() -> Response:
    """Build the response to a write with ``If-None-Match: *`` to an existing stream."""
    return problem(412, "stream_exists", "If-None-Match is *, but the stream exists", field="If-None-Match")


def from_read_rejection(rejection: ReadRejected, at: ReadStart | None = None, *, field: str = "offset") -> Response:
    """Build the response to a rejected read (PROTOCOL 5.6, 8).

    Pass ``at`` if the read may have ``before``. ``field`` is the parameter or header that held the start offset.
    """
    match rejection:
        case NotFound():
            return problem(404, "not_found", NOT_FOUND_FOR_READER)
        case SoftDeleted():
            return from_rejection(rejection)
        case BadOffset():
            return problem(400, "bad_request", f"{field} was not issued by this stream", field=field)
        case OffsetGone(first):
            field, message = describe_gone_offset(at, field)
            return problem(410, "offset_gone", message, (first_offset(first),), field=field)


def _no_retry_headers(producer: Producer | None) -> tuple[Header, ...]:
    """Return the headers that tell a producer that a 409 is not a sequence gap, so that a retry cannot succeed.

    Without them, the official client assumes an expected sequence number of 0 and retries forever in a tight loop.
    """
    if producer is None:
        return ()
    return (
        integer_header(b"producer-expected-seq", producer.seq),
        integer_header(b"producer-received-seq", producer.seq),
    )
