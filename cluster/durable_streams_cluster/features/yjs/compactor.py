"""Compaction of Yjs documents, which the leader runs once enough updates have accumulated.

The leader merges the updates in the prefix of a document's stream into one or a few updates. These replace the prefix
(``streams.compaction``) and end at the same offset. A reader whose offset lies inside the prefix reads all of the
merged updates, which is harmless because Yjs updates are idempotent. As a result, readers never have to restart, a
crash at any step loses no update, and deleting the document leaves no separate snapshot to clean up.

A large document is merged in segments, so that neither memory use nor the size of an update depends on its size. A
segment consists of whole, consecutive updates and becomes exactly one update (``merge`` explains why). A deletion frees
the deleted content only if both are in the same segment.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import AsyncIterator, Collection, Iterator

from durable_streams_cluster.common.limits import MIB, YJS_SEGMENT_BYTES
from durable_streams_cluster.driver.handle import COMMAND_OVERHEAD_BYTES, GroupHandle
from durable_streams_cluster.features.yjs.merge_process import MergePool
from durable_streams_cluster.features.yjs.paths import BINARY, EMPTY_UPDATE, LOG_PREFIX
from durable_streams_cluster.service.compaction_queue import CompactionQueue, data_bytes_before
from durable_streams_cluster.service.prefix_rewriter import PrefixRewriter, pack_into_last_append
from durable_streams_cluster.service.scan import OperationAborted, is_stored_data_unchanged, scan_appends
from durable_streams_cluster.streams import retention
from durable_streams_cluster.streams.commands import Append, CompactedRecord
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.outcomes import Appended
from durable_streams_cluster.telemetry.metrics import Metric, counter

MAX_RECORD_BYTES = MIB
"""Approximate limit on one compacted record, unless it holds a single larger update."""
MAX_TRACKED_DOCUMENTS = 10_000
IDLE_AFTER_S = 5.0
"""Time without writes after which a document is idle, and a lower compaction threshold applies."""
FOLLOWER_TRACKING_S = 60.0
"""Time for which followers remember written documents, so that a new leader can resume their compaction."""

log = logging.getLogger(__name__)


class DocumentCompactor:
    """Background task that compacts documents while this node is the leader."""

    def __init__(self, group: GroupHandle, merger: MergePool, threshold_bytes: int, max_update_bytes: int) -> None:
        """Create the compactor.

        ``threshold_bytes`` is the amount of new updates that triggers a compaction. ``max_update_bytes`` is the size
        limit of one merged update.
        """
        self._group = group
        self._view = self._group.view
        self._merger = merger
        self._rewriter = PrefixRewriter(group)
        self._threshold_bytes = threshold_bytes
        self._segment_bytes = min(YJS_SEGMENT_BYTES, max_update_bytes)
        self.queue = CompactionQueue("yjs-compaction", group, self._compact_if_due)
        self._last_write_s: OrderedDict[str, float] = OrderedDict()
        """Event loop time of the last write to each document, oldest first. Idle documents have no entry."""
        self._compactions = 0
        group.notifier.subscribe(self._on_changes)

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the compaction metrics."""
        yield counter("yjs_compactions", "Document compactions that this node completed as leader.", self._compactions)

    def _on_changes(self, paths: Collection[str], _: object) -> None:
        for path in paths:
            if path.startswith(LOG_PREFIX):
                self._on_document_changed(path)

    def _on_document_changed(self, path: str) -> None:
        """Record a possible write to a document, and queue the document if this node is the leader."""
        self._last_write_s.pop(path, None)
        if len(self._last_write_s) >= MAX_TRACKED_DOCUMENTS:
            self._last_write_s.popitem(last=False)
        self._last_write_s[path] = asyncio.get_running_loop().time()
        if self._group.is_active_leader:
            self.queue.add(path)

    async def watch_idle(self) -> None:
        """Queue documents for another check once they become idle. Runs until cancelled."""
        while True:
            await asyncio.sleep(IDLE_AFTER_S)
            is_leader = self._group.is_active_leader
            cutoff_s = asyncio.get_running_loop().time() - (IDLE_AFTER_S if is_leader else FOLLOWER_TRACKING_S)
            for path in [path for path, written_s in self._last_write_s.items() if written_s <= cutoff_s]:
                del self._last_write_s[path]
                if is_leader:
                    self.queue.add(path)

    async def _compact_if_due(self, path: str, ref: StreamRef, meta: StreamMeta) -> None:
        is_idle = path not in self._last_write_s
        prefix = meta.compacted_prefix
        compacted_upto, compacted_bytes = (prefix.upto, prefix.size) if prefix is not None else (0, 0)
        # Every compaction rewrites the whole compacted prefix, so the threshold grows with its size. An idle document
        # has a lower threshold, because a client that opens it has to read every unmerged update.
        min_bytes = (
            max(self._threshold_bytes // 4, compacted_bytes // 128)
            if is_idle
            else max(self._threshold_bytes, compacted_bytes // 2)
        )
        if meta.tail - compacted_upto < min_bytes:
            return
        upto = retention.last_append_start(self._view, ref, meta)  # The last append is never compacted.
        if upto - compacted_upto < min_bytes // 2 or (is_idle and meta.tail - upto > len(EMPTY_UPDATE)):
            # Too much data is in the last append. Add an empty update after it, so that it can be compacted. That write
            # triggers another check of the document.
            await self._append_empty_updates(path, 1)
            return
        record_count = data_bytes_before(meta, upto) // MAX_RECORD_BYTES
        if upto - retention.append_start(self._view, ref, meta, upto) < record_count:
            # Each compacted record needs its own byte position inside the last append of the prefix.
            upto = await self._append_empty_updates(path, record_count)
            await self._append_empty_updates(path, 1)
            current = self._view.meta(ref)
            if current is None or not is_stored_data_unchanged(self._view, ref, meta):
                raise OperationAborted("document was deleted or compacted")
            meta = current
        records = self._merge_records(ref, meta, upto)
        size = await self._rewriter.rewrite(path, ref, meta, records, upto, self._group.cluster_time_ms())
        self._compactions += 1
        log.info("compacted document", extra={"fields": {"path": path, "bytes_before": upto, "bytes_after": size}})
        self._on_document_changed(path)

    async def _append_empty_updates(self, path: str, count: int) -> int:
        """Append ``count`` updates that change nothing, and return the byte position after them."""
        body = EMPTY_UPDATE * count
        command = Append(path, BINARY, body, False, None, None)
        outcome = await self._group.propose(command, COMMAND_OVERHEAD_BYTES + len(body))
        if not isinstance(outcome, Appended):
            raise OperationAborted("document was deleted or closed")
        return outcome.next_offset.position

    async def _merge_records(self, ref: StreamRef, meta: StreamMeta, upto: int) -> AsyncIterator[CompactedRecord]:
        """Yield the records that replace the updates before byte position ``upto``.

        The records share the positions inside the last append in proportion to the unmerged sizes of their updates.

        Raises:
            ValueError: An update is invalid.
            Unavailable: The merge process failed.
        """
        first_position = position = retention.append_start(self._view, ref, meta, upto)
        total_bytes = data_bytes_before(meta, upto)
        scanned_bytes = 0
        complete_segments = list[bytes]()
        open_segment = b""
        unmerged = bytearray()
        async for _, body in scan_appends(self._group, ref, meta, 0, upto):
            if unmerged and len(unmerged) + len(body) > self._segment_bytes:
                *segments, open_segment = await self._merger.merge(open_segment + unmerged, self._segment_bytes)
                complete_segments += segments
                unmerged = bytearray()
                share_end = first_position + (upto - first_position) * scanned_bytes // total_bytes
                end = min(share_end, position + len(complete_segments))
                if end > position:
                    async for record in pack_into_last_append(complete_segments, position, end):
                        yield record
                    complete_segments = []
                    position = end
            unmerged += body
            scanned_bytes += len(body)
        complete_segments += await self._merger.merge(open_segment + unmerged, self._segment_bytes)
        async for record in pack_into_last_append(complete_segments, position, upto):
            yield record
