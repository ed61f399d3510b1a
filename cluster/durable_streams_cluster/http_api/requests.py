"""Decoding of HTTP requests into commands and reads for the stream service (PROTOCOL 5, 8). Pure and strict.

An invalid request raises ``BadRequest`` before anything is stored.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from urllib.parse import parse_qsl, unquote_plus

import msgspec

from durable_streams_cluster.api import validation
from durable_streams_cluster.api.interface import OffsetSentinel, ReadStart, Since, Tail
from durable_streams_cluster.api.validation import DEFAULT_LIST_LIMIT, MAX_LIST_LIMIT, BadRequest
from durable_streams_cluster.auth.principal import UNRESTRICTED_PRINCIPAL, Principal
from durable_streams_cluster.common.limits import RESERVED_PREFIX, Limits
from durable_streams_cluster.http_api import event_source, paths
from durable_streams_cluster.http_api import headers as h
from durable_streams_cluster.http_api.headers import Headers
from durable_streams_cluster.streams import offsets
from durable_streams_cluster.streams.commands import (
    Append,
    Create,
    Fork,
    LeaseTerms,
    RenewLease,
    ReplaceMetadata,
    SetLifetime,
    Trim,
)
from durable_streams_cluster.streams.offsets import Offset

_RARE_APPEND_HEADERS = frozenset(
    {b"if-match", b"stream-expected-id", b"stream-expected-offset", b"stream-closed", b"stream-lease", b"stream-seq"}
)
"""Headers of ``decode_append`` that most appends lack. One check for all is cheaper than parsing each."""

_LEASE_TERMS_HEADERS = ("Stream-Lease-Duration", "Stream-Lease-Final-Message")
_UNSUPPORTED_PATCH_HEADERS = ("Stream-TTL", "Stream-Expires-At", "Stream-Closed")
"""Headers that a client could expect a PATCH to honour. Ignoring them would report a success that did not happen."""

RANGE_PARAMETERS = ("tail", "tail_bytes", "before", "since", "limit")
"""The query parameters that select a part of a stream (a protocol extension)."""
BATCH_VIEW = "batch"
_READ_PARAMETERS = frozenset(
    {"offset", "live", "cursor", "view", "max_bytes", "paged", "data_encoding", "lastEventId", *RANGE_PARAMETERS}
)
_COUNT = re.compile(r"0|[1-9][0-9]{0,8}")

ACCESS_TOKEN_PARAMETER = "access_token"  # noqa: S105  # A parameter name, not a secret.
"""The token query parameter, for readers that cannot set headers: EventSource, images, links (RFC 6750 section 2.3)."""


class ReadMode(Enum):
    """The ``live`` parameter."""

    CATCH_UP = "catch-up"
    LONG_POLL = "long-poll"
    SSE = "sse"


_READ_MODES: Mapping[str | None, ReadMode] = {
    None: ReadMode.CATCH_UP,
    "false": ReadMode.CATCH_UP,
    "long-poll": ReadMode.LONG_POLL,
    "sse": ReadMode.SSE,
}


class ReadRequest(msgspec.Struct, frozen=True):
    """A decoded GET request for a stream."""

    at: ReadStart
    live: ReadMode
    cursor: str | None
    if_none_match: bytes | None
    principal: Principal = UNRESTRICTED_PRINCIPAL
    view: str | None = None
    """The name of the read view to return instead of the stream's messages (see ``extensions``)."""
    is_private: bool = False
    """Whether shared caches must not store the response: the request has credentials, possibly for a reverse proxy."""
    accept_encoding: bytes | None = None
    is_event_source: bool = False
    """Whether the client reconnects by itself, as a browser's ``EventSource`` does."""
    start_field: str = "offset"
    """The parameter or header that error responses name as the source of ``at``."""
    has_seen_close: bool = False
    """Whether Last-Event-ID is the ID of a closing event."""
    limit: int | None = None
    """The number of messages at which each page ends."""
    is_paged: bool = False
    """Whether the response to a catch-up read holds only one page."""
    wants_base64: bool = False
    """Whether an SSE read encodes text like binary data."""
    reports_stream_id: bool = False
    """Whether the response to a catch-up read has the Stream-Id header."""
    allows_duplicates: bool = False
    """Whether a catch-up read may return data from after its Stream-Next-Offset, which the client then reads again."""
    max_bytes: int = 0
    """The page size of the batch view, or 0 for the default."""

    @property
    def reports_start(self) -> bool:
        """Whether the response says where it begins. Responses to reads of the base protocol do not."""
        return self.limit is not None or isinstance(self.at, (Tail, Since))


class ListRequest(msgspec.Struct, frozen=True):
    """A decoded request to list streams."""

    prefix: str
    after: str
    limit: int
    forks_of: str = ""
    descending: bool = False


def decode_fork(headers: Headers, roots: Iterable[bytes], limits: Limits) -> Fork | None:
    """Decode the fork headers of a PUT (PROTOCOL 4.2). ``roots`` are the mount points; see ``source_path``."""
    source = headers.get(b"stream-forked-from")
    sub_offset = h.integer(headers, b"stream-fork-sub-offset", "Stream-Fork-Sub-Offset")
    if source is None:
        _reject_headers(headers, ("Stream-Fork-Offset", "Stream-Fork-Sub-Offset"), "requires Stream-Forked-From")
        return None
    return Fork(paths.source_path(source, roots, limits.max_path_bytes), h.fork_offset(headers), sub_offset or 0)


def decode_create(
    path: str,
    headers: Headers,
    body: bytes,
    fork: Fork | None,
    source_type: str | None,
    owner: str | None,
    limits: Limits,
) -> Create:
    """Decode a PUT request (PROTOCOL 5.1, 4.2).

    Args:
        path: The decoded stream path.
        headers: The request headers, by lower-case name.
        body: The initial content, possibly empty.
        fork: The result of ``decode_fork``.
        source_type: The current content type of the fork's source. Needed for data without a Content-Type.
        owner: The owner of the new stream.
        limits: The request limits.
    """
    ttl_s = h.ttl(headers)
    expires_at_ms = h.expires_at(headers)
    validation.check_single_expiry(ttl_s, expires_at_ms, "Stream-TTL", "Stream-Expires-At")
    content_type = h.content_type(headers, limits)
    if has_data(headers, body) and content_type is None and fork is not None:
        # Pin the type in the command. If the source is replaced concurrently, the body then cannot end up in a stream
        # of a different type.
        content_type = source_type
    return Create(
        path=path,
        content_type=content_type,
        ttl_s=ttl_s,
        expires_at_ms=expires_at_ms,
        closed=h.is_closed(headers),
        body=validation.encode_body(body, content_type) if body else b"",
        fork=fork,
        owner=owner,
        user_metadata=h.user_metadata(headers),
        lease=_decode_stream_lease(headers, content_type),
    )


def has_data(headers: Headers, body: bytes) -> bool:
    """Return whether a PUT carries initial content or a final message, whose format depends on the content type."""
    return bool(body) or b"stream-lease-final-message" in headers


def _decode_stream_lease(headers: Headers, content_type: str | None) -> LeaseTerms | None:
    _reject_headers(headers, ["Stream-Lease"], "is not supported on PUT; send Stream-Lease-Duration for a stream lease")
    duration_ms = h.lease_duration(headers)
    if duration_ms is None:
        _reject_headers(headers, _LEASE_TERMS_HEADERS, "requires Stream-Lease-Duration")
        return None
    if h.is_closed(headers):
        raise BadRequest("Stream-Lease-Duration", "and Stream-Closed are mutually exclusive")
    message = h.final_message(headers) or b""
    return LeaseTerms(duration_ms, validation.encode_final_message(message, content_type, "Stream-Lease-Final-Message"))


def has_body(headers: Headers) -> bool:
    """Return whether the headers announce a request body."""
    return b"transfer-encoding" in headers or headers.get(b"content-length", b"0") != b"0"


def is_heartbeat(headers: Headers) -> bool:
    """Return whether a PATCH request with Stream-Lease only renews a lease."""
    return headers[b"stream-lease"] == b"renew" and not (has_body(headers) or b"stream-lease-final-message" in headers)


def decode_renew_lease(path: str, headers: Headers, body: bytes, limits: Limits) -> RenewLease:
    """Decode a PATCH request with Stream-Lease (a protocol extension). The body is the new final message."""
    unsupported = (*_UNSUPPORTED_PATCH_HEADERS, "Stream-Metadata")
    _reject_headers(headers, unsupported, "cannot be combined with Stream-Lease on PATCH")
    action = headers[b"stream-lease"]
    holder = h.lease_holder(headers, limits)
    duration_ms = h.lease_duration(headers)
    if action not in (b"acquire", b"renew"):
        raise BadRequest("Stream-Lease", "must be acquire or renew on PATCH; release a lease with POST")
    if action == b"acquire" and holder is None:
        raise BadRequest("Producer-Id", "is required to acquire a lease; create a stream lease with PUT")
    if (action == b"acquire") != (duration_ms is not None):
        raise BadRequest("Stream-Lease-Duration", "is required with Stream-Lease: acquire, and not allowed with renew")
    message = h.final_message(headers)
    field = "Stream-Lease-Final-Message"
    content_type = None
    if body:
        if message is not None:
            raise BadRequest(field, "and a body are mutually exclusive")
        message = body
        field = "body"
    if message:
        content_type = h.content_type(headers, limits)
        if content_type is None:
            raise BadRequest("Content-Type", "is required with a final message")
        message = validation.encode_final_message(message, content_type, field)
    return RenewLease(
        path, holder, duration_ms, message, content_type, expected_stream_id=h.expected_stream_id(headers)
    )


def _reject_headers(headers: Headers, names: Iterable[str], rule: str) -> None:
    for name in names:
        if name.lower().encode() in headers:
            raise BadRequest(name, rule)


def decode_replace_metadata(path: str, headers: Headers) -> ReplaceMetadata:
    """Decode a PATCH request that only replaces the user metadata (a protocol extension)."""
    _reject_headers(headers, _LEASE_TERMS_HEADERS, "requires Stream-Lease on PATCH")
    if has_body(headers):
        raise BadRequest("body", "must be empty on PATCH; send the JSON object in the Stream-Metadata header")
    _reject_headers(headers, _UNSUPPORTED_PATCH_HEADERS, "is not supported on PATCH")
    user_metadata = h.user_metadata(headers)
    if user_metadata is None:
        raise BadRequest("Stream-Metadata", "or a lifetime is required on PATCH; send {} to clear the metadata")
    return ReplaceMetadata(path, user_metadata, h.metadata_if_match(headers))


def decode_set_lifetime(path: str, headers: Headers, now_ms: int) -> SetLifetime:
    """Decode a PATCH request with Stream-TTL or Stream-Expires-At (a protocol extension)."""
    _reject_headers(headers, (*_LEASE_TERMS_HEADERS, "Stream-Closed"), "cannot be combined with a lifetime on PATCH")
    if has_body(headers):
        raise BadRequest("body", "must be empty with a lifetime on PATCH")
    is_removed = headers.get(b"stream-ttl") == b"none"
    ttl_s = None if is_removed else h.ttl(headers)
    expires_at_ms = h.expires_at(headers)
    validation.check_single_expiry(0 if is_removed else ttl_s, expires_at_ms, "Stream-TTL", "Stream-Expires-At")
    command = SetLifetime(
        path,
        ttl_s,
        expires_at_ms,
        h.user_metadata(headers),
        h.metadata_if_match(headers),
        expected_stream_id=h.expected_stream_id(headers),
    )
    validation.check_lifetime_has_not_ended(command, now_ms, "Stream-TTL", "Stream-Expires-At")
    return command


def decode_trim(path: str, headers: Headers) -> Trim:
    """Decode a PATCH request with Stream-Trim-Before (a protocol extension)."""
    unsupported = (*_UNSUPPORTED_PATCH_HEADERS, *_LEASE_TERMS_HEADERS, "Stream-Lease", "Stream-Metadata")
    _reject_headers(headers, unsupported, "cannot be combined with Stream-Trim-Before")
    if has_body(headers):
        raise BadRequest("body", "must be empty with Stream-Trim-Before")
    return validation.parse_trim(path, headers[b"stream-trim-before"].decode("latin-1"), "Stream-Trim-Before")


def decode_append(path: str, headers: Headers, body: bytes, limits: Limits) -> Append:
    """Decode a POST request (PROTOCOL 5.2, 5.3). Only a close or a lease release may have no body."""
    producer = h.producer(headers, limits)
    if body and _RARE_APPEND_HEADERS.isdisjoint(headers) and (content_type := h.content_type(headers, limits)):
        return Append(path, content_type, validation.encode_append_body(body, content_type), False, None, producer)
    close = h.is_closed(headers)
    release_lease = b"stream-lease" in headers
    if release_lease and headers[b"stream-lease"] != b"release":
        raise BadRequest("Stream-Lease", "must be release on POST; acquire or renew a lease with PATCH")
    if release_lease and producer is None:
        raise BadRequest("Stream-Lease", "requires the producer headers; a stream lease ends when the stream is closed")
    content_type = None
    if body:
        content_type = h.content_type(headers, limits)
        if content_type is None:
            raise BadRequest("Content-Type", "is missing")
        body = validation.encode_append_body(body, content_type)
    elif not (close or release_lease):
        raise BadRequest("body", "must not be empty unless Stream-Closed is true")
    return Append(
        path,
        content_type,
        body,
        close,
        h.stream_seq(headers, limits),
        producer,
        h.expected_tail(headers),
        expected_stream_id=h.expected_stream_id(headers),
        release_lease=release_lease,
    )


def decode_read(query: bytes, headers: Headers, principal: Principal = UNRESTRICTED_PRINCIPAL) -> ReadRequest:
    """Decode a GET request (PROTOCOL 5.6-5.8). Unknown query parameters are ignored."""
    params: dict[str, str] = {}
    for parameter in query.decode("latin-1").split("&"):
        name, _, value = parameter.partition("=")
        if "%" in parameter or "+" in parameter:  # Rare, which makes this loop several times faster than parse_qsl.
            name = unquote_plus(name)
            value = unquote_plus(value)
        if name in _READ_PARAMETERS:
            if name in params:
                raise BadRequest(name, "may be given only once")
            params[name] = value
    live = _READ_MODES.get(params.get("live"))
    if live is None:
        raise BadRequest("live", "must be long-poll, sse or false")
    if params.get("paged", "true") not in ("true", "false"):
        raise BadRequest("paged", "must be true or false")
    if "data_encoding" in params and params["data_encoding"] != "base64":
        raise BadRequest("data_encoding", "must be base64")
    if "max_bytes" in params and _parse_count(params["max_bytes"]) < 0:
        raise BadRequest("max_bytes", "must be a number of bytes, with at most nine digits")
    if live is not ReadMode.CATCH_UP and "offset" not in params and "tail" not in params and "since" not in params:
        raise BadRequest("offset", "is required in live modes, unless tail or since is given")
    view = params.get("view")
    if view is not None and live is not ReadMode.CATCH_UP:
        raise BadRequest("view", "cannot be combined with a live mode")
    offset = validation.parse_read_offset(params.get("offset", "-1"))
    is_private = b"authorization" in headers or b"cookie" in headers or not principal.is_anonymous
    request = ReadRequest(
        offset,
        live,
        params.get("cursor"),
        headers.get(b"if-none-match"),
        principal,
        view,
        is_private,
        headers.get(b"accept-encoding"),
        is_paged=params.get("paged") == "true",
    )
    if view == BATCH_VIEW:
        request = _apply_batch_bounds(request, params)
    if not params.keys().isdisjoint(RANGE_PARAMETERS):
        request = _apply_range(request, offset, params)
    return _apply_sse_options(request, params, headers) if live is ReadMode.SSE else request


def _apply_batch_bounds(request: ReadRequest, params: dict[str, str]) -> ReadRequest:
    """Return the request with the bounds of its page, and remove those from ``params``."""
    limit = params.pop("limit", None)
    max_messages = None if limit is None else validation.validate_read_limit(_parse_count(limit))
    max_bytes = int(params.pop("max_bytes", "0"))
    return msgspec.structs.replace(request, limit=max_messages, max_bytes=max_bytes)


def _apply_sse_options(request: ReadRequest, params: Mapping[str, str], headers: Headers) -> ReadRequest:
    if "data_encoding" in params:
        request = msgspec.structs.replace(request, wants_base64=True)
    if b"last-event-id" not in headers and "lastEventId" in params:  # Polyfills of EventSource send a parameter.
        return _resume_event_source(request, params["lastEventId"], "lastEventId")
    if event_source.is_event_source(headers):
        return _resume_event_source(request, headers.get(b"last-event-id", b"").decode("latin-1"), "Last-Event-ID")
    return request


def _resume_event_source(request: ReadRequest, last_event_id: str, field: str) -> ReadRequest:
    """Let Last-Event-ID override the start position, because an ``EventSource`` reconnects with its original URL."""
    if not last_event_id:
        return msgspec.structs.replace(request, is_event_source=True)
    at, has_seen_close = event_source.parse_event_id(last_event_id, field)
    return msgspec.structs.replace(
        request, at=at, is_event_source=True, start_field=field, has_seen_close=has_seen_close
    )


def _apply_range(request: ReadRequest, offset: Offset | OffsetSentinel, params: Mapping[str, str]) -> ReadRequest:
    """Return the request with the start position and limit that the ``RANGE_PARAMETERS`` give."""
    if request.view is not None:
        raise BadRequest(next(filter(params.__contains__, RANGE_PARAMETERS)), "cannot be combined with view")
    tail, tail_bytes, before, since, limit = map(params.get, RANGE_PARAMETERS)
    before_rule = f"must be an offset of this stream: {offsets.FORMAT_HINT}"
    at = validation.resolve_read_start(
        offset,
        tail=None if tail is None else _parse_count(tail),
        tail_bytes=None if tail_bytes is None else _parse_count(tail_bytes),
        before=None if before is None else validation.parse_offset(before, "before", before_rule),
        # The "+" of a time zone arrives as a space unless the client has escaped it.
        since_ms=None if since is None else h.parse_time(since.replace(" ", "+"), "since"),
        is_live=request.live is not ReadMode.CATCH_UP,
    )
    max_messages = None if limit is None else validation.validate_read_limit(_parse_count(limit))
    is_paged = request.is_paged or limit is not None or before is not None
    return msgspec.structs.replace(request, at=at, limit=max_messages, is_paged=is_paged)


def _parse_count(text: str) -> int:
    """Parse a count. Return -1 if it is malformed, so that the range check reports the rule."""
    return int(text) if _COUNT.fullmatch(text) else -1


def decode_parameters(query: bytes, names: Sequence[str]) -> dict[str, str]:
    """Decode a query whose values can be paths. Each of ``names`` may occur once."""
    params: dict[str, str] = {}
    try:
        for name, value in parse_qsl(query.decode("ascii"), keep_blank_values=True, errors="strict"):
            if name == ACCESS_TOKEN_PARAMETER:
                continue
            if name not in names:
                raise BadRequest(name or "''", f"is not a parameter; use {', '.join(names[:-1])} or {names[-1]}")
            if name in params:
                raise BadRequest(name, "may be given only once")
            if validation.has_control_char(value):
                raise BadRequest(name, "must not contain control characters")  # NUL terminates a path in a storage key.
            params[name] = value
    except UnicodeDecodeError:
        raise BadRequest("query", "is not UTF-8") from None
    return params


def decode_list(query: bytes) -> ListRequest:
    """Decode ``GET /v1/stream/``, which lists streams (a protocol extension)."""
    params = decode_parameters(query, ("prefix", "after", "limit", "order", "forks_of"))
    if params.get("prefix", "").startswith(RESERVED_PREFIX):
        raise BadRequest("prefix", "begins with __ds, which is reserved for control APIs", "not_found")
    limit = params.get("limit", str(DEFAULT_LIST_LIMIT))
    if not re.fullmatch(r"[1-9][0-9]{0,3}", limit) or int(limit) > MAX_LIST_LIMIT:
        raise BadRequest("limit", f"must be a number from 1 to {MAX_LIST_LIMIT}")
    if params.get("forks_of") == "":  # A script that deletes the listed streams must not get all streams.
        raise BadRequest("forks_of", "must be the path of a stream")
    order = params.get("order", "asc")
    if order not in ("asc", "desc"):
        raise BadRequest("order", "must be asc or desc")
    return ListRequest(
        params.get("prefix", ""),
        params.get("after", ""),
        int(limit),
        params.get("forks_of", ""),
        descending=order == "desc",
    )
