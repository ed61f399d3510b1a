"""The relay of broadcast messages between shards."""

import asyncio

import pytest

from durable_streams_cluster.transport.broadcast import MAX_BATCH_BYTES
from tests.support.sharded import ShardNode, running_shards

pytestmark = pytest.mark.loop("virtual")


class RelayedNode:
    """A node's broadcaster, with what its subscribers and its peers have received."""

    def __init__(self, node: ShardNode) -> None:
        self.received = list[bytes]()
        self.sent_to_peers = node.transport.broadcasts
        self.broadcaster = node.world.core.broadcaster
        self.broadcaster.subscribe(self, lambda _topic, payload: self.received.append(payload))

    def publish(self, payload: bytes) -> None:
        self.broadcaster.publish(self, "topic", payload)


async def test_other_shards_and_their_peers_receive_each_message_once() -> None:
    async with running_shards(3) as deployment:
        nodes = [RelayedNode(node) for node in deployment.shards]
        nodes[1].publish(b"a")
        nodes[1].publish(b"b")
        await asyncio.sleep(1)
        assert [node.received for node in nodes] == [[b"a", b"b"], [], [b"a", b"b"]]
        assert [len(node.sent_to_peers) for node in nodes] == [1, 1, 1]


async def test_unreachable_shard_delays_no_other() -> None:
    async with running_shards(3) as deployment:
        nodes = [RelayedNode(node) for node in deployment.shards]
        deployment.cut(0)
        for payload in (b"a", b"b"):
            nodes[1].publish(payload)
            await asyncio.sleep(0.2)
        assert [node.received for node in nodes] == [[], [], [b"a", b"b"]]


async def test_drops_messages_when_queue_is_full() -> None:
    async with running_shards(2) as deployment:
        sender, receiver = map(RelayedNode, deployment.shards)
        for _ in range(10):
            sender.publish(bytes(MAX_BATCH_BYTES // 4))
        await asyncio.sleep(1)
        assert len(receiver.received) == 4
