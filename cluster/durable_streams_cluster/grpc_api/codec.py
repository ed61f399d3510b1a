"""Conversion of ``Streams`` requests to commands, and of outcomes to responses (streams.proto). No I/O.

An invalid request raises ``validation.BadRequest``.
"""

from durable_streams_cluster.api import validation
from durable_streams_cluster.api.interface import Described, From, Page
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.grpc_api.errors import rejected
from durable_streams_cluster.streams import offsets
from durable_streams_cluster.streams.commands import Append, Create, Fork, Producer
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended, Created, Deleted, Outcome, Renewed
from durable_streams_proto.v1 import streams_pb2 as pb

MOST_OWNER = 2000
"""Maximum length of an owner: a token's issuer and subject, or the name of an entry in the auth file."""
LIST_DEFAULT, LIST_MOST = 100, 1000
"""Default and maximum page size of the ``List`` RPC."""


def fork_of(request: pb.CreateRequest, limits: Limits) -> Fork | None:
    """Return the fork point of a create request, or None if it is not a fork (PROTOCOL 4.2)."""
    if not request.HasField("fork"):
        return None
    fork = request.fork
    source = validation.stream_path(fork.source, "fork.source", limits.max_path_bytes)
    at = None
    if fork.HasField("offset") and fork.offset != From.NOW.value:
        at = offsets.START if fork.offset == From.START.value else _offset(fork.offset, "fork.offset")
    return Fork(source, at, validation.integer(fork.sub_offset, "fork.sub_offset"))


def owner_of(request: pb.CreateRequest) -> str:
    """Return the owner on whose behalf a gateway creates the stream, or an empty string if there is none."""
    if len(request.owner) > MOST_OWNER:
        raise BadRequest("owner", f"is longer than {MOST_OWNER} characters")
    return request.owner


def create_of(
    request: pb.CreateRequest, fork: Fork | None, source_type: str | None, owner: str | None, limits: Limits
) -> Create:
    """Validate a create request and convert it to a command (PROTOCOL 5.1).

    See ``http_api.requests.decode_create`` for ``source_type`` and ``owner``.
    """
    validation.fits(len(request.body), limits)
    ttl_s = validation.ttl(request.ttl_s, "ttl_s") if request.HasField("ttl_s") else None
    end_ms = (
        validation.expires_at(request.expires_at_ms, "expires_at_ms") if request.HasField("expires_at_ms") else None
    )
    validation.one_end(ttl_s, end_ms, "ttl_s", "expires_at_ms")
    content_type = _content_type(request, limits)
    if request.body and content_type is None and fork is not None:
        content_type = source_type
    body = validation.record(request.body, content_type) if request.body else b""
    return Create(request.path, content_type, ttl_s, end_ms, request.closed, body, fork, owner=owner)


def append_of(request: pb.AppendRequest, limits: Limits) -> Append:
    """Validate an append request and convert it to a command (PROTOCOL 5.2, 5.3)."""
    body, content_type, producer = request.body, None, None
    if body:
        validation.fits(len(body), limits)
        content_type = _content_type(request, limits)
        if content_type is None:
            raise BadRequest("content_type", "is missing")
        body = validation.appended(body, content_type)
    elif not request.close:
        raise BadRequest("body", "must not be empty unless close is set")
    if request.HasField("producer"):
        producer = _producer(request.producer, limits)
    stream_seq = (
        validation.stream_seq(request.stream_seq, "stream_seq", limits) if request.HasField("stream_seq") else None
    )
    if_match = _offset(request.if_match, "if_match") if request.HasField("if_match") else None
    append = Append(request.path, content_type, body, request.close, stream_seq, producer, if_match)
    return validation.check_single_precondition(append, "if_match", "producer")


def place_of(text: str) -> Offset | From:
    """Parse the start offset of a read (PROTOCOL 8)."""
    if text in ("", From.START.value):
        return From.START
    if text == From.NOW.value:
        return From.NOW
    return validation.offset(text, "offset", f"must be -1, now, or an offset of this stream: {offsets.FORM}")


def limit_of(request: pb.ListRequest) -> int:
    """Validate a list request and return its page size."""
    for field in ("prefix", "after"):
        if validation.has_control_char(getattr(request, field)):
            raise BadRequest(field, "must not contain control characters")
    if request.limit > LIST_MOST:
        raise BadRequest("limit", f"must be a number from 1 to {LIST_MOST}")
    return request.limit or LIST_DEFAULT


def _content_type(request: pb.CreateRequest | pb.AppendRequest, limits: Limits) -> str | None:
    if not request.HasField("content_type"):
        return None
    return validation.content_type(request.content_type, "content_type", limits)


def _producer(producer: pb.Producer, limits: Limits) -> Producer:
    try:
        identity = producer.id.encode("latin-1")
    except UnicodeEncodeError:
        raise BadRequest("producer.id", "must contain only Latin-1 characters") from None
    return Producer(
        validation.producer_id(identity, "producer.id", limits),
        validation.integer(producer.epoch, "producer.epoch"),
        validation.integer(producer.seq, "producer.seq"),
    )


def _offset(text: str, field: str) -> Offset:
    return validation.offset(text, field, f"must be an offset issued by the stream: {offsets.FORM}")


# ----------------------------------------------------------------------------------------------------------- responses

Reply = pb.AppendResponse | pb.CreateResponse | pb.DeleteResponse | pb.Error


def reply_of(outcome: Outcome) -> Reply:
    """Convert the outcome of a write to its response or error."""
    match outcome:
        case Appended(at, closed, epoch, seq, duplicate):
            return pb.AppendResponse(
                next_offset=str(at), closed=closed, duplicate=duplicate, producer_epoch=epoch, producer_seq=seq
            )
        case Created(existed, content_type, at, closed, ttl_s, expires_at_ms):
            return pb.CreateResponse(
                existed=existed,
                content_type=content_type,
                next_offset=str(at),
                closed=closed,
                ttl_s=ttl_s,
                expires_at_ms=expires_at_ms,
            )
        case Deleted(soft):
            return pb.DeleteResponse(soft=soft)
        case Renewed():
            raise AssertionError("unexpected outcome: no RPC only renews a TTL")
        case _:
            return rejected(outcome)


def head_of(found: Described) -> pb.HeadResponse:
    """Convert stream metadata to a ``Head`` response (PROTOCOL 5.5)."""
    return pb.HeadResponse(
        content_type=found.content_type,
        first_offset=str(found.first_offset),
        next_offset=str(found.next_offset),
        closed=found.closed,
        ttl_s=found.ttl_s,
        expires_at_ms=found.expires_at_ms,
    )


def list_of(found: list[Described], limit: int) -> pb.ListResponse:
    """Convert streams, sorted by path, to a ``List`` response. A full page includes the cursor for the next one."""
    rows = [
        pb.ListedStream(
            path=each.path,
            content_type=each.content_type,
            first_offset=str(each.first_offset),
            next_offset=str(each.next_offset),
            closed=each.closed,
            ttl_s=each.ttl_s,
            expires_at_ms=each.expires_at_ms,
        )
        for each in found
    ]
    return pb.ListResponse(streams=rows, next=found[-1].path if len(found) == limit else "")


def page_of(page: Page) -> pb.Page:
    """Convert a page to protobuf (PROTOCOL 5.6)."""
    return pb.Page(
        bodies=page.bodies,
        offset=str(page.start),
        next_offset=str(page.next),
        up_to_date=page.up_to_date,
        closed=page.closed,
        content_type=page.content_type,
        stream_id=page.stream,
        lag_bytes=page.behind,
        ttl_s=page.ttl_s,
        expires_at_ms=page.expires_at_ms,
        after_cr=page.after_cr,
        generation_starts=map(str, page.eras),
        compacted_bytes=page.compacted,
        end_positions=() if page.is_whole else page.ends,
    )
