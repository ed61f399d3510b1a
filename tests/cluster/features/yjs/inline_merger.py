"""Merges without a process of its own, where none may be."""

import asyncio
from collections.abc import Callable

from durable_streams_cluster.features.yjs import merge_worker
from durable_streams_cluster.features.yjs.merge_process import Merger


class Here(Merger):
    """On the loop, after so many seconds."""

    def __init__(self, takes_s: Callable[[], float] = lambda: 0.0) -> None:
        super().__init__()
        self._takes_s = takes_s

    async def _ask(self, kind: bytes, updates: bytes) -> bytes:
        await asyncio.sleep(self._takes_s())
        return merge_worker.done(kind, updates)
