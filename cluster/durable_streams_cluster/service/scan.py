"""Helpers for background tasks that scan many streams, or one large stream, in bounded batches."""

import asyncio
from collections.abc import AsyncIterator, Callable, Generator, Sequence
from typing import cast

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.cold_reader import ColdReader
from durable_streams_cluster.storage.prefetch import plan_data, plan_listing, plan_task_index
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams import read
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.records import Record
from durable_streams_cluster.streams.task_index import TaskIndex

STREAMS_PER_ROUND = 500
"""Maximum number of streams examined in one round, which is one run of a periodic background task."""
READ_BATCH_BYTES = 64 * KIB
"""Approximate size of one batch of records that ``scan_appends`` reads."""
PAUSE_S = 0.01
"""Seconds to pause after each batch of ``READ_BATCH_BYTES``. Processing one batch takes a few milliseconds."""
MAX_IN_FLIGHT = 10
"""Maximum number of trim or expiry commands that a background task has in flight.

Commands that are proposed together can share one log entry. Each command takes a third of a millisecond to apply, and
client appends in the same or a later entry wait until all those commands are applied. Streams that grow at the same
rate are due for trimming at the same time. Without a limit, trimming 1,000 of them would delay appends by 330 ms.
"""


class OperationAborted(ClusterError):
    """A background operation stopped because the stream or the leader changed, or the node stayed overloaded."""

    retryable = True


def is_stored_data_unchanged(view: StreamReader, ref: StreamRef, meta: StreamMeta, start: int = 0) -> bool:
    """Return whether the store still has all records that ``meta`` describes, from byte position ``start`` on.

    Call this function after every ``await``, because trimming, compaction or deletion may have removed records in the
    meantime. Forks of the stream do not prevent that: they protect only the records that they inherit.
    """
    current = view.meta(ref)
    return (
        current is not None
        and not current.deleted
        and current.head <= max(meta.head, start)
        and current.compacted_prefix == meta.compacted_prefix
    )


async def run_slices[T](slices: Generator[object, None, T], is_valid: Callable[[], bool]) -> T | None:
    """Run ``slices`` and let other tasks run between them.

    Args:
        slices: A long computation, which yields after each slice of work.
        is_valid: Called before each slice. Returns whether the store still has the records that the computation reads.

    Returns:
        The generator's result, or None as soon as ``is_valid`` returns False.
    """
    while is_valid():
        try:
            next(slices)
        except StopIteration as stop:
            return cast("T", stop.value)
        await asyncio.sleep(0)
    return None


class ProposalLimiter:
    """A limiter that keeps at most ``MAX_IN_FLIGHT`` proposals of a background task in flight."""

    def __init__(self) -> None:
        self._in_flight: list[WriteFuture] = []

    async def add(self, future: WriteFuture | None) -> None:
        """Track a proposal, and wait for all tracked proposals if there are now ``MAX_IN_FLIGHT`` of them.

        A ``future`` of None is ignored. The wait raises the error of any failed proposal.
        """
        if future is not None:
            self._in_flight.append(future)
        if len(self._in_flight) >= MAX_IN_FLIGHT:
            await self.drain()

    async def drain(self) -> None:
        """Wait for all tracked proposals. Raise the error of any failed proposal."""
        futures = self._in_flight
        self._in_flight = []
        if futures:
            await asyncio.gather(*futures)


class StreamScanner:
    """An endless round-robin scan of the streams under the given path prefixes.

    A path that matches two prefixes is visited twice per cycle.
    """

    def __init__(self, group: GroupHandle, prefixes: Sequence[str]) -> None:
        self._view = group.view
        self._prefetcher = group.prefetcher
        self._prefixes = prefixes
        self._prefix_index = 0
        self._last_path = ""
        """The last path returned under the current prefix, or an empty string at the start of a prefix."""

    async def next_batch(self) -> list[str]:
        """Return the next batch of paths, which is empty if there are no prefixes."""
        if not self._prefixes:
            return []
        prefix = self._prefixes[self._prefix_index]
        await self._prefetcher.load(plan_listing(prefix, self._last_path))
        paths = self._view.load_paths(prefix, self._last_path, STREAMS_PER_ROUND)
        prefix_may_have_more = len(paths) == STREAMS_PER_ROUND
        if prefix_may_have_more:
            self._last_path = paths[-1]
        else:
            self._prefix_index = (self._prefix_index + 1) % len(self._prefixes)
            self._last_path = ""
        return paths


class TaskScanner:
    """An endless round-robin scan of a task index."""

    def __init__(self, group: GroupHandle, index: TaskIndex) -> None:
        self._view = group.view
        self._prefetcher = group.prefetcher
        self._index = index
        self._last_ref: StreamRef | None = None

    async def next_batch(self) -> list[str]:
        """Return the paths of the next batch of streams."""
        await self._prefetcher.load(plan_task_index(self._view, self._index, self._last_ref))
        streams = self._view.task_streams(self._index, self._last_ref, STREAMS_PER_ROUND)
        self._last_ref = next(reversed(streams)) if len(streams) == STREAMS_PER_ROUND else None
        return list(streams.values())


async def read_unchanged[T](
    view: StreamReader, cold: ColdReader | None, ref: StreamRef, meta: StreamMeta, operation: Callable[[], T]
) -> T:
    """Return the result of an operation on a stream's records. ``cold`` may be None only for an internal stream.

    Raises:
        OperationAborted: The stream was deleted, trimmed or compacted since ``meta`` was read.
        ClusterError: See ``ColdReader.run``.
    """

    async def attempt() -> T:
        if not is_stored_data_unchanged(view, ref, meta):
            raise OperationAborted("stream was deleted, trimmed or compacted")
        return operation()

    return await (attempt() if cold is None else cold.run(attempt))


async def scan_appends(
    group: GroupHandle, ref: StreamRef, meta: StreamMeta, start: int, upto: int, cold: ColdReader | None = None
) -> AsyncIterator[tuple[int, bytes]]:
    """Yield the end position and body of each append between the byte positions ``start`` and ``upto``.

    Records are read in batches, so that no storage iterator stays open during a pause. An open iterator would keep
    the store from freeing deleted data. ``cold`` and the errors are as in ``read_unchanged``.
    """
    view = group.view

    def read_batch() -> list[Record]:
        size = 0
        batch = list[Record]()
        for record in read.records(view, ref, meta, start):
            batch.append(record.load())
            size += record.size
            if size >= READ_BATCH_BYTES or record.end >= upto:
                break
        return batch

    while start < upto:
        await group.prefetcher.load(plan_data(view, meta.path, start, READ_BATCH_BYTES))
        for record in await read_unchanged(view, cold, ref, meta, read_batch):
            start = record.end
            for end, body in zip(record.ends, record.appends, strict=True):
                if end <= upto:
                    yield end, body
        await asyncio.sleep(PAUSE_S)
