"""Round-trip tests: outcomes, pages and errors reach a gateway or the SDK without losing information."""

from collections.abc import Mapping
from typing import Any, get_args

import grpc
import pytest
from grpc.aio import AioRpcError, Metadata
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from durable_streams_client.errors import BadRequestError, DurableStreamError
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
from durable_streams_cluster.api.validation import INVALID_JSON, TOO_LARGE, BadRequest
from durable_streams_cluster.common import errors
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.limits import MAX_SAFE_INTEGER, MAX_TTL_S
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry
from durable_streams_cluster.grpc_api import codec as streams_wire
from durable_streams_cluster.grpc_api import errors as grpc_status
from durable_streams_cluster.grpc_api.runner import ERROR_TRAILER
from durable_streams_cluster.http_api import responses
from durable_streams_cluster.routing.messages import decode_result, encode_result
from durable_streams_cluster.streams import outcomes as o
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
    o.Trimmed: st.builds(o.Trimmed, OFFSETS),
    o.LifetimeSet: st.builds(o.LifetimeSet, TEXTS),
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
    errors.Overloaded: st.builds(errors.Overloaded, st.sampled_from(Limit), TEXTS, SECONDS),
    errors.StorageFull: st.builds(errors.StorageFull, TEXTS, SECONDS),
} | {
    kind: st.builds(kind, TEXTS)
    for kind in [
        errors.Unavailable,
        errors.Overtaken,
        errors.OverQuota,
        errors.DataLoss,
        errors.ShuttingDown,
        errors.UnknownFormat,
        errors.UpgradeIncomplete,
        errors.WrongShard,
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


def over_link(result: object) -> object:
    return decode_result(*encode_result(result))


def to_sdk_error(error: pb.Error) -> DurableStreamError:
    """Return the exception that the SDK raises when a call fails with this error."""
    status_ = getattr(grpc.StatusCode, grpc_status.GRPC_STATUS_NAMES[error.code])
    return decode_status(
        "n:1", AioRpcError(status_, Metadata(), Metadata((ERROR_TRAILER, error.SerializeToString())), error.message)
    )


@given(st.one_of([*CLUSTER_ERRORS.values()]))
def test_cluster_error_round_trips(error: ClusterError) -> None:
    result = over_link(error)
    assert isinstance(result, ClusterError)
    assert (result.maybe_applied, str(result)) == (error.maybe_applied, str(error))
    assert isinstance(result, errors.OverQuota) == isinstance(error, errors.OverQuota)
    assert responses.from_error(result) == responses.from_error(error)
    in_sdk = to_sdk_error(grpc_status.encode_error(error, LimitRegistry()))
    assert (in_sdk.maybe_applied, str(in_sdk)) == (error.maybe_applied, str(error))
    assert (in_sdk.code == "quota_exceeded") == isinstance(error, errors.OverQuota)


@given(BAD_REQUESTS)
def test_bad_request_round_trips(error: BadRequest) -> None:
    result = over_link(error)
    in_sdk = to_sdk_error(grpc_status.encode_error(error, LimitRegistry()))
    assert isinstance(result, BadRequest)
    assert (result.field, result.rule, result.code) == (error.field, error.rule, error.code)
    assert isinstance(in_sdk, BadRequestError)
    assert (in_sdk.field, str(in_sdk), in_sdk.code) == (error.field, f"{error.field} {error.rule}", error.code)


@pytest.mark.parametrize("code", grpc.StatusCode)
def test_plain_grpc_status_becomes_sdk_error(code: grpc.StatusCode) -> None:
    """A status from a proxy or from gRPC itself becomes an error that does not claim a possible write."""
    converted = decode_status("n:1", AioRpcError(code, Metadata(), Metadata(), "status details"))
    assert "status details" in str(converted)
    assert not converted.maybe_applied


@pytest.mark.parametrize("maybe_applied", [False, True])
@pytest.mark.parametrize("retryable", [False, True])
def test_unknown_error_code_is_classified_by_its_flags(retryable: bool, maybe_applied: bool) -> None:
    error = pb.Error(message="news", retryable=retryable, maybe_applied=maybe_applied and not retryable)
    error.code = 99  # type: ignore[assignment]
    assert codec.decode_error(error).maybe_applied is error.maybe_applied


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
def test_page_round_trips_without_its_cached_encodings(page: Page) -> None:
    page.encoded["sse"] = b"cached by another process"
    assert over_link(page) == replace(page, encoded={})


INFO_FIELDS = TEXTS, TEXTS, TYPES, OFFSETS, OFFSETS, st.booleans(), TTLS, EXPIRY_TIMES, TEXTS, TEXTS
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
    shard=st.none() | st.integers(0, 255),
)


@given(
    st.one_of([*SUCCESSES.values(), *WRITE_REJECTIONS.values(), *READ_REJECTIONS.values()])
    | st.builds(StreamInfo, *INFO_FIELDS, st.none() | st.integers(1000, 3_600_000), st.booleans())
    | st.builds(Listing, st.lists(LISTED_STREAMS, max_size=3), st.none() | TEXTS)
)
def test_result_round_trips(result: object) -> None:
    received = over_link(result)
    assert (type(received), received) == (type(result), result)
