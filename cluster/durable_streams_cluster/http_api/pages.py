"""Responses for pages and stream listings (PROTOCOL 5.6, 9.1.5).

:func:`response` and :func:`listing` are pure. :class:`PageRenderer` encodes large pages ahead of them.
"""

import asyncio
import json
from collections.abc import Callable, Iterator

from durable_streams_cluster.api.interface import Described, From, Page
from durable_streams_cluster.http_api import caching, responses
from durable_streams_cluster.http_api.event_offsets import mark
from durable_streams_cluster.http_api.headers import COMMON, format_time
from durable_streams_cluster.http_api.requests import ListRequest, ReadRequest
from durable_streams_cluster.http_api.responses import Response

INLINE_RENDER_BYTES = 192 * 1024
"""A page up to this size is rendered by its first reader without yielding, in a few milliseconds."""

Encode = Callable[[Page], Iterator[None]]
"""Renders one representation of a page and caches it on the page. Yields between steps."""


class PageRenderer:
    """Renders a large page without blocking the event loop, once for all concurrent readers."""

    def __init__(self) -> None:
        self._in_flight: dict[tuple[int, Encode], asyncio.Future[None]] = {}
        """Keyed by the page's ``id`` and the encoder."""

    async def render(self, page: Page, encode: Encode) -> None:
        """Wait until the page is rendered. Return at once if it is small enough to render inline."""
        if page.size <= INLINE_RENDER_BYTES:
            return
        task = self._in_flight.get((id(page), encode))
        if task is None:
            task = self._in_flight[id(page), encode] = asyncio.ensure_future(self._render(page, encode))
        await asyncio.shield(task)

    async def _render(self, page: Page, encode: Encode) -> None:
        try:
            for _ in encode(page):
                await asyncio.sleep(0)
        finally:
            del self._in_flight[id(page), encode]


def response(page: Page, request: ReadRequest, wall_ms: int, cursor: str | None = None) -> Response:
    """Build the response for a page (PROTOCOL 5.6). ``cursor`` is given for long-polls."""
    from_now = request.at is From.NOW
    headers = [*COMMON, responses.next_offset(page.next)]
    if page.up_to_date:
        headers.append(responses.UP_TO_DATE)
    if page.closed:
        headers.append(responses.CLOSED)
    if cursor is not None:
        headers.append((b"stream-cursor", cursor.encode()))
    if from_now:
        headers.append((b"cache-control", caching.NO_STORE))
    else:
        tag = caching.etag(page)
        shared = request.who.anonymous and not request.personal
        headers += [(b"etag", tag), (b"cache-control", caching.cache_control(page, wall_ms, shared=shared))]
        if not shared:
            headers.append(caching.BY_USER)
        if caching.matches(request.if_none_match, tag):
            return Response(304, headers)
    headers.append((b"content-type", page.content_type.encode()))
    for _ in mark(page):
        pass
    return Response(200, headers, page.content)


def listing(found: list[Described], request: ListRequest) -> Response:
    """Build a stream listing. ``next`` is the ``after`` value for the next request; the last page omits it."""
    body: dict[str, object] = {"streams": [_row(each) for each in found]}
    if len(found) == request.limit:
        body["next"] = found[-1].path
    headers = [*COMMON, (b"content-type", b"application/json"), (b"cache-control", caching.NO_STORE)]
    return Response(200, headers, json.dumps(body, ensure_ascii=False, separators=(",", ":")).encode())


def _row(each: Described) -> dict[str, object]:
    row: dict[str, object] = {
        "path": each.path,
        "contentType": each.content_type,
        "firstOffset": str(each.first_offset),
        "nextOffset": str(each.next_offset),
        "closed": each.closed,
    }
    if each.ttl_s is not None:
        row["ttlSeconds"] = each.ttl_s
    if each.expires_at_ms is not None:
        row["expiresAt"] = format_time(each.expires_at_ms)
    return row
