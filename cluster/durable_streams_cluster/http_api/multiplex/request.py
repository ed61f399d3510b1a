"""Decoding of the body of a multiplexed read. Pure and strict."""

import re
from collections import Counter
from enum import Enum
from urllib.parse import parse_qsl, quote, unquote, urlencode

import msgspec

from durable_streams_cluster.api import validation
from durable_streams_cluster.api.prefix_watch import MAX_PREFIX_STREAMS
from durable_streams_cluster.api.validation import TOO_LARGE, BadRequest
from durable_streams_cluster.common.limits import KIB, MIB, Limits
from durable_streams_cluster.http_api import paths

MAX_BODY_BYTES = 4 * MIB
MAX_STREAMS = MAX_PREFIX_STREAMS
"""Maximum number of streams that a request names."""
MAX_PREFIXES = 100
MAX_URL_CHARS = 4096
MAX_FIELD_CHARS = 128
"""Maximum length of an offset or a stream ID. The ``id`` of an entry may be this much longer than its URL."""
MAX_PARAMETERS = 16
"""Maximum number of query parameters in a URL. Every attempt to read the stream parses them."""
ENTRY_BYTES = 256
"""Estimated memory of a decoded entry, without its URL and its ID."""
SMALL_REQUEST_BYTES = 16 * KIB
"""A decoded request up to this size needs no space in the budget of request bodies."""

_VISIBLE_ASCII = re.compile(r"[!-~]*")
_PREFIX_OFFSET = re.compile(r"-1|now(:[0-9]{1,16})?")
_START_PARAMETERS = ("offset", "tail", "since")
_PARENT = "../"


class StreamEntry(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    """A stream that the client names, or that a prefix has discovered."""

    url: str
    offset: str | None = None
    id: str = ""
    stream_id: str = ""
    """The ID that the stream must have, or an empty string for any stream at the path."""

    def resolve(self, offset: str | None) -> tuple[bytes, bytes]:
        """Return the absolute path and the query of an SSE read from ``offset``, or from the URL's start if None."""
        path, _, query = self.url.partition("?")
        ignored = ("live", "lastEventId", *(_START_PARAMETERS if offset is not None else ()))
        parameters = [pair for pair in parse_qsl(query, keep_blank_values=True) if pair[0] not in ignored]
        if not any(name in _START_PARAMETERS for name, _ in parameters):
            parameters.append(("offset", "-1" if offset is None else offset))
        # The route rejects any further dot segment.
        root = b"/v1/" if path.startswith(_PARENT) else paths.PREFIX
        return root + path.removeprefix(_PARENT).encode(), urlencode([*parameters, ("live", "sse")]).encode()


class Include(Enum):
    """The kinds of events that a prefix reports."""

    DATA = "data"
    STREAMS = "streams"
    CHANGES = "changes"


class PrefixEntry(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    """A prefix that the client follows."""

    url: str
    id: str = ""
    include: Include = Include.DATA
    offset: str = "-1"
    """``-1``, ``now``, or ``now:TIME`` with the Unix time in milliseconds at which the client first sent ``now``."""
    last_reported_at: int = 0
    """The Unix time in milliseconds up to which the client knows the streams. The prefix does not read those again."""

    @property
    def prefix(self) -> str:
        """The decoded prefix."""
        return unquote(self.url.partition("?")[0])

    def stream_entry(self, path: str, stream_id: str, offset: str) -> StreamEntry:
        """Return the entry of a stream under this prefix. It inherits the prefix's query."""
        return StreamEntry(f"{quote(path)}?{self.url.partition('?')[2]}", offset, self.label(path), stream_id)

    def label(self, path: str) -> str:
        """Return the label of a stream under this prefix."""
        return f"{self.id} {quote(path)}"


class MultiplexRequest(msgspec.Struct, forbid_unknown_fields=True):
    """A decoded request. Every entry has an ID."""

    streams: list[StreamEntry] = []
    prefixes: list[PrefixEntry] = []

    def estimate_bytes(self) -> int:
        """Return the memory of the decoded streams."""
        return sum(ENTRY_BYTES + len(entry.url) + len(entry.id) for entry in self.streams)


def decode(body: bytes, limits: Limits) -> MultiplexRequest:
    """Decode and validate a request body. An invalid stream URL is left to the read, which reports it as an event."""
    if len(body) > MAX_BODY_BYTES:
        raise BadRequest("body", f"is larger than {MAX_BODY_BYTES} bytes", TOO_LARGE)
    try:
        request = msgspec.json.decode(body, type=MultiplexRequest)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise BadRequest("body", f"is not a valid multiplexed read: {str(error)[:200]}") from None
    entries: list[StreamEntry | PrefixEntry] = [*request.streams, *request.prefixes]
    if not entries:
        raise BadRequest("body", 'must name a stream or a prefix, as in {"streams": [{"url": "chats/1"}]}')
    if len(request.prefixes) > MAX_PREFIXES:
        raise BadRequest("prefixes", f"has more than {MAX_PREFIXES} entries", TOO_LARGE)
    if len(request.streams) > MAX_STREAMS:
        raise BadRequest("streams", f"has more than {MAX_STREAMS} entries", TOO_LARGE)
    for entry in entries:
        _check_texts(url=entry.url, offset=entry.offset)
        _check_texts(len(entry.url), id=entry.id)
        if entry.url.count("&") >= MAX_PARAMETERS:
            raise BadRequest("url", f"has more than {MAX_PARAMETERS} query parameters")
        entry.id = entry.id or entry.url or "*"
    repeated_id, count = Counter(entry.id for entry in entries).most_common(1)[0]
    if count > 1:
        raise BadRequest("id", f"{repeated_id[:200]!r} is used {count} times; give each entry its own id")
    for stream in request.streams:
        _check_texts(streamId=stream.stream_id)
    for prefix in request.prefixes:
        _check_prefix(prefix, limits)
    return request


def _check_prefix(entry: PrefixEntry, limits: Limits) -> None:
    validation.validate_prefix(entry.prefix, "url", limits.max_path_bytes)
    if entry.url.partition("?")[2] not in ("", "data_encoding=base64"):
        raise BadRequest("url", "of a prefix may have no query other than data_encoding=base64")
    if not _PREFIX_OFFSET.fullmatch(entry.offset):
        raise BadRequest("offset", "of a prefix must be -1, now, or the offset of its started event")
    validation.validate_integer(entry.last_reported_at, "lastReportedAt")


def _check_texts(extra_chars: int = 0, /, **texts: str | None) -> None:
    """Reject a value that could not be copied into an SSE field or a URL."""
    for field, text in texts.items():
        max_chars = MAX_URL_CHARS if field == "url" else MAX_FIELD_CHARS + extra_chars
        if text is not None and (len(text) > max_chars or not _VISIBLE_ASCII.fullmatch(text)):
            raise BadRequest(field, f"must have at most {max_chars} visible ASCII characters; percent-encode others")
