"""Watches that report this shard's streams to the subscriptions of other shards.

A node of another shard opens one watch per owner with ``WATCH``, and changes it with ``UPDATE_WATCH``. Each target is
registered before it is scanned, so no change falls between the two. Watches exist only in memory. A watch ends whenever
it may have missed a change, and the client then opens a new one.
"""

import asyncio
from collections import OrderedDict
from collections.abc import AsyncGenerator, Iterator
from contextlib import suppress

import msgspec

from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.common.limits import RESERVED_PREFIX
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.subscriptions.index import StreamObserver, SubscriptionIndex, Target
from durable_streams_cluster.features.subscriptions.model import StreamState
from durable_streams_cluster.features.subscriptions.pacer import Pacer, match_units

MAX_CHANGED_PATHS = 20_000
"""Number of unsent notices at which a watch ends, because its client does not keep up."""
PATHS_PER_BATCH = 100
"""Maximum number of changed paths, and of scanned paths, that one batch of notices covers."""
COALESCE_S = 0.02
"""Pause after a batch, during which the changes of a busy stream merge into one notice. A flush ends the pause."""
EPOCH_POLL_INTERVAL_S = 0.25


class OpenWatch(EncodedStruct, frozen=True):
    """Request to open a watch without targets. The first response confirms it and is empty."""

    watch_id: str
    owner: str | None


class UpdateWatch(EncodedStruct, frozen=True):
    """Request to change an open watch. Its effects arrive as notices."""

    watch_id: str
    targets: list[tuple[Target, bool]]
    """Targets to register and scan (True), even if they are registered already, or to remove (False)."""
    refresh: list[str]
    """Paths to report even if they have not changed."""
    flush: int
    """The number of a flush to start, or 0. The numbers increase."""


class Notices(EncodedStruct, frozen=True):
    """One response of a watch."""

    streams: list[tuple[str, StreamState | None]] = msgspec.field(default_factory=list)
    """The current state by path, or None if the stream does not exist."""
    next_stream_id: int = 0
    """The lowest ID that a stream created after these notices can have."""
    flushed: int = 0
    """The number of a flush, or 0. The notices so far cover all targets, and every write acknowledged before it."""


WATCH = Method("subscriptions.watch", OpenWatch, Notices)
UPDATE_WATCH = Method("subscriptions.update-watch", UpdateWatch, bool)
"""Returns False if the node that received the call does not have the watch."""


class _Watch:
    """The targets and the unsent notices of one watch. An integer in a queue marks the position of that flush."""

    def __init__(self, owner: str | None) -> None:
        self.owner = owner
        self.observers: dict[Target, StreamObserver] = {}
        self.changed: OrderedDict[str | int, None] = OrderedDict()
        self.scans: OrderedDict[Target | int, Iterator[str]] = OrderedDict()
        self.requested_flush = 0
        self.has_overflowed = False
        self.has_work = asyncio.Event()
        self.has_flush = asyncio.Event()

    def on_change(self, path: str) -> None:
        """Queue a notice."""
        if len(self.changed) < MAX_CHANGED_PATHS:
            self.changed[path] = None
        elif path not in self.changed:
            self.has_overflowed = True
        self.has_work.set()


class WatchServer:
    """Server of the watches on this node."""

    def __init__(self, group: GroupHandle, shards: ShardCalls, index: SubscriptionIndex, pacer: Pacer) -> None:
        self._group = group
        self._index = index
        self._pacer = pacer
        self._watches: dict[str, _Watch] = {}
        shards.serve_stream(WATCH, self._serve_watch)
        shards.serve(UPDATE_WATCH, self._serve_update)

    async def run(self) -> None:
        """Wake the idle watches when the epoch changes, so that they end. Runs until cancelled."""
        while True:
            epoch = self._epoch()
            for watch in self._watches.values():
                watch.has_work.set()
            while self._epoch() == epoch:  # noqa: ASYNC110
                await asyncio.sleep(EPOCH_POLL_INTERVAL_S)

    def _epoch(self) -> object:
        """Return a value that changes when this node may stop receiving writes, or may have skipped some."""
        return self._group.term, self._group.leader, self._group.is_isolated, self._index.rebuild_count

    async def _serve_update(self, request: UpdateWatch) -> bool:
        watch = self._watches.get(request.watch_id)
        if watch is None:
            return False
        for target, is_followed in request.targets:
            if is_followed:
                if target not in watch.observers:
                    watch.observers[target] = StreamObserver(target, watch.owner, watch.on_change)
                    self._index.add_observer(watch.observers[target])
                pattern = watch.observers[target].pattern
                # A scan that is restarted keeps its position, ahead of the flushes that wait for it.
                watch.scans[target] = iter([target.text]) if pattern is None else self._index.scan_paths(pattern.prefix)
            elif target in watch.observers:
                self._index.remove_observer(watch.observers.pop(target))
                watch.scans.pop(target, None)
        for path in request.refresh:
            watch.on_change(path)
        if request.flush:
            watch.requested_flush = request.flush
            watch.has_flush.set()
        watch.has_work.set()
        await self._pacer.acquire(watch.owner, len(request.targets))
        return True

    async def _serve_watch(self, request: OpenWatch) -> AsyncGenerator[Notices]:
        await self._group.read_barrier()  # A new watch must not report older states than the previous one did.
        epoch = self._epoch()
        watch = self._watches[request.watch_id] = _Watch(request.owner)
        try:
            yield Notices()
            while True:
                await watch.has_work.wait()
                watch.has_work.clear()
                notices = await self._next_notices(watch)
                if watch.has_overflowed or self._epoch() != epoch:
                    reason = "too many notices are unsent" if watch.has_overflowed else "the shard's leader changed"
                    raise Unavailable(f"subscription watch ended: {reason}")
                if notices.streams or notices.flushed:
                    yield notices
                if watch.changed or watch.scans:
                    watch.has_work.set()
                elif notices.streams:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(COALESCE_S):
                            await watch.has_flush.wait()
        finally:
            del self._watches[request.watch_id]
            for observer in watch.observers.values():
                self._index.remove_observer(observer)

    async def _next_notices(self, watch: _Watch) -> Notices:
        """Return the next batch. It serves both queues, so that a long scan does not make the watch overflow."""
        if watch.has_flush.is_set():
            watch.has_flush.clear()
            flush = watch.requested_flush
            await self._group.read_barrier()
            await self._index.catch_up_owner(watch.owner)
            watch.changed[flush] = None
        await self._pacer.acquire(watch.owner, min(len(watch.changed), PATHS_PER_BATCH))
        paths: list[str] = []
        while watch.changed and len(paths) < PATHS_PER_BATCH:
            entry, _ = watch.changed.popitem(last=False)
            if isinstance(entry, int):
                watch.scans[entry] = iter(())
            else:
                paths.append(entry)
        flushed = await self._advance_scans(watch, paths)
        await self._index.prefetch(paths)
        streams = [(path, self._index.lookup_local(path)) for path in paths]
        return Notices(streams, self._group.view.group_state().next_stream_id, flushed)

    async def _advance_scans(self, watch: _Watch, paths: list[str]) -> int:
        """Add the next matches to ``paths``. Return the number of the last flush that the scans reached, or 0."""
        flushed = 0
        for _ in range(PATHS_PER_BATCH):
            if not watch.scans:
                break
            target, scan = next(iter(watch.scans.items()))
            if isinstance(target, int):
                flushed = target
                del watch.scans[target]
            elif (path := next(scan, None)) is None:
                del watch.scans[target]
            else:
                pattern = watch.observers[target].pattern
                if pattern is None or (pattern.matches(path) and not path.startswith(RESERVED_PREFIX)):
                    paths.append(path)
                await self._pacer.acquire(watch.owner, match_units(path))
        return flushed
