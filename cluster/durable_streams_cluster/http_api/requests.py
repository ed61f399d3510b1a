"""Decoding of HTTP requests into commands and reads for the stream service (PROTOCOL 5, 8). Pure and strict.

An invalid request raises ``BadRequest`` before anything is stored.
"""

import re
from collections.abc import Iterable, Mapping
from enum import Enum
from urllib.parse import parse_qsl

import msgspec

from durable_streams_cluster.api import validation
from durable_streams_cluster.api.interface import From
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.principal import ANYONE, Principal
from durable_streams_cluster.common.limits import RESERVED, Limits
from durable_streams_cluster.http_api import headers as h
from durable_streams_cluster.http_api import paths
from durable_streams_cluster.http_api.headers import Headers
from durable_streams_cluster.streams import offsets
from durable_streams_cluster.streams.commands import Append, Create, Delete, Fork
from durable_streams_cluster.streams.offsets import Offset

LIST_DEFAULT = 100
LIST_MOST = 1000
"""The maximum number of streams in one listing response."""


BEARER = "access_token"
"""The token query parameter, for readers that cannot set headers: EventSource, images, links (RFC 6750 section 2.3)."""


class Live(Enum):
    """The ``live`` parameter."""

    NO = "catch-up"
    LONG_POLL = "long-poll"
    SSE = "sse"


_LIVE: Mapping[str | None, Live] = {None: Live.NO, "long-poll": Live.LONG_POLL, "sse": Live.SSE}


class ReadRequest(msgspec.Struct, frozen=True):
    """A decoded GET request for a stream."""

    at: Offset | From
    live: Live
    cursor: str | None
    if_none_match: bytes | None
    who: Principal = ANYONE
    view: str | None = None
    """The name of the read view to return instead of the stream's messages (see ``extensions``)."""
    personal: bool = False
    """Whether the request has credentials, possibly for a proxy in front. If so, the response is marked private."""


class ListRequest(msgspec.Struct, frozen=True):
    """A decoded request to list streams."""

    prefix: str
    after: str
    limit: int


def decode_fork(headers: Headers, roots: Iterable[bytes], limits: Limits) -> Fork | None:
    """Decode the fork headers of a PUT (PROTOCOL 4.2). ``roots`` are the mount points; see ``source_path``."""
    source = headers.get(b"stream-forked-from")
    sub_offset = h.integer(headers, b"stream-fork-sub-offset", "Stream-Fork-Sub-Offset")
    if source is None:
        for name in ("Stream-Fork-Offset", "Stream-Fork-Sub-Offset"):
            if name.lower().encode() in headers:
                raise BadRequest(name, "requires Stream-Forked-From")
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
        source_type: The current content type of the fork's source. Needed if there is a body but no Content-Type.
        owner: The owner of the new stream.
        limits: The request limits.
    """
    h.refuse_if_match(headers, "PUT")
    h.refuse_encoded(headers)
    ttl_s, expires_at_ms = h.ttl(headers), h.expires_at(headers)
    validation.one_end(ttl_s, expires_at_ms, "Stream-TTL", "Stream-Expires-At")
    content_type = h.content_type(headers, limits)
    if body and content_type is None and fork is not None:
        # Pin the type in the command. If the source is replaced concurrently, the body then cannot end up in a stream
        # of a different type.
        content_type = source_type
    return Create(
        path=path,
        content_type=content_type,
        ttl_s=ttl_s,
        expires_at_ms=expires_at_ms,
        closed=h.is_closed(headers),
        body=validation.record(body, content_type) if body else b"",
        fork=fork,
        owner=owner,
    )


def decode_delete(path: str, headers: Headers) -> Delete:
    """Decode a DELETE request (PROTOCOL 5.4)."""
    h.refuse_if_match(headers, "DELETE")
    return Delete(path)


def decode_append(path: str, headers: Headers, body: bytes, limits: Limits) -> Append:
    """Decode a POST request (PROTOCOL 5.2, 5.3). Only a close may have no body; its content type is then ignored."""
    h.refuse_encoded(headers)
    close = h.is_closed(headers)
    producer = h.producer(headers, limits)
    content_type = None
    if body:
        content_type = h.content_type(headers, limits)
        if content_type is None:
            raise BadRequest("Content-Type", "is missing")
        body = validation.appended(body, content_type)
    elif not close:
        raise BadRequest("body", "must not be empty unless Stream-Closed is true")
    append = Append(path, content_type, body, close, h.stream_seq(headers, limits), producer, h.if_match(headers))
    return validation.check_single_precondition(append, "If-Match", "the producer headers")


def decode_read(query: bytes, headers: Headers, who: Principal = ANYONE) -> ReadRequest:
    """Decode a GET request (PROTOCOL 5.6-5.8). Unknown query parameters are ignored."""
    given: dict[str, str] = {}
    for name, value in parse_qsl(query.decode("latin-1"), keep_blank_values=True):
        if name in ("offset", "live", "cursor", "view"):
            if name in given:
                raise BadRequest(name, "may be given only once")
            given[name] = value
    live = _LIVE.get(given.get("live"))
    if live is None:
        raise BadRequest("live", "must be long-poll or sse")
    if live is not Live.NO and "offset" not in given:
        raise BadRequest("offset", "is required in live modes")
    view = given.get("view")
    if view is not None and live is not Live.NO:
        raise BadRequest("view", "cannot be combined with a live mode")
    at = _offset(given.get("offset"))
    personal = b"authorization" in headers or b"cookie" in headers
    return ReadRequest(at, live, given.get("cursor"), headers.get(b"if-none-match"), who, view, personal)


def decode_list(query: bytes) -> ListRequest:
    """Decode ``GET /v1/stream/``, which lists streams (a protocol extension)."""
    given: dict[str, str] = {}
    try:
        for name, value in parse_qsl(query.decode("ascii"), keep_blank_values=True, errors="strict"):
            if name == BEARER:
                continue
            if name not in ("prefix", "after", "limit"):
                raise BadRequest(name or "''", "is not a list parameter; use prefix, after or limit")
            if name in given:
                raise BadRequest(name, "may be given only once")
            if validation.has_control_char(value):
                raise BadRequest(name, "must not contain control characters")  # NUL terminates a path in a storage key.
            given[name] = value
    except UnicodeDecodeError:
        raise BadRequest("query", "is not UTF-8") from None
    if given.get("prefix", "").startswith(RESERVED):
        raise BadRequest("prefix", "begins with __ds, which is reserved for control APIs", "not_found")
    limit = given.get("limit", str(LIST_DEFAULT))
    if not re.fullmatch(r"[1-9][0-9]{0,3}", limit) or int(limit) > LIST_MOST:
        raise BadRequest("limit", f"must be a number from 1 to {LIST_MOST}")
    return ListRequest(given.get("prefix", ""), given.get("after", ""), int(limit))


def _offset(text: str | None) -> Offset | From:
    if text is None or text == "-1":
        return From.START
    if text == "now":
        return From.NOW
    return validation.offset(text, "offset", f"must be -1, now, or an offset of this stream: {offsets.FORM}")
