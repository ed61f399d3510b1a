"""Page-by-page reads of the data that a stream contains now."""

from collections.abc import AsyncIterator

from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import START, Offset, Page


async def read_pages(stream: Stream, offset: Offset = START) -> AsyncIterator[Page]:
    """Yield the pages from ``offset`` to the tail. There is at least one, which may be empty."""
    while True:
        page = await stream.read(offset)
        yield page
        if page.up_to_date or page.closed:
            return
        offset = page.next_offset
