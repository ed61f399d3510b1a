"""Discovery of the streams under a prefix: those that exist, and those that are created or deleted later.

For each shard, the watch first takes a position in the shard's log, then reads the listing, and then waits for the
paths that have changed since that position. A change only names a path. The watch looks the path up and compares the
result with what it has reported, so repeated or late changes are harmless. If changes were lost, it lists the shard
again.

If there is no memory for a new stream, the watch skips it and continues to report changes. It lists the shard again
only when there is memory.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from typing import NoReturn
from weakref import WeakValueDictionary

import msgspec

from durable_streams_cluster.api.interface import ListingChanges, PrefixShard, StreamInfo, StreamService
from durable_streams_cluster.api.validation import TOO_LARGE, BadRequest
from durable_streams_cluster.common.errors import ClusterError, Overloaded, ShuttingDown
from durable_streams_cluster.common.fairness import FairCapacity, current_principal
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry
from durable_streams_cluster.common.single_flight import retrieve_exception
from durable_streams_cluster.common.tracebacks import drop_tracebacks

MAX_PREFIX_STREAMS = 10_000
"""Maximum number of streams that one watch remembers."""
LISTING_PAGE_STREAMS = 100
"""The page size of a listing. It is small, because the watch holds a page while it waits for a slow client."""
RETRY_DELAY_S = 1.0
SPACE_CHECK_INTERVAL_S = 0.1
"""The interval at which the first of a principal's watches that wait for memory checks for it."""


class StreamCreated(msgspec.Struct, frozen=True):
    """A stream exists that the watch has not reported."""

    info: StreamInfo
    is_from_listing: bool
    """Whether a listing has found the stream. Otherwise it was created after the watch had started."""


class StreamChanged(msgspec.Struct, frozen=True):
    """A stream was created or closed, or got new user metadata or a job marker.

    Only a watch that remembers nothing reports this.
    """

    info: StreamInfo


class StreamDeleted(msgspec.Struct, frozen=True):
    """A reported stream no longer exists."""

    path: str


class Listed(msgspec.Struct, frozen=True):
    """The watch has caught up with every shard, for the first time or after an interruption."""


class Interrupted(msgspec.Struct, frozen=True):
    """A shard cannot be watched at present. The watch keeps trying, and continues with the other shards."""

    error: ClusterError


PrefixEvent = StreamCreated | StreamChanged | StreamDeleted | Listed | Interrupted
Emit = Callable[[PrefixEvent], Awaitable[None]]


class KnownStreamsLimit(FairCapacity):
    """The limit on the bytes of followed streams. Each listener has one, and passes it to every ``PrefixWatch``."""

    def __init__(self, limits: Limits, registry: LimitRegistry) -> None:
        capacity = limits.shares.followed_stream_bytes
        super().__init__(Limit.FOLLOWED_STREAM_BYTES, capacity, registry, max_excess=capacity // 8)
        self._queues = WeakValueDictionary[str | None, asyncio.Lock]()

    async def wait_for_space(self, principal: str | None, amount: int) -> None:
        """Wait until the principal could reserve ``amount``. Its callers wait in a queue, and return one at a time."""
        queue = self._queues.setdefault(principal, asyncio.Lock())
        async with queue:
            while True:
                await asyncio.sleep(SPACE_CHECK_INTERVAL_S)  # The previous caller may be about to take the space.
                if self.has_space(principal, amount):
                    return


class _NoMemoryError(Exception):
    """The refusal of the memory for a new stream."""

    def __init__(self, error: Overloaded, size_bytes: int) -> None:
        self.error = error
        self.size_bytes = size_bytes


def estimate_known_bytes(paths: Iterable[str]) -> int:
    """Return the memory for following these streams. A caller may keep several percent-encoded copies of each path."""
    return sum(256 + 8 * len(path.encode()) for path in paths)


class PrefixWatch:
    """One client's watch on one prefix."""

    def __init__(
        self, streams: StreamService, prefix: str, known: Mapping[str, str] | None, capacity: KnownStreamsLimit
    ) -> None:
        """Create the watch.

        Args:
            streams: The streams of all shards.
            prefix: The start of the paths. The caller must be authorized to list it.
            known: The stream ID of each path that the client already knows. Every path must start with ``prefix``. If
                None, the watch remembers nothing. It then reports the current state of each path that changes,
                and may repeat it.
            capacity: The limit that the known streams count against.
        """
        self._streams = streams
        self._shards = streams.prefix_shards(prefix)
        self._known = None if known is None else dict(known)
        self._capacity = capacity
        self._principal = current_principal.get()
        self._lagging = set(self._shards)
        """The shards whose streams may differ from the reported ones for longer than a moment."""
        self._interrupted: set[PrefixShard] = set()
        """The lagging shards whose interruption has been reported."""
        self._memory_waits: dict[PrefixShard, asyncio.Task[None]] = {}
        """For each shard with a skipped stream, a task that ends when there is memory for that stream."""

    async def run(self, emit: Emit) -> NoReturn:
        """Pass events to ``emit`` until the task is cancelled. Calls for different shards may overlap.

        Raises:
            BadRequest: The prefix matches more than ``MAX_PREFIX_STREAMS`` streams.
            Overloaded: The initially known streams exceed ``capacity``.
            ShuttingDown: The client must resume with a new request.
        """
        known = self._known if self._known is not None else {}
        self._check_count(len(known))
        self._capacity.reserve(self._principal, estimate_known_bytes(known))
        try:
            async with asyncio.TaskGroup() as tasks:
                for shard in self._shards:
                    tasks.create_task(self._watch_shard(shard, emit))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        except asyncio.CancelledError as error:
            drop_tracebacks(error)
            raise
        finally:
            for wait in self._memory_waits.values():
                wait.cancel()
            self._capacity.release(self._principal, estimate_known_bytes(known))
        raise AssertionError("the watch of a shard has returned")

    async def _watch_shard(self, shard: PrefixShard, emit: Emit) -> NoReturn:
        index = None
        while True:
            try:
                changes = await self._wait_for_changes(shard, index)
                if changes.paths is None:
                    self._lagging.add(shard)
                    if (wait := self._memory_waits.pop(shard, None)) is not None:
                        wait.cancel()
                    await self._run_step(self._list(shard, emit), shard, emit)
                for path in changes.paths or ():
                    await self._run_step(self._look_up(path, emit), shard, emit)
            except ShuttingDown:
                raise
            except ClusterError as error:
                await self._interrupt(shard, error, emit)
                index = None
                await asyncio.sleep(RETRY_DELAY_S)
                continue
            index = changes.index
            if shard in self._lagging and shard not in self._memory_waits:
                self._lagging.remove(shard)
                self._interrupted.discard(shard)
                if not self._lagging:
                    await emit(Listed())

    async def _wait_for_changes(self, shard: PrefixShard, index: int | None) -> ListingChanges:
        """Return the changes after ``index``. If there is now memory for a skipped stream, ask for a new listing."""
        memory_wait = self._memory_waits.get(shard)
        if memory_wait is None:
            return await shard.wait_for_changes(index)
        changes = asyncio.ensure_future(shard.wait_for_changes(index))
        changes.add_done_callback(retrieve_exception)
        try:
            await asyncio.wait({changes, memory_wait}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            changes.cancel()
        if memory_wait.done():
            return await shard.wait_for_changes(None)
        return changes.result()

    async def _run_step(self, step: Awaitable[None], shard: PrefixShard, emit: Emit) -> None:
        """Run a listing or a lookup. If it finds no memory for a stream, start to wait for that memory."""
        try:
            await step
        except _NoMemoryError as refusal:
            if shard not in self._memory_waits:
                wait = self._capacity.wait_for_space(self._principal, refusal.size_bytes)
                self._memory_waits[shard] = asyncio.create_task(wait)
            await self._interrupt(shard, refusal.error, emit)

    async def _interrupt(self, shard: PrefixShard, error: ClusterError, emit: Emit) -> None:
        self._lagging.add(shard)
        if shard not in self._interrupted:
            self._interrupted.add(shard)
            await emit(Interrupted(error))

    async def _list(self, shard: PrefixShard, emit: Emit) -> None:
        """Report the differences between a shard's listing and the known streams."""
        if self._known is None:
            return
        # Report the deletions first, because the new streams may fit the limits only without the deleted ones.
        missing = set(filter(shard.owns, self._known))
        has_new_streams = not missing
        if missing:
            async for info in self._iterate(shard):
                if self._known.get(info.path) == info.stream_id:
                    missing.discard(info.path)
                else:
                    has_new_streams = True
        for path in missing:
            await self._look_up(path, emit)
        if has_new_streams:
            async for info in self._iterate(shard):
                await self._report(info.path, info, emit, is_from_listing=True)

    async def _iterate(self, shard: PrefixShard) -> AsyncIterator[StreamInfo]:
        after: str | None = ""
        count = 0
        while after is not None:
            listing = await shard.list_streams(after, LISTING_PAGE_STREAMS)
            count += len(listing.streams)
            self._check_count(count)
            for info in listing.streams:
                yield info
            after = listing.next

    async def _look_up(self, path: str, emit: Emit) -> None:
        info = await self._streams.head(path)
        await self._report(path, info if isinstance(info, StreamInfo) else None, emit)

    async def _report(self, path: str, info: StreamInfo | None, emit: Emit, *, is_from_listing: bool = False) -> None:
        known = self._known
        if known is None:
            await emit(StreamDeleted(path) if info is None else StreamChanged(info))
            return
        if path in known and (info is None or info.stream_id != known[path]):
            del known[path]
            self._capacity.release(self._principal, estimate_known_bytes([path]))
            await emit(StreamDeleted(path))
        if info is not None and path not in known:
            self._check_count(len(known) + 1)
            size_bytes = estimate_known_bytes([path])
            try:
                self._capacity.reserve(self._principal, size_bytes)
            except Overloaded as error:
                raise _NoMemoryError(error, size_bytes) from None
            known[path] = info.stream_id
            await emit(StreamCreated(info, is_from_listing))

    def _check_count(self, count: int) -> None:
        if count > MAX_PREFIX_STREAMS:
            rule = f"matches more than {MAX_PREFIX_STREAMS} streams; follow a longer prefix, or delete old streams"
            raise BadRequest("prefix", rule, TOO_LARGE)
