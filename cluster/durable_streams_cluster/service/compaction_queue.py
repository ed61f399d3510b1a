"""Scheduling of compactions, shared by all features that compact streams."""

import asyncio
from collections.abc import Awaitable, Callable

from durable_streams_cluster.common.work_queue import SIZE_CLASSES, size_class
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.prefix_rewriter import PrefixRewriter
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef

MIN_BACKOFF_S = 10.0
MAX_BACKOFF_S = 3600.0
"""Bounds on the delay before a failed compaction is retried. The delay doubles with each consecutive failure."""

Compact = Callable[[str, StreamRef, StreamMeta], Awaitable[None]]
"""Compacts the stream at a path, if that is due."""


class CompactionQueue:
    """The streams that may be due for compaction, and the workers that compact them on the leader.

    Each size class has one worker, so a large stream does not delay the compaction of small ones. A compaction that
    fails is reported to the supervisor and retried with exponential backoff.
    """

    def __init__(self, name: str, group: GroupHandle, compact: Compact) -> None:
        """Create the queue. ``name`` identifies its work in logs and metrics."""
        self._name = name
        self._group = group
        self._compact = compact
        self._queues = [asyncio.Queue[str]() for _ in SIZE_CLASSES]
        self._pending: dict[str, bool] = {}
        """The paths that are queued, being compacted or backing off, and whether each needs another check."""
        self._backoff_s: dict[str, float] = {}

    @property
    def is_idle(self) -> bool:
        """Whether no stream is queued or being compacted, apart from those whose last compaction failed."""
        return self._pending.keys() <= self._backoff_s.keys()

    def add(self, path: str) -> None:
        """Queue a stream. If it is being compacted or backing off, it is queued afterwards."""
        is_new = path not in self._pending
        self._pending[path] = True
        if is_new:
            # Every stream starts in the smallest size class. Its worker looks up the size and requeues larger streams.
            self._queues[0].put_nowait(path)

    async def run(self) -> None:
        """Compact queued streams until cancelled."""
        await asyncio.gather(*map(self._work, SIZE_CLASSES))

    async def _work(self, worker_class: int) -> None:
        while True:
            path = await self._queues[worker_class].get()
            self._pending[path] = False
            try:
                was_requeued = await self._compact_or_requeue(path, worker_class)
            except Exception as error:
                self._group.supervisor.report(self._name, error, path=path)
                delay_s = self._backoff_s[path] = min(2 * self._backoff_s.get(path, 0) or MIN_BACKOFF_S, MAX_BACKOFF_S)
                asyncio.get_running_loop().call_later(delay_s, self._queues[0].put_nowait, path)
            else:
                if not was_requeued:
                    self._backoff_s.pop(path, None)
                    if self._pending.pop(path):
                        self.add(path)
            await asyncio.sleep(0)

    async def _compact_or_requeue(self, path: str, worker_class: int) -> bool:
        """Compact a stream, or move it to the queue of a larger size class. Return whether it was moved."""
        stream = self._group.view.find_live(path) if self._group.is_active_leader else None
        if stream is None:
            return False
        ref, meta = stream
        stream_class = size_class(data_bytes_before(meta, meta.tail))
        if stream_class > worker_class:
            self._queues[stream_class].put_nowait(path)
            return True
        try:
            await self._compact(path, ref, meta)
        except Exception:
            PrefixRewriter(self._group).abort(path, ref)
            raise
        return False


def data_bytes_before(meta: StreamMeta, upto: int) -> int:
    """Return the size of a stream's data before byte position ``upto``, which must not be in the compacted prefix."""
    prefix = meta.compacted_prefix
    return upto - meta.head if prefix is None else prefix.size + upto - prefix.upto
