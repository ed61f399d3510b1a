"""A cache of the most recent pages of one stream, for readers near its tail. It performs no I/O.

The pages come from one continuous upstream read. A reader's offset may fall inside a cached page, because every reader
starts with a read of its own, which has different page boundaries.
"""

from collections import deque

from msgspec.structs import replace

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.resources.page_memory import max_encoded_bytes
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.records import limit_records

MAX_PAGES = 64
"""Maximum number of cached pages. A reader that lags further gets one large page from the shard."""


class TailCache:
    """A contiguous sequence of pages that ends with the last page received."""

    def __init__(self) -> None:
        self._pages: deque[Page] = deque()
        self._end_page: Page | None = None
        """The empty page to return for a read at ``end``, the offset after the last page received."""
        self._observed_tail = ("", 0)
        """The stream ID and the highest tail position (bytes) that any reader saw, possibly ahead of the cache."""
        self.size = 0
        """Total size of the cached bodies, in bytes."""
        self.memory_bytes = 0
        """``size`` plus the most that readers can add by caching encodings on the pages."""
        self._page_sizes: deque[tuple[int, int]] = deque()
        """The contribution of each page to ``size`` and to ``memory_bytes``."""

    @property
    def end(self) -> Offset | None:
        """The offset after the last page received, or None if there is no such page."""
        return self._end_page.next if self._end_page is not None else None

    @property
    def ttl_s(self) -> int | None:
        """The stream's TTL, or None if it has none or no page has been received."""
        return self._end_page.ttl_s if self._end_page is not None else None

    def add(self, page: Page) -> bool:
        """Add the next page from upstream, and return whether readers should be notified."""
        self.observe(page)
        previous = self._end_page
        if previous is not None and (
            page.stream_id != previous.stream_id
            or page.start != previous.next
            or page.ttl_s != previous.ttl_s
            or page.expires_at_ms != previous.expires_at_ms
        ):
            self.clear()
            previous = None
        self._end_page = replace(page, start=page.next, records=[], encoded={}, after_cr=False)
        if page.records:
            if self._pages and previous is not None:
                # The previous page is no longer at the tail. Drop its cached encodings, which still mark it as
                # up to date.
                self._pages[-1] = replace(self._pages[-1], up_to_date=False, encoded={})
            self._pages.append(page)
            size = 0
            for record in page.records:  # ``Page.size`` costs three calls, and this runs for every live append.
                size += len(record.body)
            memory_bytes = size + max_encoded_bytes(page, size)
            self._page_sizes.append((size, memory_bytes))
            self.size += size
            self.memory_bytes += memory_bytes
            if len(self._pages) > MAX_PAGES:
                self._evict_oldest()
        elif self._pages and page.closed:
            self._pages[-1] = replace(self._pages[-1], closed=True, up_to_date=True, encoded={})
        return previous is None or bool(page.records) or page.closed

    def observe(self, page: Page) -> None:
        """Record the stream ID and tail position from a page that the shard returned to any reader."""
        position = self._observed_tail[1] if page.stream_id == self._observed_tail[0] else 0
        # Ignore the position of an empty page: a client can request any offset, even one past the tail.
        self._observed_tail = (
            page.stream_id,
            max(position, page.next.position + page.lag_bytes) if page.records else position,
        )

    def trim(self, max_bytes: int) -> None:
        """Evict the oldest pages until the cache fits within the given number of bytes."""
        while self._pages and self.size > max_bytes:
            self._evict_oldest()

    def _evict_oldest(self) -> None:
        self._pages.popleft()
        size, memory_bytes = self._page_sizes.popleft()
        self.size -= size
        self.memory_bytes -= memory_bytes

    def clear(self) -> None:
        """Discard all pages and the end offset."""
        self._pages.clear()
        self._page_sizes.clear()
        self._end_page = None
        self.size = self.memory_bytes = 0

    def get(self, at: Offset, max_bytes: int | None) -> Page | None:
        """Return at most one page that starts at the offset ``at``, or None on a cache miss.

        These cases are also misses:

        - The reader is ahead of the cache, or at its end while the stream is known to have more data. Only the shard
          can determine whether the reader is up to date.
        - The reader is at the start offset. All streams that ever had this path share that offset, so the reader may be
          reading a different stream.
        """
        end_page = self._end_page
        if end_page is None or end_page.stream_id != self._observed_tail[0] or at == START:
            return None
        if at == end_page.next:
            return end_page if end_page.up_to_date and self._observed_tail[1] <= at.position else None
        for page in reversed(self._pages):
            if page.start.position <= at.position < page.next.position:
                rest = page.slice_from(at)
                return _truncate(rest, max_bytes) if rest is not None else None
        return None


def _truncate(page: Page, max_bytes: int | None) -> Page:
    """Truncate a page to the appends that fit in ``max_bytes``, keeping at least one.

    The page is returned unchanged if all of it fits or its inner offsets cannot be computed.
    """
    if max_bytes is None or page.size <= max_bytes or not page.is_sliceable:
        return page
    records = list(limit_records(page.records, max_bytes))
    if records[-1].end == page.next.position:
        return page
    end = Offset(page.start.generation, records[-1].end)
    return replace(page, next=end, records=records, encoded={}, up_to_date=False, closed=False)
