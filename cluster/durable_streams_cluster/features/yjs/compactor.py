"""Compaction of Yjs documents, which the leader runs once enough updates have accumulated.

The leader merges the updates in the prefix of a document's stream into one or a few updates. These replace the prefix
(``streams.compaction``) and end at the same offset. A reader whose offset lies inside the prefix reads all of the
merged updates, which is harmless because Yjs updates are idempotent. As a result, readers never have to restart, a
crash at any step loses no update, and deleting the document leaves no separate snapshot to clean up.
"""

import asyncio
import logging

from durable_streams_cluster.common.errors import ClusterError, StorageError, Unavailable
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.yjs.merge_process import Merger
from durable_streams_cluster.features.yjs.paths import BINARY, LOGS, NOTHING
from durable_streams_cluster.service.prefix_rewriter import Beginnings, at_the_end
from durable_streams_cluster.service.retention import COMMAND_BYTES
from durable_streams_cluster.service.scan import Changed, appends
from durable_streams_cluster.streams import retention
from durable_streams_cluster.streams.commands import Append
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef

MAX_MERGE_BYTES = 16 * MIB
"""Maximum size of the new updates that one compaction merges into the compacted prefix."""
REMEMBERED = 10_000
CALM_S = 5.0
"""Time without writes after which a document is idle, and a lower compaction threshold applies."""
HANDED_ON_S = 60.0
"""Time for which followers remember written documents, so that a new leader can resume their compaction."""

log = logging.getLogger(__name__)


class Documents:
    """Background task that compacts documents, one at a time, while this node is the leader."""

    def __init__(self, group: GroupHandle, merger: Merger, after: int, most: int) -> None:
        """Create the compactor.

        ``threshold_bytes`` is the amount of new updates that triggers a compaction. ``max_update_bytes`` is the size
        limit of one merged update.
        """
        self._group = group
        self._view = self._group.view
        self._merger = merger
        self._beginnings = Beginnings(group)
        self._after = after
        self._most = most
        self._grown: dict[str, bool] = {}
        """Paths of the documents to check, each mapped to whether the document is idle."""
        self._written: dict[str, float] = {}
        """Event loop time of the last write to each document, oldest first."""
        self._some = asyncio.Event()
        self._rests: dict[StreamRef, int] = {}
        """Documents to skip until their tail reaches a position, in bytes."""
        group.notifier.subscribe(self._moved)

    def _moved(self, path: str) -> None:
        """Record a possible write to a document, and queue the document if this node is the leader."""
        if not path.startswith(LOGS):
            return
        self._written.pop(path, None)
        if len(self._written) < REMEMBERED:
            self._written[path] = asyncio.get_running_loop().time()
        if self._group.is_active_leader:
            self._grown[path] = False
            self._some.set()

    async def calm(self) -> None:
        """Queue documents for another check once they become idle. Runs until cancelled."""
        while True:
            await asyncio.sleep(CALM_S)
            leads = self._group.is_active_leader
            before = asyncio.get_running_loop().time() - (CALM_S if leads else HANDED_ON_S)
            for path in [path for path, written in self._written.items() if written <= before]:
                del self._written[path]
                if leads:
                    self._grown.setdefault(path, True)
                    self._some.set()

    async def run(self) -> None:
        """Check and compact queued documents until cancelled."""
        while True:
            await self._some.wait()
            self._some.clear()
            while self._grown:
                path = next(iter(self._grown))
                try:
                    await self._look_at(path, calm=self._grown.pop(path))
                except StorageError as error:
                    self._group.fail(error)
                except (Changed, ClusterError) as error:
                    log.info("document compaction aborted", extra={"fields": {"path": path, "error": str(error)}})
                except Exception:  # The content of a document must never crash the leader.
                    log.exception("document compaction failed", extra={"fields": {"path": path}})
                await asyncio.sleep(0)

    async def _look_at(self, path: str, *, calm: bool) -> None:
        ref = self._view.find(path)
        meta = self._view.meta(ref) if ref is not None else None
        if ref is None or meta is None or meta.deleted:
            return
        base = meta.base
        merged, left = (base.upto, base.size) if base is not None else (0, 0)
        # Every compaction rewrites the whole compacted prefix, so the threshold grows with its size. An idle document
        # has a lower threshold, because a client that opens it has to read every unmerged update.
        worth = max(self._after // 4, left // 128) if calm else max(self._after, left // 2)
        if meta.tail - merged < worth or meta.tail < self._rests.get(ref, 0):
            return
        upto = retention.last_begins(self._view, ref, meta)  # The last append is never compacted.
        if upto - merged < worth // 2 or (calm and meta.tail - upto > len(NOTHING)):
            # Too much data is in the last append. Add an empty update after it, so that it can be compacted. That write
            # triggers another check of the document.
            await self._group.propose(Append(path, BINARY, NOTHING, False, None, None), COMMAND_BYTES)
            return
        await self._merge(path, ref, meta, merged, upto)

    async def _merge(self, path: str, ref: StreamRef, meta: StreamMeta, done: int, upto: int) -> None:
        updates, begins, end = bytearray(), 0, 0
        async for ends, body in appends(self._view, ref, meta, 0, upto):
            if end > done and ends - done > MAX_MERGE_BYTES:
                break
            updates += body
            begins, end = end, ends
        try:
            merged = await self._merger.merge(bytes(updates))
        except Unavailable as error:
            log.warning(
                "document compaction postponed; merge process unavailable",
                extra={"fields": {"path": path, "error": str(error)}},
            )
            self._rest(ref, meta.tail + self._after)
            return
        except ValueError as error:
            log.warning(
                "document compaction skipped; invalid update", extra={"fields": {"path": path, "error": str(error)}}
            )
            self._rest(ref, 2 * meta.tail)
            return
        if max(map(len, merged)) > self._most:
            log.warning(
                "document compaction skipped; merged update is too large",
                extra={"fields": {"path": path, "bytes": max(map(len, merged)), "max_bytes": self._most}},
            )
            self._rest(ref, 2 * meta.tail)
            return
        now_ms = self._group.cluster_time_ms()
        try:
            left = await self._beginnings.write(path, ref, meta, at_the_end(merged, begins, end), end, now_ms)
        except (Changed, ClusterError):
            self._beginnings.give_up(path, ref)
            raise
        log.info("compacted document", extra={"fields": {"path": path, "bytes_before": end, "bytes_after": left}})
        self._moved(path)

    def _rest(self, ref: StreamRef, grown: int) -> None:
        if len(self._rests) >= REMEMBERED:
            self._rests.clear()
        self._rests[ref] = grown
