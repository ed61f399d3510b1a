"""An in-process replacement for the merge subprocess, for tests that use simulated time."""

import asyncio
from collections.abc import Callable

from durable_streams_cluster.features.yjs import merge_worker
from durable_streams_cluster.features.yjs.merge_process import Merger


class Here(Merger):
    """Merger that runs on the event loop, after a delay of ``delay_s()`` seconds."""

    def __init__(self, takes_s: Callable[[], float] = lambda: 0.0) -> None:
        super().__init__()
        self._takes_s = takes_s

    async def _ask(self, kind: bytes, updates: bytes) -> bytes:
        await asyncio.sleep(self._takes_s())
        return merge_worker.done(kind, updates)
