"""The progress of a subscription in its streams, and the links that acknowledgements produce (PROTOCOL 7.1, 7.2)."""

import asyncio
import dataclasses
import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from msgspec.structs import astuple, replace

from durable_streams_client.types import NO_CHECKPOINT, NO_NARROWING, Checkpoint, StreamAck, WorkerAck
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import DataLoss, Unavailable
from durable_streams_cluster.common.text import quote_value
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.subscriptions.catalog import StreamCatalog
from durable_streams_cluster.features.subscriptions.errors import SubscriptionError
from durable_streams_cluster.features.subscriptions.index import SubscriptionIndex
from durable_streams_cluster.features.subscriptions.indexed import IndexedSubscription
from durable_streams_cluster.features.subscriptions.model import (
    NEVER_ACKED,
    Links,
    NarrowedLink,
    StoredCheckpoint,
    StreamProgress,
    StreamState,
    SubscriptionLink,
)
from durable_streams_cluster.features.subscriptions.shard_calls import gather_or_cancel
from durable_streams_cluster.storage.stream_reader import BlockMissing
from durable_streams_cluster.streams import offsets
from durable_streams_cluster.streams.read import OffsetStatus

log = logging.getLogger(__name__)


@dataclass(slots=True)
class CheckedAcks:
    """The result of checking acknowledgements on the shards of their streams."""

    remote: dict[str, StreamState | None] = field(default_factory=dict)
    """The state of each stream on another shard, after a read barrier."""
    statuses: dict[StreamAck, OffsetStatus | None] = field(default_factory=dict)
    unavailable: set[str] = field(default_factory=set)
    """The paths whose offsets could not be checked."""
    applied_index: int = -1
    """The index that this replica had applied at the start of the check."""


class Cursors:
    """The reader of cursors, and the checker of acknowledgements."""

    def __init__(self, group: GroupHandle, index: SubscriptionIndex, catalog: StreamCatalog, clock: Clock) -> None:
        self._group = group
        self._index = index
        self._catalog = catalog
        self._clock = clock
        self.dead_letter_count = 0
        """Number of dead letters that workers have reported to this node."""

    def get_progress(self, path: str, stream: StreamState | None, link: SubscriptionLink | None) -> StreamProgress:
        """Return the progress that a link represents in a stream."""
        explicit = link is not None and link.explicit
        if stream is None:
            return StreamProgress(path, explicit, NEVER_ACKED, "", SubscriptionLink(0, 0, explicit))
        acked = stream.acked_position(link)
        tail = stream.offset_at(stream.tail)
        offset = str(stream.offset_at(acked)) if acked else NEVER_ACKED
        completed = SubscriptionLink(stream.id, stream.tail, explicit, tail.generation)
        checkpoint = stream.checkpoint_of(link, self._group.term)
        return StreamProgress(path, explicit, offset, str(tail), completed, stream.tail - acked, checkpoint)

    async def check(self, name: str, acks: Sequence[StreamAck]) -> CheckedAcks:
        """Check acknowledgements on the shards of their streams. Raises ``Unavailable`` unless all respond."""
        subscription = self._index.by_name.get(name)
        if subscription is None:
            return CheckedAcks(*await self._catalog.check_acks(acks, None))
        # Checking an offset can need the bucket. A stored cursor was checked before, and must not fail the other acks.
        checked = [
            StreamAck(ack.path, NEVER_ACKED) if self._is_stored_offset(subscription, ack) else ack for ack in acks
        ]
        return CheckedAcks(*await self._catalog.check_acks(checked, subscription.owner))

    async def check_available(self, name: str, acks: Sequence[StreamAck], timeout_s: float) -> CheckedAcks:
        """Like ``check``, but leave out a shard that fails, or another shard that exceeds ``timeout_s``."""
        result = CheckedAcks(applied_index=self._group.view.applied.index)

        async def check_shard(group: list[StreamAck]) -> None:
            try:
                async with asyncio.timeout(None if self._index.is_local(group[0].path) else timeout_s):
                    checked = await self.check(name, group)
            except DataLoss, TimeoutError, Unavailable:
                result.unavailable.update(ack.path for ack in group)
            else:
                result.remote.update(checked.remote)
                result.statuses.update(checked.statuses)

        by_shard: dict[int, list[StreamAck]] = {}
        for ack in acks:
            by_shard.setdefault(self._index.shard_of(ack.path), []).append(ack)
        if len(by_shard) == 1:
            await check_shard(list(acks))
        else:
            await gather_or_cancel(map(check_shard, by_shard.values()))
        return result

    def _is_stored_offset(self, subscription: IndexedSubscription, ack: StreamAck) -> bool:
        path = ack.path.strip("/")
        stream = self._index.lookup(path, subscription.remote_streams)
        return ack.offset == self.get_progress(path, stream, subscription.links.get(path)).acked

    def is_confirmed(self, name: str, ack: StreamAck, checked: CheckedAcks) -> bool:
        """Return whether a committed ack is the cursor of its stream.

        A replica that has applied the ack has also applied every earlier deletion.
        """
        if (subscription := self._index.by_name.get(name)) is None:
            return False
        path = ack.path.strip("/")
        progress = self.get_progress(path, self._index.lookup(path, checked.remote), subscription.links.get(path))
        return (progress.acked, progress.checkpoint) == (ack.offset, ack.checkpoint)

    def advance(self, subscription: IndexedSubscription, acks: Iterable[StreamAck], checked: CheckedAcks) -> Links:
        """Return the links that the acks advance. Acks for deleted streams or earlier offsets are ignored."""
        links: Links = {}
        for ack in acks:
            path = ack.path.strip("/")
            stream = self._index.lookup(path, checked.remote)
            if stream is None:
                continue
            if not self._index.covers(subscription, path):
                continue  # The stream was unlinked after the wake was delivered. The other acks still apply.
            link = subscription.links.get(path)
            current = self.get_progress(path, stream, link)
            if ack.offset == current.acked and _supersedes(ack.checkpoint, current.checkpoint):
                links[path] = self.build_link(stream, stream.acked_position(link), ack, current)
            if ack.offset in (NEVER_ACKED, current.acked):
                continue
            try:
                offset = offsets.parse(ack.offset)
            except ValueError as error:
                raise SubscriptionError("INVALID_OFFSET", f"{quote_value(path)}: {error}") from None
            if ack not in checked.statuses:
                continue  # The offset was the stored cursor, which has advanced since.
            status = checked.statuses[ack]
            if path not in checked.remote and checked.applied_index != self._group.view.applied.index:
                # This replica has applied more since the check. Data that is in the bucket cannot have changed.
                try:
                    status = self._catalog.classify_local(path, offset)
                except BlockMissing:
                    if status not in (OffsetStatus.BOUNDARY, OffsetStatus.INSIDE_APPEND):
                        raise
            if status in (OffsetStatus.INSIDE_APPEND, OffsetStatus.BEYOND_TAIL):
                raise SubscriptionError(
                    "INVALID_OFFSET", f"{quote_value(path)}: offset {offset} is not the end of an append"
                )
            if status is OffsetStatus.BOUNDARY and offset.position > stream.acked_position(link):
                links[path] = self.build_link(stream, offset.position, ack, current)
        return links

    def build_link(
        self, stream: StreamState, position: int, ack: StreamAck, current: StreamProgress
    ) -> SubscriptionLink:
        """Return the link that stores an acknowledgement of the data before ``position``."""
        checkpoint = ack.checkpoint
        if checkpoint.dead_letters < current.checkpoint.dead_letters:
            checkpoint = dataclasses.replace(checkpoint, dead_letters=current.checkpoint.dead_letters)
        link = stream.link_at(position, explicit=current.explicit)
        narrowing = ack.narrowing if isinstance(ack, WorkerAck) else NO_NARROWING
        if narrowing != NO_NARROWING:
            link = replace(NarrowedLink(*astuple(link)), narrowing=narrowing)
        if checkpoint == NO_CHECKPOINT:
            return link
        retry_at_ms = self._group.cluster_time_ms() + ack.retry_after_ms if ack.retry_after_ms else 0
        return replace(link, stored=StoredCheckpoint(checkpoint, self._group.term, self._clock.wall_ms(), retry_at_ms))

    def report_dead_letters(self, name: str, counts: Mapping[str, int]) -> None:
        """Count and log the result of ``count_new_dead_letters``, once its links are committed."""
        for path, count in counts.items():
            if count > 0:
                self.dead_letter_count += count
                log.warning("worker dead-lettered a message", extra={"fields": {"subscription": name, "stream": path}})


def count_new_dead_letters(subscription: IndexedSubscription, links: Links) -> dict[str, int]:
    """Return the number of dead letters that new links add, by path."""
    return {
        path: _count_dead_letters(link) - _count_dead_letters(subscription.links.get(path))
        for path, link in links.items()
    }


def _count_dead_letters(link: SubscriptionLink | None) -> int:
    return link.stored.checkpoint.dead_letters if link and link.stored else 0


def _supersedes(new: Checkpoint, old: Checkpoint) -> bool:
    """Return whether a checkpoint replaces another at the same offset. A late one must not undo a skip."""
    return new.checksum != 0 and (new.checksum != old.checksum or new.processed >= old.processed)
