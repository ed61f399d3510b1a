"""Responses for pages and stream listings (PROTOCOL 5.6, 9.1.5).

The functions are pure. :class:`PageRenderer` encodes a large page incrementally before :func:`content` is called.
"""

import asyncio
from functools import partial

import msgspec

from durable_streams_cluster.api.interface import ListedStream, Listing, OffsetSentinel, Page
from durable_streams_cluster.common.single_flight import SingleFlight
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.http_api import caching, responses
from durable_streams_cluster.http_api.event_offsets import inject_offsets
from durable_streams_cluster.http_api.headers import COMMON, SANDBOX, format_sortable_time, format_time
from durable_streams_cluster.http_api.requests import ReadRequest
from durable_streams_cluster.http_api.responses import Response

INLINE_RENDER_BYTES = 192 * 1024
"""A page up to this size is rendered by its first reader without yielding, in a few milliseconds."""

_BINARY = (b"content-type", b"application/octet-stream")
_HEAD_TEMPLATE = b"%b: %b\r\n" % SANDBOX + (
    b"stream-next-offset: %b\r\nstream-up-to-date: true\r\n%betag: %b\r\ncache-control: %b\r\n"
    b"content-type: %b\r\nvary: %b\r\ncontent-length: %d\r\n"
)

MAX_RENDERS = 2
"""Maximum number of concurrent renders per size class. Each takes one step per event loop iteration."""


class PageRenderer:
    """Injects the offsets of a large page without blocking the event loop, once for all concurrent readers."""

    def __init__(self) -> None:
        self._in_flight = SingleFlight[int, None]()
        """Keyed by the page's ``id``."""
        self._queue = WorkQueue(MAX_RENDERS)

    async def render(self, page: Page) -> None:
        """Wait until the page is rendered. Return at once if it is small enough to render inline."""
        if page.size <= INLINE_RENDER_BYTES:
            return
        await self._in_flight.run(id(page), partial(self._render, page))

    async def _render(self, page: Page) -> None:
        async with self._queue.permit(page.size):
            for _ in inject_offsets(page):
                await asyncio.sleep(0)


def response_head(
    page: Page,
    request: ReadRequest,
    wall_ms: int,
    cursor: str | None = None,
    *,
    cache_all_pages: bool = False,
    is_negotiated: bool = False,
    coding: str | None = None,
) -> Response:
    """Build the response for a page, without its body (PROTOCOL 5.6).

    ``cursor`` is given for long-polls. ``is_negotiated`` means that the body depends on Accept-Encoding, and
    ``coding`` is the result of that negotiation, which selects the ETag.
    """
    from_now = request.at is OffsetSentinel.NOW
    headers = [*COMMON, SANDBOX, responses.next_offset(page.next)]
    if page.up_to_date:
        headers.append(responses.UP_TO_DATE)
    if page.closed:
        headers.append(responses.CLOSED)
    if request.reports_start:
        headers += responses.start_headers(page)
    if cursor is not None:
        headers.append((b"stream-cursor", cursor.encode()))
    status = 200
    if from_now:
        headers.append((b"cache-control", caching.NO_STORE))
    else:
        tag = caching.etag(page, coding)
        cache_control = caching.cache_control(page, request, wall_ms, cache_all_pages=cache_all_pages)
        headers += [(b"etag", tag), (b"cache-control", cache_control)]
        if caching.matches(request.if_none_match, tag):
            status = 304
    if status == 200:
        headers.append((b"content-type", page.content_type.encode()))
    if vary := caching.VARY[request.is_private and not from_now, is_negotiated]:
        headers.append((b"vary", vary))
    return Response(status, headers)


def serialize_head(page: Page, request: ReadRequest, wall_ms: int, body_size: int, *, cache_all_pages: bool) -> bytes:
    """Serialize the headers, other than ``COMMON``, of the most common response to a catch-up read.

    The request is unconditional and starts at an offset or at -1. The page reaches the tail and is not compressed. The
    result must match :func:`response_head`, which handles all cases but takes 40,000 more instructions.
    """
    return _HEAD_TEMPLATE % (
        page.next,
        b"stream-closed: true\r\n" if page.closed else b"",
        caching.etag(page),
        caching.cache_control(page, request, wall_ms, cache_all_pages=cache_all_pages),
        page.content_type.encode(),  # It was validated when the stream was created, so it has no line break.
        caching.VARY[request.is_private, True],
        body_size,
    )


def content(page: Page) -> bytes:
    """Return the response body for a page."""
    for _ in inject_offsets(page):
        pass
    return page.content


def batch(page: Page) -> Response:
    """Build the response of the batch view: a line of JSON that describes the page and its appends, and the page."""
    body = content(page)
    description = {
        "contentType": page.content_type,
        "offset": str(page.start),
        "nextOffset": str(page.next),
        "upToDate": page.up_to_date,
        "closed": page.closed,
        "sizes": list(map(len, page.bodies)),
    }
    if "lengths" in page.encoded:
        description["lengths"] = msgspec.Raw(page.encoded["lengths"])
    headers = [*COMMON, SANDBOX, _BINARY, (b"cache-control", caching.NO_STORE), responses.next_offset(page.next)]
    return Response(200, headers, b"%b\n%b" % (msgspec.json.encode(description), body))


def listing(page: Listing) -> Response:
    """Build a stream listing. ``next`` is the ``after`` value for the next request; the last page omits it."""
    body: dict[str, object] = {"streams": [_listing_entry(info) for info in page.streams]}
    if page.next is not None:
        body["next"] = page.next
    return responses.json_document(body)


def _listing_entry(info: ListedStream) -> dict[str, object]:
    """Describe a stream, without the fields that do not apply to it."""
    entry: dict[str, object] = {
        "path": info.path,
        "contentType": info.content_type,
        "firstOffset": str(info.first_offset),
        "nextOffset": str(info.next_offset),
        "closed": info.closed,
        "sizeBytes": info.size_bytes,
        "metadata": msgspec.Raw(info.user_metadata),
        "metadataVersion": info.metadata_version,
        "createdAt": format_sortable_time(info.created_at_ms),
        "lastAppendAt": None if info.last_append_at_ms is None else format_sortable_time(info.last_append_at_ms),
        "leaseExpired": info.lease_expired or None,
        "jobMarker": None if info.job_marker is None else msgspec.Raw(info.job_marker),
        "ttlSeconds": info.ttl_s,
        "expiresAt": None if info.expires_at_ms is None else format_time(info.expires_at_ms),
        "forkedFrom": info.forked_from,
        "forkOffset": None if info.fork_offset is None else str(info.fork_offset),
        "forkCount": info.fork_count or None,
        "shard": info.shard,
    }
    return {name: value for name, value in entry.items() if value is not None}
