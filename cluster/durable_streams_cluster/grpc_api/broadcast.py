"""The ``Broadcast`` RPC, which connects a gateway to the node's broadcaster."""

import asyncio
from collections.abc import Awaitable, Callable

from durable_streams_cluster.transport.broadcast import Batcher, Broadcaster
from durable_streams_proto.v1 import streams_pb2 as pb

MOST_WAITING = 64
"""Maximum number of batches queued for a gateway. If it falls further behind, the oldest ones are dropped."""


class ShareCall:
    """The state of one ``Broadcast`` call."""

    def __init__(self, broadcaster: Broadcaster) -> None:
        self._broadcaster = broadcaster
        self._waiting: asyncio.Queue[pb.BroadcastBatch | None] = asyncio.Queue()

    def end(self) -> None:
        """End the call. The gateway then reconnects."""
        self._waiting.put_nowait(None)

    async def run(
        self, read: Callable[[], Awaitable[object]], write: Callable[[pb.BroadcastBatch], Awaitable[None]]
    ) -> None:
        """Relay messages in both directions until either side ends the call."""
        self._broadcaster.subscribe(self, Batcher(self._hand_on).add)
        listening = asyncio.ensure_future(self._listen(read))
        try:
            while (said := await self._waiting.get()) is not None:
                await write(said)
        finally:
            self._broadcaster.unsubscribe(self)
            listening.cancel()

    async def _listen(self, read: Callable[[], Awaitable[object]]) -> None:
        try:
            while isinstance(said := await read(), pb.BroadcastBatch):
                for each in said.messages:
                    self._broadcaster.publish(self, each.topic, each.payload)
        finally:
            self.end()

    def _hand_on(self, said: list[tuple[str, bytes]]) -> None:
        while self._waiting.qsize() >= MOST_WAITING:
            self._waiting.get_nowait()
        self._waiting.put_nowait(
            pb.BroadcastBatch(messages=[pb.BroadcastMessage(topic=where, payload=words) for where, words in said])
        )
