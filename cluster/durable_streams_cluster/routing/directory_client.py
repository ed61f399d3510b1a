"""A node's view of the directory, and the registration of its shard.

A node adopts only a directory that lists its own cluster and peer address, and in which every shard has registered.
Its cached copy therefore proves that its data directory belongs to the registered cluster, but not that the shard has
not moved since. An unsafe recovery changes the cluster ID but keeps the copy, which entitles the new cluster to ask
to replace the old one. A backup does not contain the copy.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from contextlib import aclosing

from durable_streams_cluster.api.shards import ShardCalls
from durable_streams_cluster.common.errors import ClusterError, ConfigError
from durable_streams_cluster.routing.directory import (
    Directory,
    Registration,
    ShardEntry,
    ShardMember,
    lists_cluster,
    unregistered_shards,
)
from durable_streams_cluster.routing.directory_cache import DirectoryCache
from durable_streams_cluster.routing.directory_service import REGISTER, WATCH
from durable_streams_cluster.streams.group_state import GroupState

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
        address: The peer address of this node.
        cache: Keeps the directory across restarts.
        group_state: Returns the shard's replicated state.
        moved_from: The node's ``--moved-from`` addresses.
        members: Returns the shard's members if this node is its active leader, otherwise None.
        connected: Returns the peer addresses of this node and of the members that it is connected to.
        on_change: Called when ``current``, ``is_confirmed`` or ``registered_in`` has changed.
        on_refused: Called if the directory does not accept this node's cluster. The node must stop.

    Attributes:
        current: The latest complete directory that lists this node's cluster. None until there is one.
        is_confirmed: Whether shard 0 has sent a complete directory that lists this node since the node started.
        registered_in: The ID of the deployment that lists this node's cluster, even if it is incomplete. Else empty.
        problem: The reason why this node is not confirmed.
    """

    def __init__(
        self,
        *,
        shards: ShardCalls,
        cluster: str,
        address: str,
        cache: DirectoryCache,
        group_state: Callable[[], GroupState],
        moved_from: Sequence[str],
        members: Callable[[], Sequence[ShardMember] | None],
        connected: Callable[[], Sequence[str]],
        on_change: Callable[[], None],
        on_refused: Callable[[ConfigError], None],
    ) -> None:
        self._shards = shards
        self._cluster = cluster
        self._address = address
        self._cache = cache
        self._group_state = group_state
        self._moved_from = tuple(moved_from)
        self._members = members
        self._connected = connected
        self._on_change = on_change
        self._on_refused = on_refused
        self.current: Directory | None = None
        self.is_confirmed = False
        self.registered_in = ""
        self.problem = "shard 0 has not answered yet"
        self._latest: Directory | None = None
        """The latest directory that shard 0 has sent, even if it does not list this node's cluster."""
        self._predecessor = ""
        self._has_changed = asyncio.Event()
        self._cached: Directory | None = None

    def load_cache(self) -> None:
        """Adopt the cached directory if it lists this node's cluster. Call this before the other methods run."""
        cached = self._cached = self._cache.load()
        if cached is None or len(cached.shards) != self._shards.slots.shard_count:
            return
        entry = cached.shards[self._shards.shard]
        if entry.cluster == self._cluster:
            self.current = cached
            self.registered_in = cached.deployment
            self._predecessor = entry.predecessor
            self._on_change()
        elif self._group_state().highest_lost_generation:
            # Without a recovery, the store was wiped and would issue the old cluster's offsets again.
            self._predecessor = entry.cluster

    @property
    def deployment_id(self) -> str:
        """The deployment ID. Empty until this node's cluster is known to be registered."""
        return self.current.deployment if self.current is not None else ""

    @property
    def has_shard_0_answered(self) -> bool:
        """Whether the shard 0 of this shard's deployment has sent a directory since this node started."""
        return self._latest is not None and self._latest.deployment == self._group_state().deployment

    def members_of(self, shard: int) -> tuple[ShardMember, ...]:
        """Return the registered members of ``shard``, as far as they are known."""
        return self.current.shards[shard].members if self.current is not None else ()

    async def follow(self) -> None:
        """Receive each version of the directory, until cancelled."""
        while True:
            try:
                async with aclosing(self._shards.stream(0, WATCH, True)) as directories:
                    async for directory in directories:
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
                self._cached = directory
                last_error = ""
            except OSError as error:
                if str(error) != last_error:
                    log.warning("failed to store the copy of the directory", extra={"fields": {"error": str(error)}})
                last_error = str(error)
                await asyncio.sleep(CHECK_INTERVAL_S)

    async def keep_registered(self) -> None:
        """Whenever this node leads and its shard's entry is out of date, register it. Return after a refusal."""
        shard = self._shards.shard
        shard_count = self._shards.slots.shard_count
        while True:
            if (members := self._members()) is not None:
                entry = ShardEntry(self._cluster, tuple(members), self._predecessor)
                if self._latest is None or self._latest.shards[shard : shard + 1] != (entry,):
                    with contextlib.suppress(ClusterError):  # ``follow`` reports why shard 0 is unavailable.
                        state = self._group_state()
                        registration = Registration(
                            shard,
                            shard_count,
                            entry,
                            restored_from=state.restored_from,
                            deployment=state.deployment,
                            moved_from=self._moved_from,
                            connected=tuple(self._connected()),
                        )
                        if refusal := await self._shards.call(0, REGISTER, registration, timeout_s=CALL_TIMEOUT_S):
                            self._on_refused(ConfigError(refusal))
                            return
            await asyncio.sleep(CHECK_INTERVAL_S if self.is_confirmed else RETRY_INTERVAL_S)

    def _observe(self, directory: Directory) -> None:
        self._latest = directory
        shard = self._shards.shard
        if len(directory.shards) != self._shards.slots.shard_count:
            self.problem = f"deployment {directory.deployment} has {len(directory.shards)} shards"
            return
        entry = directory.shards[shard]
        if (deployment := self._group_state().deployment) not in ("", directory.deployment):
            self.problem = f"shard 0 belongs to deployment {directory.deployment}, but this shard to {deployment}"
        elif lists_cluster(directory, shard, self._cluster):
            self._predecessor = entry.predecessor
            self.registered_in = directory.deployment
            if self._address not in entry.peer_addresses:
                self.problem = (
                    f"the shard is registered at {','.join(entry.peer_addresses)}, but not at {self._address}, so this "
                    "data directory may be outdated"
                )
            elif missing := unregistered_shards(directory):
                self.problem = f"these shards have not registered in the new deployment: {', '.join(map(str, missing))}"
                self._on_change()
            elif directory != self.current or not self.is_confirmed:
                self.current = directory
                self.is_confirmed = True
                self._has_changed.set()
                self._on_change()
        elif entry.predecessor == self._cluster:
            self._on_refused(
                ConfigError(
                    f"cluster {entry.cluster} has replaced this node's cluster as shard {shard} after an unsafe "
                    "recovery. Next step: keep this data directory, which may have writes that the recovery lost, and "
                    "start the node with a new --data-dir, so that it joins that cluster"
                )
            )
        elif entry.cluster:
            self.problem = f"shard {shard} is registered to cluster {entry.cluster}"
        else:
            self.problem = "this shard's leader has not registered it yet"
