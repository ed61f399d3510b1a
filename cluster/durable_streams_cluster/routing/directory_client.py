"""A node's view of the directory, and the registration of its shard.

A node adopts only a directory that lists its own cluster. Its cached copy therefore proves that its data directory
belongs to the registered cluster. An unsafe recovery changes the cluster ID but keeps the copy, which entitles the new
cluster to replace the old one. A backup does not contain the copy.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence

from durable_streams_cluster.api.shards import ShardCalls
from durable_streams_cluster.common.errors import ClusterError, ConfigError
from durable_streams_cluster.routing.directory import Directory, Registration, ShardEntry, ShardMember, lists_cluster
from durable_streams_cluster.routing.directory_cache import DirectoryCache
from durable_streams_cluster.routing.directory_service import REGISTER, WATCH

log = logging.getLogger(__name__)

RETRY_INTERVAL_S = 0.2
CHECK_INTERVAL_S = 1.0
"""Interval at which a registered node compares its shard's entry with the membership, and its cache with its view."""
CALL_TIMEOUT_S = 5.0


class DirectoryClient:
    """The watcher of the directory on one node, which also registers the node's shard.

    Args:
        shards: The calls to shard 0.
        cluster: The cluster ID of this node.
        cache: Keeps the directory across restarts.
        is_recovered: Whether the shard's data has been through an unsafe recovery or a restore.
        restored_from: Returns the ID of the backup from which the shard was restored, or an empty string.
        members: Returns the shard's members if this node is its active leader, otherwise None.
        on_change: Called when ``current`` has changed.
        on_refused: Called if the directory does not accept this node's cluster. The node must stop.

    Attributes:
        current: The latest directory that lists this node's cluster or its predecessor. None until there is one.
        problem: The reason why ``current`` is None.
    """

    def __init__(
        self,
        *,
        shards: ShardCalls,
        cluster: str,
        cache: DirectoryCache,
        is_recovered: bool,
        restored_from: Callable[[], str],
        members: Callable[[], Sequence[ShardMember] | None],
        on_change: Callable[[], None],
        on_refused: Callable[[ConfigError], None],
    ) -> None:
        self._shards = shards
        self._cluster = cluster
        self._cache = cache
        self._restored_from = restored_from
        self._members = members
        self._on_change = on_change
        self._on_refused = on_refused
        self.current: Directory | None = None
        self.problem = "shard 0 has not answered yet"
        self._latest: Directory | None = None
        """The latest directory that shard 0 has sent, even if it does not list this node's cluster."""
        self._predecessor = ""
        self._has_changed = asyncio.Event()
        self._cached = cache.load()
        if self._cached is not None and len(self._cached.shards) == shards.slots.shard_count:
            entry = self._cached.shards[shards.shard]
            if entry.cluster == cluster:
                self.current, self._predecessor = self._cached, entry.predecessor
            elif is_recovered:  # Otherwise the store was wiped, and would issue the old cluster's offsets again.
                self.current, self._predecessor = self._cached, entry.cluster

    @property
    def deployment_id(self) -> str:
        """The deployment ID. Empty until this node's cluster is known to be registered."""
        return self.current.deployment if self.current is not None else ""

    def members_of(self, shard: int) -> tuple[ShardMember, ...]:
        """Return the registered members of ``shard``, as far as they are known."""
        return self.current.shards[shard].members if self.current is not None else ()

    async def follow(self) -> None:
        """Receive each version of the directory, until cancelled."""
        while True:
            try:
                async for directory in self._shards.stream(0, WATCH, True):
                    self._observe(directory)
            except ClusterError as error:
                self.problem = str(error)
            await asyncio.sleep(RETRY_INTERVAL_S)

    async def keep_cached(self) -> None:
        """Store each adopted version in the cache, until cancelled."""
        last_error = ""
        while True:
            self._has_changed.clear()
            if (directory := self.current) is None or directory == self._cached:
                await self._has_changed.wait()
                continue
            try:
                await self._cache.store(directory)
                self._cached, last_error = directory, ""
            except OSError as error:
                if str(error) != last_error:
                    log.warning("failed to store the copy of the directory", extra={"fields": {"error": str(error)}})
                last_error = str(error)
                await asyncio.sleep(CHECK_INTERVAL_S)

    async def keep_registered(self) -> None:
        """Whenever this node leads and its shard's entry is out of date, register it. Return after a refusal."""
        shard, shard_count = self._shards.shard, self._shards.slots.shard_count
        while True:
            if (members := self._members()) is not None:
                entry = ShardEntry(self._cluster, tuple(members), self._predecessor)
                if self._latest is None or self._latest.shards[shard : shard + 1] != (entry,):
                    with contextlib.suppress(ClusterError):  # ``follow`` reports why shard 0 is unavailable.
                        registration = Registration(shard, shard_count, entry, self._restored_from())
                        if refusal := await self._shards.call(0, REGISTER, registration, timeout_s=CALL_TIMEOUT_S):
                            self._on_refused(ConfigError(refusal))
                            return
            await asyncio.sleep(RETRY_INTERVAL_S if self.current is None else CHECK_INTERVAL_S)

    def _observe(self, directory: Directory) -> None:
        self._latest, shard = directory, self._shards.shard
        if len(directory.shards) != self._shards.slots.shard_count:
            self.problem = f"deployment {directory.deployment} has {len(directory.shards)} shards"
            return
        entry = directory.shards[shard]
        if lists_cluster(directory, shard, self._cluster):
            self._predecessor = entry.predecessor
            if directory != self.current:
                self.current = directory
                self._has_changed.set()
                self._on_change()
        elif entry.predecessor == self._cluster:
            self._on_refused(
                ConfigError(
                    f"cluster {entry.cluster} has replaced this node's cluster as shard {shard} after an unsafe "
                    "recovery. Next step: start this node with an empty data directory, so that it joins that cluster"
                )
            )
        elif entry.cluster:
            self.problem = f"shard {shard} is registered to cluster {entry.cluster}"
        else:
            self.problem = "this shard's leader has not registered it yet"
