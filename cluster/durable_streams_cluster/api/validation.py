"""Request validation shared by the HTTP and gRPC APIs (PROTOCOL 4.2, 5, 8, 9).

The functions are pure. Each takes a value as the client sent it, and most return the form that commands carry.
``field`` is the value's name in the client's protocol, for use in the error. An invalid value raises ``BadRequest``
before anything is stored.
"""

import json
import math
import re
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any

from durable_streams_cluster.api.interface import OffsetSentinel, ReadStart, Since, Tail
from durable_streams_cluster.common.limits import (
    MAX_FINAL_MESSAGE_BYTES,
    MAX_JSON_DEPTH,
    MAX_LEASE_MS,
    MAX_METADATA_BYTES,
    MAX_METADATA_DEPTH,
    MAX_SAFE_INTEGER,
    MAX_TTL_S,
    MIN_LEASE_MS,
    RESERVED_PREFIX,
    Limits,
)
from durable_streams_cluster.common.text import truncate
from durable_streams_cluster.streams import json_mode, offsets
from durable_streams_cluster.streams.commands import (
    COMMAND_PROPERTIES,
    CommandProperties,
    SetLifetime,
    Trim,
    WriteCommand,
)
from durable_streams_cluster.streams.metadata import is_json
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_proto.slots import DIRECTORY_STREAM

INVALID_JSON = "invalid_json"
"""Error code for a body that is not valid in JSON mode. It is reported only for an open JSON stream."""
TOO_LARGE = "too_large"

EXPIRES_AT_LIMIT_MS = 253_402_300_800_000
"""The start of the year 10000 in Unix milliseconds, which is the exclusive upper bound on expiry times."""
EXPIRES_AT_TOLERANCE_MS = 60_000
"""The maximum age of a new expiry time in a change of lifetime. It allows for clock skew and delayed requests."""

MAX_READ_COUNT = 10_000
"""The maximum value of the read parameters ``tail`` and ``limit``."""
MAX_TAIL_BYTES = 16 * 1024 * 1024
"""The most data that a ``Tail`` without ``before`` reaches back over, however few messages that is."""

DEFAULT_LIST_LIMIT = 100
MAX_LIST_LIMIT = 1000
"""The maximum number of streams in one page of a listing."""

_TOO_DEEP = f"has a message that is nested more than {MAX_JSON_DEPTH} levels deep"
_CONTENT_TYPE = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+/[!#$%&'*+.^_`|~0-9A-Za-z-]+[ \t]*(;[\x20-\x7e\t]*)?")
_CONTROL = re.compile("[\x00-\x1f\x7f]")
_JSON_STRING = re.compile(r'("[^"\\]*+(?:\\.[^"\\]*+)*+")')
_JSON_NUMBER = re.compile("[0-9][0-9.eE+-]*")
_NOT_PRINTABLE_ASCII = re.compile("[^ -~]+")
STREAM_ID_PATTERN = "[!-~]{1,64}"
_STREAM_ID = re.compile(STREAM_ID_PATTERN)
_METADATA_VERSION = re.compile("[0-9a-f-]{1,64}")


class BadRequest(Exception):
    """An invalid request. Nothing was stored.

    Attributes:
        field: The name of the invalid header, parameter or part.
        rule: The violated rule, phrased to follow the field's name.
        code: The machine-readable error code.
    """

    def __init__(self, field: str, rule: str, code: str = "bad_request") -> None:
        field = truncate(field)  # It can be the name of a parameter that the client chose.
        super().__init__(f"{field}: {rule}")
        self.field = field
        self.rule = rule
        self.code = code


# --------------------------------------------------------------------------------------------------------------- paths


def has_control_char(text: str) -> bool:
    """Return whether ``text`` contains an ASCII control character, which is not allowed in paths."""
    return _CONTROL.search(text) is not None


def validate_path(path: str, field: str, max_bytes: int, *, by_gateway: bool = False) -> str:
    """Validate a stream path, rejecting any that is ambiguous or could allow path traversal.

    Raises:
        BadRequest: The path is empty, too long or not UTF-8, or contains a control character or an empty, ``.`` or
            ``..`` segment. Unless ``by_gateway`` is set, a first segment of ``__ds`` is also rejected, because it is
            reserved for control APIs (PROTOCOL 6).
    """
    if not path:
        raise BadRequest(field, "is empty: stream URLs have the form /v1/stream/<path>")
    try:
        size = len(path.encode())
    except UnicodeEncodeError:
        raise BadRequest(field, "is not UTF-8") from None
    if size > max_bytes:
        raise path_too_long(field, max_bytes)
    if has_control_char(path):
        raise BadRequest(field, "has a control character")
    segments = path.split("/")
    if "" in segments:
        if path.startswith(("http://", "https://", "/v1/stream/")):
            raise BadRequest(field, "is a URL: pass only the part after /v1/stream/")
        raise BadRequest(field, "has an empty segment: no '//' and no '/' at the end")
    if "." in segments or ".." in segments:
        raise BadRequest(field, "has a '.' or '..' segment")
    if segments[0] == "__ds" and (not by_gateway or path == DIRECTORY_STREAM):
        raise BadRequest(field, "begins with __ds, which is reserved for control APIs", "not_found")
    return path


def validate_prefix(prefix: str, field: str, max_bytes: int) -> str:
    """Validate the start of the paths that a client watches. It may be empty, and may end within a segment."""
    if len(prefix.encode()) > max_bytes:
        raise path_too_long(field, max_bytes)
    if has_control_char(prefix):
        raise BadRequest(field, "has a control character")
    if prefix.startswith(RESERVED_PREFIX):
        raise BadRequest(field, "begins with __ds, which is reserved for control APIs", "not_found")
    return prefix


def path_too_long(field: str, max_bytes: int) -> BadRequest:
    """Return the error for a path that is longer than ``max_bytes``."""
    return BadRequest(field, f"is longer than {max_bytes} bytes", "path_too_long")


# -------------------------------------------------------------------------------------------------------------- values


def validate_content_type(text: str, field: str, limits: Limits) -> str:
    """Validate a content type: ``type/subtype`` with optional parameters."""
    if len(text) > limits.max_content_type_bytes:
        raise BadRequest(field, f"is longer than {limits.max_content_type_bytes} bytes")
    if not _is_content_type(text):
        raise BadRequest(field, "must be type/subtype, with optional parameters")
    return text


@lru_cache(maxsize=256)  # Most requests use one of a few types.
def _is_content_type(text: str) -> bool:
    return _CONTENT_TYPE.fullmatch(text) is not None


def validate_integer(value: int, field: str, maximum: int = MAX_SAFE_INTEGER) -> int:
    """Validate that ``value`` is between 0 and ``maximum``, inclusive."""
    if not 0 <= value <= maximum:
        raise BadRequest(field, f"must be an integer from 0 to {maximum}, without sign or leading zeros")
    return value


def validate_ttl(seconds: int, field: str) -> int:
    """Validate a TTL in seconds."""
    return validate_integer(seconds, field, MAX_TTL_S)


def validate_expires_at(unix_ms: int, field: str) -> int:
    """Validate an expiry time in Unix milliseconds."""
    if not 0 <= unix_ms < EXPIRES_AT_LIMIT_MS:
        raise BadRequest(field, "must be within the years 1970 to 9999 (UTC)")
    return unix_ms


def check_lifetime_is_changeable(path: str) -> None:
    """Reject a change to the lifetime of an internal stream, which the feature that owns it manages."""
    if path.startswith(RESERVED_PREFIX):
        raise BadRequest("path", "begins with __ds, so its lifetime cannot be changed")


def check_lifetime_has_not_ended(command: SetLifetime, now_ms: int, ttl_field: str, expires_at_field: str) -> None:
    """Reject a change of lifetime that would delete the stream, as a mistyped year or a wrong unit does.

    The state machine must not check this, because the log may hold such commands that were applied.
    """
    advice = "to delete a stream, use DELETE"
    if command.ttl_s == 0:
        raise BadRequest(ttl_field, f"is 0, which would expire the stream at once; {advice}")
    if command.expires_at_ms is not None and command.expires_at_ms < now_ms - EXPIRES_AT_TOLERANCE_MS:
        expires_at = datetime.fromtimestamp(command.expires_at_ms // 1000, UTC)
        raise BadRequest(expires_at_field, f"is in the past ({expires_at:%Y-%m-%dT%H:%M:%SZ}); {advice}")


def check_single_expiry(ttl_s: int | None, expires_at_ms: int | None, field: str, other_field: str) -> None:
    """Reject a request that sets both a TTL and an expiry time."""
    if ttl_s is not None and expires_at_ms is not None:
        raise BadRequest(field, f"and {other_field} are mutually exclusive")


def validate_stream_id(text: str, field: str) -> str:
    """Validate the ID that a write expects its stream to have."""
    if _STREAM_ID.fullmatch(text) is None:
        raise BadRequest(field, "must be a stream ID, as returned by a HEAD request")
    return text


def validate_stream_seq(value: bytes, field: str, limits: Limits) -> bytes:
    """Validate a Stream-Seq value, which is an opaque string that is compared bytewise (PROTOCOL 5.2)."""
    if not 0 < len(value) <= limits.max_stream_seq_bytes:
        raise BadRequest(field, f"must have 1 to {limits.max_stream_seq_bytes} bytes")
    return value


def parse_producer_id(value: bytes, field: str, limits: Limits) -> str:
    """Validate and decode a producer ID (PROTOCOL 5.2.1)."""
    if not 0 < len(value) <= limits.max_producer_id_bytes:
        raise BadRequest(field, f"must have 1 to {limits.max_producer_id_bytes} bytes")
    return value.decode("latin-1")


def parse_offset(text: str, field: str, rule: str) -> Offset:
    """Parse an offset, using ``rule`` as the error text if it is malformed."""
    try:
        return offsets.parse(text)
    except ValueError:
        raise BadRequest(field, rule) from None


def parse_trim(path: str, text: str, field: str) -> Trim:
    """Return the command that trims a stream before the offset ``text``. ``now`` would not be idempotent."""
    offset = parse_offset(text, field, f"must be an offset of this stream: {offsets.FORMAT_HINT}")
    return Trim(path, None, offset.position, offset.generation)


# --------------------------------------------------------------------------------------------------------------- reads


def parse_read_offset(text: str) -> Offset | OffsetSentinel:
    """Parse the ``offset`` parameter of a read (PROTOCOL 8)."""
    if text == "-1":
        return OffsetSentinel.START
    if text == "now":
        return OffsetSentinel.NOW
    return parse_offset(text, "offset", f"must be -1, now, or an offset of this stream: {offsets.FORMAT_HINT}")


def resolve_read_start(
    offset: Offset | OffsetSentinel,
    *,
    tail: int | None,
    before: Offset | None,
    since_ms: int | None,
    is_live: bool,
    tail_bytes: int | None = None,
) -> ReadStart:
    """Combine the parameters that say where a read starts. Pass ``OffsetSentinel.START`` for an absent offset.

    Any other offset overrides ``tail``, ``before`` and ``since``, because clients repeat their custom parameters when
    they continue from the offset of a response. The overridden parameters must still be valid.
    """
    if tail is not None:
        validate_integer(tail, "tail", MAX_READ_COUNT)
        if since_ms is not None:
            raise BadRequest("tail", "and since are mutually exclusive")
    if before is not None:
        if tail is None:
            raise BadRequest("before", "requires tail, the number of messages to read before that offset")
        if is_live:
            raise BadRequest("before", "cannot be combined with a live mode")
    if tail_bytes is not None:
        validate_tail_bytes(tail_bytes)
        if tail is None:
            raise BadRequest("tail_bytes", "requires tail, the most messages to read")
        if is_live:
            raise BadRequest("tail_bytes", "cannot be combined with a live mode; follow from the page's next offset")
    if offset is not OffsetSentinel.START:
        return offset
    if tail is not None:
        return Tail(tail, before, tail_bytes)
    return offset if since_ms is None else Since(since_ms)


def validate_tail_bytes(tail_bytes: int) -> None:
    """Raise ``BadRequest`` unless ``tail_bytes`` is in range."""
    if not 1 <= tail_bytes <= MAX_TAIL_BYTES:
        raise BadRequest("tail_bytes", f"must be an integer from 1 to {MAX_TAIL_BYTES}")


def describe_gone_offset(at: ReadStart | None, field: str = "offset") -> tuple[str, str]:
    """Return the field and the message for a read from ``at`` that was rejected with ``OffsetGone``."""
    cause = "belongs to a deleted stream or to data that is no longer retained"
    if isinstance(at, Tail):
        return "before", f"before {cause}; there is nothing older to read"
    return field, f"{field} {cause}; read from -1"


def validate_read_limit(limit: int) -> int:
    """Validate the ``limit`` of a read, which is a number of messages."""
    if not 1 <= limit <= MAX_READ_COUNT:
        raise BadRequest("limit", f"must be an integer from 1 to {MAX_READ_COUNT}, without sign or leading zeros")
    return limit


# ------------------------------------------------------------------------------------------------------- user metadata


def encode_metadata(value: bytes, field: str) -> str:
    """Convert user metadata from UTF-8 JSON text to its stored form, which is valid in an HTTP header.

    The stored form has no whitespace between tokens, and escapes all characters other than printable ASCII. Numbers and
    the order of keys are preserved.
    """
    if len(value) > MAX_METADATA_BYTES:
        raise BadRequest(field, f"is longer than {MAX_METADATA_BYTES} bytes")
    if not value.lstrip().startswith(b"{"):
        raise BadRequest(field, 'must be a JSON object, such as {"title":"Hello"}')
    try:
        json_mode.to_record(value)
    except json_mode.InvalidJson as error:
        advice = "" if value.isascii() else r"; send non-ASCII characters as UTF-8 or as \uXXXX escapes"
        raise BadRequest(field, f"is not JSON: {error}{advice}") from None
    parts = _JSON_STRING.split(value.decode())  # The strings are at the odd indexes.
    parts[::2] = ["".join(part.split()) for part in parts[::2]]
    outside_strings = "".join(parts[::2])
    # Parsers reject such a number or read it as infinity, which they cannot write as JSON again.
    if any(math.isinf(float(number)) for number in _JSON_NUMBER.findall(outside_strings)):
        raise BadRequest(field, "has a number that is too large for a 64-bit float; send it as a string")
    if json_mode.exceeds_depth(value, MAX_METADATA_DEPTH):
        raise BadRequest(field, f"is nested more than {MAX_METADATA_DEPTH} levels deep")
    stored = _NOT_PRINTABLE_ASCII.sub(lambda match: json.dumps(match[0])[1:-1], "".join(parts))
    if len(stored) > MAX_METADATA_BYTES:
        raise BadRequest(field, rf"is longer than {MAX_METADATA_BYTES} bytes with non-ASCII characters as \uXXXX")
    return stored


def parse_metadata_precondition(text: str | None, field: str) -> str | None:
    """Return the metadata version that a replacement requires, or None if ``text`` is absent or ``*``."""
    if text is None or text == "*":
        return None
    if _METADATA_VERSION.fullmatch(text) is None:
        raise BadRequest(field, "must be a metadata version, as returned by a HEAD request or a listing")
    return text


# ------------------------------------------------------------------------------------------------------- writer leases


def validate_lease_duration(duration_ms: int, field: str) -> int:
    """Validate the duration of a writer lease."""
    if not MIN_LEASE_MS <= duration_ms <= MAX_LEASE_MS:
        raise BadRequest(field, f"must be a duration from {MIN_LEASE_MS // 1000} to {MAX_LEASE_MS // 1000} seconds")
    return duration_ms


def encode_final_message(message: bytes, content_type: str | None, field: str) -> bytes:
    """Convert the final message of a writer lease to its stored form, like an append. Empty means no message."""
    if len(message) > MAX_FINAL_MESSAGE_BYTES:
        raise BadRequest(field, f"is larger than {MAX_FINAL_MESSAGE_BYTES} bytes", TOO_LARGE)
    if not message or content_type is None:
        return message
    try:
        return encode_append_body(message, content_type)
    except BadRequest as error:
        raise BadRequest(field, error.rule, INVALID_JSON) from None


# ------------------------------------------------------------------------------------------------------------- appends


def encode_body(body: bytes, content_type: str | None) -> bytes:
    """Convert a body to its stored form: unchanged, or comma-separated messages in JSON mode (PROTOCOL 9.1)."""
    return _to_json_record(body) if content_type is not None and _is_json(content_type) else body


_is_json = lru_cache(maxsize=256)(is_json)


def _to_json_record(body: bytes) -> bytes:
    try:
        record = json_mode.to_record(body)
    except json_mode.NestedTooDeeply:
        raise BadRequest("body", _TOO_DEEP, INVALID_JSON) from None
    except json_mode.InvalidJson as error:
        raise BadRequest("body", f"is not JSON: {error}", INVALID_JSON) from None
    if json_mode.exceeds_depth(record, MAX_JSON_DEPTH):
        raise BadRequest("body", _TOO_DEEP, INVALID_JSON)
    return record


def encode_append_body(body: bytes, content_type: str) -> bytes:
    """Convert the body of an append to its stored form, rejecting an empty JSON array."""
    stored = _to_json_record(body) if _is_json(content_type) else body
    if not stored:
        raise BadRequest("body", "is an empty array: there is nothing to append", INVALID_JSON)
    return stored


def check_body_size(size: int, limits: Limits) -> None:
    """Reject a body of ``size`` bytes if it exceeds the append size limit."""
    if size > limits.max_append_bytes:
        raise BadRequest("body", f"is larger than {limits.max_append_bytes} bytes", TOO_LARGE)


def validate_write_command(command: object) -> CommandProperties[Any]:
    """Return the properties of a command that may be submitted. Reject an internal or unknown command."""
    properties = COMMAND_PROPERTIES.get(type(command))
    if properties is None or not isinstance(command, WriteCommand):
        raise BadRequest("command", f"must be a write command, not {type(command).__name__}")
    return properties
