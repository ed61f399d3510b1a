"""Durable appends to Redis Streams with redis-py."""

from collections.abc import Sequence
from typing import Any


class RedisWriter:
    """A client of the first target. With further targets, an append waits until a majority has synced it.

    A replica answers the primary's request for its position before it syncs, and otherwise reports once per second. A
    lone ``WAITAOF`` therefore takes half a second on average. A preceding ``WAIT`` makes it ask again after the sync.
    That is needless if the load ``is_continuous``, because the other writers' commands then ask.
    """

    def __init__(self, targets: Sequence[str], *, is_continuous: bool) -> None:
        from redis.asyncio import Redis

        self._redis: Any = Redis.from_url(f"redis://{targets[0]}", protocol=2, max_connections=10_000)
        self._replica_quorum = len(targets) // 2
        self._is_continuous = is_continuous

    async def append(self, key: str, data: str | bytes) -> None:
        if not self._replica_quorum:
            await self._redis.xadd(key, {"t": data})
            return
        # WAITAOF covers the earlier writes of its own connection, so the commands share one round trip.
        pipeline = self._redis.pipeline(transaction=False).xadd(key, {"t": data})
        if not self._is_continuous:
            pipeline.wait(self._replica_quorum, 0)
        await pipeline.waitaof(1, self._replica_quorum, 0).execute()

    async def aclose(self) -> None:
        await self._redis.aclose()
