"""Large pages are made into what readers get without holding the loop, once for all who wait for it.

A page, or a list of streams, as a response (PROTOCOL 5.6, 9.1.5). Pure.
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

AT_ONCE_BYTES = 192 * 1024
"""A page of so much is made by whoever needs it first, in a few milliseconds."""

Encode = Callable[[Page], Iterator[None]]
"""Makes one form of a page, in steps, and keeps it there."""


class Forms:
    """Of one gateway, or a part of it."""

    def __init__(self) -> None:
        self._making: dict[tuple[int, Encode], asyncio.Future[None]] = {}
        """By the page's identity."""

    async def make(self, page: Page, encode: Encode) -> None:
        """Return when the page has this form, or is so small that it needs no preparation."""
        if page.size <= AT_ONCE_BYTES:
            return
        making = self._making.get((id(page), encode))
        if making is None:
            making = self._making[id(page), encode] = asyncio.ensure_future(self._make(page, encode))
        await asyncio.shield(making)

    async def _make(self, page: Page, encode: Encode) -> None:
        try:
            for _ in encode(page):
                await asyncio.sleep(0)
        finally:
            del self._making[id(page), encode]


def response(page: Page, request: ReadRequest, wall_ms: int, cursor: str | None = None) -> Response:
    """A page as a response (PROTOCOL 5.6); with a cursor when it answers a long-poll."""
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
    """Streams in the order of their paths; ``next`` is what ``after`` must be to go on, and missing at the end."""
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
