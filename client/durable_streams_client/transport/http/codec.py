"""HTTP request building, and decoding of responses into SDK values and exceptions. Performs no I/O."""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from urllib.parse import quote, urlsplit

from durable_streams_client import errors, types
from durable_streams_client._internal import encoding
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.types import Token

PREFIX = "/v1/stream"
RESERVED = "__ds/"
"""The path prefix of the subscription API, relative to the base URL."""
CHANGES = ("POST", "PUT", "DELETE")
"""The methods that change state."""

_NAME = re.compile(r"[!#$%&'*+.^_`|~0-9a-z-]+")
_VALUE = re.compile(r"[\t\x20-\x7e\x80-\xff]*")
_MANAGED_HEADERS = ("content-type", "content-length", "transfer-encoding", "connection", "if-match")
_TYPE_MISMATCH_PREFIX = "the stream holds "
_MAX_QUOTED_CHARS = 200
"""The maximum length of a plain-text error response that an exception quotes."""

Headers = list[tuple[bytes, bytes]]
RequestHeaders = Mapping[str, str] | Callable[[], Mapping[str, str]]
"""Extra headers for every request. A function is called before each request."""


@dataclass(frozen=True, slots=True)
class Answer:
    """An HTTP response. ``headers`` is keyed by lower-case name."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    again: bool = False
    """Whether an earlier attempt of the request may have taken effect."""

    def header(self, name: str) -> str:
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


def base_of(url: str) -> str:
    """Return the base URL of streams. A URL without a path gets ``/v1/stream``."""
    base = url.rstrip("/")
    return base if urlsplit(base).path else base + PREFIX


def quote_path(path: str) -> str:
    """Percent-encode a stream path. Subscription paths are already encoded, because a name may contain a slash.

    Raises:
        BadRequestError: The path has a dot segment, so the URL would resolve to another resource.
    """
    if not {".", ".."}.isdisjoint(path.split("/")):
        raise errors.BadRequestError(f"{path!r} has a '.' or '..' segment", "path")
    return path if path.startswith(RESERVED) else quote(path)


def headers_for_all(token: Token | None, headers: RequestHeaders) -> Headers:
    """Return the headers to send with every request.

    Raises:
        ValueError: A header is malformed or reserved for the protocol.
        UnavailableError: The token provider failed.
    """
    more = headers() if callable(headers) else headers
    named = {"authorization": f"Bearer {encoding.asked(token)}"} if token is not None else {}
    named |= {name.lower(): value for name, value in more.items()}
    for name, value in named.items():
        if not _NAME.fullmatch(name) or not _VALUE.fullmatch(value) or value != value.strip():
            raise ValueError(f"header {name!r} has an invalid name or value")
        if name in _MANAGED_HEADERS or name.startswith(("stream-", "producer-")):
            raise ValueError(f"header {name!r} is reserved: the client sets it")
    return [_header(*each) for each in named.items()]


def append_headers(request: types.AppendRequest) -> Headers:
    """Return the headers of an append (PROTOCOL 5.2). Raise ``BadRequestError`` if a value is invalid."""
    headers = [_header("content-type", request.content_type)] if request.content_type is not None else []
    if request.close:
        headers.append((b"stream-closed", b"true"))
    if request.stream_seq is not None:
        headers.append(_header("stream-seq", request.stream_seq))
    if request.if_match is not None:
        headers.append(_header("if-match", f'"{request.if_match}"'))
    if request.producer is not None:
        batch = request.producer
        headers.append(_header("producer-id", batch.id))
        headers += [_header("producer-epoch", str(batch.epoch)), _header("producer-seq", str(batch.seq))]
    return headers


def create_headers(request: types.CreateRequest, base: str) -> Headers:
    """Return the headers of a create or fork (PROTOCOL 5.1, 4.2). Raise ``BadRequestError`` for invalid values."""
    headers = [_header("content-type", request.content_type)] if request.content_type is not None else []
    if request.ttl_s is not None:
        headers.append(_header("stream-ttl", str(request.ttl_s)))
    if request.expires_at_ms is not None:
        headers.append(_header("stream-expires-at", _rfc3339(request.expires_at_ms)))
    if request.closed:
        headers.append((b"stream-closed", b"true"))
    if request.fork is not None:
        headers.append(_header("stream-forked-from", f"{urlsplit(base).path}/{quote(request.fork.source)}"))
        if request.fork.offset is not None:
            headers.append(_header("stream-fork-offset", request.fork.offset))
        if request.fork.sub_offset:
            headers.append(_header("stream-fork-sub-offset", str(request.fork.sub_offset)))
    return headers


def _header(name: str, value: str | bytes) -> tuple[bytes, bytes]:
    try:
        sent = value if isinstance(value, bytes) else value.encode("latin-1")
    except UnicodeEncodeError:
        raise errors.BadRequestError(f"{name} has characters outside Latin-1", name) from None
    if any(byte < 32 and byte != 9 for byte in sent) or 127 in sent:
        raise errors.BadRequestError(f"{name} has a control character", name)
    return name.encode(), sent


def _rfc3339(time_ms: int) -> str:
    try:
        moment = datetime.fromtimestamp(time_ms // 1000, UTC)
    except (ValueError, OverflowError, OSError):
        raise errors.BadRequestError("expires_at_ms must be in the years 1970 to 9999 (UTC)", "expires_at_ms") from None
    return f"{moment:%Y-%m-%dT%H:%M:%S}.{time_ms % 1000:03d}Z"


# ------------------------------------------------------------------------------------------------------------ responses


def appended(request: types.AppendRequest, answer: Answer) -> types.AppendResult:
    """Decode an append response. Producers get 200 for new data, 204 for a duplicate or close (PROTOCOL 5.2.1)."""
    epoch, seq = (_integer(answer.headers.get(name)) for name in ("producer-epoch", "producer-seq"))
    duplicate = answer.status == 204 and seq is not None and (bool(request.body) or not answer.closed)
    # The reference server omits the offset for duplicates.
    at = answer.headers.get("stream-next-offset", "") if duplicate else answer.header("stream-next-offset")
    return types.AppendResult(at, answer.closed, duplicate, answer.again, epoch, seq)


def created(answer: Answer) -> types.CreateResult:
    """Decode a create response."""
    return types.CreateResult(
        answer.status == 200,
        answer.header("content-type"),
        answer.header("stream-next-offset"),
        answer.closed,
        _integer(answer.headers.get("stream-ttl")),
        unix_ms(answer.headers.get("stream-expires-at")),
        answer.again,
    )


def head(answer: Answer) -> types.HeadResult:
    """Decode a stream's metadata."""
    return types.HeadResult(
        answer.header("content-type"),
        answer.header("stream-next-offset"),
        answer.headers.get("stream-first-offset", ""),
        answer.closed,
        _integer(answer.headers.get("stream-ttl")),
        unix_ms(answer.headers.get("stream-expires-at")),
    )


def listed(answer: Answer) -> list[types.ListedStream]:
    """Decode a stream listing."""
    return [
        types.ListedStream(
            row["path"],
            row["contentType"],
            row["firstOffset"],
            row["nextOffset"],
            row["closed"],
            row.get("ttlSeconds"),
            unix_ms(row.get("expiresAt")),
        )
        for row in _rows(answer)
    ]


def _rows(answer: Answer) -> list[Any]:
    try:
        rows: list[Any] = json.loads(answer.body)["streams"]
    except (ValueError, LookupError, TypeError):
        raise DurableStreamError("the response is not a stream listing; is this the URL of a node?") from None
    return rows


def page(offset: types.Offset, answer: Answer) -> types.Page:
    """Decode a read response, including the 204 of a long-poll timeout (PROTOCOL 5.6, 5.7)."""
    end = answer.header("stream-next-offset")
    up_to_date = "stream-up-to-date" in answer.headers
    content_type = answer.headers.get("content-type", "")
    body = _messages(answer.body) if types.is_json(content_type) else answer.body
    bodies = (body,) if body else ()
    begins = offset if bodies else end
    return types.Page(bodies, begins, end, up_to_date, answer.closed, content_type, 0 if up_to_date else None)


def next_params(page: types.Page, answer: Answer) -> dict[str, str]:
    """Return the query parameters of the read that follows a page (PROTOCOL 5.7)."""
    params = {"offset": page.next_offset}
    if page.up_to_date:
        params["live"] = "long-poll"
    if cursor := answer.headers.get("stream-cursor"):
        # Without the cursor, a cache could serve the same empty response forever (PROTOCOL 10.1).
        params["cursor"] = cursor
    return params


def _messages(body: bytes) -> bytes:
    """Return the contents of a JSON array without the brackets."""
    array = body.strip()
    if not array:
        return b""
    if not (array.startswith(b"[") and array.endswith(b"]")):
        raise DurableStreamError("the response is not a JSON array of messages; it may have been truncated")
    return array[1:-1].strip()


def _integer(value: str | None) -> int | None:
    return int(value) if value is not None else None


def unix_ms(value: str | None) -> int | None:
    """Convert an RFC 3339 timestamp to Unix milliseconds."""
    if value is None:
        return None
    return round(datetime.fromisoformat(value).timestamp() * 1000)


# --------------------------------------------------------------------------------------------------------------- errors


@dataclass(frozen=True, slots=True)
class Asked:
    """The parts of a request that are needed to interpret an error response."""

    method: str
    path: str
    """The URL's path and query, as sent."""
    headers: Headers

    @property
    def changes(self) -> bool:
        """Whether the method changes state."""
        return self.method in CHANGES

    def has(self, name: bytes) -> bool:
        """Return whether the request had this header."""
        return any(name == each for each, _ in self.headers)


@dataclass(frozen=True, slots=True)
class _ErrorResponse:
    """The body fields and headers of an error response."""

    message: str
    field: str
    headers: Mapping[str, str]

    def text(self, name: str) -> str:
        return self.headers.get(name, "")

    def number(self, name: str) -> int:
        value = self.headers.get(name, "")
        return int(value) if value.isdecimal() else 0

    @property
    def wait_s(self) -> float:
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
    "stream_closed": lambda e: errors.StreamClosedError(e.message, e.text("stream-next-offset")),
    "content_type_mismatch": lambda e: errors.ContentTypeMismatchError(
        e.message, e.message.removeprefix(_TYPE_MISMATCH_PREFIX) if e.message.startswith(_TYPE_MISMATCH_PREFIX) else ""
    ),
    "sequence_regression": lambda e: errors.SeqConflictError(e.message),
    "offset_mismatch": lambda e: errors.OffsetMismatchError(e.message, e.text("stream-next-offset")),
    "stream_full": lambda e: errors.StreamFullError(e.message),
    "too_many_producers": lambda e: errors.TooManyProducersError(e.message),
    "producer_fenced": lambda e: errors.ProducerFencedError(e.message, e.number("producer-epoch")),
    "sequence_gap": lambda e: errors.SequenceGapError(
        e.message, e.number("producer-expected-seq"), e.number("producer-received-seq")
    ),
    "source_not_found": lambda e: errors.ForkSourceError(e.message, "source_not_found"),
    "source_deleted": lambda e: errors.ForkSourceError(e.message, "source_deleted"),
    "offset_gone": lambda e: errors.RetentionGoneError(e.message, e.text("stream-first-offset")),
    # The equivalent code for Yjs documents (YJS-PROTOCOL 10).
    "OFFSET_EXPIRED": lambda e: errors.RetentionGoneError(e.message, e.text("stream-first-offset")),
    "overloaded": lambda e: errors.OverloadedError(e.message, e.wait_s),
    "storage_full": lambda e: errors.StorageFullError(e.message, e.wait_s),
    "unavailable": lambda e: errors.UnavailableError(e.message),
    "outcome_unknown": lambda e: errors.OutcomeUnknownError(e.message),
}
_STATUSES: Mapping[int, str] = {
    400: "bad_request",
    404: "not_found",
    413: "too_large",
    414: "path_too_long",
    429: "overloaded",
    507: "storage_full",
}
"""The fallback code for each status, for responses whose code is missing or unknown."""


def is_rejection(path: str, status: int) -> bool:
    """Return whether a response is a subscription's rejection, as opposed to a transient failure of the server."""
    return path.startswith(RESERVED) and 400 <= status < 500 and status != 429


def error_of(answer: Answer, asked: Asked) -> DurableStreamError:
    """Return the exception for an error response."""
    code, message, field = "", "", ""
    try:
        body = json.loads(answer.body)["error"]
        code, message, field = str(body["code"]), str(body["message"]), str(body.get("field", ""))
    except (ValueError, LookupError, TypeError, RecursionError):
        message = f"the server responded {answer.status} to {asked.method} {asked.path}{_text(answer)}"
    if answer.status == 401:
        return errors.AuthenticationError(message)
    make = _ERRORS.get(code or _code(answer, asked)) or _ERRORS.get(_STATUSES.get(answer.status, ""))
    if make is None and answer.status == 403:
        return errors.PermissionDeniedError(message)
    if make is None and answer.status >= 500 and answer.status != 501:
        # A proxy may respond with 502, 503 or 504 after the server has applied the request.
        return errors.OutcomeUnknownError(message) if asked.changes else errors.UnavailableError(message)
    if make is None:
        return DurableStreamError(message)
    said = _ErrorResponse(message, field, answer.headers)
    if code == "bad_request" and "Producer-Seq 0" in message:
        return errors.SequenceGapError(message, 0, said.number("producer-received-seq"))
    return make(said)


def _code(answer: Answer, asked: Asked) -> str:
    """Infer the error code of a response that has none: one from a proxy or another server, or to a HEAD.

    PROTOCOL 4.2, 5.1 and 5.2 distinguish conflicts by response headers or, failing that, by the request. Return an
    empty string if only the status is informative.
    """
    match answer.status, asked.method:
        case 403, _ if "producer-epoch" in answer.headers:
            return "producer_fenced"
        case 404, "PUT" if asked.has(b"stream-forked-from"):
            return "source_not_found"
        case 409, "PUT":
            return "config_mismatch"
        case 409, "POST":
            if answer.closed:
                return "stream_closed"
            if "producer-expected-seq" in answer.headers:
                return "sequence_gap"
            return "sequence_regression" if asked.has(b"stream-seq") else "content_type_mismatch"
        case 410, method:
            return "offset_gone" if method == "GET" else "deleted"
        case _:
            return ""


def _text(answer: Answer) -> str:
    """Return the first line of a plain-text body as a message suffix, if it is printable."""
    if not answer.headers.get("content-type", "").startswith("text/plain"):
        return ""
    line = answer.body[: 4 * _MAX_QUOTED_CHARS].decode(errors="replace").partition("\n")[0].strip()[:_MAX_QUOTED_CHARS]
    return f": {line}" if line and line.isprintable() else ""
