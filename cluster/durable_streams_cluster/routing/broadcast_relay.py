"""Best-effort relay of broadcast messages, such as Yjs awareness updates, between shards.

The node on which a message is published sends it to one member of each other shard. That member broadcasts it within
its shard, but does not relay it again.
"""

import asyncio
import contextlib

from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.transport.broadcast import LINGER_S, MAX_BATCH_BYTES, Broadcaster, message_size

CALL_TIMEOUT_S = 2.0

Messages = list[tuple[str, bytes]]
"""Topics and payloads."""

RELAY = Method("broadcast.relay", Messages, bool)


class _Outbox:
    """The messages that wait to be sent to one shard."""

    def __init__(self) -> None:
        self.messages: Messages = []
        self.size_bytes = 0
        self.has_messages = asyncio.Event()


class BroadcastRelay:
    """The connection of a node's broadcaster to the other shards.

    Each shard has its own queue and one call in flight, so that messages keep their order and an unreachable shard
    delays no other. A message is dropped if the queue is full or the call fails.
    """

    def __init__(self, broadcaster: Broadcaster, shards: ShardCalls) -> None:
        self._broadcaster = broadcaster
        self._shards = shards
        self._outboxes = {shard: _Outbox() for shard in range(shards.slots.shard_count) if shard != shards.shard}
        broadcaster.relay = self._enqueue
        shards.serve(RELAY, self._receive)

    async def run(self) -> None:
        """Send the queued messages until cancelled. With one shard, return at once."""
        async with asyncio.TaskGroup() as tasks:
            for shard, outbox in self._outboxes.items():
                tasks.create_task(self._send(shard, outbox))

    def _enqueue(self, topic: str, payload: bytes) -> None:
        for outbox in self._outboxes.values():
            if outbox.size_bytes < MAX_BATCH_BYTES:
                outbox.messages.append((topic, payload))
                outbox.size_bytes += message_size(topic, payload)
                outbox.has_messages.set()

    async def _send(self, shard: int, outbox: _Outbox) -> None:
        while True:
            await outbox.has_messages.wait()
            await asyncio.sleep(LINGER_S)
            messages, outbox.messages, outbox.size_bytes = outbox.messages, [], 0
            outbox.has_messages.clear()
            with contextlib.suppress(ClusterError):
                await self._shards.call(shard, RELAY, messages, timeout_s=CALL_TIMEOUT_S)

    async def _receive(self, messages: Messages) -> bool:
        for topic, payload in messages:
            self._broadcaster.publish_in_shard(self, topic, payload)
        return True
