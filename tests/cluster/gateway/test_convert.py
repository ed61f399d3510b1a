"""Round-trip tests: commands, outcomes and pages pass through protobuf and the SDK without losing information."""

from collections.abc import Mapping
from typing import Any, get_args

import grpc
import pytest
from grpc.aio import AioRpcError, Metadata
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from durable_streams_client import types
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.grpc import codec
from durable_streams_client.transport.grpc.codec import decode_status
from durable_streams_cluster.api.interface import (
    BadOffset,
    ListedStream,
    Listing,
    OffsetGone,
    Page,
    ReadRejected,
    StreamInfo,
)
from durable_streams_cluster.api.validation import INVALID_JSON, TOO_LARGE, BadRequest, encode_body
from durable_streams_cluster.common import errors
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.limits import MAX_SAFE_INTEGER, MAX_TTL_S, Limits
from durable_streams_cluster.gateway import convert
from durable_streams_cluster.grpc_api import codec as streams_wire
from durable_streams_cluster.grpc_api import errors as grpc_status
from durable_streams_cluster.grpc_api.runner import ERROR_TRAILER
from durable_streams_cluster.http_api import responses
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.streams import outcomes as o
from durable_streams_cluster.streams.commands import Append, Create, Fork, LeaseHolder, LeaseTerms, Producer, RenewLease
from durable_streams_cluster.streams.metadata import is_json
from durable_streams_cluster.streams.offsets import MAX_OFFSET_PART, START, Offset
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.support.records import merged_record

NUMBERS = st.integers(0, MAX_SAFE_INTEGER)
OFFSETS = st.builds(Offset, st.integers(0, MAX_OFFSET_PART), st.integers(0, MAX_OFFSET_PART)) | st.just(START)
TYPES = st.sampled_from(["text/plain", "application/json", "text/plain; charset=utf-8", "Application/JSON;a=b", "x/y"])
TTLS = st.none() | st.integers(0, MAX_TTL_S)
EXPIRY_TIMES = st.none() | st.integers(0, 253_402_300_799_999)
TEXTS = st.text(st.characters(codec="ascii", exclude_categories=["C"]), min_size=1).map(str.strip).filter(bool)
FIELDS = st.sampled_from(["Content-Type", "Stream-TTL", "Stream-Fork-Offset", "fork"])
SEQS = st.binary(min_size=1, max_size=256)

WRITE_REJECTIONS: Mapping[type, st.SearchStrategy[Any]] = {
    o.NotFound: st.builds(o.NotFound),
    o.SoftDeleted: st.builds(o.SoftDeleted),
    o.ConfigMismatch: st.builds(o.ConfigMismatch, FIELDS),
    o.StreamClosed: st.builds(o.StreamClosed, OFFSETS),
    o.TypeMismatch: st.builds(o.TypeMismatch, TYPES),
    o.SeqRegression: st.builds(o.SeqRegression, SEQS),
    o.OffsetMismatch: st.builds(o.OffsetMismatch, OFFSETS),
    o.MetadataVersionMismatch: st.builds(o.MetadataVersionMismatch),
    o.StreamFull: st.builds(o.StreamFull, NUMBERS),
    o.ProducerFenced: st.builds(o.ProducerFenced, NUMBERS),
    # A new epoch is higher than a previous one, so it is never 0 (see ``streams.producers``).
    o.ProducerBadStart: st.builds(o.ProducerBadStart, st.integers(1, MAX_SAFE_INTEGER), NUMBERS),
    o.ProducerGap: st.builds(o.ProducerGap, NUMBERS, NUMBERS),
    o.LeaseExpired: st.builds(o.LeaseExpired, OFFSETS, st.booleans()),
    o.LeaseNotHeld: st.builds(o.LeaseNotHeld),
    o.TooManyLeases: st.builds(o.TooManyLeases, st.integers(1, 1000)),
    o.ForkSourceMissing: st.builds(o.ForkSourceMissing),
    o.ForkSourceDeleted: st.builds(o.ForkSourceDeleted),
    o.ForkRejected: st.builds(o.ForkRejected, FIELDS, TEXTS),
}
SUCCESSES: Mapping[type, st.SearchStrategy[Any]] = {
    o.Created: st.builds(o.Created, st.booleans(), TYPES, OFFSETS, st.booleans(), TTLS, EXPIRY_TIMES),
    o.Appended: st.builds(o.Appended, OFFSETS, st.booleans(), st.none() | NUMBERS, st.none() | NUMBERS, st.booleans()),
    o.MetadataReplaced: st.builds(o.MetadataReplaced, TEXTS),
    o.LeaseRenewed: st.builds(o.LeaseRenewed, NUMBERS),
    o.Deleted: st.builds(o.Deleted, st.booleans()),
}
READ_REJECTIONS: Mapping[type, st.SearchStrategy[Any]] = {
    o.NotFound: WRITE_REJECTIONS[o.NotFound],
    o.SoftDeleted: WRITE_REJECTIONS[o.SoftDeleted],
    BadOffset: st.builds(BadOffset),
    OffsetGone: st.builds(OffsetGone, OFFSETS),
}
SECONDS = st.integers(1, 3600)
CLUSTER_ERRORS: Mapping[type, st.SearchStrategy[ClusterError]] = {
    errors.Overloaded: st.builds(errors.Overloaded, TEXTS, SECONDS),
    errors.OverQuota: st.builds(errors.OverQuota, TEXTS, SECONDS),
    errors.StorageFull: st.builds(errors.StorageFull, TEXTS, SECONDS),
} | {
    kind: st.builds(kind, TEXTS)
    for kind in [
        errors.Unavailable,
        errors.ShuttingDown,
        errors.OutcomeUnknown,
        errors.StorageError,
        errors.DataDirLocked,
        errors.CorruptData,
        errors.NewerBuildRequired,
        errors.DiskUnresponsive,
        errors.ConfigError,
    ]
}
CODES = ["bad_request", INVALID_JSON, TOO_LARGE, "path_too_long"]
"""Codes of invalid requests, except ``not_found`` (reported as a missing stream) and ``body_timeout`` (HTTP only)."""
BAD_REQUESTS = st.builds(BadRequest, FIELDS, TEXTS, st.sampled_from(CODES))


def test_strategies_cover_every_outcome_and_error_type() -> None:
    assert set(WRITE_REJECTIONS) == set(get_args(o.Rejected))
    assert {*WRITE_REJECTIONS, *SUCCESSES, o.Updated, o.SlotsAssigned, o.SlotsConflict} == set(get_args(o.Outcome))
    assert set(READ_REJECTIONS) == set(get_args(ReadRejected))
    # These errors reject the gateway's credentials, not its client's, so they are not passed through.
    auth_errors = {errors.Unauthenticated, errors.Forbidden}
    assert set(CLUSTER_ERRORS) | auth_errors == {kind for kind in vars(errors).values() if _is_error(kind)}
    with pytest.raises(AssertionError):
        streams_wire.encode_outcome(o.Updated())


def _is_error(kind: object) -> bool:
    return isinstance(kind, type) and issubclass(kind, ClusterError) and kind is not ClusterError


# --- A write's result is one response in a batch. A read's error is a gRPC status with a trailer.


def round_trip_to_sdk(outcome: streams_wire.EncodedOutcome) -> codec.WriteOutcome:
    match outcome:
        case pb.AppendResponse():
            message = pb.WriteResponse(request_id=1, append=outcome)
        case pb.CreateResponse():
            message = pb.WriteResponse(request_id=1, create=outcome)
        case pb.DeleteResponse():
            message = pb.WriteResponse(request_id=1, delete=outcome)
        case pb.ReplaceMetadataResponse():
            message = pb.WriteResponse(request_id=1, replace_metadata=outcome)
        case pb.RenewLeaseResponse():
            message = pb.WriteResponse(request_id=1, renew_lease=outcome)
        case pb.Error():
            message = pb.WriteResponse(request_id=1, error=outcome)
    return codec.decode_write(pb.WriteResponse.FromString(message.SerializeToString()))


def round_trip_write(outcome: streams_wire.EncodedOutcome) -> o.Outcome | BadRequest | ClusterError:
    result = round_trip_to_sdk(outcome)
    if isinstance(result, DurableStreamError):
        return convert.to_write_failure(result)
    return convert.to_outcome(result)


def to_sdk_error(error: pb.Error) -> DurableStreamError:
    """Return the exception that the SDK raises when a read fails with this error."""
    status_ = getattr(grpc.StatusCode, grpc_status.GRPC_STATUS_NAMES[error.code])
    return decode_status(
        "n:1", AioRpcError(status_, Metadata(), Metadata((ERROR_TRAILER, error.SerializeToString())), error.message)
    )


def http_response(result: object, location: bytes, append: Append | None) -> Response:
    """Return the HTTP response for a write result, as the HTTP API builds it."""
    if isinstance(result, BadRequest):
        return responses.bad_request(result)
    if isinstance(result, ClusterError):
        plain = append is not None and append.producer is None and bool(append.body)
        return responses.from_error(result, append.producer if append is not None else None, plain_append=plain)
    return responses.from_outcome(result, location, append)  # type: ignore[arg-type]


APPENDS = st.builds(
    Append,
    st.just("s"),
    st.just("text/plain"),
    st.sampled_from([b"", b"body"]),
    st.booleans(),
    st.none() | SEQS,
    st.none() | st.builds(Producer, st.just("me"), NUMBERS, NUMBERS),
    st.none() | OFFSETS,
)
CONTEXT = {"location": st.sampled_from([b"", b"http://h/v1/stream/s"]), "append": st.none() | APPENDS}


@given(outcome=st.one_of([*SUCCESSES.values(), *WRITE_REJECTIONS.values()]), **CONTEXT)
def test_outcome_round_trips(outcome: o.Outcome, location: bytes, append: Append | None) -> None:
    result = round_trip_write(streams_wire.encode_outcome(outcome))
    if isinstance(outcome, o.ForkRejected):  # The SDK reports this as an invalid request.
        assert isinstance(result, BadRequest)
        assert (result.field, result.rule) == (outcome.field, outcome.rule)
    else:
        assert result == outcome
        assert type(result) is type(outcome)
    assert http_response(result, location, append) == responses.from_outcome(outcome, location, append)


@given(error=st.one_of([*CLUSTER_ERRORS.values()]), **CONTEXT)
def test_cluster_error_round_trips(error: ClusterError, location: bytes, append: Append | None) -> None:
    sent = grpc_status.encode_cluster_error(error)
    result = round_trip_write(sent)
    assert isinstance(result, ClusterError)
    assert (result.maybe_applied, str(result)) == (error.maybe_applied, str(error))
    assert http_response(result, location, append) == http_response(error, location, append)
    with pytest.raises(ClusterError) as read_error:
        convert.to_read_rejection(to_sdk_error(sent))
    assert responses.from_error(read_error.value) == responses.from_error(error)
    with pytest.raises(ClusterError) as head_failure:
        convert.to_head_rejection(to_sdk_error(sent))
    assert responses.from_error(head_failure.value) == responses.from_error(error)


@given(error=BAD_REQUESTS, append=st.none() | APPENDS)
def test_bad_request_round_trips(error: BadRequest, append: Append | None) -> None:
    sent = grpc_status.encode_bad_request(error)
    result = round_trip_write(sent)
    assert isinstance(result, BadRequest)
    assert (result.field, result.rule, result.code) == (error.field, error.rule, error.code)
    assert http_response(result, b"", append) == responses.bad_request(error)
    for read in (convert.to_read_rejection, convert.to_head_rejection):
        with pytest.raises(BadRequest) as read_error:
            read(to_sdk_error(sent))
        assert responses.bad_request(read_error.value) == responses.bad_request(error)


@given(rejected=st.one_of([*READ_REJECTIONS.values()]))
def test_read_rejection_round_trips(rejected: ReadRejected) -> None:
    result = convert.to_read_rejection(to_sdk_error(grpc_status.encode_read_rejection(rejected)))
    assert result == rejected
    assert type(result) is type(rejected)
    assert responses.from_read_rejection(result) == responses.from_read_rejection(rejected)
    if isinstance(rejected, o.NotFound | o.SoftDeleted):
        head_failure = convert.to_head_rejection(to_sdk_error(grpc_status.encode_read_rejection(rejected)))
        assert type(head_failure) is type(rejected)


@pytest.mark.parametrize("kind", [errors.Overloaded, errors.OverQuota])
def test_quota_error_stays_distinct_from_backpressure(kind: type[errors.Overloaded]) -> None:
    assert type(round_trip_write(grpc_status.encode_cluster_error(kind("rejected", 60)))) is kind


@pytest.mark.parametrize("code", grpc.StatusCode)
def test_plain_grpc_status_becomes_cluster_error(code: grpc.StatusCode) -> None:
    """A status from a proxy or from gRPC itself becomes an error that does not claim a possible write."""
    failure = decode_status("n:1", AioRpcError(code, Metadata(), Metadata(), "status details"))
    for converted in (convert.to_write_failure(failure), convert.to_cluster_error(failure)):
        assert isinstance(converted, ClusterError)
        assert "status details" in str(converted)
        assert not converted.maybe_applied
    with pytest.raises(ClusterError):
        convert.to_read_rejection(failure)


@pytest.mark.parametrize("maybe_applied", [False, True])
@pytest.mark.parametrize("retryable", [False, True])
def test_unknown_error_code_is_classified_by_its_flags(retryable: bool, maybe_applied: bool) -> None:
    error = pb.Error(message="news", retryable=retryable, maybe_applied=maybe_applied and not retryable)
    error.code = 99  # type: ignore[assignment]
    result = round_trip_write(error)
    assert isinstance(result, ClusterError)
    assert result.maybe_applied is error.maybe_applied
    assert type(round_trip_write(pb.Error(code=pb.Error.OVERLOADED))) is errors.Overloaded
    assert isinstance(convert_empty_response(), errors.OutcomeUnknown)


def convert_empty_response() -> object:
    return convert.to_write_failure(codec.decode_write(pb.WriteResponse(request_id=1)))  # type: ignore[arg-type]


# --- Pages and stream metadata.

PAGES = st.builds(
    Page,
    stream_id=TEXTS,
    content_type=st.shared(TYPES, key="type"),
    is_json=st.shared(TYPES, key="type").map(is_json),
    start=OFFSETS,
    next=OFFSETS,
    records=st.lists(st.binary(min_size=1), max_size=3).map(lambda bodies: [merged_record(*bodies)] if bodies else []),
    up_to_date=st.booleans(),
    closed=st.booleans(),
    ttl_s=TTLS,
    expires_at_ms=EXPIRY_TIMES,
    encoded=st.builds(dict),
    lag_bytes=NUMBERS,
    after_cr=st.booleans(),
    compacted_upto=NUMBERS,
)


@given(PAGES)
def test_page_round_trips(page: Page) -> None:
    page.encoded["sse"] = b"cached by another process"
    sent = pb.Page.FromString(streams_wire.encode_page(page).SerializeToString())
    result = convert.to_page(codec.decode_page(sent))
    assert result.bodies == page.bodies
    assert not result.records or result.is_contiguous or result.end_positions == page.end_positions
    assert not result.records or not result.is_contiguous or result.records[-1].end == result.next.position
    assert replace(result, records=[]) == replace(page, records=[], encoded={})


INFO_FIELDS = TEXTS, TYPES, OFFSETS, OFFSETS, st.booleans(), TTLS, EXPIRY_TIMES, TEXTS, TEXTS
LISTED_STREAMS = st.builds(
    ListedStream,
    *INFO_FIELDS,
    lease_expired=st.booleans(),
    created_at_ms=NUMBERS,
    last_append_at_ms=EXPIRY_TIMES,
    size_bytes=NUMBERS,
    forked_from=st.none() | TEXTS,
    fork_offset=st.none() | OFFSETS,
    fork_count=NUMBERS,
)


@given(st.builds(StreamInfo, *INFO_FIELDS, st.none() | st.integers(1000, 3_600_000), st.booleans()))
def test_stream_info_round_trips(info: StreamInfo) -> None:
    head = pb.HeadResponse.FromString(streams_wire.encode_head(info).SerializeToString())
    assert convert.to_stream_info(info.path, codec.decode_head(head)) == info


@given(st.builds(Listing, st.lists(LISTED_STREAMS, max_size=3), st.none() | TEXTS))
def test_listing_round_trips(listing: Listing) -> None:
    listed = pb.ListResponse.FromString(streams_wire.encode_list(listing).SerializeToString())
    assert convert.to_listing(codec.decode_list(listed)) == listing


# --- Commands reach the node unchanged.

JSON = st.recursive(
    st.sampled_from([b"1", b"-0.0e7", b'"a,b]"', b"null", b'"\\ud800"', b"{}", b'{"a" : [1,{"b":2}] }', b"[]"]),
    lambda inner: st.lists(inner, max_size=3).map(lambda items: b" [ " + b" , ".join(items) + b" ]\n"),
)


def stored_bodies(content_type: str | None) -> st.SearchStrategy[bytes]:
    """Return a strategy for bodies in their stored form."""
    if content_type is not None and is_json(content_type):
        return JSON.map(lambda sent: encode_body(sent, content_type)).filter(bool)
    return st.binary(min_size=1)


@st.composite
def commands(draw: st.DrawFn) -> Append | Create:
    content_type = draw(TYPES)
    body = draw(st.just(b"") | stored_bodies(content_type))
    if draw(st.booleans()):
        producer = st.builds(Producer, st.text(st.characters(codec="latin-1"), min_size=1), NUMBERS, NUMBERS)
        condition = draw(st.none() | producer | OFFSETS)
        return Append(
            draw(st.sampled_from(["s", "a/b", "å ☃"])),
            content_type if body else None,
            body,
            draw(st.booleans()) or not body,
            draw(st.none() | SEQS),
            condition if isinstance(condition, Producer) else None,
            condition if isinstance(condition, Offset) else None,
            release_lease=isinstance(condition, Producer) and draw(st.booleans()),
        )
    ttl_s = draw(TTLS)
    fork = draw(st.none() | st.builds(Fork, st.just("source"), st.none() | OFFSETS, NUMBERS))
    return Create(
        "s",
        content_type,
        ttl_s,
        draw(EXPIRY_TIMES) if ttl_s is None else None,
        draw(st.booleans()),
        body,
        fork,
        owner=draw(st.none() | TEXTS),
    )


def decode_on_node(request: pb.CreateRequest, source_type: str) -> Create:
    """Decode a gateway's create request as a node does."""
    fork, owner = streams_wire.decode_fork(request, Limits()), streams_wire.decode_owner(request) or None
    return streams_wire.decode_create(request, fork, source_type, owner, Limits())


@given(st.data(), TYPES)
def test_lease_commands_round_trip(data: st.DataObject, content_type: str) -> None:
    message = data.draw(st.just(b"") | stored_bodies(content_type))
    create = Create("s", content_type, None, None, False, b"", None, lease=LeaseTerms(1500, message))
    assert decode_on_node(codec.encode_create(convert.to_create_request(create)), content_type) == create
    holder = data.draw(st.none() | st.builds(LeaseHolder, TEXTS, NUMBERS))
    for renewal in (
        RenewLease("s", holder, max_stream_id=7),
        RenewLease("s", holder, 1500, message, content_type if message else None),
    ):
        request = codec.encode_renew_lease(convert.to_renew_lease_request(renewal))
        assert streams_wire.decode_renew_lease(request, Limits()) == renewal


@given(commands(), TYPES)
def test_command_round_trips(command: Append | Create, source_type: str) -> None:
    if isinstance(command, Append):
        request = pb.AppendRequest.FromString(
            codec.encode_write(1, convert.to_append_request(command)).append.SerializeToString()
        )
        assert streams_wire.decode_append(request, Limits()) == command
        return
    sent = codec.encode_create(convert.to_create_request(command))
    message = pb.CreateRequest.FromString(sent.SerializeToString())
    assert decode_on_node(message, source_type) == command


@given(TYPES, JSON)
def test_fork_body_without_content_type_is_forwarded_verbatim(source_type: str, body: bytes) -> None:
    """The node looks up the source again and interprets the body by the source's current content type."""
    command = Create("s", None, None, None, False, body, Fork("source", None, 0))
    message = codec.encode_create(convert.to_create_request(command))
    expected = Create("s", source_type, None, None, False, encode_body(body, source_type), command.fork)
    assert decode_on_node(message, source_type) == expected


def test_json_messages_are_sent_as_array() -> None:
    sent = convert.to_append_request(Append("s", "application/json", b'1,[2],"3"', False, None, None))
    assert sent == types.AppendRequest("s", b'[1,[2],"3"]', "application/json")
    assert convert.to_append_request(Append("s", None, b"", True, None, None)).body == b""
    assert convert.to_append_request(Append("s", "application/jsonx", b"1,2", False, None, None)).body == b"1,2"
