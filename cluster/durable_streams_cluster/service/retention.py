"""Enforcement of size and age retention, and validation of the trims that clients request.

To trim a stream is to discard its oldest appends, which advances its head (the first retained byte position). The
limits come from prefix policies, each of which configures all streams whose paths start with a given prefix.
Ages are measured in cluster time, a monotonic clock that the leader replicates through the Raft log.

Only an active leader (one that has applied an entry of its own term) trims streams. In each round (one call of
``RetentionManager.run_round``), the leader checks a bounded number of streams.
"""

import asyncio
import contextlib
from collections import OrderedDict
from itertools import islice

from msgspec.structs import replace

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import DataLoss, Overloaded, StorageError, Unavailable
from durable_streams_cluster.config.prefix_policies import Policies
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.compaction_rule import find_compaction_rule
from durable_streams_cluster.service.inherited import InheritedReader, SegmentLost
from durable_streams_cluster.service.scan import (
    STREAMS_PER_ROUND,
    ProposalLimiter,
    StreamScanner,
    is_stored_data_unchanged,
    run_slices,
)
from durable_streams_cluster.storage.prefetch import SEARCH_PREFETCH_BYTES, plan_data, plan_stream
from durable_streams_cluster.storage.stream_reader import WholeExtentView
from durable_streams_cluster.streams import read, retention
from durable_streams_cluster.streams.commands import Trim
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.offsets import Offset

STREAMS_PER_SLICE = 50
"""Number of streams that a round checks before it yields to the event loop.

A round also yields each time it reads an append from the store, because the append may be large.
"""
MAX_CACHED_AGES = 20_000
"""Maximum number of streams for which the time of the oldest append is cached."""
AGE_TOLERANCE = 0.1
"""The fraction by which an append must exceed its age limit to count as a backlog.

A stream with steady appends always has data that has just reached the limit. If that counted, the scan would never
slow down.
"""
QUERY_WAIT_S = 1.0
"""Time limit for another shard to find a trim position in the data that a fork inherits from it."""


class RetentionManager:
    """The manager that trims streams to the size and age limits of their prefix policies."""

    def __init__(self, group: GroupHandle, policies: Policies, inherited: InheritedReader) -> None:
        self._group = group
        self._whole_extents = WholeExtentView(group.view)
        self._inherited = inherited
        self._can_query_shards = True
        """False for the rest of a round after a failed query, so that a shard that is down delays it only once."""
        self._overdue_paths: set[str] = set()
        """The streams for which this round has proposed a trim by size, or by age beyond ``AGE_TOLERANCE``."""
        self._policies = policies
        self._trim_queue: dict[str, None] = {}
        """The paths of the streams that are queued for trimming. The dict serves as an ordered set."""
        self._oldest_appends: OrderedDict[StreamRef, tuple[int, int]] = OrderedDict()
        """The byte position and cluster time (ms) of each stream's oldest append, cached for age retention.

        An entry is stale once the position differs from ``StreamMeta.head``.
        """
        self.is_enabled = bool(policies.retention_prefixes)
        """Whether any prefix has a retention policy."""
        self._scanner = StreamScanner(group, policies.retention_prefixes)

    def on_append(self, path: str) -> None:
        """Queue the stream for trimming if it exceeds its size limit. This runs for every append and must be cheap."""
        retain_bytes = self._policies.for_path(path).retain_bytes if self.is_enabled else None
        # Only the leader trims. If another node received the append, the leader's periodic scan finds the stream.
        if retain_bytes is None or not self._group.is_active_leader:
            return
        with contextlib.suppress(StorageError):  # Do not fail the append. The scan will hit the same error.
            stream = self._group.view.find_live(path)
            if stream is None:
                return
            _, meta = stream
            if retention.needs_trim(meta, retain_bytes):
                self._trim_queue[path] = None

    async def resolve_trim(self, command: Trim, ref: StreamRef, meta: StreamMeta) -> Trim:
        """Check the offset of a client's trim, and return the command for the stream ``ref``.

        The state machine cannot do this, because the append at the offset may be packed or on another shard. The result
        stays valid, because appends are immutable.

        Raises:
            BadRequest: The stream cannot be trimmed at this offset.
            Unavailable: The offset is in data that a fork inherits from a shard that does not answer.
            BlockMissing: The offset is in a block that must be downloaded first.
        """
        view = self._group.view
        offset = Offset(command.generation, command.before)
        if find_compaction_rule(view, self._policies, ref, meta) is not None:
            raise BadRequest("path", "has compact-state enabled, so a trim would lose rows; append delete events")
        compacted_upto = read.compacted_upto(view, ref, meta)
        if offset.position < meta.head:  # The data is gone already, which is a success if it was this stream's.
            status = read.classify_by_metadata(view, replace(meta, head=0), offset)
        else:
            status = await self._inherited.classify_offset(ref, meta, offset)
        if status is read.OffsetStatus.GONE:
            raise BadRequest("offset", "belongs to another stream, an earlier stream at this path, or lost data")
        if status is read.OffsetStatus.BEYOND_TAIL:
            raise BadRequest("offset", f"is past the stream's tail, which is {meta.tail_offset}")
        if status is read.OffsetStatus.INSIDE_APPEND:
            raise BadRequest("offset", "is not an append boundary; use the next offset of a read or an append")
        if meta.head < offset.position < compacted_upto:
            raise BadRequest("offset", f"is inside compacted data; trim at {meta.offset_at(compacted_upto)} or later")
        return replace(command, stream_id=ref.id)

    async def run_round(self) -> bool:
        """Check one batch of streams, and trim those that exceed their size or age limit.

        The batch consists of queued streams (from ``on_append`` or an earlier rejected proposal) and the next streams
        of a round-robin scan. The scan covers all streams that have a retention policy.

        Returns:
            Whether a backlog remains. That is assumed if the queue or the scan had an overdue trim and has more
            streams. A queued stream does not count for the scan, or one busy stream would keep the scan at full speed.
        """
        if not self.is_enabled:
            return False
        self._overdue_paths.clear()
        self._can_query_shards = True
        proposals = ProposalLimiter()
        scanned = await self._scanner.next_batch()
        queued = list(islice(self._trim_queue, STREAMS_PER_ROUND))
        has_more_queued = len(self._trim_queue) > len(queued)
        paths = dict.fromkeys([*queued, *scanned])
        await self._group.prefetcher.load_all(plan_stream(self._group.view, path) for path in paths)
        for count, path in enumerate(paths, 1):
            self._trim_queue.pop(path, None)
            proposal = await self._trim(path)
            await proposals.add(proposal)
            if count % STREAMS_PER_SLICE == 0:
                await asyncio.sleep(0)
        await proposals.drain()
        if has_more_queued and self._overdue_paths.intersection(queued):
            return True
        return len(scanned) >= STREAMS_PER_ROUND and bool(self._overdue_paths.difference(queued))

    async def _trim(self, path: str) -> WriteFuture | None:
        """Propose to trim the stream if it exceeds a limit. Return None if nothing was proposed."""
        stream = self._group.view.find_live(path)
        if stream is None:
            return None
        ref, meta = stream
        position = await self._trim_position(path, ref, meta)
        if position <= meta.head:
            return None
        try:
            proposal = self._group.propose(Trim(path, ref.id, position))
        except Overloaded:
            self._trim_queue[path] = None  # Retry in a later round.
            return None
        if self._is_overdue(ref, meta):
            self._overdue_paths.add(path)
        return proposal

    def _is_overdue(self, ref: StreamRef, meta: StreamMeta) -> bool:
        """Return whether a stream that ``_trim_position`` has just checked is well beyond one of its limits."""
        policy = self._policies.for_path(meta.path)
        if policy.retain_bytes is not None and retention.needs_trim(meta, policy.retain_bytes):
            return True
        if policy.retain_age_s is None or ref not in self._oldest_appends:
            return False
        _, oldest_ms = self._oldest_appends[ref]
        return self._group.cluster_time_ms() - oldest_ms > policy.retain_age_s * 1000 * (1 + AGE_TOLERANCE)

    async def _trim_position(self, path: str, ref: StreamRef, meta: StreamMeta) -> int:
        """Return the byte position before which data should be discarded, or ``meta.head`` to discard nothing."""
        policy = self._policies.for_path(path)
        view = self._group.view
        position = meta.head
        if policy.retain_bytes is not None and retention.needs_trim(meta, policy.retain_bytes):
            target = meta.tail - policy.retain_bytes
            start = max(0, target - SEARCH_PREFETCH_BYTES)
            await self._group.prefetcher.load(plan_data(view, path, start, target - start))
            if not is_stored_data_unchanged(view, ref, meta):
                return meta.head
            position = retention.trim_position_by_size(self._whole_extents, ref, meta, policy.retain_bytes)
            if position < target < meta.remote_upto:
                position = max(position, await self._last_inherited_boundary(meta, target))
                if not is_stored_data_unchanged(view, ref, meta):
                    return meta.head
        if policy.retain_age_s is not None:
            before_ms = self._group.cluster_time_ms() - policy.retain_age_s * 1000
            position = max(position, await self._trim_position_by_age(ref, meta, before_ms))
        return position

    async def _last_inherited_boundary(self, meta: StreamMeta, position: int) -> int:
        """Return the last append boundary at or before ``position``, or the head if its shard cannot tell."""
        if self._can_query_shards:
            try:
                async with asyncio.timeout(QUERY_WAIT_S):
                    return await self._inherited.last_boundary(meta, position)
            except Unavailable, DataLoss, TimeoutError:
                self._can_query_shards = False
            except SegmentLost:
                pass
        return meta.head

    async def _trim_position_by_age(self, ref: StreamRef, meta: StreamMeta, before_ms: int) -> int:
        """Return the trim position for appends older than cluster time ``before_ms``, or ``meta.head`` for no trim."""
        view = self._group.view
        cached_head, oldest_ms = self._oldest_appends.get(ref, (-1, 0))
        is_cache_miss = cached_head != meta.head
        if is_cache_miss:
            await self._group.prefetcher.load(plan_data(view, meta.path, meta.head, 1))
            if not is_stored_data_unchanged(view, ref, meta):
                return meta.head
            stored_ms = retention.oldest_append_ms(self._whole_extents, ref, meta)
            if stored_ms is None:
                return meta.head
            oldest_ms = stored_ms
            self._oldest_appends.pop(ref, None)
            if len(self._oldest_appends) >= MAX_CACHED_AGES:
                self._oldest_appends.popitem(last=False)
            self._oldest_appends[ref] = meta.head, oldest_ms
            await asyncio.sleep(0)
        if oldest_ms >= before_ms:
            return meta.head
        await self._group.prefetcher.load(plan_data(view, meta.path, meta.head, SEARCH_PREFETCH_BYTES))
        search = retention.trim_position_by_age(self._whole_extents, ref, meta, before_ms)
        # The stream may be deleted, trimmed or compacted while this task yields.
        position = await run_slices(search, lambda: is_stored_data_unchanged(view, ref, meta))
        return meta.head if position is None else position
