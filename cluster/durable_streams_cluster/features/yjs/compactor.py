"""Documents of Yjs are merged by the leader as soon as enough was written to them.

What many updates come to, one or a few, takes the place of the log's beginning (``streams.compaction``), and ends where
the last of them did. Whoever stands before reads all of it, which does no harm: updates may come twice. So nobody ever
has to begin anew, no update is lost whatever dies between the steps, and a deletion leaves nothing behind.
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

AT_A_TIME = 16 * MIB
"""Bytes of updates that are merged together with what is there."""
REMEMBERED = 10_000
CALM_S = 5.0
"""After so long without a change, a document is merged that would else wait for more."""
HANDED_ON_S = 60.0
"""So long nodes that follow remember what was written: whoever leads next goes on with what the last one had begun."""

log = logging.getLogger(__name__)


class Documents:
    """Of the node that leads; one after the other."""

    def __init__(self, group: GroupHandle, merger: Merger, after: int, most: int) -> None:
        """``after``: bytes of updates that are worth it; ``most``: of one that others are merged to."""
        self._group = group
        self._view = self._group.view
        self._merger = merger
        self._beginnings = Beginnings(group)
        self._after = after
        self._most = most
        self._grown: dict[str, bool] = {}
        """Whether they are calm."""
        self._written: dict[str, float] = {}
        """When something was last written to each, the oldest first."""
        self._some = asyncio.Event()
        self._rests: dict[StreamRef, int] = {}
        """Documents that are left alone until they have grown so far (bytes)."""
        group.notifier.subscribe(self._moved)

    def _moved(self, path: str) -> None:
        """Something was written to a document, perhaps."""
        if not path.startswith(LOGS):
            return
        self._written.pop(path, None)
        if len(self._written) < REMEMBERED:
            self._written[path] = asyncio.get_running_loop().time()
        if self._group.is_active_leader:  # The leader does it.
            self._grown[path] = False
            self._some.set()

    async def calm(self) -> None:
        """Look again at what nobody writes to any more, for ever."""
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
        """For ever, until cancelled."""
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
                    log.info("%s is not merged now: %s", path, error)
                except Exception:  # Whatever a document holds, it ends no leader.
                    log.exception("%s is not merged", path)
                await asyncio.sleep(0)

    async def _look_at(self, path: str, *, calm: bool) -> None:
        ref = self._view.find(path)
        meta = self._view.meta(ref) if ref is not None else None
        if ref is None or meta is None or meta.deleted:
            return
        base = meta.base
        merged, left = (base.upto, base.size) if base is not None else (0, 0)
        # What is left is written anew each time: so the more it is, the more there has to be to it. Whoever opens it
        # reads each update: so while nobody writes, few of them shall be left.
        worth = max(self._after // 4, left // 128) if calm else max(self._after, left // 2)
        if meta.tail - merged < worth or meta.tail < self._rests.get(ref, 0):
            return
        upto = retention.last_begins(self._view, ref, meta)  # The last one of all stays where it is.
        if upto - merged < worth // 2 or (calm and meta.tail - upto > len(NOTHING)):
            # So it must not be much. Once this is stored, the document is looked at again.
            await self._group.propose(Append(path, BINARY, NOTHING, False, None, None), COMMAND_BYTES)
            return
        await self._merge(path, ref, meta, merged, upto)

    async def _merge(self, path: str, ref: StreamRef, meta: StreamMeta, done: int, upto: int) -> None:
        updates, begins, end = bytearray(), 0, 0
        async for ends, body in appends(self._view, ref, meta, 0, upto):
            if end > done and ends - done > AT_A_TIME:
                break
            updates += body
            begins, end = end, ends
        try:
            merged = await self._merger.merge(bytes(updates))
        except Unavailable as error:
            log.warning("%s is not merged now: %s", path, error)
            self._rest(ref, meta.tail + self._after)
            return
        except ValueError as error:
            log.warning("%s is not merged: %s", path, error)
            self._rest(ref, 2 * meta.tail)
            return
        if max(map(len, merged)) > self._most:
            log.warning("%s is not merged: it comes to one update of %d bytes", path, max(map(len, merged)))
            self._rest(ref, 2 * meta.tail)
            return
        now_ms = self._group.cluster_time_ms()
        try:
            left = await self._beginnings.write(path, ref, meta, at_the_end(merged, begins, end), end, now_ms)
        except (Changed, ClusterError):
            self._beginnings.give_up(path, ref)
            raise
        log.info("merged %s: of %d bytes, %d are left", path, end, left)
        self._moved(path)

    def _rest(self, ref: StreamRef, grown: int) -> None:
        if len(self._rests) >= REMEMBERED:
            self._rests.clear()
        self._rests[ref] = grown
