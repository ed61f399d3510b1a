"""A size-bounded cache of pages. A page holds the records that one read of a stream returns."""

from collections import OrderedDict

import msgspec

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.resources.page_memory import max_encoded_bytes
from durable_streams_cluster.streams.metadata import StreamRef
from durable_streams_cluster.streams.records import estimate_memory


class PageBounds(msgspec.Struct, frozen=True, gc=False):
    """The parameters that determine a page, other than its start offset."""

    max_bytes: int
    limit: int | None = None
    """The number of messages at which the page ends."""
    end: int | None = None
    """The byte position at which a backward page ends. The records before it must fit into ``max_bytes``."""
    at_start: bool = False
    """The value of ``Page.at_start``."""


PageKey = tuple[StreamRef, int, int, int, bool, int | None, int | None, PageBounds]
"""The values that determine a page's content.

In order: the stream, the ID of its compacted prefix (the oldest records, as rewritten by compaction), the page's start
position, the stream's tail position, whether the stream is closed, its TTL and expiry time, and the page's bounds.
"""


class PageCache:
    """A FIFO cache of pages, bounded in bytes. The bound includes the encodings that readers cache on a page.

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
        memory_bytes = estimate_memory(page.records) + max_encoded_bytes(page, page.size) + 512
        if memory_bytes > self._max_bytes // 2:
            return
        if key in self._pages:
            return
        while self._bytes + memory_bytes > self._max_bytes:
            self._bytes -= self._pages.popitem(last=False)[1][1]
        self._pages[key] = (page, memory_bytes)
        self._bytes += memory_bytes
