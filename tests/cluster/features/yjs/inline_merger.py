"""An in-process replacement for the merge subprocess, for tests that use simulated time."""

import asyncio
import sys
from collections.abc import Callable

from durable_streams_cluster.features.yjs import merge_worker
from durable_streams_cluster.features.yjs.merge_process import MergePool


class InlineMerger(MergePool):
    """Merger that runs on the event loop, after a delay of ``delay_s()`` seconds."""

    def __init__(self, delay_s: Callable[[], float] = lambda: 0.0, merge_bytes: int = sys.maxsize) -> None:
        super().__init__(merge_bytes)
        self._merge_bytes = merge_bytes
        self._delay_s = delay_s

    async def _call(self, kind: bytes, payload: bytes) -> bytes:
        await asyncio.sleep(self._delay_s())
        return merge_worker.handle_request(kind, payload, self._merge_bytes)
