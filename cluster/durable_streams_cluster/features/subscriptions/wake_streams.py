"""Registration of wake streams on the shards that store them.

Patterns never match a wake stream, and the stream's shard tells other shards which streams those are. It must know even
while the subscription's shard is down, so it stores a marker: an empty reserved stream whose path names the
subscription and the wake stream. The marker is created before the first wake event. The leader audits the markers and
deletes those of deleted subscriptions. One shard needs no markers, because its index has every subscription.
"""

import asyncio
from collections.abc import Collection
from typing import NamedTuple
from urllib.parse import quote, unquote
from weakref import WeakSet

from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.subscriptions.index import LOG_PREFIX, IndexedSubscription, SubscriptionIndex
from durable_streams_cluster.features.subscriptions.pacer import Pacer
from durable_streams_cluster.features.subscriptions.shard_calls import local_path, query
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.streams.commands import Create, Delete
from durable_streams_cluster.streams.metadata import DEFAULT_CONTENT_TYPE
from durable_streams_cluster.streams.outcomes import Created

AUDIT_TASK = "wake-stream-audit"
AUDIT_INTERVAL_S = 10.0
AUDIT_BATCH = 100


class _Marker(NamedTuple):
    subscription: str
    log_id: int
    """The stream ID of the subscription's log. The log precedes the marker, so a missing log is final."""
    wake_stream: str


REGISTER = Method("subscriptions.register-wake-stream", _Marker, bool)
"""Returns whether the marker is stored."""
AUDIT = Method("subscriptions.audit-wake-streams", list[_Marker], list[_Marker])
"""Returns the markers whose subscriptions no longer exist."""


class WakeStreamRegistry:
    """The markers on this shard, and the registration of its subscriptions' wake streams."""

    def __init__(
        self,
        group: GroupHandle,
        streams: LocalStreamService,
        shards: ShardCalls,
        index: SubscriptionIndex,
        pacer: Pacer,
    ) -> None:
        self._group = group
        self._streams = streams
        self._shards = shards
        self._index = index
        self._pacer = pacer
        self._is_sharded = shards.slots.shard_count > 1
        self._prefix = f"{local_path(shards, 'wake-streams')}/-/"
        self._markers: dict[str, _Marker] = {}
        """The markers on this shard, by path."""
        self._registered: WeakSet[IndexedSubscription] = WeakSet()
        if self._is_sharded:
            shards.serve(REGISTER, self._serve_register)
            shards.serve(AUDIT, self._serve_audit)
            # Markers bypass the queues of the index, so that they take effect before any later wake event is seen.
            group.notifier.subscribe(self._on_changes)
            group.notifier.subscribe_to_resets(self._reload)
            self._reload()

    async def register(self, subscription: IndexedSubscription) -> None:
        """Store the marker of a subscription's wake stream, if it has one. May raise ``ClusterError``."""
        wake_stream = subscription.checked_definition.spec.wake_stream
        if not self._is_sharded or wake_stream is None or subscription in self._registered:
            return
        shard = self._shards.slots.shard_of(wake_stream)
        if not await query(self._shards, shard, REGISTER, _Marker(subscription.id, subscription.ref.id, wake_stream)):
            raise Unavailable(f"shard {shard} refused to register the wake stream of subscription {subscription.id!r}")
        self._registered.add(subscription)

    async def run(self) -> None:
        """Audit the markers while this node is the leader. Runs until cancelled."""
        while True:
            await asyncio.sleep(AUDIT_INTERVAL_S)
            if not self._group.is_active_leader:
                continue
            by_shard: dict[int, list[_Marker]] = {}
            for marker in list(self._markers.values()):
                await self._pacer.acquire(AUDIT_TASK)
                by_shard.setdefault(self._shards.slots.shard_of(LOG_PREFIX + marker.subscription), []).append(marker)
            for shard, markers in by_shard.items():
                with self._group.supervisor.report_errors(AUDIT_TASK, shard=shard):
                    for start in range(0, len(markers), AUDIT_BATCH):
                        unused = await query(self._shards, shard, AUDIT, markers[start : start + AUDIT_BATCH])
                        await asyncio.gather(*(self._streams.submit(Delete(self._path(marker))) for marker in unused))

    def _path(self, marker: _Marker) -> str:
        return f"{self._prefix}{quote(marker.subscription, safe='')}/{marker.log_id}/{marker.wake_stream}"

    def _reload(self) -> None:
        self._on_changes([*self._markers, *self._index.scan_paths(self._prefix)], None)

    def _on_changes(self, paths: Collection[str], _: object) -> None:
        for path in paths:
            if not path.startswith(self._prefix):
                continue
            exists = self._index.lookup_local(path) is not None
            if exists and path not in self._markers:
                name, log_id, wake_stream = path.removeprefix(self._prefix).split("/", 2)
                self._markers[path] = _Marker(unquote(name), int(log_id), wake_stream)
                self._index.count_wake_stream(wake_stream, 1)
            elif not exists and path in self._markers:
                self._index.count_wake_stream(self._markers.pop(path).wake_stream, -1)

    async def _serve_register(self, marker: _Marker) -> bool:
        command = Create(self._path(marker), DEFAULT_CONTENT_TYPE, None, None, False, b"", None)
        return isinstance(await self._streams.submit(command), Created)

    async def _serve_audit(self, markers: list[_Marker]) -> list[_Marker]:
        await self._group.read_barrier()
        await self._pacer.acquire(AUDIT_TASK, len(markers))
        logs = [self._index.lookup_local(LOG_PREFIX + marker.subscription) for marker in markers]
        return [marker for marker, log in zip(markers, logs, strict=True) if log is None or log.id != marker.log_id]
