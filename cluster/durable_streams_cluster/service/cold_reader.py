"""Downloads of the blocks that reads need from the bucket (docs/design/cold-tier.md#reads).

``StreamReader`` is synchronous, and raises ``BlockMissing`` for a block that is not in memory. ``ColdReader.run`` then
downloads the block and repeats the operation. The failed attempt has released its permits and its memory by then, so a
slow bucket delays only the operations that need it.
"""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import islice

from durable_streams_cluster.common.errors import ClusterError, DataLoss, Overloaded, Unavailable
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.common.named_limits import Limit, Usage
from durable_streams_cluster.common.single_flight import retrieve_exception
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.storage.bucket import Bucket, decrypt_block
from durable_streams_cluster.storage.stream_reader import BlockMissing
from durable_streams_cluster.streams import read
from durable_streams_cluster.streams.commands import MarkObject
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.objects import ColdExtent
from durable_streams_cluster.telemetry.metrics import Metric, counter, gauge

log = logging.getLogger(__name__)


MAX_WINDOW_BYTES = 4 * MIB
"""The most stream data that one miss or one prefetch downloads, in addition to one block."""
MAX_WINDOW_BLOCKS = 256
LARGE_BLOCK_BYTES = 2 * MIB
"""Larger blocks hold a single huge append. They are loaded one at a time, and never make other operations wait."""
MAX_GAP_BYTES = 256 * KIB
"""Blocks of one object that are at most this far apart are downloaded with one request."""
MAX_REQUESTS = 32
"""Maximum number of concurrent downloads per size class."""
MAX_WAIT_S = 4.0
"""Time limit for each wait for memory or for a download slot."""
_BLOCK_OVERHEAD_BYTES = KIB
_UNAVAILABLE = "cannot read old data: the bucket is unavailable"


class ColdReader:
    """The cache of downloaded blocks, and the runner of the operations that may need them.

    A block is *held* while it is being downloaded or an operation needs it. Only other blocks are evicted.
    """

    def __init__(self, group: GroupHandle, bucket: Bucket | None, max_bytes: int) -> None:
        """Create the reader. Operations wait while ``max_bytes`` are held, and fail if twice as many are."""
        self._group = group
        self._view = group.view
        self._bucket = bucket
        self._max_bytes = max_bytes
        self._blocks = group.view.cold_blocks
        self._downloads: dict[bytes, asyncio.Task[None]] = {}
        """The running download of each block, by the block's key."""
        self._holders = Counter[bytes]()
        self._held_bytes = self._cached_bytes = self._lost_count = 0
        self._large_bytes = 0
        """The memory of the large blocks that are held, which ``_held_bytes`` excludes."""
        self._released = asyncio.Event()
        self._admission = WorkQueue()
        self._request_permits = WorkQueue(MAX_REQUESTS)
        group.metrics.limit_registry.register(Limit.BUCKET_BYTES, self._measure)

    def _measure(self) -> Usage:
        return Usage(self._held_bytes + self._large_bytes, 2 * self._max_bytes)

    async def run[T](self, operation: Callable[[], Awaitable[T]], window_bytes: int = 0) -> T:
        """Run an operation, and repeat it whenever it has missed a block. The streams may change between attempts.

        Args:
            operation: The operation, which must have no effect if it raises ``BlockMissing``.
            window_bytes: The amount of data that the operation is expected to read after the first missing block.

        Raises:
            Unavailable: The bucket does not respond, or this node has none.
            Overloaded: Other operations hold too much memory.
            DataLoss: A block is missing from the bucket, or damaged.
        """
        held: list[ColdExtent] = []
        window: Sequence[ColdExtent] = ()
        failed_keys: set[bytes] = set()
        try:
            while True:
                try:
                    return await operation()
                except BlockMissing as miss:
                    extent = miss.extent
                is_backward = any(extent.end == other.start for other in window)
                if is_backward or any(extent.start == other.end for other in window):
                    # The window doubles, so that all the attempts of a long scan cost only twice as much as one.
                    window_bytes = 2 * sum(other.end - other.start for other in window)
                window = self._find_window(extent, window_bytes, is_backward=is_backward)
                await self._load(window, held)
                if extent.key not in self._blocks:
                    if extent.key in failed_keys:
                        raise await self.report_lost(extent)
                    failed_keys.add(extent.key)
                    await self._group.read_barrier()  # A lagging replica may refer to an object that was deleted.
        finally:
            if held:
                self._release(held)

    def prefetch(self, ref: StreamRef, meta: StreamMeta, position: int) -> None:
        """Start to download the data after byte ``position`` for a sequential reader, if memory is available."""
        if self._bucket is None or self._held_bytes > self._max_bytes // 2:
            return
        for segment in read.segments(self._view, ref, meta):
            if segment.lo <= position < segment.hi and (first := self._view.find_extent(segment.ref, position)):
                if first.size > LARGE_BLOCK_BYTES:
                    return
                window = self._find_window(first, MAX_WINDOW_BYTES)
                # Waiting until half of the window is missing results in fewer and larger requests.
                if any(map(self._is_absent, window[: len(window) // 2 + 1])):
                    self._start_downloads(window)

    async def download(self, extents: Sequence[ColdExtent]) -> list[bytes | None]:
        """Return the encoded blocks of a result of ``group_nearby``, bypassing the cache. None marks a lost block."""
        if self._bucket is None:
            raise Unavailable("cannot read old data: it is in a bucket, but this node has no bucket setting")
        row = self._view.object_row(extents[0].object_number)
        start = extents[0].object_offset
        end = extents[-1].object_offset + extents[-1].size
        content = await self._bucket.get(row.path, start, end) if row is not None else b""
        return [decrypt_block(extent, content, start) for extent in extents]

    async def report_lost(self, extent: ColdExtent) -> DataLoss:
        """Report a block that is missing or damaged, mark its object, and return the error for the client."""
        self._lost_count += 1
        meta = self._view.meta(extent.block.ref)
        row = self._view.object_row(extent.object_number)
        fields = {"path": meta and meta.path, "start": extent.start, "end": extent.end, "object": row and row.path}
        log.error("block is missing from the bucket or damaged", extra={"fields": fields})
        if row is not None and not row.is_lost:
            with contextlib.suppress(ClusterError):  # The next read of the block tries again.
                await self._group.propose(MarkObject(row.number))
        return DataLoss(
            "cannot read old data: it is missing from the bucket or damaged; the server log names the object"
        )

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the reader's metric families."""
        lost_help = "Attempts to read a block that is missing from the bucket or damaged."
        yield counter("bucket_lost_blocks", lost_help, self._lost_count)
        yield gauge(
            "bucket_cache_bytes", "Memory of the blocks that were downloaded from the bucket.", self._cached_bytes
        )

    def _find_window(self, first: ColdExtent, size: int, *, is_backward: bool = False) -> list[ColdExtent]:
        """Return ``first`` and its neighbors in one direction, until they cover ``size`` bytes of the stream."""
        window = [first]
        size = min(size, MAX_WINDOW_BYTES, self._max_bytes // 2) - (first.end - first.start)
        if size > 0:
            neighbors = self._view.extents(
                first.block.ref, first.start if is_backward else first.end, is_backward=is_backward
            )
            for extent in islice(neighbors, MAX_WINDOW_BLOCKS - 1):
                if size <= 0 or extent.size > LARGE_BLOCK_BYTES:
                    break
                window.append(extent)
                size -= extent.end - extent.start
        return window

    async def _load(self, window: Sequence[ColdExtent], held: list[ColdExtent]) -> None:
        """Hold the blocks of a window for an operation, and wait until their downloads have ended."""
        if not held:
            await self._wait_for_memory(is_large=window[0].size > LARGE_BLOCK_BYTES)
        elif self._held_bytes + self._large_bytes - sum(map(_memory_bytes, held)) > 2 * self._max_bytes:
            raise Overloaded(Limit.BUCKET_BYTES)  # Operations that hold blocks could wait for each other forever.
        self._hold(window)
        held += window
        self._start_downloads(window)
        if tasks := {self._downloads[extent.key] for extent in window if extent.key in self._downloads}:
            needed = self._downloads.get(window[0].key)
            await asyncio.wait(tasks)
            if needed is not None:
                needed.result()

    async def _wait_for_memory(self, *, is_large: bool) -> None:
        try:
            async with asyncio.timeout(MAX_WAIT_S), self._admission.permit(2 * LARGE_BLOCK_BYTES * is_large):
                while self._large_bytes if is_large else self._held_bytes > self._max_bytes:
                    self._released.clear()
                    await self._released.wait()
        except TimeoutError:
            raise Unavailable(f"{_UNAVAILABLE} or slow") from None

    def _is_absent(self, extent: ColdExtent) -> bool:
        return extent.key not in self._blocks and extent.key not in self._downloads

    def _start_downloads(self, extents: Iterable[ColdExtent]) -> None:
        for nearby in group_nearby({extent.key: extent for extent in extents if self._is_absent(extent)}.values()):
            # The download holds its blocks itself, so that abandoned requests cannot start an unlimited number.
            self._hold(nearby)
            task = asyncio.create_task(self._download_to_cache(nearby))
            task.add_done_callback(retrieve_exception)
            self._downloads |= {extent.key: task for extent in nearby}

    async def _download_to_cache(self, extents: Sequence[ColdExtent]) -> None:
        try:
            size = sum(extent.size for extent in extents)
            async with asyncio.timeout(MAX_WAIT_S) as queue_timeout, self._request_permits.permit(size):
                queue_timeout.reschedule(None)
                blocks = await self.download(extents)
            for extent, block in zip(extents, blocks, strict=True):
                if block is not None:
                    self._blocks[extent.key] = block
                    self._cached_bytes += _BLOCK_OVERHEAD_BYTES + len(block)
        except (Unavailable, TimeoutError) as error:
            # The error names the endpoint and the bucket, which a client must not learn.
            log.warning("failed to read from the bucket", extra={"fields": {"error": str(error) or "timed out"}})
            raise Unavailable(_UNAVAILABLE) from None
        finally:
            for extent in extents:
                del self._downloads[extent.key]
            self._release(extents)

    def _charge(self, extent: ColdExtent, size: int) -> None:
        if extent.size > LARGE_BLOCK_BYTES:
            self._large_bytes += size
        else:
            self._held_bytes += size

    def _hold(self, extents: Iterable[ColdExtent]) -> None:
        for extent in extents:
            self._holders[extent.key] += 1
            if self._holders[extent.key] == 1:
                self._charge(extent, _memory_bytes(extent))

    def _release(self, extents: Iterable[ColdExtent]) -> None:
        """Undo ``_hold``, and evict the oldest blocks that are not held until the cache is within its limit."""
        for extent in extents:
            self._holders[extent.key] -= 1
            if not self._holders[extent.key]:
                del self._holders[extent.key]
                self._charge(extent, -_memory_bytes(extent))
        self._released.set()
        while self._cached_bytes > self._max_bytes:
            key = next((key for key in self._blocks if key not in self._holders), None)
            if key is None:
                return
            self._cached_bytes -= _BLOCK_OVERHEAD_BYTES + len(self._blocks.pop(key))


def group_nearby(extents: Iterable[ColdExtent]) -> list[list[ColdExtent]]:
    """Group extents so that one request can download the blocks of each group."""
    groups: list[list[ColdExtent]] = []
    object_number = reach = 0
    for extent in sorted(extents, key=lambda extent: (extent.object_number, extent.object_offset)):
        if extent.object_number != object_number or extent.object_offset > reach:
            groups.append([])
        groups[-1].append(extent)
        object_number = extent.object_number
        reach = extent.object_offset + extent.size + MAX_GAP_BYTES
    return groups


def _memory_bytes(extent: ColdExtent) -> int:
    return _BLOCK_OVERHEAD_BYTES + extent.size
