"""ETag, Cache-Control, If-None-Match and the cursor (PROTOCOL 10). Pure: the time is an argument."""

import re
from collections.abc import Mapping

from durable_streams_cluster.api.interface import OffsetSentinel, Page, Since, Tail
from durable_streams_cluster.http_api.requests import ReadMode, ReadRequest
from durable_streams_cluster.streams import offsets

CURSOR_EPOCH_MS = 1_728_432_000_000
"""2024-10-09T00:00:00Z, in Unix milliseconds."""
CURSOR_INTERVAL_MS = 20_000
POSITIONS_PER_INTERVAL = 10**8
"""Number of cursor values in one interval. Cursors remain exact JavaScript numbers until the year 2081."""

NO_STORE = b"no-store"
VARY: Mapping[tuple[bool, bool], bytes] = {
    (False, False): b"",
    (False, True): b"accept-encoding",
    (True, False): b"authorization, cookie",
    (True, True): b"authorization, cookie, accept-encoding",
}
"""The Vary value of a page, by whether it is private and whether its coding is negotiated.

A private page varies by credentials, because successive users of one browser share its cache.
"""

_CURSOR = re.compile(r"[0-9]{1,100}")


def etag(page: Page, coding: str | None = None) -> bytes:
    """Return the page's ETag, which covers the stream, the range, and the closed and up-to-date flags.

    A 304 must never hide new data or a close, so the range alone is not enough. For example, a page reaches the tail,
    and then an append arrives that does not fit into it. The range is unchanged, but a cache that received a 304 would
    keep reporting the page as up to date.

    Each negotiated content ``coding`` has its own tag, so that a cache cannot confuse its variants. That tag is weak,
    because the bytes depend on the compression library, and an incompressible page is sent as it is. A 304 therefore
    needs no compression.
    """
    if page.closed:
        suffix = b":c"
    elif page.up_to_date:
        suffix = b":u"
    else:
        suffix = b""
    if page.at_start:  # Trimming can make a page the first one without changing its range.
        suffix += b":s"
    if page.start.position < page.compacted_upto:  # A cache must not keep the values that compaction has removed.
        suffix += b":%d" % page.compacted_upto
    return format_etag(b":".join((page.stream_id.encode(), bytes(page.start), bytes(page.next))) + suffix, coding)


def format_etag(tag: bytes, coding: str | None) -> bytes:
    """Return the ETag for the content that ``tag`` identifies, in a negotiated ``coding``; see :func:`etag`."""
    return b'"%b"' % tag if coding is None else b'W/"%b:%b"' % (tag, coding.encode())


def add_vary(headers: list[tuple[bytes, bytes]], request_header: bytes) -> None:
    """Add the name of a request header to Vary. It joins an existing line, because some caches read only one."""
    for index, (name, value) in enumerate(headers):
        if name == b"vary":
            headers[index] = (name, value + b", " + request_header)
            return
    headers.append((b"vary", request_header))


def matches(if_none_match: bytes | None, tag: bytes) -> bool:
    """Return whether If-None-Match matches the tag, using weak comparison (RFC 9110 section 13.1.2)."""
    if if_none_match is None:
        return False
    if if_none_match.strip() == b"*":
        return True
    opaque_tag = tag.removeprefix(b"W/")
    return any(candidate.strip().removeprefix(b"W/") == opaque_tag for candidate in if_none_match.split(b","))


def cache_control(page: Page, request: ReadRequest, wall_ms: int, *, cache_all_pages: bool) -> bytes:
    """Return the Cache-Control value for a page.

    A cache may reuse a page without revalidation only if the same URL cannot have a newer answer. A long-poll from an
    issued offset qualifies, which lets a CDN collapse the requests of live readers: a client that receives an old
    page polls again from its end. ``cache_all_pages`` extends this to every page with data, as PROTOCOL 10.1
    recommends, except for those whose start depends on the time of the request.

    The stream's TTL or expiry time caps the cache lifetime, because reads served by a cache do not renew the TTL.
    """
    has_moving_start = isinstance(request.at, Since) or (isinstance(request.at, Tail) and request.at.before is None)
    if not page.records or has_moving_start or (not cache_all_pages and _can_change(page, request)):
        return b"private, no-cache" if request.is_private else b"no-cache"
    lifetime_s = page.ttl_s
    if page.expires_at_ms is not None:
        lifetime_s = max(0, (page.expires_at_ms - wall_ms) // 1000)
    scope = b"private" if request.is_private else b"public"
    if lifetime_s is None or lifetime_s >= 360:
        return scope + b", max-age=60, stale-while-revalidate=300"
    return scope + b", max-age=%d" % min(60, lifetime_s)


def _can_change(page: Page, request: ReadRequest) -> bool:
    """Return whether an append, or recreating the stream, changes the answer to this request."""
    # Unlike other offsets, the zero offset is valid in every stream at a path. It is the tail of an empty stream.
    if request.at is OffsetSentinel.START or request.at == offsets.START:
        return True
    return page.up_to_date and request.live is ReadMode.CATCH_UP


def cursor(request_cursor: str | None, wall_ms: int, position: int = 0) -> str:
    """Return the response cursor, which exceeds that of the request (PROTOCOL 10.1).

    The protocol advances a cursor by a random amount. Readers would then never request the same URL again, so a cache
    could not collapse their requests. This cursor depends only on the time interval and on the stream's position. All
    readers that receive the same append therefore get the same cursor, whichever one they had before.

    Args:
        request_cursor: The ``cursor`` query parameter. A value that this server cannot have issued is ignored.
        wall_ms: Unix milliseconds.
        position: The byte position at which the response ends.
    """
    current = _interval(wall_ms) * POSITIONS_PER_INTERVAL + position % POSITIONS_PER_INTERVAL
    if request_cursor is None or _CURSOR.fullmatch(request_cursor) is None:
        return str(current)
    return str(max(current, int(request_cursor) + 1))


def advance_cursor(cursor: str, wall_ms: int) -> str:
    """Advance the cursor of an open connection to the current interval. The cursor never decreases."""
    return str(max(int(cursor), _interval(wall_ms) * POSITIONS_PER_INTERVAL))


def _interval(wall_ms: int) -> int:
    return max(0, (wall_ms - CURSOR_EPOCH_MS) // CURSOR_INTERVAL_MS)
