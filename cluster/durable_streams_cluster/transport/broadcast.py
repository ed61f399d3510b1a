"""Best-effort broadcast of ephemeral messages, such as Yjs awareness, that bypass the Raft log.

Subscribers are the node's features and its connected gateways. Messages to other nodes share the Raft connection, at a
lower priority. Nothing is retransmitted: a publisher repeats what matters.
"""

import asyncio
import logging
from collections.abc import Callable

import msgspec

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.transport.listener import OnPayload

log = logging.getLogger(__name__)

BROADCAST_PREFIX = b"\xc1"
"""Prefix of broadcast payloads. No Raft message starts with this byte."""
LINGER_S = 0.005
"""Messages published within this time are sent in one batch."""
MAX_BATCH_BYTES = 256 * KIB
MAX_MESSAGE_BYTES = 128 * KIB
"""Maximum size of one message, so that a batch always fits the Raft lane. A larger message is dropped."""

Subscriber = Callable[[str, bytes], object]
"""Receives the topic and the payload."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[tuple[str, bytes]]).decode


def message_size(topic: str, payload: bytes) -> int:
    """Return an upper bound on the encoded size of a message, in bytes."""
    return 16 + 4 * len(topic) + len(payload)


class Batcher:
    """Collector of messages that passes them to ``send`` in batches."""

    def __init__(self, send: Callable[[list[tuple[str, bytes]]], None]) -> None:
        self._send = send
        self._batch: list[tuple[str, bytes]] = []
        self._batch_bytes = 0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, topic: str, payload: bytes) -> None:
        """Queue a message for the next batch."""
        self._batch.append((topic, payload))
        self._batch_bytes += message_size(topic, payload)
        if self._batch_bytes >= MAX_BATCH_BYTES:
            self._flush()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(LINGER_S, self._flush)

    def _flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        batch = self._batch
        self._batch = []
        self._batch_bytes = 0
        self._timer = None
        self._send(batch)


class Broadcaster:
    """Hub that delivers each message to the local subscribers and to all peers."""

    def __init__(self, send_to_peers: Callable[[bytes], None] | None) -> None:
        """``send_to_peers`` is None on a node that cannot have peers."""
        self.relay: Subscriber | None = None
        """Sends a message that was published on this node to the other shards."""
        self._subscribers: dict[object, Subscriber] = {}
        self._outbound = (
            None if send_to_peers is None else Batcher(lambda batch: send_to_peers(BROADCAST_PREFIX + _encode(batch)))
        )

    def subscribe(self, key: object, subscriber: Subscriber) -> None:
        """Deliver to ``subscriber`` every message that is not published under ``key``."""
        self._subscribers[key] = subscriber

    def unsubscribe(self, key: object) -> None:
        """Remove the subscriber registered under ``key``, if any."""
        self._subscribers.pop(key, None)

    def publish(self, key: object, topic: str, payload: bytes) -> None:
        """Send a message to all other nodes and to every subscriber except the one registered under ``key``."""
        if (size := message_size(topic, payload)) > MAX_MESSAGE_BYTES:
            log.warning(
                "dropped oversized broadcast", extra={"fields": {"bytes": size, "max_bytes": MAX_MESSAGE_BYTES}}
            )
            return
        self.publish_in_shard(key, topic, payload)
        if self.relay is not None:
            self.relay(topic, payload)

    def publish_in_shard(self, key: object, topic: str, payload: bytes) -> None:
        """Like ``publish``, for a message from another shard, which must not be relayed again."""
        self._deliver(key, topic, payload)
        if self._outbound is not None:
            self._outbound.add(topic, payload)

    def intercept(self, on_payload: OnPayload) -> OnPayload:
        """Return a payload handler that consumes broadcasts and passes everything else to ``on_payload``."""

        def receive(sender: NodeId, instance_id: int, payload: bytes) -> None:
            if not payload.startswith(BROADCAST_PREFIX):
                on_payload(sender, instance_id, payload)
                return
            try:
                batch = _decode(payload[1:])
            except msgspec.DecodeError, UnicodeDecodeError:
                log.warning("dropped malformed broadcast", extra={"fields": {"peer": sender}})
                return
            for topic, message in batch:
                self._deliver(self, topic, message)

        return receive

    def _deliver(self, publisher: object, topic: str, payload: bytes) -> None:
        for key, subscriber in tuple(self._subscribers.items()):
            if key is not publisher:
                subscriber(topic, payload)
