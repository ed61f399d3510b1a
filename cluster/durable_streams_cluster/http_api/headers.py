"""Header names and strict parsers for their values (PROTOCOL 4.2, 5.1, 5.2)."""

import base64
import re
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime

from durable_streams_cluster.api import validation
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.limits import MAX_SAFE_INTEGER, MAX_TTL_S, Limits
from durable_streams_cluster.streams import offsets
from durable_streams_cluster.streams.commands import LeaseHolder, Producer
from durable_streams_cluster.streams.offsets import Offset

Headers = Mapping[bytes, bytes]
RawHeaders = Sequence[tuple[bytes, bytes]]

DEPLOYMENT = b"stream-deployment"
UNKNOWN_DEPLOYMENT = b"unknown"
"""The value of ``DEPLOYMENT`` with which a client asks for the deployment ID."""
USER = b"stream-user"
"""The header in which a backend names the end user of a read."""

SINGLE_VALUED = frozenset(
    {
        b"authorization",
        b"content-type",
        DEPLOYMENT,
        USER,
        b"stream-ttl",
        b"stream-expires-at",
        b"stream-metadata",
        b"stream-lease",
        b"stream-lease-duration",
        b"stream-lease-final-message",
        b"stream-seq",
        b"stream-trim-before",
        b"if-match",
        b"stream-expected-offset",
        b"last-event-id",
        b"stream-expected-id",
        b"stream-closed",
        b"stream-forked-from",
        b"stream-fork-offset",
        b"stream-fork-sub-offset",
        b"producer-id",
        b"producer-epoch",
        b"producer-seq",
        b"upstream-authorization",
        b"upstream-method",
        b"durable-request",
    }
)
"""Headers that would be ambiguous if they were repeated."""
_LIST_VALUED = (b"accept-encoding", b"content-encoding", b"if-none-match", b"transfer-encoding")
"""Headers whose repeated lines form one comma-separated list (RFC 9110 5.3)."""

EXPOSED = (
    b"Stream-Next-Offset, Stream-Cursor, Stream-Up-To-Date, Stream-Closed, Stream-SSE-Data-Encoding, Stream-TTL, "
    b"Stream-Expires-At, Producer-Epoch, Producer-Seq, Producer-Expected-Seq, Producer-Received-Seq, ETag, Location, "
    b"Stream-Start-Offset, Stream-At-Start, "
    b"Stream-First-Offset, Content-Type, Content-Encoding, Vary, Upstream-Content-Type, Upstream-Status, "
    b"Upstream-Outcome, Retry-After, Stream-Metadata, Stream-Metadata-Version, Accept-Encoding, "
    b"Stream-Lease-Duration, Stream-Lease-Expired, Stream-Job-Marker, Stream-Id"
)
ALLOWED = (
    b"Content-Type, Authorization, If-None-Match, If-Match, Stream-Seq, Stream-TTL, Stream-Expires-At, Stream-Closed, "
    b"Producer-Id, Producer-Epoch, Producer-Seq, Stream-Forked-From, Stream-Fork-Offset, Stream-Fork-Sub-Offset, "
    b"Upstream-URL, Upstream-Method, Upstream-Authorization, Last-Event-ID, Stream-Metadata, Content-Encoding, "
    b"Stream-Lease, Stream-Lease-Duration, Stream-Lease-Final-Message, Stream-Expected-Offset, Stream-Trim-Before, "
    b"Stream-Expected-Id"
)

ALLOW_ANY_ORIGIN = (b"access-control-allow-origin", b"*")
RESOURCE_POLICY = b"cross-origin-resource-policy"
COMMON: tuple[tuple[bytes, bytes], ...] = (
    ALLOW_ANY_ORIGIN,
    (b"access-control-expose-headers", EXPOSED),
    (b"x-content-type-options", b"nosniff"),
    (RESOURCE_POLICY, b"cross-origin"),
)
"""The CORS and security headers of every response (PROTOCOL 12.7)."""
SANDBOX = (b"content-security-policy", b"sandbox; default-src 'none'")
"""The policy of every body whose content type comes from a client or an upstream server.

Without it, an HTML or SVG stream could run scripts in the server's origin and read the web console's token. No type is
exempt, because browsers treat a value such as ``text/plain; a=b, text/html`` as HTML.
"""

ENCODED = "encoded"
"""The error code for a request body with an unsupported coding."""
NOT_ACCEPTABLE = "not_acceptable"
"""The error code for a request that refuses every coding of the response."""

_TAIL_RULE = "must be an offset from Stream-Next-Offset"
_INTEGER = re.compile(rb"0|[1-9][0-9]{0,15}")
_SECONDS = re.compile(rb"(0|[1-9][0-9]{0,8})(?:\.([0-9]{1,3}))?")
_RFC3339 = re.compile(r"(\d{4}-\d{2}-\d{2})[Tt](\d{2}:\d{2}:\d{2})(\.\d{1,9})?([Zz]|[+-]\d{2}:\d{2})", re.ASCII)


def index(raw: RawHeaders) -> Headers:
    """Return the headers as a mapping by lower-case name.

    Raises:
        BadRequest: A header in ``SINGLE_VALUED`` is repeated.
    """
    headers = dict(raw)
    if len(headers) != len(raw):
        seen: set[bytes] = set()
        for name, _ in raw:
            if name in seen and name in SINGLE_VALUED:
                raise BadRequest(name.decode("latin-1"), "may be sent only once")
            seen.add(name)
        for name in _LIST_VALUED:
            if name in seen:
                headers[name] = b", ".join(value for other, value in raw if other == name)
    return headers


def is_closed(headers: Headers) -> bool:
    """Return whether Stream-Closed is ``true``, ignoring case. Any other value counts as absent (PROTOCOL 4.1)."""
    value = headers.get(b"stream-closed")
    return value is not None and value.strip().lower() == b"true"


def content_type(headers: Headers, limits: Limits) -> str | None:
    """Return Content-Type as it was sent, or None if it is absent.

    Raises:
        BadRequest: The value is too long, or is not ``type/subtype`` with optional parameters.
    """
    value = headers.get(b"content-type", b"").strip()
    return validation.validate_content_type(value.decode("latin-1"), "Content-Type", limits) if value else None


def integer(headers: Headers, name: bytes, field: str, maximum: int = MAX_SAFE_INTEGER) -> int | None:
    """Parse a header as a non-negative decimal integer. Return None if it is absent.

    Raises:
        BadRequest: The value is not an integer, has a sign or leading zeros, or exceeds ``maximum``.
    """
    value = headers.get(name)
    if value is None:
        return None
    if _INTEGER.fullmatch(value) is None or (number := int(value)) > maximum:
        raise BadRequest(field, f"must be an integer from 0 to {maximum}, without sign or leading zeros")
    return number


def ttl(headers: Headers) -> int | None:
    """Return Stream-TTL in seconds, or None if it is absent."""
    return integer(headers, b"stream-ttl", "Stream-TTL", MAX_TTL_S)


def expires_at(headers: Headers) -> int | None:
    """Return Stream-Expires-At in Unix milliseconds, or None if it is absent.

    Raises:
        BadRequest: The value is not an RFC 3339 timestamp.
    """
    value = headers.get(b"stream-expires-at")
    if value is None:
        return None
    return validation.validate_expires_at(parse_time(value.decode("latin-1"), "Stream-Expires-At"), "Stream-Expires-At")


def parse_time(text: str, field: str) -> int:
    """Parse an RFC 3339 timestamp into Unix milliseconds, rounded down.

    Raises:
        BadRequest: The text is not an RFC 3339 timestamp.
    """
    match = _RFC3339.fullmatch(text)
    if match is None:
        raise BadRequest(field, "must be an RFC 3339 timestamp such as 2030-01-01T00:00:00Z")
    day, time_of_day, fraction, zone = match.groups()
    try:
        moment = datetime.fromisoformat(f"{day}T{time_of_day}{'+00:00' if zone in 'Zz' else zone}")
        seconds = int(moment.timestamp())
    except ValueError, OverflowError:
        raise BadRequest(field, "is not a valid date and time") from None
    milliseconds = int(((fraction or ".0")[1:] + "00")[:3])
    return seconds * 1000 + milliseconds


def format_time(unix_ms: int) -> str:
    """Format a time as RFC 3339 in UTC. Milliseconds are included only if they are not zero."""
    return format_sortable_time(unix_ms).replace(".000Z", "Z")


def format_sortable_time(unix_ms: int) -> str:
    """Format a time as RFC 3339 in UTC, always with milliseconds, so that the strings sort in time order."""
    return f"{datetime.fromtimestamp(unix_ms // 1000, UTC):%Y-%m-%dT%H:%M:%S}.{unix_ms % 1000:03d}Z"


def stream_seq(headers: Headers, limits: Limits) -> bytes | None:
    """Return Stream-Seq, an opaque value that is compared bytewise (PROTOCOL 5.2), or None if it is absent."""
    value = headers.get(b"stream-seq")
    return validation.validate_stream_seq(value, "Stream-Seq", limits) if value is not None else None


def if_match(headers: Headers) -> Offset | None:
    """Return the tail offset that If-Match expects, or None if it is absent or ``*``. Quotes are optional.

    Raises:
        BadRequest: The value is not a single offset.
    """
    value = headers.get(b"if-match")
    if value is None or value == b"*":
        return None  # "*" only requires that the stream exists (RFC 9110 13.1.1), as every append does.
    return validation.parse_offset(_unquote(value), "If-Match", _TAIL_RULE)


def expected_stream_id(headers: Headers) -> str | None:
    """Return Stream-Expected-Id, or None if it is absent."""
    value = headers.get(b"stream-expected-id")
    if value is None:
        return None
    return validation.validate_stream_id(value.decode("latin-1"), "Stream-Expected-Id")


def expected_tail(headers: Headers) -> Offset | None:
    """Return the tail offset that Stream-Expected-Offset or If-Match expects, or None if neither names one.

    Raises:
        BadRequest: A value is not an offset, or both headers name one.
    """
    offset = if_match(headers)
    value = headers.get(b"stream-expected-offset")
    if value is None:
        return offset
    if offset is not None:
        raise BadRequest("Stream-Expected-Offset", "and If-Match are mutually exclusive")
    return validation.parse_offset(value.decode("latin-1"), "Stream-Expected-Offset", _TAIL_RULE)


def metadata_if_match(headers: Headers) -> str | None:
    """Return the metadata version that If-Match expects, or None if it is absent or ``*``. Quotes are optional."""
    value = headers.get(b"if-match")
    return validation.parse_metadata_precondition(_unquote(value) if value is not None else None, "If-Match")


def _unquote(value: bytes) -> str:
    is_quoted = len(value) > 1 and value[:1] == value[-1:] == b'"'
    return (value[1:-1] if is_quoted else value).decode("latin-1")


def user_metadata(headers: Headers) -> str | None:
    """Return Stream-Metadata in its stored form, or None if it is absent."""
    value = headers.get(b"stream-metadata")
    return validation.encode_metadata(value, "Stream-Metadata") if value is not None else None


def lease_duration(headers: Headers) -> int | None:
    """Return Stream-Lease-Duration in milliseconds, or None if it is absent."""
    value = headers.get(b"stream-lease-duration")
    if value is None:
        return None
    match = _SECONDS.fullmatch(value)
    if match is None:
        raise BadRequest("Stream-Lease-Duration", "must be a number of seconds with up to 3 decimals, such as 5 or 2.5")
    duration_ms = int(match[1]) * 1000 + int((match[2] or b"").ljust(3, b"0"))
    return validation.validate_lease_duration(duration_ms, "Stream-Lease-Duration")


def final_message(headers: Headers) -> bytes | None:
    """Return Stream-Lease-Final-Message, or None if it is absent. Base64 is between colons, as in RFC 9651 3.3.5."""
    value = headers.get(b"stream-lease-final-message")
    if value is None or len(value) < 2 or not value[:1] == value[-1:] == b":":
        return value
    try:
        return base64.b64decode(value[1:-1], validate=True)
    except ValueError:
        raise BadRequest("Stream-Lease-Final-Message", "is between colons, so it must be padded base64") from None


def lease_holder(headers: Headers, limits: Limits) -> LeaseHolder | None:
    """Parse Producer-Id and Producer-Epoch, which select a producer lease. Return None if both are absent."""
    producer_id = headers.get(b"producer-id")
    epoch = integer(headers, b"producer-epoch", "Producer-Epoch")
    if producer_id is None and epoch is None:
        return None
    if producer_id is None or epoch is None:
        missing = "Producer-Id" if producer_id is None else "Producer-Epoch"
        raise BadRequest(missing, "is missing; a producer lease needs both Producer-Id and Producer-Epoch")
    return LeaseHolder(validation.parse_producer_id(producer_id, "Producer-Id", limits), epoch)


BODY_CODING_HEADERS = frozenset((b"transfer-encoding", b"content-range", b"content-encoding"))
"""The headers that ``is_body_gzipped`` examines. Without any of them, it returns False."""


def is_body_gzipped(headers: Headers, *, is_forwarded: bool = False) -> bool:
    """Return whether the server must decompress the body. Reject a body whose content it cannot recover.

    Args:
        headers: The request headers.
        is_forwarded: Whether the body goes to an upstream server unchanged, together with its end-to-end headers.

    Raises:
        BadRequest: The body has a transfer coding other than ``chunked`` (RFC 9112 6.1). Unless it is forwarded, it
            also must not have a content coding other than ``gzip`` (RFC 9110 8.4) or be a range (RFC 9110 14.5).
    """
    # RFC 9112 suggests 501, but clients retry after a 5xx, or treat it as an unknown outcome.
    if b"transfer-encoding" in headers and headers[b"transfer-encoding"].strip().lower() != b"chunked":
        raise BadRequest("Transfer-Encoding", "must be chunked; to compress, use Content-Encoding: gzip", ENCODED)
    if is_forwarded:
        return False
    if b"content-range" in headers:
        raise BadRequest("Content-Range", "is not supported; send the whole body in one request")
    if b"content-encoding" not in headers:
        return False
    coding = headers[b"content-encoding"].strip().lower()
    if coding not in (b"", b"identity", b"gzip", b"x-gzip"):
        raise BadRequest("Content-Encoding", "must be gzip or identity", ENCODED)
    return coding.endswith(b"gzip")


def producer(headers: Headers, limits: Limits) -> Producer | None:
    """Parse the three producer headers. Return None if all are absent (PROTOCOL 5.2.1).

    Raises:
        BadRequest: Only some are present, the ID is invalid, or the epoch or sequence number is not an integer.
    """
    producer_id = headers.get(b"producer-id")
    if producer_id is None and b"producer-epoch" not in headers and b"producer-seq" not in headers:
        return None
    epoch = integer(headers, b"producer-epoch", "Producer-Epoch")
    seq = integer(headers, b"producer-seq", "Producer-Seq")
    if producer_id is None or epoch is None or seq is None:
        if producer_id is None:
            missing = "Producer-Id"
        elif epoch is None:
            missing = "Producer-Epoch"
        else:
            missing = "Producer-Seq"
        raise BadRequest(missing, "is missing; Producer-Id, Producer-Epoch and Producer-Seq must be sent together")
    return Producer(validation.parse_producer_id(producer_id, "Producer-Id", limits), epoch, seq)


def fork_offset(headers: Headers) -> Offset | None:
    """Return Stream-Fork-Offset, or None to fork at the source's tail.

    Raises:
        BadRequest: The value is not an offset.
    """
    value = headers.get(b"stream-fork-offset")
    if value is None or value == b"now":
        return None
    if value == b"-1":
        return offsets.START
    return validation.parse_offset(
        value.decode("latin-1"), "Stream-Fork-Offset", "must be an offset of the source stream"
    )
