"""Best-effort relay of broadcast messages, such as Yjs awareness updates, between shards and gateways.

The node on which a message is published sends it to one member of each other shard. That member broadcasts it within
its shard, but does not relay it again. A gateway publishes its messages on a node, and receives all others from it.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial

from durable_streams_cluster.api.shards import CallServer, Method, ShardCalls
from durable_streams_cluster.api.validation import TOO_LARGE, BadRequest
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.transport.broadcast import (
    LINGER_S,
    MAX_BATCH_BYTES,
    MAX_MESSAGE_BYTES,
    Broadcaster,
    message_size,
)

GATEWAY_QUEUE_BYTES = MIB
"""Limit on the queued messages between a gateway and its node, in each direction."""
CALL_TIMEOUT_S = 2.0

Messages = list[tuple[str, bytes]]
"""Topics and payloads."""

RELAY = Method("broadcast.relay", Messages, bool)
PUBLISH = Method("broadcast.publish", Messages, bool)
"""Publishes the messages of a gateway."""
LISTEN = Method("broadcast.listen", bool, Messages)
"""Streams the messages of all other publishers to a gateway."""


class Outbox:
    """The messages that wait for one receiver. Further ones are dropped once they have ``max_bytes``."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._messages: Messages = []
        self._size_bytes = 0
        self._has_messages = asyncio.Event()

    def add(self, topic: str, payload: bytes) -> None:
        """Queue a message, unless the outbox is full."""
        if self._size_bytes < self._max_bytes:
            self._messages.append((topic, payload))
            self._size_bytes += message_size(topic, payload)
            self._has_messages.set()

    async def take(self) -> Messages:
        """Wait for a message, and return it together with those that follow within ``LINGER_S``."""
        await self._has_messages.wait()
        await asyncio.sleep(LINGER_S)
        messages = self._messages
        self._messages = []
        self._size_bytes = 0
        self._has_messages.clear()
        return messages

    async def send_all(self, call: Callable[..., Awaitable[bool]]) -> None:
        """Pass each batch and a ``timeout_s`` to ``call``, until cancelled. A batch is dropped if its call fails."""
        while True:
            with contextlib.suppress(ClusterError):
                await call(await self.take(), timeout_s=CALL_TIMEOUT_S)


class BroadcastRelay:
    """The connection of a node's broadcaster to the other shards.

    Each shard has its own queue and one call in flight, so that messages keep their order and an unreachable shard
    delays no other. A message is dropped if the queue is full or the call fails.
    """

    def __init__(self, broadcaster: Broadcaster, shards: ShardCalls) -> None:
        self._broadcaster = broadcaster
        self._shards = shards
        others = (shard for shard in range(shards.slots.shard_count) if shard != shards.shard)
        self._outboxes = {shard: Outbox(MAX_BATCH_BYTES) for shard in others}
        broadcaster.relay = self._enqueue
        shards.serve(RELAY, self._receive)

    async def run(self) -> None:
        """Send the queued messages until cancelled. With one shard, return at once."""
        async with asyncio.TaskGroup() as tasks:
            for shard, outbox in self._outboxes.items():
                tasks.create_task(outbox.send_all(partial(self._shards.call, shard, RELAY)))

    def _enqueue(self, topic: str, payload: bytes) -> None:
        for outbox in self._outboxes.values():
            outbox.add(topic, payload)

    async def _receive(self, messages: Messages) -> bool:
        for topic, payload in messages:
            self._broadcaster.publish_in_shard(self, topic, payload)
        return True


class GatewayBroadcasts:
    """The node's end of the broadcasts on one control link."""

    def __init__(self, broadcaster: Broadcaster, calls: CallServer) -> None:
        self._broadcaster = broadcaster
        self._is_listening = False
        calls.serve(PUBLISH, self._publish)
        calls.serve_stream(LISTEN, self._listen)

    async def _publish(self, messages: Messages) -> bool:
        if sum(message_size(*message) for message in messages) > GATEWAY_QUEUE_BYTES + MAX_MESSAGE_BYTES:
            raise BadRequest("request", "has more messages than a gateway queues", TOO_LARGE)
        for topic, payload in messages:
            self._broadcaster.publish(self, topic, payload)
        return True

    async def _listen(self, _: bool) -> AsyncGenerator[Messages]:
        if self._is_listening:
            raise BadRequest("method", f"{LISTEN.name} is already open on this link")
        self._is_listening = True
        outbox = Outbox(GATEWAY_QUEUE_BYTES)
        self._broadcaster.subscribe(self, outbox.add)
        try:
            while True:
                yield await outbox.take()
        finally:
            self._is_listening = False
            self._broadcaster.unsubscribe(self)
