"""Registration of wake streams on the shards that store them.

An owner's patterns skip its wake streams, and the stream's shard tells other shards which streams those are. It must
know even while the subscription's shard is down, so it stores a marker: an empty reserved stream whose path names the
subscription, the owner and the wake stream. The marker is created before the first wake event. The leader audits the
markers and deletes those of deleted subscriptions. One shard needs no markers, because its index has every
subscription.
"""

import asyncio
from collections.abc import Collection, Iterator
from typing import NamedTuple
from urllib.parse import quote, unquote
from weakref import WeakSet

from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.subscriptions import model
from durable_streams_cluster.features.subscriptions.index import (
    LOG_PREFIX,
    IndexedSubscription,
    SubscriptionIndex,
    hidden_from,
)
from durable_streams_cluster.features.subscriptions.pacer import Pacer
from durable_streams_cluster.features.subscriptions.shard_calls import path_on_shard, query
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.storage.split import scan_streams
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams import read
from durable_streams_cluster.streams.commands import Create, Delete
from durable_streams_cluster.streams.metadata import DEFAULT_CONTENT_TYPE
from durable_streams_cluster.streams.outcomes import Created
from durable_streams_proto.slots import SlotMap

AUDIT_TASK = "wake-stream-audit"
AUDIT_INTERVAL_S = 10.0
AUDIT_BATCH = 100
_ALL_OWNERS = "*"
"""The owner in the path of a marker that applies to all owners. No quoted name equals it."""


class _Marker(NamedTuple):
    subscription: str
    log_id: int
    """The stream ID of the subscription's log. The log precedes the marker, so a missing log is final."""
    hidden_from: str | None
    wake_stream: str

    @classmethod
    def parse(cls, prefix: str, path: str) -> "_Marker":
        name, log_id, owner, wake_stream = path.removeprefix(prefix).split("/", 3)
        return cls(unquote(name), int(log_id), None if owner == _ALL_OWNERS else unquote(owner), wake_stream)

    def build_path(self, prefix: str) -> str:
        owner = _ALL_OWNERS if self.hidden_from is None else quote(self.hidden_from, safe="")
        return f"{prefix}{quote(self.subscription, safe='')}/{self.log_id}/{owner}/{self.wake_stream}"

    def build_create(self, prefix: str) -> Create:
        return Create(self.build_path(prefix), DEFAULT_CONTENT_TYPE, None, None, False, b"", None)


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
        self._prefix = _marker_prefix(shards.slots, shards.shard)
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
        spec = subscription.checked_definition.spec
        wake_stream = spec.wake_stream
        if not self._is_sharded or wake_stream is None or subscription in self._registered:
            return
        shard = self._shards.slots.shard_of(wake_stream)
        marker = _Marker(subscription.id, subscription.ref.id, hidden_from(spec, subscription.owner), wake_stream)
        if not await query(self._shards, shard, REGISTER, marker):
            raise Unavailable(f"shard {shard} refused to register the wake stream of subscription {subscription.id!r}")
        self._registered.add(subscription)

    async def run(self) -> None:
        """Audit the markers while this node is the leader. Runs until cancelled."""
        while True:
            await asyncio.sleep(AUDIT_INTERVAL_S)
            if not self._group.is_writable_leader:
                continue
            by_shard: dict[int, list[_Marker]] = {}
            for marker in list(self._markers.values()):
                await self._pacer.acquire(AUDIT_TASK)
                by_shard.setdefault(self._shards.slots.shard_of(LOG_PREFIX + marker.subscription), []).append(marker)
            for shard, markers in by_shard.items():
                with self._group.supervisor.report_errors(AUDIT_TASK, shard=shard):
                    for start in range(0, len(markers), AUDIT_BATCH):
                        unused = await query(self._shards, shard, AUDIT, markers[start : start + AUDIT_BATCH])
                        deletions = (Delete(marker.build_path(self._prefix)) for marker in unused)
                        await asyncio.gather(*map(self._streams.submit, deletions))

    def _reload(self) -> None:
        self._on_changes([*self._markers, *self._index.scan_paths(self._prefix)], None)

    def _on_changes(self, paths: Collection[str], _: object) -> None:
        for path in paths:
            if not path.startswith(self._prefix):
                continue
            exists = self._index.lookup_local(path) is not None
            if exists and path not in self._markers:
                marker = self._markers[path] = _Marker.parse(self._prefix, path)
                self._index.count_wake_stream(marker.wake_stream, marker.hidden_from, 1)
            elif not exists and path in self._markers:
                marker = self._markers.pop(path)
                self._index.count_wake_stream(marker.wake_stream, marker.hidden_from, -1)

    async def _serve_register(self, marker: _Marker) -> bool:
        return isinstance(await self._streams.submit(marker.build_create(self._prefix)), Created)

    async def _serve_audit(self, markers: list[_Marker]) -> list[_Marker]:
        await self._group.read_barrier()
        await self._pacer.acquire(AUDIT_TASK, len(markers))
        logs = [self._index.lookup_local(LOG_PREFIX + marker.subscription) for marker in markers]
        return [marker for marker, log in zip(markers, logs, strict=True) if log is None or log.id != marker.log_id]


def _marker_prefix(slots: SlotMap, shard: int) -> str:
    return f"{path_on_shard(slots, shard, 'wake-streams')}/-/"


def move_markers(parent: StreamReader, slots: SlotMap, shard: int) -> Iterator[Create | Delete]:
    """Yield the commands that leave a new shard with exactly the markers of its own wake streams."""
    state = parent.group_state()
    prefix = _marker_prefix(slots, shard)
    # One of the new shards has the parent's prefix, and has therefore inherited all its markers.
    old_prefix = _marker_prefix(SlotMap.even(state.shard_count), state.shard)
    stored = (_Marker.parse(old_prefix, meta.path) for _, meta in scan_streams(parent, old_prefix))
    for marker in stored if state.shard_count > 1 else _derive_markers(parent):
        is_own = slots.shard_of(marker.wake_stream) == shard
        yield marker.build_create(prefix) if is_own else Delete(marker.build_path(prefix))


def _derive_markers(view: StreamReader) -> Iterator[_Marker]:
    """Yield a marker for each subscription that has a wake stream."""
    for ref, meta in scan_streams(view, LOG_PREFIX):
        subscription = model.Subscription(meta.path.removeprefix(LOG_PREFIX))
        for record in read.records(view, ref, meta, meta.head):
            for body in record.load().appends:
                for change in model.decode(body):
                    subscription.apply(change)
        if subscription.definition is not None and subscription.definition.spec.wake_stream is not None:
            owner = hidden_from(subscription.definition.spec, meta.owner)
            yield _Marker(subscription.id, ref.id, owner, subscription.definition.spec.wake_stream)
