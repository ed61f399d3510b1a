"""A size-bounded cache of pages that many readers request."""

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.streams.metadata import StreamRef

PageKey = tuple[StreamRef, int, int, int, bool, int]


class PageCache:
    """A FIFO cache of pages, bounded in bytes.

    The key is (stream, compacted prefix ID, start, tail, closed, page size). It determines the page's content, so
    entries never need to be invalidated.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._bytes = 0
        self._pages: dict[PageKey, tuple[Page, int]] = {}

    def get(self, key: PageKey) -> Page | None:
        """Return the cached page, or None."""
        entry = self._pages.get(key)
        return entry[0] if entry is not None else None

    def put(self, key: PageKey, page: Page) -> None:
        """Cache a page, evicting the oldest ones. Skip a page that would take more than half of the cache."""
        # The encoded forms of a page (SSE, base64) add up to about twice its size.
        weight = 3 * page.size + 512
        if weight > self._max_bytes // 2:
            return
        self._drop(key)
        while self._bytes + weight > self._max_bytes:
            self._drop(next(iter(self._pages)))
        self._pages[key] = (page, weight)
        self._bytes += weight

    def _drop(self, key: PageKey) -> None:
        if key in self._pages:
            self._bytes -= self._pages.pop(key)[1]
