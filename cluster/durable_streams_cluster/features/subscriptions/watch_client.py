"""Watches that feed the streams of other shards into the index (see ``watch_server``).

Every node keeps them, so any node can serve a claim and a new leader needs no scan. There is one watch per owner and
shard: an owner's subscriptions share their notices, and its scans delay no other owner.
"""

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Iterable
from contextlib import aclosing
from itertools import islice
from random import Random

from durable_streams_cluster.api.shards import ShardCalls
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.features.subscriptions.index import SubscriptionIndex, Target
from durable_streams_cluster.features.subscriptions.indexed import IndexedSubscription
from durable_streams_cluster.features.subscriptions.shard_calls import gather_or_cancel, other_shards, query
from durable_streams_cluster.features.subscriptions.watch_server import UPDATE_WATCH, WATCH, OpenWatch, UpdateWatch
from durable_streams_cluster.telemetry.supervisor import Supervisor

WATCH_TASK = "subscription-watch"
FLUSH_TIMEOUT_S = 2.0
"""Time for which a request waits for the notices of other shards before it goes on without them."""
MIN_RECONNECT_DELAY_S = 0.05
MAX_RECONNECT_DELAY_S = 1.0
PATHS_PER_UPDATE = 200
"""Maximum number of targets, and of paths to refresh, in one call."""


class _ShardWatch:
    """The watch of one owner on one shard, across reconnections."""

    def __init__(
        self,
        owner: str | None,
        shard: int,
        shards: ShardCalls,
        index: SubscriptionIndex,
        supervisor: Supervisor,
        rng: Random,
    ) -> None:
        self._owner = owner
        self._shard = shard
        self._shards = shards
        self._index = index
        self._supervisor = supervisor
        self._rng = rng
        self.subscriptions: Counter[IndexedSubscription] = Counter()
        """Number of targets by subscription."""
        self._targets: Counter[Target] = Counter()
        """Number of subscriptions by target."""
        self._unsent_targets: OrderedDict[Target, None] = OrderedDict()
        self._unsent_refreshes: OrderedDict[str, None] = OrderedDict()
        self._has_unsent = asyncio.Event()
        self._next_flush = 1
        self._flushes: dict[int, asyncio.Future[bool]] = {}
        """The flushes that requests wait for, by number. Concurrent requests share one."""
        self._scan_flush = 1
        """The flush that follows the newest scan."""
        self._confirmed_flush = 0
        self._is_open = False
        self._is_unreachable = False
        self._task = asyncio.ensure_future(self._run())

    @property
    def is_synced(self) -> bool:
        """Whether the watch is open and has reported all its targets."""
        return self._is_open and self._confirmed_flush >= self._scan_flush

    def add(self, subscription: IndexedSubscription, target: Target) -> None:
        """Follow a target. A known one is scanned again, because the index does not keep what earlier scans found."""
        self.subscriptions[subscription] += 1
        self._targets[target] += 1
        self._scan_flush = self._next_flush
        self._queue(target)

    def remove(self, subscription: IndexedSubscription, target: Target) -> None:
        """Undo one ``add``."""
        self.subscriptions[subscription] -= 1
        if not self.subscriptions[subscription]:
            del self.subscriptions[subscription]
        self._targets[target] -= 1
        if not self._targets[target]:
            del self._targets[target]
            self._queue(target)

    def flush(self, refresh: Iterable[str]) -> asyncio.Future[bool] | None:
        """Start a flush and return the future of its success, or None if the shard is known to be unreachable."""
        if self._is_unreachable:
            return None
        self._unsent_refreshes.update(dict.fromkeys(refresh))
        self._has_unsent.set()
        return self._flushes.setdefault(self._next_flush, asyncio.get_running_loop().create_future())

    def close(self) -> None:
        """End the watch."""
        self._task.cancel()
        self._finish_flushes(self._next_flush, is_flushed=False)

    def _queue(self, target: Target) -> None:
        if self._is_open:  # Opening queues all targets.
            self._unsent_targets[target] = None
            self._has_unsent.set()

    def _finish_flushes(self, upto: int, *, is_flushed: bool) -> None:
        for number in [number for number in self._flushes if number <= upto]:
            self._flushes.pop(number).set_result(is_flushed)

    async def _run(self) -> None:
        delay_s = MIN_RECONNECT_DELAY_S
        while True:
            watch_id = self._rng.randbytes(12).hex()
            opened = asyncio.Event()
            try:
                await gather_or_cancel([self._receive(watch_id, opened), self._send(watch_id, opened)])
            except Exception as error:
                if not self._is_unreachable:
                    self._supervisor.report(WATCH_TASK, error, shard=self._shard)
            delay_s = MIN_RECONNECT_DELAY_S if self.is_synced else min(2 * delay_s, MAX_RECONNECT_DELAY_S)
            self._is_unreachable = not opened.is_set()
            self._is_open = False
            self._unsent_refreshes.clear()
            self._finish_flushes(self._next_flush, is_flushed=False)
            if opened.is_set():
                # The next scan finds this work again. Until then, it would keep workers from the reachable streams.
                for subscription in list(self.subscriptions):
                    await self._index.forget_shard(subscription, self._shard)
            await asyncio.sleep(delay_s * self._rng.uniform(0.5, 1))

    async def _receive(self, watch_id: str, opened: asyncio.Event) -> None:
        async with aclosing(self._shards.stream(self._shard, WATCH, OpenWatch(watch_id, self._owner))) as responses:
            async for notices in responses:
                if not opened.is_set():
                    self._is_open = True
                    self._is_unreachable = False
                    self._unsent_targets = OrderedDict.fromkeys(self._targets)
                    self._scan_flush = self._next_flush
                    self._has_unsent.set()
                    opened.set()
                for path, stream in notices.streams:
                    await self._index.apply_notice(self._owner, path, stream, notices.next_stream_id)
                if notices.flushed:
                    self._confirmed_flush = notices.flushed
                    self._finish_flushes(notices.flushed, is_flushed=True)
        raise Unavailable(f"shard {self._shard} ended a subscription watch")

    async def _send(self, watch_id: str, opened: asyncio.Event) -> None:
        """Send updates one at a time, so that a flush follows everything that was queued before it."""
        await opened.wait()
        while True:
            await self._has_unsent.wait()
            targets = [(target, target in self._targets) for target in _take(self._unsent_targets)]
            refresh = _take(self._unsent_refreshes)
            flush = 0
            if not self._unsent_targets and not self._unsent_refreshes:
                self._has_unsent.clear()
                flush = self._next_flush
                self._next_flush = self._next_flush + 1
            update = UpdateWatch(watch_id, targets, refresh, flush)
            if not await query(self._shards, self._shard, UPDATE_WATCH, update):
                raise Unavailable(f"the node of shard {self._shard} that now receives calls does not have the watch")


def _take[T](queue: OrderedDict[T, None]) -> list[T]:
    return [queue.popitem(last=False)[0] for _ in range(min(len(queue), PATHS_PER_UPDATE))]


class WatchClient:
    """The watches of this node on all other shards. With one shard, there are none."""

    def __init__(self, shards: ShardCalls, index: SubscriptionIndex, supervisor: Supervisor, rng: Random) -> None:
        self._shards = shards
        self._index = index
        self._supervisor = supervisor
        self._rng = rng
        self._watches: dict[str | None, dict[int, _ShardWatch]] = {}
        """Watches by owner and shard."""

    async def run(self) -> None:
        """Close all watches when cancelled."""
        try:
            await asyncio.Event().wait()
        finally:
            for by_shard in self._watches.values():
                for watch in by_shard.values():
                    watch.close()

    def on_target(self, subscription: IndexedSubscription, target: Target, is_followed: bool) -> None:
        """Add a target to the watches of the shards that it concerns, or remove it."""
        owner = subscription.owner
        for shard in other_shards(self._shards) if target.is_pattern else [self._shards.slots.shard_of(target.text)]:
            if shard == self._shards.shard:
                continue
            by_shard = self._watches.setdefault(owner, {})
            if is_followed:
                if shard not in by_shard:
                    by_shard[shard] = _ShardWatch(owner, shard, self._shards, self._index, self._supervisor, self._rng)
                by_shard[shard].add(subscription, target)
                continue
            by_shard[shard].remove(subscription, target)
            if not by_shard[shard].subscriptions:
                by_shard.pop(shard).close()
            if not by_shard:
                del self._watches[owner]

    def is_watching(self, subscription: IndexedSubscription) -> bool:
        """Return whether a subscription can have pending work on another shard."""
        return bool(self._watches_of(subscription))

    def is_synced(self, subscription: IndexedSubscription) -> bool:
        """Return whether every shard has reported its streams for a subscription."""
        return all(watch.is_synced for watch in self._watches_of(subscription).values())

    async def flush(self, subscriptions: Iterable[IndexedSubscription], *, refresh: int = 0) -> bool:
        """Wait until the pending work includes every append on other shards that was acknowledged before this call.

        Args:
            subscriptions: The subscriptions to update.
            refresh: Number of pending streams to look up again, because retention trims streams without a notice.

        Returns:
            False if a shard is unreachable or did not respond within ``FLUSH_TIMEOUT_S``.
        """
        flushes: list[asyncio.Future[bool] | None] = []
        for subscription in subscriptions:
            paths = self._pending_by_shard(subscription, refresh)
            flushes += (watch.flush(paths.get(shard, ())) for shard, watch in self._watches_of(subscription).items())
        return await _wait(flushes)

    async def refresh(self, subscription: IndexedSubscription, count: int) -> None:
        """Like ``flush``, but only for the shards of the first ``count`` pending streams."""
        watches = self._watches_of(subscription)
        paths = self._pending_by_shard(subscription, count)
        await _wait([watch.flush(paths[shard]) for shard, watch in watches.items() if shard in paths])

    def _watches_of(self, subscription: IndexedSubscription) -> dict[int, _ShardWatch]:
        by_shard = self._watches.get(subscription.owner, {})
        return {shard: watch for shard, watch in by_shard.items() if subscription in watch.subscriptions}

    def _pending_by_shard(self, subscription: IndexedSubscription, count: int) -> dict[int, list[str]]:
        by_shard: dict[int, list[str]] = {}
        if subscription.remote_streams:
            for path in islice(subscription.iter_unheld(), count):
                by_shard.setdefault(self._shards.slots.shard_of(path), []).append(path)
        return by_shard


async def _wait(flushes: list[asyncio.Future[bool] | None]) -> bool:
    if started := [flush for flush in flushes if flush is not None]:
        await asyncio.wait(started, timeout=FLUSH_TIMEOUT_S)
    return all(flush is not None and flush.done() and flush.result() for flush in flushes)
