"""Tests that a broadcast reaches every local and remote subscriber exactly once."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import AsyncExitStack

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.transport import broadcast
from durable_streams_cluster.transport.broadcast import BROADCAST_PREFIX, Broadcaster
from tests.cluster.transport.harness import Node

pytestmark = pytest.mark.loop("virtual")

Messages = list[tuple[str, bytes]]


class FakeTransport:
    """A transport that delivers broadcast payloads to the other nodes synchronously."""

    def __init__(self) -> None:
        self.sent = list[bytes]()
        self.receivers: list[Callable[[bytes], None]] = []

    def broadcast(self, payload: bytes) -> None:
        self.sent.append(payload)
        for deliver in self.receivers:
            deliver(payload)


def collect_messages(node: Broadcaster) -> Messages:
    received: Messages = []
    node.subscribe(object(), lambda topic, message: received.append((topic, message)))
    return received


async def test_delivers_once_to_all_subscribers_except_publisher() -> None:
    outbound = FakeTransport()
    return_path = FakeTransport()
    raft = list[bytes]()
    one = Broadcaster(outbound.broadcast)
    other = Broadcaster(return_path.broadcast)
    deliver = other.intercept(lambda _, __, payload: raft.append(payload))
    outbound.receivers.append(lambda payload: deliver(NodeId("n1"), 1, payload))
    publisher = object()
    echoed = Messages()
    one.subscribe(publisher, lambda topic, message: echoed.append((topic, message)))
    local = collect_messages(one)
    remote = collect_messages(other)
    for number in range(3):
        one.publish(publisher, "a", b"%d" % number)
    published = [("a", b"0"), ("a", b"1"), ("a", b"2")]
    assert (echoed, local, remote) == ([], published, [])
    await asyncio.sleep(1)
    assert remote == published
    assert len(outbound.sent) == 1, "messages published together must share a payload"
    assert return_path.sent == [], "received messages must not be broadcast again"
    deliver(NodeId("n1"), 1, b"raft message")
    assert raft == [b"raft message"]
    one.unsubscribe(publisher)
    other.publish(object(), "a", b"x")
    assert echoed == []


async def test_flushes_full_batch_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(broadcast, "MAX_BATCH_BYTES", 50)
    outbound = FakeTransport()
    node = Broadcaster(outbound.broadcast)
    for _ in range(4):
        node.publish(None, "a", b"12345")
    assert len(outbound.sent) == 2
    await asyncio.sleep(1)
    assert len(outbound.sent) == 2


def test_drops_malformed_broadcast(caplog: pytest.LogCaptureFixture) -> None:
    node = Broadcaster(None)
    received = collect_messages(node)
    deliver = node.intercept(lambda *_: None)
    with caplog.at_level(logging.WARNING):
        for junk in (b"", b"\xff", b"\x91\x01", b"\x91\x92\xa1\xff\xc4\x01a"):
            deliver(NodeId("n1"), 1, BROADCAST_PREFIX + junk)
    assert received == []
    assert caplog.text.count("malformed broadcast") == 4


@pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)
async def test_broadcast_reaches_connected_peers() -> None:
    one = Node("one", "two")
    two = Node("two", "one")
    async with AsyncExitStack() as stack:
        for node in (one, two):
            await node.start()
            stack.push_async_callback(node.transport.stop)
        one.transport.broadcast(b"dropped")
        one.dial(two)
        await one.until(lambda: one.is_connected(two))
        one.transport.broadcast(b"delivered")
        await two.until(lambda: two.received[one.id] == [b"delivered"])
