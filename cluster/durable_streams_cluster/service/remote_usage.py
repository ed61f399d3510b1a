"""Exchange of per-owner storage usage between shards, so that quotas apply to the whole deployment.

While the auth file sets a quota, every node subscribes to each other shard. The shard first reports all owners, and
then, once per second, those whose usage has changed. The reports are kept in memory only. While a shard is unreachable,
its last report remains in effect.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from itertools import batched

from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.common.errors import ClusterError, StorageError
from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.streams.usage import ZERO_USAGE, OwnerUsage

log = logging.getLogger(__name__)

INTERVAL_S = 1.0
"""Seconds between a shard's reports, and between attempts to subscribe."""
OWNERS_PER_REPORT = 100


class UsageRequest(EncodedStruct, frozen=True):
    """A subscription to a shard's usage reports."""


class UsageReport(EncodedStruct, frozen=True):
    """The current usage of some owners on one shard."""

    owners: list[tuple[str, OwnerUsage]]
    completes_scan: bool = False
    """Whether the shard has now reported all its owners. Any other owner has no streams there."""


WATCH_USAGE = Method("quotas.watch_usage", UsageRequest, UsageReport)


class UsageReporter:
    """The handler that reports the usage on this node's shard to other shards."""

    def __init__(self, group: GroupHandle) -> None:
        self._group = group

    async def watch(self, _request: UsageRequest) -> AsyncGenerator[UsageReport]:
        """Yield the usage of all owners, and then its changes. End if the subscriber must start again.

        Raises:
            Unavailable: This replica cannot confirm that it is current, or has failed.
        """
        await self._group.read_barrier()
        view = self._group.view
        changed = set[str]()
        epoch = view.epoch
        after = ""
        view.usage_watchers[token := object()] = changed
        try:
            while owners := view.list_usage(after, OWNERS_PER_REPORT):
                yield UsageReport(owners)
                after = owners[-1][0]
                await asyncio.sleep(0)
            yield UsageReport([], completes_scan=True)
            # A snapshot replaces the state without reporting what changed.
            while view.epoch == epoch and not self._group.is_isolated:
                await asyncio.sleep(INTERVAL_S)
                pending = sorted(changed)
                changed.clear()
                for names in batched(pending, OWNERS_PER_REPORT, strict=False):
                    yield UsageReport([(owner, view.usage(owner)) for owner in names])
                    await asyncio.sleep(0)
        except StorageError as error:
            raise self._group.fail(error) from error
        finally:
            del view.usage_watchers[token]


class RemoteUsage:
    """The last known usage of each owner on the other shards.

    Args:
        shards: The calls to the other shards.
        is_needed: Returns whether any owner has a quota.
    """

    def __init__(self, shards: ShardCalls, is_needed: Callable[[], bool]) -> None:
        self._shards = shards
        self._is_needed = is_needed
        self._totals: dict[str, OwnerUsage] = {}
        self._by_shard: dict[int, dict[str, OwnerUsage]] = {
            shard: {} for shard in range(shards.slots.shard_count) if shard != shards.shard
        }

    def of(self, owner: str) -> OwnerUsage:
        """Return the owner's usage on all other shards together."""
        return self._totals.get(owner, ZERO_USAGE)

    async def run(self) -> None:
        """Follow the reports of the other shards until cancelled. With one shard, return at once."""
        async with asyncio.TaskGroup() as tasks:
            for shard in self._by_shard:
                tasks.create_task(self._follow(shard))

    async def _follow(self, shard: int) -> None:
        while True:
            try:
                if self._is_needed():
                    await self._receive_reports(shard)
            except ClusterError as error:
                log.debug("usage reports interrupted", extra={"fields": {"target_shard": shard, "error": str(error)}})
            await asyncio.sleep(INTERVAL_S)

    async def _receive_reports(self, shard: int) -> None:
        unconfirmed = set(self._by_shard[shard])
        async with aclosing(self._shards.stream(shard, WATCH_USAGE, UsageRequest())) as reports:
            async for report in reports:
                for owner, usage in report.owners:
                    unconfirmed.discard(owner)
                    self._update(shard, owner, usage)
                while report.completes_scan and unconfirmed:
                    self._update(shard, unconfirmed.pop(), ZERO_USAGE)

    def _update(self, shard: int, owner: str, usage: OwnerUsage) -> None:
        known = self._by_shard[shard]
        total = self._totals.pop(owner, ZERO_USAGE) - known.pop(owner, ZERO_USAGE) + usage
        if usage != ZERO_USAGE:
            known[owner] = usage
        if total != ZERO_USAGE:
            self._totals[owner] = total
