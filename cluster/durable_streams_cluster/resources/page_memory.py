"""Upper bounds of the memory that the cached encodings of a page take. Pure."""

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.common.limits import KIB

SMALL_PAGE_BYTES = 64 * KIB
"""The size of the largest page that does not count against ``PageBudget``, and that may cache its SSE event."""
MAX_CACHED_EVENT_BYTES = 96 * KIB
"""Maximum size of the SSE event that a small page caches. A large page caches none."""
SSE_EXPANSION = 6
"""The factor by which SSE can expand text: every line break starts a new ``data`` field."""
OFFSET_EXPANSION = 3
"""The factor by which ``http_api.event_offsets`` can expand JSON messages."""
MAX_EXPANSION = 2 + OFFSET_EXPANSION
"""The memory of a large page with all its cached encodings, as a multiple of its size."""


def max_encoded_bytes(page: Page, size: int) -> int:
    """Return an upper bound of the memory that ``page.encoded`` can take. ``size`` is the page's size."""
    total = size  # The compressed forms.
    if page.is_json:
        total += OFFSET_EXPANSION * size if page.generation_starts else size
    if size <= SMALL_PAGE_BYTES:
        total += min(SSE_EXPANSION * size, MAX_CACHED_EVENT_BYTES)
    return total
