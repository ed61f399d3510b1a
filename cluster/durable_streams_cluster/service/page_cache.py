"""A size-bounded cache of pages. A page holds the records that one read of a stream returns."""

from collections import OrderedDict

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.streams.metadata import StreamRef

PageKey = tuple[StreamRef, int, int, int, bool, int]
"""The values that determine a page's content.

In order: the stream, the ID of its compacted prefix (the oldest records, as rewritten by compaction), the page's start
position, the stream's tail position, whether the stream is closed, and the maximum page size in bytes.
"""


class PageCache:
    """A FIFO cache of pages, bounded in bytes.

    The key determines the page's content, so entries never need to be invalidated.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._bytes = 0
        self._pages: OrderedDict[PageKey, tuple[Page, int]] = OrderedDict()

    def get(self, key: PageKey) -> Page | None:
        """Return the cached page, or None."""
        entry = self._pages.get(key)
        return entry[0] if entry is not None else None

    def put(self, key: PageKey, page: Page) -> None:
        """Cache a page, evicting the oldest ones. Skip a page that would take more than half of the cache."""
        # Count the page three times: it also holds its encoded forms (SSE, base64), which take about twice its size.
        memory_bytes = 3 * page.size + 512
        if memory_bytes > self._max_bytes // 2:
            return
        if key in self._pages:
            return
        while self._bytes + memory_bytes > self._max_bytes:
            self._bytes -= self._pages.popitem(last=False)[1][1]
        self._pages[key] = (page, memory_bytes)
        self._bytes += memory_bytes
