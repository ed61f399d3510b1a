"""Pure conversions of server commands to SDK requests, and of SDK results and errors to outcomes and pages.

The gateway builds its HTTP responses from the converted values. A conversion must therefore cover every case and keep
every detail of an outcome, or the client will not receive that detail.
"""

import math
from itertools import accumulate

from durable_streams_client import errors, types
from durable_streams_cluster.api.interface import (
    BadOffset,
    ListedStream,
    Listing,
    OffsetGone,
    OffsetSentinel,
    Page,
    ReadRejected,
    ReadStart,
    Since,
    StreamInfo,
    Tail,
)
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import (
    ClusterError,
    OutcomeUnknown,
    Overloaded,
    OverQuota,
    StorageFull,
    Unavailable,
)
from durable_streams_cluster.streams import offsets
from durable_streams_cluster.streams.commands import Append, Create, RenewLease, ReplaceMetadata
from durable_streams_cluster.streams.metadata import is_json
from durable_streams_cluster.streams.outcomes import (
    Appended,
    ConfigMismatch,
    Created,
    Deleted,
    ForkSourceDeleted,
    ForkSourceMissing,
    LeaseExpired,
    LeaseNotHeld,
    LeaseRenewed,
    MetadataReplaced,
    MetadataVersionMismatch,
    NotFound,
    OffsetMismatch,
    Outcome,
    ProducerBadStart,
    ProducerFenced,
    ProducerGap,
    SeqRegression,
    SoftDeleted,
    StreamClosed,
    StreamFull,
    TooManyLeases,
    TypeMismatch,
)
from durable_streams_cluster.streams.view import Record

Result = types.AppendResult | types.CreateResult | types.RenewLeaseResult | bool | str
"""The SDK's result of an append, a create, a lease renewal, a delete or a metadata replacement."""


def to_append_request(command: Append) -> types.AppendRequest:
    """Convert an append command to an SDK request.

    The command holds JSON messages as a comma-separated list. The request wraps them in a JSON array.
    """
    producer = command.producer
    return types.AppendRequest(
        command.path,
        _to_request_body(command.body, command.content_type),
        command.content_type,
        command.close,
        command.stream_seq,
        types.ProducerBatch(producer.id, producer.epoch, producer.seq) if producer is not None else None,
        str(command.if_match) if command.if_match is not None else None,
        command.max_stream_id,
        command.release_lease,
    )


def to_create_request(command: Create) -> types.CreateRequest:
    """Convert a create command to an SDK request."""
    fork = command.fork
    fork_offset = str(fork.offset) if fork is not None and fork.offset is not None else None
    lease = None
    if (terms := command.lease) is not None:
        lease = types.LeaseTerms(terms.duration_ms, _to_request_body(terms.final_message, command.content_type))
    return types.CreateRequest(
        command.path,
        command.content_type,
        command.ttl_s,
        command.expires_at_ms,
        command.closed,
        _to_request_body(command.body, command.content_type),
        types.Fork(fork.source, fork_offset, fork.sub_offset) if fork is not None else None,
        command.owner or "",
        command.user_metadata,
        lease,
    )


def to_renew_lease_request(command: RenewLease) -> types.RenewLeaseRequest:
    """Convert a lease renewal to an SDK request."""
    holder, message = command.holder, command.final_message
    return types.RenewLeaseRequest(
        command.path,
        types.LeaseHolder(holder.producer_id, holder.epoch) if holder is not None else None,
        command.duration_ms,
        _to_request_body(message, command.content_type) if message is not None else None,
        command.content_type,
        command.max_stream_id,
    )


def to_replace_metadata_request(command: ReplaceMetadata) -> types.ReplaceMetadataRequest:
    """Convert a metadata replacement to an SDK request."""
    return types.ReplaceMetadataRequest(command.path, command.user_metadata, command.if_match)


def _to_request_body(body: bytes, content_type: str | None) -> bytes:
    return b"[%b]" % body if body and content_type is not None and is_json(content_type) else body


def to_read_request(at: ReadStart, limit: int | None) -> tuple[types.Offset, types.ReadBounds]:
    """Convert the start position and the limit of a read to the SDK's offset and bounds."""
    match at:
        case Tail(count, before):
            return types.START, types.ReadBounds(
                tail=count, before=None if before is None else str(before), limit=limit
            )
        case Since(unix_ms):
            return types.START, types.ReadBounds(since_ms=unix_ms, limit=limit)
        case _:
            return at.value if isinstance(at, OffsetSentinel) else str(at), types.ReadBounds(limit=limit)


def to_outcome(result: Result) -> Outcome | OutcomeUnknown:
    """Convert the result of a successful write to an outcome.

    If the SDK resent a producer's first batch and the node reports a duplicate, then either the first attempt or an
    earlier run of that producer stored it. Only the client can determine which, so it gets ``OutcomeUnknown``, as if a
    node's response had been lost.
    """
    match result:
        case types.AppendResult():
            if result.duplicate and result.resent and result.producer_seq == 0:
                return OutcomeUnknown("an earlier attempt got no response and may have stored this batch")
            next_offset = offsets.parse(result.next_offset)
            return Appended(next_offset, result.closed, result.producer_epoch, result.producer_seq, result.duplicate)
        case types.CreateResult():
            next_offset = offsets.parse(result.next_offset)
            return Created(
                result.existed, result.content_type, next_offset, result.closed, result.ttl_s, result.expires_at_ms
            )
        case types.RenewLeaseResult():
            return LeaseRenewed(result.duration_ms)
        case bool():
            return Deleted(result)
        case str():
            return MetadataReplaced(result)


def to_write_failure(error: errors.DurableStreamError) -> Outcome | BadRequest | ClusterError:
    """Convert the error of a failed write to a rejection outcome, a ``BadRequest`` or a ``ClusterError``."""
    match error:
        # Definitive even after a resend: a batch that an earlier attempt stored would be a duplicate, not a gap.
        case errors.SequenceGapError():
            if error.epoch:
                return ProducerBadStart(error.epoch, error.received_seq)
            return ProducerGap(error.expected_seq, error.received_seq)
        case errors.StreamNotFoundError():
            return _to_missing_stream(error)
        case errors.StreamExistsError():
            return ConfigMismatch(error.field)
        case errors.StreamClosedError():
            return StreamClosed(offsets.parse(error.offset))
        case errors.ContentTypeMismatchError():
            return TypeMismatch(error.content_type)
        case errors.SeqConflictError():
            return SeqRegression(error.last)
        case errors.OffsetMismatchError():
            return OffsetMismatch(offsets.parse(error.offset))
        case errors.MetadataVersionMismatchError():
            return MetadataVersionMismatch()
        case errors.StreamFullError():
            return StreamFull(error.max_bytes)
        case errors.ProducerFencedError():
            return ProducerFenced(error.epoch)
        case errors.LeaseExpiredError():
            return LeaseExpired(offsets.parse(error.offset), error.closed)
        case errors.LeaseNotHeldError():
            return LeaseNotHeld()
        case errors.TooManyLeasesError():
            return TooManyLeases(error.max_leases)
        case errors.ForkSourceError():
            return ForkSourceDeleted() if error.code == "source_deleted" else ForkSourceMissing()
        case errors.BadRequestError():
            return to_bad_request(error)
        case _:
            return to_cluster_error(error)


def to_read_rejection(error: errors.DurableStreamError) -> ReadRejected:
    """Convert the error of a failed read to a read rejection (PROTOCOL 5.6, 8).

    Raises:
        BadRequest: The request is invalid.
        ClusterError: The cluster cannot serve the request now.
    """
    match error:
        case errors.StreamNotFoundError():
            return _to_missing_stream(error)
        case errors.RetentionGoneError():
            return OffsetGone(offsets.parse(error.offset))
        case errors.BadRequestError(field="offset"):
            return BadOffset()
        case _:
            raise to_exception(error) from error


def to_head_rejection(error: errors.DurableStreamError) -> NotFound | SoftDeleted:
    """Convert the error of a failed head request to the outcome for a missing or deleted stream.

    Raises:
        BadRequest: The request is invalid.
        ClusterError: The cluster cannot serve the request now.
    """
    if isinstance(error, errors.StreamNotFoundError):
        return _to_missing_stream(error)
    raise to_exception(error) from error


def to_exception(error: errors.DurableStreamError) -> BadRequest | ClusterError:
    """Convert an SDK error that has no corresponding outcome to the exception to raise."""
    return to_bad_request(error) if isinstance(error, errors.BadRequestError) else to_cluster_error(error)


def _to_missing_stream(error: errors.StreamNotFoundError) -> NotFound | SoftDeleted:
    return SoftDeleted() if isinstance(error, errors.StreamDeletedError) else NotFound()


def to_bad_request(error: errors.BadRequestError) -> BadRequest:
    """Convert a node's rejection of an invalid request to a ``BadRequest``.

    A request can pass the gateway's validation and fail the node's, for example if the gateway's size limit is higher.
    """
    field = error.field or "request"
    return BadRequest(field, str(error).removeprefix(field).strip(), error.code)


def to_cluster_error(error: errors.DurableStreamError) -> ClusterError:
    """Convert a failure of the cluster, or of the connection to it, to a ``ClusterError``."""
    match error:
        case errors.StorageFullError():
            return StorageFull(str(error), math.ceil(error.retry_after_s))
        case errors.OverloadedError(is_over_quota=True):
            return OverQuota(str(error), math.ceil(error.retry_after_s))
        case errors.OverloadedError():
            return Overloaded(str(error), math.ceil(error.retry_after_s))
        case errors.OutcomeUnknownError():
            return OutcomeUnknown(str(error))
        case errors.AuthenticationError() | errors.PermissionDeniedError():
            return Unavailable(f"the cluster rejected this gateway's token: {error}; nothing was stored")
        case _ if error.maybe_applied:
            return OutcomeUnknown(str(error))
        case _:
            return Unavailable(str(error))


def to_page(page: types.Page) -> Page:
    """Convert an SDK page to a server page."""
    next_offset = offsets.parse(page.next_offset)
    return Page(
        stream_id=page.stream_id,
        content_type=page.content_type,
        is_json=page.is_json,
        start=offsets.parse(page.offset),
        next=next_offset,
        records=_to_records(page, next_offset.position),
        up_to_date=page.up_to_date,
        closed=page.closed,
        ttl_s=page.ttl_s,
        expires_at_ms=page.expires_at_ms,
        encoded={},
        lag_bytes=page.lag_bytes or 0,
        after_cr=page.after_cr,
        generation_starts=tuple(map(offsets.parse, page.generation_starts)),
        compacted_upto=page.compacted_upto,
        at_start=page.at_start,
    )


def _to_records(page: types.Page, end: int) -> list[Record]:
    """Return a page's appends as a single record, or as one record each if compaction left gaps between them."""
    if not page.bodies:
        return []
    if page.end_positions:
        return [Record(end, body) for end, body in zip(page.end_positions, page.bodies, strict=True)]
    if len(page.bodies) == 1:
        return [Record(end, page.bodies[0])]
    return [Record(end, b"".join(page.bodies), tuple(accumulate(map(len, page.bodies[:-1]))))]


def to_stream_info(path: str, head: types.HeadResult) -> StreamInfo:
    """Convert the SDK's result of a head request to the server's."""
    return StreamInfo(
        path,
        head.content_type,
        offsets.parse(head.first_offset),
        offsets.parse(head.offset),
        head.closed,
        head.ttl_s,
        head.expires_at_ms,
        head.metadata_json,
        head.metadata_version,
        round(head.lease_duration_s * 1000) if head.lease_duration_s is not None else None,
        head.lease_expired,
    )


def to_listing(listing: types.Listing) -> Listing:
    """Convert the SDK's page of a listing to the server's."""
    streams = [
        ListedStream(
            stream.path,
            stream.content_type,
            offsets.parse(stream.first_offset),
            offsets.parse(stream.next_offset),
            stream.closed,
            stream.ttl_s,
            stream.expires_at_ms,
            stream.metadata_json,
            stream.metadata_version,
            lease_expired=stream.lease_expired,
            created_at_ms=stream.created_at_ms,
            last_append_at_ms=stream.last_append_at_ms,
            size_bytes=stream.size_bytes,
            forked_from=stream.forked_from,
            fork_offset=offsets.parse(stream.fork_offset) if stream.fork_offset is not None else None,
            fork_count=stream.fork_count,
        )
        for stream in listing.streams
    ]
    return Listing(streams, listing.next)
