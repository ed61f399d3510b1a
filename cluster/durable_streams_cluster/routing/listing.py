"""The merge of the shards' stream listings into one page."""

import asyncio
import heapq
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from durable_streams_cluster.api.interface import ListedStream, Listing, StreamService
from durable_streams_cluster.common.limits import MAX_LISTING_BYTES
from durable_streams_cluster.service.stream_info import estimate_row_bytes

EXTRA_ROWS = 8
"""Rows that are requested from a shard on top of twice its even share of the page."""


@dataclass(frozen=True, slots=True)
class _Descending:
    """A sort key that puts higher paths first."""

    path: str

    def __lt__(self, other: _Descending) -> bool:
        return self.path > other.path


class _ShardScan:
    """The position of a listing in one shard."""

    def __init__(self, shard: StreamService, prefix: str, after: str, forks_of: str, *, descending: bool) -> None:
        self._shard = shard
        self._prefix = prefix
        self._forks_of = forks_of
        self._descending = descending
        self.rows = deque[ListedStream]()
        """The rows that were fetched but not merged yet."""
        self.after: str | None = after
        """The cursor of the next fetch, or None if the shard has no further rows."""

    async def fill(self, limit: int) -> None:
        """Fetch the shard's next page if no row is left to merge. A filtered page may be empty."""
        if not self.rows and self.after is not None:
            listing = await self._shard.list_streams(
                self._prefix, self.after, limit, self._forks_of, descending=self._descending
            )
            self.rows += listing.streams
            self.after = listing.next

    @property
    def head(self) -> str | None:
        """The path of the next row, else the cursor of an empty page, or None if the shard has no further rows."""
        return self.rows[0].path if self.rows else self.after


async def merge_listings(
    shards: Sequence[StreamService],
    prefix: str,
    after: str,
    limit: int,
    forks_of: str = "",
    *,
    descending: bool = False,
) -> Listing:
    """Return one page of the streams of all shards, in ascending or descending path order.

    A row is merged only while the next row of every other shard is known. The last path of the page is therefore a
    valid cursor for all shards, even if one of them ended its own page early.

    Paths hash evenly, so each shard is asked for a little more than its share. The rows in memory then total about
    twice ``limit``, whatever the number of shards.

    Raises:
        ClusterError: A shard did not respond. A page without its slots would look as if their streams did not exist.
    """
    batch_rows = min(limit, 2 * limit // len(shards) + EXTRA_ROWS)
    scans = [_ShardScan(shard, prefix, after, forks_of, descending=descending) for shard in shards]
    fetches = [asyncio.ensure_future(scan.fill(batch_rows)) for scan in scans]
    try:
        await asyncio.gather(*fetches)
    finally:
        for fetch in fetches:
            fetch.cancel()

    # Python compares strings by code point, which is the same as the UTF-8 byte order of the shards.
    sort_key = _Descending if descending else str
    heads = [(sort_key(scan.head), number) for number, scan in enumerate(scans) if scan.head is not None]
    heapq.heapify(heads)
    page: list[ListedStream] = []
    page_bytes = 0
    while heads:
        _, number = heapq.heappop(heads)
        scan = scans[number]
        if not scan.rows:  # The shard has searched only up to here.
            return Listing(page, scan.head)
        row = scan.rows.popleft()
        page_bytes += estimate_row_bytes(row)
        if page and page_bytes > MAX_LISTING_BYTES:
            return Listing(page, page[-1].path)
        page.append(row)
        if len(page) == limit:
            return Listing(page, row.path)
        await scan.fill(batch_rows)
        if scan.head is not None:
            heapq.heappush(heads, (sort_key(scan.head), number))
    return Listing(page, None)
