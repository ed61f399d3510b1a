"""Conversion of ``Streams`` requests to commands, and of outcomes to responses (streams.proto). No I/O.

An invalid request raises ``validation.BadRequest``.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from durable_streams_cluster.api import validation
from durable_streams_cluster.api.interface import Listing, OffsetSentinel, Page, ReadStart, StreamInfo
from durable_streams_cluster.api.validation import DEFAULT_LIST_LIMIT, MAX_LIST_LIMIT, BadRequest
from durable_streams_cluster.auth.scopes import Operation
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.path_cache import PathCache
from durable_streams_cluster.grpc_api.errors import encode_rejection
from durable_streams_cluster.streams import offsets
from durable_streams_cluster.streams.commands import (
    Append,
    Create,
    Delete,
    Fork,
    LeaseHolder,
    LeaseTerms,
    Producer,
    RenewLease,
    ReplaceMetadata,
    SetLifetime,
    WriteCommand,
)
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import (
    Appended,
    Created,
    Deleted,
    LeaseRenewed,
    LifetimeSet,
    MetadataReplaced,
    Outcome,
    SlotsAssigned,
    SlotsConflict,
    Trimmed,
    Updated,
)
from durable_streams_proto.v1 import streams_pb2 as pb

SmallWrite = (
    pb.DeleteRequest | pb.TrimRequest | pb.ReplaceMetadataRequest | pb.SetLifetimeRequest | pb.RenewLeaseRequest
)
"""The write requests that are decoded at once, because they need neither a thread nor a stream's metadata."""
WriteOperation = pb.CreateRequest | pb.AppendRequest | SmallWrite

REQUIRED_SCOPES: Mapping[type, Operation] = {
    pb.AppendRequest: "append",
    pb.DeleteRequest: "delete",
    pb.TrimRequest: "delete",
    pb.ReplaceMetadataRequest: "append",
    pb.SetLifetimeRequest: "delete",
    pb.RenewLeaseRequest: "append",
    pb.HeadRequest: "read",
    pb.ReadRequest: "read",
    pb.FollowStart: "read",
}
"""The scope that each type of request needs for its path."""


def create_path_validator(limits: Limits) -> Callable[[str], str]:
    """Return a caching function that returns its stream path, which may be internal, or raises BadRequest."""
    validate = partial(validation.validate_path, field="path", max_bytes=limits.max_path_bytes, by_gateway=True)
    return PathCache[str, str](validate).__getitem__


def is_heartbeat(request: object) -> bool:
    """Return whether a request only renews a writer lease. Such requests have a separate rate limit."""
    if not isinstance(request, pb.RenewLeaseRequest):
        return False
    return not (request.HasField("duration_ms") or request.HasField("final_message"))


def body_size(request: WriteOperation) -> int:
    """Return the bytes that a write counts against the append rate limit."""
    if isinstance(request, pb.AppendRequest):  # This is faster than pattern matching.
        return len(request.body)
    match request:
        case pb.CreateRequest():
            return len(request.body) + len(request.metadata.encode()) + len(request.lease.final_message)
        case pb.DeleteRequest() | pb.TrimRequest():
            return 0
        case pb.ReplaceMetadataRequest() | pb.SetLifetimeRequest():
            return len(request.metadata.encode())
        case pb.RenewLeaseRequest():
            return len(request.final_message)


def decode_small_write(request: SmallWrite, limits: Limits, now_ms: int) -> WriteCommand:
    """Validate a request and convert it to a command. ``now_ms`` is the Unix time."""
    match request:
        case pb.DeleteRequest():
            return Delete(request.path)
        case pb.TrimRequest():
            return validation.parse_trim(request.path, request.offset, "offset")
        case pb.ReplaceMetadataRequest():
            return _decode_replace_metadata(request)
        case pb.SetLifetimeRequest():
            return _decode_set_lifetime(request, now_ms)
        case pb.RenewLeaseRequest():
            return _decode_renew_lease(request, limits)


def decode_fork(request: pb.CreateRequest, limits: Limits) -> Fork | None:
    """Return the fork point of a create request, or None if it is not a fork (PROTOCOL 4.2)."""
    if not request.HasField("fork"):
        return None
    fork = request.fork
    source = validation.validate_path(fork.source, "fork.source", limits.max_path_bytes)
    offset = None
    if fork.HasField("offset") and fork.offset != OffsetSentinel.NOW.value:
        offset = (
            offsets.START if fork.offset == OffsetSentinel.START.value else _decode_offset(fork.offset, "fork.offset")
        )
    return Fork(source, offset, validation.validate_integer(fork.sub_offset, "fork.sub_offset"))


def decode_create(
    request: pb.CreateRequest, fork: Fork | None, source_type: str | None, owner: str | None, limits: Limits
) -> Create:
    """Validate a create request and convert it to a command (PROTOCOL 5.1).

    See ``http_api.requests.decode_create`` for ``source_type`` and ``owner``.
    """
    validation.check_body_size(len(request.body), limits)
    ttl_s, expires_at_ms = _decode_lifetime(request)
    content_type = _decode_content_type(request, limits)
    if (request.body or request.lease.final_message) and content_type is None and fork is not None:
        content_type = source_type
    body = validation.encode_body(request.body, content_type) if request.body else b""
    return Create(
        request.path,
        content_type,
        ttl_s,
        expires_at_ms,
        request.closed,
        body,
        fork,
        owner=owner,
        user_metadata=_decode_metadata(request),
        lease=_decode_stream_lease(request, content_type),
    )


def _decode_stream_lease(request: pb.CreateRequest, content_type: str | None) -> LeaseTerms | None:
    if not request.HasField("lease"):
        return None
    if request.closed:
        raise BadRequest("lease", "and closed are mutually exclusive")
    return LeaseTerms(
        validation.validate_lease_duration(request.lease.duration_ms, "lease.duration_ms"),
        validation.encode_final_message(request.lease.final_message, content_type, "lease.final_message"),
    )


def _decode_renew_lease(request: pb.RenewLeaseRequest, limits: Limits) -> RenewLease:
    """Validate a lease renewal and convert it to a command."""
    holder = duration_ms = final_message = content_type = None
    if request.HasField("holder"):
        holder = LeaseHolder(
            validate_producer_id(request.holder.producer_id, "holder.producer_id", limits),
            validation.validate_integer(request.holder.epoch, "holder.epoch"),
        )
    if request.HasField("duration_ms"):
        duration_ms = validation.validate_lease_duration(request.duration_ms, "duration_ms")
    if request.final_message and (content_type := _decode_content_type(request, limits)) is None:
        raise BadRequest("content_type", "is required with a final message")
    if request.HasField("final_message"):
        final_message = validation.encode_final_message(request.final_message, content_type, "final_message")
    stream_id = None
    if request.HasField("expected_stream_id"):
        stream_id = validation.validate_stream_id(request.expected_stream_id, "expected_stream_id")
    return RenewLease(request.path, holder, duration_ms, final_message, content_type, expected_stream_id=stream_id)


def _decode_replace_metadata(request: pb.ReplaceMetadataRequest) -> ReplaceMetadata:
    """Validate a request to replace user metadata and convert it to a command."""
    return ReplaceMetadata(
        request.path,
        validation.encode_metadata(request.metadata.encode(), "metadata"),
        validation.parse_metadata_precondition(request.if_match if request.HasField("if_match") else None, "if_match"),
    )


def _decode_set_lifetime(request: pb.SetLifetimeRequest, now_ms: int) -> SetLifetime:
    """Validate a change of lifetime and convert it to a command."""
    validation.check_lifetime_is_changeable(request.path)
    ttl_s, expires_at_ms = _decode_lifetime(request)
    if ttl_s is None and expires_at_ms is None and not request.never:
        raise BadRequest("lifetime", "is required: set ttl_s, expires_at_ms or never")
    stream_id = None
    if request.HasField("expected_stream_id"):
        stream_id = validation.validate_stream_id(request.expected_stream_id, "expected_stream_id")
    command = SetLifetime(
        request.path,
        ttl_s,
        expires_at_ms,
        _decode_metadata(request),
        validation.parse_metadata_precondition(request.if_match if request.HasField("if_match") else None, "if_match"),
        expected_stream_id=stream_id,
    )
    validation.check_lifetime_has_not_ended(command, now_ms, "ttl_s", "expires_at_ms")
    return command


def _decode_lifetime(request: pb.CreateRequest | pb.SetLifetimeRequest) -> tuple[int | None, int | None]:
    """Return the ``(ttl_s, expires_at_ms)`` of a request."""
    ttl_s = expires_at_ms = None
    if request.HasField("ttl_s"):
        ttl_s = validation.validate_ttl(request.ttl_s, "ttl_s")
    if request.HasField("expires_at_ms"):
        expires_at_ms = validation.validate_expires_at(request.expires_at_ms, "expires_at_ms")
    validation.check_single_expiry(ttl_s, expires_at_ms, "ttl_s", "expires_at_ms")
    return ttl_s, expires_at_ms


def _decode_metadata(request: pb.CreateRequest | pb.SetLifetimeRequest) -> str | None:
    return validation.encode_metadata(request.metadata.encode(), "metadata") if request.HasField("metadata") else None


def decode_append(request: pb.AppendRequest, limits: Limits) -> Append:
    """Validate an append request and convert it to a command (PROTOCOL 5.2, 5.3)."""
    body = request.body
    content_type = None
    producer = None
    if body:
        validation.check_body_size(len(body), limits)
        content_type = _decode_content_type(request, limits)
        if content_type is None:
            raise BadRequest("content_type", "is missing")
        body = validation.encode_append_body(body, content_type)
    elif not (request.close or request.release_lease):
        raise BadRequest("body", "must not be empty unless close is set")
    if request.HasField("producer"):
        producer = _decode_producer(request.producer, limits)
    elif request.release_lease:
        raise BadRequest("release_lease", "requires producer; a stream lease ends when the stream is closed")
    stream_seq = (
        validation.validate_stream_seq(request.stream_seq, "stream_seq", limits)
        if request.HasField("stream_seq")
        else None
    )
    if_match = _decode_offset(request.if_match, "if_match") if request.HasField("if_match") else None
    max_stream_id = request.max_stream_id if request.HasField("max_stream_id") else None
    stream_id = None
    if request.HasField("expected_stream_id"):
        stream_id = validation.validate_stream_id(request.expected_stream_id, "expected_stream_id")
    return Append(
        request.path,
        content_type,
        body,
        request.close,
        stream_seq,
        producer,
        if_match,
        max_stream_id=max_stream_id,
        release_lease=request.release_lease,
        expected_stream_id=stream_id,
    )


def decode_read_start(request: pb.ReadRequest | pb.FollowStart) -> ReadStart:
    """Validate the fields that say where a read starts, and combine them."""
    before = None
    if isinstance(request, pb.ReadRequest) and request.HasField("before"):
        before = _decode_offset(request.before, "before")
    tail_bytes = None
    if isinstance(request, pb.ReadRequest) and request.HasField("tail_bytes"):
        tail_bytes = request.tail_bytes
    return validation.resolve_read_start(
        validation.parse_read_offset(request.offset or "-1"),
        tail=request.tail if request.HasField("tail") else None,
        tail_bytes=tail_bytes,
        before=before,
        since_ms=request.since_ms if request.HasField("since_ms") else None,
        is_live=isinstance(request, pb.FollowStart),
    )


def decode_read_limit(request: pb.ReadRequest | pb.FollowStart) -> int | None:
    """Return the number of messages at which a page ends, or None if only its size limits it."""
    return validation.validate_read_limit(request.limit) if request.HasField("limit") else None


def validate_list_request(prefix: str, after: str, limit: int) -> int:
    """Validate a list request and return its page size. A ``limit`` of 0 selects the default."""
    for field, value in (("prefix", prefix), ("after", after)):
        if validation.has_control_char(value):
            raise BadRequest(field, "must not contain control characters")
    if not 0 <= limit <= MAX_LIST_LIMIT:
        raise BadRequest("limit", f"must be a number from 1 to {MAX_LIST_LIMIT}")
    return limit or DEFAULT_LIST_LIMIT


def decode_known_streams(request: pb.WatchPrefixRequest, limits: Limits) -> dict[str, str] | None:
    """Validate a ``WatchPrefix`` request. Return the stream ID of each known path, or None with ``changes_only``."""
    validation.validate_prefix(request.prefix, "prefix", limits.max_path_bytes)
    if request.changes_only:
        if request.known:
            raise BadRequest("known", "must be empty if changes_only is set")
        return None
    for stream in request.known:
        if not validation.validate_path(stream.path, "known.path", limits.max_path_bytes).startswith(request.prefix):
            raise BadRequest("known.path", f"{stream.path!r} does not start with the prefix")
    return {stream.path: stream.stream_id for stream in request.known}


def _decode_content_type(
    request: pb.CreateRequest | pb.AppendRequest | pb.RenewLeaseRequest, limits: Limits
) -> str | None:
    if not request.HasField("content_type"):
        return None
    return validation.validate_content_type(request.content_type, "content_type", limits)


def validate_producer_id(text: str, field: str, limits: Limits) -> str:
    """Validate a producer ID, which must also be valid in an HTTP header."""
    try:
        return validation.parse_producer_id(text.encode("latin-1"), field, limits)
    except UnicodeEncodeError:
        raise BadRequest(field, "must contain only Latin-1 characters") from None


def _decode_producer(producer: pb.Producer, limits: Limits) -> Producer:
    return Producer(
        validate_producer_id(producer.id, "producer.id", limits),
        validation.validate_integer(producer.epoch, "producer.epoch"),
        validation.validate_integer(producer.seq, "producer.seq"),
    )


def _decode_offset(text: str, field: str) -> Offset:
    return validation.parse_offset(text, field, f"must be an offset issued by the stream: {offsets.FORMAT_HINT}")


# ----------------------------------------------------------------------------------------------------------- responses

EncodedOutcome = (
    pb.AppendResponse
    | pb.CreateResponse
    | pb.DeleteResponse
    | pb.TrimResponse
    | pb.ReplaceMetadataResponse
    | pb.SetLifetimeResponse
    | pb.RenewLeaseResponse
    | pb.Error
)
_RESULT_FIELDS: Mapping[type, str] = {
    pb.CreateResponse: "create",
    pb.DeleteResponse: "delete",
    pb.TrimResponse: "trim",
    pb.ReplaceMetadataResponse: "replace_metadata",
    pb.SetLifetimeResponse: "set_lifetime",
    pb.RenewLeaseResponse: "renew_lease",
    pb.Error: "error",
}


def encode_outcome(outcome: Outcome) -> EncodedOutcome:
    """Convert the outcome of a write to its response or error."""
    match outcome:
        case Appended():
            return _fill_append_response(pb.AppendResponse(), outcome)
        case Created(existed, content_type, offset, closed, ttl_s, expires_at_ms):
            return pb.CreateResponse(
                existed=existed,
                content_type=content_type,
                next_offset=str(offset),
                closed=closed,
                ttl_s=ttl_s,
                expires_at_ms=expires_at_ms,
            )
        case Deleted(soft):
            return pb.DeleteResponse(soft=soft)
        case Trimmed(first_offset):
            return pb.TrimResponse(first_offset=str(first_offset))
        case MetadataReplaced(version):
            return pb.ReplaceMetadataResponse(metadata_version=version)
        case LifetimeSet(version):
            return pb.SetLifetimeResponse(metadata_version=version)
        case LeaseRenewed(duration_ms):
            return pb.RenewLeaseResponse(duration_ms=duration_ms)
        case Updated() | SlotsAssigned() | SlotsConflict():
            raise AssertionError("unexpected outcome: no RPC proposes a maintenance command")
        case _:
            return encode_rejection(outcome)


def encode_write_responses(results: Iterable[tuple[int, Outcome | pb.Error]]) -> pb.WriteResponseBatch:
    """Convert pairs of a request ID and its result to one message of the ``Write`` RPC."""
    batch = pb.WriteResponseBatch()
    add_response = batch.responses.add
    for request_id, result in results:
        response = add_response()
        response.request_id = request_id
        if isinstance(result, Appended):
            _fill_append_response(response.append, result)
        else:
            encoded = result if isinstance(result, pb.Error) else encode_outcome(result)
            getattr(response, _RESULT_FIELDS[type(encoded)]).CopyFrom(encoded)
    return batch


def _fill_append_response(response: pb.AppendResponse, outcome: Appended) -> pb.AppendResponse:
    """Encode an outcome in place. Constructors take three times as long, because they copy each nested message."""
    response.next_offset = str(outcome.next_offset)
    if outcome.closed:
        response.closed = True
    if outcome.duplicate:
        response.duplicate = True
    if outcome.producer_epoch is not None:
        response.producer_epoch = outcome.producer_epoch
    if outcome.producer_seq is not None:
        response.producer_seq = outcome.producer_seq
    return response


def encode_head(info: StreamInfo) -> pb.HeadResponse:
    """Convert stream metadata to a ``Head`` response (PROTOCOL 5.5)."""
    return pb.HeadResponse(
        **_encode_info_fields(info),
        lease_duration_ms=info.lease_duration_ms,
        stream_id=info.stream_id,
    )


def encode_list(listing: Listing) -> pb.ListResponse:
    """Convert a page of a listing to a ``List`` response."""
    rows = [
        pb.ListedStream(
            path=info.path,
            **_encode_info_fields(info),
            created_at_ms=info.created_at_ms,
            last_append_at_ms=info.last_append_at_ms,
            size_bytes=info.size_bytes,
            forked_from=info.forked_from,
            fork_offset=str(info.fork_offset) if info.fork_offset is not None else None,
            fork_count=info.fork_count,
        )
        for info in listing.streams
    ]
    return pb.ListResponse(streams=rows, next=listing.next or "")


def _encode_info_fields(info: StreamInfo) -> dict[str, Any]:
    """Return the fields that ``pb.HeadResponse`` and ``pb.ListedStream`` share."""
    return {
        "content_type": info.content_type,
        "first_offset": str(info.first_offset),
        "next_offset": str(info.next_offset),
        "closed": info.closed,
        "ttl_s": info.ttl_s,
        "expires_at_ms": info.expires_at_ms,
        "metadata": info.user_metadata,
        "metadata_version": info.metadata_version,
        "lease_expired": info.lease_expired,
        "job_marker": info.job_marker,
    }


def encode_page(page: Page) -> pb.Page:
    """Convert a page to protobuf (PROTOCOL 5.6)."""
    return pb.Page(**encode_page_fields(page))


def encode_page_fields(page: Page) -> dict[str, Any]:
    """Return the fields of a ``pb.Page``. An enclosing message accepts them in its place, which saves two copies."""
    return {
        "bodies": page.bodies,
        "offset": str(page.start),
        "next_offset": str(page.next),
        "up_to_date": page.up_to_date,
        "closed": page.closed,
        "content_type": page.content_type,
        "stream_id": page.stream_id,
        "lag_bytes": page.lag_bytes,
        "ttl_s": page.ttl_s,
        "expires_at_ms": page.expires_at_ms,
        "after_cr": page.after_cr,
        "compacted_upto": page.compacted_upto,
        "at_start": page.at_start,
    }
