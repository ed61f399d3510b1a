"""HTTP request building, and decoding of responses into SDK values and exceptions. Performs no I/O."""

import base64
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import accumulate
from typing import Any
from urllib.parse import quote, urljoin, urlsplit

from durable_streams_client import errors, types
from durable_streams_client._internal import encoding, json_text
from durable_streams_client._internal.lengths import (
    MAX_HEADER_LENGTH,
    check_length,
)
from durable_streams_client._internal.urls import redact_url
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.types import Token
from durable_streams_proto.messages import NOT_FOUND_FOR_READER

DEFAULT_BASE_PATH = "/v1/stream"
PREFIX_PATH = "__ds/prefix"
REVOKE_PATH = "__ds/revoke-tokens"
RESERVED_PREFIX = "__ds/"
"""The path prefix of the subscription API, relative to the base URL."""
WRITE_METHODS = ("POST", "PUT", "PATCH", "DELETE")
"""The methods that change state."""

MAX_HEADER_MESSAGE_BYTES = 16 * 1024
"""The largest final message that fits, as base64, into the headers of a PUT."""

_HEADER_NAME = re.compile(r"[!#$%&'*+.^_`|~0-9a-z-]+")
_HEADER_VALUE = re.compile(r"[\t\x20-\x7e\x80-\xff]*")
_OFFSET = re.compile(r"[0-9]{16}_(?P<position>[0-9]{16})")
"""An offset of this project's server: a generation and a byte position."""
_PAGE_ETAG = re.compile(rf'"[0-9a-f]+-[0-9a-f]+-[0-9a-f]+:{_OFFSET.pattern}:')
"""The stream ID and the start offset in an ETag of this project's server (PROTOCOL 5.6)."""
_MANAGED_HEADERS = ("content-type", "content-length", "transfer-encoding", "connection", "if-match")
_TYPE_MISMATCH_PREFIX = "the stream holds "
_MAX_QUOTED_CHARS = 200
"""The maximum length of a URL or a plain-text error response that an exception quotes."""

Headers = list[tuple[bytes, bytes]]
RequestHeaders = Mapping[str, str] | Callable[[], Mapping[str, str]]
"""Extra headers for every request. If this is a function, the transport calls it before each request."""


@dataclass(frozen=True, slots=True)
class Response:
    """An HTTP response. ``headers`` is keyed by lower-case name."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    resent: bool = False
    """Whether an earlier attempt of the request may have taken effect."""

    def require_header(self, name: str) -> str:
        """Return a header that the protocol requires, or raise ``DurableStreamError`` if it is missing."""
        value = self.headers.get(name)
        if value is None:
            raise DurableStreamError(
                f"the {self.status} response has no {name} header; is this the URL of a Durable Streams server?"
            )
        return value

    @property
    def closed(self) -> bool:
        """Whether the response marks the end of a closed stream (PROTOCOL 4.1)."""
        return self.headers.get("stream-closed", "").lower() == "true"


# ------------------------------------------------------------------------------------------------------------- requests


def resolve_base_url(url: str) -> str:
    """Return the base URL of streams. A URL without a path gets ``/v1/stream``, and ``/.`` names the root.

    Raises:
        ValueError: The URL has no host, or its port is invalid.
    """
    base = url.rstrip("/")
    try:
        parts = urlsplit(base)
        is_valid = bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid:
        raise ValueError("the target URL has an invalid host or port (example: http://127.0.0.1:4437)")
    if _has_dot_segment(parts.path):
        return urljoin(f"{base}/", ".").rstrip("/")
    return base if parts.path else base + DEFAULT_BASE_PATH


def _has_dot_segment(path: str) -> bool:
    return not {".", ".."}.isdisjoint(path.split("/"))


def quote_path(path: str, unescaped: str = "") -> str:
    """Percent-encode a stream path, except for slashes and the characters in ``unescaped``.

    A path of the subscription API is returned unchanged. The caller has already encoded it, because a slash in a
    subscription name must become ``%2F``.

    Raises:
        BadRequestError: The path is too long, or has a dot segment, so the URL would resolve to another resource.
    """
    check_length("path", path)
    if _has_dot_segment(path):
        raise errors.BadRequestError(f"{path!r} has a '.' or '..' segment", "path")
    return path if path.startswith(RESERVED_PREFIX) else quote(path, safe="/" + unescaped)


def common_headers(token: Token | None, headers: RequestHeaders) -> Headers:
    """Return the headers to send with every request.

    Raises:
        ValueError: A header is malformed or reserved for the protocol.
        UnavailableError: The token provider failed.
    """
    extra = headers() if callable(headers) else headers
    merged = {"authorization": f"Bearer {encoding.resolve_token(token)}"} if token is not None else {}
    merged |= {name.lower(): value for name, value in extra.items()}
    for name, value in merged.items():
        if (length := len(name) + len(value)) > MAX_HEADER_LENGTH:
            raise ValueError(f"header {name[:40]!r} has {length} characters, which is more than any server accepts")
        if not _HEADER_NAME.fullmatch(name) or not _HEADER_VALUE.fullmatch(value) or value != value.strip():
            raise ValueError(f"header {name!r} has an invalid name or value")
        if name in _MANAGED_HEADERS or name.startswith(("stream-", "producer-")):
            raise ValueError(f"header {name!r} is reserved: the client sets it")
    return [(name.encode(), value.encode("latin-1")) for name, value in merged.items()]


def append_headers(request: types.AppendRequest) -> Headers:
    """Return the headers of an append (PROTOCOL 5.2). Raise ``BadRequestError`` if a value is invalid."""
    headers = [_encode_header("content-type", request.content_type)] if request.content_type is not None else []
    if request.close:
        headers.append((b"stream-closed", b"true"))
    if request.release_lease:
        headers.append((b"stream-lease", b"release"))
    if request.stream_seq is not None:
        headers.append(_encode_header("stream-seq", request.stream_seq))
    if request.if_match is not None:
        headers.append(_encode_header("if-match", f'"{request.if_match}"'))
    if request.expected_stream_id is not None:
        headers.append(_encode_header("stream-expected-id", request.expected_stream_id))
    if request.producer is not None:
        batch = request.producer
        headers.append(_encode_header("producer-id", batch.id))
        headers += [_encode_header("producer-epoch", str(batch.epoch)), _encode_header("producer-seq", str(batch.seq))]
    return headers


def create_headers(request: types.CreateRequest, base: str) -> Headers:
    """Return the headers of a create or fork (PROTOCOL 5.1, 4.2). Raise ``BadRequestError`` for invalid values."""
    headers = [_encode_header("content-type", request.content_type)] if request.content_type is not None else []
    headers += _lifetime_headers(request)
    if request.closed:
        headers.append((b"stream-closed", b"true"))
    if request.metadata_json is not None:
        headers.append(_encode_header("stream-metadata", request.metadata_json))
    if request.lease is not None:
        headers.append(_lease_duration_header(request.lease.duration_ms))
        if request.lease.final_message:
            headers.append(_final_message_header(request.lease.final_message))
    if request.fork is not None:
        check_length("source", request.fork.source)
        headers.append(_encode_header("stream-forked-from", f"{urlsplit(base).path}/{quote(request.fork.source)}"))
        if request.fork.offset is not None:
            headers.append(_encode_header("stream-fork-offset", request.fork.offset))
        if request.fork.sub_offset:
            headers.append(_encode_header("stream-fork-sub-offset", str(request.fork.sub_offset)))
    return headers


def _lifetime_headers(request: types.CreateRequest | types.SetLifetimeRequest) -> Headers:
    headers = []
    if request.ttl_s is not None:
        headers.append(_encode_header("stream-ttl", str(request.ttl_s)))
    if request.expires_at_ms is not None:
        headers.append(_encode_header("stream-expires-at", _rfc3339(request.expires_at_ms, "expires_at_ms")))
    return headers


def read_params(offset: types.Offset, bounds: types.ReadBounds) -> dict[str, str]:
    """Return the query parameters of a read (PROTOCOL 5.6). ``paged`` keeps each response small."""
    since = _rfc3339(bounds.since_ms, "since") if bounds.since_ms is not None else None
    params = {
        "offset": offset,
        "tail": bounds.tail,
        "tail_bytes": bounds.tail_bytes,
        "since": since,
        "before": bounds.before,
        "limit": bounds.limit,
    }
    return {name: str(value) for name, value in params.items() if value is not None} | {"paged": "true"}


def replace_metadata_headers(request: types.ReplaceMetadataRequest) -> Headers:
    """Return the headers of a metadata replacement. Raise ``BadRequestError`` if a value is invalid."""
    headers = [_encode_header("stream-metadata", request.metadata_json)]
    if request.if_match is not None:
        headers.append(_encode_header("if-match", f'"{request.if_match}"'))
    return headers


def set_lifetime_headers(request: types.SetLifetimeRequest) -> Headers:
    """Return the headers of a change of lifetime. Raise ``BadRequestError`` if a value is invalid."""
    headers = _lifetime_headers(request) or [(b"stream-ttl", b"none")]
    if request.metadata_json is not None:
        headers.append(_encode_header("stream-metadata", request.metadata_json))
    if request.if_match is not None:
        headers.append(_encode_header("if-match", f'"{request.if_match}"'))
    if request.expected_stream_id is not None:
        headers.append(_encode_header("stream-expected-id", request.expected_stream_id))
    return headers


def trim_headers(request: types.TrimRequest) -> Headers:
    """Return the headers of a trim."""
    return [_encode_header("stream-trim-before", request.offset)]


def renew_lease_headers(request: types.RenewLeaseRequest) -> Headers:
    """Return the headers of a lease renewal, whose body is the final message."""
    if request.duration_ms is None:
        headers = [(b"stream-lease", b"renew")]
    else:
        headers = [(b"stream-lease", b"acquire"), _lease_duration_header(request.duration_ms)]
    if (holder := request.holder) is not None:
        headers.append(_encode_header("producer-id", holder.producer_id))
        headers.append(_encode_header("producer-epoch", str(holder.epoch)))
    if request.content_type is not None:
        headers.append(_encode_header("content-type", request.content_type))
    if request.expected_stream_id is not None:
        headers.append(_encode_header("stream-expected-id", request.expected_stream_id))
    if request.final_message == b"":  # An empty body alone would keep the current message.
        headers.append(_final_message_header(b""))
    return headers


def _lease_duration_header(duration_ms: int) -> tuple[bytes, bytes]:
    return b"stream-lease-duration", b"%d.%03d" % divmod(duration_ms, 1000)


def _final_message_header(message: bytes) -> tuple[bytes, bytes]:
    if len(message) > MAX_HEADER_MESSAGE_BYTES:
        raise errors.TooLargeError(
            f"the final message has {len(message)} bytes, but an HTTP create carries at most "
            f"{MAX_HEADER_MESSAGE_BYTES}; set it afterwards with Producer.set_final_message",
            "final_message",
        )
    return b"stream-lease-final-message", b":%b:" % base64.b64encode(message)


def _encode_header(name: str, value: str | bytes) -> tuple[bytes, bytes]:
    check_length(name, value)
    try:
        encoded = value if isinstance(value, bytes) else value.encode("latin-1")
    except UnicodeEncodeError:
        raise errors.BadRequestError(f"{name} has characters outside Latin-1", name) from None
    if any(byte < 32 and byte != 9 for byte in encoded) or 127 in encoded:
        raise errors.BadRequestError(f"{name} has a control character", name)
    if encoded != encoded.strip(b" \t"):
        raise errors.BadRequestError(f"{name} starts or ends with whitespace, which HTTP cannot carry", name)
    return name.encode(), encoded


def _rfc3339(time_ms: int, field: str) -> str:
    try:
        timestamp = datetime.fromtimestamp(time_ms // 1000, UTC)
    except ValueError, OverflowError, OSError:
        raise errors.BadRequestError(f"{field} must be in the years 1970 to 9999 (UTC)", field) from None
    return f"{timestamp:%Y-%m-%dT%H:%M:%S}.{time_ms % 1000:03d}Z"


# ------------------------------------------------------------------------------------------------------------ responses


def decode_append(request: types.AppendRequest, response: Response) -> types.AppendResult:
    """Decode an append response. Producers get 200 for new data, 204 for a duplicate or close (PROTOCOL 5.2.1)."""
    epoch, seq = (_parse_int(response.headers.get(name)) for name in ("producer-epoch", "producer-seq"))
    duplicate = response.status == 204 and seq is not None and (bool(request.body) or not response.closed)
    # The reference server omits the offset for duplicates.
    next_offset = (
        response.headers.get("stream-next-offset", "") if duplicate else response.require_header("stream-next-offset")
    )
    return types.AppendResult(next_offset, response.closed, duplicate, response.resent, epoch, seq)


def decode_create(response: Response) -> types.CreateResult:
    """Decode a create response."""
    return types.CreateResult(
        response.status == 200,
        response.require_header("content-type"),
        response.require_header("stream-next-offset"),
        response.closed,
        _parse_int(response.headers.get("stream-ttl")),
        parse_unix_ms(response.headers.get("stream-expires-at")),
    )


def decode_head(response: Response) -> types.HeadResult:
    """Decode a stream's metadata."""
    return types.HeadResult(
        response.require_header("content-type"),
        response.require_header("stream-next-offset"),
        response.headers.get("stream-first-offset", ""),
        response.closed,
        _parse_int(response.headers.get("stream-ttl")),
        parse_unix_ms(response.headers.get("stream-expires-at")),
        response.headers.get("stream-metadata", "{}"),
        response.headers.get("stream-metadata-version", ""),
        float(duration) if (duration := response.headers.get("stream-lease-duration")) else None,
        response.headers.get("stream-lease-expired") == "true",
        response.headers.get("stream-job-marker", ""),
        response.headers.get("stream-id"),
    )


def decode_renew_lease(response: Response) -> int:
    """Return the duration of a renewed lease, in milliseconds."""
    return round(float(response.require_header("stream-lease-duration")) * 1000)


def decode_prefix_page(response: Response) -> types.PrefixPage:
    """Decode one page of the measurement or deletion of a prefix."""
    try:
        body = json.loads(response.body)
        rows = [(row["prefix"], row["streams"], row["sizeBytes"], row["forkedStreams"]) for row in body["groups"]]
    except ValueError, LookupError, TypeError:
        raise DurableStreamError("the response is not the usage of a prefix; is this the URL of a node?") from None
    return [types.PrefixUsage(*row) for row in rows], body.get("next", "")


def decode_list(response: Response) -> types.Listing:
    """Decode a stream listing."""
    try:
        body = json.loads(response.body)
        texts = json_text.split_values(json_text.split_members(response.body.decode())["streams"])
        streams = [_decode_listed_stream(row, text) for row, text in zip(body["streams"], texts, strict=True)]
        return types.Listing(streams, body.get("next"))
    except ValueError, LookupError, TypeError:
        raise DurableStreamError("the response is not a stream listing; is this the URL of a node?") from None


def _decode_listed_stream(row: Any, text: str) -> types.ListedStream:
    """Decode a row of a listing. The metadata is taken from the row's ``text``, which has the exact numbers."""
    return types.ListedStream(
        row["path"],
        row["contentType"],
        row["firstOffset"],
        row["nextOffset"],
        row["closed"],
        row.get("ttlSeconds"),
        parse_unix_ms(row.get("expiresAt")),
        json_text.split_members(text)["metadata"] if row["metadata"] else "{}",
        row["metadataVersion"],
        parse_unix_ms(row["createdAt"]) or 0,
        parse_unix_ms(row.get("lastAppendAt")),
        row["sizeBytes"],
        row.get("leaseExpired", False),
        row.get("forkedFrom"),
        row.get("forkOffset"),
        row.get("forkCount", 0),
        json.dumps(row["jobMarker"], separators=(",", ":")) if "jobMarker" in row else "",
    )


def decode_page(params: Mapping[str, str], response: Response) -> types.Page:
    """Decode the response to a read with these query parameters, including a long poll's 204 (PROTOCOL 5.6, 5.7)."""
    end = response.require_header("stream-next-offset")
    start = response.headers.get("stream-start-offset")
    if start is None and params["offset"] == types.START and ("tail" in params or "since" in params):
        # Other servers ignore unknown parameters, and return the oldest data instead.
        raise DurableStreamError("the server does not support tail or since: its response has no Stream-Start-Offset")
    up_to_date = "stream-up-to-date" in response.headers
    content_type = response.headers.get("content-type", "")
    body = strip_array(response.body) if types.is_json(content_type) else response.body
    bodies = (body,) if body else ()
    if bodies and _has_wrong_start(params["offset"], response):
        # Without an offset, the server reads from the start, and a cache returns another reader's page.
        raise DurableStreamError(
            f"the read from offset {params['offset']} returned the wrong page; a proxy or a cache probably drops the "
            "query string, so configure it to forward the query string and to include it in its cache key"
        )
    start = start or (params["offset"] if bodies else end)
    at_start = response.headers.get("stream-at-start") == "true"
    lag_bytes = 0 if up_to_date else None
    stream_id = response.headers.get("stream-id", "")
    return types.Page(
        bodies, start, end, up_to_date, response.closed, content_type, lag_bytes, stream_id, at_start=at_start
    )


def decode_appends(response: Response) -> types.Appends:
    """Decode the response to a read with ``view=batch``."""
    line, _, data = response.body.partition(b"\n")
    try:
        fields = json.loads(line)
        content_type = fields["contentType"]
        gap = int(types.is_json(content_type))  # The opening bracket, and then a comma, precedes each append.
        lengths = fields.get("lengths", fields["sizes"])
        ends = accumulate(length + gap for length in lengths)
        bodies = tuple(data[end - length : end] for end, length in zip(ends, lengths, strict=True))
        lag_bytes = 0 if fields["upToDate"] else None
        page = types.Page(
            bodies,
            fields["offset"],
            fields["nextOffset"],
            fields["upToDate"],
            fields["closed"],
            content_type,
            lag_bytes,
        )
    except (ValueError, LookupError, TypeError) as error:
        raise DurableStreamError(f"the response is not a batch of appends: {error!r}") from None
    if bodies and len(data) != sum(lengths) + gap * (len(bodies) + 1):
        raise DurableStreamError("the batch of appends has the wrong length; it may have been truncated")
    return types.Appends(page, fields["sizes"])


def _has_wrong_start(offset: types.Offset, response: Response) -> bool:
    """Return whether the headers of a page with data prove that it does not start at the requested offset."""
    if offset == types.NOW:  # The SDK starts with a catch-up read, which returns no data at the tail.
        return True
    if response.headers["stream-next-offset"] == offset:
        return True
    start = _PAGE_ETAG.search(response.headers.get("etag", ""))
    if start is None:
        return False
    requested = _OFFSET.fullmatch(offset)
    if requested is None:
        return False
    # Offsets of different generations can have the same position, for example at the start of a fork.
    return int(start["position"]) != int(requested["position"])


def next_params(page: types.Page, response: Response, limit: int | None) -> dict[str, str]:
    """Return the query parameters of the read that follows a page (PROTOCOL 5.7)."""
    params = read_params(page.next_offset, types.ReadBounds(limit=limit))
    if page.up_to_date:
        del params["paged"]  # A CDN can then collapse this request with those of other clients.
        params["live"] = "long-poll"
    if cursor := response.headers.get("stream-cursor"):
        # Without the cursor, a cache could serve the same empty response forever (PROTOCOL 10.1).
        params["cursor"] = cursor
    return params


def strip_array(body: bytes) -> bytes:
    """Return the contents of a JSON array without the brackets."""
    array = body.strip()
    if not array:
        return b""
    if not (array.startswith(b"[") and array.endswith(b"]")):
        raise DurableStreamError("the response is not a JSON array of messages; it may have been truncated")
    return array[1:-1].strip()


def _parse_int(value: str | None) -> int | None:
    return int(value) if value is not None else None


def parse_unix_ms(value: str | None) -> int | None:
    """Convert an RFC 3339 timestamp to Unix milliseconds."""
    if value is None:
        return None
    return round(datetime.fromisoformat(value).timestamp() * 1000)


# --------------------------------------------------------------------------------------------------------------- errors


@dataclass(frozen=True, slots=True)
class _ErrorResponse:
    """The body fields and headers of an error response."""

    message: str
    field: str
    limit: str
    headers: Mapping[str, str]

    def text(self, name: str) -> str:
        return self.headers.get(name, "")

    def number(self, name: str) -> int:
        value = self.headers.get(name, "")
        return int(value) if value.isdecimal() else 0

    @property
    def retry_after_s(self) -> float:
        value = self.headers.get("retry-after", "")
        return float(value) if value.isdecimal() else 1.0


_ERRORS: Mapping[str, Callable[[_ErrorResponse], DurableStreamError]] = {
    "bad_request": lambda e: errors.BadRequestError(e.message, e.field),
    "path_too_long": lambda e: errors.BadRequestError(e.message, e.field, "path_too_long"),
    "invalid_json": lambda e: errors.InvalidJsonError(e.message, e.field),
    "too_large": lambda e: errors.TooLargeError(e.message, e.field),
    "not_found": lambda e: errors.StreamNotFoundError(e.message),
    "deleted": lambda e: errors.StreamDeletedError(e.message),
    "config_mismatch": lambda e: errors.StreamExistsError(e.message, e.field),
    "stream_exists": lambda e: errors.StreamExistsError(e.message, e.field),
    "stream_closed": lambda e: errors.StreamClosedError(e.message, e.text("stream-next-offset")),
    "content_type_mismatch": lambda e: errors.ContentTypeMismatchError(
        e.message, e.message.removeprefix(_TYPE_MISMATCH_PREFIX) if e.message.startswith(_TYPE_MISMATCH_PREFIX) else ""
    ),
    "sequence_regression": lambda e: errors.SeqConflictError(e.message),
    "offset_mismatch": lambda e: errors.OffsetMismatchError(e.message, e.text("stream-next-offset")),
    "metadata_version_mismatch": lambda e: errors.MetadataVersionMismatchError(e.message),
    "stream_full": lambda e: errors.StreamFullError(e.message),
    "quota_exceeded": lambda e: errors.QuotaExceededError(e.message),
    "QUOTA_EXCEEDED": lambda e: errors.QuotaExceededError(e.message),
    "forbidden": lambda e: errors.PermissionDeniedError(e.message),
    "FORBIDDEN": lambda e: errors.PermissionDeniedError(e.message),
    "producer_fenced": lambda e: errors.ProducerFencedError(e.message, e.number("producer-epoch")),
    "lease_expired": lambda e: errors.LeaseExpiredError(
        e.message, e.text("stream-next-offset"), closed=e.text("stream-closed") == "true"
    ),
    "lease_not_held": lambda e: errors.LeaseNotHeldError(e.message),
    "too_many_leases": lambda e: errors.TooManyLeasesError(e.message),
    "sequence_gap": lambda e: errors.SequenceGapError(
        e.message, e.number("producer-expected-seq"), e.number("producer-received-seq")
    ),
    "source_not_found": lambda e: errors.ForkSourceError(e.message, "source_not_found"),
    "source_deleted": lambda e: errors.ForkSourceError(e.message, "source_deleted"),
    "offset_gone": lambda e: errors.RetentionGoneError(e.message, e.text("stream-first-offset")),
    # The equivalent codes for Yjs documents (YJS-PROTOCOL 10).
    "DOCUMENT_NOT_FOUND": lambda e: errors.StreamNotFoundError(e.message),
    "SNAPSHOT_NOT_FOUND": lambda e: errors.StreamNotFoundError(e.message),
    "STREAM_NOT_FOUND": lambda e: errors.StreamNotFoundError(e.message),
    "OFFSET_EXPIRED": lambda e: errors.RetentionGoneError(e.message, e.text("stream-first-offset")),
    "data_loss": lambda e: errors.DataLossError(e.message),
    "DATA_LOSS": lambda e: errors.DataLossError(e.message),
    "overloaded": lambda e: errors.OverloadedError(e.message, e.retry_after_s, e.limit),
    "storage_full": lambda e: errors.StorageFullError(e.message, e.retry_after_s),
    "unavailable": lambda e: errors.UnavailableError(e.message),
    "upgrade_incomplete": lambda e: errors.UpgradeIncompleteError(e.message),
    "outcome_unknown": lambda e: errors.OutcomeUnknownError(e.message),
    "OUTCOME_UNKNOWN": lambda e: errors.OutcomeUnknownError(e.message),
}
_STATUSES: Mapping[int, str] = {
    400: "bad_request",
    404: "not_found",
    408: "unavailable",
    413: "too_large",
    414: "path_too_long",
    429: "overloaded",
    507: "storage_full",
}
"""The fallback code for each status, for responses whose code is missing or unknown."""


def is_subscription_path(path: str) -> bool:
    """Return whether a path, relative to the base URL, belongs to the subscription API."""
    return path.startswith(RESERVED_PREFIX) and path not in (PREFIX_PATH, REVOKE_PATH)


def is_subscription_client_error(path: str, status: int) -> bool:
    """Return whether a response is a 4xx error from the subscription API, other than a transient one.

    The transport returns such a response instead of raising, so that ``HttpSubscriptions`` can decode the error.
    """
    return is_subscription_path(path) and 400 <= status < 500 and status not in (408, 429)


def decode_error(
    response: Response, method: str, path: str, request_headers: Headers, *, is_own_server: bool = False
) -> DurableStreamError:
    """Return the exception for an error response.

    Args:
        response: The response.
        method: The request's method.
        path: The request's URL path and query, as sent.
        request_headers: The request's protocol headers.
        is_own_server: Whether the URL is known to belong to this project's server. Its 404 always has an error code or
            a ``Stream-Deployment`` header, so any other 404 comes from a proxy and says nothing about the stream.
    """
    code = ""
    message = ""
    field = ""
    limit = ""
    try:
        body = json.loads(response.body)["error"]
        code, message, field = str(body["code"]), str(body["message"]), str(body.get("field", ""))
        limit = str(body.get("limit", ""))
    except ValueError, LookupError, TypeError, RecursionError:
        message = (
            f"the server responded {response.status} to {method} {path[:_MAX_QUOTED_CHARS]}{_quote_body(response)}"
        )
        if 300 <= response.status < 400 and "location" in response.headers:
            message += f"; it redirects to {redact_url(response.headers['location'])!r}"
    if response.status == 401 and code not in _ERRORS:  # A producer that lacks a scope also gets 401.
        return errors.AuthenticationError(message)
    if response.status == 404 and is_own_server and code not in _ERRORS and "stream-deployment" not in response.headers:
        # nginx also responds with 404 if it has lost the server's response and cannot find its error page.
        advice = "check the URL, and that any proxy forwards the request and leaves error responses unchanged"
        return create_proxy_error(f"{message}; this 404 is not from the cluster, so {advice}", method)
    if response.status == 404 and method == "HEAD" and "stream-deployment" in response.headers:
        return errors.StreamNotFoundError(NOT_FOUND_FOR_READER)  # The response has no body.
    known_code = code or _infer_code(response, method, dict(request_headers))
    factory = _ERRORS.get(known_code) or _ERRORS.get(_STATUSES.get(response.status, ""))
    if factory is None and response.status == 403:
        return errors.PermissionDeniedError(message)
    if factory is None and response.status >= 500 and response.status != 501:
        return create_proxy_error(message, method)
    if factory is None:
        return DurableStreamError(message)
    details = _ErrorResponse(message, field, limit, response.headers)
    if code == "bad_request" and "Producer-Seq 0" in message:
        return errors.SequenceGapError(message, 0, details.number("producer-received-seq"))
    return factory(details)


def create_proxy_error(message: str, method: str) -> DurableStreamError:
    """Return the exception for a proxy's own error response, which may follow a request that the server has applied."""
    if method in WRITE_METHODS:
        return errors.OutcomeUnknownError(message)
    return errors.UnavailableError(message)


def _infer_code(response: Response, method: str, request_headers: Mapping[bytes, bytes]) -> str:
    """Infer the error code of a response that has none.

    Responses to HEAD have no code, and neither do those from a reverse proxy or another server implementation.
    Errors that share a status are distinguished by the response headers or, failing that, by the request's method and
    headers (PROTOCOL 4.2, 5.1, 5.2). Return an empty string if the caller should map the status alone.
    """
    match response.status, method:
        case 403, _ if "producer-epoch" in response.headers:
            return "producer_fenced"
        case 404, "PUT" if b"stream-forked-from" in request_headers:
            return "source_not_found"
        case 409, "PUT":
            return "config_mismatch"
        case 409, "POST":
            if response.closed:
                return "stream_closed"
            if "producer-expected-seq" in response.headers:
                return "sequence_gap"
            return "sequence_regression" if b"stream-seq" in request_headers else "content_type_mismatch"
        case 410, _:
            return "offset_gone" if method == "GET" else "deleted"
        case _:
            return ""


def _quote_body(response: Response) -> str:
    """Return the first line of a plain-text body as a message suffix, if it is printable."""
    if not response.headers.get("content-type", "").startswith("text/plain"):
        return ""
    line = (
        response.body[: 4 * _MAX_QUOTED_CHARS].decode(errors="replace").partition("\n")[0].strip()[:_MAX_QUOTED_CHARS]
    )
    return f": {line}" if line and line.isprintable() else ""
