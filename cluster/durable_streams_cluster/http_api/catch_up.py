"""Catch-up reads (PROTOCOL 5.6): one response that reaches the tail, however many pages that takes.

The protocol lets a server answer with a part of the data, but some methods of the official clients read only one
response. The headers name the end of the response, so the server fixes that end first, and then sends one page at a
time. Load changes the size of those pages, but not the end. See docs/guides/reading.md.
"""

import asyncio

from msgspec.structs import replace

from durable_streams_cluster.api.interface import BytePosition, Page, ReadRejected, ReadSource
from durable_streams_cluster.api.page_reservation import release_page
from durable_streams_cluster.common.asgi import Message, Send
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError, Overloaded, Unavailable
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.http_api import codings, pages, responses
from durable_streams_cluster.http_api.compressor import ResponseCompressor
from durable_streams_cluster.http_api.event_offsets import needs_offsets
from durable_streams_cluster.http_api.extensions import ResponseAborted
from durable_streams_cluster.http_api.pages import INLINE_RENDER_BYTES, PageRenderer
from durable_streams_cluster.http_api.requests import ReadRequest
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import NotFound
from durable_streams_cluster.telemetry.metrics import Metrics

RETRY_DELAY_S = 0.25
"""The pause before a page that could not be read or sent is read again."""
_JSON_ENDINGS = {b"[": b"[]", b",": b"]"}
"""The end of a JSON body, by the separator that a further message would have had."""


class CatchUpReads:
    """Builds the responses to the catch-up reads of one application."""

    def __init__(
        self,
        streams: ReadSource,
        budget: ResponseBudget,
        compressor: ResponseCompressor,
        limits: Limits,
        clock: Clock,
        metrics: Metrics,
        *,
        cache_all_pages: bool,
    ) -> None:
        self.streams = streams
        self.budget = budget
        self.compressor = compressor
        self.limits = limits
        self.clock = clock
        self.metrics = metrics
        self.renderer = PageRenderer()
        self._cache_all_pages = cache_all_pages

    def serialize_nowait(self, page: Page, read: ReadRequest) -> tuple[bytes, bytes] | None:
        """Return the header lines and the body of a 200 response, or None if the page needs :meth:`response`.

        ``page`` is the result of a read from an offset or from -1. Raises Overloaded.
        """
        if not page.up_to_date or read.if_none_match is not None or needs_offsets(page):
            return None
        size = page.size
        if codings.negotiate(read.accept_encoding, size) is not None:
            return None
        self.budget.check(size)
        self.metrics.read_bytes += size
        body = page.content
        wall_ms = self.clock.wall_ms()
        return pages.serialize_head(page, read, wall_ms, len(body), cache_all_pages=self._cache_all_pages), body

    async def response(self, path: str, read: ReadRequest, page: Page | ReadRejected | None = None) -> Response:
        """Return the response, which has ``send_body`` if it spans pages. Raises ClusterError or BadRequest.

        ``page`` is the result of the first read, if the caller already has it.
        """
        if page is None:
            page = await self.streams.read(path, read.at, self.budget.page_bytes(), limit=read.limit)
        if not isinstance(page, Page):
            return responses.from_read_rejection(page, read.at)
        if not (page.up_to_date or read.is_paged):
            # Positions in a compacted prefix say nothing about its size, so the limit applies to the data after it.
            last_byte = max(page.start.position, page.compacted_upto) + self.limits.max_catch_up_bytes - 1
            last = await self.streams.read(path, BytePosition(last_byte))
            if not isinstance(last, Page):
                return responses.from_read_rejection(last)
            if last.stream_id != page.stream_id:
                return responses.from_read_rejection(NotFound())
            if last.next.position > page.next.position:
                return self._streamed_response(path, page, last, read)
            del last
        selection = codings.negotiate(read.accept_encoding, page.size)
        if _is_slow_to_render(page):
            await self.renderer.render(page)
        if selection is None:
            response = self._page_response(self.budget.admit(page), read)
            self.budget.check(len(response.body))  # The body can be larger than the page.
            return response
        response = self._page_response(page, read, selection.coding)
        return response if response.status == 304 else await self.compressor.compress(response, selection, page)

    async def read_batch(self, path: str, read: ReadRequest) -> Response:
        """Respond to ``?view=batch``, which tells the appends of one page apart."""
        page = await self.streams.read(path, read.at, self.budget.capped_page_bytes(read.max_bytes), limit=read.limit)
        if not isinstance(page, Page):
            return responses.from_read_rejection(page, read.at)
        if _is_slow_to_render(page):
            await self.renderer.render(page)
        response = pages.batch(page)
        self.budget.check(len(response.body))
        self.metrics.read_bytes += page.size
        return response

    def _page_response(self, page: Page, read: ReadRequest, coding: str | None = None) -> Response:
        response = self._start_response(page, read, coding)
        if response.status == 200:
            response.body = pages.content(page)
            self.metrics.read_bytes += page.size
        return response

    def _streamed_response(self, path: str, first: Page, last: Page, read: ReadRequest) -> Response:
        is_gzipped = codings.negotiate_streamed(read.accept_encoding)
        extent = replace(first, next=last.next, up_to_date=last.up_to_date, closed=last.closed)
        response = self._start_response(extent, read, "gzip" if is_gzipped else None)
        if response.status == 200:
            if is_gzipped:
                response.headers.append((b"content-encoding", b"gzip"))
            response.send_body = _StreamedBody(self, path, read, first, last.next, is_gzipped=is_gzipped).send
        return response

    def _start_response(self, page: Page, read: ReadRequest, coding: str | None) -> Response:
        wall_ms = self.clock.wall_ms()
        response = pages.response_head(
            page, read, wall_ms, cache_all_pages=self._cache_all_pages, is_negotiated=True, coding=coding
        )
        if read.reports_stream_id:
            response.headers.append((b"stream-id", page.stream_id.encode()))
        return response


class _StreamedBody:
    """The body of a response that spans pages. It holds no page while it waits for the client or for a retry."""

    def __init__(
        self, reads: CatchUpReads, path: str, read: ReadRequest, first: Page, end: Offset, *, is_gzipped: bool
    ) -> None:
        self._reads = reads
        self._path = path
        self._allows_duplicates = read.allows_duplicates
        self._first: Page | None = first
        self._stream_id = first.stream_id
        self._position = first.start
        self._end = end
        self._unsent_page_bytes = 0
        """The size of the page that was read but could not be sent. Reading it again is useless until it fits."""
        self._gzip = codings.GzipStream() if is_gzipped else None
        self._is_json = first.is_json
        self._separator = b"[" if first.is_json else b""
        """The bytes that precede the messages of the next page."""

    async def send(self, send: Send) -> None:
        """Send the whole body. Raises ResponseAborted if that has become impossible."""
        while self._position.position < self._end.position:
            await send(await self._next_chunk())
            await asyncio.sleep(0)  # Neither the read nor the send has to yield to the event loop.
        end = _JSON_ENDINGS[self._separator] if self._is_json else b""
        await send({"type": "http.response.body", "body": end if self._gzip is None else self._gzip.finish(end)})

    async def _next_chunk(self) -> Message:
        """Return the next part of the body. Wait for up to the write timeout while the server cannot provide it."""
        clock = self._reads.clock
        deadline_ms = clock.monotonic_ms() + 1000 * self._reads.limits.write_timeout_s
        limit = None
        while clock.monotonic_ms() < deadline_ms:
            try:
                self._reads.budget.check(self._unsent_page_bytes)
                body = await self._encode(await self._read_page())
            except Overloaded as error:
                limit = error.limit
            except Unavailable:
                limit = None
            except ClusterError:
                raise ResponseAborted from None
            else:
                return {"type": "http.response.body", "body": body, "more_body": True}
            finally:
                release_page()
            await asyncio.sleep(RETRY_DELAY_S)
        if limit is not None:
            self._reads.metrics.limit_registry.rejections[limit] += 1
        raise ResponseAborted

    async def _read_page(self) -> Page:
        """Return the page at the current position, without the appends after the end of the response."""
        first = self._first
        self._first = None
        if first is not None:
            return first
        reads = self._reads
        end = self._end.position
        max_bytes = reads.budget.capped_page_bytes(min(end - self._position.position, reads.limits.max_read_bytes))
        # The read is linearizable, because the tail cache of a gateway may not have reached the end yet.
        page = await reads.streams.read(self._path, self._position, max_bytes)
        if not isinstance(page, Page) or page.stream_id != self._stream_id:
            raise ResponseAborted  # The stream was trimmed or deleted.
        if page.compacted_upto > end and self._allows_duplicates:
            end = page.compacted_upto  # The compaction has merged the announced data with later appends.
            self._end = replace(self._end, position=end)
        if page.compacted_upto > end or page.next.position <= self._position.position:
            raise ResponseAborted  # A compaction or an unsafe recovery has removed data that the headers announced.
        if page.next.position <= end:
            return page
        # A compacted page is smaller than its range, so the page size has not kept it within the response.
        records = [record.between(record.start, end) for record in page.records if record.start < end]
        return replace(page, next=self._end, records=records, encoded={})

    async def _encode(self, page: Page) -> bytes:
        """Return the page's part of the body, and move past the page. Raises Overloaded without moving."""
        reads = self._reads
        self._unsent_page_bytes = page.size
        if _is_slow_to_render(page):
            await reads.renderer.render(page)
        reads.budget.admit(page)
        part = Response(200, [], pages.content(page)[1:-1] if self._is_json else pages.content(page))
        self._unsent_page_bytes = len(part.body)
        reads.budget.check(len(part.body))
        prefix = self._separator if page.records else b""
        if self._gzip is not None:
            gzip, prefix = self._gzip.extend(prefix, part.body)
            await reads.compressor.compress(part, codings.GZIP_PART, page, variant="part")
            self._gzip = gzip
        if self._is_json and page.records:
            self._separator = b","
        self._position = page.next
        self._unsent_page_bytes = 0
        reads.metrics.read_bytes += page.size
        return prefix + part.body


async def send_streamed(response: Response, send: Send) -> None:
    """Send a response that has ``send_body``. Raises ResponseAborted if it cannot be completed."""
    assert response.send_body is not None
    await send({"type": "http.response.start", "status": response.status, "headers": response.headers})
    await response.send_body(send)


def _is_slow_to_render(page: Page) -> bool:
    """Return whether rendering the page could block the event loop for too long."""
    return needs_offsets(page) and page.size > INLINE_RENDER_BYTES
