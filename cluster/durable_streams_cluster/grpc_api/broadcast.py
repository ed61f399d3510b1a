"""The ``Broadcast`` RPC, which connects a gateway to the node's broadcaster."""

import asyncio
from collections.abc import Awaitable, Callable

from durable_streams_cluster.transport.broadcast import Batcher, Broadcaster
from durable_streams_proto.v1 import streams_pb2 as pb

MAX_QUEUED_BATCHES = 64
"""Maximum number of batches queued for a gateway. If it falls further behind, the oldest ones are dropped."""


class BroadcastCall:
    """The state of one ``Broadcast`` call."""

    def __init__(self, broadcaster: Broadcaster) -> None:
        self._broadcaster = broadcaster
        self._queue: asyncio.Queue[pb.BroadcastBatch | None] = asyncio.Queue()

    def end(self) -> None:
        """End the call. The gateway then reconnects."""
        self._queue.put_nowait(None)

    async def run(
        self, read: Callable[[], Awaitable[object]], write: Callable[[pb.BroadcastBatch], Awaitable[None]]
    ) -> None:
        """Relay messages in both directions until either side ends the call."""
        self._broadcaster.subscribe(self, Batcher(self._enqueue).add)
        receive_task = asyncio.ensure_future(self._receive(read))
        try:
            while (batch := await self._queue.get()) is not None:
                await write(batch)
        finally:
            self._broadcaster.unsubscribe(self)
            receive_task.cancel()

    async def _receive(self, read: Callable[[], Awaitable[object]]) -> None:
        try:
            while isinstance(batch := await read(), pb.BroadcastBatch):
                for message in batch.messages:
                    self._broadcaster.publish(self, message.topic, message.payload)
        finally:
            self.end()

    def _enqueue(self, messages: list[tuple[str, bytes]]) -> None:
        while self._queue.qsize() >= MAX_QUEUED_BATCHES:
            self._queue.get_nowait()
        self._queue.put_nowait(
            pb.BroadcastBatch(
                messages=[pb.BroadcastMessage(topic=topic, payload=payload) for topic, payload in messages]
            )
        )
